//! Connects the shard to [admission control](consort_cluster::admission).
//!
//! A request from a client of this node first passes the gate, and then waits for its turn on the worker. A
//! request that another node has forwarded only waits for its turn. To the rest of the shard, both merely
//! seem to arrive later.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consort_cluster::admission::{
    DiskLoad, Gate, Kind, LONG_WAIT, LONG_WAIT_TTL, Limits, OVERLOADED, Resource, STALLED, Ticket, Turns,
    Verdict, fingerprint_of, operation_of,
};
use consort_cluster::contract::Input;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::options::Options;
use consort_cluster::contract::outbox::{Requester, Work, is_read_only};
use consort_cluster::model::congestion::{Congestion, TARGET_DELAY};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Admin, Call, Reply, Request, RequestId};
use consort_data::reply_memory::memory_of;
use consort_raft::distance::extra_window_bytes;
use consort_resp::ErrorCode;
use consort_types::timing::REPLICA_SILENT_AFTER;
use consort_types::{CATALOGUE, NodeId, Now, PartitionId, Time};

use super::Shard;
use super::reconcile::nodes_of;

/// Requests of at least this size always pass the gate. Smaller ones do so only while requests take long.
const LARGE_REQUEST_BYTES: usize = 1 << 10;
/// After a reply of this size from another node, reads pass the gate for [`COUNT_READS_FOR`].
const LARGE_REPLY_BYTES: usize = 4 << 10;
const COUNT_READS_FOR: Duration = Duration::from_secs(10);
/// The partitions divide this many bytes in flight among them until their rates are known. None gets more
/// than a quarter, because a write may cross several slow disks or links in a row. Where those are fast, a
/// window doubles with each round trip.
const FIRST_WINDOW_BYTES: usize = 1 << 20;
const CALM_WINDOW_BYTES: usize = 4 << 20;
/// The bytes that a request takes on a link, besides its arguments.
const OVERHEAD_BYTES: usize = 64;
/// The bytes that a request is charged if it waits for a read index or a quorum. It runs after its turn has
/// ended, so a small window must admit only a few such requests.
const DEFERRED_OVERHEAD_BYTES: usize = 2 << 10;
/// The bytes that a script or transaction is charged, because it may take long. A higher charge would delay
/// the requests that have piled up during a failover.
const PROGRAM_OVERHEAD_BYTES: usize = 1 << 10;
/// Slow disks and processors lengthen the span of a window by at most this much. The limit is needed because
/// the load itself may be what slows them.
const MAX_EXTRA_SPAN: Duration = Duration::from_millis(1250);
/// A resource is overloaded once work has waited for it for this long.
const OVERLOADED_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Admission {
    gate: Gate<Request>,
    turns: Turns<Task>,
    pub disk: DiskLoad,
    counts_reads_until: Time,
    /// Whether the worker has had a long batch since the last review.
    had_long_batch: bool,
    /// For each group with recent requests, its leader and the number of working peers at the last review.
    servers: BTreeMap<PartitionId, (Option<NodeId>, usize)>,
    /// For each resource, when work began to wait for it, and when work last waited for it.
    shortages: BTreeMap<Resource, (Time, Time)>,
}

#[derive(Debug)]
enum Task {
    Local(Request),
    Forwarded(PartitionId, Work),
}

/// The size of a call, or `None` if the call must not wait for admission because other work may depend on it.
#[inline]
fn size_of_call(partition: PartitionId, call: &Call) -> Option<usize> {
    call.argument_bytes().filter(|_| partition != CATALOGUE)
}

fn requester_of(request: &Request) -> Requester {
    Requester::Local { id: request.id, position_group: None }
}

impl Admission {
    pub fn new(options: &Options) -> Admission {
        let limits = Limits {
            long_wait: LONG_WAIT,
            is_congested: false,
            is_disk_saturated: false,
            span: TARGET_DELAY,
            min_bytes: options.min_window_bytes,
            calm_bytes: (FIRST_WINDOW_BYTES, CALM_WINDOW_BYTES),
            distant_bytes: 0,
        };
        Admission {
            gate: Gate::new(limits, options.raft.planted),
            turns: Turns::new(options.raft.planted),
            disk: DiskLoad::default(),
            counts_reads_until: Time(0),
            had_long_batch: false,
            servers: BTreeMap::new(),
            shortages: BTreeMap::new(),
        }
    }

