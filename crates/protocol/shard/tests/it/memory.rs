//! A follower that catches up under a `maxmemory`.

use std::time::Duration;

use consort_cluster::Reply;
use consort_cluster::model::memory::MemoryUsage;
use consort_cluster::model::memory_limit::MemoryLimit;
use consort_data::Eviction;
use consort_types::NodeId;

use crate::support::{Cluster, ok};

const USAGE: MemoryUsage = MemoryUsage { used_bytes: 0, limit_bytes: 16 << 20 };

fn with_short_logs() -> Cluster {
    Cluster::with(3, |options| (options.snapshot_log_bytes, options.raft.memory_tail_bytes) = (1000, 0))
}

/// Writes 40 keys often enough for the log to be trimmed. Each fills a chunk.
fn overwrite(cluster: &mut Cluster, leader: NodeId) {
    for key in (0..40).cycle().take(200) {
        assert_eq!(cluster.execute(leader, &["set", &format!("k{key}"), &"v".repeat(1000)]), ok());
    }
}

/// At 600 ms per chunk, the leader also repeats its offer.
#[test]
fn snapshot_arrives_at_the_pace_of_the_disk() {
    for chunk_ms in [20, 600] {
        let mut cluster = with_short_logs();
        let (leader, absent) = (cluster.leader(), cluster.follower());
        cluster.kill(absent);
        overwrite(&mut cluster, leader);
        cluster.slow_disk = Some(absent);
        cluster.restart(absent);
        cluster.report_memory(absent, USAGE);
        let mut backlog = 0;
        for _ in 0..100 {
            cluster.run_for(Duration::from_millis(chunk_ms));
            backlog = backlog.max(cluster.unwritten_chunks.len());
            cluster.write_one_chunk(absent);
        }
        assert!((9..=12).contains(&backlog), "{backlog} chunks waited at {chunk_ms} ms each");
        assert_eq!(cluster.shard(absent).status()[0].keys, 40);
    }
}

#[test]
fn entries_on_their_way_to_a_disk_take_a_sixteenth_of_the_limit() {
    let mut cluster = Cluster::new(3);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.report_memory(leader, USAGE);
    cluster.run_for(Duration::from_millis(500));
    let before = cluster.shard(follower).status()[0].last_index;
    cluster.set_disk_stuck(follower, true);
    for _ in 0..20 {
        assert_eq!(cluster.execute(leader, &["set", "k", &"v".repeat(256 << 10)]), ok());
    }
    assert_eq!(cluster.shard(follower).status()[0].last_index - before, 4);
}

#[test]
fn keys_of_a_snapshot_that_is_read_back_count_towards_their_keyspace() {
    let mut cluster = with_short_logs();
    let (leader, absent) = (cluster.leader(), cluster.follower());
    let limit = MemoryLimit { max_bytes: 1 << 20, eviction: Eviction::AllKeysLru };
    cluster.limit_memory(&[("k", limit)], &cluster.ids());
    assert_eq!(cluster.execute(leader, &["set", "k0", "v"]), ok());
    cluster.converge();
    cluster.isolate(absent);
    cluster.report_memory(absent, MemoryUsage { used_bytes: USAGE.limit_bytes / 2, ..USAGE });
    overwrite(&mut cluster, leader);
    cluster.heal();
    cluster.converge();
    let table = cluster.shard(absent).table(cluster.shard(absent).status()[0].partition).expect("a table");
    assert_eq!(Vec::from_iter(table.usage().map(|(_, usage)| usage.keys)), [40]);
}

#[test]
fn script_that_has_written_may_exceed_the_limit_only_by_a_margin() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    let script = "redis.call('DEL', KEYS[1]) return redis.call('SET', KEYS[1], 'v')";
    for (used_mib, is_accepted) in [(1100, true), (1200, false)] {
        cluster.report_memory(leader, MemoryUsage { used_bytes: used_mib << 20, limit_bytes: 1000 << 20 });
        match cluster.execute(leader, &["EVAL", script, "1", "key"]) {
            Reply::Refused(text) => assert!(!is_accepted && text.to_string().starts_with("OOM "), "{text}"),
            reply => assert!(is_accepted && reply == ok(), "{reply:?}"),
        }
    }
}

#[test]
fn nothing_is_evicted_or_refused_for_a_replica_until_it_has_caught_up() {
    let mut cluster = with_short_logs();
    let (leader, absent) = (cluster.leader(), cluster.follower());
    cluster
        .limit_memory(&[("", MemoryLimit { max_bytes: 0, eviction: Eviction::AllKeysLru })], &cluster.ids());
    cluster.converge();
    cluster.isolate(absent);
    overwrite(&mut cluster, leader);
    cluster.slow_disk = Some(absent);
    cluster.heal();
    cluster.run_for(Duration::from_secs(1));
    // Plays the worker of a node at twice its limit, and returns the leader's keys.
    let run = |cluster: &mut Cluster, steps| {
        for _ in 0..steps {
            let now = cluster.now.time;
            if cluster.shard(absent).is_catching_up() {
                cluster.shard_mut(absent).note_catching_up(now);
            }
            cluster.report_memory(absent, MemoryUsage { used_bytes: 2 * USAGE.limit_bytes, ..USAGE });
            cluster.run_for(Duration::from_millis(100));
            assert_eq!(cluster.execute(leader, &["set", "probe", "v"]), ok());
        }
        cluster.shard(leader).status()[0].keys
    };
    assert_eq!(run(&mut cluster, 50), 41);
    cluster.slow_disk = None;
    (0..100).for_each(|_| cluster.write_one_chunk(absent));
    let left = run(&mut cluster, 25);
    assert!((5..35).contains(&left), "{left}");
}
