//! The state of a partition recovered from storage at startup: hard state, newest snapshot and log.

use bytes::Bytes;
use consort_causal::state::{State, is_chunk};
use consort_data::Table;
use consort_data::table::Malformed;
use consort_raft as raft;
use consort_types::{Entry, PartitionId, SnapshotState};

use crate::model::former_copies::KeptBatch;
use crate::model::split::child_in;

#[derive(Debug)]
pub enum SnapshotContent {
    Table(Table),
    /// An ordered table, and a [former copy](crate::model::former_copies) that follows it in the file.
    TableWithKept(Table, Vec<KeptBatch>),
    Merged(Box<State>),
}

impl SnapshotState for SnapshotContent {
    fn load(&mut self, chunk: &[u8]) -> Result<(), Malformed> {
        if let (SnapshotContent::Table(table), true) = (&*self, is_chunk(chunk))
            && table.is_empty()
        {
            *self = SnapshotContent::Merged(Box::default());
        }
        let batch = KeptBatch::decode(chunk);
        if let (SnapshotContent::Table(table), true) = (&mut *self, batch.is_some()) {
            *self = SnapshotContent::TableWithKept(std::mem::take(table), Vec::new());
        }
        match self {
            SnapshotContent::TableWithKept(_, kept) => {
                batch.map(|batch| kept.push(batch)).ok_or(Malformed("a slice follows a former copy"))
            }
            SnapshotContent::Table(table) => table.load(chunk),
            SnapshotContent::Merged(state) => state.load(chunk),
        }
    }

    fn split_child(entry: &Entry) -> Option<PartitionId> {
        child_in(entry)
    }
}

pub type Recovered = consort_types::Recovered<SnapshotContent>;

/// Raises the commit index to an entry known from elsewhere to be committed. A log that has this entry
/// matches all others up to it (Ongaro 2014, section 3.5).
pub fn advance_commit(stored: &mut Recovered, index: u64, term: u64) {
    let has_entry = stored.entries.term_at(index) == Some(term);
    let state = stored.state.as_ref().and_then(|state| raft::HardState::decode(state));
    if let Some(mut state) = state.filter(|_| has_entry) {
        state.commit = state.commit.max(index);
        stored.state = Some(state.encode());
    }
}

/// Whether only the hard state of a dropped replica remains.
pub fn is_dropped(stored: &Recovered) -> bool {
    let is_unadmitted = |state: &Bytes| raft::HardState::decode(state).is_some_and(|state| state.unadmitted);
    stored.state.as_ref().is_some_and(is_unadmitted) && stored.snapshot.is_none() && stored.entries.is_empty()
}
