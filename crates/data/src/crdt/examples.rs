//! What commands mean when they are at the same time on two replicas: the examples of `docs/multi-primary.md`, and what was wrong once.

use bytes::Bytes;
use consort_resp::Value;

use super::*;
use crate::view::View;
use crate::{Command, Stamp};

#[derive(Default)]
pub(super) struct Replica {
    pub origin: u64,
    pub table: MergedTable,
    pub vector: VersionVector,
    /// So much its clock is ahead of that of commands.
    pub ahead_ms: u64,
    pub latest: HybridTime,
}

impl Replica {
    /// Runs a write at that time; returns the reply, and what it is for the other one.
    pub fn run(&mut self, text: &str, at_ms: u64) -> (Value, Option<Merge>) {
        let arguments: Vec<Bytes> = text.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        let command = Command::lookup(&arguments[0]).expect("a command");
        let dot = Dot { origin: self.origin, counter: self.vector.get(self.origin) + 1 };
        let stamp = Stamp { time_ms: at_ms, ..Stamp::default() };
        let prepared = crate::prepare_merged(command, &arguments, &self.table, dot, &stamp);
        if prepared.changes.is_empty() {
            return (prepared.reply, None);
        }
        (prepared.reply, Some(self.write(dot, at_ms, prepared.changes)))
    }

    fn write(&mut self, dot: Dot, at_ms: u64, changes: Vec<Change>) -> Merge {
        let HybridTime { ms, logical } = self.latest;
        let time = HybridTime { ms: at_ms + self.ahead_ms, logical: 0 };
        let time = time.max(HybridTime { ms, logical: logical + 1 });
        let merge = Merge { dot, time, vector: self.vector.clone(), changes };
        self.apply(&merge);
        merge
    }

    /// Takes away the keys that have ended by then.
    pub fn take_away_ended(&mut self, at_ms: u64) -> Merge {
        let dot = Dot { origin: self.origin, counter: self.vector.get(self.origin) + 1 };
        let ended: Vec<Bytes> = self.table.expired_behind(None, at_ms).map(|(_, key)| key).collect();
        self.write(dot, at_ms, clearing(&ended, &self.table, dot))
    }

    pub fn apply(&mut self, merge: &Merge) {
        self.latest = self.latest.max(merge.time);
        self.table.apply(merge);
        self.vector.raise(merge.dot.origin, merge.dot.counter);
    }

    pub fn ask(&self, text: &str, at_ms: u64) -> String {
        let arguments: Vec<Bytes> = text.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        let command = Command::lookup(&arguments[0]).expect("a command");
        let dot = Dot { origin: self.origin, counter: u64::MAX };
        let view = View::of_merged(&self.table, dot, at_ms);
        let shown = |value: &Value| match value {
            Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            Value::Null => "nothing".into(),
            other => format!("{other:?}"),
        };
        match crate::answer(command, &arguments, &view, 0).reply {
            Value::Array(values) | Value::Set(values) => {
                values.iter().map(shown).collect::<Vec<_>>().join(" ")
            }
            Value::Map(pairs) => {
                let pairs = pairs.iter().map(|(name, value)| format!("{} {}", shown(name), shown(value)));
                pairs.collect::<Vec<_>>().join(" ")
            }
            Value::Integer(number) => number.to_string(),
            value => shown(&value),
        }
    }
}

