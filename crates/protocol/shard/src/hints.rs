//! Manages the hints that this shard stores for groups with no local replica
//! ([`consort_merged::leaderless::hints`]). A hint store opens when a member sends a hint, and closes once
//! all members have its mutations.

use std::time::Duration;

use consort_causal::Message;
use consort_cluster::model::placement::Placement;
use consort_cluster::model::replica_set::ReplicaSet;
use consort_merged::leaderless::hints;
use consort_merged::leaderless::hints::Hints;
use consort_raft::group::{Reconfiguration, ReconfigurationRequest};
use consort_types::{CATALOGUE, NodeId, Now, PartitionId, Time};

use super::Shard;
use super::replica::Replica;

/// How often a leaving node reports that it holds no hints.
const RELEASE_INTERVAL: Duration = Duration::from_millis(500);

impl Shard {
    pub(super) fn on_hint(&mut self, from: NodeId, group: PartitionId, message: &Message, now: Now) {
        let has_replica = self.replicas.merged(group).is_some();
        let is_for_hints = match message {
            Message::Hint { .. } => true,
            Message::QuorumReply { round, .. } => {
                round.incarnation == hints::hint_incarnation(self.options.incarnation)
            }
            Message::QuorumQuery { .. } => !has_replica,
            _ => false,
        };
        if !is_for_hints {
            return;
        }
        if matches!(message, Message::Hint { .. }) && !has_replica {
            self.open_hints(group, now);
        }
        let partition = group.hints_id();
        if let Some(hints) = self.replicas.hints_mut(partition) {
            self.schedule.touch(partition);
            hints.receive(from, message.clone(), now, &mut self.outbox);
        }
    }

    fn open_hints(&mut self, group: PartitionId, now: Now) {
        let partition = group.hints_id();
        let is_mine = self.options.owns(group, &self.placement);
        let replica_set = self.placement.replica_sets.get(&group).filter(|set| set.leaderless.is_some());
        let Some(replica_set) = replica_set.filter(|_| is_mine && !self.replicas.contains(partition)) else {
            return;
        };
        if self.reconciler.is_dropping(partition) {
            return;
        }
        let found = self.reconciler.take_recovered(partition);
        let mut hints = Hints::new(self.options.clone(), found, group, now);
        hints.set_members(replica_set);
        hints.set_disk_full(self.disk_full);
        hints.set_memory_full(self.outbox.memory.own.is_full());
        hints.set_refusing(!self.placement.active.contains(&self.options.node));
        self.insert_replica(partition, Replica::Hints(Box::new(hints)));
    }

    /// Reopens recovered hints, and deletes those of dropped keyspaces.
    pub(super) fn reconcile_hints(&mut self, placement: &Placement, now: Now) {
        let mut gone = Vec::new();
        for group in self.reconciler.recovered_hint_groups() {
            match placement.is_merged(group) {
                true => self.open_hints(group, now),
                false if group.keyspace() > placement.keyspaces_numbered => {}
                false => gone.push(group.hints_id()),
            }
        }
        for (partition, hints) in self.replicas.all_hints_mut() {
            let Some(group) = partition.hinted_group() else { continue };
            hints.set_refusing(!placement.active.contains(&self.options.node));
            match placement.replica_sets.get(&group) {
                Some(replica_set) => hints.set_members(replica_set),
                // A restarted node may have a stale catalogue for a while.
                None if group.keyspace() > placement.keyspaces_numbered => {}
                None => gone.push(partition),
            }
            self.schedule.touch(partition);
        }
        gone.into_iter().for_each(|partition| self.drop_hints(partition));
    }

    pub(super) fn drop_hints(&mut self, partition: PartitionId) {
        self.reconciler.take_recovered(partition);
        self.erase_partition(partition);
    }

    /// Reports to the controller that no hints remain here. A leaving node, which accepts no new hints,
    /// reports this for all groups. Every node reports it for a group that no longer uses fallback nodes.
    pub(super) fn release_hints(&mut self, now: Now) {
        if !self.schedule.is_release_due(now.time) {
            return;
        }
        let (placement, options) = (&self.placement, &self.options);
        let (from, shard_index, shard_count) = (options.node, options.shard_index, options.shard_count);
        let may_have_hints = placement.replica_sets.values().any(|group| group.leaderless.is_some());
        let is_leaving =
            !placement.active.contains(&from) && placement.members.contains(&from) && may_have_hints;
        let is_awaited = |(group, set): &(&PartitionId, &ReplicaSet)| {
            set.awaits_hints() && options.owns(**group, placement)
        };
        let awaited: Vec<_> = placement.replica_sets.iter().filter(is_awaited).collect();
        let repeats = is_leaving || !awaited.is_empty();
        self.schedule.release_hints_at(if repeats { now.time + RELEASE_INTERVAL } else { Time::NEVER });
        let recovered = self.reconciler.recovered_hint_groups();
        let holds = |group: PartitionId| {
            let hints = self.replicas.hints(group.hints_id());
            recovered.contains(&group) || hints.is_some_and(|hints| !hints.is_empty())
        };
        let holds_any =
            !recovered.is_empty() || self.replicas.all_hints().any(|(_, hints)| !hints.is_empty());
        let groups = awaited.into_iter().map(|(group, set)| (*group, set.version));
        let released = groups.filter(|(group, _)| !holds(*group));
        let all = (is_leaving && !holds_any).then_some((CATALOGUE, 0));
        let request = |(partition, version)| ReconfigurationRequest {
            partition,
            version,
            from,
            reconfiguration: Reconfiguration::Release { shard: shard_index, shard_count },
        };
        self.outbox.reconfigurations.extend(released.chain(all).map(request));
    }
}