    pub fn is_calm(&self, now: Time) -> bool {
        self.gate.is_calm(now)
    }

    pub fn wake_at(&self) -> Time {
        if self.gate.is_due() { Time(0) } else { Time::NEVER }
    }

    #[inline]
    pub fn on_reply(&mut self, id: RequestId, reply: &Reply, now: Time) {
        self.gate.leave(
            id.0,
            || if let Reply::Done(value) = reply { Some(memory_of(value)) } else { None },
            now,
        );
    }

    pub fn on_forwarded(&mut self, reply_bytes: usize, now: Time) {
        if reply_bytes >= LARGE_REPLY_BYTES {
            self.counts_reads_until = now + COUNT_READS_FOR;
        }
    }

    /// Stops admitting requests of these groups and kinds, until the next call.
    pub fn hold(&mut self, classes: BTreeSet<(PartitionId, Kind)>, now: Time) {
        if !classes.is_empty() {
            self.gate.on_long_wait(now);
        }
        self.gate.held = classes;
    }

    pub fn on_closed(&mut self, connection: u64, is_lone: bool, now: Time) {
        self.gate.on_closed(connection, is_lone, now);
        // Only a lone request is dropped from the turns. The rest of a pipeline may still be at the gate, and
        // would overtake the dropped part.
        if is_lone {
            self.turns.on_closed(connection, now);
        }
    }

    pub fn postpone_deadlines(&mut self, pause: Duration, now: Time) {
        self.gate.postpone_deadlines(pause, now);
        self.turns.postpone_deadlines(pause, now);
    }

    #[inline]
    fn may_run(&mut self, connection: u64, bytes: Option<usize>) -> bool {
        match bytes {
            Some(bytes) => self.turns.try_run(bytes),
            None => !self.turns.holds(connection),
        }
    }
}

impl Shard {
    /// Begins a batch, in which requests take turns once they have used their share of its time. The worker
    /// must then call [`Shard::end_step`] after each step and after finishing the batch, and
    /// [`Shard::next_turn`] when it has no other input.
    pub fn begin_batch(&mut self, now: Time) {
        // Replies carry the time at which their batch began, so the gate cannot see by itself that the batch
        // has made them wait.
        if self.admission.turns.batch_time() >= LONG_WAIT {
            self.admission.gate.on_long_wait(now);
            self.admission.had_long_batch = true;
        }
        self.admission.had_long_batch |= self.outbox.quota.on_finished(self.admission.turns.last_step_time());
        self.trace_batch(self.admission.turns.batch_time(), now);
        self.admission.turns.begin_batch(now);
    }

    /// Ends a step. `now` must be the current time, not the time at which the batch began.
    #[inline]
    pub fn end_step(&mut self, now: Time) {
        self.admission.turns.end_step(now);
        self.tracer.end_step(now);
    }

    /// The next input, if a request waits for its turn and the batch has time for it.
    pub fn next_turn(&mut self) -> Option<Input> {
        Some(match self.admission.turns.select()? {
            Task::Local(request) => Input::Turn { from: None, connection: request.connection },
            Task::Forwarded(_, Work { requester, connection, .. }) => Input::Turn {
                from: if let Requester::Remote { node, .. } = requester { Some(*node) } else { None },
                connection: connection ^ requester.connection_mask(),
            },
        })
    }

    /// Whether requests wait for their turn. The worker must then begin another batch at once, even without
    /// inputs.
    pub fn has_turns(&self) -> bool {
        self.admission.turns.has_waiting()
    }

    pub(super) fn withdraw(&mut self, connection: u64, now: Now) {
        // A request that has just passed the gate must join the turns first, so that it is withdrawn with the
        // earlier requests of its connection and does not run without them.
        self.continue_admission(now);
        self.admission.gate.withdraw(connection);
        self.admission.turns.withdraw(connection);
    }

