//! The stored format and its replay. The simulator (`--focus backups`) tests the protocol.

use bytes::{Bytes, BytesMut};
use consort_data::crdt::{CrdtKind, CrdtMutation, Dot, HybridTime, MergedTable, VersionVector};
use consort_data::prepare::merged::{Options, Prepared};
use consort_data::slot::SLOTS;
use consort_data::{Command, Cursor, Digest, Kind, Stamp, Table, View};
use consort_types::{NodeId, PartitionId};

use super::*;
use crate::catalogue::Catalogue;
use crate::model::export::LogPosition;
use crate::model::policy::{Keyspace, Policy};
use crate::model::replica_set::{Conflict, Counters, MultiPrimary, Replicas};
use crate::model::tap::Mark;

const ORDERED: PartitionId = PartitionId(0);
const MERGED: PartitionId = PartitionId(1 << 16);
const NOW_MS: u64 = 1000;

fn parse(text: &str) -> (&'static Command, Vec<Bytes>) {
    let arguments: Vec<Bytes> = text.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
    (Command::lookup(&arguments[0]).expect("a command"), arguments)
}

fn at(index: u64) -> LogPosition {
    LogPosition { term: 1, index }
}

/// An ordered and a merged group, and the stream that copies them.
#[derive(Default)]
struct Source {
    ordered: Table,
    merged: MergedTable,
    vector: VersionVector,
    indexes: [u64; 2],
    records: Vec<Record>,
}

impl Source {
    fn begin(&mut self) {
        self.records.clear();
        self.merged.record_changes(true);
        for (group, index) in [ORDERED, MERGED].into_iter().zip(self.indexes) {
            self.records.push(Record::Begin { group, is_merged: group == MERGED, position: at(index) });
        }
    }

    fn push_changes(&mut self, group: PartitionId, changes: Vec<Bytes>) {
        let index = &mut self.indexes[usize::from(group == MERGED)];
        *index += 1;
        self.records.push(Record::Changes { group, after: at(*index - 1), position: at(*index), changes });
    }

    fn write(&mut self, text: &str) {
        let (command, arguments) = parse(text);
        let stamp = Stamp { time_ms: 500, ..Stamp::default() };
        let prepared =
            consort_data::prepare(command, &arguments, &View::new(&self.ordered, None, 500), &stamp);
        if let Some(mutation) = prepared.mutation {
            self.ordered.apply(&mutation).expect("a valid mutation");
            self.push_changes(ORDERED, vec![mutation.0]);
        }
    }

    /// With `is_blind`, the writer has seen no other write.
    fn merge(&mut self, origin: u64, is_blind: bool, text: &str) {
        let (command, arguments) = parse(text);
        let (dot, empty) = (Dot { origin, counter: self.vector.get(origin) + 1 }, MergedTable::new());
        let (seen, vector) =
            if is_blind { (&empty, VersionVector::new()) } else { (&self.merged, self.vector.clone()) };
        let stamp = Stamp { time_ms: 500, ..Stamp::default() };
        let view = View::from_merged(seen, dot, 500);
        let prepared = consort_data::prepare(command, &arguments, &view, &stamp);
        drop(view);
        let changes = Prepared::with_options(prepared, Options::default(), seen, dot, 500).changes;
        let time = HybridTime { ms: 500, logical: self.indexes[1] as u32 };
        self.merged.apply(&CrdtMutation { dot, time, vector, changes });
        self.vector.raise(origin, dot.counter);
        let changes = self.merged.take_changes();
        self.push_changes(MERGED, changes);
    }

    /// Calls `between` after each slice that is not the last of its table.
    fn copy(&mut self, mut between: impl FnMut(&mut Source)) {
        for kind in [None].into_iter().chain(CrdtKind::ALL.map(Some)) {
            let mut next = Some(Cursor::default());
            while let Some(from) = next {
                let mut out = BytesMut::new();
                next = match kind {
                    None => self.ordered.slice(&from, 1024, &mut out),
                    Some(kind) => self.merged.slice_in_parts(kind, &from, 1024, &mut out),
                };
                assert!(out.len() < 8 << 10, "a slice of {} bytes", out.len());
                let (group, table) = kind.map_or((ORDERED, 0), |kind| (MERGED, kind as u8));
                self.records.extend((!out.is_empty()).then(|| Record::Slice {
                    group,
                    table,
                    bytes: out.freeze(),
                }));
                if next.is_some() {
                    between(self);
                }
            }
        }
    }

