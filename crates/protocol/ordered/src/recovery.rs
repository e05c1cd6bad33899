//! An ordered replica's part in a [forced recovery](consort_cluster::recovery).

use bytes::Bytes;
use consort_cluster::model::payload::{Payload, SplitRecord};
use consort_cluster::recovery::{LogSurvey, MissedSplit};
use consort_data::Mutation;
use consort_raft::{ForcedEntry, Membership};
use consort_types::{EntryKind, NodeId, Now};

use super::Replica;

/// A voter that never answers. No node has this id.
const NOBODY: NodeId = NodeId(0);

impl Replica {
    pub fn survey(&self) -> LogSurvey {
        let raft = &self.raft;
        let logged_splits =
            self.unapplied().filter_map(|payload| match Payload::split_record_in(&payload)? {
                SplitRecord::Split { child, first_slot, .. } => Some((child, first_slot)),
                SplitRecord::Settled { .. } => None,
            });
        LogSurvey {
            term: raft.term(),
            last_index: raft.last_index(),
            terms: raft.terms(),
            commit: raft.stable(),
            membership: raft.membership().clone(),
            membership_index: raft.membership_index(),
            leads: raft.is_leader() && self.state.applied_term() == raft.term(),
            may_vote: raft.may_vote(),
            may_campaign: raft.may_campaign(),
            is_exact: raft.log_covers_state(),
            is_busy: raft.is_being_forced() || self.transfers.is_installing(),
            version: raft.version_known(),
            slots: self.state.split().slots,
            partition_count: self.state.split().partition_count,
            logged_splits: logged_splits.collect(),
        }
    }

    /// The seal that this replica has once a recovery commits its whole log.
    pub fn logged_seal(&self) -> u16 {
        let logged =
            self.unapplied().filter_map(|payload| Payload::decode(payload)?.seal).fold(self.seal(), u16::max);
        consort_types::reached!("recovery.unapplied_seal", logged > self.seal());
        logged
    }

    pub fn unapplied_mutations(&self) -> impl Iterator<Item = Mutation> {
        self.unapplied().filter_map(|payload| Payload::decode(payload)?.mutation)
    }

    fn unapplied(&self) -> impl Iterator<Item = Bytes> {
        let entries =
            (self.state.applied() + 1..=self.raft.last_index()).filter_map(|index| self.raft.entry_at(index));
        entries.filter(|entry| entry.kind == EntryKind::Normal).map(|entry| entry.payload.clone())
    }

    /// What the dead nodes have said of entries that this replica lacks no longer holds.
    pub fn on_fence(&mut self, now: Now) {
        self.digests.forget_awaited();
        self.raft.forget_removal(now.time);
    }

    pub fn pad_log(&mut self) {
        self.raft.pad_log();
    }

    /// Whether a child still depends on this replica's log.
    pub fn backs_children(&self) -> bool {
        self.splits.has_pending_children()
    }

    pub fn force(&mut self, term: u64, splits: &[MissedSplit], membership: &Membership, now: Now) {
        let mut entries = Vec::new();
        for &MissedSplit { child, first_slot, slots, creates_child } in splits {
            // A split creates the child on the voters at its entry. That child must not elect a leader before
            // the recovery has compared it with the other survivors.
            let voters = [NOBODY].into_iter().chain(creates_child.then_some(self.options.node)).collect();
            let split_record = Some(SplitRecord::Split { child, first_slot, slots });
            let time_ms = self.state.clock().latest_ms();
            let payload = Payload { time_ms, split_record, ..Payload::default() };
            entries.push(ForcedEntry::Membership(Membership { voters, ..Membership::default() }));
            entries.push(ForcedEntry::Normal(payload.encode()));
        }
        entries.push(ForcedEntry::Membership(membership.clone()));
        self.raft.force_leadership(term, entries, now.time);
    }
}
