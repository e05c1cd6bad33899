//! The resident set shrinks after deletes that leave every page of the allocator partly used.

use redis::{Connection, Value};

use super::Cluster;

/// Runs `line` for each number, with `#` replaced by it and `@` by a value of this size.
fn run(connection: &mut Connection, line: &str, bytes: usize, numbers: &[usize]) -> Vec<Value> {
    let (value, mut replies) = ("v".repeat(bytes), Vec::new());
    for numbers in numbers.chunks((1 << 20) / bytes) {
        let mut batch = redis::pipe();
        for number in numbers {
            let mut command = redis::Cmd::new();
            for word in line.replace('#', &number.to_string()).split(' ') {
                command.arg(word.replace('@', &value));
            }
            batch.add_command(command);
        }
        replies.extend(batch.query::<Vec<Value>>(connection).expect(line));
    }
    replies
}

/// Writes about `total_bytes`, and deletes nine tenths. Returns the numbers that remain.
fn scatter(
    connection: &mut Connection,
    [write, delete]: [&str; 2],
    bytes: usize,
    total_bytes: usize,
) -> Vec<usize> {
    let all: Vec<usize> = (1..=total_bytes / bytes).collect();
    run(connection, write, bytes, &all);
    let (kept, deleted): (Vec<_>, Vec<_>) = all.into_iter().partition(|number| number % 10 == 0);
    run(connection, delete, bytes, &deleted);
    kept
}

#[test]
fn growing_values_stay_near_maxmemory() {
    const LIMIT_BYTES: u64 = 256 << 20;
    let cluster = Cluster::uncapped(1, "maxmemory = \"256mb\"");
    let mut connection = cluster.connect(0).unwrap();
    for bytes in [1500, 2000, 2800, 3800, 5000] {
        let lines = [&format!("SET {bytes}:# @")[..], &format!("DEL {bytes}:#")];
        scatter(&mut connection, lines, bytes, 120_000_000);
    }
    cluster.eventually("memory to return", || {
        (cluster.status_bytes(0, "VmRSS") < LIMIT_BYTES * 5 / 4).then_some(())
    });
    let peak = cluster.peak_bytes(0);
    println!("{} MiB resident, {} at most", cluster.status_bytes(0, "VmRSS") >> 20, peak >> 20);
    assert!(peak < 2 * LIMIT_BYTES);
}

#[test]
fn every_type_of_value_is_moved() {
    const TOTAL_BYTES: usize = 24 << 20;
    // Each case has its own block size, so that none fills the gaps of another.
    let cases = [
        (["SET s# @ EX 900", "DEL s#"], "GET s#", 1100),
        (["SET medium# @", "DEL medium#"], "GET medium#", 20_000),
        (["SET large# @", "DEL large#"], "GET large#", 100_000),
        (["HSET hash # @", "HDEL hash #"], "HGET hash #", 1600),
        (["RPUSH list# @", "DEL list#"], "LINDEX list# 0", 2100),
        (["SADD set #@", "SREM set #@"], "SISMEMBER set #@", 2700),
        (["ZADD sorted # #@", "ZREM sorted #@"], "ZRANK sorted #@", 3200),
        (["XADD stream # f @", "XDEL stream #"], "XRANGE stream # #", 4200),
        (["SET m:s# @", "DEL m:s#"], "GET m:s#", 5200),
        (["HSET m:hash # @", "HDEL m:hash #"], "HGET m:hash #", 6200),
    ];
    let cluster = Cluster::uncapped(1, "workers = 2\npartitions = 2\nactivedefrag = false");
    cluster.call::<()>(0, "KEYSPACE CREATE m: STRATEGY multi-primary GROUPS 2").unwrap();
    cluster.eventually("the keyspace", || cluster.call::<()>(0, "SET m:ready 1"));
    let mut connection = cluster.connect(0).unwrap();
    let written = cases.map(|(lines, read, bytes)| {
        let kept = scatter(&mut connection, lines, bytes, TOTAL_BYTES);
        (run(&mut connection, read, bytes, &kept), read, bytes, kept)
    });
    let wasted =
        || cluster.status_bytes(0, "RssAnon").saturating_sub(cluster.info(0, "used_memory").unwrap());
    assert!(wasted() > 6 * TOTAL_BYTES as u64);
    assert_eq!(cluster.info(0, "active_defrag_hits"), Some(0));
    cluster.call::<()>(0, "CONFIG SET activedefrag yes active-defrag-ignore-bytes 8mb").unwrap();
    // About 32 MiB remain, and a type that is not moved would add 20.
    cluster.eventually("memory to return", || (wasted() < 48 << 20).then_some(()));
    cluster.eventually("the passes to stop", || {
        let hits = cluster.info(0, "active_defrag_hits");
        std::thread::sleep(std::time::Duration::from_millis(1500));
        (cluster.info(0, "active_defrag_hits") == hits).then_some(())
    });
    for (replies, read, bytes, kept) in written {
        assert!(run(&mut connection, read, bytes, &kept) == replies, "{read}");
    }
}