/// Before, with a comma between two; then on one replica, and a little later on the other; a question, and the answer on both.
const EXAMPLES: [(&str, &str, &str, &str, &str); 36] = [
    ("", "SET k a", "SET k b", "GET k", "b"),
    ("SET k 1", "INCR k", "INCRBY k 5", "GET k", "7"),
    ("SET k 5", "SET k 10", "INCR k", "GET k", "11"),
    ("INCRBY k 5", "DEL k", "INCRBY k 1", "GET k", "1"),
    ("SADD s a", "SADD s a", "SREM s a", "SMEMBERS s", "a"),
    ("SADD s a,SADD t a", "SMOVE s t a", "SREM t a", "SMEMBERS t", "a"),
    ("", "HSET h x 1", "HSET h y 2", "HLEN h", "2"),
    ("HSET h x 1", "HINCRBY h x 1", "HINCRBY h x 2", "HGET h x", "4"),
    ("HSET h x 1", "HDEL h x", "HSET h x 2", "HGET h x", "2"),
    // Setting what is there already is a write like any other.
    ("HSET h x 1", "HSET h x 1", "HDEL h x", "HGET h x", "1"),
    ("HSET h x 1", "HSET h x 2", "HSET h x 1", "HGET h x", "1"),
    ("", "ZADD z 1 a", "ZADD z 2 a", "ZSCORE z a", "Double(2.0)"),
    ("ZADD z 1 a", "ZADD z 1 a", "ZREM z a", "ZSCORE z a", "Double(1.0)"),
    ("ZADD z 1 a", "ZINCRBY z 1 a", "ZINCRBY z 2 a", "ZSCORE z a", "Double(4.0)"),
    ("ZINCRBY z 5 a", "ZREM z a", "ZINCRBY z 1 a", "ZSCORE z a", "Double(1.0)"),
    ("RPUSH l a b c", "LPOP l", "LPOP l", "LRANGE l 0 -1", "b c"),
    ("RPUSH l a", "LSET l 0 a", "LPOP l", "LRANGE l 0 -1", "a"),
    ("HSET k y 2", "DEL k", "HSET k x 1", "HGETALL k", "x 1"),
    ("SET k a", "EXPIRE k 10", "EXPIRE k 20", "TTL k", "20"),
    ("HSET h a 1", "EXPIRE h 10", "HSET h x 1", "TTL h", "10"),
    // That it was once kept from ending is not put anew with every change.
    ("HSET h a 1,EXPIRE h 1000,PERSIST h", "EXPIRE h 10", "HSET h x 1", "TTL h", "10"),
    ("SET k 1 EX 1000", "SET k 100", "INCR k", "TTL k", "-1"),
    ("HSET h a 1,EXPIRE h 1000", "PERSIST h", "HSET h x 1", "TTL h", "-1"),
    // Nor does a counter keep a key from ending that somebody else made with an end, or gave one.
    ("", "SET k 5 EX 60", "INCR k", "TTL k", "60"),
    ("", "SET k 5 EX 60", "INCR k", "GET k", "6"),
    ("HSET h a 1", "EXPIRE h 10", "HINCRBY h x 1", "TTL h", "10"),
    ("ZADD z 1 a", "EXPIRE z 10", "ZINCRBY z 1 b", "TTL z", "10"),
    // Nor if there was one that has just ended, and is not taken away yet.
    ("SET k 5 EX 1", "SET k 0 EX 60", "INCR k", "TTL k", "60"),
    // An expiry is that of the value with which it came.
    ("", "SET k a EX 10", "SET k b", "TTL k", "-1"),
    ("SET k 1", "SET k a EX 10", "SET k b", "TTL k", "-1"),
    ("", "SET k a", "SET k b EX 10", "TTL k", "10"),
    ("", "SET k a EX 20", "SET k b EX 10", "TTL k", "20"),
    ("SET k a EX 1000", "APPEND k b", "APPEND k c", "TTL k", "990"),
    ("", "SET k a EX 10", "SADD k b", "TTL k", "-1"),
    // The later type is shown, and the other one comes out again when that is gone.
    ("", "SET k a", "SADD k b", "SMEMBERS k", "b"),
    ("INCRBYFLOAT k 1e21", "INCRBYFLOAT k -1e21", "DEL k", "GET k", "-1000000000000000000000"),
];

