//! Small collections come in the order of Redis 8, also in the copies that replicas make of them.

use bytes::{Bytes, BytesMut};
use consort_data::crdt::{CrdtKind, Delta, MergedTable, VersionVector};
use consort_data::{Cursor, Mutation, Table, prepare};
use consort_resp::Value;

use super::agree::via_resp2;
use super::generator::Random;
use super::ours::{Ours, command, now_ms};
use super::redis::Redis;
use super::{show, words};

/// A key's letter says what it holds: a hash, a hash with expiries, integers, strings, both, or scores. `?`
/// is 1 or 2, `^` a new deadline, and `#` a number. The words after `*` are repeated, with other numbers.
const WRITES: &str = "HSET h? * field# #|HSET h? * field# $long|HINCRBY h? field# 1|HSETNX h? field# 1|\
    HDEL h? * field#|HGETDEL h? FIELDS 1 field#|HSET e? * f# #|HDEL e? f#|HINCRBY e? f# 1|\
    HPEXPIREAT e? ^ FIELDS 3 f# f# f#|HPERSIST e? FIELDS 2 f# f#|HGETEX e? PXAT ^ FIELDS 2 f# f#|\
    HSETEX e? PXAT ^ FIELDS 2 f# $long f# 2|HSETEX e? KEEPTTL FIELDS 1 f# 3|HEXPIRE e? 0 FIELDS 1 f#|\
    SADD i? * #|SADD i? -1#|SREM i? * #|SMOVE i1 i2 #|SADD s? * a-long-member-%|SREM s? * a-long-member-%|\
    SMOVE s1 s2 a-long-member-%|SADD m1 % % word %|SADD m1 %|SREM m1 %|DEL m1|ZADD z? * # member%|ZREM z? member%|\
    SUNIONSTORE i2 i2 i1|SINTERSTORE i2 i1 i2|SUNIONSTORE s2 s2 s1|SINTERSTORE s2 s1 s2|SDIFFSTORE s2 s1 s2|\
    COPY h1 h2 REPLACE|COPY e1 e2 REPLACE|COPY s1 s2 REPLACE|RENAME h2 h1|RENAME e2 e1|RENAME s2 s1|SPOP i2 9999";
const READS: &str = "HGETALL h1|HKEYS h2|HVALS h1|HSCAN h1 0|HRANDFIELD h2 999 WITHVALUES|HGETALL e1|HSCAN e2 0|\
    SMEMBERS i1|SSCAN i2 0|SUNION i1 i2|SINTER i1 i2|SDIFF i1 i2|SMEMBERS s1|SSCAN s2 0|SINTER s1 s2|\
    SRANDMEMBER s1 999|SMEMBERS m1|SORT i1 BY nosort DESC|SORT_RO s1 BY nosort LIMIT 1 5|ZSCAN z1 0|\
    ZRANDMEMBER z2 999";
const LISTINGS: &str =
    "HGETALL h1|HGETALL h2|HGETALL e1|HGETALL e2|SMEMBERS i1|SMEMBERS s1|SMEMBERS s2|SMEMBERS m1";

/// `%` is a number like `#`, within the limit of a set's listpack.
pub fn expand(template: &str, random: &mut Random, size: usize) -> Vec<Bytes> {
    let (head, tail) = template.split_once(" *").unwrap_or((template, ""));
    let most = random.pick(&[3, size]);
    let count = 1 + random.below(if tail.contains('%') { most.min(120) } else { most });
    let mut number = random.below(size);
    let line = String::from_iter((head.to_owned() + &tail.repeat(count)).chars().map(|letter| {
        number += if matches!(letter, '#' | '%') { 7 } else { 0 };
        match letter {
            '?' => (1 + random.below(2)).to_string(),
            '#' => (number % size).to_string(),
            '%' => (number % size.min(120)).to_string(),
            '^' => (4_000_000_000_000 + random.next() % (1 << 36)).to_string(),
            _ => letter.to_string(),
        }
    }));
    words(&line.replace("$long", &"v".repeat(64)))
}

