//! Copies of data folders: put back after the cluster has moved on, or started beside their originals.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use consort_resp::Value;

use crate::support::client::{bulk, elements, field};
use crate::support::{Client, Cluster, eventually, format_at_version};

const OUTDATED: &str = "is an outdated copy";
const AWAITS_REBUILD: &str = "in place of its outdated data folder";
const KEYSPACES: [(&str, &str); 4] =
    [("r:", "raft"), ("p:", "primary-replica ACK sync"), ("m:", "multi-primary"), ("l:", "leaderless")];

fn start(extra: &str) -> Cluster {
    let cluster = Cluster::start(3, &format!("partitions = 2\n{extra}"));
    for (prefix, strategy) in KEYSPACES {
        cluster.client(0).call_until_ok(&format!("KEYSPACE CREATE {prefix} STRATEGY {strategy}"));
    }
    (0..3).for_each(|node| cluster.wait_for_moves(node));
    cluster
}

fn keys(round: &str) -> impl Iterator<Item = String> {
    KEYSPACES.iter().flat_map(move |(prefix, _)| (0..10).map(move |key| format!("{prefix}{round}{key}")))
}

fn write(cluster: &Cluster, node: usize, round: &str) {
    let mut client = cluster.client(node);
    keys(round).for_each(|key| client.call_until_ok(&format!("SET {key} {round}")));
}

fn expect(cluster: &Cluster, nodes: &[usize], round: &str) {
    for mut client in nodes.iter().map(|node| cluster.client(*node)) {
        for key in keys(round) {
            eventually(&key, || (client.call(&format!("GET {key}")) == bulk(round)).then_some(()));
        }
    }
}

fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

fn saved(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.nodes[node].data().with_file_name("copy")
}

fn save(cluster: &Cluster, node: usize) {
    copy(&cluster.nodes[node].data(), &saved(cluster, node));
}

/// Like a volume snapshot.
fn save_running(cluster: &Cluster, node: usize) {
    eventually("a copy without unreplicated writes", || {
        cluster.nodes[node].pause();
        save(cluster, node);
        cluster.nodes[node].resume();
        (!saved(cluster, node).join("unreplicated").exists()).then_some(())
    });
}

fn put_back(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].kill();
    copy(&saved(cluster, node), &cluster.nodes[node].data());
}

fn stop(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].terminate();
    assert!(cluster.nodes[node].wait().success());
}

fn restart(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.nodes[*node].kill());
    nodes.iter().for_each(|node| cluster.nodes[*node].start(&[]));
    nodes.iter().for_each(|node| cluster.wait_until_serving(*node));
}

fn wait_for_log(cluster: &Cluster, node: usize, text: &str) {
    eventually(text, || cluster.nodes[node].log().contains(text).then_some(()));
}

/// Starts a node, which must find that it cannot use its folder.
fn assert_rejected(cluster: &mut Cluster, node: usize, text: &str) {
    let node = &mut cluster.nodes[node];
    let before = node.log().len();
    node.start(&[]);
    node.may_rebuild_itself = true;
    eventually(text, || node.log()[before..].contains(text).then_some(()));
}

fn leads(cluster: &Cluster, node: usize) -> bool {
    let status = cluster.client(node).call("CONSORT STATUS");
    field(&elements(field(&status, "partitions"))[0], "leader") == field(&status, "id")
}

/// Prepares a process with the saved folder and the configuration of `node`, but ports of its own.
fn add_clone(cluster: &mut Cluster, node: usize) -> usize {
    let new = cluster.add("");
    let (original, clone) = (&cluster.nodes[node], &cluster.nodes[new]);
    let text = fs::read_to_string(&original.config).unwrap();
    let text = text
        .replace(&format!("/{}/data", original.name), &format!("/{}/data", clone.name))
        .replace(&format!(":{}", original.port), &format!(":{}", clone.port))
        .replace(&format!(":{}", original.peer), &format!(":{}", clone.peer));
    fs::write(&clone.config, text).unwrap();
    copy(&saved(cluster, node), &clone.data());
    new
}

