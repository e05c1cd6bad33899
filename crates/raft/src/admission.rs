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

use consort_core::planted;

use crate::{Bug, HardState, Raft};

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
        self.unadmitted
    }

    /// The term and vote that must be kept if this replica is dropped.
    pub fn term_and_vote(&self) -> HardState {
        let crate::Ballot { term, vote } = self.ballot;
        HardState { term, vote, commit: 0, unadmitted: self.unadmitted, version: 0, loss_count: None }
    }

    pub(super) fn on_admitted(&mut self, admitted: u64) {
        if admitted > 0 {
            self.admission = self.admission.max(Some(admitted));
            self.admit_if_caught_up();
        }
    }

    /// The admission entry must be durable here. The hard state that records the admission must also record
    /// that entry as committed, or a restarted replica would not know when it joined.
    pub(super) fn admit_if_caught_up(&mut self) {
        let known = self.commit.min(self.log.durable());
        if self.unadmitted && self.admission.is_some_and(|admission| known >= admission) {
            self.unadmitted = false;
            self.admitting = Some(consort_core::PersistToken(u64::MAX));
        }
    }

    /// On the leader: whether `node` may become a voter, because its heartbeat replies show that it has
    /// durably committed the entry that added it.
    pub fn is_promotable(&self, node: consort_core::NodeId) -> bool {
        let Some(leading) = &self.leading else { return false };
        let is_admitted = |progress: &crate::progress::Progress| {
            progress.admitted == 0 && progress.commit_known >= progress.joined_index
        };
        node == self.id || leading.progress.get(&node).is_some_and(is_admitted)
    }

    /// The commit index to report to the leader; 0 while unadmitted.
    pub(super) fn commit_to_report(&self) -> u64 {
        if self.unadmitted { 0 } else { self.commit }
    }
}
