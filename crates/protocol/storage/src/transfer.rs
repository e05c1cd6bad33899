//! Copies partitions from the folder of a stopped shard to another folder.
//!
//! The source is recovered as at any start, and otherwise stays as it is. Entries pass through memory in
//! small batches, so only the logs' indexes grow with the data.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use consort_types::{PartitionId, SnapshotState};

use crate::disk::Disk;
use crate::error::{AppendError, Failure, OpenError, ReadError};
use crate::journal::{check_not_destroyed, open_snapshots, raft_entry};
use crate::log::{Entry, Log, Options, Record};
use crate::lost;
use crate::snapshot::{self, Finished};

const BATCH_BYTES: usize = 256 << 10;
const BATCH_ENTRIES: u64 = 4096;

#[derive(Debug, Default)]
struct Stored {
    state: Option<Bytes>,
    /// `None` if the log has no record of the partition.
    log_start: Option<u64>,
    snapshot: Option<Finished>,
    lost_file: Option<String>,
}

/// A folder to copy from. Methods panic for a partition that is not among [`Source::partitions`].
#[derive(Debug)]
pub struct Source<D: Disk> {
    disk: Arc<D>,
    log: Log<Arc<D>>,
    stored: BTreeMap<u32, Stored>,
}

impl<D: Disk> Source<D> {
    pub fn open(disk: D, options: Options) -> Result<Source<D>, OpenError> {
        let disk = Arc::new(disk);
        check_not_destroyed(&disk)?;
        let (log, partitions) = Log::open_without_entries(Arc::clone(&disk), options)?;
        let mut stored = BTreeMap::new();
        for found in partitions {
            let logged = Stored { state: found.state, log_start: Some(found.start), ..Stored::default() };
            stored.insert(found.partition, logged);
        }
        for finished in open_snapshots(&disk, &log)?.finished() {
            stored.entry(finished.partition).or_default().snapshot = Some(finished);
        }
        for name in disk.list().map_err(Failure::during("list", "folder"))? {
            if let Some(partition) = lost::finished_partition(&name) {
                stored.entry(partition).or_default().lost_file = Some(name);
            }
        }
        Ok(Source { disk, log, stored })
    }

    /// The sequence number at which the log ended when it was opened.
    pub fn recovered_sequence(&self) -> u64 {
        self.log.recovered
    }

    /// Every partition that [`Journal::open`](crate::Journal::open) would return.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.stored.keys().copied().map(PartitionId)
    }

    /// The partition's files beside the log. They are valid in any folder and are never written to again, so
    /// the caller may link them.
    pub fn files(&self, partition: PartitionId) -> impl Iterator<Item = String> {
        let stored = &self.stored[&partition.0];
        stored.snapshot.map(snapshot::finished_name).into_iter().chain(stored.lost_file.clone())
    }

    /// Appends the partition's live records to a log that has none of it. The caller must sync `target`.
    pub fn copy_log(&self, partition: PartitionId, target: &mut Log<impl Disk>) -> Result<(), AppendError> {
        let PartitionId(partition) = partition;
        let stored = &self.stored[&partition];
        let start = stored.log_start.map(|position| Record::Reset { partition, position });
        let state = stored.state.clone().map(|bytes| Record::State { partition, bytes });
        target.append(&start.into_iter().chain(state).collect::<Vec<_>>())?;
        self.for_each_batch(partition, |entries| {
            let records = entries.into_iter().map(|entry| Record::Append { partition, entry });
            target.append(&records.collect::<Vec<_>>())
        })
    }

    /// Loads the partition's snapshot, if it has one.
    pub fn load_snapshot(
        &self,
        partition: PartitionId,
        state: &mut impl SnapshotState,
    ) -> Result<(), OpenError> {
        let Some(finished) = self.stored[&partition.0].snapshot else { return Ok(()) };
        snapshot::read(&self.disk, finished, |chunk| state.load(chunk)).map(drop)
    }

    /// Visits the partition's entries in order, whether they are committed or not.
    pub fn for_each_entry(
        &self,
        partition: PartitionId,
        mut visit: impl FnMut(consort_types::Entry),
    ) -> Result<(), OpenError> {
        self.for_each_batch(partition.0, |entries| {
            Ok(entries.into_iter().try_for_each(|entry| raft_entry(partition.0, entry).map(&mut visit))?)
        })
    }

    fn for_each_batch<E: From<ReadError>>(
        &self,
        partition: u32,
        mut visit: impl FnMut(Vec<Entry>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut last = self.stored[&partition].log_start.unwrap_or(0);
        loop {
            let entries = self.log.read(partition, last + 1, last + BATCH_ENTRIES, BATCH_BYTES)?;
            if entries.is_empty() {
                return Ok(());
            }
            last += entries.len() as u64;
            visit(entries)?;
        }
    }
}
