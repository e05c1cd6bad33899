//! Commands in several databases of one table.

use super::*;
use crate::events::NotificationFilter;
use crate::route::unqualified;
use crate::slot::key_slot;
use crate::{Command, Mutation, Operation, Pending, Stamp, Table, View, prepare};

/// A table with a leader's pending writes.
#[derive(Default)]
struct Group {
    table: Table,
    pending: Pending,
    log: Vec<Mutation>,
    applied: usize,
    events: Vec<String>,
}

fn selection(database: u16) -> Selection {
    Selection { database, count: 16, aliases: vec![7, 100] }
}

fn show(reply: &Value) -> String {
    match reply {
        Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into(),
        Value::Simple(text) | Value::Error(text) => text.to_string(),
        Value::Integer(number) => number.to_string(),
        Value::Array(values) => values.iter().map(show).collect::<Vec<_>>().join(" "),
        Value::Keyed(pairs) => pairs.iter().map(|(key, value)| show(key) + " " + &show(value)).collect(),
        _ => "nil".into(),
    }
}

impl Group {
    fn propose_words(&mut self, database: u16, mut arguments: Vec<Bytes>) -> Value {
        let command = Command::lookup(&arguments[0]).expect("a command");
        let sent = arguments.clone();
        selection(database).qualify(command, &mut arguments);
        assert_eq!(unqualified(command, &arguments), sent);
        let notify = NotificationFilter::parse("KA").expect("letters");
        let stamp = Stamp { time_ms: 1000, notify, seed: self.log.len() as u64, ..Stamp::default() };
        let prepared =
            prepare(command, &arguments, &View::new(&self.table, Some(&self.pending), 1000), &stamp);
        self.events
            .extend(prepared.events.iter().map(|event| format!("{}@{}", event.name, number_of(&event.key))));
        if let Some(mutation) = prepared.mutation {
            self.pending.record(self.log.len() as u64 + 1, &mutation);
            self.log.push(mutation);
        }
        prepared.reply
    }

    fn propose(&mut self, database: u16, line: &str) -> String {
        show(
            &self.propose_words(database, line.split(' ').map(|word| Bytes::from(word.to_owned())).collect()),
        )
    }

    fn apply_next(&mut self) {
        self.table.apply(&self.log[self.applied]).expect("well formed");
        self.applied += 1;
        self.pending.applied(self.applied as u64);
    }

    fn run(&mut self, database: u16, line: &str) -> String {
        let reply = self.propose(database, line);
        (self.applied..self.log.len()).for_each(|_| self.apply_next());
        reply
    }

    fn expect(&mut self, steps: &[(u16, &str, &str)]) {
        for (database, line, expected) in steps {
            assert_eq!(self.run(*database, line), *expected, "{line} in database {database}");
        }
    }
}

#[test]
fn stored_keys_keep_their_format() {
    assert_eq!(stored(0, &"key".into()), "key");
    assert_eq!(stored(258, &"key".into()), &b"\xffdb\x9e\xc1\x37\xf5\x01\x01\x02key"[..]);
}

#[test]
fn every_name_round_trips_and_keeps_its_slot() {
    let imitation = stored(1, &"key".into());
    let names = [Bytes::new(), "key".into(), "}a".into(), "{tag}a".into(), imitation.slice(..9), imitation];
    // 123 is an opening brace.
    for database in [0, 1, 123, 123 << 8] {
        for name in &names {
            let key = stored(database, name);
            assert_eq!(split(&key), (database, &name[..]));
            assert_eq!(key_slot(&key), key_slot(&stored(0, name)));
        }
    }
}

