//! Reconciles a replica with the catalogue's placement: the leader changes the membership step by step, and
//! unwanted replicas are dropped.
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

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use consort_cluster::bug::Bug;
use consort_cluster::catalogue::Report;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::placement::{PartitionPlacement, ReadReplica};
use consort_raft::regions::{RegionQuorum, RegionRule};
use consort_raft::{HardState, Membership, Raft};
use consort_types::{NodeId, Now, PartitionId, Time, Write, planted};

use super::Replica;

/// The interval at which a report is repeated until the catalogue reflects it.
const REPORT_INTERVAL: Duration = Duration::from_millis(400);

fn sorted(nodes: &[NodeId]) -> Vec<NodeId> {
    let mut nodes = nodes.to_vec();
    nodes.sort_unstable();
    nodes
}

/// Both lists are sorted.
#[derive(Debug)]
struct TargetMembership {
    voters: Vec<NodeId>,
    learners: Vec<NodeId>,
}

#[derive(Debug, Default)]
pub(super) struct Reconfiguration {
    /// The placement that the catalogue wants; `None` without a catalogue.
    placement: Option<PartitionPlacement>,
    /// The nodes that should hold read replicas, sorted.
    read_replicas: Vec<NodeId>,
    target: Option<TargetMembership>,
    /// The region of each node, while the group has a region rule.
    pub region_of: Arc<BTreeMap<NodeId, u16>>,
    report_at: Time,
}

impl Reconfiguration {
    pub fn placement(&self) -> Option<&PartitionPlacement> {
        self.placement.as_ref()
    }

    pub fn set_placement(&mut self, placement: Option<PartitionPlacement>) {
        (self.placement, self.report_at) = (placement, Time::default());
    }

    pub fn set_read_replicas(&mut self, nodes: impl Iterator<Item = NodeId>) {
        self.read_replicas = nodes.collect();
        self.read_replicas.sort_unstable();
    }

    pub fn is_read_replica(&self, node: NodeId) -> bool {
        self.read_replicas.contains(&node)
    }

    pub fn is_changing(&self) -> bool {
        self.target.is_some()
            || self.placement.as_ref().is_some_and(|placement| !placement.moving_to.is_empty())
    }

    /// Whether there is nothing to reconcile. This is the usual case, and is checked for every batch.
    pub fn is_settled(&self, raft: &Raft) -> bool {
        self.placement.as_ref().is_none_or(|placement| {
            !self.is_changing()
                && raft.membership_index() <= placement.settled_at
                && self.read_replicas == raft.membership().learners
        })
    }

    /// On the leader: takes the next step towards the catalogue's placement, or reports that it is reached.
    pub fn reconcile(
        &mut self,
        partition: PartitionId,
        raft: &mut Raft,
        is_serving: bool,
        now: Time,
        outbox: &mut Outbox,
    ) {
        let Some(placement) = &self.placement else { return };
        if !is_serving || !raft.membership_is_committed() {
            let index = raft.membership_index();
            raft.add_learners_for_rule(placement.wanted(), now);
            // A target from an earlier placement would remove those learners again.
            self.target.take_if(|_| raft.membership_index() > index);
            consort_types::reached!(
                "raft.report_while_unsettled",
                raft.is_leader() && self.report_at > Time::default()
            );
            self.report_at = Time::default();
            return;
        }
        let present = raft.membership();
        let (current, wanted) = (sorted(&placement.replicas), sorted(placement.wanted()));
        let known = present.voters == current || present.voters == wanted;
        let voters = if known { wanted } else { present.voters.clone() };
        // Until the catalogue knows these voters, the group may depend on a learner for its commits.
        let learners =
            if known || present.regions.is_none() { &self.read_replicas } else { &present.learners };
        let learners = Vec::from_iter(learners.iter().copied().filter(|node| !voters.contains(node)));
        if present.voters == voters && present.learners == learners {
            self.target = None;
            let index = raft.membership_index();
            if index > placement.settled_at && now >= self.report_at {
                self.report_at = now + REPORT_INTERVAL;
                outbox.reports.push(Report { partition, index, voters });
            }
            return;
        }
        consort_types::reached!("raft.report_while_unsettled", self.report_at > Time::default());
        self.report_at = Time::default();
        self.target = Some(TargetMembership { voters, learners });
        self.advance(raft, is_serving, now);
    }

