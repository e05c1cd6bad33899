//! What commands cost where writes are under way: at how many elements they look, and how much they write.

use consort_resp::Value;

use super::{Store, arguments};
use crate::collection::looked_at;
use crate::mutation::Operation;
use crate::view::*;
use crate::{Command, Stamp, prepare};

const MANY: usize = 20_000;

/// A store with a long sorted set, list and set.
fn store() -> Store {
    let mut store = Store::new();
    let of_all = |element: &dyn Fn(usize) -> String| (0..MANY).map(element).collect::<String>();
    store.run(&format!("ZADD lb{}", of_all(&|number| format!(" {number} m{number}"))));
    store.run(&format!("RPUSH l{}", of_all(&|number| format!(" {number}"))));
    store.run(&format!("SADD s{}", of_all(&|number| format!(" {number}"))));
    store
}

#[test]
fn a_transaction_that_wrote_to_a_long_collection_finds_ranks_without_counting() {
    let mut store = store();
    for commands in [
        ["ZINCRBY lb 1 m10000", "ZREVRANK lb m10000"],
        ["ZINCRBY lb 1 m10000", "ZCOUNT lb 5000 +inf"],
        ["ZINCRBY lb 1 m10000", "ZRANGEBYSCORE lb 19990 +inf"],
        ["ZINCRBY lb 1 m10000", "ZREVRANGE lb 10000 10010"],
        ["RPUSH l x", "LRANGE l -10 -1"],
        ["RPUSH l x", "LINDEX l 10000"],
    ] {
        let count = looked_at::by(|| drop(store.execute(&commands, &[])));
        assert!(count < MANY / 10, "{commands:?} looks at {count} elements");
    }
}

#[test]
fn elements_are_drawn_and_taken_without_going_through_those_that_are_gone() {
    let store = store();
    for command in ["SPOP s 100", "ZREMRANGEBYRANK lb 0 99", "LTRIM l 0 -101"] {
        let mut pending = Pending::default();
        let arguments = arguments(command);
        let row = Command::lookup(&arguments[0]).expect("a command");
        let count = looked_at::by(|| {
            for position in 1..=(MANY / 200) as u64 {
                let view = View::new(&store.table, Some(&pending), store.now_ms);
                let stamp = Stamp { seed: position, ..Stamp::default() };
                let mutation = prepare(row, &arguments, &view, &stamp).mutation.expect("it takes some");
                pending.record(position, &mutation);
            }
        });
        // For each of them a part of a run.
        assert!(count < MANY * 100, "{command} looks at {count} elements");
    }
}

#[test]
fn a_long_stream_is_written_and_read_at_its_end_whatever_is_under_way() {
    const UNDER_WAY: u64 = 5000;
    let mut store = Store::new();
    for id in 1..=MANY {
        store.run(&format!("XADD x {id} f v"));
    }
    store.run(&format!("XGROUP CREATE x g {}", MANY - 1));
    let mut pending = Pending::default();
    let count = looked_at::by(|| {
        for position in 1..=UNDER_WAY {
            let arguments = match position % 3 {
                0 => arguments("XREADGROUP GROUP g c COUNT 1 STREAMS x >"),
                1 => arguments(&format!("XADD x MAXLEN 20000 {} f v", MANY as u64 + position)),
                _ => arguments(&format!("XACK x g {}", MANY as u64 + position - 5)),
            };
            let row = Command::lookup(&arguments[0]).expect("a command");
            let view = View::new(&store.table, Some(&pending), store.now_ms);
            if let Some(mutation) = prepare(row, &arguments, &view, &Stamp::default()).mutation {
                pending.record(position, &mutation);
            }
        }
    });
    // For each of them parts of some runs.
    assert!(count < UNDER_WAY as usize * 500, "it looks at {count} elements");
}

