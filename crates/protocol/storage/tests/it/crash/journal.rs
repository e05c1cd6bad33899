//! Crash-consistency tests of the journal.

use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;

use bytes::Bytes;
use consort_cluster::contract::recovered::{Recovered, SnapshotContent};
use consort_data::Table;
use consort_storage::journal::Options;
use consort_storage::{AppendError, File, Journal, MemoryDisk, PreparedWrite, SnapshotError};
use consort_types::{Batch, Entry, EntryKind, PartitionId, Random, SnapshotWrite, Write};

use crate::crash::payload;

#[derive(Clone, Debug, Default, PartialEq)]
struct Partition {
    state: Option<Bytes>,
    start: u64,
    entries: Vec<Entry>,
    snapshot: Option<Bytes>,
}

impl Partition {
    fn last(&self) -> u64 {
        self.entries.last().map_or(self.start, |entry| entry.index)
    }

    /// Last index that the snapshot covers, stored at the start of its metadata.
    fn covered(&self) -> u64 {
        let first = |meta: &Bytes| u64::from_le_bytes(meta[..8].try_into().expect("8 bytes"));
        self.snapshot.as_ref().map_or(0, first)
    }
}

type Model = BTreeMap<u32, Partition>;

fn apply(model: &mut Model, write: &Write) {
    let id_of = |partition: &PartitionId| partition.0;
    match write {
        Write::Append { partition, entry } => {
            let expected = model.entry(id_of(partition)).or_default();
            expected.entries.retain(|before| before.index < entry.index);
            expected.entries.push(entry.clone());
        }
        Write::State { partition, state } => {
            model.entry(id_of(partition)).or_default().state = Some(state.clone())
        }
        Write::Reset { partition, index } => {
            let expected = model.entry(id_of(partition)).or_default();
            expected.entries.clear();
            expected.start = *index;
        }
        Write::Trim { partition, index } => {
            let expected = model.entry(id_of(partition)).or_default();
            expected.entries.retain(|entry| entry.index > *index);
            expected.start = expected.start.max(*index);
        }
        Write::Lost { .. } => {}
        Write::Forget { partition } => {
            model.remove(&id_of(partition));
        }
    }
}

struct World {
    random: Random,
    disk: MemoryDisk,
    options: Options,
    /// States that recovery may find, oldest first. The last includes every write.
    candidates: VecDeque<Model>,
    number: u64,
    stopped: u64,
    forgotten: u64,
    finished: u64,
    written_directly: u64,
    refused: u64,
    refused_directly: u64,
}

impl World {
    fn new(seed: u64) -> World {
        let mut random = Random::new(seed);
        let options = Options {
            segment_bytes: 4096 << random.below(4),
            min_segment_bytes: 4096 << random.below(2),
            rewrite_segments: 2 + random.below(4) as usize,
            maintain_bytes: 512 << random.below(6),
            repairs: false,
        };
        let candidates = VecDeque::from([Model::new()]);
        let disk = MemoryDisk::new();
        World {
            random,
            disk,
            options,
            candidates,
            number: 0,
            stopped: 0,
            forgotten: 0,
            finished: 0,
            written_directly: 0,
            refused: 0,
            refused_directly: 0,
        }
    }

    fn current(&self) -> &Model {
        self.candidates.back().expect("never empty")
    }

    fn crash(&mut self) {
        if self.random.one_in(3) { self.disk.kill() } else { self.disk.crash(self.random.draw()) }
    }

    fn open(&mut self) -> Journal<MemoryDisk> {
        loop {
            if self.random.one_in(4) {
                self.disk.stop_after(self.random.below(15));
            }
            match Journal::open(self.disk.clone(), self.options.clone(), |_| {
                SnapshotContent::Table(Table::new())
            }) {
                Ok((journal, found)) => {
                    self.disk.stop_after(u64::MAX);
                    self.compare(found);
                    return journal;
                }
                Err(error) => {
                    assert!(self.disk.is_stopped(), "{error}");
                    self.crash();
                }
            }
        }
    }

