//! Admission of a replica that joins an existing group.
//!
//! The replica starts empty, but may have been a member before and discarded its log, as when a partition
//! moves off a node and back. The entries that it receives, oldest first, include memberships from that time.
//! It could therefore consider itself a voter while lacking entries that it once acknowledged, and elect a
//! stale candidate. So it is *unadmitted*, and does not vote, until its log is known to hold everything that
//! was committed when it joined.
//!
//! Three rules make this safe:
//! - The term and vote outlive a dropped replica ([`HardState::after_drop`]), so it keeps rejecting any
//!   leader that it helped to depose.
//! - Appends carry the index at which the receiver became a member (`admitted`) until it acknowledges that
//!   entry. It may vote once it knows that the highest such index is committed. Its log grows only by appends
//!   for the current membership (older ones do not match an empty log), or by a snapshot that the leader made
//!   after that entry.
//! - The leader ignores replies to rounds that started before the replica joined (`Progress::since_round`).

use consort_types::{PersistToken, planted};

use crate::{Bug, HardState, Raft};

#[derive(Debug)]
pub(super) struct Admission {
    /// Whether this replica has joined but may not vote yet, because it lacks entries committed before it
    /// joined.
    pending: bool,
    /// Whether the hard state on disk still marks this replica as unadmitted.
    pending_on_disk: bool,
    /// The highest `admitted` value of the appends accepted since the start.
    index: Option<u64>,
    /// The batch that makes this replica's recent admission durable.
    batch: Option<PersistToken>,
}

impl Admission {
    pub fn new(pending: bool) -> Admission {
        Admission { pending, pending_on_disk: pending, index: None, batch: None }
    }

    pub fn is_pending(&self) -> bool {
        self.pending
    }

    /// Admits the replica whatever its log holds.
    pub fn waive(&mut self) {
        self.pending = false;
    }

    pub fn is_unwritten(&self) -> bool {
        self.pending_on_disk != self.pending
    }

    /// Returns [`HardState::unadmitted`] for a hard state that is being written.
    pub fn write(&mut self) -> bool {
        self.pending_on_disk = self.pending;
        self.pending
    }

    /// Records the batch that writes a change.
    pub fn submitted(&mut self, token: PersistToken) {
        if !self.pending {
            self.batch = Some(token);
        }
    }

    pub fn persisted(&mut self, token: PersistToken) {
        self.batch.take_if(|batch| *batch <= token);
    }

    /// Whether the replica was admitted but a restart would still forget it.
    pub fn awaits_disk(&self) -> bool {
        self.batch.is_some()
    }
}

impl HardState {
    pub fn after_drop(self) -> HardState {
        HardState { commit: 0, unadmitted: true, version: 0, loss_count: None, ..self }
    }
}

impl Raft {
    pub(super) fn is_unadmitted(&self) -> bool {
        if planted!(self.options, Bug::UnadmittedVotes) {
            return false;
        }
        self.admission.pending
    }

    /// The term and vote that must be kept if this replica is dropped.
    pub fn term_and_vote(&self) -> HardState {
        let crate::Ballot { term, vote } = self.ballot;
        let (unadmitted, promise_ms) = (self.admission.pending, self.promises.stored_ms());
        HardState { term, vote, unadmitted, promise_ms, ..HardState::default() }
    }

    pub(super) fn on_admitted(&mut self, admitted: u64) {
        if admitted > 0 {
            self.admission.index = self.admission.index.max(Some(admitted));
            self.admit_if_caught_up();
        }
    }

    /// The admission entry must be durable here. The hard state that records the admission must also record
    /// that entry as committed, or a restarted replica would not know when it joined.
    pub(super) fn admit_if_caught_up(&mut self) {
        let known = self.commit.min(self.log.durable());
        let admission = &mut self.admission;
        consort_types::reached!(
            "raft.admission_awaits_disk",
            admission.pending && admission.index.is_some_and(|index| known < index && index <= self.commit)
        );
        if admission.pending && admission.index.is_some_and(|index| known >= index) {
            admission.pending = false;
            admission.batch = Some(PersistToken(u64::MAX));
        }
    }

    /// On the leader: whether `node` may become a voter, because its heartbeat replies show that it has
    /// durably committed the entry that added it.
    pub fn is_promotable(&self, node: consort_types::NodeId) -> bool {
        let Some(leading) = &self.leading else { return false };
        let is_admitted = |progress: &crate::progress::Progress| {
            progress.admitted == 0 && progress.commit_known >= progress.joined_index
        };
        node == self.id || leading.progress.get(&node).is_some_and(is_admitted)
    }

    /// The commit index to report to the leader; 0 while unadmitted.
    pub(super) fn commit_to_report(&self) -> u64 {
        if self.admission.pending { 0 } else { self.commit }
    }
}
