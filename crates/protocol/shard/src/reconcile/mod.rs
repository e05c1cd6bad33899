//! Reconciles a shard with the catalogue.
//!
//! The shard that holds [`CATALOGUE`] reloads it after every change and acts on it at once. The worker passes
//! it to the node's other shards ([`Event::Catalogue`]). A replica that is placed here but missing is opened
//! empty, and its leader fills it. A replica that is no longer placed here is dropped as soon as that is safe
//! ([`Replica::may_be_dropped`](consort_ordered)): its log is emptied, its term and vote are kept, and once
//! that is durable its snapshots are deleted.

mod checkpoint;
mod raft_groups;
mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use consort_cluster::bug::Bug;
use consort_cluster::catalogue;
use consort_cluster::catalogue::Catalogue;
use consort_cluster::contract::Output;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::recovered::Recovered;
use consort_cluster::model::placement::{PartitionPlacement, Placement};
use consort_ordered as ordered;
use consort_raft::HardState;
use consort_raft::group::{Configuration, Group};
use consort_types::{CATALOGUE, Entry, NodeId, Now, PartitionId, SnapshotWrite, Time, planted};

use super::replica::Replica;
use super::{Shard, splits};

/// The most election timeouts that a starting node waits for the current catalogue.
const CATALOGUE_WAIT_ELECTIONS: u32 = 4;
const DROP_RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Reconciler {
    /// Set only on the shard that holds the catalogue.
    catalogue: Option<Arc<Catalogue>>,
    reader: catalogue::Reader,
    pending: Option<checkpoint::Pending>,
    /// How long this node waits for the current catalogue after starting.
    catalogue_deadline: Option<Time>,
    /// When to reload the catalogue after that wait. A timer is needed because its replica may be quiesced by
    /// then.
    reload_at: Time,
    /// The hard state (term and vote) of dropped replicas.
    dropped: BTreeMap<PartitionId, Recovered>,
    /// Replicas whose drop is not yet durable, with the number of its log batch (0 until the batch is
    /// emitted). They are not reopened before then.
    dropping: BTreeMap<PartitionId, u64>,
    retry_at: Time,
    shard_epochs: BTreeMap<u8, u64>,
}

impl Reconciler {
    pub fn new(dropped: BTreeMap<PartitionId, Recovered>) -> Reconciler {
        Reconciler {
            catalogue: None,
            reader: catalogue::Reader::default(),
            pending: None,
            catalogue_deadline: None,
            reload_at: Time::NEVER,
            dropped,
            dropping: BTreeMap::new(),
            retry_at: Time::NEVER,
            shard_epochs: BTreeMap::new(),
        }
    }

    /// Takes the state recovered for a replica that is not open yet, or left by a dropped one. Without
    /// either, the state is empty.
    pub fn take_recovered(&mut self, partition: PartitionId) -> Recovered {
        self.dropped.remove(&partition).unwrap_or_else(|| Recovered::empty(partition))
    }

    /// The entries at these ascending indexes, of a replica that is not open.
    pub fn recovered_entries(&self, partition: PartitionId, indexes: &[u64]) -> Vec<Entry> {
        let entries = self.dropped.get(&partition).into_iter().flat_map(|found| found.entries.iter());
        entries.filter(|entry| indexes.binary_search(&entry.index).is_ok()).collect()
    }

    /// The groups with recovered hints that have not been opened yet.
    pub fn recovered_hint_groups(&self) -> Vec<PartitionId> {
        self.dropped.keys().filter_map(|partition| partition.hinted_group()).collect()
    }

    /// Whether the replica is dropped, but not yet durably.
    pub fn is_dropping(&self, partition: PartitionId) -> bool {
        self.dropping.contains_key(&partition)
    }

    pub fn is_dropping_any(&self) -> bool {
        !self.dropping.is_empty()
    }

    /// The partitions that have stored state but no open replica.
    pub fn stored(&self) -> impl Iterator<Item = PartitionId> {
        self.dropped.keys().copied()
    }

