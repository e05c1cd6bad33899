//! Damaged files are repaired from memory while a node runs, and from its peers at a start.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use consort_resp::Value;

use crate::support::admin::{samples, start_with_admin_ports};
use crate::support::client::{bulk, field, text_of};
use crate::support::{Client, Cluster, eventually};

const FAST: &str = "partitions = 2\nworkers = 2\nstorage.scrub_interval = \"100ms\"";
const KEYSPACES: [(&str, &str); 4] =
    [("r:", "raft"), ("p:", "primary-replica ACK sync"), ("m:", "multi-primary"), ("l:", "leaderless")];

fn start_damageable(extra: &str) -> Cluster {
    let mut cluster = Cluster::start(3, extra);
    cluster.nodes.iter_mut().for_each(|node| node.may_rebuild_itself = true);
    cluster
}

fn create_keyspaces(cluster: &Cluster) {
    for (prefix, strategy) in KEYSPACES {
        cluster.client(0).call_until_ok(&format!("KEYSPACE CREATE {prefix} STRATEGY {strategy}"));
    }
    (0..3).for_each(|node| cluster.wait_for_moves(node));
}

fn keys(round: &str) -> impl Iterator<Item = String> {
    KEYSPACES.iter().flat_map(move |(prefix, _)| (0..10).map(move |key| format!("{prefix}{round}{key}")))
}

fn write(cluster: &Cluster, round: &str) {
    let mut client = cluster.client(0);
    keys(round).for_each(|key| client.call_until_ok(&format!("SET {key} {round}")));
    expect(cluster, round);
}

fn expect(cluster: &Cluster, round: &str) {
    for mut client in cluster.nodes.iter().map(|node| node.client()) {
        for key in keys(round) {
            eventually(&key, || (client.call(&format!("GET {key}")) == bulk(round)).then_some(()));
        }
    }
}

fn info(cluster: &Cluster, node: usize, name: &str) -> u64 {
    let text = text_of(&cluster.client(node).call_until_success("INFO everything"));
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).expect(name)
}

fn take_snapshots(cluster: &Cluster, node: usize) {
    cluster.client(node).call_until_success("BGREWRITEAOF");
    eventually("the snapshots", || (info(cluster, node, "aof_rewrite_in_progress") == 0).then_some(()));
}

fn files(cluster: &Cluster, node: usize, prefix: &str) -> Vec<PathBuf> {
    let shards = ["shard-0", "shard-1"].map(|shard| fs::read_dir(cluster.nodes[node].data().join(shard)));
    let all = shards.into_iter().flatten().flatten().flatten();
    let named = all.filter(|file| file.file_name().to_string_lossy().starts_with(prefix));
    named.map(|file| file.path()).filter(|path| path.extension().is_none()).collect()
}

/// A running node may have deleted the file by now.
fn flip(path: &Path, offset: usize) {
    let Ok(file) = fs::File::options().read(true).write(true).open(path) else { return };
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset as u64).unwrap();
    file.write_all_at(&[byte[0] ^ 4], offset as u64).unwrap();
}

/// Damages every log entry that contains `text`, and the headers of the segments.
fn damage_log(cluster: &Cluster, node: usize, text: &str) {
    for path in files(cluster, node, "wal-") {
        let bytes = fs::read(&path).unwrap_or_default();
        let found =
            bytes.windows(text.len()).take(256 << 10).enumerate().filter(|(_, at)| *at == text.as_bytes());
        found.map(|(offset, _)| offset).chain([20]).for_each(|offset| flip(&path, offset));
    }
}

fn wait_for_repair(cluster: &Cluster, node: usize, damaged: &[PathBuf]) {
    eventually("the deletion of the damaged files", || {
        damaged.iter().all(|path| !path.exists()).then_some(())
    });
    let is_reported =
        || info(cluster, node, "repaired_files") > 0 && info(cluster, node, "damaged_files") == 0;
    eventually("the report of the repair", || is_reported().then_some(()));
}

fn wait_for_passes(cluster: &Cluster, node: usize) {
    let wanted = info(cluster, node, "scrub_passes") + 3;
    eventually("three passes", || (info(cluster, node, "scrub_passes") >= wanted).then_some(()));
}

fn wait_for_log(cluster: &Cluster, node: usize, text: &str) {
    eventually(text, || cluster.nodes[node].log().contains(text).then_some(()));
}

fn restart_all(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| node.start(&[]));
    (0..cluster.nodes.len()).for_each(|node| cluster.wait_until_serving(node));
}

fn id(cluster: &Cluster, node: usize) -> Value {
    field(&cluster.client(node).call_until_success("CONSORT STATUS"), "id").clone()
}

