//! Memory pressure: how close this node and its peers are to their `maxmemory`.
//!
//! The worker measures its node and passes the result to the shard, which reports it to the nodes that share
//! a group with it. A leader or merged replica refuses writes that grow data while any replica of its group
//! is full. A report expires unless it is repeated, so a dead node blocks nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_core::{NodeId, Time};

/// How long a peer's report counts. It outlasts the stalls that peers tolerate in a live node.
pub const REPORT_TTL: Duration = Duration::from_secs(3);

/// The memory of a whole node: tables, buffers, retained logs, hints and snapshots in transit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryUsage {
    pub used_bytes: u64,
    /// `maxmemory`; 0 means no limit.
    pub limit_bytes: u64,
}

impl MemoryUsage {
    /// Whether writes that grow data are refused.
    pub fn is_full(self) -> bool {
        self.limit_bytes > 0 && self.used_bytes > self.limit_bytes
    }

    /// The bytes above nine tenths of the limit. Eviction starts there, so that writes need not be refused.
    pub fn excess_bytes(self) -> u64 {
        match self.limit_bytes {
            0 => 0,
            limit => self.used_bytes.saturating_sub(limit - limit / 10),
        }
    }
}

/// One shard's view of the nodes' memory.
#[derive(Debug, Default)]
pub(crate) struct MemoryPressure {
    /// The nodes with [excess](MemoryUsage::excess_bytes), which may include this one, and when each entry
    /// expires.
    nodes: BTreeMap<NodeId, (MemoryUsage, Time)>,
}

impl MemoryPressure {
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    pub fn record(&mut self, node: NodeId, usage: MemoryUsage, until: Time) {
        match usage.excess_bytes() {
            0 => self.nodes.remove(&node),
            _ => self.nodes.insert(node, (usage, until)),
        };
    }

    pub fn expire(&mut self, now: Time) {
        self.nodes.retain(|_, (_, until)| now < *until);
    }

    /// Among the nodes that `holds` selects, a full one, or else the one with the largest excess.
    pub fn highest(&self, holds: impl Fn(NodeId) -> bool) -> Option<(NodeId, MemoryUsage)> {
        let nodes = self.nodes.iter().map(|(node, (usage, _))| (*node, *usage));
        nodes
            .filter(|(node, _)| holds(*node))
            .max_by_key(|(_, usage)| (usage.is_full(), usage.excess_bytes()))
    }
}

/// The refusal of a write that grows data, if the node with the highest pressure is full. It begins with
/// Redis' text, because clients match on it.
pub(crate) fn oom_refusal(highest: Option<(NodeId, MemoryUsage)>) -> Option<String> {
    let (node, usage) = highest.filter(|(_, usage)| usage.is_full())?;
    Some(format!(
        "OOM command not allowed when used memory > 'maxmemory'. Node {:016x} holds a replica of the key \
         and has reached its limit of {} bytes; nothing was written",
        node.0, usage.limit_bytes
    ))
}
