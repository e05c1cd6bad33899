//! Entries of a replicated log.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// What an entry is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u8)]
pub enum EntryKind {
    /// The first of a leader's term: commits what went before.
    Noop = 0,
    /// A mutation, opaque here.
    Normal = 1,
    /// A [`Membership`], encoded.
    Membership = 2,
}

impl EntryKind {
    /// The kind that a byte stands for.
    pub fn from_byte(byte: u8) -> Option<EntryKind> {
        match byte {
            0 => Some(EntryKind::Noop),
            1 => Some(EntryKind::Normal),
            2 => Some(EntryKind::Membership),
            _ => None,
        }
    }
}

/// A log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its place in the log, from 1.
    pub index: u64,
    /// The term of the leader that made it.
    pub term: u64,
    /// What it is for.
    pub kind: EntryKind,
    /// Its content.
    pub payload: Bytes,
}

impl Entry {
    /// What an entry counts for in limits, in bytes: its payload and a little for the rest, so that empty ones count.
    pub fn size(&self) -> usize {
        self.payload.len() + 24
    }
}

/// Names what one [`Effects::persist`] gave out. Handed back through [`Raft::persisted`](super::Raft::persisted) once
/// that is durable; the latest token stands for all before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PersistToken(pub u64);
