//! Reads. Any replica answers from its applied state, once that state is known to include everything
//! committed when the read arrived (Ongaro's thesis, section 6.4: read index, and leases to save the round
//! trip).
//!
//! On the leader, a read is evaluated at its position in the request order: after its connection's earlier
//! writes and before later ones. The reply is released once it is certain that this node led when the read
//! arrived. A follower requests a read index, applies up to it, and then evaluates the read,
//! unless it has a [lease](super::local_reads).
//!
//! A weak read ([`Consistency`]) is answered by any voter or read replica that has caught up once since it
//! started and, as the level requires, covers the session's position or is fresh enough ([`Freshness`]).
//! Freshness is the local time of the last read index request whose index has been applied. Otherwise the
//! read takes the strong path. Replicas request a read index on their own when the leader changes, and
//! periodically while weak reads arrive.
//!
//! Followers never expose writes that a failover can roll back, because they do not apply them. A primary
//! may; a replica that has applied any entry of the next term holds all of those writes that survived
//! ([`SessionPosition`]).
//!
//! A follower that has lagged for long does not hold reads but reroutes them to the leader.
//!
//! A follower reroutes a read that finds an expired key to the leader, which [makes sure](super::expiry) that
//! the key stays absent before it answers.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::outbox::{Outbox, Requester, Work};
use consort_cluster::model::consistency::{Consistency, SessionPosition};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Admin, Call, Reply};
use consort_data::events::NotificationFilter;
use consort_data::reply_memory::HeldReply;
use consort_data::{Answer, Counts, View, events};
use consort_raft::Raft;
use consort_resp::Value;
use consort_types::histogram::{Histogram, RecentHistogram};
use consort_types::{Now, PartitionId, Time, planted};

use super::split::check_slots;
use super::{Replica, context, retry_unknown};

/// How long reads wait for a follower to catch up before they are rerouted to the leader.
const MAX_CATCH_UP_WAIT: Duration = Duration::from_millis(100);
const CATCH_UP_RETRY: Duration = Duration::from_secs(1);

/// Tracks the latest local time as of which this replica's state includes all acknowledged writes.
#[derive(Debug, Default)]
struct Freshness {
    /// `None` if the replica has not caught up since it started.
    as_of: Option<Time>,
    /// Pending read index requests by ticket, with the request time and the applied index at that time.
    requested: BTreeMap<u64, (Time, u64)>,
    /// Read indexes not yet applied, with the request time and the applied index at that time.
    unapplied: VecDeque<(u64, Time, u64)>,
    /// Whether to request a read index for the benefit of future reads.
    wanted: bool,
    requested_at: Option<Time>,
    staleness: RecentHistogram,
}

/// How often staleness is sampled while this replica serves weak reads.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

impl Freshness {
    /// Whether the state is fresh enough for `level`. Also decides whether to refresh it for later reads.
    fn allows(
        &mut self,
        level: Consistency,
        covers_session: bool,
        is_leader: bool,
        options: &consort_raft::Options,
        now: Time,
    ) -> bool {
        let requested_at = self.requested_at;
        let requested_before = |age| requested_at.is_none_or(|requested_at| now.since(requested_at) >= age);
        self.wanted |= !is_leader && requested_before(SAMPLE_INTERVAL);
        // A state recovered from disk may be arbitrarily old.
        let Some(as_of) = self.as_of else { return false };
        match level {
            Consistency::Strong => false,
            Consistency::Eventual => true,
            Consistency::Session => covers_session,
            Consistency::Bounded(_) => {
                let max_age = level.max_staleness(options.clock_drift_ppm).unwrap_or_default();
                let age = now.since(as_of);
                // Refresh early, so that the next read need not wait.
                self.wanted |= age > max_age / 2 && requested_before(max_age / 2);
                (age <= max_age || planted!(options, Bug::BoundIgnored)) && covers_session
            }
        }
    }

    fn expect_index(&mut self, index: u64, requested_at: Time, applied_then: u64) {
        // A later request also covers earlier times.
        while self.unapplied.pop_back_if(|(later, ..)| *later > index).is_some() {}
        self.unapplied.push_back((index, requested_at, applied_then));
    }

