//! Field expiry under concurrent writes: the examples of `docs/multi-primary.md`, and random histories.

use consort_types::Random;

use crate::crdt::element::{Fault, fault};
use crate::crdt::tests::examples::Replica;
use crate::crdt::{CrdtKind, CrdtMutation, DeltaEntry, Dot, MergedTable, VersionVector};
use crate::prepare::merged::purge_field_changes;

/// Setup commands, a write, a slightly later concurrent write elsewhere, and the value and TTL of the field.
const EXAMPLES: [(&str, &str, &str, &str); 14] = [
    ("HSET h f a", "HEXPIRE h 10 FIELDS 1 f", "HEXPIRE h 20 FIELDS 1 f", "a 20"),
    ("HSET h f a", "HEXPIRE h 20 FIELDS 1 f", "HEXPIRE h 10 FIELDS 1 f", "a 20"),
    ("HSETEX h EX 99 FIELDS 1 f a", "HPERSIST h FIELDS 1 f", "HEXPIRE h 10 FIELDS 1 f", "a -1"),
    ("HSET h f a", "HSET h f b", "HEXPIRE h 10 FIELDS 1 f", "b -1"),
    ("HSET h f a", "HEXPIRE h 10 FIELDS 1 f", "HSET h f b", "b -1"),
    ("", "HSETEX h EX 20 FIELDS 1 f a", "HSETEX h EX 10 FIELDS 1 f b", "b 10"),
    ("", "HSETEX h EX 20 FIELDS 1 f a", "HSET h f b", "b -1"),
    ("", "HSET h f a", "HSETEX h EX 10 FIELDS 1 f b", "b 10"),
    ("HSET h f 1", "HEXPIRE h 10 FIELDS 1 f", "HINCRBY h f 2", "3 10"),
    ("HINCRBY h f 1", "HINCRBY h f 2", "HEXPIRE h 10 FIELDS 1 f", "3 10"),
    ("HSET h f a g b", "HDEL h f", "HEXPIRE h 10 FIELDS 1 f", "nothing -2"),
    ("HSET h f a", "DEL h", "HEXPIRE h 10 FIELDS 1 f", "nothing -2"),
    // The field has expired, and both replicas start it again.
    ("HINCRBY h f 7,HEXPIRE h 1 FIELDS 1 f", "HINCRBY h f 1", "HINCRBY h f 2", "3 -1"),
    ("HSET h f 7 g 1,HEXPIRE h 1 FIELDS 1 f", "HINCRBY h f 1", "HINCRBY h f 2", "3 -1"),
];

fn replicas<const N: usize>() -> [Replica; N] {
    std::array::from_fn(|index| Replica { origin: index as u64 + 1, ..Replica::default() })
}

fn state(replica: &Replica, field: &str, at_ms: u64) -> String {
    let value = replica.query(&format!("HGET h {field}"), at_ms);
    let ttl = replica.query(&format!("HTTL h FIELDS 1 {field}"), at_ms);
    format!("{value} {}", ttl.trim_start_matches("Integer(").trim_end_matches(')'))
}

fn purge(replica: &mut Replica, at_ms: u64) -> CrdtMutation {
    let dot = Dot { origin: replica.origin, counter: replica.vector.get(replica.origin) + 1 };
    let due: Vec<_> = replica.table.expired_after(None, at_ms).map(|(_, key)| (key, at_ms)).collect();
    let changes = purge_field_changes(&due, &replica.table, dot, Default::default(), |_, _, _| false).changes;
    replica.write(dot, at_ms, changes)
}

#[test]
fn examples() {
    const LATER: u64 = 10_000;
    for (before, local, remote, expected) in EXAMPLES {
        let [mut one, mut other] = replicas();
        for command in before.split(',').filter(|command| !command.is_empty()) {
            other.apply(&one.run(command, 1).1.unwrap());
        }
        let (from_one, from_other) =
            (one.run(local, LATER).1.unwrap(), other.run(remote, LATER + 1).1.unwrap());
        one.apply(&from_other);
        other.apply(&from_one);
        let states = [&one, &other].map(|replica| state(replica, "f", LATER + 1));
        assert_eq!(states, [expected; 2], "{before}; {local} | {remote}");
        assert_eq!(one.table.digest(), other.table.digest(), "{before}; {local} | {remote}");
    }
}

