//! One worker's share of the partitions: routes inputs to replicas and emits the results of a whole batch.
//!
//! The messages and writes of all replicas are collected in one outbox, so that a batch needs one frame per
//! peer and one log write. Node liveness is tracked here on behalf of quiesced groups.
//!
//! [`Shard`] composes parts that its modules define. `routing` finds the replica for a request, `replica`
//! dispatches on its kind, and `reconcile` opens and drops replicas as the catalogue directs.

mod acknowledged;
mod admission;
mod arrivals;
mod catch_up;
mod clock;
mod commit_delay;
mod controller;
mod damage;
mod defrag;
mod distances;
mod diversion;
mod failure;
mod finish;
mod former_copies;
mod forward;
mod group_commit;
mod hints;
mod inspect;
mod keyspace_move;
mod lag;
mod limits;
pub mod lost_writes;
mod memory;
mod new_copies;
mod own_writes;
mod parted;
pub(crate) mod read_balancer;
mod read_load;
mod reads;
mod reclaim;
mod reconcile;
mod recovery;
mod region_outages;
mod replica;
mod replica_sets;
mod routing;
mod runs;
mod schedule;
mod separation;
mod shared_runs;
mod snapshot_pacing;
mod splits;
mod traces;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use consort_cluster::bug::Bug;
use consort_cluster::contract::options::Options;
use consort_cluster::contract::outbox::{DurabilityBarrier, Outbox, Requester};
use consort_cluster::contract::recovered::Recovered;
use consort_cluster::contract::wire::Message;
use consort_cluster::contract::{Input, Output};
use consort_cluster::model::placement::Placement;
use consort_cluster::model::refusal::Refusal;
use consort_ordered as ordered;
use consort_types::{NodeId, Now, PartitionId, Time, planted};

use self::arrivals::Arrival;
use self::clock::Clocks;
use self::controller::Controller;
pub use self::defrag::DefragPass;
use self::failure::{Peers, SenderState};
use self::forward::Forwards;
pub use self::forward::refuse_forward;
use self::group_commit::GroupCommit;
use self::limits::Limits;
use self::lost_writes::LostWrites;
pub use self::new_copies::NodeCopies;
use self::read_load::ReadLoad;
use self::reconcile::{Reconciler, placement_of};
use self::replica::{Replica, Replicas};
use self::routing::Router;
use self::schedule::Schedule;
use self::splits::PendingChildren;

const HAND_OVER_INTERVAL: Duration = Duration::from_millis(100);

/// The partitions of one worker.
#[derive(Debug)]
pub struct Shard {
    options: Options,
    placement: Arc<Placement>,
    replicas: Replicas,
    schedule: Schedule,
    clocks: Clocks,
    peers: Peers,
    admission: admission::Admission,
    tracer: traces::Tracer,
    router: Router,
    forwards: Forwards,
    own_writes: own_writes::OwnWrites,
    separated: separation::Separated,
    shared: shared_runs::SharedRuns,
    parted: parted::PartedPipelines,
    group_commit: GroupCommit,
    barrier: DurabilityBarrier,
    outbox: Outbox,
    reconciler: Reconciler,
    former: former_copies::FormerGroups,
    controller: Controller,
    read_load: ReadLoad,
    lags: lag::Lags,
    diversions: diversion::Diversions,
    limits: Limits,
    catch_up: catch_up::CatchUp,
    new_copies: new_copies::NewCopies,
    pending_children: PendingChildren,
    fitness: failure::OwnFitness,
    disk_full: bool,
    reclaim: Option<reclaim::Round>,
    snapshot_pacing: snapshot_pacing::SnapshotPacing,
    lost: BTreeMap<PartitionId, LostWrites>,
    fence: recovery::Fence,
}