#[test]
fn examples() {
    const LATER: u64 = 10_000;
    for (before, here, there, question, answer) in EXAMPLES {
        let mut one = Replica { origin: 1, ..Replica::default() };
        let mut other = Replica { origin: 2, ..Replica::default() };
        for (at_ms, command) in (1..).zip(before.split(',').filter(|command| !command.is_empty())) {
            if let (_, Some(merge)) = one.run(command, at_ms) {
                other.apply(&merge);
            }
        }
        let (of_one, of_other) = (one.run(here, LATER).1, other.run(there, LATER + 1).1);
        of_other.iter().for_each(|merge| one.apply(merge));
        of_one.iter().for_each(|merge| other.apply(merge));
        let answers = [one.ask(question, LATER), other.ask(question, LATER)];
        assert_eq!(answers, [answer, answer], "{before}; {here} | {there}; {question}");
        assert_eq!(one.table.digest(), other.table.digest(), "{before}; {here} | {there}");
    }
}

#[test]
fn what_is_hidden_comes_out_when_the_last_element_that_is_shown_is_removed() {
    let mut one = Replica { origin: 1, ..Replica::default() };
    let mut other = Replica { origin: 2, ..Replica::default() };
    let merges = [one.run("SET k a", 1).1.unwrap(), other.run("SADD k b c", 2).1.unwrap()];
    one.apply(&merges[1]);
    other.apply(&merges[0]);
    assert_eq!(one.ask("TYPE k", 3), "Simple(\"set\")");
    assert_eq!(one.run("SREM k b c", 3).0, Value::Integer(2));
    assert_eq!(one.ask("GET k", 4), "a");
    assert_eq!(one.run("DEL k", 5).0, Value::Integer(1));
    assert_eq!(one.ask("EXISTS k", 6), "0");
}

#[test]
fn sums_that_no_number_can_hold_are_refused() {
    let mut one = Replica { origin: 1, ..Replica::default() };
    for (kind, question) in [("INCRBYFLOAT k", "GET k"), ("HINCRBYFLOAT h f", "HGET h f")] {
        assert!(one.run(&format!("{kind} 1e21"), 1).1.is_some());
        let (reply, merge) = one.run(&format!("{kind} 1e21"), 2);
        assert_eq!((reply, merge), (crate::errors::TOO_LARGE_TO_MERGE, None));
        assert_eq!(one.ask(question, 3), "1000000000000000000000");
    }
}

/// Not even when others have taken off so much that the sum of all would fit.
#[test]
fn what_one_replica_adds_is_refused_beyond_what_a_number_can_hold() {
    let mut replicas = [1, 2, 3].map(|origin| Replica { origin, ..Replica::default() });
    for (at, amount) in [(0, "1e21"), (1, "-1e21"), (2, "1e21"), (1, "-5e20")] {
        let merge = replicas[at].run(&format!("INCRBYFLOAT k {amount}"), 1).1.unwrap();
        replicas
            .iter_mut()
            .filter(|replica| replica.origin != merge.dot.origin)
            .for_each(|replica| replica.apply(&merge));
    }
    let [one, two, _] = &mut replicas;
    assert_eq!(one.run("INCRBYFLOAT k 1e21", 2), (crate::errors::TOO_LARGE_TO_MERGE, None));
    assert_eq!([one.ask("GET k", 3), two.ask("GET k", 3)], ["500000000000000000000"; 2]);
}

#[test]
fn a_sum_that_fits_is_right_though_parts_of_it_do_not() {
    let mut replicas = [1, 2, 3].map(|origin| Replica { origin, ..Replica::default() });
    let amounts = ["1e21", "1e21", "-1.5e21"].into_iter().zip(&mut replicas);
    let merges: Vec<Merge> = amounts
        .map(|(amount, replica)| replica.run(&format!("INCRBYFLOAT k {amount}"), 1).1.unwrap())
        .collect();
    let mut all = Replica::default();
    merges.iter().for_each(|merge| all.apply(merge));
    assert_eq!(all.ask("GET k", 2), "500000000000000000000");
}

