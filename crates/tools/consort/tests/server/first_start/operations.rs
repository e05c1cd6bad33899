//! First starts when disks are lost, nodes are killed at any step, and configurations disagree.

use std::time::Duration;

use super::*;
use crate::support::start_unfinalized;

fn wait_until_complete(cluster: &Cluster, nodes: &[usize]) {
    for node in nodes {
        let is_complete = || cluster.client(*node).call("NODE MOVES") == Value::Array(Vec::new());
        eventually("the end of all moves", || is_complete().then_some(()));
    }
}

#[test]
#[ignore = "long: ./test operations"]
fn lost_majority_waits_for_a_forced_recovery_and_then_rejoins() {
    let mut cluster = Cluster::prepare(3, SETTINGS);
    found(&mut cluster);
    // A later write tells the survivor that the first is committed.
    cluster.client(2).call_until_ok("SET later 1");
    let mut survivor = cluster.client(2);
    survivor.call_until_ok("CLIENT CONSISTENCY eventual");
    eventually("replication", || (survivor.call("GET later") == bulk("1")).then_some(()));
    cluster.nodes[2].kill();
    wipe(&mut cluster, &[0, 1]);
    start(&mut cluster, &[0, 1]);
    (0..2).for_each(|node| assert_waits(&cluster, node, "waiting for all founders"));

    start(&mut cluster, &[2]);
    (0..2).for_each(|node| assert_waits(&cluster, node, "waiting for the cluster to admit this node"));
    cluster.nodes[2].kill();
    cluster.nodes[0].kill();
    start(&mut cluster, &[0]);
    assert_waits(&cluster, 0, "has seen the cluster, and will not found another");

    cluster.nodes[2].start(&["--force-new-cluster"]);
    (0..3).for_each(|node| assert_has_key(&mut cluster, node));
    assert_eq!(member_count(&cluster, 2), 3);
}

/// Makes `node` fail right after the founders have agreed, until the other two serve.
fn interrupt_founder(cluster: &mut Cluster, node: usize) {
    let obstacle = cluster.nodes[node].data().join("founding.new");
    fs::create_dir_all(&obstacle).unwrap();
    start(cluster, &[0, 1]);
    let _init = cluster.nodes[0].init();
    eventually("a founder that has formatted its folder", || {
        start(cluster, &[node]);
        assert_eq!(cluster.nodes[node].wait().code(), Some(1));
        (0..2).any(|other| cluster.nodes[other].log().contains("founders have agreed")).then_some(())
    });
    fs::remove_dir(obstacle).unwrap();
    (0..2).for_each(|other| wait_for_log(cluster, other, "data folder formatted"));
}

#[test]
#[ignore = "long: ./test operations"]
fn founder_that_stops_after_the_agreement_founds_late_unless_it_is_wiped() {
    for is_wiped in [false, true] {
        let mut cluster = Cluster::prepare(3, SETTINGS);
        interrupt_founder(&mut cluster, 2);
        if is_wiped {
            wipe(&mut cluster, &[2]);
        }
        start(&mut cluster, &[2]);
        cluster.wait_until_serving(0);
        cluster.client(0).call_until_ok("SET key acknowledged");
        assert_has_key(&mut cluster, 2);
        assert_eq!(cluster.nodes[2].log().contains("joined the cluster"), is_wiped);
        assert_eq!(member_count(&cluster, 2), 3);
    }
}

#[test]
#[ignore = "long: ./test operations"]
fn nodes_are_killed_at_any_step_of_founding_and_replacement() {
    let mut cluster = Cluster::prepare(3, SETTINGS);
    start(&mut cluster, &[0, 1, 2]);
    let _init = cluster.nodes[0].init();
    for text in ["waiting for", "waiting for the founders to agree", "founding the cluster", "formatted"] {
        let has_logged = |node: &usize| cluster.nodes[*node].log().contains(text);
        let node = eventually(text, || (0..3).find(has_logged));
        cluster.nodes[node].kill();
        start(&mut cluster, &[node]);
    }
    (0..3).for_each(|node| cluster.wait_until_serving(node));
    cluster.client(0).call_until_ok("SET key acknowledged");
    for node in 0..3 {
        wipe(&mut cluster, &[node]);
        for lifetime_ms in [10, 20, 40, 60, 90, 130, 200, 300] {
            start(&mut cluster, &[node]);
            std::thread::sleep(Duration::from_millis(lifetime_ms));
            cluster.nodes[node].kill();
        }
        start(&mut cluster, &[node]);
        assert_has_key(&mut cluster, node);
        cluster.wait_until_member(node);
        wait_until_complete(&cluster, &[0, 1, 2]);
    }
    assert_eq!(member_count(&cluster, 0), 3);
}

#[test]
#[ignore = "long: ./test operations"]
fn founders_with_different_lists_wait_until_they_are_corrected() {
    let mut cluster = Cluster::prepare(3, SETTINGS);
    let (listed, zoned) = ("[[nodes]]\nname = \"n0\"", "[[nodes]]\nzone = \"a\"\nname = \"n0\"");
    cluster.nodes[2].reconfigure(listed, zoned);
    start(&mut cluster, &[0, 1, 2]);
    let _init = cluster.nodes[0].init();
    (0..3).for_each(|node| assert_waits(&cluster, node, "`nodes` differs"));
    cluster.nodes[2].kill();
    cluster.nodes[2].reconfigure(zoned, listed);
    start(&mut cluster, &[2]);
    (0..3).for_each(|node| cluster.wait_until_serving(node));
}

