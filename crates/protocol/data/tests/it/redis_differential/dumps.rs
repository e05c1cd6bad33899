//! Tests that each side can restore the other's `DUMP` output.

use bytes::Bytes;
use consort_resp::Value;

use crate::redis_differential::compare_state;
use crate::redis_differential::generator::{ALL_KEYS, Random, generate};
use crate::redis_differential::ours::Ours;
use crate::redis_differential::redis::Redis;

const COMMANDS: usize = 3000;

#[test]
fn dumps_round_trip_through_redis() {
    let Some(mut redis) = Redis::start() else { return };
    for (seed, is_merged) in [(1, false), (2, false), (3, true)] {
        redis.request_line("FLUSHALL");
        let (mut random, mut ours) = (Random::new(seed), Ours::new(is_merged));
        for _ in 0..COMMANDS {
            redis.request(&generate(&mut random));
        }
        for key in all_keys(&mut redis).into_iter().filter(|_| is_merged) {
            // Merged keyspaces have no streams.
            if redis.request(&[Bytes::from("TYPE"), key.clone()]) == Value::Simple("stream".into()) {
                redis.request(&[Bytes::from("DEL"), key]);
            }
        }
        let mut restored = 0;
        for key in all_keys(&mut redis) {
            let dumped = redis.request(&[Bytes::from("DUMP"), key.clone()]);
            let expire_at = redis.request(&[Bytes::from("PEXPIRETIME"), key.clone()]);
            assert_eq!(ours.run(&restore(&key, &expire_at, dumped)), Value::OK, "{key:?}");
            restored += 1;
        }
        assert!(restored > ALL_KEYS.len(), "{restored} keys");
        compare_state(&mut ours, &mut redis);
        for key in all_keys(&mut redis) {
            let dumped = ours.run(&[Bytes::from("DUMP"), key.clone()]);
            let expire_at = ours.run(&[Bytes::from("PEXPIRETIME"), key.clone()]);
            assert_eq!(redis.request(&restore(&key, &expire_at, dumped)), Value::OK, "{key:?}");
        }
        compare_state(&mut ours, &mut redis);
    }
}

#[test]
fn redis_restores_our_stream_dumps() {
    let Some(mut redis) = Redis::start() else { return };
    assert_eq!(redis.request_line("CONFIG SET sanitize-dump-payload yes"), Value::OK);
    let words = |text: &str| -> Vec<Bytes> { text.split(' ').map(|word| word.to_owned().into()).collect() };
    let mut streams = 0;
    for seed in 1..=20 {
        redis.request_line("FLUSHALL");
        let (mut random, mut ours) = (Random::new(seed), Ours::new(false));
        for _ in 0..COMMANDS / 3 {
            ours.run(&generate(&mut random));
        }
        ours.apply_all_but(0);
        let Value::Array(keys) = ours.run(&words("KEYS *")) else { panic!("KEYS must return an array") };
        for key in keys {
            let Value::Bulk(key) = key else { panic!("a key") };
            let [dumped, expire_at, kind] =
                ["DUMP", "PEXPIRETIME", "TYPE"].map(|name| ours.run(&[Bytes::from(name), key.clone()]));
            streams += usize::from(kind == Value::Simple("stream".into()));
            assert_eq!(redis.request(&restore(&key, &expire_at, dumped)), Value::OK, "{key:?}");
        }
        compare_state(&mut ours, &mut redis);
    }
    assert!(streams > 10, "{streams} streams");

    // Covers many nodes, varying fields, distant ids, and string lengths around each encoding boundary.
    let mut ours = Ours::new(false);
    let lengths = [0, 63, 64, 125, 126, 4095, 4096, 16_377, 16_379, 2_097_145, 2_097_147];
    for number in 1..500_u64 {
        let length = lengths.get(number as usize).copied().unwrap_or(3);
        let id = format!("{}-{}", number * number * number, if number % 2 == 0 { u64::MAX } else { number });
        let added = ours.run(&words(&format!(
            "XADD long {id} f{} {} g {number}",
            number % 50 / 49,
            "x".repeat(length)
        )));
        assert_eq!(added, Value::bulk(id));
    }
    let key = Bytes::from("long");
    assert_eq!(redis.request(&restore(&key, &Value::Null, ours.run(&words("DUMP long")))), Value::OK);
    for line in [
        "XRANGE long - +",
        "XREVRANGE long + -",
        "XADD long 9999999999-1 f0 v g w",
        "XREVRANGE long + - COUNT 2",
    ] {
        assert!(ours.run(&words(line)) == redis.request_line(line), "{line}");
    }
}

fn all_keys(redis: &mut Redis) -> Vec<Bytes> {
    let Value::Array(keys) = redis.request_line("KEYS *") else { panic!("KEYS must return an array") };
    let key = |key| if let Value::Bulk(key) = key { key } else { panic!("a key") };
    keys.into_iter().map(key).collect()
}

fn restore(key: &Bytes, expire_at: &Value, dumped: Value) -> Vec<Bytes> {
    let Value::Bulk(dumped) = dumped else { panic!("no dump for existing key {key:?}") };
    let expire_at = if let Value::Integer(at) = expire_at { (*at).max(0) } else { 0 };
    let [name, replace, absolute] = ["RESTORE", "REPLACE", "ABSTTL"].map(Bytes::from);
    vec![name, key.clone(), expire_at.to_string().into(), dumped, replace, absolute]
}