    fn cut(&mut self) -> Vec<Bytes> {
        let mut catalogue = Catalogue { keyspaces_numbered: 1, ..Catalogue::default() };
        let options = MultiPrimary {
            conflict: Conflict::Lww,
            replicas: Replicas::Count(3),
            counters: Counters::Bounded,
            groups: 0,
        };
        let policy = Policy::MultiPrimary { number: 1, options };
        catalogue.keyspaces.insert(Bytes::new(), Keyspace::default());
        catalogue.keyspaces.insert("m:".into(), Keyspace { policy, created_epoch: 2 });
        catalogue.users.insert("ann".into(), "on ~*".into());
        catalogue.libraries.insert("lib".into(), "code".into());
        catalogue.passwords.insert(NodeId(1), [7; 32]);
        catalogue.parameters.set("requirepass", "nopass");
        self.records.push(Record::from_catalogue(&catalogue));
        let mark = |index: u64, digest: Digest| Mark {
            position: at(index),
            digest,
            slots: (0, SLOTS - 1),
            began_ms: NOW_MS - 1,
            time_ms: NOW_MS,
            ahead_ms: 0,
            vector: Vec::new(),
            missing: Vec::new(),
        };
        let vector = self.vector.iter().map(|dot| (dot.origin, dot.counter)).collect();
        let merged = Mark { vector, missing: vec![NodeId(3)], ..mark(self.indexes[1], self.merged.digest()) };
        let groups = vec![(ORDERED, mark(self.indexes[0], self.ordered.digest())), (MERGED, merged)];
        self.records.push(Record::Cut(Cut {
            began_ms: NOW_MS - 1,
            time_ms: NOW_MS,
            groups,
            missing: vec!["n3".into()],
        }));
        self.records.iter().map(Record::encode).collect()
    }
}

fn replay(records: &[Bytes]) -> Result<(Replay, Vec<Item>), ReplayError> {
    let mut replay = Replay::new();
    records.iter().try_for_each(|record| replay.apply(record))?;
    let mut items: Vec<Item> = replay.items()?.collect();
    items.sort_by(|one, other| one.key.cmp(&other.key));
    Ok((replay, items))
}

fn sample() -> Vec<Bytes> {
    let mut source = Source::default();
    ["SET a 1", "SET gone 1 PXAT 900", "SET m:hidden 1", "XADD s 1-1 f v"]
        .iter()
        .for_each(|text| source.write(text));
    ["SET m:s old", "INCRBY m:n 2", "ZADD m:z 1 x"].iter().for_each(|text| source.merge(1, false, text));
    source.begin();
    source.copy(|_| ());
    ["SET a 2 PXAT 5000", "SADD b x"].iter().for_each(|text| source.write(text));
    source.merge(2, true, "SET m:s new");
    source.merge(3, true, "INCRBY m:n 3");
    ["SADD m:b x", "ZINCRBY m:z 1 x", "PEXPIREAT m:b 7000"]
        .iter()
        .for_each(|text| source.merge(1, false, text));
    source.cut()
}

/// The records of [`sample`] in hexadecimal, one per line, as the first release with backups wrote them. They
/// must stay readable.
const VERSION_1: &str = include_str!("version_1.hex");

fn pinned() -> Vec<Bytes> {
    let byte = |digits: &[u8]| u8::from_str_radix(std::str::from_utf8(digits).unwrap(), 16).unwrap();
    VERSION_1.lines().map(|line| line.as_bytes().chunks(2).map(byte).collect()).collect()
}

#[test]
fn version_1_is_written() {
    let hex = |record: &Bytes| record.iter().map(|byte| format!("{byte:02x}")).collect::<String>() + "\n";
    let (written, expected) =
        (String::from_iter(sample().iter().map(hex)), include_str!("cluster_version_4.hex"));
    assert!(written == expected, "a format change needs a new version; the records are now:\n{written}");
    assert_eq!(replay(&sample()).unwrap().1, replay(&pinned()).unwrap().1);
}

#[test]
fn version_1_is_read() {
    let (replay, items) = replay(&pinned()).expect("a whole backup");
    let found: Vec<_> =
        items.iter().map(|item| (&item.key[..], item.value.clone(), item.expire_at_ms)).collect();
    let string = |text: &'static str| ItemValue::String(text.into());
    let set = ItemValue::Collection(Kind::Set, "\x01x\0".into());
    let scores = ItemValue::Collection(Kind::SortedSet, Bytes::from_static(b"\x01x\x08\xc0\0\0\0\0\0\0\0"));
    let expected: [(&[u8], _, _); 6] = [
        (b"a", string("2"), Some(5000)),
        (b"b", set.clone(), None),
        (b"m:b", set, Some(7000)),
        (b"m:n", string("5"), None),
        (b"m:s", string("new"), None),
        (b"m:z", scores, None),
    ];
    assert_eq!(found[..6], expected);
    assert!(matches!(found[6..], [(b"s", ItemValue::Collection(Kind::Stream, _), None)]), "{found:?}");
    let metadata = replay.metadata();
    assert_eq!(metadata.keyspaces[&b"m:"[..]].policy.number(), 1);
    assert_eq!(
        (&metadata.users.get(b"ann").unwrap()[..], &metadata.libraries[&b"lib"[..]][..]),
        (&b"on ~*"[..], &b"code"[..])
    );
    assert!(metadata.passwords.is_empty(), "the nodes' passwords are not backed up");
    assert!(metadata.parameters.values.is_empty());
    assert_eq!(
        replay.cut().map(|cut| (cut.time_ms, &cut.missing[..])),
        Some((NOW_MS, &["n3".to_owned()][..]))
    );
}