impl Shard {
    /// A partition missing from `recovered` starts with the members in `placement`, which is right only for a
    /// founder's first start. Recovered state outside `partitions` is the term and vote of dropped replicas
    /// ([`is_dropped`](consort_cluster::contract::recovered::is_dropped)). If `partitions` includes
    /// [`CATALOGUE`](consort_types::CATALOGUE), other replicas are opened and dropped as it directs.
    pub fn new(
        options: Options,
        placement: Arc<Placement>,
        partitions: Vec<PartitionId>,
        recovered: Vec<Recovered>,
        now: Now,
    ) -> Shard {
        let mut recovered: BTreeMap<_, _> =
            recovered.into_iter().map(|found| (found.partition, found)).collect();
        let mut lost = BTreeMap::new();
        for found in recovered.values_mut().filter(|found| !found.lost.is_empty()) {
            let writes = std::mem::take(&mut found.lost);
            lost.insert(found.partition, LostWrites { writes, checked: 0 });
        }
        let pending_children = PendingChildren::recover(&mut recovered);
        // Keyspace groups start only once the catalogue has been read.
        let initial: Vec<Recovered> = partitions
            .into_iter()
            .filter(|partition| partition.is_raft() && !pending_children.awaits(*partition))
            .map(|partition| recovered.remove(&partition).unwrap_or_else(|| Recovered::empty(partition)))
            .collect();
        let alive_interval = options.raft.heartbeat_interval * 2;
        let peers = Peers::new(alive_interval, options.raft.election_timeout * 2, now.time);
        let mut shard = Shard {
            forwards: Forwards::new(options.shard_index),
            own_writes: own_writes::OwnWrites::default(),
            separated: Default::default(),
            shared: Default::default(),
            parted: parted::PartedPipelines::default(),
            group_commit: GroupCommit::new(&options),
            admission: admission::Admission::new(&options),
            tracer: traces::Tracer::new(options.incarnation ^ u64::from(options.shard_index)),
            options,
            placement: placement.clone(),
            replicas: Replicas::default(),
            schedule: Schedule::new(now.time),
            clocks: Clocks::new(now),
            peers,
            router: Router::new(&placement),
            barrier: DurabilityBarrier::default(),
            outbox: Outbox::new(placement.clone()),
            reconciler: Reconciler::new(recovered),
            former: former_copies::FormerGroups::default(),
            controller: Controller::new(),
            read_load: ReadLoad::new(),
            lags: lag::Lags::default(),
            diversions: diversion::Diversions::default(),
            limits: Limits::default(),
            catch_up: Default::default(),
            new_copies: Default::default(),
            pending_children,
            fitness: failure::OwnFitness::default(),
            disk_full: false,
            reclaim: None,
            snapshot_pacing: Default::default(),
            lost,
            fence: recovery::Fence::default(),
        };
        let has_catalogue = !placement.catalogue.is_empty() || shard.options.checkpoint_epoch > 0;
        // A replica can lead before the catalogue is read, which may turn out to have an eviction policy.
        shard.outbox.memory.evicts =
            has_catalogue && !planted!(shard.options.raft, Bug::OomBeforePolicyIsKnown);
        shard.update_peers(&placement, now);
        for found in initial {
            let (partition, options) = (found.partition, shard.options.clone());
            let placed = placement_of(&placement, partition);
            let mut replica =
                ordered::Replica::new(options, found, placed.as_ref(), None, now, &mut shard.outbox);
            replica.set_placement(placed.as_ref(), false);
            replica.follow_feeds(&placement);
            if has_catalogue && partition != consort_types::CATALOGUE {
                replica.await_checkpoints();
            }
            shard.insert_replica(partition, Replica::Ordered(Box::new(replica)));
        }
        shard
    }

    /// Handles one input. Replies that are already complete are emitted now; everything else by
    /// [`Shard::finish`].
    pub fn step(&mut self, now: Now, input: Input, outputs: &mut Vec<Output>) {
        let now = self.cluster_time(now);
        match input {
            Input::Request(request) if self.is_unfit_run(&request) => self.admit_separately(request, now),
            Input::Request(request) => self.admit(request, now),
            Input::Turn { .. } => self.on_turn(now),
            Input::Closed { connection, is_lone } => self.admission.on_closed(connection, is_lone, now.time),
            Input::Withdrawn { connection } => self.withdraw(connection, now),
            Input::Message { from, incarnation, message } => self.on_message(from, incarnation, message, now),
            Input::Persisted { number } => self.on_persisted(number, now),
            Input::Written { number } => self.on_written(number),
            Input::Fetched { partition, from, entries } => {
                self.with_ordered(partition, |replica, outbox| replica.fetched(from, entries, now, outbox));
            }
            Input::SnapshotWritten { partition, snapshot, sequence } => {
                self.on_snapshot_written(partition, snapshot, sequence, now);
            }
            Input::SnapshotFailed { partition, snapshot } => {
                self.with(partition, |replica, _| replica.snapshot_failed(snapshot));
            }
            Input::Disk { full } => {
                self.disk_full = full;
                self.replicas.all_mut().for_each(|(_, replica)| replica.set_disk_full(full));
                self.touch_ordered();
            }
            Input::DiskProbe { pending } => self.fitness.meter.on_probe(pending, now.time),
            Input::DiskProbed { took } => self.fitness.meter.on_sync(took, now.time),
            Input::Checkpointed => self.on_checkpointed(),
            Input::Memory(usage) => self.on_memory(usage, now),
            Input::Reclaim { on_demand } => self.on_reclaim(on_demand),
            Input::Damaged { snapshots, lost_writes, entries, segment } => {
                self.on_damaged(snapshots, lost_writes, entries, segment);
            }
            Input::ShortenLogs { bytes } => self.shorten_logs(bytes),
            Input::SnapshotRead { partition, snapshot, bytes, next } => {
                self.with_ordered(partition, |replica, outbox| {
                    replica.snapshot_read(snapshot, &bytes, next, now, outbox)
                });
            }
            Input::PeerLost { node } => self.on_peer_lost(node, now),
            Input::Placement(placement) if placement.epoch < self.placement.epoch => {}
            Input::Placement(placement) => self.set_placement(placement, now),
            Input::AppliedEpoch { shard: shard_index, epoch } => self.record_shard_epoch(shard_index, epoch),
            Input::RebuildWithdrawn => self.on_rebuild_withdrawn(),
            Input::Busy(period) => self.on_own_pause(period, now),
            Input::Distances(distances) => self.set_distances(distances),
            Input::Congestion(congestion) => self.on_congestion(&congestion, now),
            Input::Wake => self.wake(now),
        }
        self.settle(now, outputs);
    }