    /// Whether this shard once held the partition.
    pub fn was_dropped(&self, partition: PartitionId) -> bool {
        self.dropped.contains_key(&partition)
    }

    pub fn schedule_retry(&mut self, now: Now) {
        self.retry_at = self.retry_at.min(now.time + DROP_RETRY_INTERVAL);
    }

    pub fn wake_at(&self) -> Time {
        self.retry_at.min(self.reload_at)
    }
}

/// The nodes that hold a partition or that it is moving to.
pub(super) fn nodes_of(placement: &Placement, partition: PartitionId) -> Vec<NodeId> {
    if let Some(group) = placement.groups.get(&partition) {
        let Configuration { primary, in_sync, .. } = &group.configuration;
        return std::iter::once(primary).chain(in_sync).copied().collect();
    }
    if let Some(replica_set) = placement.replica_sets.get(&partition) {
        let serves = replica_set.members.iter().filter(|(_, member)| member.origin != 0 && !member.leaving);
        return serves.map(|(node, _)| *node).collect();
    }
    let (held, wanted) = match (partition, placement.get(partition)) {
        (CATALOGUE, _) => (&placement.catalogue[..], &[][..]),
        (_, Some(placed)) => (&placed.replicas[..], &placed.moving_to[..]),
        (_, None) => (&[][..], &[][..]),
    };
    held.iter().chain(wanted).copied().collect()
}

/// The placement of a partition, which may be the catalogue's own.
pub(super) fn placement_of(placement: &Placement, partition: PartitionId) -> Option<PartitionPlacement> {
    if partition != CATALOGUE {
        return placement.get(partition).cloned();
    }
    (!placement.catalogue.is_empty()).then(|| PartitionPlacement {
        first_slot: 0,
        last_slot: consort_data::slot::SLOTS - 1,
        replicas: placement.catalogue.clone(),
        settled_at: 0,
        moving_to: Vec::new(),
    })
}

/// Whether a change of placement can matter to an idle group whose own record stays the same.
fn concerns_all_groups(former: &Placement, next: &Placement) -> bool {
    former.version != next.version
        || former.members != next.members
        || former.regions != next.regions
        || former.read_replicas != next.read_replicas
        || former.memory_limits != next.memory_limits
        || former.switched_at != next.switched_at
}

impl Shard {
    /// The latest catalogue loaded here. `None` if this shard does not hold it or it is still empty.
    pub fn catalogue(&self) -> Option<&Arc<Catalogue>> {
        self.reconciler.catalogue.as_ref()
    }

    pub(super) fn record_shard_epoch(&mut self, shard_index: u8, epoch: u64) {
        self.reconciler.shard_epochs.insert(shard_index, epoch);
    }

    /// The lowest epoch applied by any shard of this node. Meaningful only on the shard that holds the
    /// catalogue.
    pub(super) fn min_applied_epoch(&self) -> u64 {
        let others =
            (0..self.options.shard_count).filter(|shard_index| *shard_index != self.options.shard_index);
        let others =
            others.map(|shard_index| self.reconciler.shard_epochs.get(&shard_index).copied().unwrap_or(0));
        others.min().unwrap_or(u64::MAX).min(self.placement.epoch)
    }