fn one_of(templates: &str, random: &mut Random, size: usize) -> Vec<Bytes> {
    expand(random.pick(&Vec::from_iter(templates.split('|'))), random, size)
}

pub fn generate(random: &mut Random, size: usize) -> Vec<Bytes> {
    one_of(random.pick(&[WRITES, READS]), random, size)
}

pub fn in_script(arguments: Vec<Bytes>) -> Vec<Bytes> {
    [words("EVAL return(redis.pcall(unpack(ARGV))) 1 k"), arguments].concat()
}

fn listings(ours: &mut Ours) -> Vec<Value> {
    LISTINGS.split('|').map(|line| ours.run(&words(line))).collect()
}

#[test]
fn small_collections_match_redis_exactly() {
    let Some(mut redis) = Redis::start_with("hsetex") else { return };
    for (is_merged, size) in [(false, 9), (true, 9), (false, 401), (true, 401)] {
        let (mut random, mut ours) = (Random::new(size as u64), Ours::new(is_merged));
        redis.request_line("FLUSHALL");
        for _ in 0..300 {
            let batch = Vec::from_iter((0..=random.below(8)).map(|_| {
                let arguments = generate(&mut random, size);
                if random.below(5) == 0 { in_script(arguments) } else { arguments }
            }));
            for (arguments, reply) in batch.iter().zip(ours.run_in_one_group(&batch, now_ms())) {
                assert_eq!(
                    via_resp2(&reply),
                    redis.request(arguments),
                    "{}, merged {is_merged}",
                    show(arguments)
                );
            }
            let key = random.pick(&["h1", "e1", "i1", "s1", "m1", "z1"]);
            let dump = words(&format!("DUMP {key}"));
            let payload = match random.below(10) {
                0 => ours.run(&dump),
                1 => redis.request(&dump),
                _ => Value::Null,
            };
            if let Value::Bulk(payload) = payload {
                let restore = [words(&format!("RESTORE {key} 0")), vec![payload], words("REPLACE")].concat();
                assert_eq!(ours.run(&restore), redis.request(&restore));
            }
            ours.apply_all_but(random.below(10));
        }
    }
}

/// Redis' order depends here on an earlier encoding, and on a command that changes nothing.
#[test]
fn documented_differences() {
    for (lines, expected) in [
        ("SADD k a 2 1 b|SREM k a|SMEMBERS k", "1 2 b"),
        ("HSETEX k EXAT 4000000000 FIELDS 2 a 1 b 1|HEXPIREAT k 4000000000 FIELDS 1 a|HKEYS k", "b a"),
    ] {
        let replies = Ours::new(false).run_in_one_group(&Vec::from_iter(lines.split('|').map(words)), 1);
        assert_eq!(
            via_resp2(&replies[2]),
            Value::Array(words(expected).into_iter().map(Value::Bulk).collect())
        );
    }
}

#[test]
fn popping_most_members_keeps_the_order_of_the_others() {
    let mut ours = Ours::new(false);
    ours.run(&words("SADD a-long-key z y x w v u t s r q p o n m l k"));
    ours.run(&words("SPOP a-long-key 9"));
    let Value::Set(rest) = ours.run(&words("SMEMBERS a-long-key")) else { panic!("expected a set") };
    assert!(rest.iter().rev().is_sorted_by_key(|member| format!("{member:?}")), "{rest:?}");
}

/// Prepares a write without applying it.
fn next_mutation(ours: &mut Ours, random: &mut Random, size: usize) -> Option<Mutation> {
    let (arguments, mut mutation) = (one_of(WRITES, random, size), None);
    ours.prepare(|view, stamp| {
        let mut prepared = prepare(command(&arguments), &arguments, view, stamp);
        mutation = prepared.mutation.take();
        prepared
    });
    mutation
}

