//! Executes client requests on a merged replica.
//!
//! A write is prepared against the current state, applied, and answered once it is locally durable, or held
//! by as many replicas as the client requires (`CLIENT ACK`). A read runs immediately, but its reply waits
//! until all mutations of its keys are durable, so that a crash cannot undo a value that a client has seen.
//!
//! An expired key is hidden immediately on every replica. The replica that last set its expiry deletes it;
//! the others do so only if that replica fails to for a while.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_cluster::admission::MAX_PROGRESS_INTERVAL;
use consort_cluster::contract::Output;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::outbox::{Outbox, Requester, Work, is_read};
use consort_cluster::model::consistency::{Consistency, SessionPosition};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::replica_set::{Level, ReplicaSet};
use consort_cluster::model::request::{Admin, Call, Reply, RequestOptions};
use consort_cluster::model::run::spare_reads;
use consort_data::crdt::{Dot, VersionVector};
use consort_data::events::{KeyspaceEvent, NotificationFilter};
use consort_data::reply_memory::HeldReply;
use consort_data::{Answer, View, events};
use consort_raft::group::Acknowledgement;
use consort_resp::{ErrorCode, Value};
use consort_types::{Now, Time, planted};

use super::Replica;
use super::flush::Flushes;
use super::relayed::Relayed;

const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// A forwarding node gives up at the request's deadline without knowing the cause, so it is sent the error
/// this much earlier.
const FORWARD_MARGIN: Duration = Duration::from_millis(500);
pub(super) const DISK_FULL: Refusal =
    Refusal::constant(ErrorCode::DiskFull, "the disk of this replica is full, nothing was written");

#[derive(Debug, Default)]
pub(super) struct PendingReplies {
    /// Waiting for this log index to become durable.
    durable: BTreeMap<u64, Vec<Waiting>>,
    /// Waiting for enough peers to hold the write.
    awaiting_peers: Vec<(Dot, AckRequirement, Waiting)>,
    /// When the first of those was last answered.
    replicated_at: Option<Time>,
    waits: Vec<PendingWait>,
    /// Requests whose session position is ahead of this replica.
    parked: Vec<(VersionVector, Work)>,
    pub flushes: Flushes,
    pub relayed: Relayed,
    next_sweep: Option<Time>,
    /// Keyspace events to emit once this log index is durable, in order.
    notifications: VecDeque<(u64, Vec<KeyspaceEvent>)>,
}

#[derive(Debug)]
struct Waiting {
    requester: Requester,
    reply: HeldReply,
    deadline: Time,
    written: Option<(Dot, AckRequirement)>,
    reads: Reads,
}

/// One bit for each read of a run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reads {
    pub all: u32,
    /// Those that have seen only what was on disk.
    pub durable: u32,
}

/// The replicas that must hold a write before it is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct AckRequirement {
    ack_level: Option<Acknowledgement>,
    /// The write quorum, in a `leaderless` keyspace.
    level: Option<Level>,
}

impl AckRequirement {
    fn needs_peers(self, others: usize) -> bool {
        self.ack_level.is_some_and(|ack_level| ack_level.copies(others) > 0) || self.level.is_some()
    }
}

#[derive(Debug)]
struct PendingWait {
    /// Covers all of the session's writes.
    written: VersionVector,
    copies: u32,
    durably: bool,
    requester: Requester,
    until: Time,
}

/// The last write of one origin replica that meets a given requirement.
struct Replicated {
    requirement: AckRequirement,
    last: Dot,
}

impl Replicated {
    fn includes(&self, dot: Dot, requirement: AckRequirement) -> bool {
        self.requirement == requirement && self.last.origin == dot.origin && dot.counter <= self.last.counter
    }
}

/// Finds the last satisfied write for each origin replica and requirement. A replica that holds a write also
/// holds all earlier ones from that origin, so a binary search checks only a few writes of a long pipeline.
fn last_replicated(
    waiting: &[(Dot, AckRequirement, Waiting)],
    is_replicated: impl Fn(Dot, AckRequirement) -> bool,
) -> Vec<Replicated> {
    let mut alike: BTreeMap<(u64, AckRequirement), Vec<Dot>> = BTreeMap::new();
    for (dot, requirement, _) in waiting {
        alike.entry((dot.origin, *requirement)).or_default().push(*dot);
    }
    let last = |((_, requirement), dots): ((u64, AckRequirement), Vec<Dot>)| {
        let held = dots.partition_point(|dot| is_replicated(*dot, requirement));
        let last = *dots.get(held.checked_sub(1)?)?;
        Some(Replicated { requirement, last })
    };
    alike.into_iter().filter_map(last).collect()
}

