//! Segments follow the write rate, and a compaction returns space wherever it is interrupted.

use consort_storage::log::{Entry, Options, PartitionLog};
use consort_storage::{AppendError, Disk, Log, MemoryDisk, Record};

const MIN_BYTES: u64 = 4 << 10;
const MAX_BYTES: u64 = 64 << 10;

fn open(disk: &MemoryDisk) -> (Log<MemoryDisk>, Vec<PartitionLog>) {
    let options = Options {
        segment_bytes: MAX_BYTES,
        min_segment_bytes: MIN_BYTES,
        maintain_bytes: 16 << 10,
        ..Options::default()
    };
    let (log, found) = Log::open(disk.clone(), options).unwrap();
    (log, found.iter().map(PartitionLog::unpacked).collect())
}

fn append(log: &mut Log<MemoryDisk>, partition: u32, position: u64, length: usize) {
    let entry = Entry { position, epoch: 1, kind: 0, payload: vec![position as u8; length].into() };
    log.append(&[Record::Append { partition, entry }]).unwrap();
}

fn lengths(disk: &MemoryDisk) -> Vec<u64> {
    disk.list().unwrap().iter().map(|name| disk.content(name).unwrap().len() as u64).collect()
}

fn reclaim(log: &mut Log<MemoryDisk>, on_demand: bool) -> Result<(), AppendError> {
    log.begin_reclaim(on_demand)?;
    while log.continue_reclaim()? {}
    Ok(())
}

/// Writes 300 KB to partition 1 and trims them. A few entries of partition 2 pin most segments.
fn flushed(disk: &MemoryDisk) -> Log<MemoryDisk> {
    let (mut log, _) = open(disk);
    for position in 1..=300 {
        append(&mut log, 1, position, 1000);
        if position % 30 == 1 {
            append(&mut log, 2, position / 30 + 1, 100);
        }
    }
    log.append(&[Record::Trim { partition: 1, position: 300 }]).unwrap();
    log.sync().unwrap();
    log
}

#[test]
fn segments_grow_under_load_and_shrink_when_idle() {
    let disk = MemoryDisk::new();
    drop(open(&disk));
    assert_eq!(lengths(&disk), [MIN_BYTES; 2]);
    let mut log = flushed(&disk);
    let busy = lengths(&disk);
    assert!(busy.contains(&MAX_BYTES) && busy.len() < 14, "{busy:?}");
    reclaim(&mut log, false).unwrap();
    assert_eq!(lengths(&disk), busy, "a busy log keeps its space");
    reclaim(&mut log, false).unwrap();
    assert_eq!(lengths(&disk), [MIN_BYTES; 2]);
    assert_eq!(log.read(2, 1, u64::MAX, usize::MAX).unwrap().len(), 10);
}

#[test]
fn slow_writes_do_not_leave_many_small_segments() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk);
    for position in 1..=500 {
        append(&mut log, 1, position, 1000);
        reclaim(&mut log, false).unwrap();
    }
    assert!(lengths(&disk).len() < 40, "{:?}", lengths(&disk));
}

#[test]
fn idle_log_is_left_alone_whatever_its_record_size() {
    for length in [10, 2100, 4500, 33_000, 70_000] {
        let disk = MemoryDisk::new();
        let mut log = flushed(&disk);
        (1..=12).for_each(|position| append(&mut log, 3, position, length));
        (0..3).for_each(|_| reclaim(&mut log, false).unwrap());
        let before = disk.list().unwrap();
        // Any change to the disk would now fail.
        disk.stop_after(0);
        reclaim(&mut log, false).unwrap();
        assert_eq!(disk.copy().list().unwrap(), before, "records of {length} bytes");
    }
}

#[test]
fn compaction_survives_a_stop_at_every_change() {
    let original = MemoryDisk::new();
    drop(flushed(&original));
    let expected = open(&original.copy()).1;
    for changes in 0.. {
        let disk = MemoryDisk::new();
        let mut log = flushed(&disk);
        disk.stop_after(changes);
        let is_done = reclaim(&mut log, true).is_ok();
        for seed in 0..4 {
            let disk = disk.copy();
            if seed == 0 {
                disk.kill()
            } else {
                disk.crash(changes * 4 + seed)
            }
            let (mut log, found) = open(&disk);
            assert_eq!(found, expected, "stopped after {changes}, seed {seed}");
            reclaim(&mut log, false).unwrap();
            assert_eq!(lengths(&disk), [MIN_BYTES; 2], "stopped after {changes}, seed {seed}");
        }
        if is_done {
            assert!(changes > 20, "{changes}");
            break;
        }
    }
}

#[test]
fn compaction_on_a_nearly_full_disk_loses_nothing_and_is_repeated() {
    let original = MemoryDisk::new();
    drop(flushed(&original));
    let expected = open(&original).1;
    for free_bytes in [0, 100, MIN_BYTES, 2 * MIN_BYTES] {
        for copies in [false, true] {
            let disk = MemoryDisk::new();
            let mut log = flushed(&disk);
            disk.copy_on_write(copies);
            disk.limit_space(Some(free_bytes));
            reclaim(&mut log, true).unwrap();
            disk.limit_space(None);
            assert!(log.try_reclaim().unwrap());
            reclaim(&mut log, true).unwrap();
            assert_eq!(lengths(&disk), [MIN_BYTES; 2], "{free_bytes} bytes free");
            disk.crash(free_bytes);
            assert_eq!(open(&disk).1, expected);
        }
    }
}
