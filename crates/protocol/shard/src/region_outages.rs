//! Tells the outage of a region from the failure of its nodes, so that the controller replaces none of them.
//!
//! A region is out while all its nodes are silent. They rarely return at the same moment, so the wait for a
//! replacement starts when the first one does.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_cluster::catalogue::{Catalogue, LIVENESS_WINDOW};
use consort_types::{NodeId, Time};

#[derive(Debug, Default)]
pub(super) struct RegionOutages {
    /// When each node's region was last seen to be out.
    last_seen: BTreeMap<NodeId, Time>,
}

impl RegionOutages {
    pub fn observe(&mut self, catalogue: &Catalogue, silent_for: &dyn Fn(NodeId) -> Duration, now: Time) {
        self.last_seen.retain(|node, _| catalogue.members.contains_key(node));
        for nodes in catalogue.nodes_by_region().into_values() {
            // Nodes that fail together are last heard at different times, so this must not wait for the
            // shortest `replace-after`.
            if nodes.iter().all(|node| silent_for(*node) >= LIVENESS_WINDOW / 2) {
                self.last_seen.extend(nodes.into_iter().map(|node| (node, now)));
            }
        }
    }

    /// The time since a node's region was last out.
    pub fn since(&self, node: NodeId, now: Time) -> Duration {
        self.last_seen.get(&node).map_or(Duration::MAX, |at| now.since(*at))
    }
}
