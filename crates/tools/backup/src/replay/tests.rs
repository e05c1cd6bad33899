//! Compares the sorted replay with the one in memory, on random streams.

use bytes::BytesMut;
use consort_cluster::catalogue::{self, Catalogue};
use consort_cluster::model::export::LogPosition;
use consort_cluster::model::policy::{Keyspace, Policy};
use consort_cluster::model::replica_set::{Conflict, Counters, MultiPrimary, Replicas};
use consort_cluster::model::tap::Mark;
use consort_data::crdt::{CrdtKind, CrdtMutation, Dot, HybridTime, MergedTable, VersionVector};
use consort_data::database::stored_slice;
use consort_data::mutation::KeyList;
use consort_data::slot::key_slot;
use consort_data::{
    Command, Cursor, Item, MutationBuilder, Operation, Stamp, Table, View, prepare, prepare_merged,
};
use consort_types::Random;

use super::*;

const POSITION: LogPosition = LogPosition { term: 1, index: 1 };
/// `@` is a key, `$` a value of any length, and `#` a number that is also a time near that of the cuts.
const WRITES: [&str; 14] = [
    "SET @ $",
    "SET @ $ PXAT #",
    "APPEND @ $",
    "SETRANGE @ # $",
    "INCRBY @ #",
    "DEL @",
    "PEXPIREAT @ #",
    "HSET @ a $ b $ # $",
    "HSETEX @ PXAT # FIELDS 2 a $ # $",
    "RPUSH @ $ $ $",
    "LPOP @",
    "SADD @ $ #",
    "ZADD @ # $ # $",
    "XADD @ * f $",
];

/// Some ordered groups and a merged one, and the records of their backup.
struct Cluster {
    random: Random,
    ordered: Vec<Table>,
    merged: MergedTable,
    records: Vec<Record>,
}

fn merged_group() -> PartitionId {
    PartitionId::of_keyspace(1, 0)
}

impl Cluster {
    fn new(seed: u64) -> Cluster {
        let (conflict, replicas) = (Conflict::Siblings, Replicas::Count(3));
        let options = MultiPrimary { conflict, replicas, counters: Counters::Sum, groups: 0 };
        let keyspace = Keyspace { policy: Policy::MultiPrimary { number: 1, options }, created_epoch: 2 };
        let mut catalogue = Catalogue::default();
        catalogue.keyspaces.extend([("".into(), Keyspace::default()), ("m:".into(), keyspace)]);
        let all = catalogue::Record::all(&catalogue).into_iter();
        let all = all.filter_map(|record| Some((record.key(), record.value(&catalogue)?)));
        let (ordered, records) = (vec![Table::new()], vec![Record::Catalogue(all.collect())]);
        let mut cluster = Cluster { random: Random::new(seed), ordered, merged: MergedTable::new(), records };
        cluster.copy(0);
        cluster.copy_merged();
        cluster
    }

    fn copy(&mut self, number: usize) {
        let (group, mut next) = (PartitionId(number as u32), Some(Cursor::default()));
        self.records.push(Record::Begin { group, is_merged: false, position: POSITION });
        while let (Some(cursor), mut out) = (next, BytesMut::new()) {
            next = self.ordered[number].slice(&cursor, 1024, &mut out);
            self.records.push(Record::Slice { group, table: 0, bytes: out.freeze() });
            self.write();
        }
    }

    fn copy_merged(&mut self) {
        let group = merged_group();
        self.merged.record_changes(true);
        self.records.push(Record::Begin { group, is_merged: true, position: POSITION });
        for kind in CrdtKind::ALL {
            let mut next = Some(Cursor::default());
            while let (Some(cursor), mut out) = (next, BytesMut::new()) {
                next = self.merged.slice_in_parts(kind, &cursor, 1024, &mut out);
                self.records.push(Record::Slice { group, table: kind as u8, bytes: out.freeze() });
            }
        }
    }

    fn key(&mut self, prefix: &str) -> Bytes {
        let name = format!("{prefix}{}", self.random.below(6));
        stored_slice(self.random.below(2) as u16, name.as_bytes()).to_vec().into()
    }

    fn owner(&self, key: &[u8]) -> usize {
        self.ordered
            .iter()
            .position(|table| (table.slots().0..=table.slots().1).contains(&key_slot(key)))
            .unwrap()
    }

