//! Reconciles a shard with the catalogue, and runs the controller while this node leads the catalogue.
//!
//! The shard that holds [`CATALOGUE`] reloads it after every change and acts on it at once. The worker passes
//! it to the node's other shards ([`Event::Catalogue`]). A replica that is placed here but missing is opened
//! empty, and its leader fills it. A replica that is no longer placed here is dropped as soon as that is safe
//! ([`Replica::may_be_dropped`](crate::ordered)): its log is emptied, its term and vote are kept, and once
//! that is durable its snapshots are deleted.
//!
//! The controller's decisions are made by [`catalogue::next_change`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use consort_core::{CATALOGUE, NodeId, Now, PartitionId, SnapshotWrite, Time, Write, planted};
use consort_raft as raft;
use consort_raft::HardState;
use consort_raft::group::{Configuration, Reconfiguration, ReconfigurationRequest};

use super::replica::Strategy;
use super::{Recovered, Shard, splits};
use crate::catalogue;
use crate::catalogue::{Catalogue, Change, ControllerInput, Report};
use crate::contract::Output;
use crate::contract::event::Event;
use crate::contract::outbox::{Requester, Work};
use crate::contract::wire::Message;
use crate::model::placement::{PartitionPlacement, Placement};
use crate::model::request::{Call, RequestOptions};

/// How often the controller runs when idle.
const CONTROLLER_INTERVAL: Duration = Duration::from_millis(250);
/// A change that is not applied within this time is computed again.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// The most election timeouts that a starting node waits for the current catalogue.
const CATALOGUE_WAIT_ELECTIONS: u32 = 4;
/// How often to retry dropping replicas that could not be dropped yet.
const DROP_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The shard's view of the catalogue, the remains of dropped replicas, and the controller's state.
#[derive(Debug)]
pub(super) struct Reconciler {
    /// Set only on the shard that holds the catalogue.
    catalogue: Option<Arc<Catalogue>>,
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
    /// When to retry opening and dropping replicas.
    retry_at: Time,
    controller_at: Time,
    /// The epoch on which the pending change is based, and its deadline.
    pending_change: Option<(u64, Time)>,
    reports: Vec<Report>,
    requests: Vec<ReconfigurationRequest>,
    /// The epoch applied by each of the node's other shards, by shard index.
    shard_epochs: BTreeMap<u8, u64>,
    /// When each in-sync member last reported that it suspects its primary.
    suspected_at: BTreeMap<(PartitionId, NodeId), Time>,
}

impl Reconciler {
    pub fn new(dropped: BTreeMap<PartitionId, Recovered>) -> Reconciler {
        Reconciler {
            catalogue: None,
            catalogue_deadline: None,
            reload_at: Time::NEVER,
            dropped,
            dropping: BTreeMap::new(),
            retry_at: Time::NEVER,
            controller_at: Time::NEVER,
            pending_change: None,
            reports: Vec::new(),
            requests: Vec::new(),
            shard_epochs: BTreeMap::new(),
            suspected_at: BTreeMap::new(),
        }
    }

    /// Takes the state left by a dropped replica, or recovered for one that is not open yet.
    pub fn take_dropped(&mut self, partition: PartitionId) -> Option<Recovered> {
        self.dropped.remove(&partition)
    }

    /// The groups with recovered hints that have not been opened yet.
    pub fn recovered_hint_groups(&self) -> Vec<PartitionId> {
        self.dropped.keys().filter_map(|partition| partition.hinted_group()).collect()
    }

    /// Whether the replica is dropped, but not yet durably.
    pub fn is_dropping(&self, partition: PartitionId) -> bool {
        self.dropping.contains_key(&partition)
    }

    /// Marks the replica as dropped by the next log batch.
    pub fn mark_dropping(&mut self, partition: PartitionId) {
        self.dropping.insert(partition, 0);
    }

    /// Whether this shard once held the partition.
    pub fn was_dropped(&self, partition: PartitionId) -> bool {
        self.dropped.contains_key(&partition)
    }