    fn applied(&mut self, applied: u64, is_leader: bool, now: Time) {
        while let Some(&(index, requested_at, applied_then)) = self.unapplied.front()
            && index <= applied
        {
            let may_answer = !is_leader && self.as_of.is_some();
            self.as_of = self.as_of.max(Some(requested_at));
            self.unapplied.pop_front();
            if may_answer {
                // If the index was already applied, the state was not stale. Otherwise the elapsed time is an
                // upper bound.
                let stale = if index <= applied_then { Duration::ZERO } else { now.since(requested_at) };
                self.staleness.add(stale, now.0 / 1000);
            }
        }
    }
}

/// A request whose reply is not yet certain.
#[derive(Debug)]
pub(super) struct PendingRead {
    work: Work,
    min_index: u64,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    NeedsIndex,
    /// The read index is known; the read is evaluated once it is applied.
    Evaluate,
    /// A leader's read, evaluated at `min_index` with the time of its arrival.
    EvaluateAt {
        clock_ms: u64,
    },
    /// A leader's export, which runs once `min_index` is applied.
    Export,
    /// The reply holds once Raft confirms leadership in `term` and `min_index` is applied.
    Confirm {
        reply: HeldReply,
        term: u64,
    },
    /// The reply holds once `min_index` is applied.
    Wait {
        reply: HeldReply,
    },
}

impl PendingRead {
    /// A known reply that holds once the proposal at `index` is applied.
    pub fn for_proposal(work: Work, reply: Value, index: u64) -> PendingRead {
        PendingRead { work, min_index: index, stage: Stage::Wait { reply: reply.into() } }
    }

    pub fn for_export(work: Work, index: u64) -> PendingRead {
        PendingRead { work, min_index: index, stage: Stage::Export }
    }

    /// Whether this retries a write that was proposed or done, and so must never be reported as refused.
    fn is_retry(&self) -> bool {
        self.work.call.token().is_some()
    }

    /// Whether it waits only for entries that are already committed.
    fn survives_leadership(&self) -> bool {
        matches!(self.stage, Stage::Evaluate)
    }

    /// A leader's reply is invalid once its term has ended.
    fn is_outdated(&self, raft: &Raft) -> bool {
        matches!(self.stage, Stage::Confirm { term, .. } if !raft.is_leader() || term != raft.term())
    }

    /// Abandons the request, which may be the retry of a write that had an effect.
    fn abandon(self, partition: PartitionId, raft: &Raft, outbox: &mut Outbox) {
        // It stays weak, so that this follower can still answer it once it is cut off.
        if matches!(self.stage, Stage::NeedsIndex | Stage::Evaluate) && self.work.weak_level().is_some() {
            return outbox.redirected.push((
                partition,
                Work { keeps_order: true, ..self.work },
                raft.leader(),
            ));
        }
        match self.is_retry() {
            true => outbox.answers.push((self.work.requester, retry_unknown())),
            false => abandon_work(self.work, partition, raft, outbox),
        }
    }
}

/// Abandons a request whose reply was not confirmed before leadership was lost. It had no effect, but
/// later requests of its connection may have, so it is retried only if it is independent of them.
pub(super) fn abandon_work(work: Work, partition: PartitionId, raft: &Raft, outbox: &mut Outbox) {
    let is_sequenced = work.keeps_order || matches!(work.requester, Requester::Remote { .. });
    if is_sequenced && work.weak_level().is_none() {
        let refusal =
            Refusal::try_again("the leader changed before the answer was certain, nothing was done");
        outbox.answers.push((work.requester, Reply::Refused(refusal)));
    } else {
        // Earlier reads of the connection may have seen entries that this replica now drops.
        let work = match work.weak_level() {
            Some(_) => Work { keeps_order: true, ..work.into_strong() },
            None => work,
        };
        outbox.redirected.push((partition, work, raft.leader()));
    }
}

#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Reads since the last batch, which share one read index request.
    open: Vec<PendingRead>,
    /// By the ticket of their read index request.
    requested: BTreeMap<u64, Vec<PendingRead>>,
    /// By the index that must be applied first.
    unapplied: BTreeMap<u64, Vec<PendingRead>>,
    next_ticket: u64,
    freshness: Freshness,
    /// Weak reads since the last load sample.
    weak_count: u32,
    /// Replies that are not confirmed before these times.
    held: Vec<(Time, PendingRead)>,
    /// The time of the last entry that a read logged during a pause. Keys that had expired by then stay
    /// absent without another one.
    pub hidden_until_ms: u64,
}

