//! Scrubbing finds whatever recovery would reject, and a repair keeps everything, wherever it is interrupted.

use bytes::Bytes;
use consort_storage::journal::Options;
use consort_storage::{DamageEvent, Disk, MemoryDisk};
use consort_types::{
    Batch, Entry, EntryKind, Lost, Malformed, PartitionId, SnapshotState, SnapshotWrite, Watch, Write,
};

type Journal = consort_storage::Journal<MemoryDisk>;
type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const P: PartitionId = PartitionId(5);
const LAST: u64 = 40;

#[derive(Debug)]
struct Chunks(Vec<u8>);

impl SnapshotState for Chunks {
    fn load(&mut self, chunk: &[u8]) -> std::result::Result<(), Malformed> {
        self.0.extend(chunk);
        Ok(())
    }

    fn split_child(_: &Entry) -> Option<PartitionId> {
        None
    }
}

/// Also describes all that was recovered.
fn open(disk: &MemoryDisk) -> Result<(Journal, String)> {
    let options = Options { segment_bytes: 4096, maintain_bytes: 1024, repairs: true, ..Options::default() };
    let (journal, found) = Journal::open(disk.clone(), options, |_| Chunks(Vec::new()))?;
    let all = found
        .iter()
        .map(|it| (&it.state, &it.snapshot, it.log_start, Vec::from_iter(it.entries.iter()), &it.lost));
    Ok((journal, format!("{:?}", all.collect::<Vec<_>>())))
}

fn recover(disk: &MemoryDisk) -> Option<String> {
    let copy = disk.copy();
    copy.kill();
    open(&copy).ok().map(|(_, found)| found)
}

fn entry(index: u64) -> Entry {
    Entry {
        index,
        term: 3,
        kind: EntryKind::Normal,
        payload: vec![b'A' + index as u8; 130 + index as usize].into(),
    }
}

fn write(journal: &mut Journal, write: Write) -> Result<()> {
    journal.append(&Batch { number: 1, writes: vec![write], ..Batch::default() })?;
    Ok(journal.sync().map(drop)?)
}

fn write_lost(journal: &mut Journal) -> Result<()> {
    let before = Some(vec![Watch { key: "key".into(), fingerprint: 9 }]);
    let lost = Lost { index: 7, term: 2, acknowledged: None, found_ms: 1, payload: "lost".into(), before };
    write(journal, Write::Lost { partition: P, entries: vec![lost] })
}

fn write_snapshot(journal: &mut Journal) -> Result<()> {
    let bytes = Bytes::from(vec![7; 300]);
    journal.snapshot(SnapshotWrite::Chunk { partition: P, snapshot: 1, sequence: 0, bytes })?;
    journal.snapshot(SnapshotWrite::Finish {
        partition: P,
        snapshot: 1,
        sequence: 1,
        meta: "meta".into(),
    })?;
    Ok(())
}

/// Three segments, a snapshot and lost writes.
fn filled() -> (MemoryDisk, Journal) {
    let disk = MemoryDisk::new();
    let (mut journal, _) = open(&disk).unwrap();
    write(&mut journal, Write::State { partition: P, state: "vote".into() }).unwrap();
    write_snapshot(&mut journal).unwrap();
    write(&mut journal, Write::Reset { partition: P, index: 2 }).unwrap();
    write_lost(&mut journal).unwrap();
    for index in 3..=LAST {
        write(&mut journal, Write::Append { partition: P, entry: entry(index) }).unwrap();
    }
    assert_eq!(journal.files().len(), 5);
    (disk, journal)
}

/// The first pass leaves out the newest segment.
fn scrub(journal: &mut Journal, window_bytes: u64) {
    for _ in 0..2 {
        let mut pass = journal.begin_scrub();
        while let Some(read) = pass.step(window_bytes) {
            match read {
                Ok(bytes) => assert!(bytes <= window_bytes),
                Err(suspect) => journal.confirm(suspect),
            }
        }
    }
}

/// Plays the shard.
fn repair(journal: &mut Journal) -> Result<()> {
    for _ in 0..60 {
        let Some(needs) = journal.repair()? else { continue };
        needs.snapshots.iter().try_for_each(|_| write_snapshot(journal))?;
        needs.lost_writes.iter().try_for_each(|_| write_lost(journal))?;
        for (partition, indexes) in needs.entries {
            journal.restore(partition, needs.segment, indexes.into_iter().map(entry).collect())?;
        }
    }
    Ok(())
}

fn rot_all(disk: &MemoryDisk, journal: &mut Journal) {
    journal.files().iter().for_each(|file| disk.rot(&file.name, 0..file.used_bytes, 0x55).unwrap());
    scrub(journal, 512);
}

