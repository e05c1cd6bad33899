//! Targets for Consort's backups: manifests, objects, and the records in them.
//!
//! A checksum or digest would reject almost every mutation before the code behind it runs, so these targets
//! compute it again, as a careful forger would.

use bytes::{Bytes, BytesMut};
use consort_backup::format::frames::{CHUNK_BYTES, Chunk, Decoder, Encoder, Frame};
use consort_backup::format::manifest::{Manifest, Origin};
use consort_backup::format::object::{self, Name};
use consort_backup::redis;
use consort_backup::replay::SortedReplay;
use consort_cluster::backup::{Cut, Record};
use consort_cluster::catalogue::{self, Catalogue};
use consort_cluster::model::export::LogPosition;
use consort_cluster::model::policy::{Keyspace, Policy};
use consort_cluster::model::replica_set::{Conflict, Counters, MultiPrimary, Replicas};
use consort_cluster::model::tap::Mark;
use consort_data::crdt::{CrdtKind, CrdtMutation, Dot, HybridTime, MergedTable, VersionVector};
use consort_data::slot::SLOTS;
use consort_data::{Command, Cursor, Mutation, Stamp, Table, View, prepare, prepare_merged};
use consort_types::{PartitionId, Random};
use xxhash_rust::xxh3::xxh3_64;

use super::{FRAME_ALLOWANCE, STREAM_ALLOWANCE, TABLE_ALLOWANCE, Target, words};

const ID: &str = "id";
const POSITION: LogPosition = LogPosition { term: 1, index: 1 };
const WRITES: [&str; 6] = [
    "SET m:string value PXAT 9000",
    "INCRBY m:counter 7",
    "HSET m:hash f v g w",
    "RPUSH m:list a b c",
    "SADD m:set a b",
    "ZADD m:zset 1.5 a 2 b",
];
const STREAM_WRITES: [&str; 3] =
    ["XADD stream 1-1 f v", "XGROUP CREATE stream g 0", "XREADGROUP GROUP g c STREAMS stream >"];

/// The first byte of a sample of [`replay_content`]. Larger ones name a table of the merged group.
const SLICE: u8 = 0;
const MUTATION: u8 = 1;
const MERGED_CHANGES: u8 = 2;
const MERGED_SLICE: u8 = 3;

pub fn targets() -> [Target; 4] {
    let (id, cluster, release) = (ID.into(), "cluster".into(), "1.0.0".into());
    let manifest = Manifest {
        id,
        cluster,
        release,
        origin: Origin::Create,
        time_ms: 5,
        objects: 2,
        recipients: Vec::new(),
        continues: None,
    };
    let contents = contents();
    let streams: Vec<_> = contents.iter().map(|content| framed(&records(content))).collect();
    let objects = streams.iter().map(|bytes| {
        object::encode(ID, 0, &Chunk { bytes: bytes.clone(), cut_ms: None }).expect("compression").to_vec()
    });
    [
        ("backup manifests", vec![manifest.encode().to_vec()], decode_manifest, FRAME_ALLOWANCE),
        // A compressed object may legitimately expand to a whole chunk.
        ("backup objects", objects.collect(), decode_object, CHUNK_BYTES + STREAM_ALLOWANCE),
        ("backup records", streams, replay_frames, TABLE_ALLOWANCE),
        ("backup slices and changes", contents, replay_content, TABLE_ALLOWANCE),
    ]
}

fn decode_manifest(input: &[u8], _: &mut Random) -> (u64, bool) {
    Manifest::decode(input).map_or((0, true), |_| (1, false))
}

fn decode_object(input: &[u8], random: &mut Random) -> (u64, bool) {
    let mut object = input.to_vec();
    if let Some((content, checksum)) = object.split_last_chunk_mut().filter(|_| random.below(8) > 0) {
        *checksum = xxh3_64(content).to_le_bytes();
    }
    object::decode(ID, Name::Base { sequence: 0 }, &object).map_or((0, true), |_| (1, false))
}

fn replay_frames(input: &[u8], _: &mut Random) -> (u64, bool) {
    let (mut decoder, mut replay) = (Decoder::default(), SortedReplay::default());
    decoder.feed(input);
    loop {
        match decoder.next_frame() {
            Ok(Some(Frame::Record(record))) if replay.apply(&record).is_ok() => {}
            Ok(Some(Frame::Cut { .. })) => {}
            Ok(None) => break,
            _ => return (0, true),
        }
    }
    let Ok(dataset) = replay.into_dataset() else { return (0, true) };
    let items = dataset.items().map(|item| item.expect("the dataset is readable"));
    let written = redis::write(&mut std::io::sink(), 0, dataset.libraries.values(), items);
    (written.expect("a sink takes everything").keys, false)
}

fn replay_content(input: &[u8], random: &mut Random) -> (u64, bool) {
    replay_frames(&framed(&records(input)), random)
}

