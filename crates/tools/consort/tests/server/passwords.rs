//! A password protects the cluster, not only the nodes whose configuration has it.

use consort_resp::Value;
use consort_testing::FOUND;

use crate::support::client::{bulk, is_error};
use crate::support::{Client, Cluster, eventually};

const PASSWORD: &str = "password = \"secret\"";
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
        // Answered once the catalogue has this node's password.
        login(&cluster, node, "secret").call_until_ok("CONFIG SET requirepass secret");
    }
    cluster
}

fn restart_without_password(cluster: &mut Cluster, node: usize, start: &[&str]) {
    cluster.nodes[node].kill();
    cluster.nodes[node].reconfigure(PASSWORD, "");
    cluster.nodes[node].start(start);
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
    let mut admins = [0, 1, 2].map(|node| login(&cluster, node, "secret"));
    admins.iter_mut().for_each(|admin| admin.call_until_ok("CONFIG SET requirepass "));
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
    login(&cluster, 0, "secret").call_until_ok("CONFIG SET requirepass next");
    assert!(is_error(&cluster.client(0).call("AUTH secret"), "WRONGPASS"));
    login(&cluster, 1, "secret");
    login(&cluster, 2, "secret");
    login(&cluster, 2, "next");

    cluster.nodes[1].kill();
    cluster.nodes[1].reconfigure(PASSWORD, "password = \"next\"");
    cluster.nodes[1].start(&[]);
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