#[test]
fn a_flip_at_any_offset_is_repaired_exactly_if_recovery_would_notice_it() {
    let (disk, journal) = filled();
    let expected = recover(&disk);
    for file in journal.files() {
        for offset in (0..file.used_bytes).filter(|offset| *offset < 900 || offset % 13 == 0) {
            let (disk, mut journal) = filled();
            disk.rot(&file.name, offset..offset + 1, 1 << (offset % 8)).unwrap();
            scrub(&mut journal, 64 + offset % 200);
            assert_eq!(journal.is_damaged(), recover(&disk) != expected, "{} at {offset}", file.name);
            repair(&mut journal).unwrap();
            disk.crash(offset);
            assert!(!journal.is_damaged() && recover(&disk) == expected, "{} at {offset}", file.name);
        }
    }
}

#[test]
fn truncated_and_missing_files_are_repaired_and_reported_once() {
    for (file, is_missing) in filled().1.files().iter().flat_map(|file| [(file, false), (file, true)]) {
        let (disk, mut journal) = filled();
        let expected = recover(&disk);
        match is_missing {
            true => disk.remove(&file.name).unwrap(),
            false => disk.damage(&file.name, |bytes| bytes.truncate(6)).unwrap(),
        }
        scrub(&mut journal, 512);
        repair(&mut journal).unwrap();
        let events = journal.take_damage_events();
        assert!(
            matches!(&events[..], [DamageEvent::Found(_), DamageEvent::Repaired(name)] if *name == file.name)
        );
        assert_eq!(recover(&disk), expected);
    }
}

#[test]
fn a_crash_at_any_step_of_a_repair_hides_no_damage_and_drops_nothing() {
    for seed in 0.. {
        let (disk, mut journal) = filled();
        let expected = recover(&disk);
        rot_all(&disk, &mut journal);
        disk.stop_after(seed / 4);
        let is_done = repair(&mut journal).is_ok();
        disk.crash(seed);
        let found = recover(&disk);
        assert!(found == expected || (found.is_none() && !is_done), "seed {seed}");
        disk.undo_rot();
        assert_eq!(recover(&disk), expected, "seed {seed}");
        if is_done {
            break;
        }
    }
}

#[test]
fn a_repair_waits_for_space() {
    let (disk, mut journal) = filled();
    let expected = recover(&disk);
    rot_all(&disk, &mut journal);
    disk.limit_space(Some(0));
    disk.copy_on_write(true);
    assert!((0..10).any(|_| journal.repair().unwrap().is_some()) && journal.is_damaged());
    disk.limit_space(None);
    journal.try_reclaim().unwrap();
    repair(&mut journal).unwrap();
    assert_eq!(recover(&disk), expected);
}

#[test]
fn files_that_are_recycled_or_replaced_during_a_pass_are_not_damaged() {
    let (_, mut journal) = filled();
    let mut pass = journal.begin_scrub();
    pass.step(700).unwrap().unwrap();
    write_snapshot(&mut journal).unwrap();
    write(&mut journal, Write::Forget { partition: P }).unwrap();
    for index in 1..=2 * LAST {
        write(&mut journal, Write::Append { partition: P, entry: entry(index) }).unwrap();
    }
    let suspects: Vec<_> = std::iter::from_fn(|| pass.step(700)).filter_map(|read| read.err()).collect();
    assert_eq!(suspects.len(), 4);
    suspects.into_iter().for_each(|suspect| journal.confirm(suspect));
    assert!(!journal.is_damaged());
}

#[test]
fn a_fetch_ends_before_damage_and_a_late_copy_does_not_undo_a_truncation() {
    let (disk, mut journal) = filled();
    let bytes = disk.content("wal-00000001").unwrap();
    let at = bytes.windows(100).position(|window| entry(4).payload.starts_with(window)).unwrap() as u64;
    disk.rot("wal-00000001", at..at + 1, 1).unwrap();
    assert_eq!(journal.fetch(P, 3, LAST, 1 << 20).unwrap(), [entry(3)]);
    assert_eq!(journal.fetch(P, 4, LAST, 1 << 20).unwrap(), []);
    let needs = (0..60).find_map(|_| journal.repair().unwrap()).unwrap();
    assert_eq!(needs.entries, [(P, vec![4])]);
    let newer = Entry { term: 4, ..entry(4) };
    let writes = vec![Write::Append { partition: P, entry: newer.clone() }];
    journal.append(&Batch { number: 2, writes, ..Batch::default() }).unwrap();
    journal.restore(P, needs.segment, vec![entry(4)]).unwrap();
    assert_eq!(journal.fetch(P, 3, LAST, 1 << 20).unwrap(), [entry(3), newer]);
    assert!(!journal.is_damaged());
}