    /// Schedules another attempt to drop replicas.
    pub fn schedule_retry(&mut self, now: Now) {
        self.retry_at = self.retry_at.min(now.time + DROP_RETRY_INTERVAL);
    }

    /// Queues a replica's reconfiguration request for the controller.
    fn queue_request(&mut self, request: ReconfigurationRequest, now: Time) {
        if request.reconfiguration == Reconfiguration::Suspect {
            self.suspected_at.insert((request.partition, request.from), now);
        }
        if !self.requests.contains(&request) {
            self.requests.push(request);
            self.controller_at = now;
        }
    }

    /// Forgets suspicions not repeated within `patience`: the member is assumed to be in contact with its
    /// primary again.
    fn expire_suspicions(&mut self, timeout: Duration, now: Time) {
        self.suspected_at.retain(|_, suspected_at| now < *suspected_at + timeout);
        let missed = &self.suspected_at;
        self.requests.retain(|request| {
            request.reconfiguration != Reconfiguration::Suspect
                || missed.contains_key(&(request.partition, request.from))
        });
    }

    pub fn wake_at(&self) -> Time {
        self.controller_at.min(self.retry_at).min(self.reload_at)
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

impl Shard {
    /// The latest catalogue loaded here. `None` if this shard does not hold it or it is still empty.
    pub fn catalogue(&self) -> Option<&Arc<Catalogue>> {
        self.reconciler.catalogue.as_ref()
    }

    /// Records that another shard of this node has applied `epoch`.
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

    /// Updates the set of peers from a placement.
    pub(super) fn update_peers(&mut self, placement: &Placement, now: Now) {
        let node = self.options.node;
        if placement.members.is_empty() {
            let nodes = placement.partitions.iter().flat_map(|partition| partition.replicas.iter().copied());
            return self.peers.add(nodes.filter(|&other| other != node), now.time);
        }
        let others: BTreeSet<NodeId> =
            placement.members.iter().copied().filter(|&other| other != node).collect();
        let held = placement.partitions.iter().filter(|placed| placed.includes(node));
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
        near.remove(&node);
        self.peers.replace(&others, &near, now.time);
    }

    /// Applies a new placement.
    pub(super) fn set_placement(&mut self, placement: Arc<Placement>, now: Now) {
        self.update_peers(&placement, now);
        let has_catalogue = !placement.catalogue.is_empty();
        if placement.partition_count() > self.placement.partition_count() {
            self.forwards.retry_all(now.time);
        }
        self.outbox.locations = placement.clone();
        self.placement = placement;
        self.compare_clocks();
        self.releases_at = now.time;
        if has_catalogue {
            self.reconcile_replicas(now);
        }
        for (&partition, replica) in &mut self.replicas {
            self.touched.insert(partition);
            if partition.keyspace() != 0 {
                if let Some(group) = self.placement.groups.get(&partition) {
                    replica.set_group(group, now);
                }
                replica.set_transfer_limit(self.placement.move_bytes_per_second);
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
            replica.set_transfer_limit(self.placement.move_bytes_per_second);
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
        for (&partition, replica) in &mut self.replicas {
            let gone = replica.leader().filter(|leader| !placement.members.contains(leader));
            if let Some(gone) = gone {
                self.touched.insert(partition);
                replica.suspect(gone, now);
            }
        }
    }

    fn reconcile_replicas(&mut self, now: Now) {
        let node = self.options.node;
        let placement = self.placement.clone();
        self.reconciler.retry_at = Time::NEVER;
        self.reconcile_groups(&placement, now);
        self.reconcile_merged(&placement);
        self.reconcile_hints(&placement, now);
        let unplaced: Vec<PartitionId> = self
            .replicas
            .keys()
            .copied()
            .filter(|&partition| partition != CATALOGUE && partition.0 < placement.partition_count())
            .filter(|&partition| !placement.includes(partition, node))
            .collect();
        for partition in unplaced {
            match self.replicas.get(&partition).is_some_and(Strategy::can_be_dropped) {
                true => self.drop_replica(partition),
                false => {
                    self.reconciler.retry_at = now.time + DROP_RETRY_INTERVAL;
                    if let Some(placed) = placement.get(partition) {
                        self.with(partition, |replica, _| replica.check_removal(placed));
                    }
                }
            }
        }
        let child = placement.split.and_then(|split| {
            // If the split has happened but the child is missing here, a snapshot of the parent skipped over
            // it.
            let skipped =
                self.replicas.get(&split.parent).is_some_and(|parent| parent.has_split_off(split.child));
            let placed = splits::child_placement(&placement, split.child).filter(|_| skipped)?;
            Some((split.child, placed))
        });
        if placement.split.is_some_and(|split| !self.replicas.contains_key(&split.child)) {
            self.reconciler.retry_at = now.time + DROP_RETRY_INTERVAL;
        }
        let records = (0..).map(PartitionId).zip(&placement.partitions);
        for (partition, placed) in records.chain(child.iter().map(|(child, placed)| (*child, placed))) {
            let shard_index = || placement.shard_of(partition, self.options.shard_count);
            let is_mine = (placed.includes(node) || placement.includes(partition, node))
                && shard_index() == self.options.shard_index;
            if is_mine && self.is_expected(partition) {
                self.reconciler.retry_at = now.time + DROP_RETRY_INTERVAL;
            } else if is_mine
                && !self.replicas.contains_key(&partition)
                && !self.reconciler.dropping.contains_key(&partition)
            {
                self.open(partition, placed, now);
            }
        }
    }

    /// Opens and drops `primary-replica` groups. The catalogue alone decides where they are.
    fn reconcile_groups(&mut self, placement: &Placement, now: Now) {
        let node = self.options.node;
        let is_group = |partition: &PartitionId| partition.keyspace() != 0;
        let gone: Vec<PartitionId> = self.replicas.keys().copied().filter(is_group).collect();
        for partition in gone {
            match placement.groups.get(&partition) {
                Some(group) if group.involves(node) => {}
                Some(group) => {
                    // A restarted node may have a stale catalogue for a while.
                    let known = self.replicas.get(&partition).map_or(0, Strategy::known_version);
                    if group.configuration.version > known {
                        self.drop_replica(partition);
                    }
                }
                None if partition.keyspace() <= placement.keyspaces_numbered => self.drop_group(partition),
                None => {}
            }
        }
        let is_replica = |partition: &PartitionId| is_group(partition) && partition.hinted_group().is_none();
        let recovered: Vec<PartitionId> =
            self.reconciler.dropped.keys().copied().filter(is_replica).collect();
        for partition in recovered {
            let dropped = partition.keyspace() <= placement.keyspaces_numbered
                && !placement.groups.contains_key(&partition)
                && !placement.replica_sets.contains_key(&partition);
            if dropped && !self.reconciler.dropping.contains_key(&partition) {
                self.drop_group(partition);
            }
        }
        for (&partition, group) in &placement.groups {
            let is_mine = group.involves(node)
                && placement.shard_of(partition, self.options.shard_count) == self.options.shard_index;
            if !is_mine
                || self.replicas.contains_key(&partition)
                || self.reconciler.dropping.contains_key(&partition)
            {
                continue;
            }
            let found = self.reconciler.dropped.remove(&partition);
            let found = found.unwrap_or_else(|| Recovered::empty(partition));
            self.outbox.event(Event::Opened { partition });
            let mut replica =
                Strategy::start_group(self.options.clone(), found, group, now, &mut self.outbox);
            replica.set_disk_full(self.disk_full);
            replica.set_grace_period(self.peers.grace_period());
            replica.set_transfer_limit(placement.move_bytes_per_second);
            self.replicas.insert(partition, replica);
            self.touched.insert(partition);
        }
    }

    /// Deletes all state of a group whose keyspace was dropped.
    fn drop_group(&mut self, partition: PartitionId) {
        if self.replicas.contains_key(&partition) {
            self.drop_replica(partition);
            self.reconciler.dropping.remove(&partition);
        }
        self.reconciler.dropped.remove(&partition);
        self.lost.remove(&partition);
        self.outbox.persist(partition, &mut vec![Write::Forget { partition }], None);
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
        let mut replica = Strategy::start(self.options.clone(), recovered, None, now, &mut self.outbox);
        replica.set_disk_full(self.disk_full);
        replica.set_grace_period(self.peers.grace_period());
        replica.set_read_replicas(self.placement.read_replicas_of(partition));
        replica.set_placement(Some(placed), true);
        replica.follow_splits(&self.placement);
        self.replicas.insert(partition, replica);
        self.touched.insert(partition);
        self.outbox.event(Event::Opened { partition });
    }

    /// Whether this node is an initial member of a split child and only missed the split. It has cast no vote
    /// there and lost no state, so it may vote, which is necessary if the split reached few members.
    fn is_initial_member(&self, partition: PartitionId, placed: &PartitionPlacement) -> bool {
        self.placement.parent_of(partition).is_some()
            && placed.settled_at <= 1
            && placed.replicas.contains(&self.options.node)
    }

    pub(super) fn drop_replica(&mut self, partition: PartitionId) {
        let Some(mut replica) = self.replicas.remove(&partition) else { return };
        self.group_commit.update_backlog(partition, None);
        let (hard_state, newest_snapshot) = replica.discard(&mut self.outbox);
        self.barrier.forget(partition);
        self.touched.remove(&partition);
        if let Some(at) = self.timer_of.remove(&partition) {
            self.timers.remove(&(at, partition));
        }
        let state = Some(hard_state.encode());
        let kept = Recovered { state, newest_snapshot, ..Recovered::empty(partition) };
        self.reconciler.dropped.insert(partition, kept);
        self.reconciler.dropping.insert(partition, 0);
        self.outbox.event(Event::Dropped { partition });
    }

    /// Assigns pending drops to the log batch just emitted.
    pub(super) fn assign_drops_to_batch(&mut self) {
        let number = self.barrier.last_number();
        self.reconciler.dropping.values_mut().filter(|batch| **batch == 0).for_each(|batch| *batch = number);
    }

    /// Deletes the snapshots of durably dropped replicas. Their partitions may then be reopened.
    pub(super) fn discard_dropped(&mut self, now: Now) {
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

    /// Reloads the local catalogue if it has changed, and returns true if so.
    pub(super) fn read_catalogue(&mut self, now: Now) -> bool {
        let Some(replica) = self.replicas.get(&CATALOGUE).filter(|replica| replica.is_exact()) else {
            return false;
        };
        if replica.is_leader() && self.reconciler.controller_at == Time::NEVER {
            self.reconciler.controller_at = now.time;
        }
        let known = self.reconciler.catalogue.as_ref().map_or(0, |catalogue| catalogue.epoch);
        let read = catalogue::epoch_of(replica.table()).and_then(|epoch| match epoch == known {
            true => Ok(None),
            false => catalogue::load(replica.table()).map(Some),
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
            if now.time < until {
                self.reconciler.reload_at = until;
                return false;
            }
        }
        self.reconciler.reload_at = Time::NEVER;
        self.reconciler.catalogue = Some(catalogue.clone());
        if self.reconciler.controller_at != Time::NEVER {
            self.reconciler.controller_at = now.time;
        }
        self.set_placement(Arc::new(catalogue.placement()), now);
        self.outbox.event(Event::Catalogue(catalogue, read_at));
        true
    }

    /// Handles a membership report from a partition's leader, which may be deposed.
    pub(super) fn on_report(&mut self, report: Report, now: Now) {
        if self.replicas.get(&CATALOGUE).is_some_and(Strategy::is_leader)
            && !self.reconciler.reports.contains(&report)
        {
            self.reconciler.reports.push(report);
            self.reconciler.controller_at = now.time;
        }
    }

    /// Handles a replica's reconfiguration request.
    pub(super) fn on_reconfiguration_request(&mut self, request: ReconfigurationRequest, now: Now) {
        let leads = self.replicas.get(&CATALOGUE).is_some_and(Strategy::is_leader);
        if let (Reconfiguration::ReadLoad(rate), true) = (&request.reconfiguration, leads) {
            return self.read_load.on_report(request.partition, request.from, *rate, now.time);
        }
        if leads {
            self.reconciler.queue_request(request, now.time);
        }
    }

    /// Whether this is the shard on which the node keeps the catalogue.
    fn is_catalogue_shard(&self) -> bool {
        self.placement.shard_of(CATALOGUE, self.options.shard_count) == self.options.shard_index
    }

    /// The nodes that may lead the catalogue: its intended voters and the last known leader. That leader may
    /// be outside the set for a long time, since a voter stays until its successor can take over.
    fn controller_candidates(&self) -> BTreeSet<NodeId> {
        if !self.is_catalogue_shard() {
            // The shard that holds the catalogue knows the leader and relays the message.
            return BTreeSet::from([self.options.node]);
        }
        let leader = self.replicas.get(&CATALOGUE).and_then(Strategy::leader);
        self.placement.catalogue.iter().copied().chain(leader).collect()
    }

    /// Sends pending reconfiguration requests and membership reports to the controller.
    pub(super) fn send_to_controller(&mut self, now: Now) {
        let requests =
            std::mem::take(&mut self.outbox.reconfigurations).into_iter().map(Message::Reconfigure);
        let reports = std::mem::take(&mut self.outbox.reports).into_iter().map(Message::Members);
        let messages: Vec<Message> = requests.chain(reports).collect();
        if messages.is_empty() {
            return;
        }
        let (node, is_here) = (self.options.node, self.is_catalogue_shard());
        for to in self.controller_candidates() {
            for message in messages.clone() {
                match message {
                    Message::Reconfigure(request) if to == node && is_here => {
                        self.on_reconfiguration_request(request, now)
                    }
                    Message::Members(report) if to == node && is_here => self.on_report(report, now),
                    message => self.outbox.send(to, message),
                }
            }
        }
    }

    /// Proposes the next catalogue change, if this node leads the catalogue and the previous change is done.
    pub(super) fn run_controller(&mut self, now: Now) {
        if self.reconciler.reload_at <= now.time {
            self.reconciler.reload_at = Time::NEVER;
            self.with(CATALOGUE, |_, _| {});
        }
        if self.reconciler.retry_at <= now.time {
            self.reconcile_replicas(now);
        }
        if self.reconciler.controller_at > now.time {
            return;
        }
        self.reconciler.controller_at = now.time + CONTROLLER_INTERVAL;
        let Some(replica) = self.replicas.get(&CATALOGUE) else { return };
        if !replica.is_leader() {
            self.reconciler.controller_at = Time::NEVER;
            self.reconciler.reports.clear();
            self.reconciler.requests.clear();
            self.reconciler.pending_change = None;
            self.read_load.clear_reports();
            return;
        }
        if !replica.is_serving() {
            return;
        }
        let known = self.reconciler.catalogue.clone();
        let epoch = known.as_ref().map_or(0, |catalogue| catalogue.epoch);
        if self.reconciler.pending_change.is_some_and(|(asked, until)| asked == epoch && now.time < until) {
            return;
        }
        let change = match &known {
            None => {
                self.options.founding.clone().map(|founding| Change::Found(Box::new((*founding).clone())))
            }
            Some(catalogue) => {
                self.reconcile_catalogue_members(catalogue, now);
                let node = self.options.node;
                let peers = &self.peers;
                let silent_for =
                    |other| if other == node { Duration::ZERO } else { peers.silent_for(other, now.time) };
                let has_been_heard = |other| other == node || peers.has_been_heard(other);
                // A suspicion is repeated every election timeout, which is randomised up to twice the
                // configured value.
                self.reconciler.expire_suspicions(self.options.raft.election_timeout * 3, now.time);
                let reports = std::mem::take(&mut self.reconciler.reports);
                let requests = std::mem::take(&mut self.reconciler.requests);
                let (all, hot) = (self.read_load.totals(now.time), self.options.hot_reads);
                let input = ControllerInput {
                    catalogue,
                    silent_for: &silent_for,
                    has_contact: &has_been_heard,
                    reports: &reports,
                    requests: &requests,
                    read_load: all.as_ref(),
                    hot_read_rate: hot,
                };
                let next = catalogue::next_change(&input);
                // Keep requests and reports that still apply; discard stale ones.
                self.reconciler.requests = requests;
                self.reconciler.requests.retain(|request| {
                    let group = catalogue.groups.get(&request.partition).map(|record| record.version);
                    let replica_set =
                        catalogue.replica_sets.get(&request.partition).map(|record| record.version);
                    let is_leaving = || {
                        let member = catalogue.members.get(&request.from);
                        member.is_some_and(|member| member.state == catalogue::MemberState::Leaving)
                    };
                    match request.reconfiguration {
                        Reconfiguration::Release { .. } if request.partition == CATALOGUE => is_leaving(),
                        Reconfiguration::Ready => {
                            let mut readers =
                                catalogue.read_replicas.get(&request.partition).into_iter().flatten();
                            readers.any(|reader| reader.node == request.from && !reader.ready)
                        }
                        _ => group.or(replica_set) == Some(request.version),
                    }
                });
                self.reconciler.reports = reports;
                self.reconciler.reports.retain(|report| {
                    let is_new = catalogue.split.is_some_and(|split| split.child == report.partition);
                    let known = catalogue.partitions.get(report.partition.0 as usize);
                    is_new || known.is_some_and(|record| report.index > record.settled_at)
                });
                next
            }
        };
        let Some(change) = change else { return };
        let before = known.unwrap_or_default();
        if let Ok(Some(call)) = change.call(&before) {
            let call = match call {
                Call::Transaction { commands, .. }
                    if planted!(self.options.raft, raft::Bug::ChangeOfAnyEpoch) =>
                {
                    Call::Transaction { commands, watches: Vec::new() }
                }
                call => call,
            };
            self.reconciler.pending_change = Some((epoch, now.time + CHANGE_TIMEOUT));
            self.outbox.event(Event::ControllerProposed(Box::new(change)));
            let (deadline, arrival) = (now.time + CHANGE_TIMEOUT, self.next_arrival());
            let (requester, partition_count) = (Requester::Internal, self.placement.partition_count());
            let keyspaces = self.placement.keyspaces_numbered;
            let work = Work {
                requester,
                connection: 0,
                call,
                options: RequestOptions::default(),
                deadline,
                ordered: false,
                partition_count,
                keyspace_count: keyspaces,
                arrival,
            };
            self.with(CATALOGUE, |replica, outbox| replica.handle(work, now, outbox));
        }
    }

    /// Sets the membership of the catalogue's own group: the recorded voters, and all other nodes as
    /// learners.
    fn reconcile_catalogue_members(&mut self, catalogue: &Catalogue, now: Now) {
        let mut voters = catalogue.voters.clone();
        voters.sort_unstable();
        let learners: Vec<_> =
            catalogue.members.keys().copied().filter(|node| !voters.contains(node)).collect();
        let present = self.replicas.get(&CATALOGUE).map(Strategy::membership);
        let differs = present.is_some_and(|present| {
            present.is_joint() || present.voters != voters || present.learners != learners
        });
        if differs {
            self.with(CATALOGUE, |replica, _| replica.request_membership(voters, learners, now));
        }
    }
}

#[cfg(test)]
mod tests;
