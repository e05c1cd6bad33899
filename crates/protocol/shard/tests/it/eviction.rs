//! Memory limits in one partition: who evicts, what survives a failover, and an outdated catalogue.

use std::ops::Range;
use std::time::Duration;

use consort_cluster::Reply;
use consort_cluster::contract::event::Event;
use consort_cluster::model::memory::MemoryUsage;
use consort_cluster::model::memory_limit::MemoryLimit;
use consort_data::Eviction;
use consort_data::table::KEY_OVERHEAD_BYTES;
use consort_types::NodeId;
use consort_types::timing::EVICTION_WAIT;

use crate::support::{Cluster, bulk, command, integer, ok};

/// The size of each key that [`write`] writes.
const KEY_BYTES: u64 = 6 + KEY_OVERHEAD_BYTES;

fn limit(keys: u64, eviction: Eviction) -> MemoryLimit {
    MemoryLimit { max_bytes: keys * KEY_BYTES, eviction }
}

fn limited(keys: u64, eviction: Eviction) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.leader();
    cluster.limit_memory(&[("", limit(keys, eviction))], &cluster.ids());
    cluster
}

fn write(cluster: &mut Cluster, node: NodeId, prefix: &str, numbers: Range<u32>) {
    for number in numbers {
        assert_eq!(cluster.execute(node, &["set", &format!("{prefix}{number:03}"), "v"]), ok());
    }
}

fn present(cluster: &mut Cluster, prefix: &str, numbers: Range<u32>) -> usize {
    let leader = cluster.leader();
    numbers
        .filter(|number| cluster.execute(leader, &["exists", &format!("{prefix}{number:03}")]) == integer(1))
        .count()
}

#[test]
fn keys_read_at_one_follower_survive_eviction_by_any_later_leader() {
    let mut cluster = limited(100, Eviction::AllKeysLru);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    write(&mut cluster, leader, "a:", 0..100);
    for number in 0..20 {
        assert_eq!(cluster.execute(follower, &["get", &format!("a:{number:03}")]), bulk("v"));
    }
    cluster.run_for(Duration::from_millis(50));
    write(&mut cluster, leader, "b:", 0..20);
    cluster.converge();
    cluster.kill(leader);
    let leader = cluster.leader();
    write(&mut cluster, leader, "b:", 20..40);
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(present(&mut cluster, "a:", 0..20), 20);
    assert_eq!(present(&mut cluster, "a:", 20..100), 40);
    assert_eq!(present(&mut cluster, "b:", 0..40), 40);
    let evicted = cluster
        .events
        .iter()
        .map(|(_, event)| if let Event::Evicted { keys, .. } = event { *keys } else { 0 });
    assert_eq!(evicted.sum::<u64>(), 40);
    cluster.assert_no_digest_mismatch();
}

#[test]
fn a_leader_with_an_old_catalogue_does_not_evict_the_keys_of_a_new_keyspace() {
    let mut cluster = limited(20, Eviction::AllKeysLru);
    let leader = cluster.leader();
    let others: Vec<NodeId> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    cluster.limit_memory(&[("", limit(20, Eviction::AllKeysLru)), ("l:", MemoryLimit::default())], &others);
    write(&mut cluster, leader, "l:", 0..30);
    cluster.run_for(Duration::from_secs(5));
    cluster.send_placement();
    write(&mut cluster, leader, "c:", 0..30);
    cluster.run_for(Duration::from_secs(1));
    assert_eq!((present(&mut cluster, "l:", 0..30), present(&mut cluster, "c:", 0..30)), (30, 20));
}

#[test]
fn a_full_keyspace_refuses_pipelined_growth_but_answers_retries_and_deletes() {
    let mut cluster = limited(10, Eviction::VolatileLru);
    let leader = cluster.leader();
    let first = || command(&["set", "a:000", "v"], Some("token"));
    let id = cluster.send(leader, first(), true);
    assert_eq!(cluster.wait(id), ok());
    let set = |number| command(&["set", &format!("a:{number:03}"), "v"], None);
    let ids: Vec<_> = (1..30).map(|number| cluster.send(leader, set(number), true)).collect();
    let is_oom =
        |reply: &Reply| matches!(reply, Reply::Refused(text) if text.to_string().starts_with("OOM "));
    assert_eq!(ids.into_iter().map(|id| cluster.wait(id)).filter(is_oom).count(), 20);
    assert_eq!(present(&mut cluster, "a:", 0..30), 10);
    let id = cluster.send(leader, first(), true);
    assert_eq!(cluster.wait(id), ok());
    // An expiry makes a key evictable, which makes room.
    assert_eq!(cluster.execute(leader, &["expire", "a:001", "1000"]), integer(1));
    assert_eq!(cluster.execute(leader, &["del", "a:002"]), integer(1));
    write(&mut cluster, leader, "b:", 0..2);
    cluster.run_for(Duration::from_secs(1));
    assert_eq!((present(&mut cluster, "a:", 1..2), present(&mut cluster, "a:", 0..10)), (0, 8));
}

