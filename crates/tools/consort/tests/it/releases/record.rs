//! Records a release's fixture with that release's binary; see `fixtures/README.md`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::releases::cluster::{Cluster, NODES, eventually, name, request, text};
use crate::releases::contents::{HINT_WRITER_FILE, HINTED_KEY, KEYSPACES, leave_a_hint, replicas_of};
use crate::releases::{backups, contents, interface, moving, released_binary, write_lines};

/// Writes of every data type, each with the read that shows the result. `@` stands for the prefix.
pub const VALUES: &[(&[&str], &str)] = &[
    (&["SET @string hello", "APPEND @string -world"], "GET @string"),
    (&["SET @expiring soon PXAT 32503680000000"], "PEXPIRETIME @expiring"),
    (&["SET @deleted gone", "DEL @deleted"], "EXISTS @deleted"),
    (&["INCRBYFLOAT @float 1.5"], "GET @float"),
    (&["SETBIT @bitmap 100 1", "SETBIT @bitmap 7 1"], "GET @bitmap"),
    (&["HSET @hash a 1 b 2 c 3", "HINCRBY @hash a 5", "HDEL @hash b"], "HGETALL @hash"),
    (&["RPUSH @list a b c", "LINSERT @list BEFORE b x", "LPOP @list"], "LRANGE @list 0 -1"),
    (&["SADD @set a b c", "SREM @set b"], "SMEMBERS @set"),
    (&["ZADD @zset 1 a 2.5 b -3 c", "ZINCRBY @zset 2 a"], "ZRANGE @zset 0 -1 WITHSCORES"),
    (&["PFADD @hyperloglog a b c d"], "PFCOUNT @hyperloglog"),
    (&["GEOADD @geo 13.361389 38.115556 a 15.087269 37.502669 b"], "GEOHASH @geo a b"),
];

/// Streams exist only in ordered keyspaces.
pub const STREAMS: &[(&[&str], &str)] = &[
    (&["XADD @stream 1-1 f a", "XADD @stream 2-1 f b", "XADD @stream 3-1 g c"], "XRANGE @stream - +"),
    (&["XGROUP CREATE @stream g 0", "XREADGROUP GROUP g c COUNT 2 STREAMS @stream >"], "XPENDING @stream g"),
];

/// What cluster version 2 added. `$large` is long enough for its edits and renames to be logged as such.
const VERSION_2: &[(&[&str], &str)] = &[
    (
        &["HSET @fields a 1 b 2", "HPEXPIREAT @fields 32503680000000 FIELDS 1 a"],
        "HPEXPIRETIME @fields FIELDS 2 a b",
    ),
    (&["SET @edited $large", "SETRANGE @edited 9 edit", "APPEND @edited end"], "DIGEST @edited"),
    (&["SET @{r}old $large", "RENAME @{r}old @{r}new"], "DIGEST @{r}new"),
    (&["SELECT 3"], "SELECT 3"),
    (&["SET @string three"], "GET @string"),
    (&["SELECT 0"], "SELECT 0"),
];

const LARGE_BYTES: usize = 5000;

const PRODUCERS: (&[&str], &str) = (
    &["XADD @producers 1-1 f a", "XCFGSET @producers IDMP-MAXSIZE 7", "XADD @producers IDMP p m * f b"],
    "XINFO STREAM @producers | length last-generated-id idmp-maxsize iids-added",
);

const VERSION_2_KEYSPACES: [(&str, &str); 3] = [
    ("groups:", "raft GROUPS 3"),
    ("spread:", "multi-primary GROUPS 3"),
    ("cache:", "raft MAXMEMORY 64mb EVICT allkeys-lru"),
];

pub const LIBRARY: &str = "#!lua name=fixture\nredis.register_function('peek', function(keys) return redis.call('GET', keys[1]) end)";

#[test]
#[ignore = "a tool: records a new fixture"]
fn record() {
    let binary = released_binary();
    let release = crate::releases::fixtures()
        .join(std::env::var("RELEASE_NAME").expect("RELEASE_NAME names the folder"));
    fs::create_dir(&release).expect("a recorded release must not be overwritten");
    moving::record(&binary, &release);
    let archive = release.join("data.tar.gz");
    let recording = write_data(&binary, &release);
    write_lines(&release.join("contents.txt"), recording.clone());

    // The release itself must pass the checks that later binaries are held to.
    let mut cluster = Cluster::unpack(&binary, &archive);
    contents::start_and_expect_hints(&mut cluster);
    contents::expect(&cluster, &recording);
    contents::expect_writable(&cluster);
    drop(cluster);
    backups::check(&binary, &release);
    let interface = interface::stable(|| {
        let mut cluster = Cluster::unpack(&binary, &archive);
        cluster.start_all();
        contents::expect(&cluster, &recording);
        interface::survey(&mut cluster, &Default::default())
    });
    write_lines(&release.join("interface.txt"), interface);
}

