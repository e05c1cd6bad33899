//! Membership changes by joint consensus (4.3). A membership takes effect when it is appended and is reverted
//! if its entry is truncated. The leader leaves a joint membership automatically once it is committed.
//!
//! A lease survives a change: any quorum that could elect another leader under the old, joint or new
//! membership shares a voter with the majority (or both majorities) that this leader needs. The leader
//! nevertheless reconfirms its rounds after each change.

use consort_types::{EntryKind, NodeId, Packed, Run, Time, planted};

use crate::{Bug, Membership, ProposeRefused, Raft, SnapshotMeta};

/// The current membership and its predecessors, as far back as the log reaches.
#[derive(Debug)]
pub(super) struct Memberships {
    /// Sorted by index. The first is the snapshot's, or otherwise precedes every index that can be queried.
    history: Vec<(u64, Membership)>,
    /// The membership at this committed index excludes this replica, which may not have that entry yet.
    removed_at: u64,
}

impl Memberships {
    pub fn new(snapshot: &SnapshotMeta, entries: &Packed) -> Memberships {
        let history = vec![(snapshot.index, snapshot.membership.clone())];
        let mut memberships = Memberships { history, removed_at: 0 };
        for entry in
            entries.runs().iter().filter(|run| run.kind == EntryKind::Membership).flat_map(Run::entries)
        {
            let membership = Membership::decode(&entry.payload);
            memberships.push(entry.index, membership.expect("membership entries in the log are valid"));
        }
        memberships
    }

    fn latest(&self) -> &(u64, Membership) {
        self.history.last().expect("the history begins with the snapshot's membership")
    }

    pub fn current(&self) -> &Membership {
        &self.latest().1
    }

    pub fn current_index(&self) -> u64 {
        self.latest().0
    }

    pub fn first(&self) -> &Membership {
        &self.history[0].1
    }

    pub fn at(&self, index: u64) -> Option<&Membership> {
        self.history.iter().rev().find(|(from, _)| *from <= index).map(|(_, membership)| membership)
    }

    /// Whether `node` is a voter in the membership at `commit` or in a later one.
    pub fn is_voter_since(&self, node: NodeId, commit: u64) -> bool {
        let committed = self.history.iter().rposition(|(index, _)| *index <= commit).unwrap_or(0);
        self.history[committed..].iter().any(|(_, membership)| membership.is_voter(node))
    }

    /// Whether `node` belongs to the membership at `commit` or to a later one.
    pub fn is_member_since(&self, node: NodeId, commit: u64) -> bool {
        let committed = self.history.iter().rposition(|(index, _)| *index <= commit).unwrap_or(0);
        self.history[committed..].iter().any(|(_, membership)| membership.contains(node))
    }

    /// Like [`Memberships::is_member_since`], without the current membership.
    pub fn was_member_since(&self, node: NodeId, index: u64) -> bool {
        let first = self.history.iter().rposition(|(from, _)| *from <= index).unwrap_or(0);
        self.history[first..].iter().rev().skip(1).any(|(_, membership)| membership.contains(node))
    }

    /// The memberships that took effect in `(after, to]`.
    pub fn between(&self, after: u64, to: u64) -> impl Iterator<Item = &(u64, Membership)> {
        self.history.iter().filter(move |(index, _)| *index > after && *index <= to)
    }

    /// Replaces the history with a membership decided outside the log.
    pub fn set(&mut self, membership: Membership) {
        self.history = vec![(0, membership)];
    }

    pub fn push(&mut self, index: u64, membership: Membership) {
        self.history.push((index, membership));
    }

    /// Drops memberships at `from` and later. Returns true if any was dropped.
    pub fn truncate(&mut self, from: u64) -> bool {
        let before = self.history.len();
        self.history.retain(|(index, _)| *index < from);
        self.history.len() != before
    }

    /// Drops the history that only queries before `index` would need.
    pub fn forget_before(&mut self, index: u64) {
        let keep_from = self.history.iter().rposition(|(from, _)| *from <= index).unwrap_or(0);
        self.history.drain(..keep_from);
    }

    /// Restarts the history at a received snapshot.
    pub fn restore(&mut self, snapshot: &SnapshotMeta) {
        self.history = vec![(snapshot.index, snapshot.membership.clone())];
    }

    /// See [`Raft::is_removed`].
    pub fn is_removed(&self) -> bool {
        self.removed_at > 0 && self.removed_at >= self.current_index()
    }

    /// Returns true if a removal had been reported.
    pub fn forget_removal(&mut self) -> bool {
        std::mem::take(&mut self.removed_at) > 0
    }
}