#[test]
fn every_file_of_every_running_node_is_repaired_in_every_strategy() {
    let (mut cluster, ports) = start_with_admin_ports(3, FAST);
    create_keyspaces(&cluster);
    write(&cluster, "saved");
    (0..3).for_each(|node| take_snapshots(&cluster, node));
    write(&cluster, "logged");
    (0..3).for_each(|node| wait_for_passes(&cluster, node));
    assert_eq!(samples(&ports, "consort_repaired_files_total"), [0.0; 3]);
    let damaged = [0, 1, 2].map(|node| {
        let (snapshots, segments) = (files(&cluster, node, "snap-"), files(&cluster, node, "wal-"));
        assert!(snapshots.len() > KEYSPACES.len());
        damage_log(&cluster, node, "logged");
        snapshots.iter().for_each(|path| flip(path, 90));
        for name in ["node", "peers", "founding", "catalogue", "boot", "shard-1/shard"] {
            flip(&cluster.nodes[node].data().join(name).with_extension("toml"), 1);
        }
        fs::remove_file(cluster.nodes[node].data().join("runs")).unwrap();
        [snapshots, segments].concat()
    });
    write(&cluster, "meanwhile");
    for (node, damaged) in damaged.iter().enumerate() {
        wait_for_passes(&cluster, node);
        wait_for_repair(&cluster, node, damaged);
        wait_for_log(&cluster, node, "found a damaged file");
        wait_for_log(&cluster, node, "repaired a damaged file");
    }
    assert_eq!(
        samples(&ports, "consort_repaired_files_total").iter().filter(|count| **count > 0.0).count(),
        3
    );
    restart_all(&mut cluster);
    ["saved", "logged", "meanwhile"].into_iter().for_each(|round| expect(&cluster, round));
}

#[test]
fn a_single_node_repairs_a_snapshot_by_default() {
    let mut cluster = Cluster::start(1, "partitions = 1");
    write(&cluster, "saved");
    take_snapshots(&cluster, 0);
    let snapshots = files(&cluster, 0, "snap-");
    snapshots.iter().for_each(|path| flip(path, 90));
    wait_for_repair(&cluster, 0, &snapshots);
    restart_all(&mut cluster);
    expect(&cluster, "saved");
}

#[test]
fn unreplicated_writes_are_repaired_without_peers_and_never_discarded() {
    let mut cluster = start_damageable(FAST);
    create_keyspaces(&cluster);
    write(&cluster, "shared");
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    cluster.client(0).call_until_ok("SET m:alone only-copy");
    let segments = files(&cluster, 0, "wal-");
    damage_log(&cluster, 0, "only-copy");
    wait_for_repair(&cluster, 0, &segments);

    eventually("the marker", || cluster.nodes[0].data().join("unreplicated").exists().then_some(()));
    cluster.nodes[0].kill();
    let segment = &files(&cluster, 0, "wal-")[0];
    flip(segment, 20);
    cluster.nodes.iter_mut().for_each(|node| node.start(&[]));
    wait_for_log(&cluster, 0, "writes that no other replica holds");
    flip(segment, 20);
    restart_all(&mut cluster);
    eventually("the write", || (cluster.client(1).call("GET m:alone") == bulk("only-copy")).then_some(()));
}

#[test]
fn damaged_node_rebuilds_itself_only_while_enough_copies_exist() {
    let mut cluster = start_damageable("partitions = 1");
    write(&cluster, "saved");
    take_snapshots(&cluster, 2);
    let ids = [0, 1, 2].map(|node| id(&cluster, node));
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    let damaged = [files(&cluster, 1, "wal-").remove(0), files(&cluster, 2, "snap-").remove(0)];
    for (node, path) in (1..).zip(&damaged) {
        flip(path, 20);
        cluster.nodes[node].start(&[]);
        wait_for_log(&cluster, node, "in place of its damaged data folder");
    }
    for (node, path) in (1..).zip(&damaged) {
        wait_for_log(&cluster, node, "no member has admitted this node yet");
        assert!(path.exists() && Client::connect(cluster.nodes[node].port).is_err());
    }

    cluster.nodes[1].kill();
    flip(&damaged[0], 20);
    cluster.nodes[1].start(&[]);
    cluster.wait_until_serving(2);
    expect(&cluster, "saved");
    assert!(id(&cluster, 1) == ids[1] && id(&cluster, 2) != ids[2]);
}

#[test]
fn node_with_a_damaged_log_rebuilds_itself_in_every_strategy() {
    let mut cluster = start_damageable("partitions = 1");
    let strategies = ["raft", "primary-replica ACK sync", "multi-primary", "leaderless"];
    for (name, strategy) in strategies.iter().enumerate() {
        cluster.client(0).call_until_ok(&format!("KEYSPACE CREATE {name}: STRATEGY {strategy}"));
        cluster.client(0).call_until_ok(&format!("SET {name}:k v"));
    }
    let before = id(&cluster, 2);
    cluster.nodes[2].kill();
    flip(&files(&cluster, 2, "wal-")[0], 20);
    cluster.nodes[2].start(&[]);
    cluster.wait_until_serving(2);
    assert_ne!(id(&cluster, 2), before);
    for name in 0..strategies.len() {
        eventually("the value", || cluster.client(2).call(&format!("GET {name}:k")) == bulk("v"));
    }
}

#[test]
fn node_with_a_damaged_small_file_rebuilds_itself() {
    let mut cluster = start_damageable("partitions = 1");
    write(&cluster, "saved");
    let before = id(&cluster, 2);
    cluster.nodes[2].kill();
    fs::write(cluster.nodes[2].data().join("peers.toml"), [0xff]).unwrap();
    cluster.nodes[2].start(&[]);
    cluster.wait_until_serving(2);
    expect(&cluster, "saved");
    assert_ne!(id(&cluster, 2), before);
}
