//! The records that replicas ask the write-ahead log and the snapshot files to persist.

use std::time::Duration;

use bytes::Bytes;

use crate::entry::Entry;
use crate::ids::PartitionId;

/// A watched key: `EXEC` proceeds only if its fingerprint is unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watch {
    pub key: Bytes,
    /// The hash of the key's type, value and expiry; 0 if absent.
    pub fingerprint: u128,
}

/// The maximum time until an [`Urgency::Relaxed`] batch becomes durable.
pub const RELAXED_SYNC: Duration = Duration::from_secs(1);

/// Affects only latency: outputs that depend on durability are held back however long it takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// A request is waiting for the batch.
    #[default]
    Immediate,
    /// Usually nothing is waiting: sync after a few milliseconds, together with later batches.
    Soon,
    /// Nothing is waiting: sync within [`RELAXED_SYNC`].
    Relaxed,
}

/// Log records that become durable together. Batch numbers are consecutive.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// The number reported by `Input::Persisted`.
    pub number: u64,
    pub writes: Vec<Write>,
    pub urgency: Urgency,
    /// Whether the shard needs an `Input::Written` for this batch.
    pub notify_written: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// An index at or below the partition's last index first truncates the log from that index.
    Append { partition: PartitionId, entry: Entry },
    /// The partition's hard state (term, vote, commit). The latest record wins.
    State { partition: PartitionId, state: Bytes },
    /// Empties the partition's log, which continues after `index`, because a received snapshot replaces it.
    Reset { partition: PartitionId, index: u64 },
    /// Entries up to and including `index` may be deleted, because a durable snapshot covers them.
    Trim { partition: PartitionId, index: u64 },
    /// Discards all state of a partition that is no longer held here.
    Forget { partition: PartitionId },
    /// Replaces the partition's lost writes. They become durable before any other record of the batch.
    Lost { partition: PartitionId, entries: Vec<Lost> },
}

/// A write that was in a primary's log but is not in its successor's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lost {
    /// Its index in the old log.
    pub index: u64,
    pub term: u64,
    /// `None` if unknown, as after a restart.
    pub acknowledged: Option<bool>,
    /// The wall-clock time at which the loss was detected.
    pub found_ms: u64,
    pub payload: Bytes,
    /// The `WATCH` fingerprints of its keys before the write, in the surviving log; `None` if unknown.
    pub before: Option<Vec<Watch>>,
}

/// An operation on a partition's snapshot file. A file is valid only after `Finish`, and then replaces the
/// partition's older files. `snapshot` is unique per partition.
#[derive(Clone, Debug)]
pub enum SnapshotWrite {
    /// A slice of the table (`Table::slice`). Sequence numbers start at 0.
    Chunk {
        partition: PartitionId,
        snapshot: u64,
        sequence: u64,
        bytes: Bytes,
    },
    /// Completes the file with the snapshot's metadata, which is opaque to storage.
    Finish {
        partition: PartitionId,
        snapshot: u64,
        sequence: u64,
        meta: Bytes,
    },
    Abort {
        partition: PartitionId,
        snapshot: u64,
    },
    /// Deletes all files, finished or not, of a dropped replica whose log is durably empty.
    Discard {
        partition: PartitionId,
    },
}

impl SnapshotWrite {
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
