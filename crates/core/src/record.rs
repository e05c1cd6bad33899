//! The records that replicas ask the write-ahead log and the snapshot files to persist.

use std::time::Duration;

use bytes::Bytes;

use crate::entry::Entry;
use crate::ids::PartitionId;

/// A key that a transaction depends on: `EXEC` goes ahead only if its fingerprint is still this one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watch {
    /// The key.
    pub key: Bytes,
    /// Hash of its type, value and expiry as [`fingerprint`] gave it; 0 if absent.
    pub fingerprint: u128,
}

/// A batch that is [`Urgency::Relaxed`] becomes durable after this time at the latest.
pub const RELAXED_SYNC: Duration = Duration::from_secs(1);

/// How soon records are to be durable. What claims that they are is held back until then, however long it takes: this is about speed alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// Somebody waits for it.
    #[default]
    AtOnce,
    /// Mostly nobody does: a few milliseconds later, together with what comes until then.
    Soon,
    /// Nobody does: within [`RELAXED_SYNC`].
    Relaxed,
}

/// Log records that become durable together. Numbers rise by one.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// The number that [`Input::Persisted`] names.
    pub number: u64,
    /// The records, in order.
    pub writes: Vec<Write>,
    /// How soon it is to be durable.
    pub urgency: Urgency,
    /// Something waits for it to be written.
    pub tells_written: bool,
}

/// A record for the write-ahead log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// An entry. An index at or below the partition's last drops that entry and all after it first.
    Append { partition: PartitionId, entry: Entry },
    /// The partition's small state (term, vote, commit): the latest wins.
    State { partition: PartitionId, state: Bytes },
    /// The partition's log is emptied and goes on after `index` (a snapshot from elsewhere took its place).
    Reset { partition: PartitionId, index: u64 },
    /// Entries up to and including `index` are not needed any more (a durable snapshot holds them).
    Trim { partition: PartitionId, index: u64 },
    /// The partition is no longer held here: forget everything about it.
    Forget { partition: PartitionId },
    /// All entries of the partition that primaries had and their successors have not, as far as this node has to keep them:
    /// in the place of those that it kept before, durably before any record of the same batch.
    Lost { partition: PartitionId, entries: Vec<Lost> },
}

/// A write that was in the log of a primary and is not in that of its successor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lost {
    /// Where it stood.
    pub index: u64,
    /// The term in which it was written.
    pub term: u64,
    /// Had the client been told that it was done? `None`: not known, as after a restart.
    pub acknowledged: Option<bool>,
    /// When it was found to be lost, in wall clock milliseconds.
    pub found_ms: u64,
    /// The entry's payload.
    pub payload: Bytes,
    /// What its keys were before it, as `WATCH` sees them, in the log that goes on without it; `None`: not known.
    pub before: Option<Vec<Watch>>,
}

/// Pieces of a snapshot file of one partition. A file without `Finish` never counts. `snapshot` is unique per partition;
/// a finished file replaces the partition's older ones.
#[derive(Clone, Debug)]
pub enum SnapshotWrite {
    /// A slice of the table ([`data::Table::slice`]). Sequences count from 0.
    Chunk { partition: PartitionId, snapshot: u64, sequence: u64, bytes: Bytes },
    /// The last piece: what the snapshot stands for, opaque to storage.
    Finish { partition: PartitionId, snapshot: u64, sequence: u64, meta: Bytes },
    /// Throw the unfinished file away.
    Abort { partition: PartitionId, snapshot: u64 },
    /// Throw all files of the partition away, finished or not: it was given up, and its log is empty (durably so).
    Discard { partition: PartitionId },
}

impl SnapshotWrite {
    /// The file that it is about: partition and number.
    pub fn file(&self) -> (PartitionId, u64) {
        match *self {
            SnapshotWrite::Chunk { partition, snapshot, .. }
            | SnapshotWrite::Finish { partition, snapshot, .. }
            | SnapshotWrite::Abort { partition, snapshot } => (partition, snapshot),
            SnapshotWrite::Discard { partition } => (partition, u64::MAX),
        }
    }
}

/// Reports that a [`SnapshotWrite::Chunk`] is written, or that a [`SnapshotWrite::Finish`] is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotProgress {
    pub partition: PartitionId,
    pub snapshot: u64,
    pub sequence: u64,
}
