//! A password protects the cluster, not only the nodes whose configuration has it.

use consort_resp::Value;
use consort_testing::FOUND;

use crate::support::client::{bulk, elements, is_error};
use crate::support::{Client, Cluster, eventually, format_at_version};

const PASSWORD: &str = "password = \"secret\"";
const NEXT: &str = "password = \"next\"";
const SMALL: &str =
    "partitions = 1\nstorage.segment_bytes = \"1MiB\"\npeer_secret = \"peers\"\ndevelopment.faults = \"yes\"";

/// One command for each kind of access to a cluster.
const PROTECTED: [&str; 9] = [
    "GET k",
    "SET k stranger",
    "ACL SETUSER stranger on nopass ~* +@all",
    "CONFIG SET requirepass stranger",
    "KEYSPACE CREATE s: STRATEGY raft",
    "PUBLISH channel text",
    "SUBSCRIBE channel",
    "MONITOR",
    "PSYNC ? -1",
];

fn login(cluster: &Cluster, node: usize, password: &str) -> Client {
    eventually("a login", || {
        let mut client = cluster.client(node);
        let is_logged_in = client.try_call(&format!("AUTH {password}")).ok()? == Value::OK;
        (is_logged_in && !client.try_call("GET k").ok()?.is_error()).then_some(client)
    })
}

#[track_caller]
fn assert_refuses_anonymous(cluster: &Cluster, node: usize) {
    let mut clients = PROTECTED.map(|_| cluster.client(node));
    for (client, command) in clients.iter_mut().zip(PROTECTED) {
        let _ = client.send(&crate::support::request(command));
    }
    for (client, command) in clients.iter_mut().zip(PROTECTED) {
        let Ok(reply) = client.read() else { continue };
        assert!(is_error(&reply, "NOAUTH") || is_error(&reply, "CLUSTERDOWN"), "{command}: {reply:?}");
    }
}

/// Asserts that the node refuses anonymous clients from its first reply on, and eventually asks for the
/// password.
#[track_caller]
fn assert_protected(cluster: &Cluster, node: usize) {
    assert_refuses_anonymous(cluster, node);
    eventually("NOAUTH", || is_error(&cluster.client(node).try_call("GET k").ok()?, "NOAUTH").then_some(()));
    assert_refuses_anonymous(cluster, node);
}

fn is_open(cluster: &Cluster, node: usize) -> bool {
    cluster.client(node).try_call("GET k").is_ok_and(|reply| !reply.is_error())
}

fn start_protected() -> Cluster {
    let mut cluster = Cluster::prepare(3, &format!("{PASSWORD}\n{SMALL}"));
    cluster.nodes.iter_mut().for_each(|node| node.start(&[FOUND]));
    for node in 0..3 {
        // This records the node's configuration, so that a later change of it counts as an edit.
        login(&cluster, node, "secret").call_until_ok("CONFIG SET maxmemory-policy noeviction");
    }
    cluster
}

fn restart_without_password(cluster: &mut Cluster, node: usize, start: &[&str]) {
    cluster.nodes[node].kill();
    cluster.nodes[node].reconfigure(PASSWORD, "");
    cluster.nodes[node].start(start);
}

fn restart_with(cluster: &mut Cluster, node: usize, from: &str, to: &str) {
    cluster.nodes[node].kill();
    cluster.nodes[node].reconfigure(from, to);
    cluster.nodes[node].start(&[]);
}

#[track_caller]
fn assert_only(cluster: &Cluster, password: &str, former: &str) {
    for node in 0..cluster.nodes.len() {
        login(cluster, node, password);
        assert!(is_error(&cluster.client(node).call(&format!("AUTH {former}")), "WRONGPASS"), "node {node}");
    }
}

#[test]
fn config_set_replaces_the_password_everywhere_until_a_file_changes() {
    let mut cluster = start_protected();
    let mut admin = login(&cluster, 0, "secret");
    admin.call_until_ok("CONFIG SET requirepass new");
    for node in 0..3 {
        assert!(is_error(&cluster.client(node).call("AUTH secret"), "WRONGPASS"), "node {node}");
    }
    let shown = |node| elements(&login(&cluster, node, "new").call("CONFIG GET requirepass"))[1].clone();
    assert_eq!([0, 1].map(shown), [bulk("new"), bulk("")]);
    assert!(format!("{:?}", admin.call("CONSORT STATUS")).contains("password is not in effect"));

    // Every file still has the old password, also that of a rebuilt node and of a new one.
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| node.start(&[]));
    assert_only(&cluster, "new", "secret");
    cluster.nodes[2].kill();
    cluster.nodes[2].start(&["--rebuild"]);
    let joined = cluster.add(&format!("{PASSWORD}\n{SMALL}"));
    cluster.join(joined, 0);
    assert_only(&cluster, "new", "secret");

    restart_with(&mut cluster, 1, PASSWORD, NEXT);
    assert_only(&cluster, "next", "new");
    login(&cluster, 0, "next").call_until_ok("ACL SETUSER default resetpass >third -keys");
    login(&cluster, 0, "third").call_until_ok("CONFIG SET requirepass fourth");
    assert_only(&cluster, "fourth", "third");
    assert!(is_error(&login(&cluster, 2, "fourth").call("KEYS *"), "NOPERM"));
}

