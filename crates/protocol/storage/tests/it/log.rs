//! Scenario tests of the log. Crashes and corruption are covered by the `crash` and `damage` tests.

use std::fs;
use std::os::unix::fs::MetadataExt;

use bytes::Bytes;
use consort_storage::log::{Entry, Options, PartitionLog};
use consort_storage::{AppendError, Disk, Log, MemoryDisk, OpenError, RealDisk, Record};

fn options() -> Options {
    Options { segment_bytes: 16 << 10, rewrite_segments: 4, maintain_bytes: 8 << 10, ..Options::default() }
}

fn open(disk: &MemoryDisk) -> (Log<MemoryDisk>, Vec<PartitionLog>) {
    let (log, found) = Log::open(disk.clone(), options()).unwrap();
    (log, found.iter().map(PartitionLog::unpacked).collect())
}

fn entry(position: u64, epoch: u64, payload: &[u8]) -> Entry {
    Entry { position, epoch, kind: 1, payload: Bytes::copy_from_slice(payload) }
}

fn append(partition: u32, position: u64, epoch: u64, payload: &[u8]) -> Record {
    Record::Append { partition, entry: entry(position, epoch, payload) }
}

fn state(partition: u32, bytes: &'static [u8]) -> Record {
    Record::State { partition, bytes: Bytes::from_static(bytes) }
}

fn reopen(disk: &MemoryDisk) -> (Log<MemoryDisk>, Vec<PartitionLog>) {
    disk.kill();
    open(disk)
}

fn positions(found: &PartitionLog) -> Vec<(u64, u64)> {
    found.entries.iter().map(|entry| (entry.position, entry.epoch)).collect()
}

#[test]
fn written_records_are_recovered() {
    let disk = MemoryDisk::new();
    let (mut log, found) = open(&disk);
    assert!(found.is_empty());
    log.append(&[append(7, 1, 1, b"a"), state(7, b"one"), append(3, 1, 5, b""), append(7, 2, 1, &[9; 3000])])
        .unwrap();
    log.append(&[state(7, b"two")]).unwrap();
    log.sync().unwrap();
    disk.crash(1);
    let (log, found) = open(&disk);
    let expected = [
        PartitionLog { partition: 3, state: None, start: 0, entries: vec![entry(1, 5, b"")] },
        PartitionLog {
            partition: 7,
            state: Some(Bytes::from_static(b"two")),
            start: 0,
            entries: vec![entry(1, 1, b"a"), entry(2, 1, &[9; 3000])],
        },
    ];
    assert_eq!(found, expected);
    assert_eq!(log.read(7, 1, 9, usize::MAX).unwrap(), expected[1].entries);
    assert_eq!(log.read(7, 2, 2, usize::MAX).unwrap(), expected[1].entries[1..]);
    assert_eq!(log.read(7, 1, 2, 0).unwrap().len(), 1, "at least one");
    assert!(log.read(7, 3, 9, 100).unwrap().is_empty() && log.read(1, 1, 1, 100).unwrap().is_empty());
}

#[test]
fn append_at_existing_position_truncates_the_suffix() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk);
    log.append(&[append(1, 1, 1, b"a"), append(1, 2, 1, b"b"), append(1, 3, 1, b"c")]).unwrap();
    log.append(&[append(1, 2, 2, b"B")]).unwrap();
    assert_eq!(log.read(1, 1, 9, 100).unwrap(), [entry(1, 1, b"a"), entry(2, 2, b"B")]);
    let (_, found) = reopen(&disk);
    assert_eq!(positions(&found[0]), [(1, 1), (2, 2)]);
}

#[test]
fn trim_reset_and_forget() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk);
    for partition in 1..=4 {
        let entries: Vec<Record> = (1..=5).map(|position| append(partition, position, 1, b"x")).collect();
        log.append(&entries).unwrap();
    }
    log.append(&[Record::Trim { partition: 1, position: 3 }, Record::Trim { partition: 1, position: 2 }])
        .unwrap();
    log.append(&[Record::Reset { partition: 2, position: 100 }, append(2, 101, 4, b"y")]).unwrap();
    log.append(&[Record::Forget { partition: 3 }]).unwrap();
    log.append(&[Record::Trim { partition: 4, position: 9 }, append(4, 10, 2, b"z")]).unwrap();
    let (mut log, found) = reopen(&disk);
    let seen: Vec<_> = found.iter().map(|found| (found.partition, found.start, positions(found))).collect();
    assert_eq!(
        seen,
        [(1, 3, vec![(4, 1), (5, 1)]), (2, 100, vec![(101, 4)]), (4, 9, vec![(10, 2)])],
        "a trim beyond the last entry moves the start there"
    );
    assert!(log.read(1, 3, 5, 100).unwrap().is_empty());
    log.append(&[append(3, 1, 1, b"again")]).unwrap();
    assert_eq!(reopen(&disk).1[2].partition, 3);
}