    fn touch_ordered(&mut self) {
        self.schedule.touch_all(self.replicas.all_ordered().map(|(partition, _)| partition));
    }

    fn on_message(&mut self, from: NodeId, incarnation: u64, message: Message, now: Now) {
        if self.is_fenced(from) {
            return;
        }
        // A message from another local shard proves nothing about other nodes.
        let is_own = from == self.options.node;
        // A watchdog also reports for a node that does nothing else.
        if !is_own && !matches!(message, Message::Fitness { .. }) {
            self.on_contact(from, incarnation, now);
        }
        match message {
            Message::Raft { partition, message } => {
                self.with_ordered(partition, |replica, _| replica.step(from, message, now));
            }
            Message::Many(messages) => {
                for (partition, message) in messages {
                    self.with_ordered(partition, |replica, _| replica.step(from, message, now));
                }
            }
            Message::NodeHeartbeat { stalled_ms, wall_ms, is_unheard } => {
                self.peers.record_unheard(from, is_unheard);
                self.peers.record_stall(from, stalled_ms, now.time);
                let queued = self.outbox.congestion.among(|node| node == from || node == self.options.node);
                self.peers.record_clock(from, wall_ms, queued, now.time);
                self.compare_clocks();
            }
            Message::Busy { elapsed_ms } => {
                self.on_peer_busy(from, Duration::from_millis(elapsed_ms.into()), now)
            }
            Message::Fitness { shard, condition } => {
                self.outbox.fitness.record(from, shard, condition, now.time)
            }
            Message::LinkTest(test) => self.on_link_test(from, test, now.time),
            Message::Memory(usage) => self.on_peer_memory(from, usage, now),
            Message::Forward {
                partition,
                receiver_incarnation,
                sequence,
                generation,
                connection,
                deadline_ms,
                routing_counts,
                call,
            } => {
                if receiver_incarnation != self.options.incarnation {
                    return;
                }
                let arrival = self.peers.on_forward(from, incarnation, sequence);
                if arrival == Arrival::Overtaken && !planted!(self.options.raft, Bug::OvertakenForwardDropped)
                {
                    let refusal = Refusal::Overtaken;
                    self.outbox.send(from, forward::refuse_forward(incarnation, sequence, &refusal));
                } else if arrival == Arrival::InOrder || planted!(self.options.raft, Bug::DuplicateApply) {
                    let requester = Requester::Remote {
                        node: from,
                        incarnation,
                        sequence,
                        generation,
                        position_group: None,
                    };
                    self.on_forward(
                        partition,
                        requester,
                        (connection, deadline_ms, routing_counts),
                        call,
                        now,
                    );
                }
            }
            Message::Forwarded { sequence, sender_incarnation, outcome, value, position } => {
                if sender_incarnation == self.options.incarnation {
                    self.admission.on_forwarded(value.len(), now.time);
                    let (answer, outbox) = ((&value, &position), &mut self.outbox);
                    self.forwards.on_forwarded(from, sequence, outcome, answer, now.time, outbox);
                    if let Some((partition, position)) = self.forwards.position_of_waiting_run(sequence) {
                        self.on_relayed(partition, &position);
                    }
                }
            }
            Message::OutcomeQuery(query) => {
                let replica = self.replicas.ordered(query.partition);
                if let Some(outcomes) = replica.and_then(|replica| replica.outcomes(query, from, incarnation))
                {
                    self.outbox.send(from, Message::Outcomes(Box::new(outcomes)));
                }
            }
            Message::Outcomes(outcomes) => self.on_outcomes(*outcomes),
            Message::SnapshotChunk(chunk) => {
                let partition = chunk.partition;
                self.with_ordered(partition, |replica, outbox| {
                    replica.on_snapshot_chunk(from, *chunk, now, outbox)
                });
            }
            Message::DonatedChunk(chunk) => {
                self.with_ordered(chunk.partition, |replica, outbox| {
                    replica.on_donated_chunk(from, *chunk, now, outbox)
                });
            }
            Message::SnapshotOrder { to, offer } => {
                self.with_ordered(offer.partition, |replica, outbox| {
                    replica.on_snapshot_order(to, *offer, now, outbox)
                });
            }
            Message::SnapshotAck(ack) => {
                let partition = ack.partition;
                self.with_ordered(partition, |replica, outbox| {
                    replica.on_snapshot_ack(from, ack, now, outbox)
                });
            }
            Message::Digest { is_outdated: true, .. } => {}
            Message::Digest { is_outdated: false, partition, index, digest } => {
                self.with_ordered(partition, |replica, outbox| {
                    replica.on_digest(from, index, digest, outbox)
                });
            }
            Message::WatchedKeys(list) => {
                self.with_ordered(list.partition, |replica, _| replica.on_watched_keys(*list));
            }
            Message::Usage(report) => {
                self.fitness.memory.record(from, report.memory);
                self.limits.on_report(from, *report, now.time)
            }
            Message::KeysRead { partition, positions } => {
                if let Some(replica) = self.replicas.ordered_mut(partition) {
                    replica.on_keys_read(&positions, now);
                }
            }
            Message::Causal { partition, message } => self.on_causal(from, partition, *message, now),
            Message::Members(report) if is_own => self.outbox.reports.push(report),
            Message::Reconfigure(request) if is_own => self.outbox.reconfigurations.push(request),
            Message::CrossSlotUses(_) => {}
            Message::Members(report) => self.on_report(report, now),
            Message::Reconfigure(request) => self.on_reconfiguration_request(request, now),
        }
    }