impl Reads {
    /// Like [`Replica::confirm`], but not before `until`.
    pub fn hold(&mut self, work: Work, reply: Value, (term, min_index): (u64, u64), until: Time) {
        let stage = Stage::Confirm { reply: reply.into(), term };
        self.held.push((until, PendingRead { work, min_index, stage }));
    }

    pub fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    pub fn waiting(&self) -> impl Iterator<Item = &Work> {
        let lists = self.requested.values().chain(self.unapplied.values());
        let held = self.held.iter().map(|(_, waiting)| waiting);
        self.open.iter().chain(lists.flatten()).chain(held).map(|waiting| &waiting.work)
    }

    fn has_been_fresh(&self) -> bool {
        self.freshness.as_of.is_some()
    }

    /// Whether the state includes all writes that were acknowledged by `time`.
    pub fn is_fresher_than(&self, time: Time) -> bool {
        self.freshness.as_of > Some(time)
    }

    /// Called when acknowledged writes were rolled back.
    pub fn forget_freshness(&mut self) {
        self.freshness.as_of = None;
    }

    /// Lets only read indexes that are requested from now on make the state fresh.
    pub fn renew_freshness(&mut self) {
        self.forget_freshness();
        self.freshness.requested.clear();
        self.freshness.unapplied.clear();
        self.freshness.wanted = true;
    }

    /// Requests a read index from a new leader in advance: it may be unreachable when a read arrives, and its
    /// log may be shorter than the former leader reported.
    pub fn on_new_leader(&mut self) {
        self.freshness.wanted |= self.freshness.as_of.is_none() || !self.freshness.unapplied.is_empty();
    }

    pub fn refresh(&mut self) {
        self.freshness.wanted = true;
    }

    pub fn needs_refresh(&self) -> bool {
        self.freshness.wanted && self.requested.is_empty()
    }

    pub fn count_weak(&mut self, reads: u32) {
        self.weak_count = self.weak_count.saturating_add(reads);
    }

    pub fn staleness(&self) -> Option<Histogram> {
        self.freshness.staleness.snapshot()
    }

    fn lags(&self, raft: &Raft, now: Time) -> bool {
        let lacking_since = self.freshness.unapplied.front().map(|(_, requested_at, _)| *requested_at);
        !raft.is_leader()
            && lacking_since.is_some_and(|since| now >= since + MAX_CATCH_UP_WAIT + raft.round_trip() * 2)
    }

    /// When waiting reads are due to be rerouted or confirmed.
    pub fn wake_at(&self, raft: &Raft) -> Time {
        let has_waiting = || self.unapplied.values().flatten().any(PendingRead::survives_leadership);
        let reroute_at = match self.freshness.unapplied.front() {
            Some((_, requested_at, _)) if !raft.is_leader() && has_waiting() => {
                *requested_at + MAX_CATCH_UP_WAIT + raft.round_trip() * 2
            }
            _ => Time::NEVER,
        };
        self.held.iter().map(|(until, _)| *until).fold(reroute_at, Time::min)
    }

    pub fn wait_applied(&mut self, waiting: PendingRead) {
        self.unapplied.entry(waiting.min_index).or_default().push(waiting);
    }

    /// Requests a read index if reads are open or, with `may_refresh`, if freshness needs one.
    fn request_index(&mut self, raft: &mut Raft, may_refresh: bool, applied: u64, now: Time) {
        let wanted = may_refresh && std::mem::take(&mut self.freshness.wanted) && self.requested.is_empty();
        if self.open.is_empty() && !wanted {
            return;
        }
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.requested.insert(ticket, std::mem::take(&mut self.open));
        self.freshness.requested.insert(ticket, (now, applied));
        self.freshness.requested_at = Some(now);
        raft.read(ticket, now);
    }

    /// Takes the reads that the answer for `ticket` serves. That includes earlier requests, so reads proceed
    /// in arrival order. The state counts as fresh once `fresh_at` is applied.
    fn take_answered(
        &mut self,
        ticket: u64,
        fresh_at: Option<u64>,
        applied: u64,
        raft: &Raft,
        now: Time,
    ) -> Vec<PendingRead> {
        let request = self.freshness.requested.remove(&ticket);
        self.freshness.requested.retain(|earlier, _| *earlier > ticket);
        if let Some((index, (requested_at, applied_then))) = fresh_at.zip(request) {
            self.freshness.expect_index(index, requested_at, applied_then);
            self.freshness.applied(applied, raft.is_leader(), now);
        }
        let later = self.requested.split_off(&(ticket + 1));
        std::mem::replace(&mut self.requested, later).into_values().flatten().collect()
    }

