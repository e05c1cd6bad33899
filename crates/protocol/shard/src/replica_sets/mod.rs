//! Manages the shard's replicas of merged keyspaces. They have no leader and no shared log.
//!
//! A request goes to the local replica if it is serving, and otherwise to any other node with a replica. The
//! catalogue alone decides which replicas are here ([`consort_cluster::model::replica_set`]).

use consort_causal as causal;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::outbox::{Requester, Work};
use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::placement::Placement;
use consort_merged as merged;
use consort_types::{NodeId, Now, PartitionId, Time};

use super::Shard;
use super::forward::merge_positions;
use super::replica::Replica;

impl Shard {
    /// Adds the local replica's position to a request that is forwarded because that replica is not serving
    /// yet, or no longer. Local sessions may have seen mutations that other replicas lack. The reply must
    /// carry a position too, since the local replica may be behind it when it serves again.
    pub(super) fn with_local_position(&self, partition: PartitionId, mut work: Work) -> Work {
        let Some(replica) = self.replicas.merged(partition) else { return work };
        work.options.is_relayed = replica.in_force().is_none();
        if work.options.consistency == Some(Consistency::Eventual) {
            return work;
        }
        work.options.position = merge_positions(work.options.position.take(), replica.session_position());
        replica.require_relayed(&mut work);
        work.options.wants_position = true;
        if let Requester::Local { position_group, .. } = &mut work.requester {
            *position_group = Some(partition);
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
        let message = match &message {
            causal::Message::Abridged(abridged) => self.causal(partition).and_then(|it| it.restore(abridged)),
            _ => Some(message),
        };
        let Some(message) = message else { return };
        self.on_hint(from, partition, &message, now);
        self.with_merged(partition, |replica| replica.receive(from, message, now));
    }

    pub(super) fn on_rebuild_withdrawn(&mut self) {
        self.options.rebuild_pending = false;
        for (partition, replica) in self.replicas.all_merged_mut() {
            self.schedule.touch(partition);
            replica.rebuild_withdrawn();
        }
    }

    pub(super) fn reconcile_merged(&mut self, placement: &Placement) {
        let node = self.options.node;
        let is_obsolete = |(partition, replica): &(PartitionId, &merged::Replica)| {
            match placement.replica_sets.get(partition) {
                Some(set) => !set.members.contains_key(&node) && replica.is_removed_from(set),
                // A restarted node may have a stale catalogue for a while.
                None => partition.keyspace() <= placement.keyspaces_numbered,
            }
        };
        let obsolete: Vec<_> =
            self.replicas.all_merged().filter(is_obsolete).map(|(partition, _)| partition).collect();
        obsolete.into_iter().for_each(|partition| self.drop_merged(partition));
        for (&partition, replica_set) in &placement.replica_sets {
            let is_mine = replica_set.members.contains_key(&node) && self.options.owns(partition, placement);
            if !is_mine || self.reconciler.is_dropping(partition) {
                continue;
            }
            if !self.replicas.contains(partition) {
                let found = self.reconciler.take_recovered(partition);
                // A single node has no other clocks to wait for.
                let is_alone = placement.members.iter().all(|member| *member == node);
                let own_clock_at = if is_alone { Time::default() } else { self.clocks.own_clock_at() };
                let mut replica =
                    merged::Replica::new(self.options.clone(), found, replica_set, own_clock_at);
                replica.set_median_clock(self.clocks.median());
                replica.set_disk_full(self.disk_full);
                self.insert_replica(partition, Replica::Merged(Box::new(replica)));
                self.outbox.event(Event::Opened { partition });
            }
            self.with_merged(partition, |replica| replica.set_replica_set(replica_set, placement));
        }
    }

    fn drop_merged(&mut self, partition: PartitionId) {
        if let Some(replica) = self.replicas.merged_mut(partition) {
            replica.fail_pending(&mut self.outbox);
        }
        self.erase_partition(partition);
        self.outbox.event(Event::Dropped { partition });
    }
}

#[cfg(test)]
mod tests;