    fn on_contact(&mut self, from: NodeId, incarnation: u64, now: Now) {
        if self.peers.is_member(from) {
            self.clocks.note_contact();
        }
        let is_first = !self.peers.has_been_heard(from);
        let has_restarted = self.peers.on_message(from, incarnation, now.time) == SenderState::Restarted;
        self.forwards.on_contact(from, has_restarted, now.time, &mut self.outbox);
        if has_restarted {
            self.outbox.fitness.forget(from);
            self.suspect(from, now);
        }
        if is_first || has_restarted {
            // A starting node serves no keys until it has compared clocks.
            let wall_ms = self.clocks.local().wall_ms;
            self.outbox.send(from, Message::NodeHeartbeat { stalled_ms: 0, wall_ms, is_unheard: false });
        }
    }

    fn on_persisted(&mut self, number: u64, now: Now) {
        self.fitness.meter.on_persisted(number, now.time);
        let released = self.barrier.persisted(number);
        self.measure_sync(number, now.time);
        for (partition, token) in released.tokens {
            self.with(partition, |replica, _| replica.persisted(token, now));
        }
        for (partition, to, message) in released.messages {
            self.outbox.send_consensus(partition, to, message);
        }
        self.discard_dropped(now);
    }

    fn on_written(&mut self, number: u64) {
        let released = self.barrier.written(number);
        for (partition, token) in released.tokens {
            self.with_ordered(partition, |replica, _| replica.written(token));
        }
        for (partition, to, message) in released.messages {
            self.outbox.send_consensus(partition, to, message);
        }
    }

    /// Handles a node that may be down: its followers soon elect another leader, and idle replicas probe it.
    fn suspect(&mut self, node: NodeId, now: Now) {
        let silent_for = self.peers.silent_for(node, now.time);
        for (partition, replica) in self.replicas.all_mut() {
            if replica.suspect(partition, node, silent_for, now) {
                self.schedule.touch(partition);
            }
        }
    }

