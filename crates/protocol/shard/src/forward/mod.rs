//! Forwarding: sends requests to another node at most once and in order, and relays the replies.
//!
//! **At most once.** A forward names its target process (the incarnation) and has an increasing sequence
//! number, so a duplicate or delayed copy is never run later. Without a reply, a write's outcome is *unknown*
//! unless the log decides it (`failover`). A node that replies "not the leader" has not run the request, so
//! it is retried elsewhere.
//!
//! **In order.** The requests of one connection to one partition (a [`Flow`]) run in arrival order; different
//! connections are unordered. So all in-flight requests of a flow go to one node. Meanwhile a request for
//! another node (after a leader change) waits, which costs nothing because its client reads replies in order.
//! A request that was sent back or has no server yet also waits, with the flow's later requests behind it,
//! until none is in flight. A node that sent one request back must not serve the next, even if it has become
//! leader in between. So forwards carry a generation, and once one is sent back, so is the rest of its
//! generation, except for the weak reads of other connections.

mod failover;
mod hedge;
mod outcomes;
mod run;
mod scripts;
mod sent_back;
mod withdraw;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use consort_cluster::admission::{LONG_WAIT, MAX_WAIT};
use consort_cluster::contract::options::sweep_at;
use consort_cluster::contract::outbox::{Outbox, Requester, Work, is_read};
use consort_cluster::contract::wire;
use consort_cluster::contract::wire::Message;
use consort_cluster::contract::wire::call::{decode_call, decode_value, encode_call, encode_value};
use consort_cluster::model::congestion::TARGET_DELAY;
use consort_cluster::model::consistency::SessionPosition;
use consort_cluster::model::export::LogPosition;
use consort_cluster::model::refusal::{Refusal, Uncertainty};
use consort_cluster::model::request::{Admin, Call, Reply, RequestId};
use consort_cluster::model::run::KeptReads;
use consort_resp::{ErrorCode, Value};
use consort_types::{NodeId, PartitionId, Time};

use self::scripts::{ReceivedScripts, SentScripts, has_long_script};
use super::acknowledged::{Acknowledged, may_write};
use super::failure::Peers;
use super::read_balancer::Loads;

/// The largest value that fits into a message along with its header.
const MAX_VALUE_BYTES: usize = if cfg!(test) { 1 << 20 } else { wire::MAX_MESSAGE_BYTES - (1 << 16) };

const DONE: u8 = 0;
const REFUSED: u8 = 1;
const UNKNOWN: u8 = 2;
const NOT_LEADER: u8 = 3;

/// The percentage of weak reads that may be hedged, and the maximum burst.
const HEDGE_PERCENT: u32 = 5;
const MAX_HEDGE_BURST: u32 = 10;

/// The retry delay for requests that found no server.
const RETRY_AFTER: Duration = Duration::from_millis(10);

/// Where any replica can serve, one that sent a request back is avoided for this long.
const HINT_LIFETIME: Duration = Duration::from_secs(1);

/// Requests in flight to other nodes, and requests waiting for a server.
#[derive(Debug, Default)]
pub(crate) struct Forwards {
    shard_index: u8,
    next: u64,
    sent: BTreeMap<u64, Sent>,
    streams: BTreeMap<PartitionId, Stream>,
    pub loads: Loads,
    pub acknowledged: Acknowledged,
    /// The hedge time and sequence number of each read that may be hedged.
    hedges: BTreeSet<(Time, u64)>,
    /// The hedging budget, in hundredths of a request.
    budget: u32,
    /// When the link to each node broke, until the node is heard from again.
    broken_links: BTreeMap<NodeId, Time>,
    pub next_sweep: Time,
    /// When to ask for the outcomes of lost requests.
    pub query_at: Time,
    /// When to look for reads to [`withdraw`].
    pub withdraw_at: Time,
    /// The nodes that have left a read unanswered, and have sent nothing since.
    pub silent: BTreeSet<NodeId>,
    /// The replies of the runs whose last reads are being retried.
    retried_runs: BTreeMap<RequestId, Vec<Value>>,
    sent_scripts: SentScripts,
    pub received_scripts: ReceivedScripts,
}

