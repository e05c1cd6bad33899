//! A release's data folders on two sites, one of whose nodes is cut off, and a backup of the others.
//!
//! They hold what cluster version 5 added: the settings for two sites, a counter to which a removed replica
//! contributed, packed writes to a string's bits, and an expired key that the absent replica has renewed.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use consort_testing::FOUND;

use super::backups::succeed;
use super::cluster::{Cluster, NODES, eventually, request, text};
use super::{contents, fixtures, interface, lines, write_lines};

const ARCHIVE: &str = "sites.tar.gz";
const INTERFACE: &str = "sites-interface.txt";
const REGIONS: [&str; NODES] = ["east", "east", "west", "west", "east"];
const AWAY: usize = 3;
const REMOVED: usize = 4;
/// The majority sets this many bits, which is enough for them to be packed.
const BITS: usize = 600;

const SET_UP: [&str; 9] = [
    "NODE SETTING home-region east",
    "NODE SETTING ack-regions 2",
    "NODE SETTING evict-for-copies always",
    "KEYSPACE CREATE m: STRATEGY multi-primary REPLICAS 5",
    "KEYSPACE CREATE both: STRATEGY raft GROUPS 1 REGIONS east=2,west=2 ACK-REGIONS 2",
    "SET both:key value",
    "SET key value",
    "INCRBY m:counter 30",
    "SETBIT m:bits 0 1",
];
const KEYS: [&str; 3] = ["GET key => value", "GET both:key => value", "GET m:counter => 42"];
const SETTINGS: [&str; 2] = [
    "NODE SETTING | home-region ack-regions evict-for-copies => [east 2 always]",
    "KEYSPACE INFO both: | ack_regions => [2]",
];
const REPLIES: &[&str] = &[
    "CONSORT CATALOGUE",
    "KEYSPACE EXPLAIN both: IF REGION east FAILS",
    "KEYSPACE INFO both:",
    "NODE CAN-STOP n1",
    "NODE SETTING",
];

fn release() -> PathBuf {
    fixtures().join("00aa0c5c")
}

fn start(cluster: &mut Cluster, nodes: Range<usize>, mode: &[&str]) {
    for node in nodes {
        // The first node has its writes in snapshots, and the others in their logs.
        let snapshots = format!("storage.snapshot_log_bytes={}", if node == 0 { "8KiB" } else { "64MiB" });
        let region = format!("region={}", REGIONS[node]);
        let settings = ["workers=1", "replication_factor=5", &snapshots, &region];
        let flags = settings.into_iter().flat_map(|setting| ["--set", setting]).chain(mode.iter().copied());
        cluster.start(node, &flags.collect::<Vec<_>>());
    }
}

fn expect(cluster: &Cluster, nodes: Range<usize>, expected: &[&str]) {
    contents::expect_on(cluster, nodes, &Vec::from_iter(expected.iter().copied().map(String::from)));
}

fn expect_before_healing(cluster: &Cluster, nodes: Range<usize>) {
    let bits = format!("BITCOUNT m:bits => {}", BITS + 1);
    expect(cluster, nodes, &[&KEYS[..], &[&bits, "GET m:renewed => nil"]].concat());
}

#[test]
#[ignore = "a tool: records the fixture"]
fn record() {
    let (binary, release) = (&super::released_binary(), release());
    assert!(!release.join(ARCHIVE).exists(), "a recorded release must not be overwritten");
    let mut cluster = Cluster::new(binary);
    start(&mut cluster, 0..NODES, &[FOUND]);
    SET_UP.iter().for_each(|command| drop(cluster.run(command)));
    eventually("an increment", || cluster.request(REMOVED, "INCRBY m:counter 12"));
    expect(&cluster, 0..NODES, &KEYS);
    cluster.nodes[REMOVED].kill();
    cluster.run("KEYSPACE ALTER m: REPLICAS 4");
    cluster.run("NODE SETTING replication-factor 4");
    cluster.run("NODE REMOVE n5 FORCE");
    eventually("the removal", || {
        Some(text(&cluster.run("NODE LIST"))).filter(|list| !list.contains("n5")).ok_or(String::new())
    });
    // The removed replica's share of the counter is carried over meanwhile.
    sleep(Duration::from_secs(15));

    cluster.run("SET m:renewed kept PX 5000");
    expect(&cluster, AWAY..AWAY + 1, &["GET m:renewed => kept"]);
    let mut away = cluster.connect(AWAY).unwrap();
    for command in ["CONSORT FAULT CUT n1 n2 n3", "PERSIST m:renewed", "SETBIT m:bits 1 1"] {
        request(&mut away, command).unwrap();
    }
    let mut connection = cluster.connect(0).unwrap();
    (0..BITS)
        .for_each(|bit| drop(request(&mut connection, &format!("SETBIT m:bits {} 1", bit + 8)).unwrap()));
    sleep(Duration::from_secs(10));
    (0..15).for_each(|_| drop(cluster.run(&format!("SET m:filler {}", "x".repeat(16_000)))));
    expect_before_healing(&cluster, 0..AWAY);
    succeed(cluster.tool("backup create backup"));
    cluster.kill_all();
    cluster.pack(&release.join(ARCHIVE), &["n1", "n2", "n3", "n4", "backup"]);
    drop(cluster);

    restore(binary);
    write_lines(&release.join(INTERFACE), interface::stable(|| heal(binary, false, &BTreeSet::new())));
}

/// Returns the interface, which must include `released`.
fn heal(binary: &Path, finalizes: bool, released: &BTreeSet<String>) -> BTreeSet<String> {
    let mut cluster = Cluster::unpack(binary, &release().join(ARCHIVE));
    start(&mut cluster, 0..AWAY, &[]);
    expect_before_healing(&cluster, 0..AWAY);
    start(&mut cluster, AWAY..REMOVED, &[]);
    if finalizes {
        cluster.run("NODE UPGRADE FINALIZE");
    }
    let bits = format!("BITCOUNT m:bits => {}", BITS + 2);
    expect(&cluster, 0..REMOVED, &[&KEYS[..], &SETTINGS, &[&bits, "GET m:renewed => kept"]].concat());
    assert_eq!(text(&cluster.run("INCR m:counter")), "43");
    cluster.run("SET both:key changed");
    interface::survey_replies(&cluster, REPLIES, released)
}

fn restore(binary: &Path) {
    let mut cluster = Cluster::unpack(binary, &release().join(ARCHIVE));
    ["n1", "n2", "n3", "n4"].iter().for_each(|name| fs::remove_dir_all(cluster.folder.join(name)).unwrap());
    start(&mut cluster, 0..NODES, &[FOUND]);
    expect(&cluster, 0..NODES, &["DBSIZE => 0"]);
    succeed(cluster.tool("backup restore backup"));
    expect_before_healing(&cluster, 0..1);
}

#[test]
fn released_sites_heal_before_and_after_finalization() {
    let released = lines(&release().join(INTERFACE)).into_iter().collect();
    for finalizes in [false, true] {
        heal(crate::binary(), finalizes, &released);
    }
}

#[test]
fn released_backup_with_carried_counters_and_packed_bits_restores() {
    restore(crate::binary());
}