    /// The resources of this node for which work has been waiting for [`OVERLOADED_AFTER`].
    pub fn overloaded(&self) -> BTreeSet<Resource> {
        let lasting = self
            .admission
            .shortages
            .iter()
            .filter(|(_, (since, last))| last.since(*since) >= OVERLOADED_AFTER);
        lasting.map(|(resource, _)| *resource).collect()
    }

    #[inline]
    pub(super) fn admit(&mut self, request: Request, now: Now) {
        let traced = (request.partition, &request.call, request.options.as_deref());
        self.tracer.on_arrival(requester_of(&request), traced, now.time);
        let (bytes, admission) = (size_of_call(request.partition, &request.call), &mut self.admission);
        // A run of reads for a merged group skips the gate. If the run fails, its reads are sent again one by
        // one, and the slow run must not have closed the gate to them.
        if matches!(request.call, Call::Admin(Admin::Reads(_))) && self.placement.is_merged(request.partition)
        {
            return self.run_in_turn(request, bytes, now);
        }
        if bytes >= Some(LARGE_REQUEST_BYTES)
            || !admission.gate.is_calm(now.time)
            || (now.time < admission.counts_reads_until && is_read_only(&request.call))
        {
            return self.enter_gate(request, bytes, now);
        }
        if bytes.is_some() {
            admission.gate.on_uncounted(request.id.0, now.time);
        }
        self.run_in_turn(request, bytes, now);
    }

    fn enter_gate(&mut self, request: Request, bytes: Option<usize>, now: Now) {
        let Request { id, connection, partition, deadline, keeps_order, .. } = request;
        let (kind, overhead) = match is_read_only(&request.call) {
            true if keeps_order => (Kind::PipelinedRead, OVERHEAD_BYTES),
            true => (Kind::LoneRead, DEFERRED_OVERHEAD_BYTES),
            false if bytes >= Some(LARGE_REQUEST_BYTES) => (Kind::LargeWrite, OVERHEAD_BYTES),
            false => (Kind::SmallWrite, OVERHEAD_BYTES),
        };
        // The size of a script or transaction says nothing about its time, and a newer client cannot overtake
        // requests that are already admitted. So these are charged more.
        let is_program = matches!(request.call, Call::Transaction { .. }) || request.call.has_script();
        let overhead = if self.outbox.quota.is_small() && self.placement.is_merged(partition) {
            DEFERRED_OVERHEAD_BYTES
        } else if is_program && !self.admission.gate.holds(connection) {
            overhead.max(PROGRAM_OVERHEAD_BYTES)
        } else {
            overhead
        };
        // Requests for a group that is known to be down skip the queues, so that it can refuse them early.
        let is_up = self.effective_deadline(partition, deadline, now.time) == deadline;
        // Large writes share one window, because their size tells their cost, and a window for each operation
        // would put more bytes on a link.
        let is_sized = kind == Kind::LargeWrite && !request.call.has_script();
        let operation = if is_sized { u8::MAX } else { operation_of(&request.call) };
        let is_exempt = self.admission.gate.held.contains(&(partition, kind))
            && !request.call.has_script()
            && !request.call.commands().any(|(command, arguments)| command.may_grow(arguments));
        let class = bytes
            .filter(|_| is_up && !is_exempt)
            .map(|bytes| ((partition, kind, operation), bytes + overhead));
        let ticket = Ticket { id: id.0, connection, fingerprint: fingerprint_of(&request.call), class };
        self.admission.gate.enter(ticket, request, deadline, now.time);
        self.continue_admission(now);
    }

    pub(super) fn continue_admission(&mut self, now: Now) {
        while let Some((request, verdict)) = self.admission.gate.next_decided(now.time) {
            let bytes = size_of_call(request.partition, &request.call);
            match verdict {
                Verdict::Run { deadline } => {
                    let request = self.with_deadline(request, deadline);
                    self.run_in_turn(request, bytes, now)
                }
                Verdict::Refuse => {
                    self.outbox.answers.push((requester_of(&request), Reply::Refused(OVERLOADED)))
                }
                Verdict::Stalled => self.refuse_late(Task::Local(request), now.time),
            }
        }
    }