fn framed(records: &[Record]) -> Vec<u8> {
    let mut encoder = Encoder::default();
    records.iter().for_each(|record| encoder.record(&record.encode()));
    encoder.cut(5);
    encoder.flush();
    encoder.next_chunk().expect("a chunk").bytes
}

/// A backup of an ordered and a merged group, one of which gets `content`, with the right digests.
fn records(content: &[u8]) -> Vec<Record> {
    let (ordered, merged) = (PartitionId(0), PartitionId::of_keyspace(1, 0));
    let (mut table, mut merged_table) = (Table::new(), MergedTable::new());
    let (&kind, bytes) = content.split_first().unwrap_or((&SLICE, &[]));
    let bytes = Bytes::copy_from_slice(bytes);
    let changes =
        |group| Record::Changes { group, after: POSITION, position: POSITION, changes: vec![bytes.clone()] };
    // The replay reports any error again.
    let (_, record) = match kind {
        SLICE => (table.load(&bytes), Record::Slice { group: ordered, table: 0, bytes: bytes.clone() }),
        MUTATION => (table.apply(&Mutation(bytes.clone())), changes(ordered)),
        MERGED_CHANGES => (merged_table.load_changes(&bytes), changes(merged)),
        _ => {
            let table = kind - MERGED_SLICE;
            let loaded = CrdtKind::from_number(table).and_then(|kind| merged_table.load_parts(kind, &bytes));
            (loaded, Record::Slice { group: merged, table, bytes: bytes.clone() })
        }
    };
    let mark = |digest| Mark {
        position: POSITION,
        digest,
        slots: (0, SLOTS - 1),
        began_ms: 4,
        time_ms: 5,
        ahead_ms: 0,
        vector: vec![(1, 6)],
        missing: Vec::new(),
    };
    let groups = vec![(ordered, mark(table.digest())), (merged, mark(merged_table.digest()))];
    vec![
        metadata(),
        Record::Begin { group: ordered, is_merged: false, position: POSITION },
        Record::Begin { group: merged, is_merged: true, position: POSITION },
        record,
        Record::Cut(Cut { began_ms: 4, time_ms: 5, groups, missing: Vec::new() }),
    ]
}

fn metadata() -> Record {
    let mut catalogue = Catalogue::default();
    let options = MultiPrimary {
        conflict: Conflict::Siblings,
        replicas: Replicas::Count(3),
        counters: Counters::Sum,
        groups: 0,
    };
    let policy = Policy::MultiPrimary { number: 1, options };
    catalogue.keyspaces =
        [("".into(), Keyspace::default()), ("m:".into(), Keyspace { policy, created_epoch: 2 })].into();
    catalogue.users.insert("user".into(), "on nopass ~* +@all".into());
    catalogue.libraries.insert("lib".into(), "#!lua name=lib".into());
    let records = catalogue::Record::all(&catalogue).into_iter();
    Record::Catalogue(records.filter_map(|record| Some((record.key(), record.value(&catalogue)?))).collect())
}

/// Slices and changes of both kinds of group. Two replicas write to the merged one concurrently.
fn contents() -> Vec<Vec<u8>> {
    let tagged = |kind: u8, bytes: &[u8]| [&[kind], bytes].concat();
    let (mut table, mut merged, mut samples) = (Table::new(), MergedTable::new(), Vec::new());
    merged.record_changes(true);
    for (line, counter) in WRITES.iter().chain(&STREAM_WRITES).zip(1..) {
        let arguments = words(line);
        let (command, stamp) = (Command::lookup(&arguments[0]).expect("a command"), Stamp::default());
        let mutation =
            prepare(command, &words(&line.replace(" m:", " ")), &View::new(&table, None, 0), &stamp).mutation;
        table.apply(mutation.as_ref().expect("a write")).expect("a valid mutation");
        samples.extend(mutation.map(|mutation| tagged(MUTATION, &mutation.0)));
        for dot in [1, 2].map(|origin| Dot { origin, counter }) {
            let changes = prepare_merged(command, &arguments, &MergedTable::new(), dot, &stamp).changes;
            let time = HybridTime { ms: counter, logical: 0 };
            merged.apply(&CrdtMutation { dot, time, vector: VersionVector::default(), changes });
        }
    }
    let mut slice = BytesMut::new();
    table.slice(&Cursor::default(), usize::MAX, &mut slice);
    samples.extend(std::iter::repeat_n(tagged(SLICE, &slice.split()), 5));
    samples.extend(merged.take_changes().iter().map(|changes| tagged(MERGED_CHANGES, changes)));
    for kind in CrdtKind::ALL {
        merged.slice_in_parts(kind, &Cursor::default(), usize::MAX, &mut slice);
        samples.push(tagged(MERGED_SLICE + kind as u8, &slice.split()));
    }
    samples
}
