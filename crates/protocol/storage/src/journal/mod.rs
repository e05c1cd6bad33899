//! Performs a shard's disk operations: [`Batch`]es, [`SnapshotWrite`]s and fetches. The server's log thread
//! and the simulator share this code.
//!
//! **Guarantees.** [`Journal::open`] returns the durable result of a prefix of the batches and finished
//! snapshots. The prefix extends at least to the last [`Journal::sync`] and the last acknowledged `Finish`.
//! Operations take effect in call order, so a snapshot finished before the batch that trims the log is
//! durable before that batch.
//!
//! A forgotten partition's snapshot is removed after the `Forget` record is durable and before anything else
//! is written for the partition. Recovery therefore never mixes two incarnations of a partition.

mod repair;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use consort_types::{
    Batch, EntryKind, Packed, PartitionId, Payloads, Recovered, Run, SnapshotProgress, SnapshotState,
    SnapshotWrite, Write,
};

pub use self::repair::Needs;
use crate::disk::Disk;
use crate::error::{AppendError, Damage, Failure, OpenError, ReadError};
pub use crate::log::Options;
use crate::log::{Entry, Log, PartitionLog, PreparedWrite, Record};
use crate::lost;
use crate::snapshot::{self, Finished, SnapshotError, Snapshots};

/// Marker file left by an interrupted deletion of the folder's files. The log may then be partial.
const DESTROYING: &str = "destroying";

/// The log and snapshots of one shard.
#[derive(Debug)]
pub struct Journal<D: Disk> {
    disk: Arc<D>,
    log: Log<Arc<D>>,
    snapshots: Snapshots<Arc<D>>,
    /// Partitions with an unsynced `Forget` record. Their snapshots are removed after the next sync.
    forgetting: BTreeSet<u32>,
    /// Partitions that are durably forgotten and have not finished a snapshot since.
    forgotten: BTreeSet<u32>,
    last_batch: u64,
    /// Number of the last batch handed to the caller to write.
    last_prepared: u64,
    /// Number of a batch that was cut short by a full disk, and how many of its records were written.
    partial_batch: (u64, usize),
    repair: repair::State,
}

impl<D: Disk> Journal<D> {
    /// Recovers the folder, loading each partition's snapshot into an `empty_state`.
    pub fn open<S: SnapshotState>(
        disk: D,
        options: Options,
        mut empty_state: impl FnMut(PartitionId) -> S,
    ) -> Result<(Journal<D>, Vec<Recovered<S>>), OpenError> {
        let disk = Arc::new(disk);
        check_not_destroyed(&disk)?;
        let (mut log, partitions) = Log::open(Arc::clone(&disk), options)?;
        let snapshots = open_snapshots(&disk, &log)?;
        let forgotten: BTreeSet<u32> = std::mem::take(&mut log.forgotten).into_iter().collect();
        let mut found: BTreeMap<u32, Recovered<S>> = BTreeMap::new();
        for partition in partitions {
            found.insert(partition.partition, recovered(partition)?);
        }
        for finished in snapshots.finished() {
            let partition = PartitionId(finished.partition);
            let empty = empty_state(partition);
            let (number, meta, content) = load(&disk, finished, empty)?;
            let state = found.entry(finished.partition).or_insert_with(|| Recovered::empty(partition));
            state.newest_snapshot = number;
            state.snapshot = Some((meta, content));
        }
        for (partition, state) in &mut found {
            state.newest_snapshot = state.newest_snapshot.max(snapshots.newest_unfinished(*partition));
        }
        // A split child needs no snapshot if its parent's log still contains the split.
        let awaits_split = |child| found.values().any(|other| other.split_index(child).is_some());
        let lacks_snapshot = |found: &&Recovered<S>| {
            found.log_start > 0 && found.snapshot.is_none() && !awaits_split(found.partition)
        };
        if let Some(incomplete) = found.values().find(lacks_snapshot) {
            let PartitionId(partition) = incomplete.partition;
            let reason = format!(
                "the log begins after {}, but the snapshot of earlier entries is missing",
                incomplete.log_start
            );
            return Err(Damage::new(format!("snap-{partition:08x}"), 0, reason).into());
        }
        let mut repair = repair::State::default();
        for (partition, entries) in lost::read_all(&disk)? {
            repair.on_lost_replaced(partition, &entries);
            let empty_partition = || Recovered::empty(PartitionId(partition));
            found.entry(partition).or_insert_with(empty_partition).lost.extend(entries);
        }
        let journal = Journal {
            disk,
            log,
            snapshots,
            forgetting: BTreeSet::new(),
            forgotten,
            last_batch: 0,
            last_prepared: 0,
            partial_batch: (0, 0),
            repair,
        };
        Ok((journal, found.into_values().collect()))
    }

