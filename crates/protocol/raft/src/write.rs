//! The write path: propose, append, commit (3.5, 3.6, 10.2.1).
//!
//! A leader sends new entries at once, without waiting for its own disk. An entry of the leader's own term
//! commits, with all before it, once it is *durable* on a majority (on both majorities while joint) and
//! every holder of a [lease](crate::lease) has received it. A [region rule](crate::regions) adds to that.

use bytes::Bytes;
use consort_types::{Entry, EntryKind, NodeId, Time, planted};

use crate::quorum::joint_reached;
use crate::{Bug, Membership, ProposeRefused, Raft};

impl Raft {
    /// Appends an entry to the leader's log. The next [`Raft::finish`] sends and persists it.
    pub fn propose(&mut self, payload: Bytes, now: Time) -> Result<u64, ProposeRefused> {
        self.propose_all([payload], now)
    }

    /// Proposes all of `payloads` or none, and returns the last index.
    pub fn propose_all(
        &mut self,
        payloads: impl IntoIterator<Item = Bytes>,
        now: Time,
    ) -> Result<u64, ProposeRefused> {
        self.may_propose()?;
        self.may_acknowledge()?;
        for payload in payloads {
            self.append_own(EntryKind::Normal, payload, now);
        }
        self.wake_up(now);
        Ok(self.log.last_index())
    }

    /// Proposes an entry that no client is told of, however few members are in sync.
    pub fn propose_unacknowledged(&mut self, payload: Bytes, now: Time) -> Result<u64, ProposeRefused> {
        self.may_propose()?;
        let (commit, last) = (self.commit, self.log.last_index());
        // Committing it must not acknowledge a client's earlier write with too few copies.
        if let Some(leading) =
            self.leading.as_mut().filter(|leading| leading.unacknowledged_index.max(commit) == last)
        {
            leading.unacknowledged_index = last + 1;
        }
        self.append_own(EntryKind::Normal, payload, now);
        self.wake_up(now);
        Ok(self.log.last_index())
    }

    pub(super) fn may_propose(&self) -> Result<(), ProposeRefused> {
        let Some(leading) = &self.leading else { return Err(ProposeRefused::NotLeader(self.leader.id())) };
        if leading.transfer.is_some() {
            return Err(ProposeRefused::Transferring);
        }
        if self.persistence.is_disk_full() {
            return Err(ProposeRefused::DiskFull);
        }
        Ok(())
    }

    pub(super) fn append_noop(&mut self, now: Time) {
        self.append_own(EntryKind::Noop, Bytes::new(), now);
    }

    pub(super) fn append_own(&mut self, kind: EntryKind, payload: Bytes, now: Time) -> u64 {
        let index = self.log.last_index() + 1;
        self.repair.credit_growth(payload.len());
        self.record_unstable(index, payload.len(), now);
        self.log.push(Entry { index, term: self.term(), kind, payload });
        if kind != EntryKind::Normal {
            self.log.release();
        }
        index
    }

    /// Handles entries that follow the index and term in `previous`. Returns true if they were accepted.
    pub(super) fn on_append(
        &mut self,
        from: NodeId,
        round: u64,
        previous: (u64, u64),
        commit: u64,
        mut entries: Vec<Entry>,
    ) -> bool {
        let (prev_index, prev_term) = previous;
        if !are_well_formed(prev_index, self.term(), &entries) || self.has_diverged() {
            return false;
        }
        if self.persistence.is_disk_full() && !entries.is_empty() {
            self.reject_append(from, round, previous, true);
            return false;
        }
        let mut match_index = prev_index + entries.len() as u64;
        if prev_index < self.commit {
            match self.committed_conflict_at(previous, &entries) {
                Some(index) if index > prev_index => {
                    self.mark_diverged(index);
                    return false;
                }
                // The first conflicting index must be found first.
                Some(_) => {
                    self.reject_append(from, round, previous, false);
                    return false;
                }
                None => {}
            }
            // Committed entries are in every later leader's log, so skip them (3.6.3).
            let known = entries.partition_point(|entry| entry.index <= self.commit);
            entries.drain(..known);
            // A primary appointed by force may lack them, so only the entries it sent are known to match.
            if !self.leader_may_lack_committed() {
                match_index = match_index.max(self.commit);
            }
        } else if self.log.term_at(prev_index) != Some(prev_term) && !self.skips_log_check(prev_index) {
            self.reject_append(from, round, previous, false);
            return false;
        }
        if let Some(index) = self.first_conflict_with_state(&entries) {
            self.mark_diverged(index);
            return false;
        }
        for entry in entries {
            self.accept(entry);
        }
        self.acknowledge_append(from, round, match_index);
        self.commit_up_to(commit.min(match_index));
        true
    }

    /// The first index at which the leader's entries conflict with a committed one. Only a primary appointed
    /// by force may cause this. With an elected leader, one of the two replicas has lost acknowledged state,
    /// and continuing would hide the divergence.
    fn committed_conflict_at(&self, previous: (u64, u64), entries: &[Entry]) -> Option<u64> {
        let theirs = std::iter::once(previous).chain(entries.iter().map(|entry| (entry.index, entry.term)));
        let mut theirs = theirs.take_while(|(index, _)| *index <= self.commit);
        let conflicts =
            |(index, term): &(u64, u64)| self.log.term_at(*index).is_some_and(|ours| ours != *term);
        let (index, term) = theirs.find(conflicts)?;
        assert!(
            self.leader_may_lack_committed(),
            "entry {index} is committed here with term {:?}, but the leader has it with term {term}: a \
             node was started from a copy of its data folder that was older than what it had acknowledged. \
             Start this one with --rebuild to copy the leader's state",
            self.log.term_at(index)
        );
        Some(index)
    }

