//! Keyspaces with a memory limit.

use std::ops::Range;

use consort_resp::Value;

use crate::support::client::{bulk, error_of, field, is_error, text_of};
use crate::support::{Client, Cluster, eventually};

const SETTINGS: &str = "partitions = 4\nworkers = 2";
const LIMIT: i64 = 200 << 10;

/// Writes values of 1000 bytes, and returns the replies.
fn fill(client: &mut Client, prefix: &str, numbers: Range<u32>) -> Vec<Value> {
    let commands: Vec<String> =
        numbers.map(|number| format!("SET {prefix}{number} {}", "v".repeat(1000))).collect();
    commands.chunks(20).flat_map(|commands| client.pipeline(commands)).collect()
}

fn count(client: &mut Client, pattern: &str) -> i64 {
    let Value::Array(keys) = client.call_until_success(&format!("KEYS {pattern}")) else { panic!("keys") };
    keys.len() as i64
}

/// Waits until the keyspace is within its limit and the node's figures are current. Returns its keys.
fn settled(client: &mut Client, prefix: &str) -> i64 {
    eventually("the keyspace to settle within its limit", || {
        let info = client.call(&format!("KEYSPACE INFO {prefix}"));
        let (Value::Integer(used), Value::Integer(keys)) =
            (field(&info, "used_memory"), field(&info, "keys"))
        else {
            return None;
        };
        (*used <= LIMIT && *keys == count(client, &format!("{prefix}*"))).then_some(*keys)
    })
}

fn info_field(client: &mut Client, name: &str) -> String {
    let info = text_of(&client.call("INFO"));
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).expect("the field").to_owned()
}

#[test]
fn a_cache_stays_within_its_limit_beside_other_keys_through_skew_a_split_and_a_failover() {
    let mut cluster = Cluster::start(3, SETTINGS);
    let mut client = cluster.client(0);
    client.call_until_ok("KEYSPACE CREATE raft: STRATEGY raft MAXMEMORY 200kb EVICT allkeys-lru");
    client.call_until_ok(
        "KEYSPACE CREATE copy: STRATEGY primary-replica ACK sync EVICT allkeys-lru MAXMEMORY 200kb",
    );
    let kept =
        fill(&mut client, "record:", 0..400).iter().filter(|reply| **reply == Value::OK).count() as i64;
    for prefix in ["raft:", "copy:"] {
        fill(&mut client, prefix, 0..500);
        assert!(settled(&mut client, prefix) > 120, "{prefix} evicted far too much");
        // One partition may take nearly all of the limit.
        eventually("one slot to take over the cache", || {
            fill(&mut client, &format!("{prefix}{{tag}}"), 0..180);
            settled(&mut client, prefix);
            (count(&mut client, &format!("{prefix}{{tag}}*")) > 160).then_some(())
        });
    }
    let evicted =
        |node| info_field(&mut cluster.client(node), "evicted_keys").parse::<u64>().expect("a number");
    assert!((0..3).map(evicted).sum::<u64>() > 600);
    client.call_until_ok("NODE SETTING partitions 6");
    eventually("the splits", || {
        fill(&mut client, "raft:", 500..600);
        (info_field(&mut client, "partitions") == "6").then_some(())
    });
    cluster.nodes[2].kill();
    for prefix in ["raft:", "copy:"] {
        eventually("writes", || {
            fill(&mut client, prefix, 600..900).iter().all(|reply| *reply == Value::OK).then_some(())
        });
        assert!(settled(&mut client, prefix) > 120, "{prefix} evicted far too much");
    }
    assert!(count(&mut client, "record:*") >= kept && kept > 0);
}

