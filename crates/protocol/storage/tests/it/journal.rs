//! Tests of the journal, which combines batches and snapshots.

use bytes::{Bytes, BytesMut};
use consort_cluster::contract::Input;
use consort_cluster::contract::recovered::{Recovered, SnapshotContent};
use consort_data::{Cursor, MutationBuilder, Operation, Table};
use consort_storage::journal::Options;
use consort_storage::{AppendError, Disk, Journal, MemoryDisk, OpenError, SnapshotError};
use consort_types::{Batch, Entry, EntryKind, PartitionId, SnapshotWrite, Write};

const P: PartitionId = PartitionId(5);

fn options() -> Options {
    Options { segment_bytes: 16 << 10, rewrite_segments: 4, maintain_bytes: 8 << 10, ..Options::default() }
}

fn try_open(disk: &MemoryDisk) -> Result<(Journal<MemoryDisk>, Vec<Recovered>), OpenError> {
    Journal::open(disk.clone(), options(), |_| SnapshotContent::Table(Table::new()))
}

fn open(disk: &MemoryDisk) -> (Journal<MemoryDisk>, Vec<Recovered>) {
    try_open(disk).unwrap()
}

fn reopen(disk: &MemoryDisk) -> (Journal<MemoryDisk>, Vec<Recovered>) {
    disk.kill();
    open(disk)
}

fn entry(index: u64, payload: &'static [u8]) -> Entry {
    Entry { index, term: 3, kind: EntryKind::Normal, payload: Bytes::from_static(payload) }
}

fn append(index: u64) -> Write {
    Write::Append { partition: P, entry: entry(index, b"payload") }
}

fn state(bytes: &'static [u8]) -> Write {
    Write::State { partition: P, state: Bytes::from_static(bytes) }
}

fn write(journal: &mut Journal<MemoryDisk>, number: u64, writes: Vec<Write>) {
    journal.append(&Batch { number, writes, ..Batch::default() }).unwrap();
}

fn finish(journal: &mut Journal<MemoryDisk>, snapshot: u64, meta: &'static [u8]) -> Option<Input> {
    let meta = Bytes::from_static(meta);
    journal
        .snapshot(SnapshotWrite::Finish { partition: P, snapshot, sequence: 0, meta })
        .unwrap()
        .map(Input::from)
}

fn entries(found: &Recovered) -> Vec<Entry> {
    found.entries.iter().collect()
}

fn meta(found: &Recovered) -> Option<&[u8]> {
    found.snapshot.as_ref().map(|(meta, _)| &meta[..])
}

#[test]
fn journal_is_send() {
    fn is_send<T: Send>() {}
    is_send::<Journal<consort_storage::RealDisk>>();
    is_send::<Journal<MemoryDisk>>();
}

#[test]
fn batches_and_snapshots_are_recovered() {
    let disk = MemoryDisk::new();
    let (mut journal, found) = open(&disk);
    assert!(found.is_empty());
    write(&mut journal, 1, vec![state(b"s"), append(1), append(2), append(3)]);
    write(&mut journal, 2, vec![append(4)]);
    assert_eq!(journal.sync().unwrap(), 2);
    let written = finish(&mut journal, 77, b"up to 2");
    assert!(matches!(written, Some(Input::SnapshotWritten { partition: P, snapshot: 77, sequence: 0 })));
    write(&mut journal, 3, vec![Write::Trim { partition: P, index: 2 }]);
    journal.sync().unwrap();
    disk.crash(1);
    let (mut journal, found) = open(&disk);
    assert_eq!(found.len(), 1);
    assert_eq!((found[0].partition, found[0].log_start, meta(&found[0])), (P, 2, Some(&b"up to 2"[..])));
    assert_eq!(found[0].state.as_deref(), Some(&b"s"[..]));
    assert_eq!(entries(&found[0]), [entry(3, b"payload"), entry(4, b"payload")]);
    assert_eq!(journal.fetch(P, 3, 4, 1000).unwrap(), entries(&found[0]));
}