    /// Appends an entry whose predecessor matches, truncating any conflicting entries.
    fn accept(&mut self, entry: Entry) {
        match self.log.term_at(entry.index) {
            Some(term) if term == entry.term => return,
            Some(_) => self.truncate(entry.index),
            None => {}
        }
        let membership = match entry.kind {
            EntryKind::Membership => Membership::decode(&entry.payload),
            EntryKind::Noop | EntryKind::Normal => None,
        };
        let index = entry.index;
        self.log.push(entry);
        if let Some(membership) = membership {
            self.adopt_membership(index, membership);
        }
    }

    fn truncate(&mut self, from: u64) {
        assert!(
            from > self.commit,
            "truncating from {from} would drop committed entries (commit index {})",
            self.commit
        );
        self.record_truncated(from);
        self.log.truncate(from);
        self.persistence.truncated(from - 1);
        self.revert_membership(from);
    }

    /// The leader caps `commit` at this replica's match index.
    pub(super) fn on_commit(&mut self, commit: u64) {
        if commit <= self.log.last_index() {
            self.commit_up_to(commit);
        }
    }

    /// Learns that another member has applied this entry. A log that has it, or ends with an earlier one of
    /// its term, has the same entries up to there.
    pub fn on_applied_elsewhere(&mut self, index: u64, term: u64) {
        let is_following = !self.is_leader() && !self.is_appointed() && term == self.term();
        let index = index.min(self.log.last_index());
        if is_following && self.log.term_at(index) == Some(term) {
            self.on_commit(index);
        }
    }

    pub(super) fn on_append_ok(&mut self, from: NodeId, match_index: u64, version: u64) {
        let last = self.log.last_index();
        let Some(leading) = &mut self.leading else { return };
        let Some(progress) = leading.progress.get_mut(&from) else { return };
        leading.grants.on_received(from, match_index);
        // A member cannot match more than the leader's log.
        let advanced = progress.acknowledge(match_index.min(last));
        progress.confirm_version(version, match_index);
        progress.replicate();
        if match_index >= progress.admitted {
            progress.admitted = 0;
        }
        if advanced {
            self.advance_commit();
        }
    }

    /// Commits the entries that are durable on a majority. An appointed leader commits in [`Raft::finish`]
    /// instead, since its lease may matter.
    pub(super) fn advance_commit(&mut self) {
        if self.is_appointed() {
            return;
        }
        let Some(leading) = &self.leading else { return };
        let reached = match planted!(self.options, Bug::CommitIgnoresHolders) {
            true => self.majority_index(None),
            false => self.majority_index(None).min(leading.grants.received_by_all(self.id)),
        };
        if reached > self.commit && self.counts_for_commit(reached) {
            self.commit_up_to(reached);
        }
    }

    /// The highest index that is durable on a majority and in enough regions, or would be if `assumed` had
    /// synced everything.
    pub(super) fn majority_index(&self, assumed: Option<NodeId>) -> u64 {
        let Some(leading) = &self.leading else { return 0 };
        let (incoming, outgoing) = self.voter_sets();
        let durable = |node| match node {
            _ if node == self.id => self.own_match(),
            _ if Some(node) == assumed => u64::MAX,
            _ => leading.progress.get(&node).map_or(0, |progress| progress.match_index),
        };
        match assumed.is_some() && planted!(self.options, Bug::FollowerCommitsInOneRegion) {
            true => joint_reached(incoming, outgoing, durable),
            false => joint_reached(incoming, outgoing, durable).min(self.held_by_rule(durable)),
        }
    }

    /// Only entries of the current term are committed by counting copies (3.6.2).
    fn counts_for_commit(&self, index: u64) -> bool {
        if planted!(self.options, Bug::CommitOfEarlierTerm) {
            return index <= self.log.last_index();
        }
        self.log.term_at(index) == Some(self.term())
    }

    pub(super) fn own_match(&self) -> u64 {
        if planted!(self.options, Bug::OwnLogBeforeDurable) {
            return self.log.last_index();
        }
        self.log.durable()
    }

    fn skips_log_check(&self, prev_index: u64) -> bool {
        planted!(self.options, Bug::AppendWithoutCheck) && prev_index <= self.log.last_index()
    }

    pub(super) fn commit_up_to(&mut self, index: u64) {
        if index <= self.commit {
            return;
        }
        assert!(index <= self.log.last_index(), "the commit index must not exceed the last index");
        for (changed_at, membership) in self.memberships.between(self.commit, index) {
            self.outbox.memberships.push((*changed_at, membership.clone(), true));
        }
        self.commit = index;
        self.admit_if_caught_up();
        self.follow_stable();
    }
}

/// Whether a leader of `term` could have sent these entries after `prev_index`.
fn are_well_formed(prev_index: u64, term: u64, entries: &[Entry]) -> bool {
    let mut index = prev_index;
    let mut last_term = 0;
    entries.iter().all(|entry| {
        index += 1;
        let is_ordered = entry.term >= last_term && entry.term <= term;
        last_term = entry.term;
        let decodes = entry.kind != EntryKind::Membership || Membership::decode(&entry.payload).is_some();
        entry.index == index && is_ordered && decodes
    })
}