#[test]
#[should_panic(expected = "entry at 3 does not fit the log from 0 to 1")]
fn position_gap_panics() {
    let (mut log, _) = open(&MemoryDisk::new());
    log.append(&[append(1, 1, 1, b""), append(1, 3, 1, b"")]).unwrap();
}

#[test]
fn segments_without_live_records_are_recycled() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk);
    for position in 1..=1000u64 {
        log.append(&[append(1, position, 1, &[position as u8; 1000])]).unwrap();
        if position % 5 == 0 {
            log.append(&[Record::Trim { partition: 1, position: position - 5 }]).unwrap();
        }
        log.maintain().unwrap();
        log.sync().unwrap();
    }
    let names = disk.list().unwrap();
    assert!(names.len() <= 5, "{names:?}");
    assert!(names.iter().any(|name| name.starts_with("wal-0000004")), "{names:?}");
    disk.crash(4);
    let (log, found) = open(&disk);
    assert_eq!((found[0].start, found[0].entries.len()), (995, 5));
    assert_eq!(log.read(1, 996, 1000, usize::MAX).unwrap(), found[0].entries);
}

#[test]
fn slow_partition_does_not_pin_old_segments() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk);
    log.append(&[state(9, b"slow"), Record::Reset { partition: 9, position: 40 }]).unwrap();
    log.append(&[append(9, 41, 2, b"s41"), append(9, 42, 2, b"s42"), append(8, 1, 1, b"only")]).unwrap();
    let mut rewritten = 0;
    for position in 1..=2000u64 {
        log.append(&[
            append(1, position, 1, &[7; 500]),
            Record::Trim { partition: 1, position: position - 1 },
        ])
        .unwrap();
        rewritten += log.maintain().unwrap();
        log.sync().unwrap();
        if position % 333 == 0 {
            log = reopen(&disk).0;
        }
    }
    assert!(rewritten > 0 && rewritten < 100_000, "{rewritten}");
    assert!(log.bytes() <= 6 * (16 << 10), "{}", log.bytes());
    assert_eq!(log.read(9, 41, 42, 100).unwrap(), [entry(41, 2, b"s41"), entry(42, 2, b"s42")]);
    disk.crash(2);
    let (_, found) = open(&disk);
    let slow = found.iter().find(|found| found.partition == 9).unwrap();
    assert_eq!((slow.start, positions(slow)), (40, vec![(41, 2), (42, 2)]));
    assert_eq!(slow.state.as_deref(), Some(&b"slow"[..]));
    assert_eq!(found.iter().find(|found| found.partition == 8).unwrap().entries, [entry(1, 1, b"only")]);
}

/// Liveness is measured in bytes, not in records.
#[test]
fn small_live_records_do_not_pin_large_dead_ones() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk);
    for number in 1..=300 {
        log.append(&[append(1, number, 1, &[b'l'; 4000])]).unwrap();
        for small in 0..4 {
            log.append(&[append(2, 4 * number + small - 3, 1, b"s")]).unwrap();
        }
        log.append(&[Record::Trim { partition: 1, position: number }]).unwrap();
        log.maintain().unwrap();
        log.sync().unwrap();
    }
    // The small records take 48 kB, and another 48 kB of garbage is below the rewrite threshold.
    assert!(log.bytes() <= 10 * (16 << 10), "{} bytes", log.bytes());
    let (_, found) = reopen(&disk);
    assert_eq!(found.iter().find(|found| found.partition == 2).unwrap().entries.len(), 1200);
}

#[test]
fn oversized_batch_gets_its_own_segment() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk);
    let large = vec![5; 100_000];
    log.append(&[append(1, 1, 1, b"small")]).unwrap();
    log.append(&[append(1, 2, 1, &large), append(1, 3, 1, &large)]).unwrap();
    log.append(&[append(1, 4, 1, b"small")]).unwrap();
    let (mut log, found) = reopen(&disk);
    assert_eq!(found[0].entries.len(), 4);
    assert_eq!(log.read(1, 2, 3, usize::MAX).unwrap(), found[0].entries[1..3]);
    log.append(&[Record::Trim { partition: 1, position: 4 }, append(1, 5, 1, &[0; 15_000])]).unwrap();
    log.maintain().unwrap();
    log.append(&[append(1, 6, 1, &[0; 15_000])]).unwrap();
    log.sync().unwrap();
    assert!(log.bytes() < 100_000, "the oversized segment must be removed: {:?}", disk.list());
}