/// The forwarded requests of one partition.
#[derive(Debug, Default)]
struct Stream {
    generation: u64,
    flows: BTreeMap<u64, Flow>,
    /// Waiting requests, by arrival number.
    queue: BTreeMap<u64, Work>,
    retry_at: Time,
    /// Whether a request of this generation was sent back.
    sent_back: bool,
    large_sent_back: sent_back::SentBack,
    /// The leader named by the last node that sent a request back.
    hint: Option<NodeId>,
    /// The last node that sent a request back without naming a leader.
    node_to_avoid: Option<NodeId>,
    hinted_at: Time,
    /// The leader that has last answered a write with its position.
    last_write: Option<(NodeId, LogPosition)>,
    /// The node that has last run a write.
    writer: Option<NodeId>,
    /// Changes the connection ids that new flows send. A merged replica may hold a withdrawn read until its
    /// deadline, and with it all later requests of that id.
    alias: u8,
}

/// One connection's in-flight and waiting requests for a partition. Exists only while there are any.
#[derive(Debug, Default)]
struct Flow {
    in_flight: usize,
    waiting: usize,
    to: NodeId,
    generation: u64,
    alias: u8,
    /// Whether its requests in flight have [`wire::BACKGROUND_FORWARD`].
    is_background: bool,
    /// The number of requests sent since the flow was last idle.
    sent_count: u64,
    /// Whether a hedged read is in flight. Nothing more is sent until one replica replies.
    hedged: bool,
    /// Whether the flow has sent a request that not any replica may answer. It is then never rerouted.
    mixed: bool,
    /// The time of the last reply or reroute.
    progress_at: Time,
    /// The session position from the flow's replies so far.
    position: Option<SessionPosition>,
    /// The arrival number of the latest answered request. A delayed earlier one must not see a newer state.
    answered: u64,
    /// When the latest request was done.
    done_at: Time,
}

#[derive(Debug)]
struct Sent {
    partition: PartitionId,
    to: NodeId,
    at: Time,
    work: Work,
    hedge_at: Time,
    /// The sequence number of the same read at another replica. The first reply wins.
    twin: Option<u64>,
    /// If the request is bound to a term: an index that was applied when it was sent.
    applied: u64,
    /// Whether the target's process or link was lost, so that no reply is expected.
    is_lost: bool,
    is_background: bool,
    queried_since: Option<Time>,
    /// For how long the target has been busy since the request was sent.
    busy_for: Duration,
    /// The start of its timeout.
    timed_from: Time,
    /// The part of a run's reply that has arrived.
    received: Option<Box<run::Received>>,
}

impl Sent {
    fn postpone(&mut self, now: Time, outbox: &mut Outbox) {
        self.timed_from = self.timed_from + (now + wire::POSTPONEMENT).since(self.work.deadline);
        outbox.postpone(self.work.requester, &mut self.work.deadline, now);
    }

    fn new(partition: PartitionId, to: NodeId, work: Work, at: Time) -> Sent {
        Sent {
            partition,
            to,
            at,
            work,
            hedge_at: Time::NEVER,
            twin: None,
            applied: 0,
            is_lost: false,
            is_background: false,
            queried_since: None,
            busy_for: Duration::ZERO,
            timed_from: at,
            received: None,
        }
    }
}

impl Stream {
    fn due_at(&self) -> Time {
        if self.queue.is_empty() { Time::NEVER } else { self.retry_at }
    }

