//! Compares renames that move their value with those that copy it, over pending writes, undo and replay.

use std::sync::Arc;

use bytes::Bytes;
use consort_data::database::Selection;
use consort_data::events::NotificationFilter;
use consort_data::table::AccountingRules;
use consort_data::{Command, Eviction, Mutation, Pending, Prepared, Stamp, Table, View};
use proptest::collection::vec;
use proptest::prelude::*;

/// `K` and `L` stand for keys, `N` for a small number, and `LONG` for a value that is stored out of line.
const COMMANDS: &str = "RENAME K L, RENAME K L, RENAME K L, RENAME L K, RENAME L K, RENAMENX K L, MOVE K 1, MOVE K 0, \
    SET K N, APPEND K LONG, SETRANGE K N x, GET K, RPUSH K N LONG, LPOP K, LRANGE K 0 -1, ZADD K N N 1 LONG, \
    ZPOPMIN K, ZCARD K, HSET K N N long LONG, HPEXPIRE K 9 FIELDS 1 N, HLEN K, XADD K * N LONG, XLEN K, \
    PEXPIRE K 20, PTTL K, DEL K, FLUSHDB";

type Call = (&'static Command, Vec<Bytes>);

fn parse(database: u16, words: impl Iterator<Item = String>) -> Call {
    let mut arguments: Vec<Bytes> = words.map(Bytes::from).collect();
    let command = Command::lookup(&arguments[0]).expect("a command");
    Selection { database, count: 2, aliases: Vec::new() }.qualify(command, &mut arguments);
    (command, arguments)
}

fn call() -> impl Strategy<Value = Call> {
    let lines = proptest::sample::select(COMMANDS.split(", ").collect::<Vec<_>>());
    (lines, 0..5u16, [0..3usize, 0..3, 0..3]).prop_map(|(line, database, [one, other, number])| {
        // The last key is so long that small values move out of line with it.
        let key = |index: usize| ["a".into(), "b".into(), "c".repeat(1100)][index].clone();
        let words = line.split(' ').map(|word| match word {
            "K" => key(one),
            "L" => key(other),
            "N" => number.to_string(),
            "LONG" => "x".repeat(5000),
            word => word.into(),
        });
        parse(database / 4, words)
    })
}

fn prepare(calls: &[Call], view: &View<'_>) -> Prepared {
    let notify = NotificationFilter::parse("KEAn").expect("valid flags");
    let stamp = Stamp { time_ms: view.now_ms, notify, ..Stamp::default() };
    match calls {
        [(command, arguments)] => consort_data::prepare(command, arguments, view, &stamp),
        _ => consort_data::prepare_transaction(calls, &[], view, &stamp),
    }
}

fn accounted_table() -> Table {
    let rules: AccountingRules = ["", "b"].map(|prefix| (prefix.into(), Some(Eviction::VolatileLru))).into();
    let mut table = Table::new();
    table.set_accounting(&Arc::new(rules), 0, 1);
    table.scan_usage(&mut 1);
    table
}

fn summary(table: &Table) -> String {
    let usage: Vec<_> = table.usage().collect();
    format!("{:?}", (table.digest(), table.bytes(), table.next_expiry_ms(), table.counts_in(1), usage))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn moving_equals_copying(steps in vec((vec(call(), 1..4), 0..12usize), 1..80)) {
        let (mut moved, mut copied, mut pending) = (accounted_table(), accounted_table(), Pending::default());
        let (mut log, mut states, mut inverses) = (Vec::<Mutation>::new(), vec![summary(&copied)], Vec::new());
        for (now_ms, (calls, lag)) in (1..).zip(steps) {
            let mut view = View::new(&moved, Some(&pending), now_ms);
            view.min_rename_bytes = 0;
            let (actual, expected) = (prepare(&calls, &view), prepare(&calls, &View::new(&copied, None, now_ms)));
            prop_assert_eq!((actual.reply, actual.events), (expected.reply, expected.events));
            expected.mutation.iter().for_each(|mutation| copied.apply(mutation).unwrap());
            if let Some(mutation) = actual.mutation {
                pending.record(log.len() as u64 + 1, &mutation);
                log.push(mutation);
                states.push(summary(&copied));
            }
            while inverses.len() + lag < log.len() {
                inverses.push(moved.apply_reversibly(&log[inverses.len()], None).unwrap());
                pending.applied(inverses.len() as u64);
                prop_assert_eq!(&summary(&moved), &states[inverses.len()]);
            }
        }
        while let Some(inverse) = inverses.pop() {
            moved.undo(inverse);
            prop_assert_eq!(&summary(&moved), &states[inverses.len()]);
        }
        moved.apply_all(log.iter().map(|mutation| &mutation.0[..]), 0).unwrap();
        prop_assert_eq!(moved.digest(), copied.digest());
    }
}

#[test]
fn repeated_renames_never_copy_the_value() {
    let lines = std::iter::once("SETRANGE a 9999 x").chain(["RENAME a b", "RENAME b a"].repeat(100));
    let calls: Vec<_> = lines.map(|line| parse(0, line.split(' ').map(String::from))).collect();
    let table = Table::new();
    let mut view = View::new(&table, None, 0);
    view.min_rename_bytes = 0;
    let mutation = prepare(&calls, &view).mutation.expect("a write");
    assert!(mutation.0.len() < 2000, "{} bytes", mutation.0.len());
}