#[test]
fn what_is_answered_to_an_increment_is_what_is_stored() {
    let mut one = Replica { origin: 1, ..Replica::default() };
    for (at_ms, amount) in
        (1..).zip(["1e-18", "0.1", "0.2", "0.3333333333333333333", "1e20", "-1e20", "5e-18"])
    {
        let reply = one.run(&format!("ZINCRBY z {amount} a"), at_ms).0;
        assert_eq!(format!("{reply:?}"), one.ask("ZSCORE z a", at_ms), "after {amount}");
        for (change, question) in [("INCRBYFLOAT k", "GET k"), ("HINCRBYFLOAT h f", "HGET h f")] {
            let reply = one.run(&format!("{change} {amount}"), at_ms).0;
            assert_eq!(reply, Value::bulk(one.ask(question, at_ms)), "after {amount}");
        }
    }
}

/// The expiry of a value that lost takes nothing away, neither when it is over nor once that value is gone.
#[test]
fn a_set_without_expiry_stays_beside_an_earlier_one_that_ends() {
    for change in ["APPEND k c", "INCR k", "SETRANGE k 1 c", "SET k c KEEPTTL", ""] {
        let mut one = Replica { origin: 1, ..Replica::default() };
        let mut other = Replica { origin: 2, ..Replica::default() };
        let merges = [one.run("SET k 1 EX 10", 1_000).1.unwrap(), other.run("SET k 2", 1_001).1.unwrap()];
        one.apply(&merges[1]);
        other.apply(&merges[0]);
        let merge = match change {
            "" => one.take_away_ended(11_000),
            change => one.run(change, 2_000).1.unwrap(),
        };
        other.apply(&merge);
        for replica in [one, other] {
            assert_eq!(
                (replica.ask("TTL k", 20_000), replica.table.next_expiry_ms()),
                ("-1".into(), None),
                "{change}"
            );
        }
    }
}

/// A string that a later value of another type hides takes that along neither when it ends nor when that is changed, and does not outlive its own time.
#[test]
fn a_hidden_string_ends_by_itself() {
    let beside_a_set = || {
        let mut one = Replica { origin: 1, ..Replica::default() };
        let mut other = Replica { origin: 2, ..Replica::default() };
        let merges = [one.run("SET k a EX 10", 1_000).1.unwrap(), other.run("SADD k b", 1_001).1.unwrap()];
        one.apply(&merges[1]);
        other.apply(&merges[0]);
        other.run("SADD k c", 2_000);
        assert_eq!(other.ask("TTL k", 2_000), "-1");
        other
    };
    let mut ended = beside_a_set();
    ended.take_away_ended(11_000);
    assert_eq!(ended.ask("SCARD k", 11_000), "2");
    ended.run("SREM k b c", 12_000);
    assert_eq!(ended.ask("EXISTS k", 12_000), "0");
    let mut shown = beside_a_set();
    shown.run("SREM k b c", 3_000);
    assert_eq!((shown.ask("GET k", 3_000), shown.ask("TTL k", 3_000)), ("a".into(), "8".into()));
}

/// Its last elements were removed at the same time, or somebody said meanwhile when it ends: nobody knew that nothing is left of it.
#[test]
fn what_was_said_about_the_end_of_a_key_that_is_gone_goes_when_it_is_made_anew_or_all_is_flushed() {
    for (before, here, there) in
        [("ZINCRBY k 1 a,ZINCRBY k 1 b", "ZREM k a", "ZREM k b"), ("SET k a EX 100", "DEL k", "PERSIST k")]
    {
        for change in ["SADD k c", "INCR k", "FLUSHALL"] {
            let mut one = Replica { origin: 1, ..Replica::default() };
            let mut other = Replica { origin: 2, ..Replica::default() };
            for command in before.split(',') {
                other.apply(&one.run(command, 1_000).1.unwrap());
            }
            let made_before = one.run(here, 2_000).1.unwrap();
            one.apply(&other.run(there, 2_000).1.unwrap());
            other.apply(&made_before);
            assert!(one.table.is_empty() && one.table.holds(b"k"), "{here} | {there}");
            one.run(change, 3_000);
            let said = one.table.element(b"k", Facet::Expiry, b"");
            assert!(said.versions().iter().all(|version| version.time.ms == 3_000), "{change}: {said:?}");
            assert_eq!(one.table.holds(b"k"), change != "FLUSHALL");
        }
    }
}

