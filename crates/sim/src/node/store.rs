//! The production journal on a simulated disk, and what a driver does around it: batches that a full disk would not take
//! are held back, in order, until there is room.
//!
//! Every other batch is written past the journal if that allows it, as the server has the kernel do it.

use std::collections::VecDeque;
use std::io::ErrorKind;

use consort_core::{Batch, Entry, PartitionId, SnapshotWrite};
use consort_data::Table;
use consort_replication::Placement;
use consort_replication::contract::Input;
use consort_replication::contract::recovered::Content;
use consort_replication::shard::Recovered;
use consort_storage::journal::{Journal, Options};
use consort_storage::memory::MemoryFile;
use consort_storage::{AppendError, File, MemoryDisk, SnapshotError};

/// The process cannot go on: in words.
#[derive(Debug)]
pub struct Broken(pub String);

impl<E: std::fmt::Display> From<E> for Broken {
    fn from(error: E) -> Self {
        Broken(error.to_string())
    }
}

/// What recovery found.
#[derive(Clone, Debug, Default)]
pub struct Found {
    /// Log entries.
    pub entries: u64,
    /// Snapshots.
    pub snapshots: u64,
    /// What there is of groups.
    pub groups: crate::oracle::copies::Found,
}

/// The journal of one process.
#[derive(Debug)]
pub struct Store {
    journal: Journal<MemoryDisk>,
    held_back: VecDeque<Batch>,
    /// There was no room for a snapshot when it was last tried.
    snapshot_failed: bool,
    /// What was last written past the journal, and is not durable yet.
    written_past: Option<MemoryFile>,
    /// The last batch that was written.
    pub written: u64,
    /// There was no room for what was to be written past the journal.
    pub refused: bool,
}

impl Store {
    /// Recovers what the disk holds.
    ///
    /// # Errors
    /// Something that was durable cannot be read.
    pub fn open(
        disk: &MemoryDisk,
        options: Options,
        placement: &Placement,
    ) -> Result<(Store, Vec<Recovered>, Found), Broken> {
        let make_table = |partition: PartitionId| match placement.get(partition) {
            Some(place) => Table::with_slots(place.first_slot, place.last_slot),
            None => Table::new(),
        };
        let (journal, recovered) =
            Journal::open(disk.clone(), options, |partition| Content::Table(make_table(partition)))?;
        let found = Found {
            entries: recovered.iter().map(|found| found.entries.count()).sum(),
            snapshots: recovered.iter().filter(|found| found.snapshot.is_some()).count() as u64,
            groups: crate::oracle::copies::Found::of(&recovered),
        };
        Ok((
            Store {
                journal,
                held_back: VecDeque::new(),
                snapshot_failed: false,
                written_past: None,
                written: 0,
                refused: false,
            },
            recovered,
            found,
        ))
    }

    /// Writes a batch, or holds it back if the disk is full. It is not durable yet.
    ///
    /// # Errors
    /// The process has to stop.
    pub fn write(&mut self, batch: Batch) -> Result<(), Broken> {
        self.end_write()?;
        self.held_back.push_back(batch);
        let [batch] = self.held_back.make_contiguous() else { return self.write_held_back() };
        if batch.number.is_multiple_of(2)
            && let Some(unwritten) = self.journal.append_unwritten(std::iter::once(&*batch))?
        {
            match unwritten.file.write_at(unwritten.offset, &unwritten.bytes) {
                Ok(()) => {
                    (self.written, self.written_past) = (batch.number, Some(unwritten.file));
                    self.held_back.clear();
                    return Ok(());
                }
                Err(error) if error.kind() == ErrorKind::StorageFull => self.refused = true,
                Err(error) => return Err(error.into()),
            }
        }
        self.write_held_back()
    }

    /// Is a batch under way that was written past the journal?
    pub fn has_written_past(&self) -> bool {
        self.written_past.is_some()
    }

    /// The journal takes no other call before this.
    fn end_write(&mut self) -> Result<(), Broken> {
        if let Some(file) = self.written_past.take() {
            file.sync()?;
            let number = self.journal.note_written();
            self.journal.keep_house(number.is_multiple_of(4))?;
        }
        Ok(())
    }

    fn write_held_back(&mut self) -> Result<(), Broken> {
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

    /// Looks again whether there is room, and writes what was held back if so.
    ///
    /// # Errors
    /// The process has to stop.
    pub fn try_again(&mut self) -> Result<(), Broken> {
        self.end_write()?;
        if self.journal.try_reclaim()? {
            self.snapshot_failed = false;
            self.write_held_back()?;
        }
        Ok(())
    }

    /// Is the disk full?
    pub fn is_full(&self) -> bool {
        self.snapshot_failed || !self.held_back.is_empty() || self.journal.is_full()
    }

    /// Makes durable what was written.
    ///
    /// # Errors
    /// The process has to stop.
    pub fn sync(&mut self) -> Result<(), Broken> {
        self.end_write()?;
        self.journal.sync()?;
        Ok(())
    }

    /// Reads entries back.
    ///
    /// # Errors
    /// The process has to stop.
    pub fn fetch(
        &mut self,
        partition: PartitionId,
        from: u64,
        to: u64,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, Broken> {
        self.end_write()?;
        Ok(self.journal.fetch(partition, from, to, max_bytes)?)
    }

    /// Writes a piece of a snapshot. What to tell the shard; nothing if there is nothing to tell.
    ///
    /// # Errors
    /// The process has to stop.
    pub fn snapshot(&mut self, write: SnapshotWrite) -> Result<Option<Input>, Broken> {
        self.end_write()?;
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
