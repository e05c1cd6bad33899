//! The private state that the simulation in `tests/it/causal` checks.

use consort_data::crdt::{DeltaEntry, VersionVector};
use consort_types::NodeId;

use super::Causal;

impl Causal {
    pub fn believed_durable(&self) -> impl Iterator<Item = (NodeId, &VersionVector)> {
        self.peers.iter().map(|(node, peer)| (*node, &peer.durable))
    }

    pub fn retained_base(&self) -> &VersionVector {
        &self.retained.base
    }

    pub fn retained_entries(&self) -> Vec<DeltaEntry> {
        self.retained.all_entries(u64::MAX)
    }
}