#[test]
fn follower_on_an_old_copy_serves_nobody_until_it_is_rebuilt() {
    let mut cluster = start("");
    let node = (0..3).find(|node| !leads(&cluster, *node)).unwrap();
    let others = [(node + 1) % 3, (node + 2) % 3];
    stop(&mut cluster, node);
    save(&cluster, node);
    restart(&mut cluster, &[node]);
    write(&cluster, node, "a");
    expect(&cluster, &others, "a");
    put_back(&mut cluster, node);
    // One peer can reject the copy, but cannot admit a rebuild.
    cluster.nodes[others[1]].kill();
    assert_rejected(&mut cluster, node, AWAITS_REBUILD);
    wait_for_log(&cluster, others[0], OUTDATED);

    [node, others[0]].iter().for_each(|node| cluster.nodes[*node].kill());
    assert_rejected(&mut cluster, node, AWAITS_REBUILD);
    assert!(Client::connect(cluster.nodes[node].port).is_err());
    others.iter().for_each(|other| cluster.nodes[*other].start(&[]));
    expect(&cluster, &[node], "a");
    restart(&mut cluster, &[node]);
}

#[test]
fn leader_on_a_running_copy_rebuilds_itself_after_all_nodes_were_killed() {
    let mut cluster = start("workers = 2");
    let node = eventually("a leader", || (0..3).find(|node| leads(&cluster, *node)));
    let others = [(node + 1) % 3, (node + 2) % 3];
    write(&cluster, node, "a");
    save_running(&cluster, node);
    write(&cluster, node, "b");
    expect(&cluster, &others, "b");
    put_back(&mut cluster, node);
    others.iter().for_each(|other| cluster.nodes[*other].kill());
    // The copy runs alone first, with new logs.
    cluster.nodes[node].reconfigure("workers = 2", "workers = 1");
    cluster.nodes[node].start(&[]);
    cluster.client(node).call("PING");
    others.iter().for_each(|other| cluster.nodes[*other].start(&[]));
    wait_for_log(&cluster, node, "joined the cluster");
    // With reused dots, the peers would take these writes for those of round b.
    write(&cluster, node, "c");
    ["a", "b", "c"].iter().for_each(|round| expect(&cluster, &[0, 1, 2], round));
    cluster.wait_for_moves(node);
    cluster.nodes[others[0]].kill();
    cluster.client(node).call_until_ok("SET r:last 1");
}

#[test]
fn peer_that_missed_the_writes_learns_of_them_from_another() {
    let mut cluster = start("");
    cluster.nodes[0].kill();
    save_running(&cluster, 2);
    cluster.client(2).call_until_ok("SET r:a 1");
    cluster.client(2).call_until_ok("SET r:a 2");
    put_back(&mut cluster, 2);
    restart(&mut cluster, &[0]);
    cluster.nodes[1].kill();
    assert_rejected(&mut cluster, 2, AWAITS_REBUILD);
}

#[test]
fn writes_that_a_copy_took_alone_are_kept_and_reach_no_peer() {
    let mut cluster = start("");
    // An empty replica does not serve alone.
    write(&cluster, 0, "b");
    expect(&cluster, &[2], "b");
    // A new keyspace is checkpointed at once, and with it the replicas that an isolated start needs.
    cluster.client(2).call_until_ok("KEYSPACE CREATE x: STRATEGY raft");
    stop(&mut cluster, 2);
    save(&cluster, 2);
    restart(&mut cluster, &[2]);
    write(&cluster, 2, "a");
    expect(&cluster, &[0, 1], "a");
    put_back(&mut cluster, 2);
    (0..2).for_each(|node| cluster.nodes[node].kill());
    cluster.nodes[2].start(&[]);
    (0..20).for_each(|_| cluster.client(2).call_until_ok("SET m:a0 reused"));
    restart(&mut cluster, &[0, 1]);
    wait_for_log(&cluster, 2, "writes that no other replica holds");
    expect(&cluster, &[0, 1], "a");
}