#[test]
fn snapshots_replays_and_undo_keep_the_order() {
    for (size, rounds) in [(9, 100), (401, 10)] {
        let (mut random, mut ours) = (Random::new(1), Ours::new(false));
        for round in 0..rounds {
            let (before, mut log, mut inverses) = (listings(&mut ours), Vec::new(), Vec::new());
            let (mut copy, mut next) = (Ours::new(false), Some(Cursor::default()));
            while let Some(cursor) = next {
                for _ in 0..if log.is_empty() { 40 } else { 1 } {
                    let Some(mutation) = next_mutation(&mut ours, &mut random, size) else { continue };
                    inverses.push(ours.table.apply_reversibly(&mutation, None).unwrap());
                    log.push(mutation);
                }
                let mut slice = BytesMut::new();
                next = ours.table.slice(&cursor, 1024.max(8 * size), &mut slice);
                copy.table.load(&slice).unwrap();
            }
            copy.table.apply_all(log.iter().map(|mutation| &mutation.0[..]), 0).unwrap();
            assert_eq!(listings(&mut copy), listings(&mut ours), "replay {round}");
            assert_eq!(
                [Table::digest, Table::recompute_digest].map(|of| of(&copy.table)),
                [ours.table.digest(); 2]
            );
            if round % 2 == 1 {
                inverses.into_iter().rev().for_each(|inverse| ours.table.undo(inverse));
                assert_eq!(listings(&mut ours), before, "undo {round}");
            }
        }
    }
}

#[test]
fn merged_replicas_that_catch_up_get_the_order() {
    const PLAIN_WRITES: &str =
        "HSET h? * field# #|HINCRBY h? field# 1|HDEL h? field#|SADD s? * m%|SREM s? m%";
    for size in [3, 5, 9, 101] {
        let (mut random, mut ours) = (Random::new(1), Ours::new(true));
        for _ in 0..100 {
            ours.run(&one_of(PLAIN_WRITES, &mut random, size));
        }
        let (mut delta, mut entries, none) = (Delta::new(), Vec::new(), VersionVector::new());
        let all =
            ours.merged_log.iter().rev().take(1).map(|last| (last.dot.origin, last.dot.counter)).collect();
        ours.merged_log.drain(..).for_each(|mutation| delta.push(mutation));
        delta.for_each(|entry| entries.push(entry.to_owned_entry()));
        let mut copies = [(); 3].map(|()| MergedTable::new());
        copies[0].apply_entries(&entries, |_, _| &none);
        copies[1].merge(&none, (&ours.merged, &all), &[]);
        for kind in [CrdtKind::Hash, CrdtKind::Set] {
            let (mut slice, _) = ours.merged.slice(0, (kind, 0), usize::MAX);
            copies[2].load(kind, &slice.read(1, usize::MAX)).unwrap();
        }
        for (table, way) in copies.into_iter().zip(["delta", "merge", "snapshot"]) {
            let mut copy = Ours::new(true);
            copy.merged = table;
            assert_eq!(listings(&mut copy), listings(&mut ours), "{way}, size {size}");
        }
    }
}

#[test]
fn a_scan_misses_nothing_while_a_set_changes_its_order() {
    let members = |range: std::ops::Range<usize>| String::from_iter(range.map(|at| format!(" member{at}")));
    for (size, change) in
        [(700, format!("SADD s{}", members(700..900))), (900, format!("SREM s{}", members(50..900)))]
    {
        let (mut ours, mut cursor, mut seen) = (Ours::new(false), Bytes::from("0"), Vec::new());
        ours.run(&words(&format!("SADD s{}", members(0..size))));
        for page in 0.. {
            let reply = ours.run(&["SSCAN".into(), "s".into(), cursor]);
            let Value::Array(parts) = &reply else { panic!("{reply:?}") };
            let [Value::Bulk(next), Value::Array(found)] = &parts[..] else { panic!("{reply:?}") };
            assert!(found.len() < size / 2);
            seen.extend_from_slice(found);
            cursor = next.clone();
            if cursor == "0" {
                break;
            } else if page == 1 {
                ours.run(&words(&change));
            }
        }
        let Value::Set(all) = ours.run(&words("SMEMBERS s")) else { panic!("expected a set") };
        let lasting = words(&members(0..size)).into_iter().map(Value::Bulk).filter(|one| all.contains(one));
        assert_eq!(Vec::from_iter(lasting.filter(|member| !seen.contains(member))), []);
    }
}