/// A large group is written in parts, and must stay atomic wherever the process stops.
#[test]
fn multipart_group_is_atomic() {
    let batch: Vec<Record> = (2..=26).map(|at| append(1, at, 1, &[at as u8; 100 << 10])).collect();
    let mut outcomes = [0; 2];
    for (changes, seed) in (0..30).flat_map(|changes| (0..3).map(move |seed| (changes, seed))) {
        let disk = MemoryDisk::new();
        let (mut log, _) = open(&disk);
        log.append(&[append(1, 1, 1, b"before")]).unwrap();
        log.sync().unwrap();
        disk.stop_after(changes);
        let is_durable = log.append(&batch).is_ok() && log.sync().is_ok();
        match seed {
            0 => disk.kill(),
            _ => disk.crash(seed),
        }
        let (_, found) = open(&disk);
        let is_recovered = found[0].entries.len() > 1;
        assert!(is_recovered || !is_durable, "{changes}, {seed}");
        let entries = if is_recovered { batch.len() + 1 } else { 1 };
        assert_eq!(found[0].entries.len(), entries, "{changes}, {seed}");
        assert!(
            found[0].entries[1..]
                .iter()
                .all(|recovered| *recovered.payload == vec![recovered.position as u8; 100 << 10])
        );
        outcomes[usize::from(is_recovered)] += 1;
    }
    assert!(outcomes.iter().all(|runs| *runs > 10), "both outcomes must occur: {outcomes:?}");
}

#[test]
fn full_disk_accepts_small_records_and_recovers() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk);
    disk.limit_space(Some(5 * (16 << 10)));
    assert!(!log.is_full());
    let mut position = 0;
    while !log.is_full() {
        position += 1;
        log.append(&[append(1, position, 1, &[1; 1000])]).unwrap();
        log.sync().unwrap();
    }
    // The reserve: control records still fit.
    for _ in 0..50 {
        log.append(&[state(1, b"term")]).unwrap();
    }
    let mut last = position;
    loop {
        match log.append(&[append(1, last + 1, 1, &[1; 1000])]) {
            Ok(()) => last += 1,
            Err(AppendError::Full) => break,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(last > position, "the newest segment has room");
    assert!(log.read(1, last + 1, last + 1, 100).unwrap().is_empty(), "nothing has changed");
    assert!(!log.try_reclaim().unwrap());
    assert_eq!(reopen(&disk).1[0].entries.len() as u64, last, "a full disk can be opened");
    disk.kill();
    let (mut log, _) = open(&disk);
    assert!(log.is_full());
    disk.limit_space(Some(1 << 20));
    assert!(log.try_reclaim().unwrap() && !log.is_full());
    log.append(&[append(1, last + 1, 1, &[1; 1000])]).unwrap();
    log.sync().unwrap();
    disk.crash(3);
    assert_eq!(open(&disk).1[0].entries.len() as u64, last + 1);
}

/// Holes left by `cp --sparse=always` or `rsync -S` could not be written on a full disk.
#[test]
fn sparse_copy_is_reallocated_on_open() {
    let folder = consort_testing::Folder::new("storage-sparse");
    let options = Options { segment_bytes: 256 << 10, ..options() };
    let open = || drop(Log::open(RealDisk::open(&folder).unwrap(), options.clone()).unwrap());
    let files = || fs::read_dir(folder.path()).unwrap().map(|file| file.unwrap().path());
    let blocks = || files().map(|file| fs::metadata(file).unwrap().blocks()).sum::<u64>();
    open();
    let before = blocks();
    for path in files() {
        let bytes = fs::read(&path).unwrap();
        let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        fs::write(&path, &bytes[..used]).unwrap();
        fs::OpenOptions::new().write(true).open(&path).unwrap().set_len(bytes.len() as u64).unwrap();
    }
    open();
    let after = blocks();
    assert!(after >= before, "{after} blocks after the copy, {before} before");
}

#[test]
fn full_disk_is_not_reported_as_corruption() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk);
    log.append(&[append(1, 1, 1, b"kept")]).unwrap();
    disk.kill();
    disk.limit_space(Some(0));
    disk.copy_on_write(true);
    let error = Log::open(disk.clone(), options()).unwrap_err();
    assert!(error.is_full(), "{error}");
    disk.limit_space(None);
    assert_eq!(reopen(&disk).1[0].entries, [entry(1, 1, b"kept")]);
}

