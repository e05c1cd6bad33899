//! The receiver's last word on a copy: a node that becomes full gives up its incomplete copies and its read
//! replicas, instead of refusing writes (`docs/design/memory.md`).
//!
//! It stops receiving them, and asks the controller to take them away, so they are dropped by the usual
//! rules. Until their memory is free, the node reports that it is at its limit and not above it. It does the
//! same during a keyspace move, which is then rolled back.
//!
//! Beside a cache that is not full, the limit for copies is where eviction begins, and the node asks for no
//! eviction while it holds them.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_cluster::bug::Bug;
use consort_cluster::catalogue::{READ_REPLICA_CACHE_PERCENT, is_full_elsewhere};
use consort_cluster::model::memory::{MemoryUsage, NODE_TARGET_PERCENT};
use consort_cluster::model::placement::Placement;
use consort_raft::group::{Reconfiguration, ReconfigurationRequest};
use consort_types::timing::EVICTION_WAIT;
use consort_types::{CATALOGUE, NodeId, Now, PartitionId, Time, planted};

use super::Shard;
use super::replica::Replica;

/// The table of a dropped copy, or the buffers of a complete one, are freed within this time.
const FREED_WITHIN: Duration = Duration::from_secs(2);

/// What the catalogue says about a node's replica of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Complete,
    Incomplete,
    ReadReplica { is_ready: bool },
    Unassigned,
}

fn standing(placement: &Placement, group: PartitionId, node: NodeId) -> Standing {
    let (is_complete, is_assigned) = if let Some(record) = placement.get(group) {
        (record.replicas.contains(&node), record.moving_to.contains(&node))
    } else if let Some(group) = placement.groups.get(&group) {
        (group.configuration.in_sync.contains(&node), group.configuration.replicas.contains(&node))
    } else {
        let member = placement.replica_sets.get(&group).and_then(|set| set.members.get(&node));
        (member.is_some_and(|member| member.joined), member.is_some())
    };
    match placement.read_replicas_of(group).iter().find(|reader| reader.node == node) {
        _ if is_complete => Standing::Complete,
        _ if is_assigned => Standing::Incomplete,
        Some(reader) => Standing::ReadReplica { is_ready: reader.ready },
        None => Standing::Unassigned,
    }
}

#[derive(Clone, Copy, Debug)]
struct NewCopy {
    standing: Standing,
    is_abandoned: bool,
}

#[derive(Debug, Default)]
pub(super) struct NewCopies {
    /// The open replicas that the node can give up.
    copies: BTreeMap<PartitionId, NewCopy>,
    /// The usage that the worker has measured, and since when that is above the limit.
    measured: MemoryUsage,
    full_since: Option<Time>,
    /// Until when this shard's copies may take memory.
    held_until: Time,
    /// The same for the second copy of a keyspace move.
    moving_until: Time,
    node: NodeCopies,
    abandonments: u8,
}

impl NewCopies {
    pub fn contains(&self, group: PartitionId) -> bool {
        self.copies.contains_key(&group)
    }

    pub fn is_limit_strict(&self) -> bool {
        self.node.is_limit_strict
    }
}

/// What the shards of a node tell each other about their new copies.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeCopies {
    /// Whether any shard [holds some](Shard::holds_new_copies).
    pub are_held: bool,
    /// The system's memory is running out, so `maxmemory` has no margin.
    pub is_limit_strict: bool,
    /// See [`Catalogue::spares_cache`](consort_cluster::catalogue::Catalogue::spares_cache).
    pub spares_cache: bool,
    /// See [`Catalogue::evicts_for_copies`](consort_cluster::catalogue::Catalogue::evicts_for_copies).
    pub evicts_for_copies: bool,
}

impl Shard {
    pub fn holds_new_copies(&self, now: Time) -> bool {
        now < self.new_copies.held_until
    }

    pub fn set_node_copies(&mut self, node: NodeCopies) {
        self.new_copies.node = node;
    }

    /// The nodes' sizes are up to a second old, and lack keys that eviction already knows of.
    fn spares_cache(&self) -> bool {
        let NodeCopies { spares_cache, evicts_for_copies, .. } = self.new_copies.node;
        spares_cache || (!evicts_for_copies && self.limits.has_evictable_cache())
    }

    /// Whether copies account for the memory for which keys would be evicted. That ends if they fill the
    /// node and are not freed.
    pub(super) fn defers_eviction(&self, now: Time) -> bool {
        let state = &self.new_copies;
        self.spares_cache()
            && (state.node.are_held || self.holds_new_copies(now) || now < state.moving_until)
            && !self.outbox.memory.own.is_full()
            && state.full_since.is_none_or(|since| now < since + 2 * FREED_WITHIN)
            && !planted!(self.options.raft, Bug::EvictsForCopy)
    }

    /// See [`NodeSizes::abandonments`](consort_cluster::catalogue::NodeSizes).
    pub fn abandonments(&self) -> u8 {
        self.new_copies.abandonments
    }