    /// Appends a batch atomically. A batch that forgets a partition and then writes to it again is split into
    /// two atomic parts. The batch is durable after the next [`Journal::sync`].
    ///
    /// # Errors
    /// [`AppendError::Full`] if nothing, or only the first part, was written. The worker keeps this batch and
    /// later ones, notifies the shard with `Input::Disk`, and retries once [`Journal::try_reclaim`] finds
    /// space. This is rare if it checks [`Journal::is_full`] after each batch and reports promptly. Any other
    /// error is fatal.
    pub fn append(&mut self, batch: &Batch) -> Result<(), AppendError> {
        self.append_now(batch)?;
        self.maintain()
    }

    /// Like [`Journal::append`], but does not call [`Journal::maintain`].
    pub fn append_now(&mut self, batch: &Batch) -> Result<(), AppendError> {
        let number = number_after(self.last_batch, batch);
        for (index, write) in batch.writes.iter().enumerate() {
            match write {
                Write::Lost { partition, entries } => {
                    let stored = lost::write(&self.disk, partition.0, entries).map_err(AppendError::from);
                    if let Err(AppendError::Full) = stored {
                        // Free the spares for a retry: all later writes, including votes, wait for this one,
                        // and they fit in the newest segment.
                        self.log.release_spares(true).map_err(AppendError::Failed)?;
                    }
                    stored?;
                    self.repair.on_lost_replaced(partition.0, entries);
                }
                Write::Forget { partition } if !stores_lost(&batch.writes[index..], *partition) => {
                    lost::remove(&self.disk, partition.0).map_err(AppendError::Failed)?;
                    self.repair.on_lost_replaced(partition.0, &[]);
                }
                _ => {}
            }
        }
        let mut records = Vec::with_capacity(batch.writes.len());
        records.extend(batch.writes.iter().filter_map(record));
        if records.iter().any(|record| self.forgetting.contains(&record.partition())) {
            self.sync().map_err(AppendError::Failed)?;
        }
        let (partial_number, written) = std::mem::take(&mut self.partial_batch);
        let mut rest = &records[if partial_number == number { written } else { 0 }..];
        while !rest.is_empty() {
            if rest.len() < records.len() {
                self.sync().map_err(AppendError::Failed)?;
            }
            let (part, after) = rest.split_at(atomic_prefix_len(rest));
            if let Err(error) = self.log.append_slices(part) {
                self.partial_batch = (number, records.len() - rest.len());
                return Err(error);
            }
            for forget in part.iter().filter(|record| is_forget(record)) {
                self.snapshots.abort_all(forget.partition());
                self.forgetting.insert(forget.partition());
            }
            rest = after;
        }
        self.last_batch = number;
        Ok(())
    }

