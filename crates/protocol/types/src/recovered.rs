//! The stored state of a partition, as recovery returns it.

use bytes::Bytes;

use crate::{Entry, Lost, Malformed, Packed, PartitionId};

/// The state machine that recovery loads snapshots into. Storage does not interpret chunks or entries.
pub trait SnapshotState {
    /// Adds one chunk, or returns why it is malformed.
    fn load(&mut self, chunk: &[u8]) -> Result<(), Malformed>;

    /// The partition that `entry` creates, if it is a split.
    fn split_child(entry: &Entry) -> Option<PartitionId>;
}

#[derive(Debug)]
pub struct Recovered<S> {
    pub partition: PartitionId,
    /// The latest [`Write::State`](crate::Write::State).
    pub state: Option<Bytes>,
    /// The newest finished snapshot: the `meta` of its `Finish`, and its contents.
    pub snapshot: Option<(Bytes, S)>,
    /// The highest number of any snapshot file seen; new ones get higher numbers.
    pub newest_snapshot: u64,
    /// The index after which the log begins.
    pub log_start: u64,
    pub entries: Packed,
    pub lost: Vec<Lost>,
}

impl<S: SnapshotState> Recovered<S> {
    pub fn empty(partition: PartitionId) -> Self {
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

    pub fn split_index(&self, child: PartitionId) -> Option<u64> {
        // Groups of other keyspaces are never split.
        if !self.partition.is_raft() {
            return None;
        }
        self.entries.iter().find(|entry| S::split_child(entry) == Some(child)).map(|entry| entry.index)
    }
}
