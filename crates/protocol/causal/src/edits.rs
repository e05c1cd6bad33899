//! Delivery of edits, which only a replica that holds their base version can apply
//! (`docs/design/multi-primary.md`).
//!
//! The log holds an edit only if it was applied to its base, so recovery can replay it. A replica that lacks
//! the base discards the mutation and fetches a delta, in which the donor has resolved all edits.

use bytes::Bytes;
use consort_data::Mutation;
use consort_data::crdt::{CrdtMutation, EditPlanner, Edits, MergedTable, VersionVector};
use consort_types::{Now, planted};

use super::{Bug, Causal};

#[derive(Debug, Default)]
pub(super) struct EditState {
    planner: EditPlanner,
    /// The latest mutation of each origin replica that was logged with an edit.
    logged: VersionVector,
    /// The latest mutation of each origin replica that was discarded for lack of a base.
    discarded: VersionVector,
}

impl EditState {
    pub fn on_logged(&mut self, mutation: &CrdtMutation) {
        if mutation.edits().next().is_some() {
            self.logged.raise(mutation.dot.origin, mutation.dot.counter);
        }
    }

    pub fn are_all_in(&self, vector: &VersionVector) -> bool {
        vector.includes(&self.logged)
    }

    /// Whether a peer holds a mutation that this replica can obtain only in a delta.
    pub fn needs_delta_from(&self, peer: &VersionVector, applied: &VersionVector) -> bool {
        self.discarded.iter().any(|dot| !applied.covers(dot) && peer.covers(dot))
    }
}

impl Causal {
    /// The writes of a prepared mutation that should be logged as edits. See [`EditPlanner::plan`].
    pub fn plan_edits(&mut self, mutation: &Mutation, now_ms: u64, max_bytes: usize) -> Edits {
        match self.can_log_edits() {
            true => self.edits.planner.plan(mutation, &self.table, now_ms, max_bytes),
            false => Edits::default(),
        }
    }

    /// The entries after a received state are replayed on that state, which may lack a base that is here.
    fn can_log_edits(&self) -> bool {
        self.has_table() && !self.is_installing_state()
    }

    /// The mutation's dependencies must be satisfied.
    pub(super) fn apply_remote(&mut self, mutation: CrdtMutation, bytes: Bytes, now: Now) {
        let has_base = |(key, base)| self.can_log_edits() && self.table.version_of(key, base).is_some();
        match mutation.edits().all(has_base) || planted!(self.options, Bug::EditAppliedWithoutBase) {
            true => self.apply(mutation, bytes, now),
            false => self.edits.discarded.raise(mutation.dot.origin, mutation.dot.counter),
        }
    }

    /// Keeps the strings of `dropped` with which the retained edits are resolved.
    pub(super) fn keep_edited_strings(&mut self, dropped: &MergedTable) {
        self.retained.for_all(u64::MAX, &mut |entry| {
            if entry.is_edit() {
                self.table.copy_string(entry.change().key(), dropped);
            }
        });
    }
}
