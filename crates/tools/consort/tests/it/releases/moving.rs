//! A release's data folders in the middle of a keyspace move, with a second move queued.
//!
//! This cluster also has what the one in `data.tar.gz` lacks: a single partition with a cross-slot use,
//! regions, a witness and a password.

use std::collections::BTreeSet;
use std::path::Path;

use super::cluster::{Cluster, eventually, field, text};
use super::{contents, interface, later_releases, lines, write_lines};

const ARCHIVE: &str = "moving.tar.gz";
const INTERFACE: &str = "moving-interface.txt";
const SETTINGS: [&str; 3] = ["region=eu password=secret", "region=us", "region=w witness=yes"];
const KEYS: usize = 1000;

const UNFINISHED: [&str; 2] = [
    "KEYSPACE INFO moving: | strategy move move_to => [raft copying multi-primary]",
    "KEYSPACE INFO queued: | strategy move => [raft queued]",
];

fn start(binary: &Path, archive: Option<&Path>) -> Cluster {
    let mut cluster = Cluster::with_nodes(binary, SETTINGS.len());
    cluster.password = Some("secret");
    archive.inspect(|archive| cluster.extract(archive));
    for (node, settings) in SETTINGS.iter().enumerate() {
        let settings = settings.split(' ').chain(["partitions=auto", "workers=1"]);
        let flags = settings
            .flat_map(|setting| ["--set", setting])
            .chain(archive.is_none().then_some(consort_testing::FOUND));
        cluster.start(node, &flags.collect::<Vec<_>>());
    }
    cluster
}

fn value(key: usize) -> String {
    format!("{key:04}").repeat(1000)
}

pub fn record(binary: &Path, release: &Path) {
    let mut cluster = start(binary, None);
    [
        "MSET queued:a 1 queued:b 2",
        "RENAME queued:b queued:c",
        "KEYSPACE CREATE placed: STRATEGY primary-replica ACK sync REGIONS eu=1,us=1 LEADER-REGION us ACK-REGIONS 2",
        "SET placed:key value",
        "KEYSPACE CREATE moving: STRATEGY raft GROUPS 2",
        "INCRBY moving:counter 40",
        "SET moving:deleted soon",
    ]
    .iter()
    .for_each(|command| drop(cluster.run(command)));
    (0..KEYS).for_each(|key| drop(cluster.run(&format!("SET moving:{key} {}", value(key)))));
    // At this rate the copy takes minutes, also after a restart.
    cluster.run("NODE SETTING move-bytes-per-second 20000");
    cluster.run("KEYSPACE ALTER moving: STRATEGY multi-primary");
    cluster.run("KEYSPACE CREATE queued: STRATEGY primary-replica ACK sync ADOPT");
    eventually("a partial copy", || {
        let copied = text(field(&cluster.run("KEYSPACE INFO moving:"), "move_keys"));
        if (KEYS / 10..KEYS).contains(&copied.parse().unwrap()) { Ok(()) } else { Err(copied) }
    });
    cluster.run("INCRBY moving:counter 2");
    cluster.run("DEL moving:deleted");
    cluster.kill_all();
    cluster.pack(&release.join(ARCHIVE), &["n1", "n2", "n3"]);
    write_lines(
        &release.join(INTERFACE),
        interface::stable(|| finish(binary, release, false, &BTreeSet::new())),
    );
}

fn expect_keys(cluster: &Cluster) {
    let others = [
        "GET moving:counter => 42",
        "GET moving:deleted => nil",
        "MGET queued:a queued:b queued:c => [1 nil 2]",
        "GET placed:key => value",
        "KEYSPACE INFO placed: | leader_region ack_regions => [us 2]",
    ];
    let keys = (0..KEYS).map(|key| format!("GET moving:{key} => {}", value(key)));
    contents::expect_on(cluster, 0..2, &keys.chain(others.map(String::from)).collect::<Vec<_>>());
}

/// Lets both moves end. Returns the interface during the move, which must include `released`.
fn finish(binary: &Path, release: &Path, finalizes: bool, released: &BTreeSet<String>) -> BTreeSet<String> {
    let mut cluster = start(binary, Some(&release.join(ARCHIVE)));
    expect_keys(&cluster);
    let interface = interface::survey_replies(&cluster, interface::MOVE_REPLIES, released);
    if finalizes {
        cluster.run("NODE UPGRADE FINALIZE");
    }
    contents::expect_on(&cluster, 0..1, &UNFINISHED.map(String::from));
    cluster.run("NODE SETTING move-bytes-per-second 0");
    contents::wait_until_moved(&cluster, "moving:", "strategy=multi-primary");
    contents::wait_until_moved(&cluster, "queued:", "strategy=primary-replica");
    expect_keys(&cluster);
    contents::expect_on(&cluster, 0..2, &[format!("DBSIZE => {}", KEYS + 4)]);
    assert_eq!(text(&cluster.run("INCR moving:counter")), "43");
    cluster.password = None;
    assert!(cluster.request(1, "GET placed:key").unwrap_err().contains("NOAUTH"));
    interface
}

#[test]
fn released_move_finishes_before_and_after_finalization() {
    for release in later_releases() {
        let released = lines(&release.join(INTERFACE)).into_iter().collect();
        // Older clusters are finalized by their conversion.
        for finalizes in [false, true].into_iter().filter(|it| !it || release == super::previous_release()) {
            finish(crate::binary(), &release, finalizes, &released);
        }
    }
}
