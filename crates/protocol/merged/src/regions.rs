//! Applies `ACK-REGIONS` to merged writes. Only members count, because a fallback node's hints are not a
//! copy.

use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::replica_set::ReplicaSet;
use consort_data::crdt::Dot;
use consort_raft::regions::RegionQuorum;
use consort_resp::ErrorCode;
use consort_types::timing::QUORUM_REACHABLE_FOR;
use consort_types::{NodeId, Now};

use super::{Causal, Replica};

/// Whether a write that is durable on `me` is durable in enough regions.
pub(super) fn has_reached_regions(
    quorum: &RegionQuorum,
    (causal, replica_set): (&Causal, &ReplicaSet),
    me: NodeId,
    dot: Dot,
) -> bool {
    let holds = |node: &NodeId| *node == me || causal.copies_among(dot, |other| other == *node) > 0;
    quorum.shortfall(replica_set.members.keys().copied().filter(holds)).is_none()
}

impl Replica {
    /// The error for a write that could not reach enough regions.
    pub(super) fn region_refusal(&self, now: Now) -> Option<Refusal> {
        let causal = self.causal.as_ref()?;
        let is_reachable = |node: &NodeId| {
            *node == self.options.node || causal.is_peer_live(*node, QUORUM_REACHABLE_FOR, now)
        };
        let reachable =
            self.regions.shortfall(self.replica_set.members.keys().copied().filter(is_reachable))?;
        Some(Refusal::new(
            ErrorCode::NoQuorum,
            format!(
                "replicas in {reachable} regions can be reached from here, and ACK-REGIONS requires {}; \
                 nothing was done",
                self.regions.needed
            ),
        ))
    }
}