    pub(super) fn update_peers(&mut self, placement: &Placement, now: Now) {
        let node = self.options.node;
        if placement.members.is_empty() {
            let nodes = placement.partitions.iter().flat_map(|partition| partition.replicas.iter().copied());
            return self.peers.add(nodes.filter(|&other| other != node), now.time);
        }
        let others: BTreeSet<NodeId> =
            placement.members.iter().copied().filter(|&other| other != node).collect();
        let held = placement.raft_records().map(|(_, placed)| placed).filter(|placed| placed.includes(node));
        let mut near: BTreeSet<NodeId> =
            held.flat_map(|placed| placed.replicas.iter().chain(&placed.moving_to)).copied().collect();
        for (partition, readers) in &placement.read_replicas {
            let mut all = nodes_of(placement, *partition);
            all.extend(readers.iter().map(|reader| reader.node));
            if all.contains(&node) {
                near.extend(all);
            }
        }
        if placement.catalogue.contains(&node) {
            near.extend(&placement.catalogue);
        }
        let replica_set =
            placement.replica_sets.values().filter(|replica_set| replica_set.members.contains_key(&node));
        near.extend(replica_set.flat_map(|replica_set| replica_set.members.keys()));
        // Other `primary-replica` groups are on the nodes of a partition.
        let is_spread = |(id, group): &(&PartitionId, &Group)| {
            group.policy.groups > 1 || placement.regions.keyspaces.contains_key(&id.keyspace())
        };
        let spread = placement
            .groups
            .iter()
            .filter(is_spread)
            .map(|(_, group)| group)
            .filter(|group| group.involves(node));
        near.extend(
            spread.flat_map(|group| group.configuration.replicas.iter().chain(&group.configuration.in_sync)),
        );
        near.remove(&node);
        self.peers.replace(&others, &near, now.time);
    }

    pub(super) fn set_placement(&mut self, placement: Arc<Placement>, now: Now) {
        self.update_peers(&placement, now);
        let has_catalogue = !placement.catalogue.is_empty();
        self.forwards.follow(&placement);
        self.peers.forget_dropped_groups(&placement);
        self.own_writes.forget_dropped_groups(&placement);
        self.router.follow(&self.placement, &placement);
        if placement.partition_count() > self.placement.partition_count()
            || placement.moving != self.placement.moving
        {
            self.forwards.retry_all(now.time);
        }
        self.outbox.locations = placement.clone();
        let former = std::mem::replace(&mut self.placement, placement);
        self.outbox.keeps_all_copies = self.keeps_all_copies();
        let concerns_all =
            concerns_all_groups(&former, &self.placement) || former.feeds != self.placement.feeds;
        self.follow_limits(now);
        self.compare_clocks();
        self.schedule.release_hints_at(now.time);
        if has_catalogue {
            self.reconcile_replicas(now);
        }
        for (partition, replica) in self.replicas.all_ordered_mut() {
            replica.follow_keyspace_move(&self.placement, &mut self.outbox);
            replica.set_unsuitable_leaders(self.placement.unsuitable_leaders(partition));
            let group = self.placement.groups.get(&partition);
            if replica.follow_checkpoints(&self.placement)
                || concerns_all
                || group.is_none()
                || group != former.groups.get(&partition)
                || !replica.is_quiesced()
            {
                self.schedule.touch(partition);
            }
            if !self.placement.elects(partition) {
                if let Some(group) = group {
                    replica.set_group(group, now);
                }
                replica.limit_copies(self.placement.move_bytes_per_second);
                continue;
            }
            let place = match placement_of(&self.placement, partition) {
                // A newly split child has no record yet.
                None => splits::child_placement(&self.placement, partition),
                record => record,
            };
            if place.is_some() || !has_catalogue {
                replica.set_read_replicas(self.placement.read_replicas_of(partition));
                replica.set_placement(place.as_ref(), has_catalogue && partition != CATALOGUE);
            }
            replica.follow_splits(&self.placement);
            replica.limit_copies(self.placement.move_bytes_per_second);
        }
        if has_catalogue {
            self.suspect_removed_leaders(now);
            self.watch_pending_read_replicas(now);
        }
    }

    /// Suspects leaders that have left the cluster. Their heartbeats are no longer monitored, so a quiesced
    /// group would follow them forever.
    fn suspect_removed_leaders(&mut self, now: Now) {
        let placement = self.placement.clone();
        for (partition, replica) in self.replicas.all_ordered_mut() {
            let gone = replica.leader().filter(|leader| !placement.members.contains(leader));
            if let Some(gone) = gone {
                self.schedule.touch(partition);
                replica.suspect(gone, now);
            }
        }
    }