/// The only founder is removed, so the list names no member. The cluster finds the founder instead.
#[test]
#[ignore = "long: ./test operations"]
fn removed_founder_waits_with_its_data_and_joins_when_it_returns_empty() {
    let mut cluster = prepare_reachable_founder();
    found(&mut cluster);
    let new = add_unlisted(&mut cluster);
    start(&mut cluster, &[new]);
    assert_has_key(&mut cluster, new);
    cluster.client(new).call_until_ok("NODE REMOVE n0");
    assert_eq!(cluster.nodes[0].wait().code(), Some(1));
    start(&mut cluster, &[0]);
    assert_waits(&cluster, 0, "waiting for an operator: this node was removed");

    wipe(&mut cluster, &[0]);
    start(&mut cluster, &[0]);
    assert_has_key(&mut cluster, 0);
    assert_eq!(member_count(&cluster, 0), 2);
}

#[test]
#[ignore = "long: ./test operations"]
fn node_with_the_only_copy_of_a_keyspace_is_replaced_only_on_command() {
    let mut cluster =
        Cluster::prepare(3, &format!("{}\nreplication_factor = 1", SETTINGS.replace("\"auto\"", "12")));
    found(&mut cluster);
    wipe(&mut cluster, &[1]);
    start(&mut cluster, &[1]);
    assert_waits(&cluster, 1, "too few nodes hold partition");
    cluster.nodes[1].kill();
    cluster.nodes[1].start(&["--rebuild"]);
    wait_for_log(&cluster, 1, "joined the cluster");
}

#[test]
#[ignore = "long: ./test operations"]
fn second_node_with_a_running_members_name_waits() {
    let mut cluster = Cluster::prepare(3, SETTINGS);
    found(&mut cluster);
    let twin = cluster.add(SETTINGS);
    cluster.nodes[twin].reconfigure("\"n3\"", "\"n2\"");
    cluster.join(twin, 0);
    assert_waits(&cluster, twin, "another node named 'n2' is running");
    assert_has_key(&mut cluster, 2);
}

#[test]
#[ignore = "long: ./test operations"]
fn node_is_replaced_before_an_upgrade_is_finalized() {
    let mut cluster = start_unfinalized(3, "partitions = 1");
    cluster.client(0).call_until_ok("SET key acknowledged");
    wipe(&mut cluster, &[2]);
    start(&mut cluster, &[2]);
    assert_has_key(&mut cluster, 2);
    let identity = fs::read_to_string(cluster.nodes[2].data().join("node.toml")).unwrap();
    assert!(identity.contains("version = 6"), "the previous release can still open the folder: {identity}");
}

/// The nodes see a hosts file of the test's own, and no name server.
#[test]
#[ignore = "long: ./test operations"]
fn host_names_appear_late_and_change_their_address() {
    if !std::process::Command::new("unshare").args(["-rm", "true"]).status().is_ok_and(|it| it.success()) {
        return println!("skipped: unshare cannot create a mount namespace");
    }
    let mut cluster = Cluster::prepare(3, SETTINGS);
    let [hosts, sources] =
        ["hosts", "nsswitch.conf"].map(|name| cluster.nodes[0].data().with_file_name(name));
    fs::write(&sources, "hosts: files\n").unwrap();
    let publish = |last_bytes: &[u8]| {
        let lines =
            last_bytes.iter().enumerate().map(|(node, byte)| format!("127.0.0.{byte} n{node}.test\n"));
        fs::write(&hosts, lines.collect::<String>()).unwrap();
    };
    publish(&[]);
    let script =
        r#"mount --bind "$0" /etc/hosts && mount --bind "$1" /etc/nsswitch.conf && shift && exec "$@""#;
    // Protected mode does not take host names for loopback.
    let [hosts_path, sources_path] = [&hosts, &sources].map(|path| path.to_str().unwrap());
    let launcher =
        ["env", "CONSORT_PROTECTED_MODE=no", "unshare", "-rm", "sh", "-c", script, hosts_path, sources_path];
    let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.peer).collect();
    for node in &mut cluster.nodes {
        node.launcher = launcher.map(String::from).into();
        for (peer, port) in ports.iter().enumerate() {
            node.reconfigure(&format!("127.0.0.1:{port}"), &format!("n{peer}.test:{port}"));
        }
    }
    start(&mut cluster, &[0, 1, 2]);
    assert_waits(&cluster, 0, "waiting for n0.test to be an address of this machine");
    publish(&[10, 11]);
    assert_waits(&cluster, 0, "n2: n2.test");
    publish(&[10, 11, 12]);
    assert_init_ends_with(&cluster, "founded the cluster");
    (0..3).for_each(|node| cluster.wait_until_serving(node));
    cluster.client(0).call_until_ok("SET key acknowledged");

    cluster.nodes[1].kill();
    publish(&[10, 21, 12]);
    start(&mut cluster, &[1]);
    assert_has_key(&mut cluster, 1);
    wipe(&mut cluster, &[2]);
    publish(&[10, 21, 22]);
    start(&mut cluster, &[2]);
    assert_has_key(&mut cluster, 2);
}