/// Fills and backs up a new cluster, kills it and archives its folders. Returns its recorded contents.
fn write_data(binary: &Path, release: &Path) -> Vec<String> {
    let mut cluster = Cluster::new(binary);
    (0..NODES).for_each(|node| cluster.start(node, &[consort_testing::FOUND]));
    let mut reads = Vec::new();
    for (prefix, strategy) in KEYSPACES.into_iter().chain(VERSION_2_KEYSPACES) {
        reads.push(format!("KEYSPACE INFO {prefix} | strategy read maxmemory evict"));
        cluster.run(&format!("KEYSPACE CREATE {prefix} STRATEGY {strategy}"));
    }
    // The first copy of each value ends up in a snapshot, the second in the log tail.
    write_values(&cluster, "snapshot:", &mut reads);
    cluster.run("NODE SPLIT 0");
    for prefix in ["sync:", "semi:", "relaxed:", "leaderless:", "one:"] {
        contents::wait_until_moved(&cluster, prefix, "groups=3");
    }
    for (prefix, _) in KEYSPACES.iter().chain(&VERSION_2_KEYSPACES).chain(&[("", "")]) {
        cluster.run(&format!("INCRBY {prefix}counter 42"));
        reads.push(format!("GET {prefix}counter"));
        for round in (0..100).filter(|_| *prefix != "bounded:") {
            cluster.run(&format!("SET {prefix}filler{} {}", round % 12, "x".repeat(600)));
        }
    }
    let follower = backups::follow(&cluster);
    write_values(&cluster, "tail:", &mut reads);
    cluster.run("IDEMPOTENT token INCR once");
    cluster.run("ACL SETUSER shop on >secret ~sync:* +@read +@write consistency=session");
    cluster.run("CONFIG SET notify-keyspace-events Kg");
    redis::cmd("FUNCTION").arg("LOAD").arg(LIBRARY).exec(&mut cluster.connect(0).unwrap()).unwrap();
    lose_a_write(&cluster);
    let others = [
        "GET once",
        "LASTSAVE",
        "KEYS *:*:*",
        "ACL DRYRUN shop GET sync:counter",
        "ACL LIST",
        "CONFIG GET notify-keyspace-events",
        "FCALL peek 1 sync:counter",
        "SIBLINGS siblings:conflict",
        "KEYSPACE LOST async:",
        "GET async:lost",
    ];
    reads.extend(others.map(str::to_owned));
    std::thread::sleep(Duration::from_secs(3));
    backups::finish(&cluster, follower, release);
    let mut recording = contents::read(&cluster, &reads);
    leave_a_hint(&mut cluster);
    recording.push(format!("GET {HINTED_KEY} => delivered"));
    cluster.kill_all();
    cluster.pack(&release.join("data.tar.gz"), &["n1", "n2", "n3", "n4", "n5", HINT_WRITER_FILE]);
    recording
}

fn write_values(cluster: &Cluster, part: &str, reads: &mut Vec<String>) {
    for (prefix, strategy) in KEYSPACES.into_iter().chain(VERSION_2_KEYSPACES).chain([("default:", "raft")]) {
        let ordered = strategy.starts_with("raft") || strategy.starts_with("primary-replica");
        let streams = STREAMS.iter().chain([&PRODUCERS]).filter(|_| ordered);
        let mut connection = cluster.connect(0).unwrap();
        for (writes, read) in VALUES.iter().chain(VERSION_2).chain(streams).filter(|_| prefix != "bounded:") {
            let fill = |command: &str| command.replace('@', &format!("{prefix}{part}"));
            for write in *writes {
                let command = fill(write).replace("$large", &"x".repeat(LARGE_BYTES));
                eventually(write, || request(&mut connection, &command));
            }
            reads.push(fill(read));
        }
    }
}

/// Isolates the primary of the asynchronous keyspace while it accepts a write, and creates a conflict.
fn lose_a_write(cluster: &Cluster) {
    let primary = replicas_of(cluster, "async:", 0)[0];
    let others: Vec<String> = (0..NODES).filter(|node| *node != primary).map(name).collect();
    let mut connection = cluster.connect(primary).unwrap();
    request(&mut connection, "SET async:lost kept").unwrap();
    std::thread::sleep(Duration::from_millis(100));
    request(&mut connection, &format!("CONSORT FAULT CUT {}", others.join(" "))).unwrap();
    request(&mut connection, "SET async:lost lost").unwrap();
    eventually("a failover", || cluster.request((primary + 1) % NODES, "SET async:after failover"));
    request(&mut connection, "SET siblings:conflict left").unwrap();
    cluster.request((primary + 1) % NODES, "SET siblings:conflict right").unwrap();
    request(&mut connection, "CONSORT FAULT HEAL").unwrap();
    eventually("the lost write", || {
        let listed = text(&cluster.request(0, "KEYSPACE LOST async:")?);
        if listed.contains("async:lost") { Ok(()) } else { Err(listed) }
    });
}