    /// Records that an in-flight request has ended. Once none is left, the flow's waiting requests are
    /// retried at once.
    fn ended(&mut self, connection: u64, now: Time) {
        let Some(flow) = self.flows.get_mut(&connection) else { return };
        flow.in_flight -= 1;
        flow.hedged = false;
        flow.progress_at = now;
        if flow.in_flight == 0 && flow.waiting > 0 {
            self.retry_at = now;
        }
        self.drop_if_done(connection);
    }

    /// Ends an in-flight request without its reply. A write may still take effect.
    fn abandoned(&mut self, work: &Work, now: Time) {
        if let Some(flow) = self.flows.get_mut(&work.connection).filter(|_| !is_read(&work.call)) {
            flow.answered = flow.answered.max(work.arrival);
        }
        self.ended(work.connection, now);
    }

    fn dequeued(&mut self, connection: u64) {
        if let Some(flow) = self.flows.get_mut(&connection) {
            flow.waiting -= 1;
            self.drop_if_done(connection);
        }
    }

    fn drop_if_done(&mut self, connection: u64) {
        if self.flows.get(&connection).is_some_and(|flow| flow.in_flight == 0 && flow.waiting == 0) {
            self.flows.remove(&connection);
        }
    }
}

impl Forwards {
    pub fn new(shard_index: u8) -> Forwards {
        Forwards {
            shard_index,
            next: 1,
            sent: BTreeMap::new(),
            streams: BTreeMap::new(),
            loads: Loads::default(),
            acknowledged: Acknowledged::default(),
            hedges: BTreeSet::new(),
            budget: 0,
            broken_links: BTreeMap::new(),
            next_sweep: Time::NEVER,
            query_at: Time::NEVER,
            withdraw_at: Time::NEVER,
            silent: BTreeSet::new(),
            retried_runs: BTreeMap::new(),
            sent_scripts: SentScripts::default(),
            received_scripts: ReceivedScripts::default(),
        }
    }

    fn stream(&mut self, partition: PartitionId) -> &mut Stream {
        self.streams.entry(partition).or_default()
    }

    /// Whether a request must wait for earlier ones before it is served locally or sent to `to`.
    pub fn must_wait(&self, partition: PartitionId, connection: u64, to: Option<NodeId>) -> bool {
        let flow = self.streams.get(&partition).and_then(|stream| stream.flows.get(&connection));
        flow.is_some_and(|flow| {
            flow.waiting > 0 || (flow.in_flight > 0 && (flow.hedged || to != Some(flow.to)))
        })
    }

    /// Whether the flow has waiting requests, so that a new one must wait whatever its target.
    pub fn has_waiting(&self, partition: PartitionId, connection: u64) -> bool {
        let flow = self.streams.get(&partition).and_then(|stream| stream.flows.get(&connection));
        flow.is_some_and(|flow| flow.waiting > 0)
    }

    /// The target of a flow's in-flight requests. `Some(None)` if a new request must wait; `None` if there is
    /// no flow.
    pub fn flow(&self, partition: PartitionId, connection: u64) -> Option<Option<NodeId>> {
        let flow = self.streams.get(&partition)?.flows.get(&connection)?;
        Some((flow.waiting == 0 && !flow.hedged).then_some(flow.to))
    }

    /// A partition's requests that are in flight or waiting.
    pub fn requests(&self, partition: PartitionId) -> impl Iterator<Item = &Work> {
        let sent = self.sent.values().filter(move |sent| sent.partition == partition).map(|sent| &sent.work);
        sent.chain(self.streams.get(&partition).into_iter().flat_map(|stream| stream.queue.values()))
    }

    /// The partition's leader, as last reported by another node.
    pub fn hint(&self, partition: PartitionId) -> Option<NodeId> {
        self.streams.get(&partition)?.hint
    }

    pub fn writer(&self, partition: PartitionId) -> Option<NodeId> {
        self.streams.get(&partition)?.writer
    }

    /// The last node that could name no leader, which the next attempt should avoid.
    pub fn node_to_avoid(&self, partition: PartitionId) -> Option<NodeId> {
        self.streams.get(&partition)?.node_to_avoid
    }