#[test]
fn a_missing_or_truncated_record_is_an_error() {
    let records = pinned();
    let (_, intact) = replay(&records).expect("a whole backup");
    for index in 0..records.len() {
        let without = [&records[..index], &records[index + 1..]].concat();
        if let Ok((_, items)) = replay(&without) {
            // Later changes may replace every key of a slice.
            assert!(matches!(Record::decode(&records[index]), Ok(Record::Slice { .. })), "record {index}");
            assert_eq!(items, intact, "without record {index}");
        }
        for length in 0..records[index].len() {
            let mut damaged = records.clone();
            damaged[index].truncate(length);
            assert!(replay(&damaged).is_err(), "record {index} cut to {length} bytes");
        }
    }
    let error = Replay::new().apply(b"\x02").expect_err("an unknown version");
    assert!(error.0.contains("version 2"), "{error}");
}

#[test]
fn damaged_keys_are_an_error_and_no_damage_panics() {
    let records = pinned();
    let (_, intact) = replay(&records).expect("a whole backup");
    for (index, record) in records.iter().enumerate() {
        let holds_keys = matches!(Record::decode(record), Ok(Record::Slice { .. } | Record::Changes { .. }));
        for (offset, mask) in
            (0..record.len()).flat_map(|offset| [1, 2, 4, 8, 0x80, 0xff].map(|mask| (offset, mask)))
        {
            let (mut damaged, mut bytes) = (records.clone(), record.to_vec());
            bytes[offset] ^= mask;
            damaged[index] = bytes.into();
            if let Ok((_, items)) = replay(&damaged) {
                items.iter().for_each(|item| drop(item.dumped()));
                assert!(items == intact || !holds_keys, "record {index}, byte {offset}, mask {mask}");
            }
        }
    }
}

#[test]
fn large_values_are_copied_in_parts_while_they_change() {
    for seed in 0..6 {
        let (mut source, mut random) = (Source::default(), consort_types::Random::new(seed));
        let mut change = |source: &mut Source, may_remove: bool| {
            let (choice, n) = (random.draw() % if may_remove { 300 } else { 5 }, random.draw() % 400);
            let text = match (choice, choice % 10) {
                (299, _) => format!("DEL m:{}", ["h", "s", "z", "l", "t"][n as usize % 5]),
                (_, 0) => format!("HINCRBY m:h {n:030} 3"),
                (_, 1) => format!("SADD m:s {n:030}"),
                (_, 2) => format!("ZINCRBY m:z 1.5 {n:030}"),
                (_, 3) => format!("RPUSH m:l {n:030}"),
                (_, 4) => format!("SET m:t {n:0width$}", width = 3000 + n as usize * 10),
                (_, 5) => format!("HDEL m:h {n:030}"),
                (_, 6) => format!("SREM m:s {n:030}"),
                (_, 7) => format!("ZREM m:z {n:030}"),
                (_, 8) => "LPOP m:l".to_owned(),
                _ => format!("PEXPIREAT m:h {}", 5000 + n),
            };
            source.write(&text.replace("m:", "o:"));
            source.merge(1 + n % 2, false, &text);
        };
        (0..1500).for_each(|_| change(&mut source, false));
        source.begin();
        let mut slices = 0;
        source.copy(|source| {
            slices += 1;
            (0..4).for_each(|_| change(source, true));
        });
        let (_, items) = replay(&source.cut()).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert!(slices > 20, "{slices} slices");
        let (merged, ordered) = items.split_at(items.len() / 2);
        for (merged, ordered) in merged.iter().zip(ordered) {
            assert_eq!(merged.key[1..], ordered.key[1..]);
            // List positions differ between strategies, and so may the order of other elements.
            let is_equal = merged.as_entry().value == ordered.as_entry().value
                || merged.dumped().payload == ordered.dumped().payload;
            assert!(is_equal, "seed {seed}: {:?}", merged.key);
        }
    }
}

#[test]
fn concurrent_hyperloglogs_are_merged() {
    let mut source = Source::default();
    source.begin();
    source.merge(1, true, "PFADD m:k a b");
    source.merge(2, true, "PFADD m:k c");
    source.write("PFADD o:k a b c");
    let (_, items) = replay(&source.cut()).expect("a whole backup");
    assert_eq!(items[0].value, items[1].value);
}

#[test]
fn a_batch_round_trips_in_both_protocols() {
    let cut = Some(CutSummary { began_ms: 1, time_ms: 2, missing: vec!["n3".into()] });
    let progress = Progress { keys: 3, total_bytes: 5, copied_bytes: 4 };
    for batch in [
        Batch::default(),
        Batch {
            records: pinned(),
            cut,
            progress,
            checkpoint: Some("c".into()),
            copied_again: vec!["g".into()],
        },
    ] {
        let consort_resp::Value::Map(fields) = batch.clone().into_value() else { panic!("a map") };
        let flat = fields.iter().cloned().flat_map(|(name, value)| [name, value]).collect();
        assert_eq!(Batch::from_value(consort_resp::Value::Array(flat)).as_ref(), Some(&batch));
        assert_eq!(Batch::from_value(consort_resp::Value::Map(fields)), Some(batch));
    }
}