#[test]
fn a_write_larger_than_the_cache_spares_the_keys_that_the_policy_prefers() {
    let cluster = Cluster::start(3, "partitions = 1");
    let mut client = cluster.client(0);
    let script = "for i = 1, 600 do redis.call('set', KEYS[1] .. i, ('v'):rep(1000), 'ex', 1000) end";
    for policy in ["allkeys-lfu", "volatile-lfu", "volatile-ttl"] {
        client
            .call_until_ok(&format!("KEYSPACE CREATE {policy} STRATEGY raft MAXMEMORY 200kb EVICT {policy}"));
        // Writing a key again raises its frequency.
        for number in (0..3).flat_map(|_| 0..40) {
            client.call_until_ok(&format!("SET {policy}hot{number} {} EX 9000", "v".repeat(1000)));
        }
        let key = format!("{policy}{{cold}}");
        assert!(!client.call_args(&[b"EVAL", script.as_bytes(), b"1", key.as_bytes()]).is_error());
        assert!(settled(&mut client, policy) > 150, "{policy} evicted far too much");
        assert!(count(&mut client, &format!("{policy}hot*")) > 30, "{policy} evicted the hot keys");
    }
}

#[test]
fn every_strategy_refuses_growth_at_its_limit_and_merged_ones_refuse_to_evict() {
    let cluster = Cluster::start(3, SETTINGS);
    let mut client = cluster.client(0);
    for (number, strategy) in
        ["raft", "primary-replica ACK sync", "multi-primary", "leaderless"].iter().enumerate()
    {
        let (prefix, create) =
            (format!("k{number}:"), format!("KEYSPACE CREATE k{number}: STRATEGY {strategy}"));
        if number >= 2 {
            let refusal = error_of(&client.call(&format!("{create} MAXMEMORY 200kb EVICT allkeys-lru")));
            assert!(refusal.contains("cannot evict"), "{refusal}");
        }
        client.call_until_ok(&format!("{create} MAXMEMORY 200kb"));
        let mut written = 0;
        eventually("a refusal", || {
            written += 100;
            fill(&mut client, &prefix, written - 100..written)
                .iter()
                .all(|reply| is_error(reply, "OOM"))
                .then_some(())
        });
        assert!(count(&mut client, &format!("{prefix}*")) > 150, "{strategy} refused far too early");
        client.call_until_ok("SET elsewhere v");
        let deletes: Vec<String> = (0..written).map(|number| format!("DEL {prefix}{number}")).collect();
        assert!(!client.pipeline(&deletes).iter().any(|reply| is_error(reply, "OOM")));
        client.call_until_ok(&format!("SET {prefix}again v"));
    }
    for (options, reason) in [
        ("MAXMEMORY lots", "must be a size"),
        ("MAXMEMORY", "must be a size"),
        ("MAXMEMORY 9999999999gb", "out of range"),
        ("EVICT oldest", "allkeys-lfu"),
        ("MAXMEMORY 0 EVICT allkeys-lru", "needs MAXMEMORY"),
    ] {
        assert!(
            error_of(&client.call(&format!("KEYSPACE ALTER k0: {options}"))).contains(reason),
            "{options}"
        );
    }
    assert_eq!(field(&client.call("KEYSPACE EXPLAIN k0:"), "maxmemory"), &Value::Integer(LIMIT));
    client.call_until_ok("KEYSPACE ALTER k0: MAXMEMORY 0");
    assert!(!fill(&mut client, "k0:", 0..300).iter().any(|reply| is_error(reply, "OOM")));
}

#[test]
fn an_eviction_is_published_and_invalidates_tracked_keys() {
    let cluster = Cluster::start(1, "partitions = 1");
    let (mut client, mut listener, mut tracker) = (cluster.client(0), cluster.client(0), cluster.client(0));
    client.call_until_ok("KEYSPACE CREATE c: STRATEGY raft MAXMEMORY 1kb EVICT volatile-lfu");
    client.call_until_ok("CONFIG SET notify-keyspace-events Ee");
    listener.call("SUBSCRIBE __keyevent@0__:evicted");
    client.call_until_ok("SET c:only v EX 1000");
    tracker.call("HELLO 3");
    tracker.call("CLIENT TRACKING ON");
    assert_eq!(tracker.call("GET c:only"), bulk("v"));
    assert!(matches!(client.call("OBJECT FREQ c:only"), Value::Integer(5 | 6)));
    assert_eq!(fill(&mut client, "c:", 0..1), [Value::OK]);
    let Ok(Value::Array(message)) = listener.read() else { panic!("a message") };
    assert_eq!(message[2], bulk("c:only"));
    assert_eq!(
        tracker.read().ok(),
        Some(Value::Push(vec![bulk("invalidate"), Value::Array(vec![bulk("c:only")])]))
    );
    eventually("the count", || (info_field(&mut client, "evicted_keys") == "1").then_some(()));
    assert!(is_error(&client.call("SET c:more v"), "OOM"), "no key with an expiry is left");
}