    fn reconcile_replicas(&mut self, now: Now) {
        let node = self.options.node;
        let placement = self.placement.clone();
        self.reconciler.retry_at = Time::NEVER;
        self.list_late_writes(&placement, now);
        self.reconcile_former_copies(&placement, now);
        self.reconcile_groups(&placement, now);
        self.open_raft_groups(&placement, now);
        self.reconcile_merged(&placement);
        self.reconcile_hints(&placement, now);
        let unplaced: Vec<PartitionId> = self
            .replicas
            .all_ordered()
            .map(|(partition, _)| partition)
            .filter(|&partition| placement.get(partition).is_some())
            .filter(|&partition| !placement.includes(partition, node) && !self.keeps_all_copies())
            .collect();
        for partition in unplaced {
            match self.replicas.ordered(partition).is_some_and(ordered::Replica::may_be_dropped) {
                true => self.drop_replica(partition),
                false => {
                    self.reconciler.retry_at = now.time + DROP_RETRY_INTERVAL;
                    if let Some(placed) = placement.get(partition) {
                        self.with_ordered(partition, |replica, _| replica.query_removal(placed));
                    }
                }
            }
        }
        let child = placement.split.and_then(|split| {
            // If the split has happened but the child is missing here, a snapshot of the parent skipped over
            // it.
            let skipped = self
                .replicas
                .ordered(split.parent)
                .is_some_and(|parent| parent.has_applied_split(split.child));
            let placed = splits::child_placement(&placement, split.child).filter(|_| skipped)?;
            Some((split.child, placed))
        });
        if placement.split.is_some_and(|split| !self.replicas.contains(split.child)) {
            self.reconciler.retry_at = now.time + DROP_RETRY_INTERVAL;
        }
        let records = (0..).map(PartitionId).zip(&placement.partitions);
        for (partition, placed) in records.chain(child.iter().map(|(child, placed)| (*child, placed))) {
            let is_mine = (placed.includes(node) || placement.includes(partition, node))
                && self.options.owns(partition, &placement);
            if is_mine && self.is_expected(partition) {
                self.reconciler.retry_at = now.time + DROP_RETRY_INTERVAL;
            } else if is_mine && !self.replicas.contains(partition) && !self.reconciler.is_dropping(partition)
            {
                self.open(partition, placed, now);
            }
        }
        self.track_new_copies(now);
    }

    /// Opens and drops `primary-replica` groups. The catalogue alone decides where they are.
    fn reconcile_groups(&mut self, placement: &Placement, now: Now) {
        let node = self.options.node;
        let is_group = |partition: &PartitionId| !partition.is_raft();
        let gone: Vec<PartitionId> =
            self.replicas.all_ordered().map(|(partition, _)| partition).filter(is_group).collect();
        for partition in gone {
            match placement.groups.get(&partition) {
                Some(group) if group.involves(node) || self.keeps_all_copies() => {}
                Some(group) => {
                    // A restarted node may have a stale catalogue for a while.
                    let known = self.replicas.ordered(partition).map_or(0, ordered::Replica::version_known);
                    if group.configuration.version > known {
                        self.drop_replica(partition);
                    }
                }
                None if placement.elects(partition) => {}
                None if partition.keyspace() <= placement.keyspaces_numbered => self.drop_group(partition),
                None => {}
            }
        }
        let is_replica = |partition: &PartitionId| is_group(partition) && partition.hinted_group().is_none();
        let recovered: Vec<PartitionId> =
            self.reconciler.dropped.keys().copied().filter(is_replica).collect();
        for partition in recovered {
            let dropped = partition.keyspace() <= placement.keyspaces_numbered && !placement.has(partition);
            match dropped {
                _ if self.reconciler.is_dropping(partition) => {}
                true => self.drop_group(partition),
                false => self.drop_if_removed(partition, placement),
            }
        }
        for (&partition, group) in &placement.groups {
            let is_mine = group.involves(node) && self.options.owns(partition, placement);
            if !is_mine || !self.may_open_group(partition) {
                continue;
            }
            let found = self.reconciler.take_recovered(partition);
            self.outbox.event(Event::Opened { partition });
            let mut replica = self.new_ordered(found, None, Some(group), now);
            replica.limit_copies(placement.move_bytes_per_second);
            self.insert_replica(partition, Replica::Ordered(replica));
        }
    }

