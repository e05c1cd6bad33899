//! What the simulator has seen of memberships, splits and moves, on any node.

use std::collections::BTreeMap;

use consort_cluster::Placement;
use consort_types::{NodeId, PartitionId};

use super::operator::Members;
use crate::clock::TrueTime;

#[derive(Clone, Copy, Debug)]
pub(super) struct Move {
    pub source: NodeId,
    pub destination: NodeId,
    /// The number of events before it began.
    pub first_event: u64,
    /// The number of events at its latest step.
    pub last_event: u64,
}

#[derive(Debug, Default)]
pub(super) struct Topology {
    /// Each partition's latest permanently committed membership, and its index.
    pub members: BTreeMap<PartitionId, (u64, Members)>,
    /// The index of each partition's latest membership on any replica, committed or not.
    proposed: BTreeMap<PartitionId, u64>,
    /// The parent of each split child, and the index of the split.
    pub splits: BTreeMap<PartitionId, (PartitionId, u64)>,
    /// The move that a [`Fault::Move`](crate::scenario::Fault::Move) began, or the first split.
    pub moved: Option<Move>,
    /// When a replica last requested that another be removed from the in-sync set.
    pub removal_requested_at: TrueTime,
}

impl Topology {
    pub fn new(placement: &Placement) -> Topology {
        let members = placement.raft_records().map(|(partition, place)| {
            let mut voters = place.replicas.clone();
            voters.sort_unstable();
            (partition, (0, Members { voters, learners: Vec::new() }))
        });

        Topology { members: members.collect(), ..Topology::default() }
    }

    pub fn on_proposed(&mut self, partition: PartitionId, index: u64) {
        let newest = self.proposed.entry(partition).or_default();
        *newest = index.max(*newest);
    }

    /// A pending change may leave fewer copies than the last committed membership.
    pub fn is_changing(&self) -> bool {
        self.proposed.iter().any(|(partition, proposed)| {
            self.members.get(partition).is_none_or(|(committed, _)| committed < proposed)
        })
    }
}
