//! Checks that a node which has missed a small part of the data catches up from the log.

use consort_types::{CATALOGUE, NodeId, PartitionId};

use super::World;
use crate::clock::SECOND;
use crate::oracle::Violation;

impl World {
    /// Runs at every tick.
    pub(super) fn write_ballast(&mut self) {
        if self.scenario.catches_up && (2 * SECOND..3 * SECOND).contains(&self.at) {
            let set = |number| format!("set ballast:{}:{number} {}", self.at, "v".repeat(8000));
            self.send_unchecked(0, (0..4).map(set).collect());
        }
    }

    pub(super) fn check_needless_copy(&self, node: NodeId, partition: PartitionId) -> Result<(), Violation> {
        if !self.scenario.catches_up || partition == CATALOGUE || self.at < 5 * SECOND {
            return Ok(());
        }
        Err(Violation::new("catch-up", format!("node {} copies all of partition {}", node.0, partition.0)))
    }
}