    /// A crash can lose the catalogue entry that dropped a group, and keep another shard's deletion of the
    /// group's votes. A catalogue older than the checkpoint therefore opens only stored groups.
    fn may_open_group(&self, partition: PartitionId) -> bool {
        let has_state = self.reconciler.dropped.get(&partition).is_some_and(|found| found.state.is_some());
        !self.replicas.contains(partition)
            && !self.reconciler.is_dropping(partition)
            && (has_state || self.placement.epoch >= self.options.checkpoint_epoch || self.is_recovering())
    }

    /// Deletes all state of a group whose keyspace was dropped.
    fn drop_group(&mut self, partition: PartitionId) {
        if self.replicas.contains(partition) {
            self.drop_replica(partition);
            self.reconciler.dropping.remove(&partition);
        }
        self.reconciler.dropped.remove(&partition);
        self.forget_group(partition);
    }

    pub(super) fn new_ordered(
        &mut self,
        recovered: Recovered,
        placed: Option<&PartitionPlacement>,
        group: Option<&Group>,
        now: Now,
    ) -> Box<ordered::Replica> {
        let unsuitable = self.placement.unsuitable_leaders(recovered.partition);
        let mut replica =
            ordered::Replica::new(self.options.clone(), recovered, placed, group, now, &mut self.outbox);
        replica.set_unsuitable_leaders(unsuitable);
        replica.set_disk_full(self.disk_full);
        replica.set_grace_period(self.peers.grace_period());
        replica.follow_keyspace_move(&self.placement, &mut self.outbox);
        replica.follow_checkpoints(&self.placement);
        Box::new(replica)
    }

    /// Opens an empty replica for the partition's leader to fill.
    fn open(&mut self, partition: PartitionId, placed: &PartitionPlacement, now: Now) {
        let hard_state = self.reconciler.dropped.remove(&partition);
        let recovered = hard_state.unwrap_or_else(|| {
            let state = match self.is_initial_member(partition, placed) {
                true => HardState::default(),
                false => HardState::default().after_drop(),
            };
            Recovered { state: Some(state.encode()), ..Recovered::empty(partition) }
        });
        // It learns its membership from the log.
        let mut replica = self.new_ordered(recovered, None, None, now);
        replica.set_read_replicas(self.placement.read_replicas_of(partition));
        replica.set_placement(Some(placed), true);
        replica.follow_splits(&self.placement);
        self.insert_replica(partition, Replica::Ordered(replica));
        self.outbox.event(Event::Opened { partition });
    }

    /// Whether this node is an initial member of a split child and only missed the split. It has cast no vote
    /// there and lost no state, so it may vote, which is necessary if the split reached few members. Any
    /// other voter has stored state, because it was admitted before its promotion.
    fn is_initial_member(&self, partition: PartitionId, placed: &PartitionPlacement) -> bool {
        self.placement.parent_of(partition).is_some()
            && (placed.settled_at <= 1 || !planted!(self.options.raft, Bug::MissedSplitCostsVote))
            && placed.replicas.contains(&self.options.node)
    }

    pub(super) fn drop_replica(&mut self, partition: PartitionId) {
        let Some(replica) = self.replicas.ordered_mut(partition) else { return };
        let (hard_state, newest_snapshot) = replica.drop_replica(&mut self.outbox);
        self.remove_replica(partition);
        self.group_commit.update_backlog(partition, None);
        self.keep_only_vote(partition, hard_state, newest_snapshot);
        self.outbox.event(Event::Dropped { partition });
    }

    fn keep_only_vote(&mut self, partition: PartitionId, hard_state: HardState, newest_snapshot: u64) {
        let state = Some(hard_state.encode());
        let kept = Recovered { state, newest_snapshot, ..Recovered::empty(partition) };
        self.reconciler.dropped.insert(partition, kept);
        self.reconciler.dropping.insert(partition, 0);
    }

