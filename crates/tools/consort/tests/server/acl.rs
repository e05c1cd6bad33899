//! `ACL`: cluster-wide users, and the profiles they carry for clients limited to Redis commands.

use consort_resp::Value;

use crate::support::client::{bulk, elements, error_of, field, is_error, text_of};
use crate::support::{Client, Cluster, eventually};

/// Logs in, retrying until the new user has reached the node.
fn login(cluster: &Cluster, node: usize, user: &str, password: &str) -> Client {
    let mut client = cluster.client(node);
    client.call_until_ok(&format!("AUTH {user} {password}"));
    client
}

#[test]
fn users_are_cluster_wide_and_survive_restarts() {
    let mut cluster = Cluster::start(3, "");
    let mut admin = cluster.client(0);
    admin.call_until_ok(
        "ACL SETUSER alice on >pw ~a:* %R~shared +@read +@write -del +acl|whoami +multi +exec",
    );
    let reply = admin.call("ACL SETUSER bob +nosuch");
    assert_eq!(
        error_of(&reply),
        "ERR Error in ACL SETUSER modifier '+nosuch': Unknown command or category name in ACL"
    );
    assert_eq!(admin.call("ACL GETUSER bob"), Value::Null, "an invalid rule creates no user");
    admin.call_until_ok("SET a:1 x");
    admin.call_until_ok("SET shared s");

    let mut alice = login(&cluster, 2, "alice", "pw");
    assert_eq!(alice.call("ACL WHOAMI"), bulk("alice"));
    assert_eq!(alice.call("GET a:1"), bulk("x"));
    assert_eq!(alice.call("GET shared"), bulk("s"));
    assert_eq!(error_of(&alice.call("SET shared t")), "NOPERM No permissions to access a key");
    assert_eq!(error_of(&alice.call("GET b")), "NOPERM No permissions to access a key");
    let denied = "NOPERM User alice has no permissions to run the 'del' command";
    assert_eq!(error_of(&alice.call("DEL a:1")), denied);
    assert_eq!(alice.call("IDEMPOTENT t SET a:2 x"), Value::OK);
    assert_eq!(error_of(&alice.call("IDEMPOTENT u SET b x")), "NOPERM No permissions to access a key");
    assert_eq!(error_of(&alice.call("IDEMPOTENT v DEL a:1")), denied);
    let replies = alice.pipeline(&["MULTI", "SET a:1 y", "SET b y", "EXEC"].map(str::to_owned));
    assert_eq!(error_of(&replies[2]), "NOPERM No permissions to access a key");
    assert!(error_of(&replies[3]).starts_with("EXECABORT"), "{replies:?}");
    assert_eq!(admin.call("GET a:1"), bulk("x"));

    assert!(is_error(&alice.call("CLIENT MAINT_NOTIFICATIONS ON"), "ERR unknown subcommand"));

    // Denials are logged on the node that denied them.
    let log = cluster.client(2).call("ACL LOG");
    let newest = &elements(&log)[0];
    assert_eq!(field(newest, "username"), &bulk("alice"));
    assert_eq!(field(newest, "reason"), &bulk("key"));
    assert_eq!(field(newest, "context"), &bulk("multi"));
    assert!(elements(&log).iter().any(|entry| field(entry, "object") == &bulk("del")));
    assert_eq!(
        error_of(&cluster.client(1).call("AUTH alice no")),
        "WRONGPASS invalid username-password pair or user is disabled."
    );

    // A new rule applies to existing connections, even inside a transaction.
    assert_eq!(alice.call("MULTI"), Value::OK);
    assert_eq!(alice.call("SET a:1 z"), Value::Simple("QUEUED".into()));
    admin.call_until_ok("ACL SETUSER alice -set");
    eventually("the rule to reach the other node", || {
        let users = cluster.client(2).call("ACL GETUSER alice");
        matches!(field(&users, "commands"), Value::Bulk(text) if text.ends_with(b"-set")).then_some(())
    });
    assert_eq!(
        error_of(&alice.call("EXEC")),
        "NOPERM User alice has no permissions to run the 'set' command"
    );

    for node in 0..3 {
        cluster.nodes[node].kill();
    }
    for node in 0..3 {
        cluster.nodes[node].start(&[]);
    }
    let mut alice = login(&cluster, 1, "alice", "pw");
    assert_eq!(alice.call_until_success("GET a:1"), bulk("x"));
    assert!(alice.call("SET a:1 y").is_error());

    // A deleted user is disconnected on every node.
    let mut admin = cluster.client(0);
    assert_eq!(
        eventually("the user to be deleted", || Some(admin.call("ACL DELUSER alice nobody"))
            .filter(|reply| !reply.is_error())),
        Value::Integer(1)
    );
    eventually("the user's connection to close", || alice.try_call("PING").is_err().then_some(()));
    eventually("the login to fail", || cluster.client(1).call("AUTH alice pw").is_error().then_some(()));
    assert_eq!(error_of(&admin.call("ACL DELUSER default")), "ERR The 'default' user cannot be removed");
}