    fn wait_for_index(&mut self, mut waiting: PendingRead, index: u64) {
        match waiting.stage {
            Stage::NeedsIndex => {
                // Read index replies may be reordered, but a session's read must not see less than earlier
                // ones.
                let before = self.unapplied.last_key_value().map_or(0, |(min_index, _)| *min_index);
                waiting.min_index =
                    if waiting.work.weak_level().is_some() { index.max(before) } else { index };
                waiting.stage = Stage::Evaluate;
            }
            Stage::Confirm { reply, .. } => waiting.stage = Stage::Wait { reply },
            _ => {}
        }
        self.wait_applied(waiting);
    }

    fn refuse(&mut self, ticket: u64, partition: PartitionId, raft: &Raft, outbox: &mut Outbox) {
        self.freshness.requested.remove(&ticket);
        let refused = self.requested.remove(&ticket).unwrap_or_default();
        self.reroute(|_| false, partition, raft, outbox);
        refused.into_iter().for_each(|waiting| waiting.abandon(partition, raft, outbox));
    }

    /// Reroutes the selected reads. Later reads of their connections must not see an older state, nor earlier
    /// ones a newer state, so all weak reads are rerouted with them in arrival order.
    fn reroute(
        &mut self,
        selected: impl Fn(&PendingRead) -> bool,
        partition: PartitionId,
        raft: &Raft,
        outbox: &mut Outbox,
    ) {
        let is_rerouted =
            |waiting: &mut PendingRead| waiting.work.weak_level().is_some() || selected(waiting);
        let lists = self.unapplied.values_mut().chain(self.requested.values_mut()).chain([&mut self.open]);
        for waiting in lists.flat_map(|reads| reads.extract_if(.., is_rerouted)) {
            waiting.abandon(partition, raft, outbox);
        }
        self.unapplied.retain(|_, reads| !reads.is_empty());
    }

    /// Waits for committed entries remain; waits for this leader's proposals might never end.
    pub fn step_down(&mut self, partition: PartitionId, raft: &Raft, outbox: &mut Outbox) {
        for reads in self.unapplied.values_mut() {
            for waiting in reads.extract_if(.., |waiting| !waiting.survives_leadership()) {
                waiting.abandon(partition, raft, outbox);
            }
        }
        self.unapplied.retain(|_, reads| !reads.is_empty());
    }

    /// Returns all requests for routing elsewhere, because this replica is being dropped.
    pub fn redirect_all(&mut self, partition: PartitionId, outbox: &mut Outbox) {
        let Reads { mut open, requested, unapplied, held, .. } = std::mem::take(self);
        open.extend(held.into_iter().map(|(_, waiting)| waiting));
        for waiting in
            open.into_iter().chain(requested.into_values().chain(unapplied.into_values()).flatten())
        {
            match waiting.is_retry() {
                true => outbox.answers.push((waiting.work.requester, retry_unknown())),
                false => outbox.redirected.push((partition, waiting.work, None)),
            }
        }
    }

    pub fn deadlines(&mut self) -> impl Iterator<Item = &mut Time> {
        let reads = self.unapplied.values_mut().chain(self.requested.values_mut()).flatten();
        reads.chain(&mut self.open).map(|waiting| &mut waiting.work.deadline)
    }

    pub fn keep_waiting(&mut self, now: Time, outbox: &mut Outbox) {
        let reads = self.unapplied.values_mut().flatten().map(|waiting| &mut waiting.work);
        for work in reads.filter(|work| work.weak_level().is_none()) {
            outbox.keep_waiting(work.requester, &mut work.deadline, now);
        }
    }

    /// Returns the earliest deadline of the remaining requests.
    pub fn time_out(&mut self, partition: PartitionId, now: Time, outbox: &mut Outbox) -> Option<Time> {
        for reads in self.unapplied.values_mut().chain(self.requested.values_mut()) {
            for waiting in reads.extract_if(.., |waiting| waiting.work.deadline <= now) {
                match waiting.is_retry() {
                    true => outbox.answers.push((waiting.work.requester, retry_unknown())),
                    false => outbox.timed_out.push((partition, waiting.work)),
                }
            }
        }
        self.unapplied.retain(|_, reads| !reads.is_empty());
        let reads = self.unapplied.values().chain(self.requested.values()).flatten();
        reads.map(|waiting| waiting.work.deadline).min()
    }
}

