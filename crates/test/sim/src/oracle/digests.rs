//! Replicas that have applied up to the same index hold the same state.

use std::collections::BTreeMap;

use consort_types::{NodeId, PartitionId};

use super::Violation;

#[derive(Debug, Default)]
pub struct Digests {
    known: BTreeMap<(PartitionId, u64), (u128, NodeId)>,
    /// The index from which a replica is exact, if it loaded a snapshot taken during writes.
    exact_from: BTreeMap<(NodeId, PartitionId), u64>,
}

impl Digests {
    /// No replica had applied beyond `highest` when the loaded snapshot was taken.
    pub fn on_loaded(&mut self, node: NodeId, partition: PartitionId, highest: u64) {
        self.exact_from.insert((node, partition), highest);
    }

    pub fn forget(&mut self, partition: PartitionId, from: u64) {
        self.known.retain(|(owner, index), _| *owner != partition || *index < from);
    }

    /// Returns true if the digest was compared with another node's.
    pub fn on_digest(
        &mut self,
        node: NodeId,
        partition: PartitionId,
        index: u64,
        digest: u128,
    ) -> Result<bool, Violation> {
        if self.exact_from.get(&(node, partition)).is_some_and(|&from| index < from) {
            return Ok(false);
        }
        let (known, first_node) = *self.known.entry((partition, index)).or_insert((digest, node));
        if known == digest {
            return Ok(first_node != node);
        }
        Err(Violation::new(
            "digest",
            format!(
                "at entry {index} of partition {}, node {} has digest {digest:032x} but node {} had \
                 {known:032x}",
                partition.0, node.0, first_node.0
            ),
        ))
    }
}