#[test]
fn outdated_folder_that_holds_the_last_copy_is_kept() {
    let mut cluster = Cluster::start(3, "partitions = 3\nreplication_factor = 1");
    save_running(&cluster, 2);
    write(&cluster, 2, "a");
    put_back(&mut cluster, 2);
    cluster.nodes[2].start(&[]);
    wait_for_log(&cluster, 2, "too few nodes hold");
    assert!(Client::connect(cluster.nodes[2].port).is_err());

    cluster.nodes[2].kill();
    fs::write(cluster.nodes[2].data().join("unreplicated"), "").unwrap();
    cluster.nodes[2].start(&[]);
    wait_for_log(&cluster, 2, "writes that no other replica holds");
    let [before, after] = [saved(&cluster, 2), cluster.nodes[2].data()]
        .map(|data| fs::read(data.join("shard-0/shard.toml")).unwrap());
    assert_eq!(before, after);
}

#[test]
fn clone_is_rejected_and_its_original_is_not_disturbed() {
    let mut cluster = start("");
    save_running(&cluster, 2);
    let clone = add_clone(&mut cluster, 2);
    let disconnections = |cluster: &Cluster| cluster.nodes[2].log().matches("connection lost").count();
    let before = disconnections(&cluster);
    cluster.nodes[clone].start(&[]);
    eventually("the clone's rejection", || {
        let reply = Client::connect(cluster.nodes[clone].port).and_then(|mut it| it.try_call("SET m:lost 1"));
        assert_ne!(reply.ok(), Some(Value::OK));
        cluster.nodes[clone].log().contains("waiting for an operator: another process").then_some(())
    });
    wait_for_log(&cluster, 0, "a second process");
    wait_for_log(&cluster, 0, &format!("127.0.0.1:{}", cluster.nodes[clone].peer));
    write(&cluster, 2, "a");
    expect(&cluster, &[0, 1], "a");
    assert_eq!(disconnections(&cluster), before);

    let outdated_clone = add_clone(&mut cluster, 2);
    assert_rejected(&mut cluster, outdated_clone, "waiting for an operator: another process");
    [2, outdated_clone].iter().for_each(|node| cluster.nodes[*node].kill());
    assert_rejected(&mut cluster, outdated_clone, "waiting for an operator: another process");
    assert!(Client::connect(cluster.nodes[outdated_clone].port).is_err());
}

#[test]
fn current_copy_replaces_a_frozen_process_whose_links_stay_open() {
    let mut cluster = start("");
    cluster.nodes[2].pause();
    save(&cluster, 2);
    let moved = add_clone(&mut cluster, 2);
    restart(&mut cluster, &[moved]);
    write(&cluster, moved, "a");
    cluster.nodes[2].resume();
    wait_for_log(&cluster, 2, "waiting for an operator: another process runs as this node");
    assert!(Client::connect(cluster.nodes[2].port).is_err());
    expect(&cluster, &[0, 1, moved], "a");
}

#[test]
fn copies_of_all_folders_can_be_restored() {
    let mut cluster = start("");
    write(&cluster, 0, "a");
    for node in 0..3 {
        stop(&mut cluster, node);
        save(&cluster, node);
    }
    restart(&mut cluster, &[0, 1, 2]);
    write(&cluster, 1, "b");
    (0..3).for_each(|node| put_back(&mut cluster, node));
    restart(&mut cluster, &[0, 1, 2]);
    write(&cluster, 1, "c");
    ["a", "c"].iter().for_each(|round| expect(&cluster, &[0, 1, 2], round));
    assert_eq!(cluster.client(0).call_until_success("GET r:b0"), Value::Null);
}

#[test]
fn copy_from_before_the_conversion_is_outdated() {
    let mut cluster = format_at_version(2, 3, "partitions = 1\nworkers = 1");
    save(&cluster, 2);
    assert!(["runs", "seen"].iter().all(|file| !saved(&cluster, 2).join(file).exists()));
    cluster.start_all(&[]);
    let seen = cluster.nodes[0].data().join("seen");
    eventually("the positions of both peers", || fs::read(&seen).ok().filter(|bytes| bytes.len() >= 128));
    restart(&mut cluster, &[1]);
    put_back(&mut cluster, 2);
    assert_rejected(&mut cluster, 2, AWAITS_REBUILD);
}
