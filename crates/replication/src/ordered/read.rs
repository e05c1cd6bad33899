//! Reads. Any replica answers from its applied state, once that state is known to include everything
//! committed when the read arrived (Ongaro's thesis, section 6.4: read index, and leases to save the round
//! trip).
//!
//! On the leader, a read is evaluated at its position in the request order: after its connection's earlier
//! writes and before later ones. The reply is released once it is certain that this node led when the read
//! arrived. A follower requests a read index, applies up to it, and then evaluates the read.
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
//! An expired key counts as absent only once its deletion is committed. A read that finds one on the leader
//! proposes the deletion and is answered when it commits; a follower reroutes the read to the leader.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use consort_core::histogram::{Histogram, RecentHistogram};
use consort_core::{Now, Time, planted};
use consort_data::events::NotificationFilter;
use consort_data::{Answer, Prepared, View, events};
use consort_resp::Value;

use super::Replica;
use crate::contract::event::Event;
use crate::contract::outbox::{Outbox, Requester, Work};
use crate::model::consistency::{Consistency, SessionPosition};
use crate::model::request::{Call, Reply};

/// How long reads wait for a follower to catch up before they are rerouted to the leader.
const MAX_CATCH_UP_WAIT: Duration = Duration::from_millis(100);

/// Tracks the latest local time as of which this replica's state includes all acknowledged writes.
#[derive(Debug, Default)]
pub(super) struct Freshness {
    /// `None` if the replica has not caught up since it started.
    as_of: Option<Time>,
    /// Pending read index requests by ticket, with the request time and the applied index at that time.
    requested: BTreeMap<u64, (Time, u64)>,
    /// Read indexes not yet applied, with the request time and the applied index at that time.
    unapplied: VecDeque<(u64, Time, u64)>,
    /// Whether to request a read index for the benefit of future reads.
    wanted: bool,
    /// The time of the last read index request.
    requested_at: Option<Time>,
    /// Recent delays between requesting a read index and having applied it.
    staleness: RecentHistogram,
}

/// How often staleness is sampled while this replica serves weak reads.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

impl Freshness {
    /// Called when acknowledged writes were rolled back.
    pub fn forget(&mut self) {
        self.as_of = None;
    }

