//! Applies the measured [distances](consort_raft::distance) to a shard. Replicas get them when they finish a
//! batch.

use std::sync::Arc;
use std::time::Duration;

use consort_raft::distance::{Distances, allowance};

use super::Shard;

impl Shard {
    pub(super) fn set_distances(&mut self, distances: Arc<Distances>) {
        self.peers.set_distances(self.options.node, distances);
        // Idle leaders too must check whether they are slow.
        self.touch_ordered();
    }

    /// The time to add to a wait for any peer.
    pub(super) fn allowance(&self) -> Duration {
        allowance(self.peers.distances().farthest(self.options.node, |_| true))
    }
}