#[test]
fn what_stays_is_set_where_more_goes() {
    let mut store = store();
    for key in ["lb", "l", "s"] {
        store.run(&format!("PEXPIREAT {key} 9000000"));
    }
    for (command, left) in [
        ("ZREMRANGEBYSCORE lb -inf 19989", "ZCARD lb"),
        ("ZREMRANGEBYRANK lb 10 -1", "ZCARD lb"),
        ("ZPOPMAX lb 19990", "ZCARD lb"),
        ("LTRIM l 100 109", "LLEN l"),
        ("LPOP l 19990", "LLEN l"),
        ("SPOP s 19990", "SCARD s"),
    ] {
        let mutation = store.prepare(command).mutation.expect("it takes some");
        let operations: Vec<_> = mutation.operations().collect();
        let is_whole =
            matches!(operations[..], [Ok(Operation::SetCollection { expire_at_ms: Some(9_000_000), .. })]);
        assert!(is_whole && mutation.0.len() < 500, "{command}: {} operations", operations.len());
        let mut after = Store::new();
        after.table.apply(&mutation).expect("well formed");
        assert_eq!(after.run(left), consort_resp::Value::Integer(10), "{command}");
    }
    // To name one that goes takes less than what stays.
    store.run(&format!("RPUSH heavy a b {}", "x".repeat(1000)));
    let mutation = store.prepare("LTRIM heavy -1 -1").mutation.expect("it takes some");
    assert!(mutation.0.len() < 100, "{} bytes", mutation.0.len());
}

#[test]
fn all_that_is_there_is_drawn_as_often() {
    let mut store = Store::new();
    store.run(&format!("SADD s{}", (0..2000).map(|number| format!(" {number}")).collect::<String>()));
    let mut pending = Pending::default();
    // Of what is there a part is under way, and of what is applied most is gone.
    let removals = (100..2000).step_by(50).map(|first| {
        let gone: String = (first..first + 50).map(|number| format!(" {number}")).collect();
        format!("SREM s{gone}")
    });
    for (position, words) in (1..).zip(std::iter::once("SADD s a b c d e f g h".to_owned()).chain(removals)) {
        let arguments = arguments(&words);
        let row = Command::lookup(&arguments[0]).expect("a command");
        let view = View::new(&store.table, Some(&pending), store.now_ms);
        let mutation = prepare(row, &arguments, &view, &Stamp::default()).mutation.expect("a change");
        pending.record(position, &mutation);
    }
    let view = View::new(&store.table, Some(&pending), store.now_ms);
    let Some(Found::Collection(found)) = view.find(None, b"s") else { panic!("it is there") };
    assert_eq!(found.len(), 108);
    let mut counts = std::collections::BTreeMap::new();
    let lots = Lots::of(&found);
    for number in 0..108_000u64 {
        let chance = xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes());
        *counts.entry(lots.draw(chance).expect("there are some").name).or_insert(0) += 1;
    }
    assert_eq!(counts.len(), 108);
    assert!(counts.values().all(|count| (800..1200).contains(count)), "{counts:?}");
}

#[test]
fn no_integer_is_written_beyond_the_longest_string() {
    let store = Store::new();
    for (command, is_possible) in [
        ("BITFIELD k SET u8 4294967288 1", true),
        ("BITFIELD k SET u8 4294967289 1", false),
        ("BITFIELD k INCRBY u1 4294967295 1", true),
        ("BITFIELD k INCRBY u2 #2147483647 1", true),
        ("BITFIELD k INCRBY u2 4294967295 1", false),
        ("BITFIELD k GET u8 4294967295", true),
    ] {
        let prepared = store.prepare(command);
        assert_eq!(!prepared.reply.is_error(), is_possible, "{command}: {:?}", prepared.reply);
        assert!(prepared.mutation.iter().all(|mutation| mutation.check().is_ok()), "{command}");
    }
}

#[test]
fn a_long_key_is_not_put_together_for_each_of_many_elements() {
    let mut store = Store::new();
    let elements: String = (0..5000).map(|number| format!(" {number}")).collect();
    let words = format!("SADD {}{elements}", "k".repeat(crate::context::MOST_BYTES / 100));
    assert!(matches!(store.run(&words), Value::Error(text) if text.contains("would change more than")));
    assert_eq!(store.table.len(), 0);
}

/// It used to take as much memory as all of them together.
#[test]
fn strings_are_joined_bit_by_bit_whatever_is_under_way() {
    let mut store = Store::new();
    store.run("SET a abcdef");
    store.run("SET b ABC");
    for (operation, expected) in [("AND", "\0\0\0\0\0\0"), ("OR", "abcdef"), ("XOR", "   def")] {
        assert_eq!(store.run(&format!("BITOP {operation} c a b none")), Value::Integer(6));
        assert_eq!(store.run("GET c"), Value::bulk(expected.to_owned()), "{operation}");
    }
}