    fn command(&mut self, prefix: &str) -> Vec<Bytes> {
        let line = WRITES[self.random.below(WRITES.len() as u64) as usize];
        let word = |word: &'static str| match (word, 1 + self.random.below(99)) {
            ("@", _) => self.key(prefix),
            ("#", number) => number.to_string().into(),
            ("$", number) => format!("{number}-").repeat(if number % 4 == 0 { 1500 } else { 1 }).into(),
            _ => word.into(),
        };
        line.split(' ').map(word).collect()
    }

    fn record(&mut self, group: PartitionId, changes: Vec<Bytes>) {
        self.records.push(Record::Changes { group, after: POSITION, position: POSITION, changes });
    }

    fn apply<'a>(&mut self, number: usize, operations: impl IntoIterator<Item = Operation<'a>>) {
        let mutation = MutationBuilder::from_iter(operations).finish().unwrap();
        self.ordered[number].apply(&mutation).unwrap();
        self.record(PartitionId(number as u32), vec![mutation.0]);
    }

    fn write(&mut self) {
        // The merged keyspace hides keys with its prefix.
        let prefix = if self.random.below(20) == 0 { "m:" } else { "k" };
        let words = self.command(prefix);
        let (command, number) = (Command::lookup(&words[0]).unwrap(), self.owner(&words[1]));
        let prepared =
            prepare(command, &words, &View::new(&self.ordered[number], None, 0), &Stamp::default());
        if let Some(mutation) = prepared.mutation {
            self.apply(number, mutation.operations().flatten());
        }
    }

    fn write_merged(&mut self) {
        let (words, counter) = (self.command("m:"), self.records.len() as u64);
        let (command, dot) = (Command::lookup(&words[0]).unwrap(), Dot { origin: 1, counter });
        let changes = prepare_merged(command, &words, &self.merged, dot, &Stamp::default()).changes;
        let time = HybridTime { ms: counter, logical: 0 };
        self.merged.apply(&CrdtMutation { dot, time, vector: VersionVector::default(), changes });
        let changes = self.merged.take_changes();
        self.record(merged_group(), changes);
    }

    fn step(&mut self) {
        let (key, from) = (&self.key("k")[..], &self.key("k")[..]);
        let number = self.owner(key);
        let source =
            self.ordered[number].get(from).filter(|_| key != from).map(|entry| Item::from_entry(&entry));
        match (self.random.below(100), source) {
            (0, _) => self.apply(number, [Operation::Flush]),
            (choice @ 1..=2, _) => {
                self.apply(number, [Operation::FlushDatabase { database: choice as u16 - 1 }])
            }
            (choice @ 98.., _) => {
                let (database, spared) =
                    (if choice == 98 { 0 } else { u16::MAX }, KeyList::encode([key, from]));
                self.apply(number, [Operation::FlushExcept { database, spared: KeyList(&spared) }])
            }
            (3, _) => self.copy(number),
            (4, _) => self.copy_merged(),
            (5, _) if key_slot(key) > self.ordered[number].slots().0 => {
                let child = self.ordered[number].split_off(key_slot(key));
                self.ordered.push(child);
                self.copy(self.ordered.len() - 1);
            }
            (6..15, _) => self.cut(),
            (15..35, _) => self.write_merged(),
            (35..60, Some(_)) => {
                self.apply(number, [Operation::Rename { key, from }, Operation::Delete { key: from }])
            }
            (60..70, Some(item)) => self.apply(number, [crate::dataset::packed(&item).operation(key, None)]),
            _ => self.write(),
        }
    }

    fn cut(&mut self) {
        let (began_ms, time_ms) = (29, 30);
        let mark = |digest, slots| {
            let (vector, missing) = Default::default();
            Mark { position: POSITION, digest, slots, began_ms, time_ms, ahead_ms: 10, vector, missing }
        };
        let ordered = self.ordered.iter().map(|table| mark(table.digest(), table.slots()));
        let merged = (merged_group(), mark(self.merged.digest(), (0, SLOTS - 1)));
        let groups = (0..).map(PartitionId).zip(ordered).chain([merged]).collect();
        self.records.push(Record::Cut(Cut { began_ms, time_ms, groups, missing: Vec::new() }));
    }
}

fn stream(seed: u64, steps: usize) -> Vec<Record> {
    let mut cluster = Cluster::new(seed);
    (0..steps).for_each(|_| cluster.step());
    cluster.cut();
    cluster.records
}

/// The keys with digests of their entries, which ignore only the order of a hash's fields.
fn describe(items: impl Iterator<Item = Item>) -> Vec<(Bytes, Digest)> {
    let describe = |item: Item| {
        let operation = crate::dataset::packed(&item).operation(&item.key, item.expire_at_ms);
        let mut table = Table::new();
        table.apply(&MutationBuilder::from_iter([operation]).finish().unwrap()).unwrap();
        (item.key, table.digest())
    };
    let mut all: Vec<_> = items.map(describe).collect();
    all.sort();
    all
}

fn in_memory(records: &[Record]) -> Option<Vec<(Bytes, Digest)>> {
    let mut replay = Replay::new();
    records.iter().try_for_each(|record| replay.apply(&record.encode())).ok()?;
    replay.items().ok().map(describe)
}

fn sorted(records: &[Record]) -> Result<Vec<(Bytes, Digest)>, Error> {
    let mut replay = SortedReplay::default();
    records.iter().try_for_each(|record| replay.apply(&record.encode()))?;
    Ok(describe(replay.into_dataset()?.items().map(Result::unwrap)))
}

#[test]
fn both_replays_give_the_same_keys() {
    for seed in 0..40 {
        let records = stream(seed, 8 * seed as usize);
        assert_eq!(sorted(&records).unwrap(), in_memory(&records).unwrap(), "seed {seed}");
    }
}

#[test]
fn a_wrong_digest_at_any_cut_is_found() {
    let records = stream(1, 100);
    for at in 0..records.len() {
        let mut records = records.clone();
        let Record::Cut(Cut { groups, .. }) = &mut records[at] else { continue };
        let group = at % groups.len();
        groups[group].1.digest ^= 1 << (at % 64);
        assert!(matches!(sorted(&records), Err(Error::Invalid(reason)) if reason.contains("digest")), "{at}");
    }
}

#[test]
fn a_missing_record_is_found_unless_it_has_no_effect() {
    let (records, mut refused) = (stream(2, 60), 0);
    for at in 0..records.len() {
        let rest = [&records[..at], &records[at + 1..]].concat();
        let expected = in_memory(&rest);
        refused += usize::from(expected.is_none());
        assert_eq!(sorted(&rest).ok(), expected, "{at}");
    }
    assert!(refused > 20, "{refused}");
}

#[test]
fn changes_are_decoded_without_a_copy() {
    let (group, changes) = (PartitionId(0), vec!["change".into()]);
    let encoded = Record::Changes { group, after: POSITION, position: POSITION, changes }.encode();
    let Ok(Record::Changes { changes, .. }) = Record::decode_shared(&encoded) else { panic!() };
    assert!(changes == ["change"] && encoded.as_ptr_range().contains(&changes[0].as_ptr()));
}