impl Replica {
    pub(super) fn read(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        // Only the leader tracks writes to watched keys, including pending ones.
        let watches = matches!(work.call, Call::Fingerprint { .. });
        let is_sequenced = work.keeps_order || watches || matches!(work.requester, Requester::Remote { .. });
        if let Some(level) = work.weak_level() {
            self.reads.count_weak(1);
            // A newer catalogue may have moved keys here.
            let knows_keys = work.keyspace_count <= outbox.locations.keyspaces_numbered;
            consort_types::reached!(
                "read.behind_waiting_read",
                is_sequenced && self.has_waiting(work.connection)
            );
            // A read must not overtake waiting requests of its session.
            if !(is_sequenced && self.has_waiting(work.connection))
                && knows_keys
                && self.is_fresh_enough(level, work.options.required_position().as_ref(), now)
            {
                return self.answer_weak_read(work, level, now, outbox);
            }
        }
        let keeps_order = is_sequenced && work.weak_level().is_none();
        if keeps_order && !self.gate.parked().is_empty() {
            return self.gate.park(work);
        }
        if keeps_order && !self.raft.is_leader() {
            return outbox.redirected.push((self.partition, work, self.raft.leader()));
        }
        // A waiting read of the same connection must not see a later state than this one.
        self.reroute_reads_if_lagging(now.time, outbox);
        let is_behind = self.raft.applies_late()
            || self.transfers.is_receiving()
            || self.reads.lags(&self.raft, now.time);
        if !self.raft.is_leader() && is_behind {
            return outbox.redirected.push((self.partition, work, self.raft.leader()));
        }
        // Such reads keep no order with writes, and look for intents instead of waiting for locks.
        if !self.raft.is_leader() || matches!(work.call, Call::Admin(Admin::UnchangedReads(_))) {
            return self.reads.open.push(PendingRead { work, min_index: 0, stage: Stage::NeedsIndex });
        }
        // A read that finds an expired key proposes its deletion, which must wait for a cut.
        let may_expire = || self.state.table().next_expiry_ms().is_some_and(|at| at <= self.clock_ms(now));
        if !self.is_serving() || (self.readers.holds_writes(now.time) && may_expire()) {
            return self.gate.park(work);
        }
        if self.transactions.has_locks()
            && let Err(detour) = self.check_locks(&work.call, now)
        {
            return self.divert(work, detour, now, outbox);
        }
        if let Call::Fingerprint { keys } = &work.call {
            self.watched.watch(context!(self), keys, self.proposals.pending());
        }
        let clock_ms = self.clock_ms(now);
        // Later requests must not see an earlier time, even if the clock goes back.
        self.state.observe(clock_ms, now.time);
        let mut min_index = self.raft.commit();
        if self.raft.visible_index() > min_index {
            min_index =
                min_index.max(self.unapplied.needed_by(context!(self), &work, self.raft.visible_index()));
        }
        // A client that has pushed an element must see that a blocked client took it.
        let has_pending_pop = self.blocked.has_pending_pop(self.state.applied());
        let follows_writes = keeps_order
            && (watches
                || !self.may_pass_stalled_writes(work.connection)
                || self.meets_renewal(&work.call, clock_ms, now));
        consort_types::reached!(
            "read.passed_stalled_write",
            keeps_order && !follows_writes && self.pending_position(&work.call) > self.state.applied()
        );
        if follows_writes || has_pending_pop || self.transactions.resolved_index > self.state.applied() {
            min_index = min_index.max(self.pending_position(&work.call));
        }
        if min_index <= self.state.applied() {
            self.evaluate_at(work, clock_ms, now, outbox);
        } else {
            self.reads.wait_applied(PendingRead { work, min_index, stage: Stage::EvaluateAt { clock_ms } });
        }
    }

    pub(super) fn reroute_reads_if_lagging(&mut self, now: Time, outbox: &mut Outbox) {
        if self.reads.lags(&self.raft, now) {
            self.reroute_waiting_reads(outbox);
        }
    }

