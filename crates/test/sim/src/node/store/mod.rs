//! The production journal on a simulated disk, with the worker's handling of a full disk: batches that do not
//! fit are held back, in order, until there is space.
//!
//! Where the journal allows it, every other batch is written directly to the file, as the server does with
//! asynchronous kernel writes.

mod scrub;

use std::collections::VecDeque;
use std::io::ErrorKind;

use consort_cluster::Placement;
use consort_cluster::contract::Input;
use consort_cluster::contract::recovered::{Recovered, SnapshotContent};
use consort_data::Table;
use consort_storage::journal::{Journal, Options};
use consort_storage::memory::MemoryFile;
use consort_storage::{AppendError, File, MemoryDisk, SnapshotError};
use consort_types::{Batch, Entry, PartitionId, SnapshotWrite};

/// Fatal to the process.
#[derive(Debug)]
pub struct StoreError(pub String);

impl<E: std::fmt::Display> From<E> for StoreError {
    fn from(error: E) -> Self {
        StoreError(error.to_string())
    }
}

#[derive(Clone, Debug, Default)]
pub struct RecoverySummary {
    pub entries: u64,
    pub snapshots: u64,
    pub groups: crate::oracle::copies::RecoveredGroups,
}

#[derive(Debug)]
pub struct Store {
    journal: Journal<MemoryDisk>,
    held_back: VecDeque<Batch>,
    scrub: Option<scrub::Scrub>,
    /// Whether the last snapshot failed for lack of space.
    snapshot_failed: bool,
    /// The file of a direct write that is not yet durable.
    direct_write: Option<MemoryFile>,
    /// The last batch that was written.
    pub written: u64,
    /// Whether a direct write failed for lack of space.
    pub direct_write_refused: bool,
}

impl Store {
    pub fn open(
        disk: &MemoryDisk,
        options: Options,
        placement: &Placement,
    ) -> Result<(Store, Vec<Recovered>, RecoverySummary), StoreError> {
        let make_table = |partition: PartitionId| match placement.get(partition) {
            Some(place) => Table::with_slots(place.first_slot, place.last_slot),
            None => Table::new(),
        };
        let (journal, recovered) = Journal::open(disk.clone(), options.clone(), |partition| {
            SnapshotContent::Table(make_table(partition))
        })?;
        let found = RecoverySummary {
            entries: recovered.iter().map(|found| found.entries.count()).sum(),
            snapshots: recovered.iter().filter(|found| found.snapshot.is_some()).count() as u64,
            groups: crate::oracle::copies::RecoveredGroups::new(&recovered),
        };
        Ok((
            Store {
                journal,
                held_back: VecDeque::new(),
                scrub: options.repairs.then(|| scrub::Scrub::new(options, &recovered)),
                snapshot_failed: false,
                direct_write: None,
                written: 0,
                direct_write_refused: false,
            },
            recovered,
            found,
        ))
    }

    /// Does not sync. Holds the batch back if the disk is full.
    pub fn write(&mut self, batch: Batch) -> Result<(), StoreError> {
        self.finish_direct_write()?;
        self.scrub.iter_mut().for_each(|scrub| scrub.on_batch(&batch));
        self.held_back.push_back(batch);
        let [batch] = self.held_back.make_contiguous() else { return self.write_held_back() };
        if batch.number.is_multiple_of(2)
            && let Some(unwritten) = self.journal.prepare_write(std::iter::once(&*batch))?
        {
            match unwritten.file.write_at(unwritten.offset, &unwritten.bytes) {
                Ok(()) => {
                    (self.written, self.direct_write) = (batch.number, Some(unwritten.file));
                    self.held_back.clear();
                    return Ok(());
                }
                Err(error) if error.kind() == ErrorKind::StorageFull => self.direct_write_refused = true,
                Err(error) => return Err(error.into()),
            }
        }
        self.write_held_back()
    }

    pub fn has_direct_write(&self) -> bool {
        self.direct_write.is_some()
    }

    /// Must precede any other journal call.
    fn finish_direct_write(&mut self) -> Result<(), StoreError> {
        if let Some(file) = self.direct_write.take() {
            file.sync()?;
            let number = self.journal.complete_write();
            self.journal.housekeeping(number.is_multiple_of(4))?;
        }
        Ok(())
    }

    fn write_held_back(&mut self) -> Result<(), StoreError> {
        while let Some(batch) = self.held_back.front() {
            let number = batch.number;
            match self.journal.append(batch) {
                Ok(()) => {
                    self.written = number;
                    self.held_back.pop_front();
                }
                Err(AppendError::Full) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    pub fn retry_held_back(&mut self) -> Result<(), StoreError> {
        self.finish_direct_write()?;
        if self.journal.try_reclaim()? {
            self.snapshot_failed = false;
            self.write_held_back()?;
        }
        Ok(())
    }

    /// Does a part of the work, and returns true if more remains.
    pub fn reclaim(&mut self, begin_on_demand: Option<bool>) -> Result<bool, StoreError> {
        self.finish_direct_write()?;
        if let Some(on_demand) = begin_on_demand {
            self.journal.begin_reclaim(on_demand)?;
        }
        Ok(self.journal.continue_reclaim()?)
    }

    pub fn recovered_sequence(&self) -> u64 {
        self.journal.recovered_sequence()
    }

    pub fn durable_sequence(&self) -> u64 {
        self.journal.durable_sequence()
    }

    pub fn bytes(&self) -> u64 {
        self.journal.bytes()
    }

    pub fn is_full(&self) -> bool {
        self.snapshot_failed || !self.held_back.is_empty() || self.journal.is_full()
    }

    pub fn sync(&mut self) -> Result<(), StoreError> {
        self.finish_direct_write()?;
        self.journal.sync()?;
        self.scrub.iter_mut().for_each(|scrub| scrub.on_sync(&self.journal));
        Ok(())
    }

    pub fn fetch(
        &mut self,
        partition: PartitionId,
        from: u64,
        to: u64,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, StoreError> {
        self.finish_direct_write()?;
        Ok(self.journal.fetch(partition, from, to, max_bytes)?)
    }

    pub fn read_snapshot(
        &mut self,
        partition: PartitionId,
        snapshot: u64,
        offset: u64,
    ) -> Result<Option<Input>, StoreError> {
        self.finish_direct_write()?;
        let chunk = self.journal.read_snapshot(partition, snapshot, offset)?;
        Ok(chunk.map(|(bytes, next)| Input::SnapshotRead { partition, snapshot, bytes, next }))
    }

    pub fn snapshot(&mut self, write: SnapshotWrite) -> Result<Option<Input>, StoreError> {
        self.finish_direct_write()?;
        let (partition, snapshot) = write.file();
        match self.journal.snapshot(write) {
            Err(SnapshotError::Full) => {
                self.snapshot_failed = true;
                Ok(Some(Input::SnapshotFailed { partition, snapshot }))
            }
            result => Ok(result?.map(Input::from)),
        }
    }
}
