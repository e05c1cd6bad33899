//! The stored state of a partition, as recovery returns it.

use bytes::Bytes;

use crate::{Entry, Lost, Packed, PartitionId};

/// The state machine that recovery loads snapshots into. Storage does not interpret chunks or entries.
pub trait SnapshotState {
    /// Adds one chunk of a snapshot.
    ///
    /// # Errors
    /// The reason why the chunk is malformed.
    fn load(&mut self, chunk: &[u8]) -> Result<(), &'static str>;

    /// The partition that `entry` creates, if it is a split.
    fn split_child(entry: &Entry) -> Option<PartitionId>;
}

/// A partition as storage found it at start.
#[derive(Debug)]
pub struct Recovered<S> {
    /// The partition.
    pub partition: PartitionId,
    /// The latest [`Write::State`](crate::contract::Write::State).
    pub state: Option<Bytes>,
    /// The newest finished snapshot: the `meta` of its `Finish`, and what its chunks hold.
    pub snapshot: Option<(Bytes, S)>,
    /// The highest number of any snapshot file seen; new ones get higher numbers.
    pub newest_snapshot: u64,
    /// The index after which the log begins.
    pub log_start: u64,
    /// The log.
    pub entries: Packed,
    /// What was kept apart of it as lost ([`Write::Lost`](crate::contract::Write::Lost)).
    pub lost: Vec<Lost>,
}

impl<S: SnapshotState> Recovered<S> {
    /// A partition of which nothing is stored.
    pub fn nothing(partition: PartitionId) -> Self {
        Recovered {
            partition,
            state: None,
            snapshot: None,
            newest_snapshot: 0,
            log_start: 0,
            entries: Packed::default(),
            lost: Vec::new(),
        }
    }

    /// The entry of its log that makes `child` of part of it, if there is one.
    pub fn gives_birth_to(&self, child: PartitionId) -> Option<u64> {
        // Only partitions are split.
        if self.partition.keyspace() != 0 {
            return None;
        }
        self.entries.iter().find(|entry| S::split_child(entry) == Some(child)).map(|entry| entry.index)
    }
}
