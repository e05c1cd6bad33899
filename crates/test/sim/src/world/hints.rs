//! Checks of hinted handoff (`SLOPPY yes`) and of the number of durable copies.

use consort_causal::{Causal, Message};
use consort_cluster::contract::wire;
use consort_types::PartitionId;

use super::World;
use crate::oracle::Violation;

impl World {
    pub(super) fn on_hint_sent(&mut self, message: &wire::Message) -> Result<(), Violation> {
        if let wire::Message::Causal { partition, message } = message
            && let Message::Hint { mutations, .. } = &**message
        {
            for payload in mutations {
                self.counters.add("hints.told");
                self.oracles.merged.on_sent(*partition, payload)?;
            }
        }
        Ok(())
    }

    pub(super) fn undelivered_hints(&self) -> Option<String> {
        self.nodes.iter().find_map(|node| {
            let all = node.process.as_ref()?.shard.hints();
            let pending = all.into_iter().find(|hints| hints.hints > 0)?;
            Some(format!("node {} still holds {pending:?}", node.id.0))
        })
    }

    /// Whether every replica has all writes acknowledged before the last loss, so that another may occur.
    pub(super) fn is_loss_repaired(&self) -> bool {
        if !self.scenario.is_sloppy() {
            return true;
        }
        let newest = self.operator.newest();
        let (acknowledged, removed) = self.oracles.merged.at_loss();
        let everywhere = |partition: &PartitionId| {
            let Some(group) = newest.groups.merged(*partition) else { return true };
            group.members.keys().all(|id| {
                let node = self.nodes.iter().find(|node| node.id == *id);
                let replica = node.and_then(|node| node.process.as_ref()?.shard.causal(*partition));
                replica.is_some_and(|replica| replica.durable().includes(&acknowledged[partition]))
            })
        };
        removed == self.removed_nodes().len() && acknowledged.keys().all(everywhere)
    }

    /// A removed node counts as a lost disk.
    pub(super) fn check_disks(&mut self) -> Result<(), Violation> {
        if self.scenario.leaderless.is_none() || self.procedures.disaster.has_struck() {
            return Ok(());
        }
        let newest = self.operator.newest().clone();
        let removed = self.removed_nodes();
        if self.oracles.merged.at_loss().1 != removed.len() {
            for node in &removed {
                self.oracles.merged.on_loss(*node, removed.len());
            }
        }
        for (partition, group) in newest.groups.all_merged() {
            for node in &self.nodes {
                let Some(process) = &node.process else {
                    self.oracles.merged.on_down(node.id, partition);
                    continue;
                };
                let is_member = group.members.contains_key(&node.id);
                let durable = process.shard.causal(partition).map(Causal::durable);
                let hinted = process.shard.hinted(partition);
                let reporter = (node.id, node.generation, self.at);
                let has_more =
                    (is_member && durable.is_none()) || process.shard.has_unopened_hints(partition);
                self.oracles.merged.on_disk(reporter, (partition, has_more), durable, hinted);
            }
            self.oracles.merged.check_disks(partition)?;
            self.counters.add("check.disks");
        }
        for node in &self.nodes {
            let held = node.process.iter().flat_map(|process| process.shard.hints());
            self.counters.add_many("hints.held", held.map(|hints| hints.hints).sum());
        }
        Ok(())
    }

    /// Counts an acknowledged write that relied on a hint for its second copy.
    pub(super) fn count_hinted(&mut self, partition: PartitionId, dot: consort_data::crdt::Dot) {
        if !self.scenario.is_sloppy() {
            return;
        }
        let holds = |node: &&crate::node::Node| {
            let replica = node.process.as_ref().and_then(|process| process.shard.causal(partition));
            replica.is_some_and(|replica| replica.durable().covers(dot))
        };
        let hinted = |node: &&crate::node::Node| {
            node.process.as_ref().is_some_and(|process| process.shard.hinted(partition).contains(&dot))
        };
        if self.nodes.iter().filter(holds).count() < 2 && self.nodes.iter().any(|node| hinted(&node)) {
            self.counters.add("hints.counted");
        }
    }
}