    /// With too few members in sync, pending writes cannot commit until one returns. Once all of them have
    /// been answered as unknown, a read need not follow them.
    fn may_pass_stalled_writes(&self, connection: u64) -> bool {
        self.raft.may_acknowledge().is_err() && !self.proposals.is_awaited() && !self.has_waiting(connection)
    }

    pub fn has_waiting(&self, connection: u64) -> bool {
        self.gate.parked().iter().chain(self.reads.waiting()).any(|work| work.connection == connection)
    }

    pub fn has_weak_reads(&self) -> bool {
        self.reads.weak_count > 0
    }

    pub fn take_weak_reads(&mut self) -> u32 {
        std::mem::take(&mut self.reads.weak_count)
    }

    /// Repeats the request by which a follower learns that it has caught up, which may have timed out on a
    /// slow link. Without reads, the replica would stay incomplete. Returns true if the request is due.
    pub fn retry_catch_up(&mut self, now: Time) -> bool {
        let freshness = &mut self.reads.freshness;
        let is_due = freshness.as_of.is_none()
            && freshness.unapplied.is_empty()
            && freshness.requested_at.is_some_and(|at| now >= at + CATCH_UP_RETRY)
            && self.raft.leader().is_some_and(|leader| leader != self.options.node)
            && self.raft.is_in_sync();
        freshness.wanted |= is_due;
        is_due
    }

    pub fn has_been_fresh(&self) -> bool {
        self.is_serving() || self.reads.has_been_fresh()
    }

    pub(super) fn is_fresh_enough(
        &mut self,
        level: Consistency,
        position: Option<&SessionPosition>,
        now: Now,
    ) -> bool {
        let node = self.options.node;
        let is_member =
            self.raft.membership().voters.contains(&node) || self.reconfiguration.is_read_replica(node);
        if !self.state.is_exact() || !is_member {
            return false;
        }
        let covers_session = planted!(self.options.raft, Bug::SessionIgnored)
            || position.is_none_or(|position| {
                position.is_covered_by(self.state.applied_term(), self.state.applied())
            });
        let (freshness, options) = (&mut self.reads.freshness, &self.options.raft);
        freshness.allows(level, covers_session, self.raft.is_leader(), options, now.time)
            || (matches!(level, Consistency::Bounded(_)) && covers_session && self.is_current_by_clock(now))
    }

    /// Spares a leader's bounded reads the round that its strong reads take without a lease.
    fn is_current_by_clock(&self, now: Now) -> bool {
        !self.raft.has_lease(now.time)
            && self.raft.leads_by_clock(now.time)
            && self.is_serving()
            && self.raft.visible_index() <= self.state.applied()
    }

    fn answer_weak_read(&mut self, work: Work, level: Consistency, now: Now, outbox: &mut Outbox) {
        let answer = self.answer(&work.call, self.clock_ms(now), now);
        // Other replicas may still show a key that has expired by this clock, so a session could go back in
        // time.
        if level != Consistency::Eventual && (!answer.expired.is_empty() || self.meets_intent(&work.call)) {
            return self.read(work.into_strong(), now, outbox);
        }
        outbox.count(self.partition, answer.counts);
        outbox.answers.push((work.requester, Reply::Done(answer.reply)));
    }

    /// The index of the last pending proposal that affects what `call` reads.
    fn pending_position(&self, call: &Call) -> u64 {
        if self.proposals.pending().is_empty() {
            return 0;
        }
        let position = match call {
            Call::Command { command, arguments, .. } => {
                match consort_data::route::keys_read(command, arguments) {
                    Some(keys) => keys
                        .iter()
                        .filter_map(|&key| self.proposals.pending().position_of(&arguments[key]))
                        .max(),
                    // The command reads the whole partition.
                    None => self.proposals.last_index(),
                }
            }
            Call::Fingerprint { keys } => {
                keys.iter().filter_map(|key| self.proposals.pending().position_of(key)).max()
            }
            Call::Transaction { .. } | Call::Admin(_) => None,
        };
        position.unwrap_or(0)
    }