    /// If a request was sent back recently: the suggested server, and otherwise the node that sent it back.
    pub fn recent_hint(&self, partition: PartitionId, now: Time) -> (Option<NodeId>, Option<NodeId>) {
        let stream = self.streams.get(&partition).filter(|stream| stream.hinted_at + HINT_LIFETIME > now);
        stream.map_or((None, None), |stream| (stream.hint, stream.node_to_avoid))
    }

    pub fn wait(&mut self, partition: PartitionId, work: Work, now: Time) {
        self.next_sweep = self.next_sweep.min(sweep_at(work.deadline, now));
        // Later reads must not see an older state than this one.
        let work = Work { keeps_order: work.keeps_order || work.weak_level().is_some(), ..work };
        let stream = self.stream(partition);
        if stream.queue.is_empty() {
            stream.retry_at = now + RETRY_AFTER;
        }
        stream.flows.entry(work.connection).or_default().waiting += 1;
        stream.queue.insert(work.arrival, work);
    }

    /// Sends `work` to `to`. Queues it instead if it must wait for earlier requests or the node is
    /// unreachable.
    pub fn forward(
        &mut self,
        partition: PartitionId,
        work: Work,
        to: NodeId,
        peers: &Peers,
        now: Time,
        outbox: &mut Outbox,
    ) {
        self.forward_after(0, partition, work, to, peers, now, outbox);
    }

    /// Like [`Forwards::forward`], for a request that the log entries after `applied` may decide.
    pub fn forward_after(
        &mut self,
        applied: u64,
        partition: PartitionId,
        work: Work,
        to: NodeId,
        peers: &Peers,
        now: Time,
        outbox: &mut Outbox,
    ) {
        let must_wait = self.must_wait(partition, work.connection, Some(to));
        let Some(receiver_incarnation) = peers.reachable(to).filter(|_| !must_wait) else {
            return self.wait(partition, work, now);
        };
        self.next_sweep = self.next_sweep.min(sweep_at(work.deadline, now));
        let is_weak = work.weak_level().is_some();
        let may_move = work.suits_any_replica(partition, &outbox.locations);
        if may_move {
            self.withdraw_at = self.withdraw_at.min(now + hedge::STUCK_AFTER);
        }
        let stream = self.stream(partition);
        if !is_weak && !stream.large_sent_back.try_send(to, &work.call, now) {
            return self.wait(partition, work, now);
        }
        let current = stream.generation;
        let flow = stream.flows.entry(work.connection).or_default();
        if flow.in_flight == 0 {
            // This request already carries the session position of all earlier replies.
            (flow.to, flow.generation, flow.alias, flow.sent_count) = (to, current, stream.alias, 0);
            flow.is_background = !outbox.congestion.0.is_empty()
                && matches!(
                    work.call,
                    Call::Admin(Admin::Move(_) | Admin::Tap(_) | Admin::Feed(_) | Admin::Export(_))
                );
        }
        flow.in_flight += 1;
        flow.sent_count += 1;
        flow.mixed |= !may_move;
        let (generation, is_background) = (flow.generation, flow.is_background);
        let mut hedge_at = Time::NEVER;
        if is_weak {
            self.budget = (self.budget + HEDGE_PERCENT).min(MAX_HEDGE_BURST * 100);
            hedge_at = now + self.loads.hedge_delay();
        }
        let sent = Sent { hedge_at, applied, is_background, ..Sent::new(partition, to, work, now) };
        self.send(sent, (receiver_incarnation, generation), outbox);
    }