#[test]
fn only_the_default_keyspace_gives_way_to_a_follower_near_its_maxmemory() {
    let mut cluster = Cluster::new(3);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let lru = |keys| limit(keys, Eviction::AllKeysLru);
    cluster.limit_memory(&[("", lru(0)), ("c:", lru(500))], &cluster.ids());
    write(&mut cluster, leader, "c:", 0..50);
    write(&mut cluster, leader, "a:", 0..200);
    for _ in 0..100 {
        let keys = cluster.shard(follower).status()[0].keys;
        cluster.report_memory(follower, MemoryUsage { used_bytes: keys * 100, limit_bytes: 20_000 });
        cluster.run_for(Duration::from_millis(100));
    }
    // The target is 170 keys.
    assert!((110..=120).contains(&present(&mut cluster, "a:", 0..200)));
    assert_eq!(present(&mut cluster, "c:", 0..50), 50);
}

/// Keeps a node at this usage, of a limit of 1,000 bytes.
fn stay_at(cluster: &mut Cluster, node: NodeId, used_bytes: u64, duration: Duration) {
    cluster.report_memory(node, MemoryUsage { used_bytes, limit_bytes: 1000 });
    cluster.run_for(duration);
}

#[test]
fn the_last_report_of_a_dead_node_does_not_empty_the_cache() {
    let mut cluster = limited(0, Eviction::AllKeysLru);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    write(&mut cluster, leader, "a:", 0..200);
    let limit_bytes = 1_000_000;
    cluster.report_memory(follower, MemoryUsage { used_bytes: limit_bytes / 100 * 89, limit_bytes });
    cluster.run_for(Duration::from_millis(150));
    cluster.kill(follower);
    cluster.run_for(Duration::from_secs(4));
    let left = present(&mut cluster, "a:", 0..200);
    assert!((170..200).contains(&left), "{left}");
}

#[test]
fn a_stalled_commit_does_not_empty_the_cache() {
    let mut cluster = limited(0, Eviction::AllKeysLru);
    let (leader, value) = (cluster.leader(), "v".repeat(50_000));
    for number in 0..200 {
        assert_eq!(cluster.execute(leader, &["set", &format!("a:{number:03}"), &value]), ok());
    }
    let followers = Vec::from_iter(cluster.ids().into_iter().filter(|id| *id != leader));
    followers.iter().for_each(|id| cluster.set_disk_stuck(*id, true));
    for (used_bytes, ms) in [(99 << 20, 2000), (80 << 20, 10)] {
        cluster.report_memory(leader, MemoryUsage { used_bytes, limit_bytes: 100 << 20 });
        cluster.run_for(Duration::from_millis(ms));
    }
    followers.iter().for_each(|id| cluster.set_disk_stuck(*id, false));
    cluster.run_for(Duration::from_secs(1));
    let left = present(&mut cluster, "a:", 0..200);
    assert!((155..175).contains(&left), "{left}");
}

#[test]
fn writes_wait_in_order_while_eviction_makes_room() {
    let mut cluster = limited(0, Eviction::AllKeysLru);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    write(&mut cluster, leader, "a:", 0..100);
    stay_at(&mut cluster, follower, 1001, Duration::from_millis(10));
    let script = "return redis.call('set', KEYS[1], 'script')";
    let pipeline: [&[&str]; 5] = [
        &["eval", script, "1", "k"],
        &["del", "k"],
        &["set", "k", "v"],
        &["append", "k", "w"],
        &["get", "k"],
    ];
    let ids = pipeline.map(|words| cluster.send(leader, command(words, None), true));
    cluster.run_for(EVICTION_WAIT / 2);
    assert!(ids.iter().all(|id| cluster.reply(*id).is_none()));
    assert!(cluster.shard(leader).status()[0].keys < 100, "eviction goes on");
    stay_at(&mut cluster, follower, 500, Duration::from_millis(30));
    let replies = ids.map(|id| cluster.reply(id).cloned());
    assert_eq!(replies, [ok(), integer(1), ok(), integer(2), bulk("vw")].map(Some));
}

#[test]
fn writes_are_refused_while_a_node_stays_full_and_wait_again_after_a_break() {
    let is_oom = |reply: Option<&Reply>| matches!(reply, Some(Reply::Refused(text)) if text.to_string().starts_with("OOM "));
    let mut cluster = limited(0, Eviction::VolatileLru);
    let leader = cluster.leader();
    for _ in 0..2 {
        stay_at(&mut cluster, leader, 1001, Duration::from_millis(10));
        let first = cluster.send_command(leader, &["set", "k", "v"]);
        cluster.run_for(EVICTION_WAIT / 2);
        assert_eq!(cluster.reply(first), None);
        cluster.run_for(EVICTION_WAIT * 3 / 4);
        let second = cluster.send_command(leader, &["set", "k", "v"]);
        cluster.run_for(Duration::from_millis(10));
        assert!(is_oom(cluster.reply(first)) && is_oom(cluster.reply(second)));
        assert_eq!(cluster.execute(leader, &["del", "k"]), integer(0));
        stay_at(&mut cluster, leader, 500, Duration::from_millis(10));
    }
}
