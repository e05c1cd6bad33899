//! Applies the measured [distances](consort_raft::distance) to a shard. Replicas get them when they finish a
//! batch.

use std::sync::Arc;
use std::time::Duration;

use consort_raft::distance::{Distances, allowance};

use super::Shard;

impl Shard {
    pub(super) fn set_distances(&mut self, distances: Arc<Distances>) {
        let me = self.options.node;
        self.peers.set_allowances(|peer| allowance(distances.farthest(me, |node| node == peer)));
        self.distances = distances;
        // Idle leaders too must check whether they are slow.
        self.touch_ordered();
    }

    /// The time to add to a wait for any peer.
    pub(super) fn allowance(&self) -> Duration {
        allowance(self.distances.farthest(self.options.node, |_| true))
    }
}