    /// Sends a request that is already counted in its flow.
    fn send(&mut self, sent: Sent, (incarnation, generation): (u64, u64), outbox: &mut Outbox) -> u64 {
        let priority = if sent.is_background { wire::BACKGROUND_FORWARD } else { 0 };
        let sequence = (self.next << 8) | priority | u64::from(self.shard_index);
        self.next += 1;
        let Work { call, options, .. } = &sent.work;
        if options.keeps_values {
            outbox.kept_reads.insert(sequence, KeptReads::of(call));
        }
        let call = match has_long_script(call) {
            true => self.sent_scripts.encode((call, options), self.shard_index, (sent.to, sent.partition)),
            false => encode_call(call, options),
        };
        let flow = || self.streams.get(&sent.partition)?.flows.get(&sent.work.connection);
        let alias = if sent.partition.is_raft() { 0 } else { flow().map_or(0, |flow| flow.alias) };
        outbox.send(
            sent.to,
            message(sent.partition, (&sent.work, call), incarnation, (sequence, generation, alias), sent.at),
        );
        self.loads.sent(sent.to);
        if sent.hedge_at < Time::NEVER {
            self.hedges.insert((sent.hedge_at, sequence));
        }
        self.sent.insert(sequence, sent);
        sequence
    }

    /// A request that was sent back is queued for a retry.
    pub fn on_forwarded(
        &mut self,
        from: NodeId,
        sequence: u64,
        outcome: u8,
        (value, position): (&Bytes, &Bytes),
        now: Time,
        outbox: &mut Outbox,
    ) {
        let Some(sent) = self.sent.get_mut(&sequence).filter(|sent| sent.to == from) else { return };
        match outcome {
            // It may get its turn just before the next notice is due, and must still commit.
            wire::POSTPONED => return sent.postpone(now + wire::POSTPONEMENT / 2, outbox),
            wire::READ_VALUES => return self.on_read_values(sequence, decode_value(value), now, outbox),
            wire::REPLIES_IF_UNKNOWN => {
                return sent.received.get_or_insert_default().replies_if_unknown = decode_value(value);
            }
            _ if sent.work.is_run() && sent.awaits_values(outcome, (value, position)) => return,
            _ => {}
        }
        let Some(Sent { partition, at, work, hedge_at, twin, received, .. }) = self.sent.remove(&sequence)
        else {
            return;
        };
        self.hedges.remove(&(hedge_at, sequence));
        outbox.kept_reads.remove(&sequence);
        self.loads.answered(from, now.since(at), now);
        if outcome == NOT_LEADER {
            self.sent_scripts.on_sent_back((from, partition));
        }
        if let Some(other) = twin
            && let Some(twin) = self.sent.get_mut(&other)
        {
            twin.twin = None;
            if outcome != DONE {
                // The other replica may still answer.
                return;
            }
            self.loads.abandoned(twin.to);
            self.hedges.remove(&(twin.hedge_at, other));
            self.sent.remove(&other);
        }
        let stream = self.stream(partition);
        let text = || String::from_utf8_lossy(value);
        let reply = match outcome {
            DONE => match decode_value(value) {
                Some(value) if work.is_run() => {
                    Reply::Done(received.map(|it| it.values).unwrap_or_default().restore(value))
                }
                Some(value) => Reply::Done(value),
                None => {
                    Reply::Unknown("the reply from the node that served the request cannot be decoded".into())
                }
            },
            REFUSED => Reply::Refused(Refusal::decode(text())),
            NOT_LEADER => {
                let hint =
                    <[u8; 8]>::try_from(&value[..]).ok().map(|bytes| NodeId(u64::from_le_bytes(bytes)));
                stream.large_sent_back.record(from, &work.call, now);
                stream.hint = hint.filter(|&leader| leader != from);
                stream.node_to_avoid = stream.hint.is_none().then_some(from);
                (stream.sent_back, stream.hinted_at, stream.last_write) = (true, now, None);
                let connection = work.connection;
                self.wait(partition, work, now);
                let flows = &mut self.stream(partition).flows;
                return flows.get_mut(&connection).into_iter().for_each(|flow| {
                    flow.in_flight -= 1;
                    flow.hedged = false;
                });
            }
            _ => run::unknown(Uncertainty::decode(&text()), received),
        };
        stream.large_sent_back.on_served(from);
        if outcome == DONE && may_write(partition, &work.call) {
            stream.writer = Some(from);
        }
        let position = SessionPosition::decode(position);
        if let Some(SessionPosition::Log { term, index }) = position
            && !is_read(&work.call)
        {
            stream.last_write = Some((from, LogPosition { term, index }));
        }
        if let Some(flow) = stream.flows.get_mut(&work.connection) {
            flow.answered = flow.answered.max(work.arrival);
            flow.position = merge_positions(flow.position.take(), position.clone());
            flow.done_at = if outcome == DONE { now } else { flow.done_at };
        }
        stream.ended(work.connection, now);
        if let Some(position) = position {
            if !work.options.is_relayed {
                self.acknowledged.on_reply(partition, &work, &position, now);
            }
            if let Requester::Local { id, .. } = work.requester {
                outbox.positions.insert(id, position);
            }
        }
        outbox.answers.push((work.requester, reply));
    }