#[test]
fn large_batch_waits_for_enough_space() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk);
    disk.limit_space(Some(60_000));
    let large = append(1, 1, 1, &[1; 100_000]);
    assert!(matches!(log.append(std::slice::from_ref(&large)), Err(AppendError::Full)));
    assert!(log.is_full(), "disk counts as full despite a spare for small batches");
    assert!(!log.try_reclaim().unwrap());
    log.append(&[state(1, b"small")]).unwrap();
    disk.limit_space(Some(110_000));
    assert!(log.try_reclaim().unwrap() && !log.is_full());
    disk.limit_space(Some(0));
    log.append(std::slice::from_ref(&large)).unwrap();
    assert_eq!(reopen(&disk).1[0].entries.len(), 1);
}

#[test]
fn spares_are_released_on_a_full_disk() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk);
    for position in 1..=100 {
        log.append(&[append(1, position, 1, &[1; 1000])]).unwrap();
    }
    log.append(&[Record::Trim { partition: 1, position: 100 }]).unwrap();
    log.sync().unwrap();
    let spares = || disk.list().unwrap().iter().filter(|name| name.starts_with("free-")).count();
    assert!(spares() > 5, "only {} spares", spares());
    disk.limit_space(Some(0));
    log.append(&[append(1, 101, 1, &[1; 50_000])]).unwrap();
    assert!(spares() <= 1);
    log.sync().unwrap();
    assert_eq!(reopen(&disk).1[0].entries, [entry(101, 1, &[1; 50_000])]);
}

#[test]
fn trimming_frees_space_on_a_full_disk() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk);
    log.append(&[append(2, 1, 1, b"slow")]).unwrap();
    disk.limit_space(Some(5 * (16 << 10)));
    let mut position = 0;
    while !log.is_full() {
        position += 1;
        log.append(&[append(1, position, 1, &[1; 1000])]).unwrap();
    }
    log.append(&[Record::Trim { partition: 1, position }]).unwrap();
    assert!(log.maintain().unwrap() > 0, "the slow partition's entry is moved although the disk is full");
    log.sync().unwrap();
    assert!(!log.is_full());
    assert_eq!(log.read(2, 1, 1, 100).unwrap(), [entry(1, 1, b"slow")]);
}

#[test]
fn failed_sync_or_write_poisons_the_log() {
    for fail in [MemoryDisk::fail_syncs, MemoryDisk::fail_writes] {
        let disk = MemoryDisk::new();
        let (mut log, _) = open(&disk);
        log.append(&[append(1, 1, 1, b"kept")]).unwrap();
        log.sync().unwrap();
        fail(&disk, true);
        let result = log.append(&[append(1, 2, 1, &[3; 5000])]);
        assert!(result.is_err() || log.sync().is_err());
        fail(&disk, false);
        assert!(matches!(log.append(&[append(1, 2, 1, b"x")]), Err(AppendError::Failed(_))));
        assert!(log.sync().is_err() && log.maintain().is_err() && log.read(1, 1, 1, 9).is_err());
        // The cache holds data that the disk lacks; the recovered state must still survive a crash.
        let (_, found) = reopen(&disk);
        assert!(!found[0].entries.is_empty());
        disk.crash(11);
        assert_eq!(open(&disk).1, found);
    }
}

#[test]
fn recovered_state_is_durable() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk);
    log.append(&[append(1, 1, 1, b"unsynced")]).unwrap();
    let (_, found) = reopen(&disk);
    for seed in 0..20 {
        let copy = disk.copy();
        copy.crash(seed);
        assert_eq!(open(&copy).1, found, "recovered state must survive a crash");
    }
}