#[test]
fn imitating_a_stored_key_reaches_no_other_database() {
    let (mut group, imitation) = (Group::default(), stored(1, &"k".into()));
    group.expect(&[(1, "SET k secret", "OK"), (0, "RPUSH {k}l k", "1")]);
    let script = Bytes::from("return redis.pcall('get', ARGV[1])");
    let pattern = Bytes::from([&imitation[..HEADER_BYTES], b"*"].concat());
    for arguments in [
        vec!["GET".into(), imitation.clone()],
        vec!["EVAL".into(), script, "1".into(), imitation.clone(), imitation.clone()],
        vec!["SORT".into(), "{k}l".into(), "ALPHA".into(), "GET".into(), pattern],
    ] {
        assert_eq!(show(&group.propose_words(0, arguments)), "nil");
    }
    group.propose_words(0, vec!["SET".into(), imitation.clone(), "own".into()]);
    group.expect(&[(1, "GET k", "secret"), (1, "DBSIZE", "1"), (0, "DEL {k}l", "1")]);
    assert_eq!(group.propose_words(0, vec!["RANDOMKEY".into()]), Value::Bulk(imitation));
}

#[test]
fn replies_and_errors_show_names() {
    Group::default().expect(&[
        (3, "RPUSH l a b", "2"),
        (3, "BLPOP l 0", "l a"),
        (3, "LMPOP 1 l LEFT", "l b"),
        (3, "ZADD z 1 a 2 b", "2"),
        (3, "BZPOPMIN z 0", "z a nil"),
        (3, "ZMPOP 1 z MIN", "z b nil"),
        (3, "XADD s 1-1 f v", "1-1"),
        (3, "XREAD STREAMS s 0", "s 1-1 f v"),
        (3, "XPENDING s g", "NOGROUP No such key 's' or consumer group 'g'"),
        (3, "XINFO CONSUMERS s g", "NOGROUP No such consumer group 'g' for key name 's'"),
        (3, "XGROUP CREATE s g 0", "OK"),
        (3, "XREADGROUP GROUP g c STREAMS s >", "s 1-1 f v"),
        (3, "KEYS s*", "s"),
        (3, "SCAN 0 MATCH s TYPE stream", "0 s"),
        (3, "RANDOMKEY", "s"),
        (3, "EVAL return(KEYS[1]) 1 s", "s"),
        (0, "KEYS *", ""),
        (0, "RANDOMKEY", "nil"),
    ]);
}

#[test]
fn keys_move_and_are_copied_between_databases() {
    let mut group = Group::default();
    group.expect(&[
        (0, "SET k v EX 100", "OK"),
        (0, "MOVE k 16", "ERR DB index is out of range"),
        (0, "MOVE k 7", "ERR source and destination objects are the same"),
        (0, "MOVE k 2", "1"),
        (0, "MOVE k 2", "0"),
        (2, "TTL k", "100"),
        (2, "COPY k k DB 100", "1"),
        (0, "APPEND k 0", "2"),
        (2, "MOVE k 0", "0"),
        (2, "COPY k k DB 2", "ERR source and destination objects are the same"),
        (2, "COPY k j", "1"),
        (2, "GET j", "v"),
        (0, "MGET k j", "v0 nil"),
    ]);
    assert_eq!(group.events[2..5], ["move_from@0", "move_to@2", "copy_to@0"]);
    let counts = |keys| KeyCounts { keys, expiring: keys };
    assert_eq!(group.table.databases().collect::<Vec<_>>(), [(0, counts(1)), (2, counts(2))]);
}

#[test]
fn scripts_select_for_themselves() {
    let script = "EVAL redis.call('select',ARGV[1]);return(redis.call('incr',KEYS[1])) 1 k";
    Group::default().expect(&[
        (1, &format!("{script} 2"), "1"),
        (1, &format!("{script} 2"), "2"),
        (1, &format!("{script} 7"), "1"),
        (1, "EVAL return(redis.pcall('select',16)) 1 k", "ERR DB index is out of range"),
        (2, "EVAL return(redis.call('move',KEYS[1],3)) 1 k", "1"),
        (3, "GET k", "2"),
        (0, "GET k", "1"),
        (1, "DBSIZE", "0"),
    ]);
}

#[test]
fn sort_looks_keys_up_in_its_own_database() {
    Group::default().expect(&[
        (0, "MSET {t}w_a 1 {t}w_b 2", "OK"),
        (4, "MSET {t}w_a 9 {t}w_b 8", "OK"),
        (4, "RPUSH {t}l a b", "2"),
        (4, "SORT {t}l BY {t}w_* GET {t}w_* STORE {t}out", "2"),
        (4, "LRANGE {t}out 0 -1", "8 9"),
    ]);
}

