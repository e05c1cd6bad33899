//! A node whose memory is full of something other than data, through fragmentation or a leak for example.
//!
//! Its peers hold the same data with room to spare, so neither `OOM` nor eviction is the remedy. The node
//! pauses replication as if its disk were full, reports itself [unfit](consort_cluster::model::fitness), and
//! no longer asks its peers to refuse writes. It resumes once it has room, or one of its groups needs it.
//!
//! Peers keep one report per node, so each shard decides from facts about the whole node.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_cluster::bug::Bug;
use consort_cluster::contract::wire::Message;
use consort_cluster::model::memory::MemoryUsage;
use consort_types::{CATALOGUE, NodeId, Time, planted};

use crate::Shard;

/// Buffers drain within this time once writes are refused.
const PAUSE_AFTER: Duration = Duration::from_secs(1);
/// A full node pauses if its peers use less than this much of the limit.
const PAUSE_PERCENT: u64 = 75;
/// Nothing is evicted for it if they use less than this. The margin allows for the buffers of a busy leader.
const SPARE_CACHE_PERCENT: u64 = 50;

#[derive(Debug, Default)]
pub(crate) struct MemoryFault {
    pub is_paused: bool,
    /// See [`Shard::set_mostly_overhead`].
    pub is_mostly_overhead: bool,
    /// What the peers have reported meanwhile.
    peers: BTreeMap<NodeId, MemoryUsage>,
    /// The same when the pause began.
    peers_at_pause: BTreeMap<NodeId, MemoryUsage>,
    resumed_at: Time,
    spares_cache: bool,
}

impl MemoryFault {
    pub fn record(&mut self, node: NodeId, usage: MemoryUsage) {
        if self.is_mostly_overhead || self.is_paused {
            self.peers.insert(node, usage);
        }
    }

    /// Whether the deletes that this node has missed would free `bytes`.
    fn have_peers_freed(&self, bytes: u64) -> bool {
        let has_freed = |(node, before): (&NodeId, &MemoryUsage)| {
            self.peers
                .get(node)
                .is_some_and(|now| now.limit_bytes > 0 && now.used_bytes + bytes < before.used_bytes)
        };
        self.peers_at_pause.iter().any(has_freed)
    }
}

impl Shard {
    pub fn data_bytes(&self) -> u64 {
        let ordered = self.replicas.all_ordered().map(|(_, replica)| replica.table().bytes());
        let merged =
            self.replicas.all_merged().filter_map(|(_, replica)| Some(replica.merged_table()?.bytes()));
        ordered.chain(merged).sum()
    }

    /// Whether the node is near its limit although the [data](Shard::data_bytes) of all its shards is at most
    /// half of its memory. A node with more groups than its peers may be full of data while they have room.
    pub fn set_mostly_overhead(&mut self, is_mostly_overhead: bool) {
        self.fitness.memory.is_mostly_overhead = is_mostly_overhead;
    }

    /// The usage for which peers should refuse writes.
    pub(crate) fn reported_memory(&self) -> MemoryUsage {
        if self.fitness.memory.is_paused { MemoryUsage::default() } else { self.outbox.memory.own }
    }

    /// The usage for which keys should be evicted. That begins below the limit, and so before a pause.
    pub(crate) fn memory_for_eviction(&self, now: Time) -> MemoryUsage {
        let is_spared =
            self.fitness.memory.spares_cache || self.defers_eviction(now) || self.awaits_catch_up(now);
        if is_spared { MemoryUsage::default() } else { self.reported_memory() }
    }

    /// Only nodes near their limits report by themselves.
    pub(crate) fn answer_memory_report(&mut self, node: NodeId, usage: MemoryUsage) {
        let own = self.outbox.memory.own;
        let is_paused = usage == MemoryUsage::default();
        let is_silent = own.limit_bytes > 0 && own.excess_bytes() == 0;
        if (usage.is_full() || is_paused) && is_silent {
            self.outbox.send(node, Message::Memory(own));
        }
    }

    /// Runs with each round of heartbeats.
    pub(crate) fn review_memory_fault(&mut self, now: Time) {
        let (fault, excess_bytes) = (&self.fitness.memory, self.outbox.memory.own.excess_bytes());
        let is_faulty = |percent| {
            fault.is_mostly_overhead
                && self.is_dispensable(&|node| self.is_working(node, now) && self.uses_less(node, percent))
        };
        let full_since = self.outbox.memory.full_since(self.options.node);
        let (was_paused, spares_cache) = (fault.is_paused, is_faulty(SPARE_CACHE_PERCENT));
        let is_paused = match was_paused {
            true => {
                excess_bytes > 0
                    && !fault.have_peers_freed(excess_bytes)
                    && self.is_dispensable(&|node| self.is_working(node, now))
            }
            false => {
                full_since.is_some_and(|since| now >= since.max(fault.resumed_at) + PAUSE_AFTER)
                    && is_faulty(PAUSE_PERCENT)
            }
        };
        let fault = &mut self.fitness.memory;
        (fault.is_paused, fault.spares_cache) = (is_paused, spares_cache);
        match (was_paused, is_paused) {
            (false, true) => fault.peers_at_pause = fault.peers.clone(),
            (true, false) => fault.resumed_at = now,
            (false, false) if !fault.is_mostly_overhead => fault.peers.clear(),
            _ => {}
        }
        if (is_paused || was_paused) && !planted!(self.options.raft, Bug::FullNodeKeepsGrowing) {
            let ordered = self.replicas.all_ordered_mut().filter(|(group, _)| *group != CATALOGUE);
            ordered.for_each(|(_, replica)| replica.set_paused(is_paused));
            self.replicas.all_merged_mut().for_each(|(_, replica)| replica.set_paused(is_paused));
        }
    }

    /// The peer is measured against this node's limit too: a limit below the data is the user's choice.
    fn uses_less(&self, node: NodeId, percent: u64) -> bool {
        let fits = |usage: &MemoryUsage| {
            usage.used_bytes < usage.limit_bytes.min(self.outbox.memory.own.limit_bytes) / 100 * percent
        };
        self.fitness.memory.peers.get(&node).is_some_and(fits)
    }

    fn is_working(&self, node: NodeId, now: Time) -> bool {
        self.peers.is_alive(node, now) && !self.outbox.fitness.is_blocked(node)
    }

    /// Whether the selected peers are a majority of each group of this node, and meet its requirements.
    fn is_dispensable(&self, is_selected: &dyn Fn(NodeId) -> bool) -> bool {
        let (me, placement) = (self.options.node, &self.placement);
        let are_enough = |members: &[NodeId], needed: usize| {
            let selected = members.iter().filter(|node| is_selected(**node)).count();
            !members.contains(&me) || selected >= needed.max(members.len() / 2 + 1)
        };
        placement
            .raft_records()
            .all(|(_, record)| are_enough(&record.replicas, 0) && are_enough(record.wanted(), 0))
            && placement.groups.values().all(|group| {
                let replicas = &group.configuration.replicas;
                let selected = replicas.iter().copied().filter(|node| is_selected(*node));
                are_enough(replicas, group.policy.needed_in_sync() as usize)
                    && (!replicas.contains(&me) || group.regions.shortfall(selected).is_none())
            })
            && placement.replica_sets.values().all(|set| {
                let quorum = set
                    .effective_options()
                    .map(|options| set.needed(options.read).max(set.needed(options.write)));
                are_enough(&Vec::from_iter(set.members.keys().copied()), quorum.unwrap_or(0))
            })
    }
}
