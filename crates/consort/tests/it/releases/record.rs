//! Records a release's fixture with that release's binary; see `fixtures/README.md`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::releases::cluster::{Cluster, NODES, eventually, name, request, text};
use crate::releases::contents::{HINT_WRITER_FILE, HINTED_KEY, KEYSPACES, leave_a_hint, replicas_of};
use crate::releases::{contents, interface};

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

pub const LIBRARY: &str = "#!lua name=fixture\nredis.register_function('peek', function(keys) return redis.call('GET', keys[1]) end)";

#[test]
#[ignore = "a tool: records a new fixture"]
fn record() {
    let binary = PathBuf::from(std::env::var("RELEASE_BINARY").expect("RELEASE_BINARY names the binary"));
    let release = crate::releases::fixtures()
        .join(std::env::var("RELEASE_NAME").expect("RELEASE_NAME names the folder"));
    fs::create_dir(&release).expect("a recorded release must not be overwritten");
    let archive = release.join("data.tar.gz");
    let recording = write_data(&binary, &archive);

    // The release itself must pass the checks that later binaries are held to.
    let mut cluster = Cluster::unpack(&binary, &archive);
    contents::start_and_expect_hints(&mut cluster);
    contents::expect(&cluster, &recording);
    contents::expect_writable(&cluster);
    let interface: Vec<String> = interface::survey(&mut cluster, &Default::default()).into_iter().collect();
    fs::write(release.join("contents.txt"), recording.join("\n") + "\n").unwrap();
    fs::write(release.join("interface.txt"), interface.join("\n") + "\n").unwrap();
}

/// Fills a new cluster, kills it and archives its folders. Returns the recording of its contents.
fn write_data(binary: &Path, archive: &Path) -> Vec<String> {
    let mut cluster = Cluster::new(binary);
    (0..NODES).for_each(|node| cluster.start(node, &["--bootstrap"]));
    let run = |cluster: &Cluster, command: &str| drop(eventually(command, || cluster.request(0, command)));
    for (prefix, strategy) in KEYSPACES {
        run(&cluster, &format!("KEYSPACE CREATE {prefix} STRATEGY {strategy}"));
    }
    let mut reads = Vec::new();
    // The first copy of each value ends up in a snapshot, the second in the log tail.
    write_values(&cluster, "snapshot:", &mut reads);
    run(&cluster, "NODE SPLIT 0");
    for (prefix, _) in KEYSPACES.iter().chain(&[("", "")]) {
        run(&cluster, &format!("INCRBY {prefix}counter 42"));
        reads.push(format!("GET {prefix}counter"));
        for round in (0..100).filter(|_| *prefix != "bounded:") {
            run(&cluster, &format!("SET {prefix}filler{} {}", round % 12, "x".repeat(600)));
        }
    }
    write_values(&cluster, "tail:", &mut reads);
    run(&cluster, "IDEMPOTENT token INCR once");
    run(&cluster, "ACL SETUSER shop on >secret ~sync:* +@read +@write consistency=session");
    run(&cluster, "CONFIG SET notify-keyspace-events Kg");
    redis::cmd("FUNCTION").arg("LOAD").arg(LIBRARY).exec(&mut cluster.connect(0).unwrap()).unwrap();
    lose_a_write(&cluster);
    let others = [
        "GET once",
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
    let mut connection = cluster.connect(0).unwrap();
    let mut recording: Vec<String> =
        reads.iter().map(|read| eventually(read, || contents::line(&mut connection, read))).collect();
    leave_a_hint(&mut cluster);
    recording.push(format!("GET {HINTED_KEY} => delivered"));
    cluster.kill_all();

    // Tests open the folders as if after a reboot. Clear the boot id so that this also holds on the recording
    // machine.
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    for path in (0..NODES).map(|node| cluster.folder.join(name(node)).join("boot.toml")) {
        let text = fs::read_to_string(&path).unwrap();
        fs::write(path, text.replace(boot.trim(), "00000000-0000-0000-0000-000000000000")).unwrap();
    }
    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--numeric-owner", "--sort=name", "-czf"]).arg(archive);
    tar.arg("-C").arg(&cluster.folder).args((0..NODES).map(name)).arg(HINT_WRITER_FILE);
    assert!(tar.status().unwrap().success());
    recording
}

fn write_values(cluster: &Cluster, part: &str, reads: &mut Vec<String>) {
    for (prefix, strategy) in KEYSPACES.into_iter().chain([("default:", "raft")]) {
        let ordered = strategy.starts_with("raft") || strategy.starts_with("primary-replica");
        let streams = if ordered { STREAMS } else { &[] };
        let mut connection = cluster.connect(0).unwrap();
        for (writes, read) in VALUES.iter().chain(streams).filter(|_| prefix != "bounded:") {
            let fill = |command: &str| command.replace('@', &format!("{prefix}{part}"));
            for write in *writes {
                eventually(write, || request(&mut connection, &fill(write)));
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