    fn compare(&mut self, found: Vec<Recovered>) {
        let mut model = Model::new();
        for found in found {
            let Recovered { partition, state, snapshot, log_start, entries, .. } = found;
            let snapshot = snapshot.map(|(meta, _)| meta);
            model.insert(
                partition.0,
                Partition { state, start: log_start, entries: entries.iter().collect(), snapshot },
            );
        }
        // An empty partition may or may not be recovered, so ignore those.
        let strip = |model: &Model| -> Model {
            model
                .iter()
                .filter(|(_, expected)| **expected != Partition::default())
                .map(|(id, expected)| (*id, expected.clone()))
                .collect()
        };
        let found = strip(&model);
        let brief = |model: &Model| {
            let line = |(id, expected): (&u32, &Partition)| {
                let entries: Vec<_> =
                    expected.entries.iter().map(|entry| (entry.index, entry.term)).collect();
                let state = expected.state.as_ref().map(Bytes::len);
                format!(
                    "{id}: start {} state {state:?} snapshot {:?} {entries:?}",
                    expected.start, expected.snapshot
                )
            };
            strip(model).iter().map(line).collect::<Vec<_>>()
        };
        assert!(
            self.candidates.iter().any(|candidate| strip(candidate) == found),
            "found {:#?}\nwhich is none of {:#?}",
            brief(&found),
            self.candidates.iter().map(brief).collect::<Vec<_>>()
        );
        self.candidates = VecDeque::from([model]);
    }

    /// As in replication, only entries covered by a snapshot are trimmed.
    fn write(&mut self, model: &Model) -> Write {
        let id = self.random.below(3) as u32;
        let partition = PartitionId(id);
        let expected = model.get(&id).cloned().unwrap_or_default();
        match self.random.below(40) {
            0..24 => {
                let last = expected.last();
                let back =
                    if self.random.one_in(10) { self.random.below(last - expected.start + 1) } else { 0 };
                let index = (last + 1 - back).max(expected.start + 1);
                let term = self.random.below(100);
                let payload = payload(&mut self.random, index, term);
                Write::Append { partition, entry: Entry { index, term, kind: EntryKind::Normal, payload } }
            }
            24..30 => Write::State { partition, state: payload(&mut self.random, 1, 2) },
            30..36 => Write::Trim { partition, index: expected.covered().min(expected.last()) },
            36..38 if expected.covered() > expected.start => {
                Write::Reset { partition, index: expected.covered() }
            }
            38 if self.random.one_in(2) => {
                self.forgotten += 1;
                Write::Forget { partition }
            }
            _ => Write::State { partition, state: Bytes::from_static(b"state") },
        }
    }

    fn batch(&mut self, journal: &mut Journal<MemoryDisk>) -> Result<(), ()> {
        let mut model = self.current().clone();
        let mut writes = Vec::new();
        let mut parts = Vec::new();
        for _ in 0..1 + self.random.below(5) {
            let write = self.write(&model);
            if !matches!(write, Write::Forget { .. }) {
                // The batch may be split after a `Forget`.
                parts.push(model.clone());
            }
            apply(&mut model, &write);
            writes.push(write);
        }
        if !writes.iter().any(|write| matches!(write, Write::Forget { .. })) {
            parts.clear();
        }
        self.number += 1;
        self.candidates.extend(parts);
        self.candidates.push_back(model);
        let batch = Batch { number: self.number, writes, ..Batch::default() };
        if self.random.one_in(2) && self.write_directly(journal, &batch)? {
            return Ok(());
        }
        self.maybe_limit_space(8000);
        let mut result = journal.append(&batch);
        self.disk.limit_space(None);
        if let Err(AppendError::Full) = result {
            self.refused += 1;
            journal.try_reclaim().map_err(drop)?;
            result = journal.append(&batch);
        }
        match result {
            Ok(()) => Ok(()),
            Err(AppendError::Full) => panic!("disk has space"),
            Err(_) => Err(()),
        }
    }

    /// Sometimes makes the disk full, even for space that the log has preallocated.
    fn maybe_limit_space(&mut self, max_bytes: u64) {
        let free_bytes = if self.random.one_in(8) { Some(self.random.below(max_bytes)) } else { None };
        self.disk.copy_on_write(true);
        self.disk.limit_space(free_bytes);
    }