#[test]
fn expiry_of_a_deleted_counter_does_not_apply_to_the_next() {
    let [mut one, mut other] = replicas();
    other.apply(&one.run("HSET h g 1", 1).1.unwrap());
    other.apply(&one.run("HINCRBY h f 1", 1).1.unwrap());
    one.run("HDEL h f", 2);
    one.apply(&other.run("HEXPIRE h 10 FIELDS 1 f", 2).1.unwrap());
    one.run("HINCRBY h f 5", 3);
    assert_eq!(state(&one, "f", 4), "5 -1");
}

/// Runs a random history. A value that was written without an expiry, and was neither overwritten nor given
/// one by a replica that saw it, must stay for ever.
fn check_history(seed: u64) -> Result<(), String> {
    let (mut all, mut random) = (replicas::<3>(), Random::new(seed));
    let mut log: Vec<CrdtMutation> = Vec::new();
    // By the value that the writer saw.
    let mut expiring = std::collections::BTreeSet::new();
    let deliver = |replica: &mut Replica, log: &[CrdtMutation], count: usize| {
        for mutation in &log[..count] {
            if !replica.vector.covers(mutation.dot) {
                replica.apply(mutation);
            }
        }
    };
    for step in 1..60 {
        let mut below = |end: u64| random.draw() % end;
        let (replica, field, ttl_ms, now_ms) =
            (&mut all[below(3) as usize], below(2), 1 + below(100), 10 * step);
        let line = match below(9) {
            0 | 1 => format!("HSET h f{field} v{step}"),
            2 => {
                expiring.insert(format!("v{step}"));
                format!("HSETEX h PX {ttl_ms} FIELDS 1 f{field} v{step}")
            }
            3 | 4 => {
                expiring.insert(replica.query(&format!("HGET h f{field}"), now_ms));
                format!("HPEXPIRE h {ttl_ms} FIELDS 1 f{field}")
            }
            5 => [
                format!("HDEL h f{field}"),
                format!("HPERSIST h FIELDS 1 f{field}"),
                "DEL h".into(),
                "HINCRBY h n 1".into(),
                format!("HPEXPIRE h {ttl_ms} FIELDS 1 n"),
            ][below(5) as usize]
                .clone(),
            6 => {
                log.push(purge(replica, now_ms));
                continue;
            }
            _ => {
                deliver(replica, &log, below(log.len() as u64 + 1) as usize);
                continue;
            }
        };
        log.extend(replica.run(&line, now_ms).1);
    }
    all.iter_mut().for_each(|replica| deliver(replica, &log, log.len()));
    let (mut by_delta, nothing) = (MergedTable::new(), VersionVector::new());
    let entries: Vec<_> = log.iter().cloned().flat_map(DeltaEntry::from_mutation).collect();
    by_delta.apply_entries(&entries, |_, _| &nothing);
    assert!(all.iter().all(|replica| replica.table.digest() == by_delta.digest()), "seed {seed}");
    let lasting = ["f0", "f1"].into_iter().filter_map(|field| {
        let value = all[0]
            .table
            .element(b"h", CrdtKind::Hash, field.as_bytes())
            .winner()?
            .value
            .escape_ascii()
            .to_string();
        (!expiring.contains(&value)).then_some((field, value))
    });
    let lasting: Vec<_> = lasting.collect();
    purge(&mut all[0], 1 << 30);
    assert_eq!(all[0].table.next_expiry_ms(), None, "seed {seed}");
    match lasting.iter().find(|(field, value)| state(&all[0], field, 1 << 30) != format!("{value} -1")) {
        Some((field, value)) => Err(format!("seed {seed}: {value} in {field} was lost")),
        None => Ok(()),
    }
}

#[test]
fn replicas_converge_and_expiry_removes_only_its_own_value() {
    assert_eq!((0..400).try_for_each(check_history), Ok(()));
}

#[test]
fn histories_detect_an_expiry_that_is_not_bound_to_its_value() {
    fault::plant(Some(Fault::FieldExpiryUnbound));
    assert!((0..400).try_for_each(check_history).is_err());
}