#[test]
fn a_table_is_loaded_from_its_slices() {
    let mut table = Table::new();
    for number in 0..500u32 {
        let key = format!("key {number}").into_bytes();
        let mut mutation = MutationBuilder::new();
        mutation.push(&Operation::Set { key: &key, value: &number.to_le_bytes(), expire_at_ms: None });
        table.apply(&mutation.finish().unwrap()).unwrap();
    }
    let disk = MemoryDisk::new();
    let (mut journal, _) = open(&disk);
    let (mut cursor, mut sequence) = (Some(Cursor::default()), 0);
    while let Some(from) = cursor {
        let mut slice = BytesMut::new();
        cursor = table.slice(&from, 1000, &mut slice);
        let chunk = SnapshotWrite::Chunk { partition: P, snapshot: 1, sequence, bytes: slice.freeze() };
        assert!(journal.snapshot(chunk).unwrap().is_some());
        sequence += 1;
    }
    assert!(sequence > 5);
    let finish = SnapshotWrite::Finish { partition: P, snapshot: 1, sequence, meta: Bytes::new() };
    journal.snapshot(finish).unwrap();
    disk.crash(1);
    let (_, found) = open(&disk);
    let (_, loaded) = found[0].snapshot.as_ref().unwrap();
    let consort_cluster::contract::recovered::SnapshotContent::Table(loaded) = loaded else {
        panic!("expected a table")
    };
    assert_eq!((loaded.len(), loaded.digest()), (500, table.digest()));
}

#[test]
fn malformed_chunk_is_reported() {
    let disk = MemoryDisk::new();
    let (mut journal, _) = open(&disk);
    let bytes = Bytes::from_static(&[0xff; 30]);
    journal.snapshot(SnapshotWrite::Chunk { partition: P, snapshot: 1, sequence: 0, bytes }).unwrap();
    journal
        .snapshot(SnapshotWrite::Finish { partition: P, snapshot: 1, sequence: 1, meta: Bytes::new() })
        .unwrap();
    disk.kill();
    let error = try_open(&disk).unwrap_err().to_string();
    assert!(error.starts_with("snap-00000005-0000000000000001 is damaged at offset 64"), "{error}");
}

#[test]
fn snapshot_takes_effect_when_finished() {
    let disk = MemoryDisk::new();
    let (mut journal, _) = open(&disk);
    finish(&mut journal, 1, b"first");
    let chunk =
        SnapshotWrite::Chunk { partition: P, snapshot: 2, sequence: 0, bytes: Bytes::from_static(b"part") };
    assert!(matches!(
        journal.snapshot(chunk.clone()).unwrap().map(Input::from),
        Some(Input::SnapshotWritten { sequence: 0, .. })
    ));
    let (mut journal, found) = reopen(&disk);
    assert_eq!(
        (meta(&found[0]), found[0].newest_snapshot),
        (Some(&b"first"[..]), 2),
        "the unfinished snapshot was number 2"
    );
    assert!(!disk.list().unwrap().iter().any(|name| name.ends_with(".tmp")));
    journal.snapshot(chunk).unwrap();
    assert!(journal.snapshot(SnapshotWrite::Abort { partition: P, snapshot: 2 }).unwrap().is_none());
    let late = SnapshotWrite::Finish { partition: P, snapshot: 2, sequence: 1, meta: Bytes::new() };
    assert!(journal.snapshot(late).unwrap().is_none(), "finish after abort is ignored");
    finish(&mut journal, 3, b"third");
    assert_eq!(meta(&reopen(&disk).1[0]), Some(&b"third"[..]));
    assert_eq!(disk.list().unwrap().iter().filter(|name| name.starts_with("snap-")).count(), 1);
}

#[test]
fn reset_moves_the_log_start_to_the_snapshot() {
    let disk = MemoryDisk::new();
    let (mut journal, _) = open(&disk);
    write(&mut journal, 1, vec![append(1), append(2)]);
    finish(&mut journal, 1, b"up to 90");
    write(&mut journal, 2, vec![Write::Reset { partition: P, index: 90 }, state(b"after")]);
    journal.sync().unwrap();
    write(&mut journal, 3, vec![append(91)]);
    let (_, found) = reopen(&disk);
    assert_eq!((found[0].log_start, &entries(&found[0])[..]), (90, &[entry(91, b"payload")][..]));
    assert_eq!((meta(&found[0]), found[0].state.as_deref()), (Some(&b"up to 90"[..]), Some(&b"after"[..])));
}