/// Others may have it live on. What is made anew under its name is not what it was.
#[test]
fn a_command_that_finds_a_key_ended_leaves_it_there_unless_it_makes_it_anew() {
    let prolonged_meanwhile = |change: &str| {
        let mut one = Replica { origin: 1, ..Replica::default() };
        let mut other = Replica { origin: 2, ..Replica::default() };
        for write in ["HSET k x 1", "EXPIRE k 10"] {
            other.apply(&one.run(write, 1_000).1.unwrap());
        }
        let prolonged = other.run("PERSIST k", 2_000).1.unwrap();
        let merge = one.run(change, 12_000).1;
        one.apply(&prolonged);
        merge.iter().for_each(|merge| other.apply(merge));
        assert_eq!(one.table.digest(), other.table.digest());
        (merge.is_some(), one.ask("HGETALL k", 12_000))
    };
    for change in ["DEL k", "EXPIRE k 60", "PERSIST k", "HDEL k x", "RENAME k j", "SUNIONSTORE k j"] {
        assert_eq!(prolonged_meanwhile(change), (false, "x 1".into()), "{change}");
    }
    assert_eq!(prolonged_meanwhile("HSET k y 2"), (true, "y 2".into()));
}

#[test]
fn siblings_are_told_with_what_was_added_so_that_resolving_them_loses_nothing() {
    let mut one = Replica { origin: 1, ..Replica::default() };
    let mut other = Replica { origin: 2, ..Replica::default() };
    one.run("INCRBY k 5", 1);
    assert!(one.ask("SIBLINGS k", 2).contains("\"5\""), "{}", one.ask("SIBLINGS k", 2));
    let merges = [
        one.run("SET k 10", 3).1.unwrap(),
        other.run("SET k 20", 4).1.unwrap(),
        other.run("INCR k", 5).1.unwrap(),
    ];
    merges[1..].iter().for_each(|merge| one.apply(merge));
    let siblings = one.ask("SIBLINGS k", 6);
    assert!(siblings.contains("\"21\"") && siblings.contains("\"11\""), "{siblings}");
}

/// With a look at all that a write has touched, for each of its keys, this would take hours.
#[test]
fn writes_of_very_many_keys_are_prepared_at_once() {
    const MANY: usize = 100_000;
    let mut one = Replica { origin: 1, ..Replica::default() };
    let keys = |between: &str| (0..MANY).map(|key| format!(" {key}{between}")).collect::<String>();
    for write in ["FLUSHALL".to_owned(), format!("DEL{}", keys(""))] {
        assert!(one.run(&format!("MSET{}", keys(" value")), 1).1.is_some());
        assert_eq!(one.table.len(), MANY);
        assert!(one.run(&write, 2).1.is_some());
        assert!(one.table.is_empty());
    }
}

/// Each change of a part puts the whole string.
#[test]
fn many_fields_of_a_string_are_one_change() {
    let mut replica = Replica { origin: 1, ..Replica::default() };
    replica.run("SET k abcdefghijklmnop", 1);
    let (_, merge) = replica.run("BITFIELD k SET u8 0 65 SET u8 64 66 SET u8 136 67", 2);
    assert_eq!(merge.expect("it changes something").changes.len(), 1);
    assert_eq!(replica.ask("GET k", 3), "AbcdefghBjklmnop\0C");
}