    fn with_deadline(&mut self, request: Request, deadline: Time) -> Request {
        if deadline > request.deadline + TARGET_DELAY {
            self.outbox.event(Event::DeadlinePostponed(request.id, deadline));
        }
        Request { deadline, ..request }
    }

    #[inline]
    fn run_in_turn(&mut self, request: Request, bytes: Option<usize>, now: Now) {
        let Request { connection, partition, deadline, .. } = request;
        if self.admission.may_run(connection, bytes) {
            return self.on_request(request, now);
        }
        let task = ((partition, operation_of(&request.call)), bytes.unwrap_or(0), Task::Local(request));
        self.admission.turns.push(connection, task, deadline, now.time);
    }

    /// Gives admitted requests another turn, before the later ones of their connection.
    pub(super) fn run_again(&mut self, connection: u64, requests: Vec<Request>, now: Now) {
        let overtaking = if self.admission.turns.holds(connection) { requests.len() } else { 0 };
        for request in requests {
            let bytes = size_of_call(request.partition, &request.call);
            self.run_in_turn(request, bytes, now);
        }
        self.admission.turns.move_to_front(connection, overtaking);
    }

    #[inline]
    pub(super) fn admit_forward(&mut self, partition: PartitionId, work: Work, now: Now) {
        self.tracer.on_arrival(work.requester, (partition, &work.call, Some(&work.options)), now.time);
        let (bytes, connection, deadline) =
            (size_of_call(partition, &work.call), work.connection, work.deadline);
        if self.admission.may_run(connection, bytes) {
            return self.serve_forward(partition, work, now);
        }
        let task =
            ((partition, operation_of(&work.call)), bytes.unwrap_or(0), Task::Forwarded(partition, work));
        self.admission.turns.push(connection, task, deadline, now.time);
    }

    pub(super) fn on_turn(&mut self, now: Now) {
        match self.admission.turns.take() {
            Some((Task::Local(request), Verdict::Run { deadline })) => {
                let request = self.with_deadline(request, deadline);
                self.on_request(request, now)
            }
            Some((Task::Forwarded(partition, work), Verdict::Run { deadline })) => {
                let arrival = self.next_arrival();
                self.serve_forward(partition, Work { deadline, arrival, ..work }, now)
            }
            Some((task, _)) => self.refuse_late(task, now.time),
            None => {}
        }
    }

    fn refuse_late(&mut self, task: Task, now: Time) {
        let answer = match task {
            Task::Local(Request { id, partition, .. }) => {
                let is_down = self.replicas.ordered(partition).is_some_and(|it| it.leader().is_none())
                    || self.effective_deadline(partition, Time::NEVER, now) < Time::NEVER
                    || self.lacks_replicas(partition, now)
                    || self.hears_no_majority(partition, now);
                let reason = || format!("{}, nothing was done", self.unavailability_reason(partition, now));
                let is_load = self.outbox.has_long_queues()
                    && self.placement.members.iter().all(|node| self.works(*node, now));
                let refusal = match () {
                    () if is_down => Refusal::new(ErrorCode::ClusterDown, reason()),
                    () if is_load => OVERLOADED,
                    // `OVERLOADED` would also refuse the connection's later commands for other groups, which
                    // the fault of one group must not do.
                    () => STALLED,
                };
                (Requester::Local { id, position_group: None }, Reply::Refused(refusal))
            }
            Task::Forwarded(_, work) => (work.requester, work.timeout_reply(STALLED)),
        };
        self.outbox.answers.push(answer);
    }