    fn sequences(&self, selected: impl Fn(&Sent) -> bool) -> Vec<u64> {
        self.sent.iter().filter(|(_, sent)| selected(sent)).map(|(sequence, _)| *sequence).collect()
    }

    /// After one copy of a hedged read was given up: whether the other is in flight and will end the request.
    fn leave_to_twin(&mut self, twin: Option<u64>) -> bool {
        let Some(twin) = twin.and_then(|twin| self.sent.get_mut(&twin)) else { return false };
        twin.twin = None;
        true
    }

    /// Whether the flow has sent only weak reads and none after `work` has been answered.
    fn may_reroute(&self, partition: PartitionId, work: &Work) -> bool {
        let flow = self.streams.get(&partition).and_then(|stream| stream.flows.get(&work.connection));
        flow.is_some_and(|flow| !flow.mixed && flow.answered < work.arrival)
    }

    /// Requeues an in-flight request for another replica, ahead of the flow's later requests.
    fn requeue(&mut self, partition: PartitionId, work: Work, now: Time) {
        let connection = work.connection;
        self.wait(partition, work, now);
        let stream = self.stream(partition);
        stream.retry_at = now;
        stream.flows.get_mut(&connection).into_iter().for_each(|flow| {
            flow.in_flight -= 1;
            flow.hedged = false;
        });
    }

    /// Extends the deadlines of the requests in flight to one node, or to any.
    pub fn postpone_deadlines(&mut self, to: Option<NodeId>, by: Duration) {
        for sent in self.sent.values_mut().filter(|sent| to.is_none_or(|to| to == sent.to)) {
            (sent.work.deadline, sent.timed_from) = (sent.work.deadline + by, sent.timed_from + by);
            if to.is_some() {
                sent.busy_for += by;
            }
        }
    }

    /// A pipelined request's timeout starts when the one before it is done.
    fn restart_timeouts(&mut self) {
        for sent in self.sent.values_mut() {
            let flow =
                self.streams.get(&sent.partition).and_then(|stream| stream.flows.get(&sent.work.connection));
            if let Some(flow) = flow.filter(|flow| flow.answered < sent.work.arrival)
                && flow.done_at >= sent.timed_from + LONG_WAIT
            {
                sent.work.deadline = sent.work.deadline + flow.done_at.since(sent.timed_from);
                sent.timed_from = flow.done_at;
            }
        }
    }

    /// A request or its reply may be on a link that works, but whose queue is longer than windows allow.
    pub fn await_links(&mut self, me: NodeId, now: Time, outbox: &mut Outbox) {
        for sent in self.sent.values_mut().filter(|sent| !sent.is_lost && now < sent.at + MAX_WAIT) {
            if sent.work.deadline <= now + wire::POSTPONEMENT * 3 / 4
                && outbox.congestion.among(|node| node == me || node == sent.to) > TARGET_DELAY * 2
                && !sent.work.is_bounded_read()
            {
                sent.postpone(now, outbox);
            }
        }
    }