#[test]
fn default_user_can_be_disabled() {
    let mut cluster = Cluster::start(3, "");
    let mut admin = cluster.client(0);
    admin.call_until_ok("ACL SETUSER root on >pw ~* &* +@all");
    let mut root = login(&cluster, 0, "root", "pw");
    let mut early = cluster.client(1);
    assert_eq!(early.call("PING"), Value::Simple("PONG".into()));
    root.call_until_ok("ACL SETUSER default off");
    let wait_for_noauth = |node: usize| {
        eventually("anonymous clients to be refused", || {
            let reply = cluster.client(node).call("GET a");
            is_error(&reply, "NOAUTH").then_some(())
        });
    };
    (0..3).for_each(wait_for_noauth);
    root.call_until_ok("ACL SETUSER default resetpass");
    root.call_until_ok("CONFIG SET requirepass x");
    assert!(is_error(&cluster.client(2).call("AUTH x"), "WRONGPASS"), "the user stays disabled");
    // Existing connections stay, as in Redis. After a restart, a node admits nobody until it has loaded the
    // users.
    assert_eq!(early.call("PING"), Value::Simple("PONG".into()));
    cluster.nodes[1].kill();
    cluster.nodes[1].start(&[]);
    let mut first =
        eventually("the node to accept connections", || Client::connect(cluster.nodes[1].port).ok());
    let reply = eventually("a reply", || first.try_call("GET a").ok());
    assert!(error_of(&reply).starts_with("NOAUTH"), "{reply:?}");
    let mut root = login(&cluster, 1, "root", "pw");
    root.call_until_ok("ACL SETUSER default on nopass");
    assert_eq!(
        eventually("anonymous clients to be admitted", || Some(cluster.client(1).call("GET a"))
            .filter(|reply| !reply.is_error())),
        Value::Null
    );
}

#[test]
fn user_profile_sets_levels() {
    let cluster = Cluster::start(3, "");
    let mut admin = cluster.client(0);
    for create in
        ["p: STRATEGY primary-replica ACK async", "m: STRATEGY multi-primary", "l: STRATEGY leaderless"]
    {
        admin.call_until_ok(&format!("KEYSPACE CREATE {create}"));
    }
    admin.call_until_ok("ACL SETUSER fresh on >pw ~* +@all consistency=strong ack=sync r=all");
    admin.call_until_ok("ACL SETUSER near on >pw ~* +@all consistency=eventual");
    let mut fresh = login(&cluster, 1, "fresh", "pw");
    assert_eq!(fresh.call("CLIENT CONSISTENCY"), bulk("strong"));
    fresh.call_until_ok("SET p:a 1");
    eventually("the write to be readable", || (fresh.call("GET p:a") == bulk("1")).then_some(()));
    // A user's level that the strategy does not support fails just as a connection's does.
    let reply = fresh.call("GET m:a");
    assert!(error_of(&reply).starts_with("ERR a multi-primary keyspace has no strong reads"), "{reply:?}");
    let mut near = login(&cluster, 2, "near", "pw");
    assert_eq!(near.call("CLIENT CONSISTENCY"), bulk("eventual"));
    eventually("the read", || (near.call("GET p:a") == bulk("1")).then_some(()));
    // The connection's setting overrides the user's until it is set back to default.
    assert_eq!(near.call("CLIENT CONSISTENCY session"), Value::OK);
    assert_eq!(near.call("CLIENT CONSISTENCY"), bulk("session"));
    assert_eq!(near.call("CLIENT CONSISTENCY default"), Value::OK);
    assert_eq!(near.call("CLIENT CONSISTENCY"), bulk("eventual"));
    // The profile no longer applies once the user changes.
    assert_eq!(near.call("RESET"), Value::Simple("RESET".into()));
    assert_eq!(near.call("CLIENT CONSISTENCY"), bulk("default"));
    assert_eq!(near.call("ACL WHOAMI"), bulk("default"));
}

