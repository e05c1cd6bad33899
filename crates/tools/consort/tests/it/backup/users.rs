//! A restore names the users that it writes, and opens no cluster unasked.

use consort_testing::client::{Client, elements, text_of};

use super::restore::{assert_mentions, create, restore, run_all};
use super::support::{Tool, address, call, path, try_call};
use crate::clients::cluster::Cluster;

fn start(name: &str) -> Cluster {
    Cluster::start_single(name, &["partitions=1"])
}

#[test]
fn restore_removes_authentication_only_when_told_to() {
    let [source, target] = ["users-open", "users-secured"].map(start);
    run_all(
        &source,
        &["SET key 1", "ACL SETUSER default nopass -flushall", "ACL SETUSER guest on nopass ~* +@all"],
    );
    (0..5).for_each(|number| call(&source, 0, &format!("ACL SETUSER app{number} on >old")));
    let backup = create(&source);
    run_all(&target, &["CONFIG SET requirepass secret"]);
    let restore = |flags: &[&str]| restore(&target, &backup, &[&["--password", "secret"], flags].concat());

    let refusal = restore(&["--replace", "--adapt"]).unwrap_err();
    assert_mentions(&refusal, &["'default' without a password", "--allow-nopass", "nothing was written"]);
    assert_mentions(&restore(&["--keep-existing"]).unwrap_err(), &["'guest' without a password"]);
    assert_mentions(&restore(&["--replace", "--data-only"]).unwrap(), &["1 key, 0 keyspaces, 0 users"]);
    let planned = restore(&["--replace", "--allow-nopass", "--dry-run"]).unwrap();
    assert_mentions(&planned, &["would change the user 'default'", "would create the user 'app4'"]);
    for line in ["GET key", "AUTH guest any", "AUTH app0 old"] {
        assert!(try_call::<()>(&target, 0, line).is_err(), "{line}");
    }

    let printed = restore(&["--replace", "--allow-nopass"]).unwrap();
    assert_mentions(
        &printed,
        &["'default' without a password", "changed the user 'default'", "password setting"],
    );
    (0..5).for_each(|number| assert_mentions(&printed, &[&format!("created the user 'app{number}'")]));
    assert_eq!(call::<i64>(&target, 0, "GET key"), 1);
}

#[test]
fn restore_leaves_the_password_to_the_configuration() {
    let source = start("users-configured");
    let connect = |cluster: &Cluster| Client::connect(cluster.nodes()[0].client.port()).unwrap();
    let mut admin = connect(&source);
    admin.call_until_ok("ACL SETUSER default -flushall");
    for (stored, present) in [("", ""), ("", "own"), ("old", "own"), ("old", "")] {
        admin.call_args(&[b"CONFIG", b"SET", b"requirepass", stored.as_bytes()]);
        let login =
            |password: &'static str| if password.is_empty() { vec![] } else { vec!["--password", password] };
        let backup = path(&source, &format!("backup-{stored}-{present}"));
        Tool::default()
            .run(&[vec!["create", "--addr", &address(&source, 0), &backup], login(stored)].concat())
            .unwrap();
        let target = start(&format!("users-{stored}-{present}"));
        let mut client = connect(&target);
        if !present.is_empty() {
            client.call_until_ok(&format!("CONFIG SET requirepass {present}"));
            client.call_until_ok("ACL SETUSER default -get (~a +flushall) consistency=session");
        }
        let printed =
            restore(&target, &backup, &[login(present), vec!["--replace", "--users"]].concat()).unwrap();
        assert!(text_of(&elements(&client.call("ACL LIST"))[0]).ends_with(" ~* &* +@all -flushall"));
        let accepts = |line: &str| !connect(&target).call(line).is_error();
        if (stored, present) == ("old", "") {
            assert_mentions(&printed, &["password setting"]);
            assert!(accepts("AUTH old") && !accepts("GET key"), "the data stays protected");
            continue;
        }
        assert_eq!(accepts("GET key"), present.is_empty());
        assert_mentions(
            &restore(&target, &backup, &[login(present), vec!["--users"]].concat()).unwrap(),
            &["0 users"],
        );
        assert!(!client.call("CONFIG SET requirepass new").is_error());
        assert_eq!(["AUTH new", "AUTH own", "AUTH old"].map(accepts), [true, false, false]);
    }
}

#[test]
fn restore_gives_no_more_to_clients_without_a_password() {
    let [source, target] = ["users-source", "users-target"].map(start);
    run_all(
        &source,
        &["ACL SETUSER default -get", "ACL SETUSER default +@all", "ACL SETUSER guest on nopass"],
    );
    let backup = create(&source);
    assert_mentions(&restore(&target, &backup, &[]).unwrap(), &["created the user 'guest'", "1 user"]);
    for (rules, name) in
        [("guest >new", "'guest'"), ("guest off nopass", "'guest'"), ("default -get", "'default'")]
    {
        run_all(&target, &[&format!("ACL SETUSER {rules}")]);
        assert_mentions(
            &restore(&target, &backup, &["--replace", "--users"]).unwrap_err(),
            &[name, "--allow-nopass"],
        );
    }
}

#[test]
fn deleted_user_returns_only_on_request() {
    let [source, target] = ["users-deleted-source", "users-deleted-target"].map(start);
    run_all(&source, &["SET key 1", "ACL SETUSER former on >old"]);
    let backup = create(&source);
    assert_mentions(&restore(&target, &backup, &[]).unwrap(), &["created the user 'former'"]);
    for cluster in [&source, &target] {
        run_all(cluster, &["FLUSHALL", "ACL DELUSER former"]);
        for flags in [&[][..], &["--replace"], &["--keep-existing"]] {
            assert_mentions(
                &restore(cluster, &backup, flags).unwrap(),
                &["1 key, 0 keyspaces, 0 users", "--users"],
            );
            assert_eq!(call::<Vec<String>>(cluster, 0, "ACL USERS"), ["default"]);
        }
        restore(cluster, &backup, &["--users"]).unwrap();
        call::<()>(cluster, 0, "AUTH former old");
    }
}
