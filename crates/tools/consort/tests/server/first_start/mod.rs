//! One start command that restarts, joins and replaces, and `consort init`, without which nothing is founded.

mod operations;

use std::fs;

use consort_resp::Value;
use consort_testing::{free_ports, http};

use crate::support::client::{bulk, elements, field};
use crate::support::{Client, Cluster, eventually};

const AWAITS_INIT: &str = "waiting for consort init";
const SETTINGS: &str = "partitions = \"auto\"\npeer_secret = \"a secret that all nodes share\"";

fn start(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.nodes[*node].start(&[]));
}

fn prepare_reachable_founder() -> Cluster {
    let cluster = Cluster::prepare(1, SETTINGS);
    // This name of the loopback address stands for one that other machines can reach.
    let peer = cluster.nodes[0].peer;
    cluster.nodes[0].reconfigure(&format!("127.0.0.1:{peer}"), &format!("127.1:{peer}"));
    cluster
}

fn assert_init_ends_with(cluster: &Cluster, text: &str) {
    let mut init = cluster.nodes[0].init();
    assert!(init.wait().success() && init.log().trim_end().ends_with(text), "{}", init.log());
}

/// Founds a cluster of all prepared nodes, and stores a key.
fn found(cluster: &mut Cluster) {
    let all: Vec<usize> = (0..cluster.nodes.len()).collect();
    start(cluster, &all);
    assert_init_ends_with(cluster, "founded the cluster");
    all.iter().for_each(|node| cluster.wait_until_serving(*node));
    cluster.client(0).call_until_ok("SET key acknowledged");
}

fn wipe(cluster: &mut Cluster, nodes: &[usize]) {
    for node in nodes {
        cluster.nodes[*node].kill();
        fs::remove_dir_all(cluster.nodes[*node].data()).unwrap();
    }
}

/// Prepares a node with the founders' configuration, but a name and addresses of its own.
fn add_unlisted(cluster: &mut Cluster) -> usize {
    let new = cluster.add("");
    let (founder, node) = (&cluster.nodes[0], &cluster.nodes[new]);
    let listen =
        format!("listen.client = \"127.0.0.1:{}\"\nlisten.peer = \"127.0.0.1:{}\"", node.port, node.peer);
    let text = fs::read_to_string(&founder.config).unwrap();
    let text = text.replacen("name = \"n0\"", &format!("name = \"{}\"\n{listen}", node.name), 1);
    let text = text.replace("/n0/data", &format!("/{}/data", node.name));
    let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with("admin.listen")).collect();
    fs::write(&node.config, lines.join("\n")).unwrap();
    new
}

fn wait_for_log(cluster: &Cluster, node: usize, text: &str) {
    eventually(text, || cluster.nodes[node].log().contains(text).then_some(()));
}

fn assert_waits(cluster: &Cluster, node: usize, reason: &str) {
    wait_for_log(cluster, node, reason);
    assert!(Client::connect(cluster.nodes[node].port).is_err(), "a waiting node takes no clients");
}

fn assert_has_key(cluster: &mut Cluster, node: usize) {
    cluster.wait_until_serving(node);
    assert_eq!(cluster.client(node).call_until_success("GET key"), bulk("acknowledged"));
}

fn id(cluster: &Cluster, node: usize) -> Value {
    field(&cluster.client(node).call_until_success("CONSORT STATUS"), "id").clone()
}

fn member_count(cluster: &Cluster, node: usize) -> usize {
    elements(&cluster.client(node).call_until_success("NODE LIST")).len()
}

fn get(port: u16, path: &str) -> String {
    let text = || Some(http::get_1_1(("127.0.0.1", port), path).ok()?.text);
    eventually("a response", || text().filter(|text| !text.is_empty()))
}

#[test]
fn one_command_starts_restarts_replaces_and_joins() {
    let mut cluster = Cluster::prepare(3, SETTINGS);
    let admin = free_ports(1)[0];
    cluster.nodes[0].reconfigure("partitions", &format!("admin.listen = \"127.0.0.1:{admin}\"\npartitions"));
    start(&mut cluster, &[0, 1]);
    assert_waits(&cluster, 0, "waiting for all founders to be reachable and empty");
    assert!(get(admin, "/health/live").starts_with("HTTP/1.1 200"));
    let ready = get(admin, "/health/ready");
    assert!(ready.starts_with("HTTP/1.1 503") && ready.contains("n2: 127.0.0.1"), "{ready}");

    let mut init = cluster.nodes[0].init();
    eventually("the obstacle", || init.log().contains("(n2: 127.0.0.1"));
    start(&mut cluster, &[2]);
    assert!(init.wait().success() && init.log().contains("founded the cluster"), "{}", init.log());
    (0..3).for_each(|node| cluster.wait_until_serving(node));
    cluster.client(0).call_until_ok("SET key acknowledged");
    assert_init_ends_with(&cluster, "the cluster already exists");
    eventually("readiness", || get(admin, "/health/ready").starts_with("HTTP/1.1 200").then_some(()));

    let before = id(&cluster, 1);
    cluster.nodes[1].kill();
    start(&mut cluster, &[1]);
    assert_has_key(&mut cluster, 1);
    assert_eq!(id(&cluster, 1), before);

    wipe(&mut cluster, &[1]);
    start(&mut cluster, &[1]);
    assert_has_key(&mut cluster, 1);
    assert_ne!(id(&cluster, 1), before);

    let new = add_unlisted(&mut cluster);
    start(&mut cluster, &[new]);
    assert_has_key(&mut cluster, new);
    assert_eq!(member_count(&cluster, new), 4);
}