    /// Sends `reply` once this node's leadership is confirmed and `min_index` is applied.
    pub(super) fn confirm(
        &mut self,
        work: Work,
        reply: Value,
        min_index: u64,
        now: Now,
        outbox: &mut Outbox,
    ) {
        if !self.raft.has_lease(now.time) {
            let stage = Stage::Confirm { reply: reply.into(), term: self.raft.term() };
            return self.reads.open.push(PendingRead { work, min_index, stage });
        }
        // Under the lease, no other node can have acknowledged anything.
        if self.is_serving() && self.raft.visible_index() <= self.state.last_effect() {
            self.reads.freshness.as_of = self.reads.freshness.as_of.max(Some(now.time));
        }
        if min_index <= self.state.applied() {
            outbox.answers.push((work.requester, Reply::Done(reply)));
        } else {
            self.reads.wait_applied(PendingRead {
                work,
                min_index,
                stage: Stage::Wait { reply: reply.into() },
            });
        }
    }

    fn awaits_snapshot(&self) -> bool {
        !self.raft.is_leader() && self.transfers.is_receiving()
    }

    pub(super) fn request_read_index(&mut self, now: Now, outbox: &mut Outbox) {
        for (_, waiting) in self.reads.held.extract_if(.., |(until, _)| *until <= now.time) {
            self.gate.note_deadline(waiting.work.deadline, now.time);
            self.reads.open.push(waiting);
        }
        for waiting in std::mem::take(&mut self.reads.open) {
            match waiting.is_outdated(&self.raft) {
                true => waiting.abandon(self.partition, &self.raft, outbox),
                false => self.reads.open.push(waiting),
            }
        }
        let may_refresh = !self.awaits_snapshot();
        self.reads.request_index(&mut self.raft, may_refresh, self.state.applied(), now.time);
    }

    /// `index` is `None` if the request was refused.
    pub(super) fn on_read_index(
        &mut self,
        ticket: u64,
        index: Option<u64>,
        now: Now,
        outbox: &mut Outbox,
    ) -> bool {
        // Reads do not wait for an incoming snapshot.
        let awaits_snapshot = self.awaits_snapshot();
        // Request again after the snapshot is installed, since no read may come to trigger it.
        self.reads.freshness.wanted |= awaits_snapshot && !self.reads.has_been_fresh();
        match index.filter(|_| !awaits_snapshot) {
            Some(index) => {
                // The index proves nothing about a state that may have diverged from the leader's.
                let follows =
                    self.raft.is_in_sync() || self.reconfiguration.is_read_replica(self.options.node);
                let index = index.max(self.state.exact_at());
                for waiting in self.reads.take_answered(
                    ticket,
                    follows.then_some(index),
                    self.state.applied(),
                    &self.raft,
                    now.time,
                ) {
                    match waiting.is_outdated(&self.raft) {
                        true => waiting.abandon(self.partition, &self.raft, outbox),
                        false if waiting.work.weak_level().is_none() && self.has_received(index) => {
                            let needed = self.unapplied.needed_by(context!(self), &waiting.work, index);
                            self.reads.wait_for_index(waiting, needed);
                        }
                        false => self.reads.wait_for_index(waiting, index),
                    }
                }
            }
            None => self.reads.refuse(ticket, self.partition, &self.raft, outbox),
        }
        self.wake_applied(now, outbox)
    }

    /// Reroutes the reads that wait for entries, for example because a slow snapshot is replacing those.
    pub(super) fn reroute_waiting_reads(&mut self, outbox: &mut Outbox) {
        self.reads.reroute(PendingRead::survives_leadership, self.partition, &self.raft, outbox);
    }

    #[inline]
    pub(super) fn wake_applied(&mut self, now: Now, outbox: &mut Outbox) -> bool {
        // This runs for every applied entry, and usually no read is waiting.
        let is_waiting = !self.reads.unapplied.is_empty() || !self.reads.freshness.unapplied.is_empty();
        is_waiting && self.wake_waiting(now, outbox)
    }

    fn wake_waiting(&mut self, now: Now, outbox: &mut Outbox) -> bool {
        let mut more = false;
        // An installed snapshot must not be read until it is exact, whatever index a read was waiting for.
        if !self.state.is_exact() {
            return more;
        }
        self.reads.freshness.applied(self.state.applied(), self.raft.is_leader(), now.time);
        while let Some(entry) = self.reads.unapplied.first_entry() {
            if *entry.key() > self.state.applied() {
                break;
            }
            for waiting in entry.remove() {
                more |= self.resume(waiting, now, outbox);
            }
        }
        more
    }

