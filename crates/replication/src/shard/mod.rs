//! One worker's share of the partitions: routes inputs to replicas and emits the results of a whole batch.
//!
//! A request goes to the local replica, if there is one. If that cannot serve it, for example because it is
//! not the leader, the request is forwarded or waits until a node can. The messages and writes of all
//! replicas are collected in one outbox, so that a batch needs one frame per peer and one log write. Node
//! liveness is tracked here on behalf of quiesced groups.
//!
//! A strategy is a variant of [`Strategy`], chosen only in [`Shard::new`]; no other code here depends on
//! which it is.

mod clock;
mod commit_delay;
mod finish;
mod forward;
mod group_commit;
mod hints;
mod liveness;
pub mod lost_writes;
pub(crate) mod read_balancer;
mod read_load;
mod reads;
mod reconcile;
mod replica;
mod replica_sets;
mod splits;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consort_core::{Lost, NodeId, Now, PartitionId, Time, planted};
use consort_data::Table;
use consort_raft as raft;

use self::forward::Forwards;
use self::group_commit::GroupCommit;
use self::liveness::{Peers, SenderState};
use self::lost_writes::LostWrites;
use self::read_load::ReadLoad;
use self::reconcile::{Reconciler, nodes_of, placement_of};
use self::replica::Strategy;
use self::splits::PendingChildren;
use crate::causal::hlc::MedianClock;
use crate::contract::options::Options;
use crate::contract::outbox::{DurabilityBarrier, Outbox, Requester, Work, is_read};
use crate::contract::recovered::Recovered;
use crate::contract::status::PartitionStatus;
use crate::contract::wire::Message;
use crate::contract::{Input, Output};
use crate::merged::leaderless::hints::{Hints, HintsStatus};
use crate::model::cluster_clock::{ClusterClock, OWN_CLOCK_AFTER};
use crate::model::consistency::{Consistency, SessionPosition};
use crate::model::placement::Placement;
use crate::model::request::{Reply, Request};

/// How often a stopping node retries its leadership transfers.
const HAND_OVER_INTERVAL: Duration = Duration::from_millis(100);

/// The partitions of one worker.
#[derive(Debug)]
pub struct Shard {
    options: Options,
    placement: Arc<Placement>,
    replicas: BTreeMap<PartitionId, Strategy>,
    /// The replicas of merged keyspaces.
    merged_replicas: BTreeMap<PartitionId, crate::merged::Replica>,
    /// Hints for other nodes' replicas, by hint id.
    hints: BTreeMap<PartitionId, Hints>,
    clock: ClusterClock,
    clock_usable: bool,
    /// The median of the nodes' wall clocks, and the time from which the local clock is used if no peer's is
    /// known.
    median_clock: MedianClock,
    own_clock_at: Time,
    releases_at: Time,
    /// Replicas that received an input since the last `finish`.
    touched: BTreeSet<PartitionId>,
    timers: BTreeSet<(Time, PartitionId)>,
    timer_of: BTreeMap<PartitionId, Time>,
    peers: Peers,
    forwards: Forwards,
    group_commit: GroupCommit,
    barrier: DurabilityBarrier,
    outbox: Outbox,
    arrivals: u64,
    /// Before this time no node can have been silent long enough for its requests to be abandoned.
    earliest_peer_timeout: Time,
    /// The time of the next check for such nodes, if any may exist.
    next_peer_timeout_check: Time,
    next_hand_over: Time,
    reconciler: Reconciler,
    read_load: ReadLoad,
    pending_children: PendingChildren,
    disk_full: bool,
    /// Lost writes: entries of deposed primaries that their successors lack.
    lost: BTreeMap<PartitionId, LostWrites>,
}