/// A crash keeps only the third of three batches, which must not reappear behind new ones.
#[test]
fn stale_group_past_the_tail_is_not_resurrected() {
    const HEADER_BYTES: usize = 40 + 32;
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk);
    log.append(&[append(1, 1, 1, b"kept")]).unwrap();
    log.sync().unwrap();
    let before = disk.content("wal-00000001").unwrap();
    for position in 2..=4 {
        log.append(&[append(1, position, 1, &[position as u8; 1000])]).unwrap();
    }
    let after = disk.content("wal-00000001").unwrap();
    let first = before.iter().zip(&after).position(|(before, after)| before != after).unwrap() / 8 * 8;
    let third = first + 2 * (HEADER_BYTES + 1000);
    assert_eq!(after[third..third + 3], *b"GRP");
    disk.kill();
    disk.damage("wal-00000001", |bytes| bytes[..third].copy_from_slice(&before[..third])).unwrap();
    let (mut log, found) = open(&disk);
    assert_eq!(found[0].entries, [entry(1, 1, b"kept")]);
    // Opening wrote an empty group (40 bytes). This group ends exactly where the third begins.
    log.append(&[append(1, 2, 2, &[9; 2 * (HEADER_BYTES + 1000) - 40 - HEADER_BYTES])]).unwrap();
    assert_eq!(
        &disk.content("wal-00000001").unwrap()[third..third + 4],
        b"GRP\x9c",
        "the third follows directly"
    );
    let (_, found) = reopen(&disk);
    assert_eq!(positions(&found[0]), [(1, 1), (2, 2)]);
}

#[test]
fn unsupported_version_is_reported() {
    let disk = MemoryDisk::new();
    drop(open(&disk));
    disk.damage("wal-00000001", |bytes| {
        bytes[8] = 2;
        let crc = crc32fast::hash(&bytes[..60]);
        bytes[60..64].copy_from_slice(&crc.to_le_bytes());
    })
    .unwrap();
    let error = Log::open(disk, options()).unwrap_err();
    assert!(matches!(error, OpenError::Version { found: 2, supported: 1, .. }));
    assert_eq!(error.to_string(), "wal-00000001 has format version 2; this build reads version 1");
}

/// Pre-zeroing speeds up the syncs of small batches. For large batches it would double the cost.
#[test]
fn segments_are_prezeroed_only_for_small_batches() {
    let write_amplification = |bytes: usize, batches: u64| {
        let disk = MemoryDisk::new();
        let options = Options {
            segment_bytes: 8 << 20,
            min_segment_bytes: 8 << 20,
            maintain_bytes: 256 << 10,
            ..options()
        };
        let (mut log, _) = Log::open(disk.clone(), options).unwrap();
        let before = disk.counts().written_bytes;
        for position in 1..=batches {
            log.append(&[append(1, position, 1, &vec![7; bytes])]).unwrap();
            log.maintain().unwrap();
            log.sync().unwrap();
        }
        (disk.counts().written_bytes - before) as f64 / (bytes as u64 * batches) as f64
    };
    assert!(write_amplification(1000, 100) > 50.0, "the whole segment and a spare are zeroed");
    // Zeroing stops after the first few batches reveal their size.
    assert!(write_amplification(60_000, 100) < 1.5);
}

/// A member that returns after a cut fetches the missed entries of every partition.
#[test]
fn reading_every_partition_reads_the_log_once() {
    const ENTRIES: u64 = 240;
    for (partitions, adjacent) in [(1, 1), (12, 1), (12, 16), (100, 1)] {
        let disk = MemoryDisk::new();
        let (mut log, _) = Log::open(disk.clone(), Options::default()).unwrap();
        let payload = |position: u64| vec![position as u8; (position * 37 % 400) as usize];
        for first in (1..=ENTRIES).step_by(adjacent) {
            let run =
                |partition| (first..).take(adjacent).map(move |at| append(partition, at, 1, &payload(at)));
            log.append(&(0..partitions).flat_map(run).collect::<Vec<_>>()).unwrap();
        }
        let before = disk.counts();
        for partition in 0..partitions {
            let mut found = Vec::new();
            while found.len() < ENTRIES as usize {
                found.extend(log.read(partition, found.len() as u64 + 1, ENTRIES, 16 << 10).unwrap());
            }
            assert!(found.into_iter().eq((1..=ENTRIES).map(|at| entry(at, 1, &payload(at)))));
        }
        let passes = (disk.counts().read_bytes - before.read_bytes) as f64 / before.written_bytes as f64;
        println!("{partitions} partitions, runs of {adjacent}: {passes:.2} passes");
        assert!(passes < 1.125);
        if partitions == 1 || adjacent > 1 {
            let reads = disk.counts().reads - before.reads;
            assert!(reads < u64::from(partitions) * ENTRIES / 8, "adjacent entries took {reads} reads");
        }
    }
}
