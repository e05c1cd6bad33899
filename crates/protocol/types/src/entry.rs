//! Entries of a replicated log.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u8)]
pub enum EntryKind {
    /// The first entry of a leader's term, which commits all earlier entries.
    Noop = 0,
    /// A mutation, opaque to Raft.
    Normal = 1,
    /// An encoded Raft `Membership`.
    Membership = 2,
}

impl EntryKind {
    pub fn from_byte(byte: u8) -> Option<EntryKind> {
        match byte {
            0 => Some(EntryKind::Noop),
            1 => Some(EntryKind::Normal),
            2 => Some(EntryKind::Membership),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Starts at 1.
    pub index: u64,
    pub term: u64,
    pub kind: EntryKind,
    pub payload: Bytes,
}

impl Entry {
    /// The size counted against limits. The fixed overhead makes empty entries count too.
    pub fn size(&self) -> usize {
        self.payload.len() + 24
    }
}

/// Identifies one `Effects::persist` batch. Pass it to `Raft::persisted` once the batch is durable. A token
/// also covers all earlier batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PersistToken(pub u64);