#[test]
fn flushing_and_swapping_include_pending_writes() {
    let steps = [
        (0, "SET a 0"),
        (1, "RPUSH a 1"),
        (1, "SET b 1"),
        (2, "SET a 2"),
        (0, "SWAPDB 0 1"),
        (0, "RPUSH a 0"),
        (2, "FLUSHDB"),
        (2, "APPEND a new"),
        (3, "SET a 3"),
        (3, "SWAPDB 3 4"),
        (0, "COPY a c DB 4"),
        (0, "FLUSHDB"),
        (0, "SETNX b 0"),
    ];
    for lag in 0..=steps.len() {
        let mut group = Group::default();
        for (database, line) in steps {
            group.propose(database, line);
            while group.log.len() - group.applied > lag {
                group.apply_next();
            }
        }
        group.expect(&[(0, "MGET a b", "nil 0"), (1, "MGET a b", "0 nil"), (2, "GET a", "new")]);
        group.expect(&[(3, "DBSIZE", "0"), (4, "GET a", "3"), (4, "LRANGE c 0 -1", "1 0")]);
        assert_eq!(group.table.len(), 5);
        // A snapshot may already include any later state.
        let digest = group.table.digest();
        for from in 0..group.log.len() {
            group.table.apply_all(group.log[from..].iter().map(|mutation| &mutation.0[..]), 0).unwrap();
            assert_eq!(group.table.digest(), digest, "replayed from {from}");
        }
    }
}

#[test]
fn flushing_the_only_database_writes_the_released_operation() {
    let mut group = Group::default();
    group.expect(&[(0, "SET a 1", "OK"), (0, "FLUSHDB", "OK")]);
    assert_eq!(group.log[1].operations().collect::<Vec<_>>(), [Ok(Operation::Flush)]);
}

#[test]
fn a_flush_is_undone_and_accounted_like_any_write() {
    let mut group = Group::default();
    let rules = [(Bytes::from("k"), Some(crate::Eviction::VolatileTtl))];
    group.table.set_accounting(&std::sync::Arc::new(rules.into()), 0, 1);
    assert!(group.table.scan_usage(&mut 1));
    for number in 0..9000 {
        group.run(number % 2, &format!("SET k{number} v EX 9"));
    }
    let (digest, keys) = (group.table.digest(), |table: &Table| table.usage().next().unwrap().1.keys);
    assert_eq!(keys(&group.table), 9000, "a keyspace's limit covers all databases");
    group.propose(1, "FLUSHDB");
    let inverse = group.table.apply_reversibly(&group.log[9000], None).unwrap();
    group.apply_next();
    assert_eq!((keys(&group.table), group.table.expiring()), (4500, 4500));
    group.expect(&[(0, "DBSIZE", "4500"), (1, "DBSIZE", "0")]);
    group.table.undo(inverse);
    assert_eq!(group.table.digest(), digest);
    let upper = group.table.split_off(8000);
    assert_eq!(group.table.counts_in(1).keys + upper.counts_in(1).keys, 4500);
}

#[test]
fn a_small_database_is_found_among_many_other_keys() {
    let mut group = Group::default();
    for number in 0..12_000 {
        group.run(0, &format!("SET k{number} v"));
    }
    group.expect(&[(1, "MSET a 1 b 2 c 3", "OK"), (2, "SCAN 0", "0 ")]);
    let (mut cursor, mut found, mut calls) = ("0".to_owned(), Vec::new(), 0);
    while calls == 0 || cursor != "0" {
        let reply = group.run(1, &format!("SCAN {cursor}"));
        let mut words = reply.split_whitespace().map(str::to_owned);
        (cursor, calls) = (words.next().unwrap(), calls + 1);
        found.extend(words);
    }
    found.sort();
    assert_eq!((found.concat().as_str(), calls), ("abc", 2));
    let drawn: std::collections::BTreeSet<_> =
        (0..12).map(|at| (group.run(0, &format!("SET k0 {at}")), group.run(1, "RANDOMKEY")).1).collect();
    assert_eq!(drawn.into_iter().collect::<String>(), "abc");
}