    /// Encodes batches as one atomic group for the caller to write and make durable. They count as appended
    /// after [`Journal::complete_write`]; no other method may be called in between. On `None`, or if the
    /// caller's write finds the disk full, they must go through [`Journal::append`]. All errors are fatal.
    pub fn prepare_write<'a>(
        &mut self,
        batches: impl Iterator<Item = &'a Batch> + Clone,
    ) -> Result<Option<PreparedWrite<D::File>>, AppendError> {
        let count = batches.clone().map(|batch| batch.writes.len()).sum();
        let mut records = Vec::with_capacity(count);
        batches.clone().for_each(|batch| records.extend(batch.writes.iter().filter_map(record)));
        if records.len() < count || records.iter().any(is_forget) || !self.forgetting.is_empty() {
            return Ok(None);
        }
        let prepared = self.log.prepare_write(&records)?;
        self.last_prepared = batches.fold(self.last_batch, number_after);
        Ok(prepared)
    }

    /// Confirms that the prepared write is durable. Returns the number of its last batch.
    pub fn complete_write(&mut self) -> u64 {
        self.log.complete_write();
        self.last_batch = self.last_prepared;
        self.last_batch
    }

    /// For callers that bypass [`Journal::append`]: prepares space and releases unneeded segments. With
    /// `is_idle`, also records on disk that the last batch is durable, as the next batch would. All errors
    /// are fatal.
    pub fn housekeeping(&mut self, is_idle: bool) -> Result<(), AppendError> {
        self.log.warm_cache();
        self.maintain()?;
        if is_idle || !self.log.is_durable() {
            self.sync().map_err(AppendError::Failed)?;
        } else {
            self.log.release().map_err(AppendError::Failed)?;
        }
        Ok(())
    }

    /// Prepares space in proportion to the bytes written since the last call. All errors are fatal.
    pub fn maintain(&mut self) -> Result<(), AppendError> {
        match self.log.maintain() {
            Ok(_) | Err(AppendError::Full) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Begins returning unused space ([`Log::begin_reclaim`]). Call it at regular intervals, each time
    /// followed by [`Journal::continue_reclaim`]. All errors are fatal.
    pub fn begin_reclaim(&mut self, on_demand: bool) -> Result<(), AppendError> {
        self.sync().map_err(AppendError::Failed)?;
        self.log.begin_reclaim(on_demand)
    }

    /// Returns true if it must be called again. Other calls may come in between. All errors are fatal.
    pub fn continue_reclaim(&mut self) -> Result<bool, AppendError> {
        // The segment with a `Forget` record must stay until the partition's snapshot is removed.
        if !self.forgetting.is_empty() {
            self.sync().map_err(AppendError::Failed)?;
        }
        self.log.continue_reclaim()
    }

    /// May be synced concurrently with appends, leaving less work for [`Journal::sync`].
    pub fn newest_file(&self) -> D::File {
        self.log.newest_file()
    }

    /// Bytes that can be appended before the log must roll to a new segment, which is slow.
    pub fn remaining_bytes(&self) -> u64 {
        self.log.remaining_bytes()
    }

    /// Returns the number of the last batch, or 0 if there is none. All errors are fatal.
    pub fn sync(&mut self) -> Result<u64, Failure> {
        self.log.flush()?;
        for partition in std::mem::take(&mut self.forgetting) {
            self.snapshots.remove(partition)?;
            self.repair.on_snapshot_replaced(partition);
            self.forgotten.insert(partition);
        }
        self.log.release()?;
        Ok(self.last_batch)
    }

    /// Reads `from..=to` until the payloads reach `max_bytes`: at least one entry, unless they are no longer
    /// in the log or await repair. All errors are fatal.
    pub fn fetch(
        &mut self,
        partition: PartitionId,
        from: u64,
        to: u64,
        max_bytes: usize,
    ) -> Result<Vec<consort_types::Entry>, ReadError> {
        let entries = self.log.read_intact(partition.0, from, to, max_bytes)?;
        entries.into_iter().map(|entry| raft_entry(partition.0, entry).map_err(ReadError::from)).collect()
    }

    /// Reads the chunk at `offset` (0 for the first) of a finished snapshot, and returns it with the offset
    /// of the next. `None` if the snapshot was removed or replaced. All errors are fatal.
    pub fn read_snapshot(
        &self,
        partition: PartitionId,
        number: u64,
        offset: u64,
    ) -> Result<Option<(Bytes, u64)>, OpenError> {
        let finished = self.snapshots.finished().find(|finished| finished.partition == partition.0);
        finished.map_or(Ok(None), |finished| snapshot::read_chunk(&self.disk, finished, number, offset))
    }

    /// Returns the acknowledgement for the shard; `None` for an abort or an abandoned file. On
    /// [`SnapshotError::Full`] the unfinished file is removed and its remaining chunks are ignored. Any other
    /// error is fatal.
    pub fn snapshot(&mut self, write: SnapshotWrite) -> Result<Option<SnapshotProgress>, SnapshotError> {
        let written = self.write_snapshot(write);
        if let Err(SnapshotError::Full) = written {
            // Free spare segments so that the next attempt may succeed.
            self.log.release_spares(false).map_err(SnapshotError::Failed)?;
        }
        written
    }

    fn write_snapshot(&mut self, write: SnapshotWrite) -> Result<Option<SnapshotProgress>, SnapshotError> {
        let (partition, snapshot, sequence, written) = match write {
            SnapshotWrite::Chunk { partition, snapshot, sequence, bytes } => (
                partition,
                snapshot,
                sequence,
                self.snapshots.chunk(partition.0, snapshot, sequence, &bytes)?,
            ),
            SnapshotWrite::Finish { partition, snapshot, sequence, meta } => {
                self.revive(partition.0)?;
                let is_finished = self.snapshots.finish(partition.0, snapshot, sequence, &meta)?;
                if is_finished {
                    self.repair.on_snapshot_replaced(partition.0);
                }
                (partition, snapshot, sequence, is_finished)
            }
            SnapshotWrite::Abort { partition, snapshot } => {
                self.snapshots.abort(partition.0, snapshot);
                return Ok(None);
            }
            SnapshotWrite::Discard { partition } => {
                self.snapshots.abort_all(partition.0);
                self.snapshots.remove(partition.0).map_err(SnapshotError::Failed)?;
                self.repair.on_snapshot_replaced(partition.0);
                return Ok(None);
            }
        };
        Ok(written.then_some(SnapshotProgress { partition, snapshot, sequence }))
    }

    /// Keeps recovery from taking a snapshot finished now for one from before the `Forget`.
    fn revive(&mut self, partition: u32) -> Result<(), SnapshotError> {
        if self.forgetting.contains(&partition) {
            self.sync().map_err(SnapshotError::Failed)?;
        }
        if self.forgotten.contains(&partition) {
            // A no-op record, so that `Forget` is no longer the partition's last record.
            match self.log.append(&[Record::Trim { partition, position: 0 }]) {
                Ok(()) => {
                    self.sync().map_err(SnapshotError::Failed)?;
                }
                Err(AppendError::Full) => {
                    self.snapshots.abort_all(partition);
                    return Err(SnapshotError::Full);
                }
                Err(AppendError::Failed(failure)) => return Err(SnapshotError::Failed(failure)),
                Err(AppendError::Corrupt(_)) => unreachable!("appending does not read"),
            }
            self.forgotten.remove(&partition);
        }
        Ok(())
    }

    /// The sequence number at which the log ended when it was opened.
    pub fn recovered_sequence(&self) -> u64 {
        self.log.recovered
    }

    /// Every later [`Journal::recovered_sequence`] of this folder is at least this.
    pub fn durable_sequence(&self) -> u64 {
        self.log.durable()
    }

    /// The size of the segments, spares and finished snapshots.
    pub fn bytes(&self) -> u64 {
        self.log.bytes() + self.log.spare_bytes() + self.snapshots.bytes()
    }

    /// Small writes still fit for a while ([`Log::is_full`]).
    pub fn is_full(&self) -> bool {
        self.log.is_full()
    }

    /// Returns true if there is free space again. All errors are fatal.
    pub fn try_reclaim(&mut self) -> Result<bool, Failure> {
        self.log.try_reclaim()
    }
}

pub(crate) fn check_not_destroyed(disk: &impl Disk) -> Result<(), OpenError> {
    let names = disk.list().map_err(Failure::during("list", "folder"))?;
    if names.iter().any(|name| name == DESTROYING) {
        let reason = "an earlier rebuild was interrupted after removing some files; it must be run again";
        return Err(Damage::new(DESTROYING, 0, reason).into());
    }
    Ok(())
}

/// Opens the snapshots beside a freshly opened log, and removes those of forgotten partitions.
pub(crate) fn open_snapshots<D: Disk + Clone>(disk: &D, log: &Log<D>) -> Result<Snapshots<D>, OpenError> {
    let mut snapshots = Snapshots::open(disk.clone())?;
    for partition in &log.forgotten {
        snapshots.remove(*partition)?;
    }
    if log.is_new && snapshots.finished().next().is_some() {
        return Err(Damage::new("wal-00000001", 0, "there are snapshots, but the log is missing").into());
    }
    Ok(snapshots)
}

/// Numbers never decrease: a durable batch implies that all earlier ones are durable.
fn number_after(last: u64, batch: &Batch) -> u64 {
    let number = batch.number;
    assert!(number >= last, "batch {number} is written after batch {last}");
    number
}

fn is_forget<P>(record: &Record<P>) -> bool {
    matches!(record, Record::Forget { .. })
}

/// The longest prefix in which no record follows a `Forget` of its partition.
fn atomic_prefix_len<P>(records: &[Record<P>]) -> usize {
    let mut forgotten = BTreeSet::new();
    let follows_forget = |record: &Record<P>| {
        let was_forgotten = forgotten.contains(&record.partition());
        if is_forget(record) {
            forgotten.insert(record.partition());
        }
        was_forgotten
    };
    records.iter().position(follows_forget).unwrap_or(records.len())
}

/// `None` if the write is stored outside the log.
fn record(write: &Write) -> Option<Record<&[u8]>> {
    Some(match write {
        Write::Append { partition, entry } => {
            let consort_types::Entry { index, term, kind, payload } = entry;
            let entry = Entry { position: *index, epoch: *term, kind: *kind as u8, payload: &payload[..] };
            Record::Append { partition: partition.0, entry }
        }
        Write::State { partition, state } => Record::State { partition: partition.0, bytes: state },
        Write::Reset { partition, index } => Record::Reset { partition: partition.0, position: *index },
        Write::Trim { partition, index } => Record::Trim { partition: partition.0, position: *index },
        Write::Forget { partition } => Record::Forget { partition: partition.0 },
        Write::Lost { .. } => return None,
    })
}

/// Such a list replaces the earlier one, which a crash in between must not lose.
fn stores_lost(writes: &[Write], of: PartitionId) -> bool {
    writes.iter().any(|write| matches!(write, Write::Lost { partition, .. } if *partition == of))
}

fn kind_of<P>(partition: u32, entry: &Entry<P>) -> Result<EntryKind, Damage> {
    let Entry { position, kind, .. } = entry;
    EntryKind::from_byte(*kind).ok_or_else(|| {
        let reason = format!("entry {position} of partition {partition} has unknown kind {kind}");
        Damage::new("the log", 0, reason)
    })
}

pub(crate) fn raft_entry(partition: u32, entry: Entry) -> Result<consort_types::Entry, Damage> {
    let kind = kind_of(partition, &entry)?;
    Ok(consort_types::Entry { index: entry.position, term: entry.epoch, kind, payload: entry.payload })
}

fn recovered<S: SnapshotState>(found: PartitionLog<Payloads>) -> Result<Recovered<S>, Damage> {
    let PartitionLog { partition, state, start, entries } = found;
    let runs = entries.into_iter().map(|run| {
        let kind = kind_of(partition, &run)?;
        Ok(Run { first: run.position, term: run.epoch, kind, payloads: run.payload })
    });
    let entries = Packed::new(runs.collect::<Result<_, Damage>>()?);
    Ok(Recovered { state, log_start: start, entries, ..Recovered::empty(PartitionId(partition)) })
}

/// Returns the snapshot's number, metadata and content.
fn load<D: Disk, S: SnapshotState>(
    disk: &D,
    finished: Finished,
    mut content: S,
) -> Result<(u64, Bytes, S), OpenError> {
    let (number, meta) = snapshot::read(disk, finished, |chunk| content.load(chunk))?;
    Ok((number, meta, content))
}