    /// Runs whenever replicas have been opened or dropped.
    pub(super) fn track_new_copies(&mut self, now: Now) {
        let former = std::mem::take(&mut self.new_copies.copies);
        for (group, replica) in self.replicas.all_mut().filter(|(group, _)| *group != CATALOGUE) {
            let (standing, known) = (standing(&self.placement, group, self.options.node), former.get(&group));
            let is_new = match (standing, &*replica) {
                (Standing::Complete, _) | (_, Replica::Hints(_)) => false,
                _ if known.is_some() => true,
                (Standing::Unassigned, _) => false,
                // The record of an appointed group does not tell a new member from one that lags.
                (Standing::Incomplete, Replica::Ordered(replica)) => {
                    self.placement.elects(group) || replica.is_blank()
                }
                _ => true,
            };
            let is_abandoned = known.is_some_and(|known| known.is_abandoned);
            if is_new {
                self.new_copies.copies.insert(group, NewCopy { standing, is_abandoned });
            } else if is_abandoned {
                replica.set_abandoned(false);
                self.schedule.touch(group);
            }
            let is_done = matches!(standing, Standing::Complete | Standing::ReadReplica { is_ready: true });
            if is_done && !is_abandoned && known.is_some_and(|known| known.standing != standing) {
                self.new_copies.abandonments = 0;
            }
        }
        self.extend_hold(now.time);
    }

    /// A group without a reported size is too small to matter.
    fn has_size(&self, group: PartitionId) -> bool {
        self.controller.sizes().values().any(|sizes| sizes.groups.contains_key(&group))
    }

    fn extend_hold(&mut self, now: Time) {
        if self.new_copies.copies.iter().any(|(group, copy)| copy.is_abandoned || self.has_size(*group)) {
            self.new_copies.held_until = now + FREED_WITHIN;
        }
    }

    /// Abandons the copies that do not fit, and returns the usage by which writes are judged.
    pub(super) fn make_room(&mut self, usage: MemoryUsage, now: Time) -> MemoryUsage {
        let state = &mut self.new_copies;
        if std::mem::replace(&mut state.measured, usage).limit_bytes != usage.limit_bytes {
            state.abandonments = 0;
        }
        state.full_since = usage.is_full().then(|| state.full_since.unwrap_or(now));
        if !state.copies.is_empty() {
            self.extend_hold(now);
            self.abandon_excess(now);
        }
        let (spares_cache, is_excused) = (self.spares_cache(), self.excuses_excess(usage, now));
        let state = &mut self.new_copies;
        if self.placement.moving.is_some() {
            state.moving_until = now + FREED_WITHIN;
        }
        let NodeCopies { are_held, is_limit_strict, .. } = state.node;
        // While writes wait for eviction, so does the move.
        let may_evict = |since| self.outbox.memory.evicts && !spares_cache && now < since + EVICTION_WAIT / 2;
        let stops_move = now < state.moving_until && !state.full_since.is_some_and(may_evict);
        let has_margin = (are_held || stops_move || self.holds_new_copies(now))
            && !is_limit_strict
            && usage.is_within_margin()
            && !planted!(self.options.raft, Bug::RefusesBeforeCopyIsGone);
        match usage.is_full() && (has_margin || (is_excused && !is_limit_strict)) {
            true => MemoryUsage { used_bytes: usage.limit_bytes, ..usage },
            false => usage,
        }
    }

    fn abandon_excess(&mut self, now: Time) {
        let (state, evicts) = (&self.new_copies, self.outbox.memory.evicts);
        let usage = state.measured;
        let is_above = |percent| (1..usage.used_bytes).contains(&(usage.limit_bytes / 100 * percent));
        let is_cache_tight = evicts && is_above(READ_REPLICA_CACHE_PERCENT);
        if (!usage.is_full() && !is_cache_tight) || planted!(self.options.raft, Bug::CopyNotAbandoned) {
            return;
        }
        let sized = Vec::from_iter(state.copies.keys().copied().filter(|group| self.has_size(*group)));
        // A full cache gives way to the copies that the plan needs, if it can.
        let may_evict = |since| evicts && now < since + EVICTION_WAIT && usage.is_within_margin();
        let (is_full, percent) = match self.spares_cache() {
            true => (is_above(NODE_TARGET_PERCENT), NODE_TARGET_PERCENT),
            false => (state.full_since.is_some_and(|since| !may_evict(since)), 100),
        };
        let lacks_room =
            is_full && !is_full_elsewhere(self.controller.sizes(), self.options.node, &sized, percent);
        let mut is_first = state.copies.values().all(|copy| !copy.is_abandoned);
        for group in sized {
            let Some(copy) = self.new_copies.copies.get_mut(&group) else { continue };
            if copy.is_abandoned || !(lacks_room || matches!(copy.standing, Standing::ReadReplica { .. })) {
                continue;
            }
            copy.is_abandoned = true;
            if std::mem::take(&mut is_first) && !planted!(self.options.raft, Bug::AbandonedCopyRetried) {
                self.new_copies.abandonments = self.new_copies.abandonments.saturating_add(1);
            }
            consort_types::reached!("room.abandoned");
            self.abandon(group);
        }
    }

    fn abandon(&mut self, partition: PartitionId) {
        self.with(partition, |replica, outbox| {
            replica.set_abandoned(true);
            if let Replica::Ordered(replica) = replica {
                replica.discard_if_abandoned(outbox);
            }
        });
        let (from, reconfiguration) = (self.options.node, Reconfiguration::NoRoom);
        self.outbox.reconfigurations.push(ReconfigurationRequest {
            partition,
            version: 0,
            from,
            reconfiguration,
        });
    }

    /// Runs with each round of heartbeats, since requests get lost and sizes arrive late.
    pub(super) fn review_new_copies(&mut self, now: Now) {
        let state = &mut self.new_copies;
        state.copies.retain(|group, _| self.replicas.contains(*group));
        let abandoned = state.copies.iter().filter(|(_, copy)| copy.is_abandoned).map(|(group, _)| *group);
        Vec::from_iter(abandoned).into_iter().for_each(|group| self.abandon(group));
        let usage = self.make_room(self.new_copies.measured, now.time);
        if usage != self.outbox.memory.own {
            self.adopt_usage(usage, now);
        }
    }
}