impl PendingReplies {
    /// The quorums that writes are waiting for.
    pub fn awaited_levels(&self) -> impl Iterator<Item = Level> {
        self.awaiting_peers.chunk_by(|one, next| one.1 == next.1).filter_map(|alike| alike[0].1.level)
    }

    pub fn is_empty(&self) -> bool {
        self.durable.is_empty()
            && self.awaiting_peers.is_empty()
            && self.waits.is_empty()
            && self.parked.is_empty()
            && self.flushes.is_empty()
    }

    pub fn has_unsent(&self) -> bool {
        !self.durable.is_empty() || !self.awaiting_peers.is_empty()
    }

    pub fn parked_requests(&self) -> impl Iterator<Item = &Work> {
        self.parked.iter().map(|(_, work)| work)
    }

    pub fn wake_at(&self) -> Time {
        self.next_sweep.unwrap_or(Time::NEVER)
    }

    fn wait(&mut self, index: u64, waiting: Waiting, now: Now) {
        self.durable.entry(index).or_default().push(waiting);
        self.next_sweep.get_or_insert(now.time + SWEEP_INTERVAL);
    }

    pub fn answer_when_durable(
        &mut self,
        index: u64,
        requester: Requester,
        deadline: Time,
        reply: Value,
        now: Now,
    ) {
        self.wait(
            index,
            Waiting { requester, reply: reply.into(), deadline, written: None, reads: Reads::default() },
            now,
        );
    }

    pub fn queue_notifications(&mut self, index: u64, notifications: Vec<KeyspaceEvent>) {
        if !notifications.is_empty() {
            self.notifications.push_back((index, notifications));
        }
    }

    /// Answers all pending requests, because the replica is being dropped.
    pub fn fail_pending(&mut self, outbox: &mut Outbox) {
        self.flushes.fail_pending(outbox);
        let durable = std::mem::take(&mut self.durable).into_values().flatten();
        let awaiting_peers =
            std::mem::take(&mut self.awaiting_peers).into_iter().map(|(.., waiting)| waiting);
        for waiting in durable.chain(awaiting_peers) {
            let reply = match waiting.written {
                Some(_) => Reply::Unknown("the keyspace was dropped, or is no longer held here".into()),
                None => Reply::Refused(Refusal::try_again("the keyspace is no longer held here")),
            };
            outbox.answers.push((waiting.requester, reply));
        }
        for wait in self.waits.drain(..) {
            outbox.answers.push((wait.requester, Reply::Done(Value::Integer(0))));
        }
        for (_, work) in self.parked.drain(..) {
            outbox.answers.push((work.requester, behind_session()));
        }
    }
}

fn behind_session() -> Reply {
    let refusal = Refusal::try_again("this replica has not yet caught up with the session, nothing was done");
    Reply::Refused(refusal)
}

/// A restarted node may briefly see only an old catalogue; replica ids are sequential, so a higher id is new
/// rather than gone.
fn is_gone(replica_set: &ReplicaSet, origin: u64) -> bool {
    origin <= replica_set.last_origin && replica_set.origins().all(|(_, other)| other != origin)
}

/// Whether a replica has left, and all its writes are here.
pub(super) fn has_departed(origin: u64, causal: &super::Causal, replica_set: &ReplicaSet, now: Now) -> bool {
    let all_writes = VersionVector::from_iter([(origin, u64::MAX)]);
    causal.has_all_surviving(&all_writes, |origin| is_gone(replica_set, origin), now)
}

fn has_timed_out(work: &Work, now: Now) -> bool {
    // For a bounded read, the forwarding node can report the cause itself.
    let has_bound = matches!(work.options.consistency, Some(Consistency::Bounded(_)));
    let replies_early = matches!(work.requester, Requester::Remote { .. }) && !has_bound;
    work.deadline <= now.time + if replies_early { FORWARD_MARGIN } else { Duration::ZERO }
}

