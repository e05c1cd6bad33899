//! A release's data folders while one of three nodes is cut off, and a backup of the other two.
//!
//! They hold what cluster version 4 added. Both sides have written to the same merged keys, so their patches
//! are not folded. The first node has these writes in snapshots, and the others in their logs.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use consort_testing::FOUND;

use super::backups::succeed;
use super::cluster::{Cluster, eventually, request, text};
use super::{contents, fixtures, interface, lines, write_lines};

const ARCHIVE: &str = "apart.tar.gz";
const INTERFACE: &str = "apart-interface.txt";
const CONTENTS: &str = "apart-contents.txt";
const HEALED_CONTENTS: &str = "apart-healed-contents.txt";
/// Holds the first sample of the first node's chart.
const SAMPLE_FILE: &str = "sample";
const NODES: usize = 3;
const AWAY: usize = 2;

const MERGED: [(&str, &str); 3] =
    [("m:", "multi-primary"), ("s:", "multi-primary CONFLICT siblings"), ("l:", "leaderless R 1 W 1")];

/// The writes before the cut, those of the majority, those of the node that is away, and the reads. `@` is
/// the row's key, and `$` begins a time in the year 3000.
const WRITES: &[[&str; 4]] = &[
    ["SETBIT @ 1 1; SETRANGE @ 2 ab; BITFIELD @ INCRBY u8 8 7", "", "", "GET @"],
    ["SETBIT @ 1 1; SETBIT @ 2 1", "SETBIT @ 9 1; SETBIT @ 2 0", "SETBIT @ 20 1", "GET @"],
    ["", "SETBIT @ 1 1", "SETBIT @ 2 1", "GET @"],
    ["SET @ abcdefgh", "SETRANGE @ 1 XXX", "SETRANGE @ 3 YY", "GET @"],
    ["SET @ abcd", "SETRANGE @ 1 XX", "SETRANGE @ 1 YY", "GET @"],
    ["SETRANGE @ 9000 end", "SETRANGE @ 9 left", "SETRANGE @ 9003 right", "DIGEST @; STRLEN @"],
    ["SET @ abc", "BITFIELD @ INCRBY u8 0 1 SET u8 8 88", "BITFIELD @ INCRBY u8 0 2", "GET @"],
    ["", "SETRANGE @ 0 x", "SET @ ab", "GET @"],
    ["SETBIT @ 1 1", "SETBIT @ 2 1; DEL @", "SETBIT @ 3 1", "GET @"],
    ["PFADD @ a b", "PFADD @ c d", "PFADD @ d e f", "PFCOUNT @"],
    ["", "PFADD @ ...", "PFADD @ a b", "PFCOUNT @"],
    ["PFADD @ a; PEXPIREAT @ $1", "PFADD @ b; PEXPIREAT @ $2", "PFADD @ c", "PFCOUNT @; PEXPIRETIME @"],
    ["", "SET @ a", "SETNX @ b", "GET @"],
    ["", "ZADD @ GT 9 a; ZADD @ LT 1 b", "ZADD @ GT 5 a; ZADD @ LT 3 b", "ZMSCORE @ a b"],
    ["", "RPUSH @ a b", "RPUSH @ c d", "LRANGE @ 0 -1"],
    ["", "SET @ a", "SADD @ b", "TYPE @"],
    ["", "SET @ a PXAT $9", "SET @ b PXAT $2", "GET @; PEXPIRETIME @"],
    ["SET @ a", "PEXPIREAT @ $1 LT", "PEXPIREAT @ $2 LT", "PEXPIRETIME @"],
    ["SET @ a PXAT $1", "PERSIST @", "PEXPIREAT @ $2", "PEXPIRETIME @"],
    ["SET @ 5 PXAT $9", "PEXPIREAT @ $1", "INCR @", "GET @; PEXPIRETIME @"],
    ["SADD @ a", "PEXPIRE @ 1", "SADD @ b", "SMEMBERS @"],
    ["SET @ 5", "PEXPIRE @ 1; INCR @", "", "GET @; PEXPIRETIME @"],
    ["HSET @ f 1", "HPEXPIREAT @ $1 FIELDS 1 f", "HINCRBY @ f 1", "HGET @ f; HPEXPIRETIME @ FIELDS 1 f"],
    ["HSET @ f 5 g 1", "HPEXPIRE @ 1 FIELDS 1 f; HINCRBY @ f 1", "HSET @ g 2", "HGETALL @"],
];