    /// Answers requests past their deadline. `why` describes a partition's state.
    pub fn sweep(&mut self, now: Time, why: &dyn Fn(PartitionId) -> String, outbox: &mut Outbox) {
        self.restart_timeouts();
        for (&partition, stream) in &mut self.streams {
            let late: Vec<Work> =
                stream.queue.extract_if(.., |_, work| work.deadline <= now).map(|(_, work)| work).collect();
            for work in late {
                stream.dequeued(work.connection);
                let refusal =
                    Refusal::new(ErrorCode::ClusterDown, format!("{}, nothing was done", why(partition)));
                outbox.answers.push((work.requester, work.timeout_reply(refusal)));
            }
        }
        for sequence in self.sequences(|sent| sent.work.deadline <= now) {
            self.on_read_values(sequence, None, now, outbox);
            let Some(Sent { partition, to, at, work, twin, received, .. }) = self.sent.remove(&sequence)
            else {
                continue;
            };
            self.loads.answered(to, now.since(at), now);
            // A busy node's copy has a later deadline.
            if self.leave_to_twin(twin) {
                continue;
            }
            let stream = self.stream(partition);
            stream.abandoned(&work, now);
            // The node may be up but unreachable, so the next request searches for the leader again.
            stream.hint = stream.hint.filter(|&hint| hint != to);
            let reply = if is_read(&work.call) {
                work.timeout_reply(Refusal::new(
                    ErrorCode::Timeout,
                    "the node that was asked did not answer in time, nothing was done",
                ))
            } else {
                run::unknown("the node that was asked did not answer in time".into(), received)
            };
            outbox.answers.push((work.requester, reply));
        }
        outbox.kept_reads.retain(|sequence, _| self.sent.contains_key(sequence));
        let first = self.first_deadline();
        self.next_sweep = first.map_or(Time::NEVER, |first| sweep_at(first, now));
    }

    /// Takes the requests that are due for a retry, in order.
    pub fn due(&mut self, now: Time) -> Vec<(PartitionId, Work)> {
        let mut due = Vec::new();
        for (&partition, stream) in &mut self.streams {
            if stream.due_at() > now {
                continue;
            }
            stream.generation += u64::from(std::mem::take(&mut stream.sent_back));
            stream.retry_at = now + RETRY_AFTER;
            let flows = &stream.flows;
            let ready = |work: &Work| flows.get(&work.connection).is_none_or(|flow| flow.in_flight == 0);
            let ready: Vec<Work> =
                stream.queue.extract_if(.., |_, work| ready(work)).map(|(_, work)| work).collect();
            for mut work in ready {
                // Earlier replies may have advanced the session position. The leader of an ordered group
                // covers it anyway.
                let position = stream.flows.get(&work.connection).and_then(|flow| flow.position.clone());
                if work.weak_level().is_some() || matches!(position, Some(SessionPosition::Vector(_))) {
                    work.options.position = merge_positions(work.options.position.take(), position);
                }
                stream.dequeued(work.connection);
                due.push((partition, work));
            }
        }
        due
    }

    /// Retries all waiting requests at once, because a split may have changed their destination.
    pub fn retry_all(&mut self, now: Time) {
        for stream in self.streams.values_mut().filter(|stream| !stream.queue.is_empty()) {
            stream.retry_at = now;
        }
    }

    fn first_deadline(&self) -> Option<Time> {
        let sent = self.sent.values().map(|sent| sent.work.deadline);
        let waiting = self.streams.values().flat_map(|stream| stream.queue.values());
        sent.chain(waiting.map(|work| work.deadline)).min()
    }

    pub fn wake_at(&self) -> Time {
        let hedge = self.hedges.first().map_or(Time::NEVER, |(at, _)| *at);
        self.streams.values().map(Stream::due_at).min().unwrap_or(Time::NEVER).min(hedge).min(self.query_at)
    }
}