#[test]
fn the_policy_setting_applies_once_and_a_restart_does_not_undo_config_set() {
    let mut cluster = Cluster::start(1, "partitions = 1\nmaxmemory_policy = \"allkeys-lfu\"");
    let mut client = cluster.client(0);
    eventually("the setting", || {
        (info_field(&mut client, "maxmemory_policy") == "allkeys-lfu").then_some(())
    });
    assert!(error_of(&client.call("CONFIG SET maxmemory-policy oldest")).contains("volatile-ttl"));
    client.call_until_ok("CONFIG SET maxmemory-policy noeviction notify-keyspace-events Ee");
    cluster.nodes[0].kill();
    cluster.nodes[0].start(&[]);
    cluster.wait_until_serving(0);
    eventually("the warning", || cluster.nodes[0].log().contains("another maxmemory_policy").then_some(()));
    assert_eq!(info_field(&mut cluster.client(0), "maxmemory_policy"), "noeviction");
}

#[test]
fn restore_sets_the_idle_time_or_the_frequency() {
    let cluster = Cluster::start(1, "partitions = 1");
    let mut client = cluster.client(0);
    client.call_until_ok("SET k v");
    let Value::Bulk(payload) = client.call("DUMP k") else { panic!("the key exists") };
    for (policy, option, expected) in [("lru", "IDLETIME", 50_000_000..50_001_000), ("lfu", "FREQ", 99..101)]
    {
        client.call_until_ok(&format!("CONFIG SET maxmemory-policy allkeys-{policy}"));
        let value = if policy == "lru" { &b"50000000"[..] } else { b"100" };
        eventually("the policy to track the key", || {
            let restore = [&b"RESTORE"[..], b"k", b"0", &payload, b"REPLACE", option.as_bytes(), value];
            assert_eq!(client.call_args(&restore), Value::OK);
            matches!(client.call(&format!("OBJECT {option} k")), Value::Integer(found) if expected.contains(&found)).then_some(())
        });
    }
}

#[test]
fn reads_across_groups_and_of_computed_keys_count_as_use() {
    let cluster = Cluster::start(1, SETTINGS);
    let mut client = cluster.client(0);
    client.call_until_ok("CONFIG SET maxmemory-policy allkeys-lru");
    client.call("SADD model x");
    let Value::Bulk(payload) = client.call("DUMP model") else { panic!("the key exists") };
    let idle_seconds = |client: &mut Client, key: &str| match client.call(&format!("OBJECT IDLETIME {key}")) {
        Value::Integer(seconds) => seconds,
        _ => 0,
    };
    let script = "return{redis.call('scard',KEYS[1]),redis.call('scard',KEYS[1]..':2')}";
    for (command, keys) in [
        ("SUNION a b", ["a", "b"]),
        ("SINTERSTORE c a b", ["a", "b"]),
        ("ZUNION 2 a b", ["a", "b"]),
        (&format!("EVAL {script} 1 {{t}}"), ["{t}", "{t}:2"]),
        (&format!("EVAL {script} 1 t"), ["t", "t:2"]),
    ] {
        for key in keys {
            eventually("the key to be idle", || {
                let key_bytes = key.as_bytes();
                client.call_args(&[b"RESTORE", key_bytes, b"0", &payload, b"REPLACE", b"IDLETIME", b"9000"]);
                (idle_seconds(&mut client, key) >= 9000).then_some(())
            });
        }
        assert!(!client.call(command).is_error(), "{command}");
        for key in keys {
            assert!(idle_seconds(&mut client, key) < 9000, "{command}: {key}");
        }
    }
}