pub(super) fn refuse(work: Work, refusal: Refusal, outbox: &mut Outbox) {
    outbox.answers.push((work.requester, Reply::Refused(refusal)));
}

impl Replica {
    /// The caller must have checked that this replica is serving.
    pub fn handle(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        let Some(mut work) = self.check_seal(work, outbox) else { return };
        self.require_relayed(&mut work);
        if work.options.node_position.is_some() {
            work.options.position = work.options.required_position();
        }
        match self.in_force() {
            Some(options) if is_read(&work.call) || !matches!(work.call, Call::Admin(_)) => {
                self.handle_leaderless(options, work, now, outbox);
            }
            Some(_) => self.run(work, now, outbox),
            None => self.run_when_fresh(work, now, outbox),
        }
    }

    pub(super) fn run(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        let Some(work) = self.escrow_waits.queue(work) else { return };
        let Some(work) = self.replies.flushes.queue(work) else { return };
        if let Call::Admin(Admin::Wait { copies, milliseconds, durably, .. }) = work.call {
            let until = now.time + Duration::from_millis(u64::from(milliseconds));
            return self.wait_for_copies(work, (copies, durably), until, now, outbox);
        }
        if work.options.position.is_some() {
            return self.run_at_position(work, now, outbox);
        }
        match &work.call {
            Call::Command { command, .. } if command.is_read() => self.read(work, now, outbox),
            Call::Fingerprint { .. } => self.read(work, now, outbox),
            Call::Command { token: Some(_), .. } => {
                let refusal = Refusal::generic(
                    "a multi-primary or leaderless keyspace does not support idempotency tokens, because \
                     other replicas would not know them",
                );
                outbox.answers.push((work.requester, Reply::Refused(refusal)));
            }
            Call::Command { .. } | Call::Transaction { .. } => self.write(work, now, outbox),
            Call::Admin(Admin::Reads(reads)) if self.in_force().is_some() => {
                let reads = reads.clone();
                self.read_run(work, &reads, now, outbox)
            }
            Call::Admin(admin) => {
                let admin = admin.clone();
                self.admin(work.requester, work.deadline, &admin, now, outbox);
            }
        }
    }

    /// Runs a request once this replica has reached its session position, which may come from another
    /// replica.
    fn run_at_position(&mut self, mut work: Work, now: Now, outbox: &mut Outbox) {
        let Some(SessionPosition::Vector(vector)) = work.options.position.take() else {
            let refusal = Refusal::generic("the session token belongs to another keyspace, nothing was done");
            return outbox.answers.push((work.requester, Reply::Refused(refusal)));
        };
        // No request may overtake a parked one.
        match self.replies.parked.is_empty() && self.has_reached(&vector, now) {
            true => self.run(work, now, outbox),
            false => {
                self.replies.parked.push((*vector, work));
                self.replies.next_sweep.get_or_insert(now.time + SWEEP_INTERVAL);
            }
        }
    }

    /// Returns true if this replica has reached a session position, apart from mutations lost with the disk
    /// of a removed replica.
    pub fn has_reached(&self, position: &VersionVector, now: Now) -> bool {
        let is_gone = |origin| is_gone(&self.replica_set, origin);
        self.causal.as_ref().is_some_and(|causal| causal.has_all_surviving(position, is_gone, now))
    }

    /// Handles `WAIT`. A local session's writes are at most this replica's latest write. A remote session may
    /// have written through any replica, so its session position is used; without one, no copies are known.
    fn wait_for_copies(
        &mut self,
        Work { requester, options, .. }: Work,
        (copies, durably): (u32, bool),
        until: Time,
        now: Now,
        outbox: &mut Outbox,
    ) {
        let Some(causal) = &self.causal else { return };
        let is_local = matches!(requester, Requester::Local { .. });
        let mut written = match options.position {
            Some(SessionPosition::Vector(position)) => *position,
            _ if is_local => VersionVector::new(),
            _ => return outbox.answers.push((requester, Reply::Done(Value::Integer(0)))),
        };
        if is_local {
            let next = causal.next_dot();
            written.raise(next.origin, next.counter - 1);
        }
        self.replies.waits.push(PendingWait { written, copies, durably, requester, until });
        self.replies.next_sweep = Some(now.time);
    }

