//! What storage found of a partition when the node started: its promises, its newest snapshot, its log.

use bytes::Bytes;
use consort_core::{Entry, PartitionId, SnapshotState};
use consort_data::Table;
use consort_data::table::Malformed;
use consort_raft as raft;

use crate::causal::state::{State, is_chunk};
use crate::ordered::split::child_in;

/// What the chunks of a snapshot hold.
#[derive(Debug)]
pub enum Content {
    /// Slices of a table.
    Table(Table),
    /// The state of a replica among those that all take writes.
    Merged(Box<State>),
}

impl SnapshotState for Content {
    /// Takes the next chunk.
    ///
    /// # Errors
    /// It is none.
    fn load(&mut self, chunk: &[u8]) -> Result<(), &'static str> {
        if let (Content::Table(table), true) = (&*self, is_chunk(chunk))
            && table.is_empty()
        {
            *self = Content::Merged(Box::default());
        }
        match self {
            Content::Table(table) => table.load(chunk),
            Content::Merged(state) => state.load(chunk),
        }
        .map_err(|Malformed(reason)| reason)
    }

    fn split_child(entry: &Entry) -> Option<PartitionId> {
        child_in(entry)
    }
}

/// The stored state of one replica.
pub type Recovered = consort_core::Recovered<Content>;

/// Everything up to this entry was committed, as is known from elsewhere: a log with that entry agrees with all others up to it (Ongaro 2014,
/// section 3.5).
pub fn note_committed(stored: &mut Recovered, index: u64, term: u64) {
    let has_it = stored.entries.term_at(index) == Some(term);
    let state = stored.state.as_ref().and_then(|state| raft::HardState::decode(state));
    if let Some(mut state) = state.filter(|_| has_it) {
        state.commit = state.commit.max(index);
        stored.state = Some(state.encode());
    }
}

/// Is nothing left of it but what a replica that was given up had promised?
pub fn is_given_up(stored: &Recovered) -> bool {
    let newcomer = |state: &Bytes| raft::HardState::decode(state).is_some_and(|state| state.newcomer);
    stored.state.as_ref().is_some_and(newcomer) && stored.snapshot.is_none() && stored.entries.is_empty()
}