#[test]
fn snapshot_is_removed_only_after_forget_is_durable() {
    let disk = MemoryDisk::new();
    let (mut journal, _) = open(&disk);
    finish(&mut journal, 1, b"old");
    write(&mut journal, 1, vec![append(1), Write::Trim { partition: P, index: 1 }]);
    journal.sync().unwrap();
    write(&mut journal, 2, vec![Write::Forget { partition: P }]);
    let unsynced = disk.copy();
    let mut outcomes = [0; 2];
    for seed in 0..50 {
        let copy = unsynced.copy();
        copy.crash(seed);
        let (_, found) = open(&copy);
        outcomes[found.len()] += 1;
        assert!(
            found.iter().all(|found| meta(found) == Some(b"old")),
            "log and snapshot are forgotten together"
        );
    }
    assert!(outcomes.iter().all(|count| *count > 0), "{outcomes:?}");
    journal.sync().unwrap();
    assert!(!disk.list().unwrap().iter().any(|name| name.starts_with("snap-")));
    // A new incarnation keeps its snapshot, although nothing else was written for it.
    finish(&mut journal, 2, b"new");
    disk.crash(1);
    let (_, found) = open(&disk);
    assert_eq!((found[0].log_start, meta(&found[0])), (0, Some(&b"new"[..])));
    // A new incarnation that starts in the batch that forgets the previous one.
    let (mut journal, _) = reopen(&disk);
    write(&mut journal, 1, vec![state(b"a"), Write::Forget { partition: P }, state(b"b"), append(1)]);
    let (_, found) = reopen(&disk);
    assert_eq!((meta(&found[0]), found[0].state.as_deref()), (None, Some(&b"b"[..])));
}

/// The sync that makes a `Forget` durable may also free its segment, so the snapshot must be removed first.
#[test]
fn snapshot_does_not_outlive_its_forget_record() {
    let mut gone = 0;
    for changes in 0..12 {
        let disk = MemoryDisk::new();
        let (mut journal, _) = open(&disk);
        finish(&mut journal, 1, b"old");
        write(&mut journal, 1, vec![append(1), Write::Trim { partition: P, index: 1 }]);
        write(&mut journal, 2, vec![Write::Forget { partition: P }]);
        let large =
            Entry { index: 1, term: 1, kind: EntryKind::Normal, payload: Bytes::from(vec![1; 16 << 10]) };
        write(&mut journal, 3, vec![Write::Append { partition: PartitionId(9), entry: large }]);
        disk.stop_after(changes);
        let done = journal.sync().is_ok();
        for seed in 0..20 {
            let copy = disk.copy();
            copy.crash(seed);
            let (_, found) = open(&copy);
            let old = found.iter().find(|found| found.partition == P);
            assert!(old.is_none_or(|old| !done && old.log_start == 1 && meta(old) == Some(b"old")));
            gone += usize::from(old.is_none());
        }
        if done {
            assert!(disk.list().unwrap().iter().all(|name| name != "wal-00000001"), "its segment is freed");
            assert!(changes > 3 && gone > 20);
            return;
        }
    }
    panic!("sync needed more changes than expected");
}

#[test]
fn missing_log_or_snapshot_is_detected() {
    let disk = MemoryDisk::new();
    let (mut journal, _) = open(&disk);
    write(&mut journal, 1, vec![append(1), append(2)]);
    finish(&mut journal, 1, b"up to 1");
    write(&mut journal, 2, vec![Write::Trim { partition: P, index: 1 }]);
    journal.sync().unwrap();
    disk.kill();
    let error_without = |name: &str| {
        let copy = disk.copy();
        copy.remove(name).unwrap();
        try_open(&copy).unwrap_err().to_string()
    };
    assert!(
        error_without("snap-00000005-0000000000000001").contains("the log begins after 1, but the snapshot")
    );
    assert!(error_without("wal-00000001").contains("the log is missing"));
}

#[test]
fn folder_with_an_interrupted_deletion_is_rejected() {
    let disk = MemoryDisk::new();
    let (mut journal, _) = open(&disk);
    write(&mut journal, 1, vec![append(1)]);
    finish(&mut journal, 1, b"x");
    journal.sync().unwrap();
    disk.put("destroying", b"");
    disk.kill();
    let error = try_open(&disk).unwrap_err();
    assert!(error.to_string().contains("an earlier rebuild was interrupted"), "{error}");
}

