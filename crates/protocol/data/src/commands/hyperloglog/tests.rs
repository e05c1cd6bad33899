//! Tests of the HyperLogLog commands, including merged keyspaces.

use super::*;
use crate::crdt::{CrdtMutation, Dot, HybridTime, MergedTable};
use crate::{Command, Pending, Stamp, Table, View, answer, prepare, prepare_merged};

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
}

#[test]
fn dense_sketch_is_updated_in_place() {
    let (mut table, pending) = (Table::new(), Pending::default());
    let mut run = |line: &str| {
        let (arguments, view) = (words(line), View::new(&table, Some(&pending), 0));
        let command = Command::lookup(&arguments[0]).expect("a command");
        let prepared = prepare(command, &arguments, &view, &Stamp::default());
        let bytes = prepared.mutation.as_ref().map_or(0, |mutation| mutation.0.len());
        prepared.mutation.iter().for_each(|mutation| table.apply(mutation).expect("well formed"));
        (prepared.reply, bytes)
    };
    let many: String = (0..4000).map(|number| format!(" {number}")).collect();
    assert_eq!(run(&format!("PFADD k{many}")).0, Value::Integer(1));
    let (mut changes, before) = (0, run("PFCOUNT k").0);
    for number in 4000..4100 {
        let (reply, bytes) = run(&format!("PFADD k {number}"));
        assert!(bytes < 20, "{bytes} bytes for an element");
        changes += i32::from(reply == Value::Integer(1));
    }
    let (Value::Integer(before), Value::Integer(after)) = (before, run("PFCOUNT k").0) else {
        panic!("counts")
    };
    assert!(changes > 50 && (50..200).contains(&(after - before)), "{before}, {after}");
    assert_eq!(run("PFMERGE other k k"), run("PFMERGE other k"));
}

struct Replica {
    origin: u64,
    table: MergedTable,
    seen: [u64; 2],
}

impl Replica {
    fn run(&mut self, line: &str) -> (Value, Option<CrdtMutation>) {
        let arguments = words(line);
        let command = Command::lookup(&arguments[0]).expect("a command");
        let counter = self.seen[self.origin as usize - 1] + 1;
        let dot = Dot { origin: self.origin, counter };
        if command.is_read() {
            return (answer(command, &arguments, &View::from_merged(&self.table, dot, 0), 0).reply, None);
        }
        let prepared = prepare_merged(command, &arguments, &self.table, dot, &Stamp::default());
        let vector =
            [(1, self.seen[0]), (2, self.seen[1])].into_iter().filter(|(_, seen)| *seen > 0).collect();
        let mutation = CrdtMutation {
            dot,
            time: HybridTime { ms: counter, logical: 0 },
            vector,
            changes: prepared.changes,
        };
        self.apply(&mutation);
        (prepared.reply, Some(mutation))
    }

    fn apply(&mut self, mutation: &CrdtMutation) {
        self.table.apply(mutation);
        self.seen[mutation.dot.origin as usize - 1] = mutation.dot.counter;
    }
}

#[test]
fn concurrent_additions_are_all_counted() {
    let replica = |origin| Replica { origin, table: MergedTable::new(), seen: [0, 0] };
    let (mut one, mut other) = (replica(1), replica(2));
    // A copy is written whole, so these become siblings. `crdt::patch` tests the additions to one version.
    let (one_source, other_source) = (one.run("PFADD x a b").1, other.run("PFADD y b c").1);
    one.apply(&other_source.expect("a change"));
    other.apply(&one_source.expect("a change"));
    let (_, first) = one.run("COPY x k");
    let (_, second) = other.run("COPY y k");
    one.apply(&second.expect("a change"));
    other.apply(&first.expect("a change"));
    for replica in [&mut one, &mut other] {
        assert_eq!(replica.table.conflicts().iter().count(), 0, "nothing was lost");
        assert_eq!(replica.run("PFCOUNT k").0, Value::Integer(3));
        assert_eq!(replica.run("PFADD k a b c").0, Value::Integer(0), "all are already counted");
    }
    let (reply, copy) = one.run("COPY k copy");
    assert_eq!(reply, Value::Integer(1));
    other.apply(&copy.expect("a change"));
    assert_eq!(other.run("PFCOUNT copy").0, Value::Integer(3), "the copy includes both siblings");
    let (reply, third) = other.run("PFADD k d");
    assert_eq!(reply, Value::Integer(1));
    one.apply(&third.expect("a change"));
    assert_eq!(other.run("PFCOUNT k").0, Value::Integer(4));
    assert_eq!(
        other.table.element(b"k", crate::crdt::CrdtKind::String, b"").versions().len(),
        1,
        "the siblings were merged"
    );
    assert_eq!(other.table.digest(), one.table.digest());
}