impl Shard {
    /// Creates a shard with a replica of each of `partitions`, from recovered state.
    ///
    /// A partition missing from `recovered` starts with the members in `placement`, which is right only for a
    /// founder's first start. Recovered state for other partitions is the term and vote of dropped replicas
    /// ([`Recovered::is_given_up`]). If `partitions` includes [`CATALOGUE`](crate::catalogue::CATALOGUE),
    /// other replicas are opened and dropped as it directs.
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
        let mut replicas = BTreeMap::new();
        let mut outbox = Outbox::new(placement.clone());
        let pending_children = PendingChildren::recover(&mut recovered);
        // Keyspace groups start only once the catalogue has been read.
        let starts_now =
            |partition: &PartitionId| !pending_children.awaits(*partition) && partition.keyspace() == 0;
        for partition in partitions.into_iter().filter(starts_now) {
            let found = recovered.remove(&partition).unwrap_or_else(|| Recovered::empty(partition));
            let place = placement_of(&placement, partition);
            replicas
                .insert(partition, Strategy::start(options.clone(), found, place.as_ref(), now, &mut outbox));
        }
        let alive_interval = options.raft.heartbeat_interval * 2;
        let peers = Peers::new(alive_interval, options.raft.election_timeout * 2, now.time);
        let mut shard = Shard {
            forwards: Forwards::new(options.shard_index),
            group_commit: GroupCommit::new(&options),
            options,
            placement: placement.clone(),
            touched: replicas.keys().copied().collect(),
            replicas,
            merged_replicas: BTreeMap::new(),
            hints: BTreeMap::new(),
            clock: ClusterClock::new(now),
            clock_usable: false,
            median_clock: MedianClock::default(),
            own_clock_at: now.time + OWN_CLOCK_AFTER,
            releases_at: now.time,
            timers: BTreeSet::new(),
            timer_of: BTreeMap::new(),
            peers,
            barrier: DurabilityBarrier::default(),
            outbox,
            arrivals: 0,
            earliest_peer_timeout: Time::default(),
            next_peer_timeout_check: Time::default(),
            next_hand_over: Time::NEVER,
            reconciler: Reconciler::new(recovered),
            read_load: ReadLoad::new(),
            pending_children,
            disk_full: false,
            lost,
        };
        shard.update_peers(&placement, now);
        for (&partition, replica) in &mut shard.replicas {
            replica.set_placement(placement_of(&placement, partition).as_ref(), false);
        }
        shard
    }

    /// Handles one input. Replies that are already complete are emitted now; everything else by
    /// [`Shard::finish`].
    pub fn step(&mut self, now: Now, input: Input, outputs: &mut Vec<Output>) {
        let now = self.cluster_time(now);
        match input {
            Input::Request(request) => self.on_request(request, now),
            Input::Message { from, incarnation, message } => self.on_message(from, incarnation, message, now),
            Input::Persisted { number } => self.on_persisted(number, now),
            Input::Written { number } => self.on_written(number),
            Input::Fetched { partition, from, entries } => {
                self.with(partition, |replica, _| replica.fetched(from, entries, now));
            }
            Input::SnapshotWritten { partition, snapshot, sequence } => {
                self.with(partition, |replica, outbox| {
                    replica.snapshot_written(snapshot, sequence, now, outbox)
                });
                self.with_merged(partition, |replica, outbox| {
                    replica.snapshot_written(snapshot, sequence, outbox);
                });
            }
            Input::SnapshotFailed { partition, snapshot } => {
                self.with(partition, |replica, _| replica.snapshot_failed(snapshot));
                self.with_merged(partition, |replica, _| replica.snapshot_failed(snapshot));
            }
            Input::Disk { full } => {
                self.disk_full = full;
                self.each(|replica, _| replica.set_disk_full(full));
                self.merged_replicas.values_mut().for_each(|replica| replica.set_disk_full(full));
                self.hints.values_mut().for_each(|hints| hints.set_disk_full(full));
            }
            Input::PeerLost { node } => self.on_peer_lost(node, now),
            // Ignore a placement that a newer one has overtaken.
            Input::Placement(placement) if placement.epoch < self.placement.epoch => {}
            Input::Placement(placement) => self.set_placement(placement, now),
            Input::AppliedEpoch { shard: shard_index, epoch } => self.record_shard_epoch(shard_index, epoch),
            Input::Wake => self.wake(now),
        }
        self.settle(now, outputs);
    }

    /// Runs `act` on the local replica, if any, and marks it for the next `finish`.
    fn with(&mut self, partition: PartitionId, act: impl FnOnce(&mut Strategy, &mut Outbox)) {
        if let Some(replica) = self.replicas.get_mut(&partition) {
            self.touched.insert(partition);
            act(replica, &mut self.outbox);
        }
    }

    fn each(&mut self, mut act: impl FnMut(&mut Strategy, &mut Outbox)) {
        for (&partition, replica) in &mut self.replicas {
            self.touched.insert(partition);
            act(replica, &mut self.outbox);
        }
    }

    fn on_request(&mut self, request: Request, now: Now) {
        let Request {
            id,
            connection,
            partition,
            partition_count,
            keyspaces,
            call,
            options,
            deadline,
            ordered,
        } = request;
        let arrival = self.next_arrival();
        let request_options = options.map(|options| *options).unwrap_or_default();
        if let Some(refusal) = self.consistency_refusal(partition, &call, &request_options) {
            let reply = Reply::Refused(refusal.into());
            return self.outbox.answers.push((Requester::Local { id, position_group: None }, reply));
        }
        let deadline = match request_options.consistency {
            Some(Consistency::Bounded(bound)) if is_read(&call) => {
                deadline.min(now.time + Duration::from_millis(u64::from(bound)))
            }
            _ => self.effective_deadline(partition, deadline, now.time),
        };
        let requester =
            Requester::Local { id, position_group: request_options.wants_position.then_some(partition) };
        let work = Work {
            requester,
            connection,
            call,
            options: request_options,
            deadline,
            ordered,
            partition_count,
            keyspace_count: keyspaces,
            arrival,
        };
        self.dispatch(partition, work, now);
    }

    fn next_arrival(&mut self) -> u64 {
        self.arrivals += 1;
        self.arrivals
    }

    /// Routes a request to the local replica or to a node that has one.
    fn dispatch(&mut self, partition: PartitionId, work: Work, now: Now) {
        if let Some(node) = Shard::target_node(&work.call) {
            return self.on_request_for_node(partition, work, node, now);
        }
        if work.weak_level().is_some()
            && let Some(to) = self.forwards.flow(partition, work.connection)
        {
            // A reply from another replica could be older than those of the connection's pending requests.
            return match to {
                Some(to) => self.outbox.redirected.push((partition, work, Some(to))),
                None => self.forwards.wait(partition, work, now.time),
            };
        }
        let leads = || {
            self.replicas.get(&partition).is_some_and(Strategy::is_leader)
                || self.is_merged_serving(partition)
        };
        // Usually the connection has nothing forwarded, which takes one lookup to establish.
        if self.forwards.must_wait(partition, work.connection, None)
            && (self.forwards.has_waiting(partition, work.connection) || leads())
        {
            return self.forwards.wait(partition, work, now.time);
        }
        if self.is_merged_serving(partition) {
            return self.handle_merged(partition, work, now);
        }
        if self.is_member(partition) {
            let Some(work) = self.check_keyspace_routing(partition, work) else { return };
            return self.with(partition, |replica, outbox| replica.handle(work, now, outbox));
        }
        if self.placement.has(partition) {
            let to = match work.weak_level() {
                // Had others been in flight it would have followed them, so an ordered read here has waited.
                Some(_) => self.pick_for_weak_read(partition, work.ordered, now),
                None if self.placement.replica_sets.contains_key(&partition) => {
                    self.pick_merged_replica(partition, work.connection, now)
                }
                None => self.pick_member(partition),
            };
            return self.outbox.redirected.push((partition, work, to));
        }
        // Keyspace numbers are sequential and never reused.
        if (1..=self.placement.keyspaces_numbered).contains(&partition.keyspace()) {
            let text = "TRYAGAIN the keyspace was dropped meanwhile, nothing was done";
            return self.outbox.answers.push((work.requester, Reply::Refused(text.into())));
        }
        if work.partition_count > self.placement.partition_count() || partition.keyspace() != 0 {
            // Another shard of this node has a newer catalogue.
            return self.forwards.wait(partition, work, now.time);
        }
        let text = format!("ERR there is no partition {}", partition.0);
        self.outbox.answers.push((work.requester, Reply::Refused(text)));
    }

    /// Whether the local replica is a member of its group, rather than removed or not yet added.
    fn is_member(&self, partition: PartitionId) -> bool {
        let is_active_member =
            |replica: &Strategy| replica.membership().contains(self.options.node) && !replica.is_removed();
        self.replicas.get(&partition).is_some_and(is_active_member)
    }

    /// Sends a request that the local replica could not serve to the leader, if one is known.
    fn send_to_leader(&mut self, partition: PartitionId, work: Work, leader: Option<NodeId>, now: Now) {
        if work.requester == Requester::Internal {
            return;
        }
        if let Requester::Remote { node, incarnation, sequence, generation, .. } = work.requester {
            self.peers.record_bounce(node, incarnation, sequence, partition, generation);
            return forward::answer_not_leader(node, incarnation, sequence, leader, &mut self.outbox);
        }
        let work = self.with_local_position(partition, work);
        match leader {
            Some(leader) if leader != self.options.node => {
                let work = self.fenced(partition, work, leader);
                self.forwards.forward(partition, work, leader, &self.peers, now.time, &mut self.outbox);
            }
            _ => self.forwards.wait(partition, work, now.time),
        }
    }

    /// Fences a write sent to a node that is not the known primary by attaching the required term. That node
    /// may be deposed without knowing it: a write acknowledged in its old term could be lost, while `WAIT`
    /// would count it as one of the new term.
    fn fenced(&self, partition: PartitionId, mut work: Work, to: NodeId) -> Work {
        if let Some(group) = self.placement.groups.get(&partition)
            && group.configuration.primary != to
            && !is_read(&work.call)
        {
            work.options.position = Some(SessionPosition::Log { term: group.configuration.term, index: 0 });
        }
        work
    }

    fn on_message(&mut self, from: NodeId, incarnation: u64, message: Message, now: Now) {
        // A message from another local shard proves nothing about other nodes.
        let is_own = from == self.options.node;
        if !is_own {
            self.on_contact(from, incarnation, now);
        }
        match message {
            Message::Raft { partition, message } => {
                self.with(partition, |replica, _| replica.on_consensus(from, message, now));
            }
            Message::Many(messages) => {
                for (partition, message) in messages {
                    self.with(partition, |replica, _| replica.on_consensus(from, message, now));
                }
            }
            Message::NodeHeartbeat { stalled_ms, wall_ms } => {
                self.peers.record_stall(from, stalled_ms, now.time);
                self.peers.record_clock(from, wall_ms, now.time);
                self.compare_clocks();
            }
            Message::Forward {
                partition,
                receiver_incarnation,
                sequence,
                generation,
                connection,
                deadline_ms,
                routing_counts: partition_count,
                call,
            } => {
                if receiver_incarnation == self.options.incarnation
                    && (self.peers.accept_forward(from, incarnation, sequence)
                        || planted!(self.options.raft, raft::Bug::DuplicateApply))
                {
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
                        (connection, deadline_ms, partition_count),
                        call,
                        now,
                    );
                }
            }
            Message::Forwarded { sequence, sender_incarnation, outcome, value, position: seen } => {
                if sender_incarnation == self.options.incarnation {
                    let (answer, outbox) = ((&value, &seen), &mut self.outbox);
                    self.forwards.on_forwarded(from, sequence, outcome, answer, now.time, outbox);
                }
            }
            Message::SnapshotChunk(chunk) => {
                let partition = chunk.partition;
                self.with(partition, |replica, outbox| replica.on_snapshot_chunk(from, *chunk, now, outbox));
            }
            Message::SnapshotAck(ack) => {
                let partition = ack.partition;
                self.with(partition, |replica, outbox| replica.on_snapshot_ack(from, ack, now, outbox));
            }
            Message::Digest { partition, index, digest } => {
                self.with(partition, |replica, outbox| replica.on_digest(from, index, digest, outbox));
            }
            Message::Causal { partition, message } => self.on_causal(from, partition, *message, now),
            Message::Members(report) if is_own => self.outbox.reports.push(report),
            Message::Reconfigure(request) if is_own => self.outbox.reconfigurations.push(request),
            Message::Members(report) => self.on_report(report, now),
            Message::Reconfigure(request) => self.on_reconfiguration_request(request, now),
        }
    }

    fn on_contact(&mut self, from: NodeId, incarnation: u64, now: Now) {
        self.clock.note_contact();
        let is_first = !self.peers.has_been_heard(from);
        let has_restarted = self.peers.on_message(from, incarnation, now.time) == SenderState::Restarted;
        if has_restarted {
            self.forwards.lost(from, now.time, &mut self.outbox);
            self.suspect(from, now);
        }
        if is_first || has_restarted {
            // A starting node serves no keys until it has compared clocks.
            self.outbox
                .send(from, Message::NodeHeartbeat { stalled_ms: 0, wall_ms: self.clock.local().wall_ms });
        }
    }

    /// Serves a forwarded request or sends it back. It is never forwarded again.
    fn on_forward(
        &mut self,
        partition: PartitionId,
        requester: Requester,
        routing: (u64, u32, u32),
        call: Bytes,
        now: Now,
    ) {
        let Requester::Remote { node, incarnation, sequence, generation, .. } = requester else { return };
        let arrival = self.next_arrival();
        let work = forward::decode_forward(requester, partition, routing, call, arrival, now.time);
        let Some(work) = work else {
            let text = "ERR the node that leads the partition does not know this command";
            let reply = Reply::Refused(text.into());
            return forward::answer(node, (incarnation, sequence), &reply, None, &mut self.outbox);
        };
        if let Some(node) = Shard::target_node(&work.call) {
            return self.on_request_for_node(partition, work, node, now);
        }
        if self.peers.was_bounced(node, incarnation, sequence, partition, generation)
            || !(self.is_member(partition) || self.is_merged_serving(partition))
        {
            let leader = self.leader(partition);
            return self.send_to_leader(partition, work, leader, now);
        }
        if self.is_merged_serving(partition) {
            return self.handle_merged(partition, work, now);
        }
        let Some(work) = self.check_keyspace_routing(partition, work) else { return };
        self.with(partition, |replica, outbox| replica.handle(work, now, outbox));
    }

    fn on_persisted(&mut self, number: u64, now: Now) {
        let released = self.barrier.persisted(number);
        for (partition, token) in released.tokens {
            self.with(partition, |replica, _| replica.persisted(token, now));
            self.with_merged(partition, |replica, _| replica.persisted(token));
            if let Some(hints) = self.hints.get_mut(&partition) {
                self.touched.insert(partition);
                hints.persisted(token);
            }
        }
        for (partition, to, message) in released.messages {
            self.outbox.send_consensus(partition, to, message);
        }
        self.discard_dropped(now);
    }

    fn on_written(&mut self, number: u64) {
        let released = self.barrier.written(number);
        for (partition, token) in released.tokens {
            self.with(partition, |replica, _| replica.written(token));
        }
        for (partition, to, message) in released.messages {
            self.outbox.send_consensus(partition, to, message);
        }
    }

    /// Handles a node that may be down: its followers soon elect another leader, and idle replicas probe it.
    fn suspect(&mut self, node: NodeId, now: Now) {
        let silent_for = self.peers.silent_for(node, now.time);
        for (&partition, replica) in &mut self.merged_replicas {
            if replica.suspect(node, silent_for, now) {
                self.touched.insert(partition);
            }
        }
        for (&partition, replica) in &mut self.replicas {
            if replica.leader() == Some(node) || (partition.keyspace() != 0 && replica.is_leader()) {
                self.touched.insert(partition);
                replica.suspect(node, now);
            }
        }
    }

    fn on_peer_lost(&mut self, node: NodeId, now: Now) {
        self.forwards.lost(node, now.time, &mut self.outbox);
        if self.peers.on_link_lost(node) {
            self.suspect(node, now);
        }
    }

    fn wake(&mut self, now: Now) {
        if self.peers.wake_at() <= now.time {
            self.compare_clocks();
        }
        let silent = self.peers.wake(self.clock.local(), &mut self.outbox);
        if let Some(grace_period) = self.peers.update_grace_period(now.time) {
            self.replicas.values_mut().for_each(|replica| replica.set_grace_period(grace_period));
        }
        for node in silent {
            self.suspect(node, now);
        }
        while let Some(&(at, partition)) = self.timers.first() {
            if at > now.time {
                break;
            }
            self.timers.pop_first();
            self.timer_of.remove(&partition);
            if let Some(replica) = self.replicas.get_mut(&partition) {
                self.touched.insert(partition);
                let peers = &self.peers;
                replica.wake(now, &|node| peers.is_alive(node, now.time), &mut self.outbox);
            } else if self.merged_replicas.contains_key(&partition) || self.hints.contains_key(&partition) {
                self.touched.insert(partition);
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
        self.hedge(now);
        for (partition, work) in self.forwards.due(now.time) {
            if let Some((partition, work)) = self.reroute(partition, work) {
                self.dispatch(partition, work, now);
            }
        }
        if self.next_hand_over <= now.time {
            self.hand_over(now);
        }
        self.run_controller(now);
        self.measure_read_load(now);
    }

    /// Emits replies and reroutes unserved requests, in arrival order.
    fn settle(&mut self, now: Now, outputs: &mut Vec<Output>) {
        let mut elsewhere = std::mem::take(&mut self.outbox.redirected);
        elsewhere.sort_by_key(|(_, work, _)| work.arrival);
        for (partition, work, leader) in elsewhere {
            self.send_to_leader(partition, work, leader, now);
        }
        for (partition, work) in std::mem::take(&mut self.outbox.timed_out) {
            let text =
                format!("TIMEOUT {}, nothing was done", self.unavailability_reason(partition, now.time));
            self.outbox.answers.push((work.requester, work.timeout_reply(&text)));
        }
        let mut answers = std::mem::take(&mut self.outbox.answers);
        for (requester, reply) in answers.drain(..) {
            match requester {
                Requester::Internal => {}
                Requester::Local { id, position_group: tells } => {
                    let reported = self.outbox.positions.remove(&id);
                    let seen = tells.filter(|_| matches!(reply, Reply::Done(_))).and_then(|partition| {
                        Some((partition, reported.or_else(|| self.served_position(partition))?))
                    });
                    outputs.push(Output::Reply { id, reply, position: seen });
                }
                Requester::Remote { node, incarnation, sequence, position_group: tells, .. } => {
                    let seen = tells.filter(|_| matches!(reply, Reply::Done(_)));
                    let seen = seen.and_then(|partition| self.served_position(partition));
                    forward::answer(node, (incarnation, sequence), &reply, seen, &mut self.outbox);
                }
            }
        }
        if self.outbox.answers.is_empty() {
            // Reuse the allocation for the next batch.
            self.outbox.answers = answers;
        }
    }

    /// Every heartbeat postpones deadlines, so a timer is only ever moved earlier. One that fires too early
    /// finds nothing due and is set again.
    fn set_timer(&mut self, partition: PartitionId, at: Time) {
        let former = self.timer_of.get(&partition).copied().unwrap_or(Time::NEVER);
        if former <= at {
            return;
        }
        if former != Time::NEVER {
            self.timers.remove(&(former, partition));
        }
        self.timers.insert((at, partition));
        self.timer_of.insert(partition, at);
    }

    /// When [`Input::Wake`] is due, or [`Time::NEVER`] if no timer is set.
    pub fn wake_at(&self) -> Time {
        let timer = self.timers.first().map_or(Time::NEVER, |&(at, _)| at);
        timer
            .min(self.peers.wake_at())
            .min(self.forwards.wake_at())
            .min(self.group_commit.wake_at())
            .min(self.read_load.wake_at())
            .min(self.reconciler.wake_at())
            .min(self.releases_at)
            .min(self.forwards.next_sweep)
            .min(self.next_hand_over)
    }

    /// Whether writes are waiting only for the commit delay ([`Options::commit_delay`]).
    pub fn delays_writes(&self) -> bool {
        self.group_commit.delays_writes()
    }

    /// The replica with the earliest timer, if any.
    pub fn wakes_first(&self) -> Option<PartitionId> {
        self.timers.first().map(|&(_, partition)| partition)
    }

    /// The lost writes stored on this node, by group.
    pub fn lost(&self) -> impl Iterator<Item = (PartitionId, &[Lost])> {
        self.lost.iter().map(|(partition, lost)| (*partition, &lost.writes[..]))
    }

    /// The status of each replica.
    pub fn status(&self) -> Vec<PartitionStatus> {
        let merged_replicas = self.merged_replicas.values().map(crate::merged::Replica::status);
        self.replicas.values().map(Strategy::status).chain(merged_replicas).collect()
    }

    /// The status of the hints stored for groups without a local replica.
    pub fn hints(&self) -> Vec<HintsStatus> {
        self.hints.values().map(Hints::status).collect()
    }

    /// Whether storage recovered hints for `group` that are not opened yet because its fate is unknown.
    pub fn has_unopened_hints(&self, group: PartitionId) -> bool {
        self.reconciler.recovered_hint_groups().contains(&group)
    }

    /// The dots of the hints durably stored for `group`.
    pub fn hinted(&self, group: PartitionId) -> Vec<consort_data::crdt::Dot> {
        self.hints.get(&group.hints_id()).map(|hints| hints.dots().collect()).unwrap_or_default()
    }

    /// Whether the local replica has a complete state with which it could lead.
    pub fn is_complete(&self, partition: PartitionId) -> bool {
        self.replicas.get(&partition).is_some_and(Strategy::is_complete)
    }

    /// The term of a local log entry, if known.
    pub fn term_at(&self, partition: PartitionId, index: u64) -> Option<u64> {
        self.replicas.get(&partition)?.term_at(index)
    }

    /// The leader of a partition, if known here.
    pub fn leader(&self, partition: PartitionId) -> Option<NodeId> {
        self.replicas.get(&partition)?.leader()
    }

    /// The applied state of a partition, for `CLUSTER COUNTKEYSINSLOT`, metrics and oracles.
    pub fn table(&self, partition: PartitionId) -> Option<&Table> {
        self.replicas.get(&partition).map(Strategy::table)
    }

    /// The causal state of the local merged replica.
    pub fn causal(&self, partition: PartitionId) -> Option<&crate::causal::Causal> {
        self.merged_replicas.get(&partition)?.causal()
    }

    /// The local replica's applied index.
    pub fn applied(&self, partition: PartitionId) -> Option<u64> {
        self.replicas.get(&partition).map(Strategy::applied)
    }

    /// Whether `node` has been in contact recently.
    pub fn is_alive(&self, node: NodeId, now: Now) -> bool {
        node == self.options.node || self.peers.is_alive(node, now.time)
    }

    /// For a graceful stop: transfers all leaderships and accepts no new ones. Keep stepping until
    /// [`Shard::leads_none`].
    pub fn hand_over(&mut self, now: Now) {
        self.merged_replicas.values_mut().for_each(|replica| replica.hand_over(now));
        self.next_hand_over = if self.leads_none() { Time::NEVER } else { now.time + HAND_OVER_INTERVAL };
        let peers = &self.peers;
        for (&partition, replica) in &mut self.replicas {
            self.touched.insert(partition);
            replica.hand_over(now, &|node| peers.is_alive(node, now.time));
        }
    }

    /// Whether this shard leads nothing and has no merged writes left to hand over.
    pub fn leads_none(&self) -> bool {
        self.replicas.values().all(|replica| !replica.is_leader())
            && self.merged_replicas.values().all(|replica| !replica.is_handing_over())
    }

    /// Whether all submitted writes are durable.
    pub fn is_persisted(&self) -> bool {
        self.barrier.is_idle()
    }
}