    fn admin(&mut self, requester: Requester, deadline: Time, admin: &Admin, now: Now, outbox: &mut Outbox) {
        let reply = match admin {
            Admin::Wait { .. } => unreachable!("WAIT is handled with its session position"),
            Admin::WaitList(_) => Reply::Refused(Refusal::generic(
                "blocking commands do not wait in a multi-primary or leaderless keyspace, because \
                     several replicas might return the same element; poll instead, or use a keyspace of \
                     another strategy",
            )),
            Admin::SessionPosition => {
                let Some(causal) = &self.causal else { return };
                let mut vector = BytesMut::new();
                causal.position_of(causal.vector()).encode(&mut vector);
                let reply = Value::Bulk(vector.freeze());
                return self.replies.answer_when_durable(
                    causal.last_index(),
                    requester,
                    deadline,
                    reply,
                    now,
                );
            }
            Admin::Move(request) => return self.on_move(requester, deadline, (**request).clone()),
            Admin::Feed(request) => return self.on_feed((requester, deadline), request, now, outbox),
            Admin::Tap(request) => return self.on_tap(requester, deadline, request, now, outbox),
            Admin::Transfer { .. } => Reply::Refused(Refusal::generic(
                "a multi-primary or leaderless keyspace has no leadership to transfer",
            )),
            Admin::Export(_) => Reply::Refused(Refusal::generic(
                "a multi-primary or leaderless keyspace has no log that a Redis replica could follow",
            )),
            Admin::Transaction(_) => Reply::Refused(Refusal::generic("only raft groups share transactions")),
            Admin::Lost { .. } | Admin::Reads(_) | Admin::UnchangedReads(_) => {
                Reply::Done(Value::Array(Vec::new()))
            }
            Admin::ForgetLost { .. }
            | Admin::Epoch { .. }
            | Admin::IsComplete { .. }
            | Admin::LiveNodes { .. } => Reply::Done(Value::Integer(0)),
        };
        outbox.answers.push((requester, reply));
    }

    pub(super) fn next_seed(&mut self) -> u64 {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.seed ^ (self.seed >> 31)
    }

    fn read(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        let (now_ms, seed) = (self.now_ms(now), self.next_seed());
        let Some(causal) = &self.causal else { return };
        let view = View::from_merged(causal.table(), causal.next_dot(), now_ms);
        let mut view = view.with_slots(self.replica_set.slots);
        let hidden = outbox.locations.hidden_in(self.partition).cloned();
        view.hidden = hidden.as_ref();
        let reply = match &work.call {
            Call::Command { command, arguments, .. } => {
                let Answer { reply, counts, .. } = consort_data::answer(command, arguments, &view, seed);
                outbox.count(self.partition, counts);
                if self.options.notification_filter.filter().has(NotificationFilter::MISSED) {
                    let missed = events::missed(command, arguments, &view);
                    outbox
                        .outputs
                        .extend((!missed.is_empty()).then_some(Output::Event(Event::KeyspaceEvents(missed))));
                }
                reply
            }
            Call::Fingerprint { keys } => {
                let fingerprints =
                    keys.iter().map(|key| consort_data::watch::begin(key, 0, &view).to_le_bytes());
                Value::Array(
                    fingerprints
                        .map(|fingerprint| Value::Bulk(Bytes::copy_from_slice(&fingerprint)))
                        .collect(),
                )
            }
            Call::Transaction { .. } | Call::Admin(_) => {
                unreachable!("not a read")
            }
        };
        let minimum = self.barrier_for(&work.call);
        self.answer_at(minimum, (reply, Reads::default()), work, None, now, outbox);
    }

