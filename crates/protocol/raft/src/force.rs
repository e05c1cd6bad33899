//! Forced leadership, for a group that has lost its majority for good.
//!
//! This breaks Raft's guarantees on purpose: committed entries that the forced replica lacks are lost. It is
//! safe among the remaining replicas only if the caller has cut them off from all others, none of them can
//! win an election, and the forced one holds every entry that any of them knows to be committed.

use bytes::Bytes;
use consort_types::{Entry, EntryKind, Role, Time};

use crate::{Ballot, Membership, Raft};

/// An entry with which a forced leader begins its term.
#[derive(Clone, Debug)]
pub enum ForcedEntry {
    Normal(Bytes),
    Membership(Membership),
}

/// A forced term that is not durable yet.
#[derive(Debug)]
pub(super) struct Forced {
    term: u64,
    entries: Vec<ForcedEntry>,
}

impl Raft {
    /// Leads `term` without an election, once that term is durable. The last of `entries` must be a
    /// membership in which this replica votes. Does nothing while the group shows signs of a working leader.
    pub fn force_leadership(&mut self, term: u64, entries: Vec<ForcedEntry>, now: Time) {
        let has_leader = self.election.is_promised(now) || (self.is_leader() && !self.is_quiesced());
        if has_leader || term <= self.term() || self.is_appointed() || !self.log_covers_state() {
            return;
        }
        self.become_follower(now);
        self.ballot = Ballot { term, vote: Some(self.id) };
        self.set_role(Role::Candidate);
        self.election.force(Forced { term, entries });
    }

    /// Called when the ballot is durable. Returns false if the term is an ordinary one.
    pub(super) fn lead_if_forced(&mut self, now: Time) -> bool {
        let Some(forced) = self.election.take_forced().filter(|forced| forced.term == self.term()) else {
            return false;
        };
        for entry in forced.entries {
            let (index, term) = (self.log.last_index() + 1, forced.term);
            let (kind, payload) = match entry {
                ForcedEntry::Normal(payload) => (EntryKind::Normal, payload),
                ForcedEntry::Membership(membership) => {
                    let payload = membership.encode();
                    self.adopt_membership(index, membership);
                    (EntryKind::Membership, payload)
                }
            };
            self.log.push(Entry { index, term, kind, payload });
        }
        self.admission.waive();
        self.memberships.forget_removal();
        self.become_leader(now);
        true
    }

    /// Gives up on the entries that would make the loaded snapshot exact, and logs empty ones instead. No
    /// other replica may keep its state.
    pub fn pad_log(&mut self) {
        while !self.log_covers_state() {
            let (index, term) = (self.log.last_index() + 1, self.log.last_term());
            self.log.push(Entry { index, term, kind: EntryKind::Noop, payload: Bytes::new() });
        }
    }

    pub(super) fn awaits_forced_term(&self) -> bool {
        self.role == Role::Candidate
            && self.election.forced().is_some_and(|forced| forced.term == self.term())
    }

    /// Whether a forced term or a padded log still awaits the disk.
    pub fn is_being_forced(&self) -> bool {
        self.awaits_forced_term()
            || (self.log_covers_state() && self.log.durable() < self.table.loaded().exact_at)
    }

    /// Forgets a report of this replica's removal, whose entry may be lost with the majority.
    pub fn forget_removal(&mut self, now: Time) {
        if self.memberships.forget_removal() && !self.is_leader() {
            self.arm_election_timer(now);
        }
    }

    pub fn may_vote(&self) -> bool {
        !self.admission.is_pending()
    }

    /// The first index and the number of each term in the log.
    pub fn terms(&self) -> Vec<(u64, u64)> {
        self.log.terms_up_to(self.log.last_index())
    }
}