const SCRIPT: &str = "IDEMPOTENT token EVAL return(redis.call('INCR',KEYS[1])) 1 once";
const ORDERED_WRITES: [&str; 9] = [
    "KEYSPACE CREATE all: STRATEGY raft GROUPS 1 LOCAL-READS all",
    "KEYSPACE CREATE no: STRATEGY raft LOCAL-READS no",
    "KEYSPACE FEED m:fed TO changes VALUES changed",
    "SET flushed{changes} 1",
    // It is logged with the keys that it spares.
    "FLUSHALL",
    "ACL SETUSER other on >secret ~once +@all",
    SCRIPT,
    "HSET m:fed unchanged 1",
    "CONSORT NOTE recorded",
];
const ORDERED_READS: [&str; 6] = [
    "KEYSPACE INFO all: | local_reads",
    "KEYSPACE INFO no: | local_reads",
    // Each node must answer from its own files.
    "CLIENT CONSISTENCY eventual",
    "EXISTS flushed{changes} large",
    "GETRANGE all:large 4499999 -1",
    "GET once",
];
const REPLIES: &[&str] = &[
    "CLUSTER SLOT-STATS SLOTSRANGE 0 0",
    "CONFLICTS LOG m:",
    "CONSORT CATALOGUE",
    "CONSORT EVENTS",
    "CONSORT REPORT",
    "CONSORT TOP",
    "HOTKEYS GET",
    "KEYSPACE EXPLAIN all:",
    "KEYSPACE FEEDS",
    "NODE CAN-STOP n1",
];

fn release() -> PathBuf {
    fixtures().join("2d573dd")
}

fn start(cluster: &mut Cluster, nodes: Range<usize>, mode: &[&str]) {
    for node in nodes {
        let snapshots = format!("storage.snapshot_log_bytes={}", if node == 0 { "8KiB" } else { "64MiB" });
        cluster.start_without(node, AWAY, &[&["--set", "workers=1", "--set", &snapshots], mode].concat());
    }
}

/// The commands of one column of [`WRITES`], in every merged keyspace.
fn commands(column: usize) -> Vec<String> {
    let elements = Vec::from_iter((0..400).map(|element| element.to_string())).join(" ");
    let mut all = Vec::new();
    for (prefix, _) in MERGED {
        for (key, row) in WRITES.iter().enumerate() {
            let filled = row[column].replace('@', &format!("{prefix}{key}")).replace('$', "3250368000000");
            all.extend(filled.replace("...", &elements).split_terminator("; ").map(str::to_owned));
        }
    }
    // A leaderless keyspace refuses conditions.
    all.retain(|command| !command.starts_with("SETNX l:"));
    all
}

fn write(cluster: &Cluster, node: usize, column: usize) {
    let mut connection = cluster.connect(node).unwrap();
    for command in commands(column) {
        request(&mut connection, &command).unwrap();
        // Outlasts the shortest expiry.
        sleep(Duration::from_millis(10));
    }
    // Replicas catch up, fold patches and delete expired keys.
    sleep(Duration::from_secs(5));
}

fn first_sample(cluster: &Cluster) -> String {
    let response = consort_testing::http::get(cluster.admin_address(0), "/api/history/1h").unwrap();
    let chart: serde_json::Value = serde_json::from_str(response.body()).unwrap();
    chart["keyspaces"]["(default)"]["commands_per_second"][0].as_f64().unwrap().to_string()
}

#[test]
#[ignore = "a tool: records the fixture"]
fn record() {
    let (binary, release) = (&super::released_binary(), release());
    assert!(!release.join(ARCHIVE).exists(), "a recorded release must not be overwritten");
    let mut cluster = Cluster::with_nodes(binary, NODES);
    start(&mut cluster, 0..NODES, &[FOUND]);
    for (prefix, strategy) in MERGED {
        cluster.run(&format!("KEYSPACE CREATE {prefix} STRATEGY {strategy}"));
    }
    ORDERED_WRITES.iter().for_each(|command| drop(cluster.run(command)));
    write(&cluster, 0, 0);
    cluster.request(AWAY, "CONSORT FAULT CUT n1 n2").unwrap();
    write(&cluster, 0, 1);
    for (prefix, _) in MERGED {
        (0..15).for_each(|_| drop(cluster.run(&format!("SET {prefix}filler {}", "x".repeat(16_000)))));
    }
    write(&cluster, AWAY, 2);
    succeed(cluster.tool("backup create backup"));
    // A value of this size changes its group in pieces.
    cluster.run("SETRANGE large 4500000 end");
    cluster.run("RENAME large all:large");
    let reads = [commands(3), ORDERED_READS.map(String::from).into()].concat();
    write_lines(&release.join(CONTENTS), contents::read(&cluster, &reads));
    fs::write(cluster.folder.join(SAMPLE_FILE), first_sample(&cluster)).unwrap();
    cluster.kill_all();
    cluster.pack(&release.join(ARCHIVE), &["n1", "n2", "n3", "backup", SAMPLE_FILE]);

    start(&mut cluster, 0..NODES, &[]);
    sleep(Duration::from_secs(20));
    write_lines(&release.join(HEALED_CONTENTS), contents::read(&cluster, &reads));
    drop(cluster);
    restore(binary);
    write_lines(&release.join(INTERFACE), interface::stable(|| heal(binary, &BTreeSet::new())));
}