#[test]
fn revoked_permission_applies_to_blocked_commands() {
    let cluster = Cluster::start(3, "");
    let mut admin = cluster.client(0);
    admin.call_until_ok("ACL SETUSER worker on >pw ~q* +@all");
    let mut worker = login(&cluster, 1, "worker", "pw");
    worker.send(&crate::support::request("BLPOP q 0")).unwrap();
    eventually("the client to block", || {
        text_of(&cluster.client(1).call("CLIENT LIST")).contains("flags=b").then_some(())
    });
    admin.call_until_ok("ACL SETUSER worker -blpop");
    eventually("the rule to reach the client's node", || {
        let rules = cluster.client(1).call("ACL GETUSER worker");
        (field(&rules, "commands") == &bulk("+@all -blpop")).then_some(())
    });
    assert_eq!(admin.call("RPUSH q secret"), Value::Integer(1));
    assert!(error_of(&worker.read().unwrap()).starts_with("NOPERM"));
    assert_eq!(admin.call("LLEN q"), Value::Integer(1));
    // A login with the old password does not carry over to a new user of the same name.
    let mut former = login(&cluster, 1, "worker", "pw");
    assert_eq!(admin.call("ACL DELUSER worker"), Value::Integer(1));
    admin.call_until_ok("ACL SETUSER worker on >other ~* +@all");
    eventually("the connection to close", || former.try_call("PING").is_err().then_some(()));
}

/// The node's copy of the users may be stale.
#[test]
fn isolated_node_does_not_treat_setuser_as_a_no_op() {
    let mut cluster = Cluster::start(3, "development.faults = \"yes\"\n[timing]\nrequest_timeout = \"2s\"");
    let (mut admin, mut isolated) = (cluster.client(0), cluster.client(2));
    admin.call_until_ok("ACL SETUSER bob off");
    eventually("bob at the other node", || (isolated.call("ACL GETUSER bob") != Value::Null).then_some(()));
    assert_eq!(isolated.call("CONSORT FAULT CUT n0 n1"), Value::OK);
    admin.call_until_ok("ACL SETUSER bob on");
    let reply = isolated.call("ACL SETUSER bob off");
    assert!(reply.is_error(), "bob is on: {reply:?}");
    assert_eq!(isolated.call("CONSORT FAULT HEAL"), Value::OK);
    cluster.wait_until_serving(2);
    isolated.call_until_ok("ACL SETUSER bob off");
    let bob = admin.call("ACL GETUSER bob");
    assert!(elements(field(&bob, "flags")).contains(&Value::bulk("off")), "{bob:?}");
}

#[test]
fn first_argument_rules_also_hold_in_transactions_and_scripts() {
    let cluster = Cluster::start(1, "partitions = 1");
    for rules in ["+@all -select -module|load", "+eval +@transaction"] {
        let mut client = cluster.client(0);
        assert_eq!(client.call(&format!("ACL SETUSER u reset on >pw ~* {rules} +select|1")), Value::OK);
        assert_eq!(client.call("AUTH u pw"), Value::OK);
        for (database, is_denied) in [(1, false), (2, true)] {
            let select = format!("SELECT {database}");
            let script = format!("EVAL return(redis.call('select',{database})) 1 k");
            let replies = [&select, &script, "MULTI", &select, "EXEC"].map(|command| client.call(command));
            assert_eq!([0, 1, 4].map(|at| replies[at].is_error()), [is_denied; 3], "{replies:?}");
            assert!(is_denied || replies[4] == Value::Array(vec![Value::OK]), "{replies:?}");
        }
    }
}
