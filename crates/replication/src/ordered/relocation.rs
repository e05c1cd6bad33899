//! Reconciles a replica with the catalogue's placement: the leader moves the partition, and unwanted replicas
//! are dropped.
//!
//! When a partition's record has `moving_to`, the leader changes the membership accordingly and reports the
//! result. If it dies midway, its successor continues. The log and this node's catalogue may disagree for a
//! while, and either may be the older one, so:
//! - A move proceeds only from the record's current or target members. Any other membership comes from a
//!   change that this node's catalogue has not seen, and is only reported.
//! - A replica is dropped only if it is in neither its latest committed membership nor any later one in its
//!   log, or if a member reports its removal. A replica that was added again has that entry in its log before
//!   anything depends on it, even if it does not know that the entry is committed. The record alone is not
//!   enough: it lists only voters, and a read replica may be about to become one.

use std::time::Duration;

use consort_core::{NodeId, Now, SnapshotWrite, Time, Write, planted};
use consort_raft::HardState;

use super::Replica;
use super::members::TargetMembership;
use crate::catalogue::Report;
use crate::contract::Output;
use crate::contract::outbox::Outbox;
use crate::model::placement::{PartitionPlacement, ReadReplica};
use crate::model::request::Reply;

/// The interval at which a report is repeated until the catalogue reflects it.
const REPORT_INTERVAL: Duration = Duration::from_millis(400);

fn sorted(nodes: &[NodeId]) -> Vec<NodeId> {
    let mut nodes = nodes.to_vec();
    nodes.sort_unstable();
    nodes
}

impl Replica {
    /// On the leader: takes the next step towards the catalogue's placement, or reports that it is reached.
    pub(super) fn reconcile_placement(&mut self, now: Now, outbox: &mut Outbox) {
        let Some(placement) = &self.placement else { return };
        // Fast path: this is the usual case, and it runs for every batch of writes.
        let present = self.raft.membership();
        if placement.moving_to.is_empty()
            && self.change.is_none()
            && self.raft.membership_index() <= placement.settled_at
            && self.read_replicas == present.learners
        {
            return;
        }
        let settled = self.is_serving() && self.raft.membership_is_committed();
        if !settled {
            self.report_at = Time::default();
            return;
        }
        let (current, wanted) = (sorted(&placement.replicas), sorted(placement.wanted()));
        let known = present.voters == current || present.voters == wanted;
        let voters = if known { wanted } else { present.voters.clone() };
        let learners: Vec<NodeId> =
            self.read_replicas.iter().copied().filter(|node| !voters.contains(node)).collect();
        if present.voters == voters && present.learners == learners {
            self.change = None;
            let index = self.raft.membership_index();
            if index > placement.settled_at && now.time >= self.report_at {
                self.report_at = now.time + REPORT_INTERVAL;
                outbox.reports.push(Report { partition: self.partition, index, voters });
            }
            return;
        }
        self.report_at = Time::default();
        self.set_target_membership(voters, learners, now);
    }

    /// Sets the target membership, replacing any unfinished change. Both lists must be sorted.
    pub fn set_target_membership(&mut self, voters: Vec<NodeId>, learners: Vec<NodeId>, now: Now) {
        self.change = Some(TargetMembership { voters, learners });
        self.advance_membership_change(now);
    }

    /// Sets the nodes that should hold read replicas.
    pub fn set_read_replicas(&mut self, read_replicas: &[ReadReplica]) {
        self.read_replicas = read_replicas.iter().map(|reader| reader.node).collect();
        self.read_replicas.sort_unstable();
    }

    /// When a pending report is next due.
    pub(super) fn report_wake_at(&self) -> Time {
        let unsettled = |placement: &PartitionPlacement| self.raft.membership_index() > placement.settled_at;
        match &self.placement {
            Some(placement)
                if self.raft.is_leader() && unsettled(placement) && self.report_at > Time::default() =>
            {
                self.report_at
            }
            _ => Time::NEVER,
        }
    }

    /// Whether this replica, which the catalogue no longer wants, may safely discard its data.
    pub fn may_be_dropped(&self) -> bool {
        if planted!(self.options.raft, consort_raft::Bug::GivenUpTooEarly) {
            return true;
        }
        if planted!(self.options.raft, consort_raft::Bug::GivenUpByRecord)
            && self
                .placement
                .as_ref()
                .is_some_and(|placement| placement.settled_at >= self.raft.membership_index())
        {
            return true;
        }
        // A child depends on this log until it has its own snapshot here.
        self.pending_children.is_empty() && !self.raft.may_be_counted_on()
    }

    /// Asks the members whether this replica was removed. Used when the catalogue omits it but it cannot be
    /// dropped yet.
    pub fn query_removal(&mut self, placement: &PartitionPlacement) {
        self.raft.query_removal(&placement.replicas);
    }

    /// Drops this replica, answering or rerouting all waiting requests. Returns the hard state that must
    /// outlive it and the highest snapshot file number.
    pub fn drop_replica(&mut self, outbox: &mut Outbox) -> (HardState, u64) {
        let (partition, leader) = (self.partition, self.raft.leader());
        self.step_down(leader.filter(|&leader| leader != self.options.node), outbox);
        let waiting = std::mem::take(&mut self.open_reads).into_iter();
        let waiting = waiting.chain(std::mem::take(&mut self.requested_reads).into_values().flatten());
        let waiting = waiting.chain(std::mem::take(&mut self.apply_waits).into_values().flatten());
        for waiting in waiting.collect::<Vec<_>>() {
            if waiting.is_retry() {
                outbox.answers.push((waiting.work.requester, super::retry_unknown()));
            } else {
                outbox.redirected.push((partition, waiting.work, None));
            }
        }
        for proposal in self.proposals.drain(..) {
            if let Some(requester) = proposal.requester {
                let text = "the partition moved to other nodes, and the outcome of the write is unknown";
                outbox.answers.push((requester, Reply::Unknown(text.into())));
            }
        }
        self.abort_snapshot(outbox);
        if let Some(incoming) = self.incoming.take() {
            let snapshot = incoming.file();
            outbox.outputs.push(Output::Snapshot(SnapshotWrite::Abort { partition, snapshot }));
        }
        outbox.forget(partition);
        let hard_state = self.raft.term_and_vote().after_drop();
        let state = Write::State { partition, state: hard_state.encode() };
        outbox.persist(partition, &mut vec![state, Write::Reset { partition, index: 0 }], None);
        (hard_state, self.next_snapshot)
    }
}