    /// Returns the log index that must be durable before the call is answered.
    pub(super) fn barrier_for(&self, call: &Call) -> u64 {
        let Some(causal) = &self.causal else { return 0 };
        let barrier = |key: &Bytes| causal.barrier_index(key);
        let all = causal.last_index();
        if all <= causal.persisted_index() {
            return 0;
        }
        match call {
            Call::Command { command, arguments, .. } => {
                match consort_data::route::keys_read(command, arguments) {
                    Some(keys) => keys.iter().map(|&key| barrier(&arguments[key])).max().unwrap_or(all),
                    None => all,
                }
            }
            Call::Fingerprint { keys } => keys.iter().map(barrier).max().unwrap_or(all),
            _ => all,
        }
    }

    pub(super) fn answer_at(
        &mut self,
        index: u64,
        (reply, reads): (Value, Reads),
        work: Work,
        written: Option<Dot>,
        now: Now,
        outbox: &mut Outbox,
    ) {
        let index =
            if planted!(self.options, consort_causal::Bug::AnsweredBeforeDurable) { 0 } else { index };
        let persisted = self.causal.as_ref().map_or(0, super::Causal::persisted_index);
        if index <= persisted && written.is_none() {
            return outbox.answers.push((work.requester, Reply::Done(reply)));
        }
        let Work { requester, deadline, options: RequestOptions { ack_level, quorum, .. }, .. } = work;
        let written = written.map(|dot| (dot, AckRequirement { ack_level, level: self.write_level(quorum) }));
        self.replies.wait(index, Waiting { requester, reply: reply.into(), deadline, written, reads }, now);
    }

    /// Runs the parked requests whose session position has been reached. Returns true if there were any.
    pub(super) fn resume_parked(&mut self, now: Now, outbox: &mut Outbox) -> bool {
        let mut parked = std::mem::take(&mut self.replies.parked);
        // A connection's later request needs less if a replica has become unreachable in between.
        let mut blocked = BTreeSet::new();
        let ready = parked.extract_if(.., |(position, work)| {
            if !self.has_reached(position, now) && !self.can_read_without(&work.call, position) {
                blocked.insert(work.connection);
            }
            !blocked.contains(&work.connection)
        });
        let ready: Vec<Work> = ready.map(|(_, work)| work).collect();
        self.replies.parked = parked;
        let any = !ready.is_empty();
        for work in ready {
            self.run(work, now, outbox);
        }
        self.forget_relayed(now);
        any
    }

    /// Sends the replies that are durable, sufficiently replicated or past their deadline.
    pub(super) fn answer_durable(&mut self, now: Now, outbox: &mut Outbox) {
        let Some(causal) = &self.causal else { return };
        let replies = &mut self.replies;
        let persisted = causal.persisted_index();
        while let Some((_, notifications)) =
            replies.notifications.pop_front_if(|(index, _)| *index <= persisted)
        {
            outbox.event(Event::KeyspaceEvents(notifications));
        }
        let mut done = Vec::new();
        while let Some(entry) = replies.durable.first_entry() {
            if *entry.key() > persisted {
                break;
            }
            for waiting in entry.remove() {
                match waiting.written {
                    Some((dot, requirement))
                        if requirement.needs_peers(causal.peer_count()) || self.regions.needed > 0 =>
                    {
                        replies.awaiting_peers.push((dot, requirement, waiting));
                    }
                    _ => done.push(waiting),
                }
            }
        }
        let (replica_set, localities, me) = (&self.replica_set, &self.localities, self.options.node);
        let more = usize::from(planted!(self.options, consort_causal::Bug::WriteQuorumShort));
        let is_replicated = |dot: Dot, requirement: AckRequirement| {
            let meets_ack_level = requirement
                .ack_level
                .is_none_or(|ack_level| causal.copies_of(dot) > ack_level.copies(causal.peer_count()));
            meets_ack_level
                && super::regions::has_reached_regions(&self.regions, (causal, replica_set), me, dot)
                && requirement.level.is_none_or(|level| {
                    localities.quorums(replica_set, me, level).all(|needed| {
                        let is_inside = |node| localities.includes(needed.scope, node);
                        let counts = |node| replica_set.counts(node) && is_inside(node);
                        let copies =
                            causal.copies_among(dot, counts) + causal.fallback_copies(dot, is_inside);
                        1 + more + copies >= needed.replicas
                    })
                })
        };
        let last = last_replicated(&replies.awaiting_peers, is_replicated);
        let is_replicated = |dot: &Dot, requirement: &AckRequirement| {
            last.iter().any(|last_of_origin| last_of_origin.includes(*dot, *requirement))
        };
        if replies.awaiting_peers.first().is_some_and(|(dot, requirement, _)| is_replicated(dot, requirement))
        {
            replies.replicated_at = Some(now.time);
        }
        let held =
            replies.awaiting_peers.extract_if(.., |(dot, requirement, _)| is_replicated(dot, requirement));
        done.extend(held.map(|(.., waiting)| waiting));
        for Waiting { requester, reply, written, .. } in done {
            if let (true, Some((dot, requirement))) = (self.options.announce_applied, written) {
                let (partition, index, term) = (self.partition, dot.counter, dot.origin);
                let replicas = requirement
                    .level
                    .map_or(1, |level| localities.quorum(replica_set, me, level).replicas as u32);
                // A surplus replica's copy does not outlast its move.
                let replicas = replicas.min(replica_set.copies.max(1));
                let on_peers = Some(replicas - 1).filter(|copies| *copies > 0);
                let ack_level = requirement.ack_level.or(on_peers.map(Acknowledgement::SemiSync));
                outbox.event(Event::Acknowledged { partition, index, term, ack_level });
            }
            outbox.answers.push((requester, Reply::Done(reply.release())));
        }
        // The replica that accepted the write counts only for `WAITAOF`.
        let copies_of = |wait: &PendingWait| {
            causal.copies_of_all(&wait.written).saturating_sub(usize::from(!wait.durably))
        };
        let is_done = |wait: &PendingWait| copies_of(wait) >= wait.copies as usize || wait.until <= now.time;
        for wait in replies.waits.extract_if(.., |wait| is_done(wait)) {
            let copies = copies_of(&wait) as i64;
            outbox.answers.push((wait.requester, Reply::Done(Value::Integer(copies))));
        }
        if replies.next_sweep.is_some_and(|at| at <= now.time) {
            self.sweep(now, outbox);
        }
    }

