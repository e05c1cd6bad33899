//! Manages the shard's replicas of merged keyspaces. They are kept apart from ordered partitions because they
//! have no leader and no shared log.
//!
//! A request goes to the local replica if it is serving, and otherwise to any other node with a replica. The
//! catalogue alone decides which replicas are here ([`crate::model::replica_set`]).

use consort_core::{NodeId, Now, PartitionId, Time, Write};

use super::forward::merge_positions;
use super::{Recovered, Shard};
use crate::causal;
use crate::contract::event::Event;
use crate::contract::outbox::{Requester, Work};
use crate::merged::Replica;
use crate::model::consistency::{Consistency, SessionPosition};
use crate::model::placement::Placement;

impl Shard {
    /// Whether a local merged replica is serving requests.
    pub(super) fn is_merged_serving(&self, partition: PartitionId) -> bool {
        self.merged_replicas.get(&partition).is_some_and(Replica::is_serving)
    }

    /// Runs `act` on a replica, if it is here, and marks it for the next `finish`.
    pub(super) fn with_merged(
        &mut self,
        partition: PartitionId,
        act: impl FnOnce(&mut Replica, &mut super::Outbox),
    ) {
        if let Some(replica) = self.merged_replicas.get_mut(&partition) {
            self.touched.insert(partition);
            act(replica, &mut self.outbox);
        }
    }

    pub(super) fn handle_merged(&mut self, partition: PartitionId, work: Work, now: Now) {
        let Some(work) = self.check_keyspace_routing(partition, work) else { return };
        self.with_merged(partition, |replica, outbox| replica.handle(work, now, outbox));
    }

    /// Adds the local replica's position to a request that is forwarded because that replica is not serving
    /// yet, or no longer. Local sessions may have seen mutations that other replicas lack. The reply must
    /// carry a position too, since the local replica may be behind it when it serves again.
    pub(super) fn with_local_position(&self, partition: PartitionId, mut work: Work) -> Work {
        let Some(replica) = self.merged_replicas.get(&partition) else { return work };
        if work.options.consistency == Some(Consistency::Eventual) {
            return work;
        }
        let local =
            replica.causal().map(|causal| SessionPosition::Vector(Box::new(causal.durable().clone())));
        work.options.position = merge_positions(work.options.position.take(), local);
        work.options.wants_position = true;
        if let Requester::Local { position_group: tells, .. } = &mut work.requester {
            *tells = Some(partition);
        }
        work
    }

    pub(super) fn on_causal(
        &mut self,
        from: NodeId,
        partition: PartitionId,
        message: causal::Message,
        now: Now,
    ) {
        self.on_hint(from, partition, &message, now);
        self.with_merged(partition, |replica, _| replica.receive(from, message, now));
    }

    /// Opens and drops merged replicas to match the catalogue.
    pub(super) fn reconcile_merged(&mut self, placement: &Placement) {
        let node = self.options.node;
        let local: Vec<PartitionId> = self.merged_replicas.keys().copied().collect();
        for partition in local {
            let is_known = partition.keyspace() <= placement.keyspaces_numbered;
            match placement.replica_sets.get(&partition) {
                Some(replica_set) if replica_set.members.contains_key(&node) => {}
                Some(replica_set) if !self.merged_replicas[&partition].is_removed_from(replica_set) => {}
                // A restarted node may have a stale catalogue for a while.
                None if !is_known => {}
                Some(_) | None => self.drop_merged(partition),
            }
        }
        for (&partition, replica_set) in &placement.replica_sets {
            let is_mine = replica_set.members.contains_key(&node)
                && placement.shard_of(partition, self.options.shard_count) == self.options.shard_index;
            if !is_mine || self.reconciler.is_dropping(partition) {
                continue;
            }
            if !self.merged_replicas.contains_key(&partition) {
                let found = self.reconciler.take_dropped(partition);
                let found = found.unwrap_or_else(|| Recovered::empty(partition));
                // A single node has no other clocks to wait for.
                let is_alone = placement.members.iter().all(|member| *member == node);
                let own_clock_at = if is_alone { Time::default() } else { self.own_clock_at };
                let mut replica = Replica::new(self.options.clone(), found, replica_set, own_clock_at);
                replica.set_median_clock(self.median_clock);
                replica.set_disk_full(self.disk_full);
                self.merged_replicas.insert(partition, replica);
                self.outbox.event(Event::Opened { partition });
            }
            self.with_merged(partition, |replica, _| replica.set_replica_set(replica_set, placement));
        }
    }

    /// Deletes a replica that is no longer a member or whose keyspace was dropped.
    fn drop_merged(&mut self, partition: PartitionId) {
        if let Some(mut replica) = self.merged_replicas.remove(&partition) {
            replica.fail_pending(&mut self.outbox);
        }
        self.erase_partition(partition);
        self.outbox.event(Event::Dropped { partition });
    }

    /// Deletes all state of the partition. It is not reopened until that is durable.
    pub(super) fn erase_partition(&mut self, partition: PartitionId) {
        self.outbox.forget(partition);
        self.barrier.forget(partition);
        self.touched.remove(&partition);
        if let Some(at) = self.timer_of.remove(&partition) {
            self.timers.remove(&(at, partition));
        }
        self.outbox.persist(partition, &mut vec![Write::Forget { partition }], None);
        self.reconciler.mark_dropping(partition);
    }

    pub(super) fn finish_merged(&mut self, partition: PartitionId, now: Now) {
        let Some(replica) = self.merged_replicas.get_mut(&partition) else { return };
        replica.finish(now, &mut self.outbox);
        let at = replica.wake_at(now);
        self.set_timer(partition, at);
    }
}

#[cfg(test)]
mod tests;