    fn resume(&mut self, waiting: PendingRead, now: Now, outbox: &mut Outbox) -> bool {
        let is_retry = waiting.is_retry();
        match waiting.stage {
            Stage::Evaluate => {
                self.evaluate(waiting.work, now, outbox);
                true
            }
            Stage::EvaluateAt { clock_ms } => {
                self.evaluate_at(waiting.work, clock_ms, now, outbox);
                true
            }
            Stage::Export => {
                self.on_export(waiting.work, now, outbox);
                true
            }
            Stage::Wait { reply } if is_retry => {
                self.answer_retry(waiting.work, reply.release(), outbox);
                false
            }
            Stage::Wait { reply } => {
                outbox.answers.push((waiting.work.requester, Reply::Done(reply.release())));
                false
            }
            Stage::NeedsIndex | Stage::Confirm { .. } => {
                unreachable!("these stages wait for Raft, not for an index")
            }
        }
    }

    /// Evaluates a read whose read index has been applied.
    pub(super) fn evaluate(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        let check_split = |()| self.splits.admit(&work, self.state.split(), &self.options, outbox);
        if let Err(detour) = self.check_seal(&work, outbox).and_then(check_split) {
            return self.divert(work, detour, now, outbox);
        }
        if let Call::Admin(Admin::UnchangedReads(reads)) = &work.call {
            let report = self.read_unchanged(&work, reads, now, outbox);
            return outbox.answers.push((work.requester, Reply::Done(report)));
        }
        let answer = self.answer(&work.call, self.clock_ms(now), now);
        if answer.expired.is_empty() && !self.meets_intent(&work.call) {
            self.notify_key_misses(&work.call, self.clock_ms(now), outbox);
            outbox.count(self.partition, answer.counts);
            return outbox.answers.push((work.requester, Reply::Done(answer.reply)));
        }
        // Only the leader may decide that a key has expired, or wait for a resolution.
        self.read(Work { keeps_order: true, ..work.into_strong() }, now, outbox);
    }

    fn notify_key_misses(&self, call: &Call, clock_ms: u64, outbox: &mut Outbox) {
        if !self.options.notification_filter.filter().has(NotificationFilter::MISSED) {
            return;
        }
        let Call::Command { command, arguments, .. } = call else { return };
        let missed = events::missed(command, arguments, &View::new(self.state.table(), None, clock_ms));
        if !missed.is_empty() {
            outbox.event(Event::KeyspaceEvents(missed));
        }
    }

    fn evaluate_at(&mut self, work: Work, clock_ms: u64, now: Now, outbox: &mut Outbox) {
        // A split that is only proposed came after the read, and so may later writes of its connection.
        if work.partition_count < self.state.split().partition_count
            && let Err(detour) = check_slots(&work, self.state.split(), None, &self.options, outbox)
        {
            return self.divert(work, detour, now, outbox);
        }
        consort_types::reached!("read.before_proposed_split", work.keeps_order && self.splits.logs_time(0));
        self.notify_key_misses(&work.call, clock_ms, outbox);
        let answer = self.answer(&work.call, clock_ms, now);
        if answer.expired.is_empty() {
            outbox.count(self.partition, answer.counts);
            return self.confirm(work, answer.reply, 0, now, outbox);
        }
        self.answer_with_expired(work, answer, clock_ms, now, outbox);
    }

    pub(super) fn answer(&mut self, call: &Call, clock_ms: u64, now: Now) -> Answer {
        if self.state.table().is_accounted() {
            self.record_commands(call.commands(), now);
        }
        let seed = self.next_seed();
        let mut view = View::new(self.state.table(), None, clock_ms);
        view.ahead_ms = self.state.clock().ahead_ms(now);
        view.hidden = self.keyspace_move.hidden.as_ref();
        match call {
            Call::Command { command, arguments, .. } => consort_data::answer(command, arguments, &view, seed),
            Call::Fingerprint { keys } => {
                let mark = self.watched.mark(context!(self));
                let fingerprints =
                    keys.iter().map(|key| consort_data::watch::begin(key, mark, &view).to_le_bytes());
                let fingerprints = fingerprints
                    .map(|fingerprint| Value::Bulk(Bytes::copy_from_slice(&fingerprint)))
                    .collect();
                Answer { reply: Value::Array(fingerprints), expired: Vec::new(), counts: Counts::default() }
            }
            Call::Transaction { .. } | Call::Admin(_) => {
                unreachable!("not a read")
            }
        }
    }
}