#[test]
fn evicting_many_small_keys_leaves_no_memory_behind() {
    let cluster = Cluster::start(1, SETTINGS);
    let mut client = cluster.client(0);
    client.call_until_ok("KEYSPACE CREATE c: STRATEGY raft MAXMEMORY 8mb EVICT allkeys-lru");
    let used = |client: &mut Client| info_field(client, "used_memory").parse::<u64>().expect("a number");
    let before = used(&mut client);
    for batch in 0..120 {
        let pairs = String::from_iter((0..1000).map(|number| format!(" c:{{{batch}}}{number} v")));
        client.call_until_ok(&format!("MSET{pairs}"));
    }
    assert_eq!(client.call_args(&[b"SET", b"c:large", &vec![b'v'; 7 << 20]]), Value::OK);
    eventually("the eviction", || matches!(client.call("DBSIZE"), Value::Integer(..80_000)).then_some(()));
    client.call_until_ok("FLUSHALL");
    eventually("the memory to return", || (used(&mut client) < before + (8 << 20)).then_some(()));
}

#[test]
fn deleted_large_values_leave_no_memory_behind() {
    let cluster = Cluster::start_with_long_timeouts(3, SETTINGS);
    let mut clients = [0, 1, 2].map(|node| cluster.client(node));
    clients[0].call_until_ok("KEYSPACE CREATE m: STRATEGY multi-primary");
    let used = |client: &mut Client| info_field(client, "used_memory").parse::<u64>().expect("a number");
    let (before, value) = (clients.each_mut().map(used), vec![b'v'; 10 << 20]);
    for (client, keys) in clients.iter_mut().zip([["a", "m:a"], ["b", "m:b"], ["c", "m:c"]]) {
        for key in keys {
            eventually("the write", || {
                (client.call_args(&[b"SET", key.as_bytes(), &value]) == Value::OK).then_some(())
            });
            client.call_until_success(&format!("DEL {key}"));
        }
    }
    for (client, before) in clients.iter_mut().zip(before) {
        eventually("the memory to return", || (used(client) < before + (8 << 20)).then_some(()));
    }
}

/// The first node has a lower limit than the others, and misses writes that exceed it.
#[test]
#[cfg_attr(unoptimised, ignore = "slow: ./test optimised")]
fn a_returning_replica_with_a_lower_limit_neither_refuses_writes_nor_empties_the_cache() {
    let mut cluster = Cluster::prepare(3, "partitions = 1\nstorage.snapshot_log_bytes = '4MiB'\n#limit");
    cluster.nodes[0].reconfigure("#limit", "maxmemory = '64mb'");
    cluster.start_all(&[consort_testing::FOUND]);
    let (mut client, value) = (cluster.client(1), "v".repeat(50_000));
    client.call_until_ok("CONFIG SET maxmemory-policy allkeys-lru");
    client.call_until_ok("NODE SETTING move-bytes-per-second 24mb");
    cluster.nodes[0].kill();
    (0..3000).for_each(|key| client.call_until_ok(&format!("SET {key} {value}")));
    cluster.nodes[0].start(&[]);
    cluster.nodes[0].client();
    let mut keys = || {
        let reply = client.call("SET probe v");
        assert!(!is_error(&reply, "OOM"), "{reply:?}");
        let Value::Integer(keys) = client.call_until_success("DBSIZE") else { panic!("a number") };
        keys
    };
    let used = || info_field(&mut cluster.client(0), "used_memory").parse::<u64>().expect("a number");
    eventually("the eviction to begin", || keys() < 2000);
    eventually("the node to be within its limit", || keys() < 1200 && used() < 58 << 20);
    cluster.wait_until_caught_up(0);
    // About 1,000 values fit below the start of eviction.
    let left = keys();
    assert!(left > 600, "{left}");
}