    /// Records a completed sync, and limits the merged writes that each sync of a saturated disk gets.
    ///
    /// A merged write is synced here before it is sent. If one sync took a whole window of writes, this disk
    /// and those of the peers would work in alternation instead of in parallel.
    pub(super) fn measure_sync(&mut self, number: u64, now: Time) {
        let Admission { gate, disk, .. } = &mut self.admission;
        disk.on_persisted(number, now);
        let budgets = disk.sync_bytes(now).map_or_else(BTreeMap::new, |bytes| {
            let merged = gate.groups().filter(|group| self.replicas.merged(*group).is_some());
            merged
                .flat_map(|group| [Kind::SmallWrite, Kind::LargeWrite].map(|kind| ((group, kind), bytes)))
                .collect()
        });
        gate.set_budgets(budgets);
    }

    pub(super) fn on_congestion(&mut self, congestion: &Congestion, now: Now) {
        self.outbox.congestion.clone_from(congestion);
        self.outbox.fitness.record_congestion(self.options.node, congestion);
        self.forwards.await_links(self.options.node, now.time, &mut self.outbox);
        self.review_admission(now);
    }

    /// Updates the limits, and refuses the requests that may wait no longer. It runs with each round of
    /// heartbeats and each report of congestion.
    pub(super) fn review_admission(&mut self, now: Now) {
        self.set_limits(now.time);
        self.follow_servers(now.time);
        self.record_shortages(now.time);
        for task in self.admission.turns.take_late(now.time) {
            self.refuse_late(task, now.time);
        }
        self.keep_waiting(now.time);
        self.admission.gate.review(now.time);
        self.continue_admission(now);
    }

    /// Postpones the deadlines of the requests that wait for their turn, and of those behind them at the
    /// gate, so that none of them times out.
    fn keep_waiting(&mut self, now: Time) {
        let (Admission { gate, turns, .. }, outbox) = (&mut self.admission, &mut self.outbox);
        for task in turns.waiting() {
            match task {
                Task::Local(request) => {
                    outbox.keep_waiting(requester_of(request), &mut request.deadline, now)
                }
                Task::Forwarded(_, work) if work.is_bounded_read() => {}
                Task::Forwarded(_, work) => outbox.keep_waiting(work.requester, &mut work.deadline, now),
            }
        }
        let with_run = |id| [id].into_iter().chain(self.separated.run_of(id)).chain(self.shared.others(id));
        outbox.postponed.drain(..).flat_map(with_run).for_each(|id| gate.on_postponed(id.0, now));
        for (request, deadline) in gate.waiting().filter(|(it, later)| (it.deadline..*later).contains(&now)) {
            request.deadline = deadline;
            outbox.event(Event::DeadlinePostponed(request.id, deadline));
        }
    }

    /// Adapts the gate's limits to distance, and to disks and processors that are slow under any load. Those
    /// delays are not queues, so admitting less would not shorten them.
    fn set_limits(&mut self, now: Time) {
        let (allowance, slowness) = (self.allowance(), self.outbox.fitness.longest_delay() * 3);
        self.outbox.window_span = TARGET_DELAY + allowance + slowness;
        let extra_span = |group| Some((group, MAX_EXTRA_SPAN.min(self.quorum_delay(group, now)? / 2)));
        self.admission.gate.extra_spans = self.admission.gate.groups().filter_map(extra_span).collect();
        let Admission { gate, disk, .. } = &mut self.admission;
        let most = if disk.is_saturated(now) { Duration::ZERO } else { MAX_EXTRA_SPAN };
        self.outbox.disk_queue =
            if disk.is_saturated(now) { self.outbox.fitness.longest_delay() } else { Duration::ZERO };
        // Other traffic may keep a link's queue long. The windows together may then hold half as many bytes
        // as that queue, however long their requests take.
        let windows =
            self.placement.members.len() * self.options.shard_count as usize * gate.groups().count();
        let share = self.outbox.congestion.standing_bytes() / 2 / windows.max(1);
        gate.limits = Limits {
            long_wait: LONG_WAIT + allowance + most.min(disk.long_sync(now).unwrap_or_default() * 3),
            is_congested: !self.outbox.congestion.0.is_empty(),
            is_disk_saturated: disk.is_saturated(now),
            span: TARGET_DELAY + allowance + most.min(slowness),
            min_bytes: self.options.min_window_bytes.max(share),
            calm_bytes: (
                FIRST_WINDOW_BYTES / self.placement.partition_count().clamp(4, 16) as usize,
                CALM_WINDOW_BYTES,
            ),
            distant_bytes: extra_window_bytes(self.peers.distances().farthest(self.options.node, |_| true)),
        };
    }