    /// Requests a read index from a new leader in advance: it may be unreachable when a read arrives, and its
    /// log may be shorter than the former leader reported.
    pub fn on_new_leader(&mut self) {
        self.wanted |= self.as_of.is_none() || !self.unapplied.is_empty();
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
pub(crate) struct PendingRead {
    pub work: Work,
    /// The index that must be applied first.
    min_index: u64,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// A follower's read that needs a read index.
    NeedsIndex,
    /// The read index is known; the read is evaluated once it is applied.
    Evaluate,
    /// A leader's read, evaluated at `min_index` with the time of its arrival.
    EvaluateAt { clock_ms: u64 },
    /// The reply holds once Raft confirms leadership in `term` and `min_index` is applied.
    Confirm { reply: Value, term: u64 },
    /// The reply holds once `min_index` is applied.
    Wait { reply: Value },
}

impl PendingRead {
    /// A known reply that holds once the proposal at `index` is applied.
    pub fn for_proposal(work: Work, reply: Value, index: u64) -> PendingRead {
        PendingRead { work, min_index: index, stage: Stage::Wait { reply } }
    }

    /// Whether this retries a write that was proposed or done, and so must never be reported as refused.
    pub fn is_retry(&self) -> bool {
        matches!(&self.work.call, Call::Command { token: Some(_), .. })
    }

    /// Whether it waits only for entries that are already committed.
    pub fn survives_leadership(&self) -> bool {
        matches!(self.stage, Stage::Evaluate)
    }
}

impl Replica {
    /// Handles a read.
    pub(super) fn read(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        // Only the leader tracks writes to watched keys, including pending ones.
        let watches = matches!(work.call, Call::Fingerprint { .. });
        let is_sequenced = work.ordered || watches || matches!(work.requester, Requester::Remote { .. });
        if let Some(level) = work.weak_level() {
            self.weak_reads = self.weak_reads.saturating_add(1);
            // A read must not overtake waiting requests of its session.
            if !(is_sequenced && self.has_waiting(work.connection))
                && self.is_fresh_enough(level, work.options.position.as_ref(), now)
            {
                return self.answer_weak_read(work, level, now, outbox);
            }
        }
        let ordered = is_sequenced && work.weak_level().is_none();
        if ordered && !self.parked.is_empty() {
            return self.parked.push(work);
        }
        if ordered && !self.raft.is_leader() {
            return outbox.redirected.push((self.partition, work, self.raft.leader()));
        }
        // A waiting read of the same connection must not see a later state than this one.
        self.reroute_reads_if_lagging(now.time, outbox);
        let is_behind = self.raft.applies_late() || self.incoming.is_some() || self.lags(now.time);
        if !self.raft.is_leader() && is_behind {
            return outbox.redirected.push((self.partition, work, self.raft.leader()));
        }
        if !self.raft.is_leader() {
            return self.open_reads.push(PendingRead { work, min_index: 0, stage: Stage::NeedsIndex });
        }
        if !self.is_serving() {
            return self.parked.push(work);
        }
        if let Call::Fingerprint { keys } = &work.call {
            self.watched.watch(keys);
        }
        let clock_ms = self.clock_ms(now);
        // Later requests must not see an earlier time, even if the clock goes back.
        self.clock.observe(clock_ms, now.time);
        let mut min_index = self.raft.commit();
        if ordered {
            min_index = min_index.max(self.pending_position(&work.call));
        }
        if min_index <= self.applied {
            self.evaluate_at(work, clock_ms, now, outbox);
        } else {
            self.wait_applied(PendingRead { work, min_index, stage: Stage::EvaluateAt { clock_ms } });
        }
    }

    /// Whether this follower has failed to reach a read index for too long.
    fn lags(&self, now: Time) -> bool {
        let lacking_since = self.freshness.unapplied.front().map(|(_, requested_at, _)| *requested_at);
        !self.raft.is_leader() && lacking_since.is_some_and(|since| now >= since + MAX_CATCH_UP_WAIT)
    }

    /// Reroutes waiting reads to the leader if this follower lags.
    pub(super) fn reroute_reads_if_lagging(&mut self, now: Time, outbox: &mut Outbox) {
        if self.lags(now) {
            self.reroute_waiting_reads(outbox);
        }
    }

    /// When waiting reads are due to be rerouted.
    pub(super) fn reads_wake_at(&self) -> Time {
        let has_waiting = || self.apply_waits.values().flatten().any(PendingRead::survives_leadership);
        match self.freshness.unapplied.front() {
            Some((_, requested_at, _)) if !self.raft.is_leader() && has_waiting() => {
                *requested_at + MAX_CATCH_UP_WAIT
            }
            _ => Time::NEVER,
        }
    }

    /// Whether any request of that connection is waiting here.
    fn has_waiting(&self, connection: u64) -> bool {
        let asked = self.requested_reads.values().flatten();
        let waiting = self.open_reads.iter().chain(asked).chain(self.apply_waits.values().flatten());
        self.parked
            .iter()
            .chain(waiting.map(|waiting| &waiting.work))
            .any(|work| work.connection == connection)
    }

    /// The recent staleness of this replica's weak reads, if it serves any.
    pub(super) fn staleness(&self) -> Option<Histogram> {
        self.freshness.staleness.snapshot()
    }

    /// Whether weak reads have arrived since the last load sample.
    pub fn has_weak_reads(&self) -> bool {
        self.weak_reads > 0
    }

    /// Returns and resets the count of weak reads.
    pub fn take_weak_reads(&mut self) -> u32 {
        std::mem::take(&mut self.weak_reads)
    }

    /// Whether this read replica has caught up, as far as it can tell.
    pub fn is_caught_up(&self) -> bool {
        let (node, membership) = (self.options.node, self.raft.membership());
        membership.contains(node)
            && self.raft.leader().is_some()
            && self.raft.membership_index() <= self.applied
            && self.applied >= self.exact_at.max(self.raft.commit())
    }

    /// Whether this replica has been up to date at some point since it started.
    pub fn has_been_fresh(&self) -> bool {
        self.is_serving() || self.freshness.as_of.is_some()
    }

    /// Whether a read at `level` may be answered from the current state.
    fn is_fresh_enough(&mut self, level: Consistency, position: Option<&SessionPosition>, now: Now) -> bool {
        let node = self.options.node;
        let is_member = self.raft.membership().voters.contains(&node) || self.read_replicas.contains(&node);
        if self.applied < self.exact_at || !is_member {
            return false;
        }
        let ignores_session = planted!(self.options.raft, consort_raft::Bug::SeenIgnored);
        let covers_session = ignores_session
            || position.is_none_or(|position| position.is_covered_by(self.applied_term, self.applied));
        let requested_at = self.freshness.requested_at;
        let requested_before =
            |age| requested_at.is_none_or(|requested_at| now.time.since(requested_at) >= age);
        self.freshness.wanted |= !self.raft.is_leader() && requested_before(SAMPLE_INTERVAL);
        // A state recovered from disk may be arbitrarily old.
        let Some(as_of) = self.freshness.as_of else { return false };
        match level {
            Consistency::Strong => false,
            Consistency::Eventual => true,
            Consistency::Session => covers_session,
            Consistency::Bounded(_) if !self.options.raft.reads_trust_clock() => false,
            Consistency::Bounded(_) => {
                let max_age = level.max_staleness(self.options.raft.clock_drift_ppm).unwrap_or_default();
                let age = now.time.since(as_of);
                // Refresh early, so that the next read need not wait.
                self.freshness.wanted |= age > max_age / 2 && requested_before(max_age / 2);
                let age = if planted!(self.options.raft, consort_raft::Bug::BoundIgnored) {
                    Duration::ZERO
                } else {
                    age
                };
                age <= max_age && covers_session
            }
        }
    }

    /// Answers a weak read from the current state.
    fn answer_weak_read(&mut self, work: Work, level: Consistency, now: Now, outbox: &mut Outbox) {
        let answer = self.answer(&work.call, self.clock_ms(now), now);
        // Other replicas may still show a key that has expired by this clock, so a session could go back in
        // time.
        if !answer.expired.is_empty() && level != Consistency::Eventual {
            return self.read(work.into_strong(), now, outbox);
        }
        outbox.answers.push((work.requester, Reply::Done(answer.reply)));
    }

    pub(super) fn wait_applied(&mut self, waiting: PendingRead) {
        self.apply_waits.entry(waiting.min_index).or_default().push(waiting);
    }

    /// The index of the last pending proposal that affects what `call` reads.
    fn pending_position(&self, call: &Call) -> u64 {
        if self.pending.is_empty() {
            return 0;
        }
        let position = match call {
            Call::Command { command, arguments, .. } => {
                match consort_data::route::keys_read(command, arguments) {
                    Some(keys) => {
                        keys.iter().filter_map(|&key| self.pending.position_of(&arguments[key])).max()
                    }
                    // The command reads the whole partition.
                    None => self.proposals.back().map(|proposal| proposal.index),
                }
            }
            Call::Fingerprint { keys } => keys.iter().filter_map(|key| self.pending.position_of(key)).max(),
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
            let stage = Stage::Confirm { reply, term: self.raft.term() };
            return self.open_reads.push(PendingRead { work, min_index, stage });
        }
        // Under the lease, no other node can have acknowledged anything.
        if self.is_serving() && self.raft.commit() <= self.applied.max(self.exact_at) {
            self.freshness.as_of = self.freshness.as_of.max(Some(now.time));
        }
        if min_index <= self.applied {
            outbox.answers.push((work.requester, Reply::Done(reply)));
        } else {
            self.wait_applied(PendingRead { work, min_index, stage: Stage::Wait { reply } });
        }
    }

    /// Whether a snapshot is being received to replace this state.
    fn awaits_snapshot(&self) -> bool {
        !self.raft.is_leader() && self.incoming.is_some()
    }

    /// Issues one read index request for all reads since the last batch.
    pub(super) fn request_read_index(&mut self, now: Now, outbox: &mut Outbox) {
        for waiting in std::mem::take(&mut self.open_reads) {
            self.keep_if_leading(waiting, outbox, |replica, waiting| replica.open_reads.push(waiting));
        }
        let wanted = !self.awaits_snapshot()
            && std::mem::take(&mut self.freshness.wanted)
            && self.requested_reads.is_empty();
        if self.open_reads.is_empty() && !wanted {
            return;
        }
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.requested_reads.insert(ticket, std::mem::take(&mut self.open_reads));
        self.freshness.requested.insert(ticket, (now.time, self.applied));
        self.freshness.requested_at = Some(now.time);
        self.raft.read(ticket, now.time);
    }

    /// A leader's reply is invalid once its term has ended.
    fn keep_if_leading(
        &mut self,
        waiting: PendingRead,
        outbox: &mut Outbox,
        keep: impl FnOnce(&mut Self, PendingRead),
    ) {
        match waiting.stage {
            Stage::Confirm { term, .. } if !self.raft.is_leader() || term != self.raft.term() => {
                self.abandon_pending(waiting, outbox);
            }
            _ => keep(self, waiting),
        }
    }

    /// Abandons a waiting request, which may be the retry of a write that had an effect.
    pub(super) fn abandon_pending(&mut self, waiting: PendingRead, outbox: &mut Outbox) {
        match waiting.is_retry() {
            true => outbox.answers.push((waiting.work.requester, super::retry_unknown())),
            false => self.abandon_work(waiting.work, outbox),
        }
    }

    /// Abandons a request whose reply was not confirmed before leadership was lost. It had no effect, but
    /// later requests of its connection may have, so it is retried only if it is independent of them.
    pub(super) fn abandon_work(&mut self, work: Work, outbox: &mut Outbox) {
        let is_sequenced = work.ordered || matches!(work.requester, Requester::Remote { .. });
        if is_sequenced && work.weak_level().is_none() {
            let text = "TRYAGAIN the leader changed before the answer was certain, nothing was done";
            outbox.answers.push((work.requester, Reply::Refused(text.into())));
        } else {
            // Earlier reads of the connection may have seen entries that this replica now drops.
            let work = match work.weak_level() {
                Some(_) => Work { ordered: true, ..work.into_strong() },
                None => work,
            };
            outbox.redirected.push((self.partition, work, self.raft.leader()));
        }
    }

    /// Handles Raft's answer for `ticket`: the read index, or `None` if it was refused.
    pub(super) fn on_read_index(
        &mut self,
        ticket: u64,
        index: Option<u64>,
        now: Now,
        outbox: &mut Outbox,
    ) -> bool {
        // Reads do not wait for an incoming snapshot.
        let index = index.filter(|_| !self.awaits_snapshot());
        // Request again after the snapshot is installed, since no read may come to trigger it.
        self.freshness.wanted |= self.awaits_snapshot() && self.freshness.as_of.is_none();
        let requested_at = self.freshness.requested.remove(&ticket);
        let later = self.requested_reads.split_off(&(ticket + 1));
        let has_waiting = match index {
            // A later read index also serves earlier requests, so reads proceed in arrival order.
            Some(index) => {
                self.freshness.requested.retain(|earlier, _| *earlier > ticket);
                // The index proves nothing about a state that may have diverged from the leader's.
                let follows = self.raft.is_in_sync() || self.read_replicas.contains(&self.options.node);
                if let Some((requested_at, applied_then)) = requested_at.filter(|_| follows) {
                    self.freshness.expect_index(index.max(self.exact_at), requested_at, applied_then);
                    self.freshness.applied(self.applied, self.raft.is_leader(), now.time);
                }
                std::mem::replace(&mut self.requested_reads, later).into_values().flatten().collect()
            }
            None => {
                let has_waiting = self.requested_reads.remove(&ticket).unwrap_or_default();
                self.requested_reads.extend(later);
                has_waiting
            }
        };
        if index.is_none() {
            self.reroute_reads(|_| false, outbox);
        }
        let mut more = false;
        for waiting in has_waiting {
            let Some(index) = index else {
                self.abandon_pending(waiting, outbox);
                continue;
            };
            self.keep_if_leading(waiting, outbox, |replica, mut waiting| {
                match waiting.stage {
                    Stage::NeedsIndex => {
                        // Read index replies may be reordered, but a session's read must not see less than
                        // earlier ones.
                        let before =
                            replica.apply_waits.last_key_value().map_or(0, |(min_index, _)| *min_index);
                        let before = if waiting.work.weak_level().is_some() { before } else { 0 };
                        waiting.min_index = index.max(replica.exact_at).max(before);
                        waiting.stage = Stage::Evaluate;
                    }
                    Stage::Confirm { reply, .. } => waiting.stage = Stage::Wait { reply },
                    _ => {}
                }
                replica.wait_applied(waiting);
            });
        }
        more |= self.wake_applied(now, outbox);
        more
    }

    /// Reroutes the selected reads. Later reads of their connections must not see an older state, nor earlier
    /// ones a newer state, so all weak reads are rerouted with them in arrival order.
    fn reroute_reads(&mut self, selected: impl Fn(&PendingRead) -> bool, outbox: &mut Outbox) {
        let is_rerouted =
            |waiting: &mut PendingRead| waiting.work.weak_level().is_some() || selected(waiting);
        let lists = self.apply_waits.values_mut().chain(self.requested_reads.values_mut());
        let lists = lists.chain(std::iter::once(&mut self.open_reads));
        let rerouted: Vec<PendingRead> = lists.flat_map(|reads| reads.extract_if(.., is_rerouted)).collect();
        self.apply_waits.retain(|_, reads| !reads.is_empty());
        for waiting in rerouted {
            self.abandon_work(waiting.work, outbox);
        }
    }

    /// Reroutes the reads that wait for entries, for example because a slow snapshot is replacing those.
    pub(super) fn reroute_waiting_reads(&mut self, outbox: &mut Outbox) {
        self.reroute_reads(PendingRead::survives_leadership, outbox);
    }

    /// Resumes the requests whose index is now applied.
    pub(super) fn wake_applied(&mut self, now: Now, outbox: &mut Outbox) -> bool {
        let mut more = false;
        // An installed snapshot must not be read until it is exact, whatever index a read was waiting for.
        if self.applied < self.exact_at {
            return more;
        }
        self.freshness.applied(self.applied, self.raft.is_leader(), now.time);
        while let Some(entry) = self.apply_waits.first_entry() {
            if *entry.key() > self.applied {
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
            Stage::Wait { reply } if is_retry => {
                self.answer_retry(waiting.work, reply, outbox);
                false
            }
            Stage::Wait { reply } => {
                outbox.answers.push((waiting.work.requester, Reply::Done(reply)));
                false
            }
            Stage::NeedsIndex | Stage::Confirm { .. } => {
                unreachable!("these stages wait for Raft, not for an index")
            }
        }
    }

    /// Evaluates a read whose read index has been applied.
    fn evaluate(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        let Some(work) = self.check_ownership(work, outbox) else { return };
        let answer = self.answer(&work.call, self.clock_ms(now), now);
        if answer.expired.is_empty() {
            self.notify_key_misses(&work.call, self.clock_ms(now), outbox);
            return outbox.answers.push((work.requester, Reply::Done(answer.reply)));
        }
        // Only the leader may decide that a key has expired.
        self.read(Work { ordered: true, ..work.into_strong() }, now, outbox);
    }

    /// Emits key-miss notifications, if they are enabled.
    fn notify_key_misses(&self, call: &Call, clock_ms: u64, outbox: &mut Outbox) {
        if !self.options.notification_filter.filter().has(NotificationFilter::MISSED) {
            return;
        }
        let Call::Command { command, arguments, .. } = call else { return };
        let missed = events::missed(command, arguments, &View::new(&self.table, None, clock_ms));
        if !missed.is_empty() {
            outbox.event(Event::KeyspaceEvents(missed));
        }
    }

    /// Evaluates a read against the leader's current state.
    fn evaluate_at(&mut self, work: Work, clock_ms: u64, now: Now, outbox: &mut Outbox) {
        let Some(work) = self.check_ownership(work, outbox) else { return };
        self.notify_key_misses(&work.call, clock_ms, outbox);
        let answer = self.answer(&work.call, clock_ms, now);
        if answer.expired.is_empty() {
            return self.confirm(work, answer.reply, 0, now, outbox);
        }
        if !self.may_delete() {
            let before = self.time_before_expiry(answer.expired.iter().map(|key| &key[..]));
            let answer = self.answer(&work.call, before, now);
            return self.confirm(work, answer.reply, 0, now, outbox);
        }
        if !self.is_serving() {
            return self.abandon_work(work, outbox);
        }
        let pending = answer.expired.iter().filter_map(|key| self.pending.position_of(key)).max();
        let (decided, due): (Vec<_>, Vec<_>) =
            answer.expired.into_iter().partition(|key| self.pending.position_of(key).is_some());
        if !decided.is_empty() && !work.ordered {
            // Earlier writes may have been prepared before the key expired, so the read must be ordered after
            // them.
            return self.read(Work { ordered: true, ..work.into_strong() }, now, outbox);
        }
        // Writes that came after this read already treat the key as expired. Expired keys that none of them
        // covers are deleted now, after all of them.
        let reply = answer.reply;
        match (Answer { reply: Value::Null, expired: due }).expire() {
            Some(mutation) => {
                let events = self.expiry_events(&mutation);
                let prepared = Prepared { reply, mutation: Some(mutation), events };
                self.propose(work, prepared, None, clock_ms, now, outbox);
            }
            None => self.confirm(work, reply, pending.unwrap_or(0), now, outbox),
        }
    }

    /// The time just before the first of `keys` expired. A key exists until it is deleted, so this time is
    /// used when deletions are impossible.
    pub(super) fn time_before_expiry<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) -> u64 {
        let expiries = keys.filter_map(|key| self.table.get(key)?.expire_at_ms);
        expiries.min().unwrap_or_default().saturating_sub(1)
    }

    fn answer(&mut self, call: &Call, clock_ms: u64, now: Now) -> Answer {
        let seed = self.next_seed();
        let mut view = View::new(&self.table, None, clock_ms);
        view.ahead_ms = self.clock.ahead_ms(now);
        match call {
            Call::Command { command, arguments, .. } => consort_data::answer(command, arguments, &view, seed),
            Call::Fingerprint { keys } => {
                let fingerprint = |key: &Bytes| {
                    consort_data::fingerprint(key, &view) ^ self.watched.mark(key, self.applied)
                };
                let fingerprints = keys.iter().map(|key| fingerprint(key).to_le_bytes());
                let fingerprints = fingerprints
                    .map(|fingerprint| Value::Bulk(Bytes::copy_from_slice(&fingerprint)))
                    .collect();
                Answer { reply: Value::Array(fingerprints), expired: Vec::new() }
            }
            Call::Transaction { .. } | Call::Admin(_) => {
                unreachable!("not a read")
            }
        }
    }
}
