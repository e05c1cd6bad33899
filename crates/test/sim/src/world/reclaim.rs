//! Has nodes reclaim disk space, as the server's timer and `BGREWRITEAOF` do, and checks that it returns.

use consort_causal::Causal;
use consort_cluster::contract::Input;

use super::{Stage, World};
use crate::random::Random;

/// Two of the smallest segments, with room for headers and the garbage that replicas may keep.
const BASE_BYTES: u64 = 24 << 10;
/// Covers a snapshot's trailer and a key's framing, which the size of the data leaves out.
const REPLICA_BYTES: u64 = 2 << 10;
const ITEM_BYTES: u64 = 100;

impl World {
    pub(super) fn step_reclaims(&mut self) {
        if !self.scenario.reclaims {
            return;
        }
        let mut random = Random::for_stream(self.scenario.chance, self.at);
        for node in 0..self.nodes.len() {
            if self.nodes[node].paused_until > self.at {
                continue;
            }
            self.reclaim_journal(node, None);
            if random.chance(300) {
                // After the faults, space must return without an operator.
                let on_demand = self.stages.current == Stage::Break && random.chance(200);
                self.enqueue(node, self.nodes[node].generation, Input::Reclaim { on_demand });
            }
        }
    }

    /// Does one step, so that writes and crashes come between the steps of a compaction.
    pub(super) fn reclaim_journal(&mut self, node: usize, begin_on_demand: Option<bool>) {
        let generation = self.nodes[node].generation;
        let Some(process) = self.process(node, generation) else { return };
        let before = process.store.bytes();
        let result = process.store.reclaim(begin_on_demand);
        if process.store.bytes() < before {
            self.counters.add("disk.reclaimed");
        }
        if let Ok(true) = result {
            self.counters.add("disk.compaction_steps");
        }
        self.on_disk_result(node, result.map(drop));
        self.report_disk_space(node, generation);
    }

    /// Describes a node whose files are much larger than its data.
    pub(super) fn oversized_folder(&self) -> Option<String> {
        self.nodes.iter().filter(|_| self.scenario.reclaims).find_map(|node| {
            let process = node.process.as_ref()?;
            let sizes = process.shard.status().into_iter().map(|status| {
                let tokens = status.ordered().map_or(0, |ordered| ordered.tokens);
                let retained = status.merged().map_or(0, |merged| merged.retained_bytes);
                let conflicts = process.shard.causal(status.partition).map_or(0, conflict_log_bytes);
                consort_types::reached!(
                    "disk.mostly_conflicts",
                    conflicts > REPLICA_BYTES + 3 * status.bytes
                );
                REPLICA_BYTES
                    + 3 * (status.bytes + retained)
                    + ITEM_BYTES * (status.keys + tokens)
                    + conflicts
            });
            let (used, limit) = (process.store.bytes(), BASE_BYTES + sizes.sum::<u64>());
            (used > limit).then(|| format!("node {} uses {used} bytes of disk, and needs {limit}", node.id.0))
        })
    }
}

/// A snapshot holds the conflict log beside the data.
fn conflict_log_bytes(replica: &Causal) -> u64 {
    replica.table().conflicts().chunks(0, usize::MAX).iter().map(|chunk| chunk.len() as u64).sum()
}