    /// How long the quorum rounds of a `leaderless` group wait behind the writes of other nodes. If the
    /// windows mistook that delay for their own queue, the nodes that fill their links first would starve the
    /// rest.
    fn quorum_delay(&self, group: PartitionId, now: Time) -> Option<Duration> {
        let (me, queues) = (self.options.node, &self.outbox.congestion.0);
        let set = self.placement.replica_sets.get(&group).filter(|_| !queues.is_empty())?;
        let peers = set.counted().filter(|node| *node != me && self.works(*node, now));
        let mut delays = Vec::from_iter(peers.map(|node| queues.get(&(node, me)).map(|queue| queue.delay)));
        delays.sort();
        *delays.get(set.needed(set.effective_options()?.read).checked_sub(2)?)?
    }

    /// Whether too few replicas of a merged group are alive even for a read.
    pub(super) fn lacks_replicas(&self, group: PartitionId, now: Time) -> bool {
        self.placement.replica_sets.get(&group).is_some_and(|set| {
            let alive =
                set.counted().filter(|node| *node == self.options.node || self.peers.is_alive(*node, now));
            alive.count() < set.effective_options().map_or(1, |options| set.needed(options.read))
        })
    }

    /// Liveness does not tell, since a peer that shares no group with this node counts as alive for longer
    /// than a request waits. On congested links, silence may come from load.
    fn hears_no_majority(&self, group: PartitionId, now: Time) -> bool {
        let nodes = nodes_of(&self.placement, group);
        let silent = nodes.iter().filter(|node| self.peers.silent_for(**node, now) >= REPLICA_SILENT_AFTER);
        self.outbox.congestion.0.is_empty() && silent.count() * 2 >= nodes.len().max(1)
    }

    pub(super) fn works(&self, node: NodeId, now: Time) -> bool {
        (node == self.options.node || self.peers.is_alive(node, now)) && !self.outbox.fitness.is_blocked(node)
    }

    /// Frees the room of a group's requests in flight when its leader or the number of working nodes changes.
    /// Requests that a failed node will never answer must not hold up those for its successor.
    fn follow_servers(&mut self, now: Time) {
        let peers = self.placement.members.iter().filter(|node| **node != self.options.node);
        let working = peers.filter(|node| self.works(**node, now)).count();
        let servers =
            self.admission.gate.groups().map(|group| (group, (self.leader(group), working))).collect();
        let before = std::mem::replace(&mut self.admission.servers, servers);
        let Admission { gate, servers, .. } = &mut self.admission;
        if *servers != before {
            gate.write_off(|_, group| {
                before.get(&group).is_some_and(|former| servers.get(&group) != Some(former))
            });
        }
    }

    fn record_shortages(&mut self, now: Time) {
        let Admission { gate, turns, disk, shortages, had_long_batch, .. } = &mut self.admission;
        for resource in Resource::ALL {
            let is_overloaded =
                shortages.get(&resource).is_some_and(|(since, last)| last.since(*since) >= OVERLOADED_AFTER);
            let is_short = match resource {
                Resource::Link => (self.outbox.congestion.0.iter()).any(|((from, _), queue)| {
                    *from == self.options.node
                        && (queue.bytes_per_second.is_some() || gate.has_waiting() || is_overloaded)
                }),
                Resource::Disk => {
                    disk.long_sync(now).is_some() && (disk.is_saturated(now) || gate.has_waiting())
                }
                Resource::Processor => {
                    (std::mem::take(had_long_batch) && gate.has_waiting()) || turns.has_waiting()
                }
            };
            if is_short {
                shortages.entry(resource).or_insert((now, now)).1 = now;
            }
        }
        shortages.retain(|_, (_, last)| now < *last + LONG_WAIT_TTL);
    }
}