#[test]
fn config_set_replaces_the_password_everywhere_during_an_upgrade() {
    let mut cluster =
        format_at_version(consort_cluster::Version::OLDEST.0, 2, &format!("{PASSWORD}\n{SMALL}"));
    cluster.nodes.iter_mut().for_each(|node| node.start(&[]));
    let mut admins = [0, 1].map(|node| login(&cluster, node, "secret"));
    admins[0].call_until_ok("CONFIG SET requirepass new");
    assert_only(&cluster, "new", "secret");
    admins[0].call_until_success("NODE UPGRADE FINALIZE");
    admins[1].call_until_ok("CONFIG SET maxmemory-policy noeviction");
    assert_only(&cluster, "new", "secret");
}

#[test]
fn joined_or_rebuilt_node_without_the_setting_requires_the_password() {
    let mut cluster = start_protected();
    login(&cluster, 0, "secret").call_until_ok("SET k v");
    restart_without_password(&mut cluster, 2, &["--rebuild"]);
    assert_protected(&cluster, 2);
    let joined = cluster.add(SMALL);
    cluster.join(joined, 0);
    assert_protected(&cluster, joined);
    assert_eq!(login(&cluster, joined, "secret").call("GET k"), bulk("v"));
    assert!(is_error(&cluster.client(joined).call("AUTH wrong"), "WRONGPASS"));
}

#[test]
fn joined_node_serves_nobody_before_loading_the_catalogue() {
    let mut cluster = start_protected();
    let joined = cluster.add(SMALL);
    // With its client port taken, the node is admitted and then fails to start.
    let taken = std::net::TcpListener::bind(("127.0.0.1", cluster.nodes[joined].port)).unwrap();
    cluster.join(joined, 0);
    assert_eq!(cluster.nodes[joined].wait().code(), Some(1));
    drop(taken);
    (0..3).for_each(|node| cluster.nodes[node].pause());
    cluster.nodes[joined].start(&[]);
    assert_refuses_anonymous(&cluster, joined);
    let [mut early, mut guesser] = [joined; 2].map(|node| cluster.client(node));
    for command in ["INFO", "CONFIG GET *", "SHUTDOWN", "CLIENT LIST", "ACL LIST"] {
        assert!(is_error(&early.call(command), "CLUSTERDOWN"), "{command}");
    }
    assert!(is_error(&guesser.call("AUTH default wrong"), "CLUSTERDOWN"));
    assert_eq!(early.call("CLIENT TRACKING ON BCAST"), Value::OK);

    (0..3).for_each(|node| cluster.nodes[node].resume());
    login(&cluster, joined, "secret");
    assert!(early.try_call("GET k").is_err());
    assert!(is_error(&guesser.call("GET k"), "NOAUTH"));
}

#[test]
fn only_a_command_removes_the_password() {
    let mut cluster = start_protected();
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    for node in 0..3 {
        restart_without_password(&mut cluster, node, &[]);
        // The first node to restart has no peers.
        assert_protected(&cluster, node);
    }
    login(&cluster, 1, "secret").call_until_ok("CONFIG SET requirepass ");
    (0..3).for_each(|node| eventually("an open node", || is_open(&cluster, node).then_some(())));
}

#[test]
fn one_founder_with_a_password_protects_all() {
    let mut cluster = Cluster::prepare(3, SMALL);
    cluster.nodes[0].reconfigure("partitions", &format!("{PASSWORD}\npartitions"));
    cluster.nodes.iter_mut().for_each(|node| node.start(&[FOUND]));
    (0..3).for_each(|node| assert_protected(&cluster, node));
    login(&cluster, 2, "secret");
}

#[test]
fn password_is_rotated_node_by_node() {
    let mut cluster = start_protected();
    restart_without_password(&mut cluster, 2, &[]);
    let mut old = login(&cluster, 2, "secret");
    restart_with(&mut cluster, 0, PASSWORD, NEXT);
    login(&cluster, 0, "next");
    assert!(is_error(&cluster.client(0).call("AUTH secret"), "WRONGPASS"));
    login(&cluster, 1, "secret");
    login(&cluster, 2, "secret");
    login(&cluster, 2, "next");

    restart_with(&mut cluster, 1, PASSWORD, NEXT);
    login(&cluster, 1, "next");
    eventually("the old password to be rejected", || {
        is_error(&cluster.client(2).call("AUTH secret"), "WRONGPASS").then_some(())
    });
    assert!(old.try_call("PING").is_ok_and(|reply| !reply.is_error()), "as in Redis, connections stay");
}

#[test]
fn clients_admitted_by_an_isolated_node_are_rechecked() {
    let cluster = Cluster::start(3, SMALL);
    let mut admins = [0, 1].map(|node| cluster.client(node));
    admins.iter_mut().for_each(|admin| admin.call_until_ok("CONSORT FAULT CUT n2"));
    admins[0].call_until_ok("CONFIG SET requirepass secret");
    assert_protected(&cluster, 1);

    eventually("n2 noticing", || {
        is_error(&cluster.client(2).call("CONFIG SET requirepass "), "CLUSTERDOWN").then_some(())
    });
    let [mut idle, mut subscriber, mut intruder] = [2; 3].map(|node| cluster.client(node));
    assert!(!idle.call("PING").is_error() && !subscriber.call("SUBSCRIBE channel").is_error());
    intruder.send(&crate::support::request(PROTECTED[2])).unwrap();
    // A node closes a connection that it admitted before it had confirmed its users.
    (0..2).for_each(|node| login(&cluster, node, "secret").call_until_ok("CONSORT FAULT HEAL"));

    let mut admin = login(&cluster, 2, "secret");
    assert!(idle.try_call("GET k").is_err() && subscriber.read().is_err());
    assert_eq!(admin.call("ACL GETUSER stranger"), Value::Null);
}