    /// Takes the next step of a membership change once the previous one is done: add learners, wait for them
    /// to catch up, then change the voters jointly.
    pub fn advance(&mut self, raft: &mut Raft, is_serving: bool, now: Time) {
        let Some(TargetMembership { voters, learners }) = &self.target else { return };
        let present = raft.membership();
        if !is_serving || !raft.membership_is_committed() || present.is_joint() {
            return;
        }
        if present.voters == *voters && present.learners == *learners {
            self.target = None;
            return;
        }
        let without_vote = |node: &NodeId| !present.voters.contains(node);
        let new_voters: Vec<NodeId> = voters.iter().copied().filter(without_vote).collect();
        // Learners left over from an abandoned change are neither awaited nor replicated to.
        let mut arriving: Vec<NodeId> =
            learners.iter().chain(&new_voters).copied().filter(without_vote).collect();
        arriving.sort_unstable();
        let next = if present.learners == arriving {
            // A member that has acknowledged nothing is not caught up, however short the log.
            let behind = |matched: u64| matched == 0 || matched + 64 < raft.commit();
            let unready =
                |&node: &NodeId| !raft.is_promotable(node) || raft.match_index(node).is_none_or(behind);
            if new_voters.iter().any(unready) {
                return;
            }
            let regions = present.regions.as_ref().map(|rule| {
                let quorum = RegionQuorum { needed: rule.quorum.needed, region_of: self.region_of.clone() };
                RegionRule { quorum: quorum.among(present.nodes()), epoch: rule.epoch }
            });
            Membership { voters: voters.clone(), outgoing: Vec::new(), learners: learners.clone(), regions }
        } else {
            Membership { learners: arriving, ..present.clone() }
        };
        // A refused step is retried with the next entry or placement check.
        let _ = raft.propose_membership(next, now);
    }

    pub fn has_target(&self) -> bool {
        self.target.is_some()
    }

    pub fn step_down(&mut self) {
        self.target = None;
    }

    pub fn wake_at(&self, raft: &Raft) -> Time {
        let unsettled = |placement: &PartitionPlacement| raft.membership_index() > placement.settled_at;
        let is_pending = raft.is_leader() && self.placement.as_ref().is_some_and(unsettled);
        if is_pending && self.report_at > Time::default() { self.report_at } else { Time::NEVER }
    }
}

impl Replica {
    /// Replaces any unfinished change. Both lists must be sorted.
    pub fn set_target_membership(&mut self, voters: Vec<NodeId>, learners: Vec<NodeId>, now: Now) {
        let is_serving = self.is_serving();
        self.reconfiguration.target = Some(TargetMembership { voters, learners });
        self.reconfiguration.advance(&mut self.raft, is_serving, now.time);
    }

    /// Whether this read replica has caught up, as far as it can tell.
    pub fn is_caught_up(&self) -> bool {
        let (node, membership) = (self.options.node, self.raft.membership());
        membership.contains(node)
            && !self.is_loading()
            && self.raft.leader().is_some()
            && self.raft.membership_index() <= self.state.applied()
            && self.state.applied() >= self.state.exact_at().max(self.raft.commit())
    }

    pub fn set_read_replicas(&mut self, read_replicas: &[ReadReplica]) {
        self.reconfiguration.set_read_replicas(read_replicas.iter().map(|replica| replica.node));
    }

    /// Whether this replica, which the catalogue no longer wants, may safely discard its data.
    pub fn may_be_dropped(&self) -> bool {
        if planted!(self.options.raft, Bug::DroppedTooEarly) {
            return true;
        }
        let is_recorded =
            |placement: &PartitionPlacement| placement.settled_at >= self.raft.membership_index();
        if planted!(self.options.raft, Bug::DroppedByRecord)
            && self.reconfiguration.placement().is_some_and(is_recorded)
        {
            return true;
        }
        // A child depends on this log until it has its own snapshot here.
        !self.splits.has_pending_children() && !self.raft.may_be_counted_on()
    }

    /// Asks the members whether this replica was removed. Used when the catalogue omits it but it cannot be
    /// dropped yet.
    pub fn query_removal(&mut self, placement: &PartitionPlacement) {
        self.raft.query_removal(&placement.replicas);
    }

    /// Answers or reroutes all waiting requests. The replica must take no more inputs.
    pub fn stop(&mut self, outbox: &mut Outbox) {
        let (partition, leader) = (self.partition, self.raft.leader());
        self.step_down(leader.filter(|&leader| leader != self.options.node), outbox);
        self.reads.redirect_all(partition, outbox);
        let text = "the partition moved to other nodes, and the outcome of the write is unknown";
        self.proposals.abandon(u64::MAX, text, outbox);
        self.snapshots.abort(partition, outbox);
        self.transfers.abort_incoming(partition, outbox);
        outbox.forget(partition);
    }

    /// Stops this replica and empties its log. Returns the hard state that must outlive it and the highest
    /// snapshot file number.
    pub fn drop_replica(&mut self, outbox: &mut Outbox) -> (HardState, u64) {
        let partition = self.partition;
        self.stop(outbox);
        let hard_state = self.raft.term_and_vote().after_drop();
        let state = Write::State { partition, state: hard_state.encode() };
        outbox.persist(partition, &mut vec![state, Write::Reset { partition, index: 0 }], None);
        (hard_state, self.snapshots.last_file())
    }
}