pub(super) fn merge_positions(
    one: Option<SessionPosition>,
    other: Option<SessionPosition>,
) -> Option<SessionPosition> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.merge(other)),
        (one, other) => one.or(other),
    }
}

/// `connection` is the request's connection on the forwarding node.
pub(super) fn decode_forward(
    mut requester: Requester,
    partition: PartitionId,
    (connection, deadline_ms, partition_count): (u64, u32, u32),
    call: Bytes,
    arrival: u64,
    now: Time,
) -> Option<Work> {
    let deadline = now + Duration::from_millis(u64::from(deadline_ms));
    let (call, request_options) = decode_call(call)?;
    let (partition_count, keyspaces) = (partition_count & 0xffff, (partition_count >> 16) as u16);
    if let Requester::Remote { position_group, .. } = &mut requester {
        *position_group = request_options.wants_position.then_some(partition);
    }
    Some(Work {
        requester,
        connection: connection ^ requester.connection_mask(),
        call,
        options: request_options,
        deadline,
        keeps_order: true,
        partition_count,
        keyspace_count: keyspaces,
        arrival,
    })
}

fn message(
    partition: PartitionId,
    (work, call): (&Work, Bytes),
    receiver_incarnation: u64,
    (sequence, generation, alias): (u64, u64, u8),
    now: Time,
) -> Message {
    Message::Forward {
        partition,
        receiver_incarnation,
        sequence,
        generation,
        connection: work.connection ^ (u64::from(alias) << 56),
        deadline_ms: work.deadline.since(now).as_millis().min(u128::from(u32::MAX)) as u32,
        routing_counts: pack_routing(work.partition_count, work.keyspace_count),
        call,
    }
}

/// There are at most 16384 partitions.
fn pack_routing(partition_count: u32, keyspaces: u16) -> u32 {
    u32::from(keyspaces) << 16 | partition_count.min(0xffff)
}

pub(super) fn answer(
    node: NodeId,
    (incarnation, sequence): (u64, u64),
    reply: &Reply,
    position: Option<SessionPosition>,
    outbox: &mut Outbox,
) {
    let (outcome, value) = match reply {
        Reply::Done(value) => match encode_value(value) {
            value if value.len() > MAX_VALUE_BYTES => {
                // The receiver would close the link on such a frame.
                let text = format!(
                    "the reply takes {} bytes, more than nodes can forward: request less at once, or \
                     connect to the leader of the keys",
                    value.len()
                );
                (UNKNOWN, text.into())
            }
            value => (DONE, value),
        },
        Reply::Refused(refusal) => (REFUSED, refusal.to_string().into()),
        Reply::Unknown(reason) => (UNKNOWN, reason.to_string().into()),
    };
    let position = position.map(|position| position.encode()).unwrap_or_default();
    outbox.send(
        node,
        Message::Forwarded { sequence, sender_incarnation: incarnation, outcome, value, position },
    );
}

/// The reply that refuses a forward without decoding it. No copy of the forward may ever run.
pub fn refuse_forward(sender_incarnation: u64, sequence: u64, refusal: &Refusal) -> Message {
    let (value, position) = (Bytes::from(refusal.to_string()), Bytes::new());
    Message::Forwarded { sequence, sender_incarnation, outcome: REFUSED, value, position }
}

pub(super) fn answer_not_leader(
    node: NodeId,
    incarnation: u64,
    sequence: u64,
    leader: Option<NodeId>,
    outbox: &mut Outbox,
) {
    let mut value = BytesMut::new();
    if let Some(leader) = leader {
        value.put_u64_le(leader.0);
    }
    let value = value.freeze();
    let (outcome, position) = (NOT_LEADER, Bytes::new());
    outbox.send(
        node,
        Message::Forwarded { sequence, sender_incarnation: incarnation, outcome, value, position },
    );
}

#[cfg(test)]
mod tests;