    /// Deletes a merged replica or hint store with all its state. It is not reopened until that is durable.
    pub(super) fn erase_partition(&mut self, partition: PartitionId) {
        self.remove_replica(partition);
        self.outbox.forget(partition);
        self.forget_group(partition);
        self.reconciler.dropping.insert(partition, 0);
    }

    pub(super) fn assign_drops_to_batch(&mut self) {
        let number = self.barrier.last_number();
        self.reconciler.dropping.values_mut().filter(|batch| **batch == 0).for_each(|batch| *batch = number);
    }

    /// Deletes the snapshots of durably dropped replicas. Their partitions may then be reopened.
    pub(super) fn discard_dropped(&mut self, now: Now) {
        if self.reconciler.dropping.is_empty() {
            return;
        }
        let durable = self.barrier.persisted_number();
        let mut gone = false;
        let left = self.reconciler.dropping.extract_if(.., |_, batch| (1..=durable).contains(batch));
        for (partition, _) in left.collect::<Vec<_>>() {
            self.outbox.outputs.push(Output::Snapshot(SnapshotWrite::Discard { partition }));
            // The parent's log is no longer needed to recreate it.
            self.mark_child_durable(partition);
            gone = true;
        }
        if gone {
            self.reconcile_replicas(now);
        }
    }

    pub(super) fn retry_reconciliation(&mut self, now: Now) {
        if self.reconciler.reload_at <= now.time {
            self.reconciler.reload_at = Time::NEVER;
            self.with(CATALOGUE, |_, _| {});
        }
        if self.reconciler.retry_at <= now.time {
            self.reconcile_replicas(now);
        }
    }

    /// Reloads the local catalogue if it has changed, and returns true if so.
    pub(super) fn read_catalogue(&mut self, now: Now) -> bool {
        let has_adopted = self.adopt_checkpointed(now);
        (!self.awaits_checkpoint() && self.read_newest_catalogue(now)) || has_adopted
    }

    fn read_newest_catalogue(&mut self, now: Now) -> bool {
        let Some(replica) = self.replicas.ordered_mut(CATALOGUE).filter(|replica| replica.is_exact()) else {
            return false;
        };
        if replica.is_leader() {
            self.controller.start(now.time);
        }
        let known = self.reconciler.catalogue.as_ref().map_or(0, |catalogue| catalogue.epoch);
        let read = catalogue::epoch_of(replica.table()).and_then(|epoch| match epoch == known {
            true => Ok(None),
            false => {
                let changed = replica.take_changed_keys();
                self.reconciler.reader.load(replica.table(), changed).map(Some)
            }
        });
        let applied = replica.applied();
        let read_at = (applied, replica.term_at(applied).unwrap_or_default());
        let catalogue = match read {
            Ok(None) => return false,
            Ok(Some(catalogue)) => Arc::new(catalogue),
            Err(catalogue::RecordError(text)) => panic!("{text}"),
        };
        // The catalogue on disk may name this node as primary although it has since been replaced by force.
        // Use it only if the current one cannot be obtained in time.
        let timeout = self.options.raft.election_timeout * CATALOGUE_WAIT_ELECTIONS;
        if self.reconciler.catalogue.is_none() && !replica.has_been_fresh() {
            let until = *self.reconciler.catalogue_deadline.get_or_insert(now.time + timeout);
            consort_types::reached!("catalogue.wait_timed_out", now.time >= until);
            if now.time < until {
                consort_types::reached!(
                    "catalogue.stale_names_primary",
                    catalogue.groups.all_primary().any(|(_, group)| group.primary == self.options.node)
                );
                self.reconciler.reload_at = until;
                return false;
            }
        }
        self.reconciler.reload_at = Time::NEVER;
        self.adopt_or_checkpoint(catalogue, read_at, now)
    }
}

#[cfg(test)]
mod tests;