    /// Mimics the server's direct I/O. Returns false if the batch must go through the journal instead.
    fn write_directly(&mut self, journal: &mut Journal<MemoryDisk>, batch: &Batch) -> Result<bool, ()> {
        let unwritten = journal.prepare_write(std::iter::once(batch)).map_err(drop)?;
        let Some(PreparedWrite { file, offset, bytes, .. }) = unwritten else { return Ok(false) };
        self.maybe_limit_space(bytes.len() as u64);
        let written = file.write_at(offset, &bytes);
        self.disk.limit_space(None);
        if written.as_ref().is_err_and(|error| error.kind() == ErrorKind::StorageFull) {
            self.refused_directly += 1;
            // Part of the failed write may become durable.
            if self.random.one_in(2) {
                file.sync().map_err(drop)?;
            }
            return Ok(false);
        }
        written.and_then(|()| file.sync()).map_err(drop)?;
        assert_eq!(journal.complete_write(), batch.number);
        self.candidates.drain(..self.candidates.len() - 1).for_each(drop);
        self.written_directly += 1;
        if self.random.one_in(3) {
            journal.housekeeping(self.random.one_in(2)).map_err(drop)?;
        }
        Ok(true)
    }

    fn finish(&mut self, journal: &mut Journal<MemoryDisk>) -> Result<(), ()> {
        let id = self.random.below(3) as u32;
        let expected = self.current().get(&id).cloned().unwrap_or_default();
        // Either a local snapshot, or a received one that is ahead of the log.
        let index = expected
            .covered()
            .max(expected.last() + if self.random.one_in(4) { self.random.below(50) } else { 0 });
        let mut meta = index.to_le_bytes().to_vec();
        meta.extend_from_slice(&self.random.draw().to_le_bytes());
        let meta = Bytes::from(meta);
        self.number += 1;
        let finish = SnapshotWrite::Finish {
            partition: PartitionId(id),
            snapshot: self.number,
            sequence: 0,
            meta: meta.clone(),
        };
        let result = journal.snapshot(finish);
        let mut with_snapshot = self.candidates.clone();
        with_snapshot.iter_mut().for_each(|model| model.entry(id).or_default().snapshot = Some(meta.clone()));
        match result {
            Ok(_) => {
                self.finished += 1;
                self.candidates = with_snapshot;
                Ok(())
            }
            Err(SnapshotError::Full) => panic!("disk has space"),
            Err(SnapshotError::Failed(_)) => {
                self.candidates.extend(with_snapshot);
                Err(())
            }
        }
    }

    fn work(&mut self, journal: &mut Journal<MemoryDisk>) {
        if self.random.one_in(2) {
            self.disk.stop_after(self.random.below(120));
        }
        for _ in 0..self.random.below(60) {
            let result = match self.random.below(13) {
                0..6 => self.batch(journal),
                6 => self.finish(journal),
                7 => journal.begin_reclaim(self.random.one_in(2)).map_err(drop),
                8..10 => journal.continue_reclaim().map(drop).map_err(drop),
                _ => match journal.sync() {
                    Ok(_) => {
                        self.candidates.drain(..self.candidates.len() - 1).for_each(drop);
                        Ok(())
                    }
                    Err(_) => Err(()),
                },
            };
            if result.is_err() {
                assert!(self.disk.is_stopped(), "only injected faults may cause errors");
                self.stopped += 1;
                return;
            }
        }
        self.disk.stop_after(u64::MAX);
    }
}

#[test]
fn log_and_snapshots_are_consistent_after_any_crash() {
    let (mut stopped, mut forgotten, mut finished) = (0, 0, 0);
    let (mut written_directly, mut refused, mut refused_directly) = (0, 0, 0);
    for seed in crate::crash::seeds(300) {
        let mut world = World::new(seed);
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for _ in 0..12 {
                let mut journal = world.open();
                world.work(&mut journal);
                drop(journal);
                world.crash();
            }
        }));
        assert!(result.is_ok(), "seed {seed}");
        stopped += world.stopped;
        forgotten += world.forgotten;
        finished += world.finished;
        written_directly += world.written_directly;
        refused += world.refused;
        refused_directly += world.refused_directly;
    }
    assert!(stopped > 300 && forgotten > 300 && finished > 1000, "{stopped} {forgotten} {finished}");
    assert!(written_directly > 1000, "{written_directly}");
    assert!(refused > 300 && refused_directly > 300, "{refused} {refused_directly}");
}