#[test]
fn two_empty_nodes_found_no_second_cluster_beside_the_third() {
    let mut cluster = Cluster::start(3, "partitions = 1");
    cluster.client(0).call_until_ok("SET key acknowledged");
    (0..2).for_each(|peer| wait_for_log(&cluster, 2, &format!("connected peer=\"n{peer}\"")));
    wipe(&mut cluster, &[0, 1]);
    start(&mut cluster, &[0, 1]);
    for node in 0..2 {
        assert_waits(&cluster, node, "waiting for the cluster to admit this node");
        assert!(cluster.nodes[node].log().contains("recover-from-a-lost-quorum"));
    }
    assert_init_ends_with(&cluster, "the cluster already exists");
    assert!(cluster.nodes[..2].iter().all(|node| Client::connect(node.port).is_err()));
}

/// Its configuration lists only itself, so the silence of its peers tells it nothing.
#[test]
fn first_node_of_a_grown_cluster_waits_for_its_silent_peers_after_losing_its_disk() {
    let mut cluster = prepare_reachable_founder();
    found(&mut cluster);
    for _ in 0..2 {
        let new = cluster.add(SETTINGS);
        cluster.join(new, 0);
        assert_has_key(&mut cluster, new);
    }
    eventually("three replicas", || {
        let status = cluster.client(1).call("CONSORT STATUS");
        elements(field(&elements(field(&status, "partitions"))[0], "voters")).len() == 3
    });
    (0..3).for_each(|node| cluster.wait_for_moves(node));

    (1..3).for_each(|node| cluster.nodes[node].kill());
    wipe(&mut cluster, &[0]);
    let before = cluster.nodes[0].log().len();
    start(&mut cluster, &[0]);
    eventually("the wait", || cluster.nodes[0].log()[before..].contains(AWAITS_INIT));
    // Release 0.5.0 founded a cluster after two seconds.
    std::thread::sleep(std::time::Duration::from_secs(3));
    assert!(Client::connect(cluster.nodes[0].port).is_err());
    start(&mut cluster, &[1, 2]);
    assert_has_key(&mut cluster, 0);
    assert_eq!(member_count(&cluster, 0), 3);
}

#[test]
fn node_that_founds_by_itself_admits_others_only_once_it_lists_them() {
    const DANGER: &str = "would found a second cluster";
    let mut cluster = Cluster::start(1, SETTINGS);
    let single = fs::read_to_string(&cluster.nodes[0].config).unwrap();
    cluster.client(0).call_until_ok("SET key acknowledged");
    let new = cluster.add(SETTINGS);
    cluster.join(new, 0);
    assert_waits(&cluster, new, DANGER);
    assert_eq!(member_count(&cluster, 0), 1);

    cluster.nodes[0].kill();
    cluster.join(0, new);
    assert_has_key(&mut cluster, new);
    let is_warned = |cluster: &Cluster| {
        format!("{:?}", cluster.client(0).call_until_success("CONSORT STATUS")).contains(DANGER)
    };
    assert!(!is_warned(&cluster));

    // Release 0.5.0 let a cluster grow with this configuration.
    cluster.nodes[0].kill();
    fs::write(&cluster.nodes[0].config, single).unwrap();
    start(&mut cluster, &[0]);
    eventually("the warning", || is_warned(&cluster));

    wipe(&mut cluster, &[0]);
    cluster.join(0, new);
    assert_waits(&cluster, 0, "waiting for the cluster to admit this node");
}

#[test]
fn founders_that_are_all_empty_again_wait_for_another_init() {
    let mut cluster = Cluster::prepare(2, SETTINGS);
    found(&mut cluster);
    wipe(&mut cluster, &[0, 1]);
    let before = cluster.nodes[0].log().len();
    start(&mut cluster, &[0, 1]);
    eventually("the wait", || cluster.nodes[0].log()[before..].contains(AWAITS_INIT));
    std::thread::sleep(std::time::Duration::from_secs(1));
    assert!(cluster.nodes.iter().all(|node| Client::connect(node.port).is_err()));
    assert_init_ends_with(&cluster, "founded the cluster");
    assert_eq!(cluster.client(1).call_until_success("GET key"), Value::Null);
}

#[test]
fn init_names_the_founder_that_cannot_found() {
    for (from, to, reason) in [
        ("all nodes share", "differs", "`peer_secret` differs"),
        ("partitions = \"auto\"", "partitions = 2", "`partitions` differs"),
    ] {
        let mut cluster = Cluster::prepare(2, SETTINGS);
        cluster.nodes[1].reconfigure(from, to);
        start(&mut cluster, &[0, 1]);
        let init = cluster.nodes[0].init();
        eventually(reason, || init.log().lines().any(|line| line.contains("(n1: ") && line.contains(reason)));
    }
    let mut cluster = Cluster::prepare(2, "replication_factor = 3");
    start(&mut cluster, &[0, 1]);
    let init = cluster.nodes[0].init();
    eventually("the refusal", || init.log().contains("replication_factor is 3, but [[nodes]] has 2"));
}