impl Raft {
    /// Starts a change to `target` and returns the index of its first entry. A change of learners takes one
    /// entry; a change of voters goes through a joint membership. Refused if most of the new voters are
    /// silent.
    pub fn propose_membership(&mut self, target: Membership, now: Time) -> Result<u64, ProposeRefused> {
        self.may_propose()?;
        let first_index = self.leading.as_ref().map_or(u64::MAX, |leading| leading.first_index);
        if self.commit < first_index {
            return Err(ProposeRefused::NotReady);
        }
        let current = self.memberships.current();
        if current.is_joint() || self.memberships.current_index() > self.commit {
            return Err(ProposeRefused::ChangeInProgress);
        }
        let target = validate(target)?;
        if target == *current {
            return Err(ProposeRefused::Invalid("the membership is unchanged"));
        }
        let next = if target.voters == current.voters {
            target
        } else {
            let voters = target.voters.iter().copied();
            if target.regions.as_ref().is_some_and(|rule| rule.quorum.shortfall(voters).is_some()) {
                return Err(ProposeRefused::Invalid("the voters would span too few regions"));
            }
            // Without a live majority of the new voters the change could never finish, and the group would be
            // stuck. They may still die right after this check.
            if !self.has_active_majority(&target.voters, now) {
                self.wake_up(now);
                return Err(ProposeRefused::NotReady);
            }
            Membership { outgoing: current.voters.clone(), ..target }
        };
        Ok(self.append_membership(next, now))
    }

    pub(super) fn append_membership(&mut self, membership: Membership, now: Time) -> u64 {
        let index = self.append_own(EntryKind::Membership, membership.encode(), now);
        self.adopt_membership(index, membership);
        self.update_progress_map(now);
        self.wake_up(now);
        self.advance_commit();
        index
    }

    pub(super) fn adopt_membership(&mut self, index: u64, membership: Membership) {
        self.outbox.memberships.push((index, membership.clone(), false));
        self.memberships.push(index, membership);
    }

    pub(super) fn revert_membership(&mut self, from: u64) {
        if planted!(self.options, Bug::MembershipNotReverted) {
            return;
        }
        if self.memberships.truncate(from) {
            let index = self.memberships.current_index();
            let membership = self.memberships.current().clone();
            self.outbox.memberships.push((index, membership, index <= self.commit));
        }
    }

    pub(super) fn leave_joint_if_committed(&mut self, now: Time) {
        let current = self.memberships.current();
        let committed = self.memberships.current_index() <= self.commit;
        if current.is_joint()
            && committed
            && self.may_propose().is_ok()
            && self.has_committed_in_term()
            && self.new_promises_outlast_grants(now)
        {
            let after = Membership { outgoing: Vec::new(), ..current.clone() };
            self.append_membership(after, now);
        }
    }

    pub(super) fn has_committed_in_term(&self) -> bool {
        self.leading.as_ref().is_some_and(|leading| self.commit >= leading.first_index)
    }

    /// Notifies a node requesting votes that it was removed, if that is final as of the commit index. This
    /// also overrides any membership up to that index that only its own log contains.
    pub(super) fn notify_removed(&mut self, node: NodeId) {
        let index = self.commit;
        if !self.logs_membership() {
            return;
        }
        if self.memberships.current_index() <= index && !self.membership().contains(node) {
            self.send(node, crate::Message::Removed { term: self.term(), index });
        }
    }

    /// Asks `nodes` whether this replica was removed. A non-voter never requests votes, so it would not find
    /// out otherwise.
    pub fn query_removal(&mut self, nodes: &[NodeId]) {
        let query = crate::Message::PreVote {
            term: self.term(),
            last_index: self.log.last_index(),
            last_term: self.log.last_term(),
        };
        for &node in nodes {
            if node != self.id {
                self.send(node, query.clone());
            }
        }
    }

    pub(super) fn on_removed(&mut self, term: u64, index: u64, now: Time) {
        self.advance_term(term, now);
        self.memberships.removed_at = self.memberships.removed_at.max(index);
    }
}

fn validate(mut membership: Membership) -> Result<Membership, ProposeRefused> {
    membership.voters.sort_unstable();
    membership.voters.dedup();
    membership.learners.sort_unstable();
    membership.learners.dedup();
    if membership.voters.is_empty() {
        return Err(ProposeRefused::Invalid("a membership needs at least one voter"));
    }
    if !membership.outgoing.is_empty() {
        return Err(ProposeRefused::Invalid("the target membership must not be joint"));
    }
    if membership.learners.iter().any(|learner| membership.voters.contains(learner)) {
        return Err(ProposeRefused::Invalid("a voter cannot also be a learner"));
    }
    Ok(membership)
}
