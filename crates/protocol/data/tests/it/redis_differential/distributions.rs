//! Tests that random replies have the same outcomes as in Redis, about uniformly distributed.
//!
//! Our seeds are fixed, so the tight bound on our side cannot flake. Redis samples its hash tables only
//! roughly uniformly and gets a loose bound.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_resp::Value;

use crate::redis_differential::agree::via_resp2;
use crate::redis_differential::ours::Ours;
use crate::redis_differential::redis::Redis;
use crate::redis_differential::words;

const SETUP: [&str; 4] = [
    "SADD s a b c d e f",
    "HSET h a 1 b 2 c 3 d 4 e 5 f 6",
    "ZADD z 1 a 2 b 3 c 4 d 5 e 6 f",
    "SADD popped a b c d e f",
];

/// A command, the number of its outcomes, and whether the order within a reply is part of the outcome.
pub const DRAWS: &[(&str, usize, bool)] = &[
    ("SRANDMEMBER s", 6, true),
    ("SRANDMEMBER s 2", 15, false),
    ("SRANDMEMBER s 5", 6, false),
    ("SRANDMEMBER s -2", 36, true),
    ("HRANDFIELD h", 6, true),
    ("HRANDFIELD h 2 WITHVALUES", 15, false),
    ("HRANDFIELD h -1 WITHVALUES", 6, true),
    ("ZRANDMEMBER z", 6, true),
    ("ZRANDMEMBER z 2 WITHSCORES", 15, false),
    ("ZRANDMEMBER z -1 WITHSCORES", 6, true),
    ("SPOP popped", 6, true),
    ("SPOP popped 2", 15, false),
    ("SPOP popped 5", 6, false),
    ("RANDOMKEY", 4, true),
    ("EVAL return(math.random(6)) 0", 6, true),
    ("EVAL return{math.random(-1,1),math.floor(math.random()*4)} 0", 12, true),
    ("EVAL return{redis.call('SRANDMEMBER','s'),redis.call('SRANDMEMBER','s')} 1 s", 36, true),
];

/// Expected number of draws per outcome.
const EXPECTED: usize = 100;

fn histogram(
    (line, outcomes, is_ordered): (&str, usize, bool),
    mut run: impl FnMut(&[Bytes]) -> Value,
) -> BTreeMap<Vec<String>, usize> {
    let mut counts = BTreeMap::new();
    for _ in 0..outcomes * EXPECTED {
        let reply = run(&words(line));
        let parts = if let Value::Array(parts) = reply { parts } else { vec![reply] };
        let mut outcome: Vec<_> = parts.iter().map(|part| format!("{part:?}")).collect();
        if line.starts_with("SPOP") {
            assert_eq!(
                run(&words(SETUP[3])),
                Value::Integer(parts.len() as i64),
                "{line} must remove the members it returns"
            );
        }
        if !is_ordered {
            outcome.sort();
        }
        *counts.entry(outcome).or_default() += 1;
    }
    counts
}

/// Allows five standard deviations from the mean.
fn assert_uniform(line: &str, outcomes: usize, counts: &BTreeMap<Vec<String>, usize>) {
    let is_uniform = counts.len() == outcomes && counts.values().all(|count| count.abs_diff(EXPECTED) <= 50);
    assert!(is_uniform, "{line}: {counts:?}");
}

#[test]
fn random_reply_distributions_match_redis() {
    let Some(mut redis) = Redis::start() else { return };
    let mut sides = [Ours::new(false), Ours::new(true)];
    for line in SETUP {
        redis.request_line(line);
        sides.iter_mut().for_each(|ours| drop(ours.run(&words(line))));
    }
    for &draw @ (line, outcomes, _) in DRAWS {
        let theirs = histogram(draw, |arguments| redis.request(arguments));
        assert!(theirs.values().all(|count| *count < 3 * EXPECTED), "Redis, {line}: {theirs:?}");
        for ours in &mut sides {
            let counts = histogram(draw, |arguments| {
                ours.apply_all_but(0);
                via_resp2(&ours.run(arguments))
            });
            assert_uniform(line, outcomes, &counts);
            assert!(counts.keys().eq(theirs.keys()), "{line}\n  ours:  {counts:?}\n  Redis: {theirs:?}");
        }
    }
}

#[test]
fn large_collections_are_sampled_uniformly_under_pending_writes() {
    const MEMBERS: usize = 300;
    let mut ours = Ours::new(false);
    let members: String = (0..MEMBERS).map(|number| format!(" m{number:03} 1")).collect();
    ours.run(&words(&format!("HSET h{members}")));
    ours.apply_all_but(0);
    for pending in ["HLEN h", "HSET h m100 2 m200 2", "HDEL h m000", "HSET h new 1"] {
        ours.run(&words(pending));
        let Value::Integer(count) = ours.run(&words("HLEN h")) else { panic!("a length") };
        let draw = ("HRANDFIELD h", count as usize, true);
        assert_uniform(pending, draw.1, &histogram(draw, |arguments| ours.run(arguments)));
    }
}