    /// Extends the deadlines of the replies that wait for the disk or for peers.
    pub fn postpone_deadlines(&mut self, by: Duration) {
        let replies = &mut self.replies;
        let awaiting_peers = replies.awaiting_peers.iter_mut().map(|(.., waiting)| waiting);
        for waiting in replies.durable.values_mut().flatten().chain(awaiting_peers) {
            waiting.deadline = waiting.deadline + by;
        }
    }

    fn sweep(&mut self, now: Now, outbox: &mut Outbox) {
        let replies = &mut self.replies;
        if replies.replicated_at.is_some_and(|at| now.time < at + MAX_PROGRESS_INTERVAL)
            && outbox.has_long_queues()
        {
            for (.., waiting) in &mut replies.awaiting_peers {
                outbox.keep_waiting(waiting.requester, &mut waiting.deadline, now.time);
            }
        }
        let late = |waiting: &Waiting| waiting.deadline <= now.time;
        for waiting in
            replies.durable.values_mut().flat_map(|waiting| waiting.extract_if(.., |one| late(one)))
        {
            let reply = match waiting.written {
                Some(_) => {
                    Reply::Unknown("the write is not yet on disk: it may or may not take effect".into())
                }
                None => Reply::Refused(Refusal::new(
                    ErrorCode::Timeout,
                    "the data for the reply is not yet on disk",
                )),
            };
            let reply = spare_reads(reply, waiting.reply.value(), waiting.reads.durable);
            outbox.answers.push((waiting.requester, reply));
        }
        replies.durable.retain(|_, waiting| !waiting.is_empty());
        for (.., waiting) in replies.awaiting_peers.extract_if(.., |(.., waiting)| late(waiting)) {
            let text = "the write was applied here, but is not known to have reached the required number of \
                 replicas";
            let reply = spare_reads(Reply::Unknown(text.into()), waiting.reply.value(), waiting.reads.all);
            outbox.answers.push((waiting.requester, reply));
        }
        for (_, work) in replies.parked.extract_if(.., |(_, work)| has_timed_out(work, now)) {
            outbox.answers.push((work.requester, behind_session()));
        }
        replies.next_sweep = (!replies.is_empty()).then(|| now.time + SWEEP_INTERVAL);
    }
}