    fn on_peer_lost(&mut self, node: NodeId, now: Now) {
        if planted!(self.options.raft, Bug::ForwardResentOnNewRoute) {
            self.forwards.resend_all(node, now.time);
        }
        self.forwards.on_link_lost(node, now.time, &mut self.outbox);
        if self.peers.on_link_lost(node) {
            self.suspect(node, now);
        }
    }

    fn wake(&mut self, now: Now) {
        let heartbeats_late = self.peers.lateness(now.time);
        if heartbeats_late.is_some() {
            self.compare_clocks();
            self.refresh_pressure(now);
            self.separated.forget_marks(now.time);
            for (partition, replica) in self.replicas.all_ordered_mut() {
                if !planted!(self.options.raft, Bug::IdleTokensKept) {
                    replica.expire_tokens(now);
                }
                if replica.retry_catch_up(now.time) {
                    self.schedule.touch(partition);
                }
            }
        }
        let silent = self.peers.wake(self.clocks.local(), &mut self.outbox);
        if let Some(grace_period) = self.peers.update_grace_period(self.peers_for_majority(), now.time) {
            self.replicas.all_ordered_mut().for_each(|(_, replica)| replica.set_grace_period(grace_period));
        }
        for &node in &silent {
            self.suspect(node, now);
        }
        if let Some(late) = heartbeats_late {
            self.review_fitness(late, &silent, now);
            self.review_lag(now);
        }
        let is_in_contact = self.placement.groups.is_empty() || self.is_in_contact(now.time);
        while let Some(partition) = self.schedule.pop_due(now.time) {
            if let Some(replica) = self.replicas.get_mut(partition) {
                self.schedule.touch(partition);
                if let Replica::Ordered(replica) = replica {
                    replica.set_in_contact(is_in_contact);
                }
                replica.wake(now, &|node| self.peers.is_responsive(node, now.time), &mut self.outbox);
            }
        }
        if self.forwards.next_sweep <= now.time {
            let mut forwards = std::mem::take(&mut self.forwards);
            let mut outbox = std::mem::take(&mut self.outbox);
            forwards.sweep(
                now.time,
                &|partition| self.unavailability_reason(partition, now.time),
                &mut outbox,
            );
            (self.forwards, self.outbox) = (forwards, outbox);
        }
        self.withdraw_reads(now.time);
        self.hedge(now);
        self.retry_due(now);
        self.continue_parted(now);
        if heartbeats_late.is_some() {
            self.review_admission(now);
        } else if self.admission.wake_at() <= now.time {
            self.continue_admission(now);
        }
        if self.schedule.is_hand_over_due(now.time) {
            self.hand_over(now);
        }
        self.retry_reconciliation(now);
        self.run_controller(now);
        self.measure_read_load(now);
    }

    /// When [`Input::Wake`] is due, or [`Time::NEVER`] if no timer is set.
    pub fn wake_at(&self) -> Time {
        self.schedule
            .wake_at()
            .min(self.peers.wake_at())
            .min(self.admission.wake_at())
            .min(self.forwards.wake_at())
            .min(self.own_writes.wake_at())
            .min(self.parted.wake_at())
            .min(self.group_commit.wake_at())
            .min(self.read_load.wake_at())
            .min(self.limits.wake_at())
            .min(self.snapshot_pacing.wake_at())
            .min(self.reconciler.wake_at())
            .min(self.controller.wake_at())
            .min(self.forwards.next_sweep)
            .min(self.forwards.withdraw_at)
    }

    /// For a graceful stop: transfers all leaderships and accepts no new ones. Keep stepping until
    /// [`Shard::leads_none`].
    pub fn hand_over(&mut self, now: Now) {
        self.replicas.all_merged_mut().for_each(|(_, replica)| replica.hand_over(now));
        let again_at = if self.leads_none() { Time::NEVER } else { now.time + HAND_OVER_INTERVAL };
        self.schedule.hand_over_at(again_at);
        let (peers, fitness, me) = (&self.peers, &self.outbox.fitness, self.options.node);
        for (partition, replica) in self.replicas.all_ordered_mut() {
            self.schedule.touch(partition);
            replica
                .hand_over(now, &|node| peers.is_responsive(node, now.time) && !fitness.is_worse(node, me));
        }
    }

    /// Whether this shard leads nothing and has no merged writes left to hand over.
    pub fn leads_none(&self) -> bool {
        self.replicas.all_ordered().all(|(_, replica)| !replica.is_leader())
            && self.replicas.all_merged().all(|(_, replica)| !replica.is_handing_over())
    }
}
