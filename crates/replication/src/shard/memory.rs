//! Exchanges [memory pressure](crate::model::memory) with the nodes that share a group with this shard.

use std::collections::BTreeSet;

use consort_core::{NodeId, Now, Time};

use super::Shard;
use crate::contract::wire::Message;
use crate::model::memory::{MemoryUsage, REPORT_TTL};
use crate::model::version::Version;

impl Shard {
    pub(super) fn on_memory(&mut self, usage: MemoryUsage) {
        let before = std::mem::replace(&mut self.memory, usage);
        self.record_pressure(self.options.node, usage, Time::NEVER);
        let level = |usage: MemoryUsage| (usage.is_full(), usage.excess_bytes() > 0);
        if level(before) != level(usage) {
            self.report_memory();
        }
    }

    pub(super) fn on_peer_memory(&mut self, node: NodeId, usage: MemoryUsage, now: Now) {
        self.record_pressure(node, usage, now.time + REPORT_TTL);
    }

    fn record_pressure(&mut self, node: NodeId, usage: MemoryUsage, until: Time) {
        self.outbox.memory.record(node, usage, until);
        if usage.excess_bytes() > 0 {
            // Leaders may evict.
            self.touch_ordered();
        }
    }

    /// Runs with each round of heartbeats.
    pub(super) fn refresh_pressure(&mut self, now: Now) {
        self.outbox.memory.expire(now.time);
        if self.memory.excess_bytes() > 0 {
            self.report_memory();
        }
    }

    fn report_memory(&mut self) {
        if self.placement.version < Version::V2 {
            return;
        }
        let mut nodes = BTreeSet::new();
        for (_, replica) in self.replicas.all_ordered() {
            // A new replica knows its leader before it knows its membership.
            nodes.extend(replica.membership().members().into_iter().chain(replica.leader()));
        }
        for (partition, _) in self.replicas.all_merged() {
            nodes.extend(
                self.placement.replica_sets.get(&partition).iter().flat_map(|set| set.members.keys()),
            );
        }
        nodes.remove(&self.options.node);
        for node in nodes {
            self.outbox.send(node, Message::Memory(self.memory));
        }
    }
}