#[test]
fn full_disk_aborts_snapshot_and_keeps_the_previous_one() {
    let disk = MemoryDisk::new();
    let (mut journal, _) = open(&disk);
    finish(&mut journal, 1, b"first");
    disk.limit_space(Some(1000));
    let chunk = |sequence| {
        let bytes = Bytes::from_static(&[7; 400]);
        SnapshotWrite::Chunk { partition: P, snapshot: 2, sequence, bytes }
    };
    assert!(journal.snapshot(chunk(0)).unwrap().is_some());
    assert!(journal.snapshot(chunk(1)).unwrap().is_some());
    assert!(matches!(journal.snapshot(chunk(2)), Err(SnapshotError::Full)));
    assert!(journal.snapshot(chunk(3)).unwrap().is_none(), "remaining chunks are ignored");
    assert!(journal.snapshot(chunk(0)).unwrap().is_some(), "the aborted file's space was freed");
    assert_eq!(meta(&reopen(&disk).1[0]), Some(&b"first"[..]));
}

#[test]
fn snapshot_reclaims_space_from_spare_segments() {
    let disk = MemoryDisk::new();
    let (mut journal, _) = open(&disk);
    let entry = |index| {
        let payload = Bytes::from(vec![1; 1000]);
        Write::Append { partition: P, entry: Entry { index, term: 1, kind: EntryKind::Normal, payload } }
    };
    write(&mut journal, 1, (1..=10).map(entry).collect());
    for number in 2..=10 {
        write(&mut journal, number, (number * 10 - 9..=number * 10).map(entry).collect());
    }
    write(&mut journal, 11, vec![Write::Trim { partition: P, index: 100 }]);
    journal.sync().unwrap();
    disk.limit_space(Some(0));
    let chunk = || {
        let bytes = Bytes::from_static(&[7; 40_000]);
        SnapshotWrite::Chunk { partition: P, snapshot: 1, sequence: 0, bytes }
    };
    assert!(matches!(journal.snapshot(chunk()), Err(SnapshotError::Full)));
    assert!(journal.snapshot(chunk()).unwrap().is_some());
}

#[test]
fn batch_that_does_not_fit_changes_nothing() {
    let disk = MemoryDisk::new();
    let (mut journal, _) = open(&disk);
    write(&mut journal, 1, vec![append(1), state(b"s")]);
    finish(&mut journal, 1, b"snapshot");
    journal.sync().unwrap();
    disk.limit_space(Some(0));
    let large = Entry { index: 2, term: 1, kind: EntryKind::Normal, payload: Bytes::from(vec![1; 100_000]) };
    let writes =
        vec![Write::Forget { partition: PartitionId(9) }, Write::Append { partition: P, entry: large }];
    assert!(matches!(
        journal.append(&Batch { number: 2, writes, ..Batch::default() }),
        Err(AppendError::Full)
    ));
    assert_eq!(journal.sync().unwrap(), 1);
    write(&mut journal, 3, vec![append(2)]);
    assert_eq!(journal.sync().unwrap(), 3);
    let (_, found) = reopen(&disk);
    assert_eq!((found[0].entries.count(), meta(&found[0])), (2, Some(&b"snapshot"[..])));
}

/// A batch that forgets a partition and then writes to it is written in two parts.
#[test]
fn partially_written_batch_is_resumed() {
    let disk = MemoryDisk::new();
    let (mut journal, _) = open(&disk);
    write(&mut journal, 1, vec![append(1)]);
    disk.copy_on_write(true);
    disk.limit_space(Some(1000));
    let writes = vec![append(2), Write::Forget { partition: P }, state(&[7; 2000]), append(1)];
    let batch = Batch { number: 2, writes, ..Batch::default() };
    for _ in 0..2 {
        assert!(matches!(journal.append(&batch), Err(AppendError::Full)));
    }
    disk.limit_space(None);
    journal.append(&batch).unwrap();
    assert_eq!(journal.sync().unwrap(), 2);
    let (_, found) = reopen(&disk);
    assert_eq!((found[0].entries.count(), found[0].state.as_deref()), (1, Some(&[7; 2000][..])));
}