/// Returns the interface, which must include `released`.
fn heal(binary: &Path, released: &BTreeSet<String>) -> BTreeSet<String> {
    let mut cluster = Cluster::with_nodes(binary, NODES);
    cluster.extract(&release().join(ARCHIVE));
    // Samples and tokens expire.
    let sample = cluster.folder.join(SAMPLE_FILE);
    cluster.set_clocks(sample.metadata().unwrap().modified().unwrap() + Duration::from_secs(30));
    start(&mut cluster, 0..AWAY, &[]);
    contents::expect_on(&cluster, 0..AWAY, &lines(&release().join(CONTENTS)));
    assert_eq!(first_sample(&cluster), fs::read_to_string(sample).unwrap());

    start(&mut cluster, AWAY..NODES, &[]);
    let healed = lines(&release().join(HEALED_CONTENTS));
    contents::expect_on(&cluster, 0..NODES, &healed);
    // `CLUSTER SLOT-STATS` needs cluster mode.
    start(&mut cluster, 0..1, &["--set", "redis_mode=cluster"]);
    expect_events_token_and_feed(&cluster);
    cluster.run("HOTKEYS START METRICS 2 CPU NET");
    let interface = interface::survey_replies(&cluster, REPLIES, released);

    // This binary has folded the patches meanwhile.
    cluster.kill_all();
    start(&mut cluster, 0..NODES, &[]);
    contents::expect_on(&cluster, 0..NODES, &healed);
    for (prefix, _) in MERGED {
        cluster.run(&format!("SETRANGE {prefix}3 4 ZZ"));
        cluster.run(&format!("PFADD {prefix}9 a g"));
        let expected = [format!("GET {prefix}3 => aXXYZZgh"), format!("PFCOUNT {prefix}9 => 7")];
        contents::expect_on(&cluster, 0..NODES, &expected);
    }
    interface
}

fn expect_events_token_and_feed(cluster: &Cluster) {
    assert!(text(&cluster.run("CONSORT EVENTS")).contains("NOTE recorded"));
    assert_eq!(text(&cluster.run(SCRIPT)), "1");
    eventually("the refusal of another user", || {
        let mut connection = cluster.connect(0)?;
        request(&mut connection, "AUTH other secret")?;
        let error = request(&mut connection, SCRIPT).unwrap_err();
        if error.starts_with("NOPERM") { Ok(()) } else { Err(error) }
    });
    // A feed that resumes may first repeat whole values.
    let mut round = 0;
    eventually("an entry with only the changed field", || {
        round += 1;
        cluster.request(0, &format!("HSET m:fed added {round}"))?;
        let entry = text(&cluster.request(0, "XREVRANGE changes + - COUNT 1")?);
        if entry.contains("added") && !entry.contains("unchanged") { Ok(()) } else { Err(entry) }
    });
}

fn restore(binary: &Path) {
    let mut cluster = Cluster::with_nodes(binary, NODES);
    cluster.extract(&release().join(ARCHIVE));
    ["n1", "n2", "n3"].iter().for_each(|name| fs::remove_dir_all(cluster.folder.join(name)).unwrap());
    start(&mut cluster, 0..NODES, &[FOUND]);
    contents::expect_on(&cluster, 0..NODES, &["DBSIZE => 0".into()]);
    succeed(cluster.tool("backup restore backup"));
    let mut expected = lines(&release().join(CONTENTS));
    expected.retain(|line| !line.contains("all:large"));
    contents::expect_on(&cluster, 0..1, &expected);
}

#[test]
fn released_patches_and_lifetimes_merge_after_the_conversion() {
    let released = lines(&release().join(INTERFACE)).into_iter().collect();
    heal(crate::binary(), &released);
}

#[test]
fn released_backup_with_patches_restores() {
    restore(crate::binary());
}
