//! The leader's write path: prepare a write, propose it and track its reply.

use std::time::Duration;

use bytes::Bytes;
use consort_core::{Now, Time, Watch, planted};
use consort_data::events::KeyspaceEvent;
use consort_data::feed::Cause;
use consort_data::table::LARGE_VALUE_BYTES;
use consort_data::{Counts, Mutation, Prepared, Stamp, View};
use consort_raft::ProposeRefused;
use consort_raft::group::Acknowledgement;
use consort_resp::{ErrorCode, Value};

use super::acks::check_ack_level;
use super::feed::FeedRoom;
use super::proposals::Proposal;
use super::read::PendingRead;
use super::{Replica, TOKEN_BYTES};
use crate::bug::Bug;
use crate::contract::event::Event;
use crate::contract::outbox::{Outbox, Requester, Work, is_read_only};
use crate::contract::wire::call::{decode_value, encode_value};
use crate::model::consistency::SessionPosition;
use crate::model::cross_group::Verb;
use crate::model::memory::must_refuse;
use crate::model::payload::{LoggedReply, Payload, process_id};
use crate::model::placement::Placement;
use crate::model::refusal::{Refusal, Uncertainty};
use crate::model::request::{Call, Reply};
use crate::model::token::reply_for_retries;
use crate::model::version::Version;

const DISK_FULL: Refusal =
    Refusal::constant(ErrorCode::DiskFull, "the disk of the partition's leader is full, nothing was written");

/// How long in-sync members may lag before waiting writes are refused. Shorter than the request timeout, so
/// that clients get the reason.
const LAG_GRACE_PERIOD: Duration = Duration::from_secs(2);

const MAX_LOGGED_REPLY_BYTES: usize = 256 << 10;

impl Replica {
    pub(super) fn write(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        let is_deposed = matches!(&work.options.position, Some(SessionPosition::Log { term, .. }) if *term > self.raft.term());
        if is_deposed && self.raft.is_appointed() {
            // The session has seen a later primary.
            outbox.redirected.push((self.partition, work, None));
        } else if !self.parked.is_empty() {
            self.parked.push(work);
        } else if !self.raft.is_leader() || self.is_for_another_term(&work) {
            outbox.redirected.push((self.partition, work, self.raft.leader()));
        } else if !self.is_serving() || self.must_delay_writes(now) {
            self.parked.push(work);
        } else if let Some(work) = self.answer_known_token(work, now, outbox) {
            self.prepare_and_propose(work, now, outbox);
        }
    }

    /// The sender of such a request may already have retried it.
    fn is_for_another_term(&self, work: &Work) -> bool {
        work.options.term.is_some_and(|term| term.get() != self.raft.term())
            && matches!(work.requester, Requester::Remote { .. })
    }

    /// Answers a known token with its stored reply, or waits if its write is pending. Returns the request if
    /// it still has to run.
    fn answer_known_token(&mut self, work: Work, now: Now, outbox: &mut Outbox) -> Option<Work> {
        let Some(token) = work.call.token() else { return Some(work) };
        if token.is_empty() || token.len() > TOKEN_BYTES {
            let refusal =
                Refusal::generic(format!("an idempotency token must be 1 to {TOKEN_BYTES} bytes long"));
            outbox.answers.push((work.requester, Reply::Refused(refusal)));
            return None;
        }
        if let Err(refusal) = self.state.tokens().check_caller(token).and(self.proposals.check_caller(token))
        {
            outbox.answers.push((work.requester, Reply::Refused(refusal)));
            return None;
        }
        if let Some(reply) = self.state.tokens().reply(token) {
            match known_reply(reply) {
                // A new primary may have inherited the write with too few copies.
                Reply::Done(_) if self.raft.may_acknowledge().is_err() => {
                    let text =
                        "the write with this token is done, but has fewer copies than the keyspace requires";
                    outbox.answers.push((work.requester, Reply::Unknown(text.into())));
                }
                // Another node may be primary by now and lack the write.
                Reply::Done(reply) if self.raft.is_appointed() && work.options.ack_level.is_none() => {
                    self.confirm(work, reply, 0, now, outbox);
                }
                Reply::Done(reply) => self.answer_retry(work, reply, outbox),
                unknown => outbox.answers.push((work.requester, unknown)),
            }
            return None;
        }
        if let Some(proposal) = self.proposals.with_token(token) {
            self.reads.wait_applied(PendingRead::for_proposal(
                work,
                reply_for_retries(proposal.reply.value()),
                proposal.index,
            ));
            return None;
        }
        if work.call.earlier_token().is_some_and(|earlier| self.state.tokens().reply(earlier).is_none()) {
            outbox.answers.push((work.requester, Reply::Refused(Refusal::TokenEvicted)));
            return None;
        }
        Some(work)
    }

    /// Answers the retry of an applied write. The client may request more copies than exist, or than it did
    /// originally.
    pub(super) fn answer_retry(&mut self, work: Work, reply: Value, outbox: &mut Outbox) {
        let Some(ack_level) = work.options.ack_level else {
            return outbox.answers.push((work.requester, Reply::Done(reply)));
        };
        // A member that holds everything applied here also holds that write.
        let held = (self.state.applied(), self.state.applied_term());
        self.acks.answer_write(
            held,
            Some(ack_level),
            (work.requester, work.deadline),
            reply,
            &self.raft,
            outbox,
        );
        self.raft.request_sync();
    }

    /// Whether a write must wait for a cut, or until earlier ones are applied or held by the in-sync members.
    pub(super) fn must_delay_writes(&self, now: Now) -> bool {
        if self.readers.holds_writes(now.time) {
            return true;
        }
        let limit = || self.raft.group().map_or(u64::MAX, |group| group.policy.max_lag_bytes);
        let removed_bytes = self.proposals.pending().displaced_bytes();
        if removed_bytes > 0 && removed_bytes > limit() {
            return true;
        }
        let is_far_ahead = self.undo.is_full(&self.raft)
            || matches!(self.raft.may_acknowledge(), Err(ProposeRefused::Lagging { .. }));
        // A single large value or a flush can exceed the limit, so wait unless the members are stuck.
        is_far_ahead && self.raft.lag().since.is_none_or(|since| now.time < since + LAG_GRACE_PERIOD)
    }

    fn refusal(&self, ack_level: Option<Acknowledgement>) -> Option<Refusal> {
        if self.disk_full {
            return Some(DISK_FULL);
        }
        if self.undo.is_full(&self.raft) {
            let refusal = Refusal::new(
                ErrorCode::NoReplicas,
                "the replicas in sync are behind and do not catch up, and the undo log for a failover has \
                 reached its memory limit; nothing was written",
            );
            return Some(refusal);
        }
        check_ack_level(&self.raft, ack_level?)
    }

    fn prepare_and_propose(&mut self, mut work: Work, now: Now, outbox: &mut Outbox) {
        if self.transactions.has_locks() {
            let Some(unlocked) = self.check_locks(work, now) else { return };
            work = unlocked;
        }
        let read_only = is_read_only(&work.call);
        if let Some(refusal) = self.refusal(work.options.ack_level).filter(|_| !read_only) {
            return outbox.answers.push((work.requester, Reply::Refused(refusal)));
        }
        let oom = self.oom_refusal(outbox);
        if let Some(refusal) = &oom
            && (work.call.may_grow() || planted!(self.options.raft, Bug::DeletesRefused))
        {
            if planted!(self.options.raft, Bug::OomAfterProposing) {
                let stamp = self.stamp(now);
                let prepared = self.prepare(&work.call, &stamp, &outbox.locations, false, now);
                let work = Work { requester: Requester::Internal, ..work.clone() };
                self.propose(work, prepared, None, stamp.time_ms, now, outbox);
            }
            return self.delay_or_refuse(work, refusal.clone(), now.time, outbox);
        }
        let mut stamp = self.stamp(now);
        self.observe_script_keys(&work, outbox);
        let reported = oom.as_ref().and_then(|_| self.usage_for_scripts(&work.call, now.time, outbox));
        let mut prepared = self.prepare(&work.call, &stamp, &outbox.locations, reported.is_some(), now);
        if self.transactions.has_locks() || self.transactions.script.needs_other_groups.get() {
            let Some(unlocked) = self.check_computed_keys(work, now, outbox) else { return };
            work = unlocked;
        }
        if let Some(refusal) = oom.filter(|_| must_refuse(&prepared, reported)) {
            return self.delay_or_refuse(work, refusal, now.time, outbox);
        }
        if let Err(refusal) = self.reserve_padding(&work.call, &prepared, now.time, outbox) {
            return outbox.answers.push((work.requester, Reply::Refused(refusal)));
        }
        if let Some(deleted) = prepared.mutation.as_ref().filter(|_| read_only && !self.may_delete()) {
            // As in `evaluate_at`.
            let keys = deleted.operations().filter_map(Result::ok).filter_map(|operation| operation.key());
            stamp.time_ms = self.time_before_expiry(keys);
            prepared = self.prepare(&work.call, &stamp, &outbox.locations, reported.is_some(), now);
            let Some(unlocked) = self.check_computed_keys(work, now, outbox) else { return };
            work = unlocked;
        }
        let Some(work) = self.check_script_keys(work, now, outbox) else { return };
        self.check_loaded_keys(prepared.mutation.as_ref());
        let token = work.call.token().cloned();
        let growth = match self.admit(&work.call, &prepared, now, outbox) {
            Ok(growth) => growth,
            Err(refusal) => return outbox.answers.push((work.requester, Reply::Refused(refusal))),
        };
        if prepared.mutation.is_none() && token.is_none() {
            // Nothing changes, so nothing is logged, but the reply must be confirmed like a read.
            let min_index = if self.proposals.pending().is_empty() { 0 } else { self.raft.last_index() };
            outbox.count(self.partition, prepared.counts);
            self.wake_blocked(&work, None, now);
            return self.confirm(work, prepared.reply, min_index, now, outbox);
        }
        if !prepared.feed_entries.is_empty()
            && let Err(refusal) = self.add_feed_entries(
                &mut prepared,
                (!work.options.is_coalesced, FeedRoom::Checked),
                now,
                &outbox.locations,
            )
        {
            return outbox.answers.push((work.requester, Reply::Refused(refusal)));
        }
        let index = self.raft.last_index() + 1;
        if !growth.is_empty() {
            self.record_restores(index, &work.call);
        }
        self.propose(work, prepared, token, stamp.time_ms, now, outbox);
        if !growth.is_empty() && self.raft.last_index() >= index {
            self.record_growth(index, growth, outbox);
        }
    }

    #[inline]
    pub(super) fn write_view(&self, time_ms: u64, placement: &Placement, now: Now) -> View<'_> {
        let mut view = View::new(self.state.table(), Some(self.proposals.pending()), time_ms);
        (view.ahead_ms, view.transaction_records) =
            (self.state.clock().ahead_ms(now), self.transactions.record_keys());
        (view.hidden, view.feeds) = (self.keyspace_move.hidden.as_ref(), &self.feeds.captures);
        view.trim_step = self.options.trim_step.load(std::sync::atomic::Ordering::Relaxed);
        view.is_version_2 = placement.version >= Version::V2;
        view.is_version_4 = placement.version >= Version::V4;
        view.set_limits(self.options.max_payload_bytes, placement.version >= Version::V3);
        view
    }

    fn prepare(
        &self,
        call: &Call,
        stamp: &Stamp,
        placement: &Placement,
        is_full: bool,
        now: Now,
    ) -> Prepared {
        let locations = self.conservative_locations(placement);
        let mut view = self.write_view(stamp.time_ms, placement, now);
        (view.locator, view.is_out_of_memory) = (&locations, is_full);
        if view.is_version_2 {
            view.min_rename_bytes = self.min_rename_bytes();
        }
        match call {
            Call::Command { command, arguments, .. } => {
                consort_data::prepare(command, arguments, &view, stamp)
            }
            Call::Transaction { commands, .. } if call.token().is_some() => {
                let prepared = consort_data::prepare_transaction(&commands[1..], &[], &view, stamp);
                Prepared { reply: batch_reply(prepared.reply), ..prepared }
            }
            Call::Transaction { commands, watches } => {
                let is_unchanged = |watch: &Watch| {
                    let mark = self.watched.mark(&watch.key, u64::MAX);
                    consort_data::watch::is_unchanged(watch, mark, &view, stamp.time_ms)
                };
                match watches.iter().all(is_unchanged) {
                    true => consort_data::prepare_transaction(commands, &[], &view, stamp),
                    false => Prepared::reply_only(Value::NullArray),
                }
            }
            Call::Fingerprint { .. } | Call::Admin(_) => {
                unreachable!("not a write")
            }
        }
    }

    /// A logged rename restarts the copies of the table that are being sent, so meanwhile values that easily
    /// fit in an entry are copied.
    fn min_rename_bytes(&self) -> usize {
        match self.transfers.is_sending() || self.readers.is_copying() {
            true => self.options.max_payload_bytes / 2,
            false => LARGE_VALUE_BYTES,
        }
    }

    pub(super) fn next_seed(&mut self) -> u64 {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.seed ^ (self.seed >> 31)
    }

    pub(super) fn stamp(&mut self, now: Now) -> Stamp {
        let time_ms = self.clock_ms(now);
        let sequence = self.raft.last_index() + 1;
        Stamp {
            time_ms,
            logical: 0,
            origin: self.options.node.0,
            sequence,
            seed: self.next_seed(),
            notify: self.options.notification_filter.filter(),
        }
    }

    pub(super) fn propose(
        &mut self,
        work: Work,
        Prepared { reply, mutation, events, feed_entries, counts, .. }: Prepared,
        token: Option<Bytes>,
        time_ms: u64,
        now: Now,
        outbox: &mut Outbox,
    ) {
        let token_and_reply = token.clone().map(|token| (token, encode_value(&reply_for_retries(&reply))));
        let author = work.options.author;
        let payload = Payload {
            time_ms,
            author,
            reply: logged_reply(&work, &reply),
            token: token_and_reply,
            mutation,
            split_record: None,
            seal: None,
        };
        let (bytes, mutation) = self.proposals.encode(&payload);
        if bytes.len() > self.options.max_payload_bytes
            && let removal_bytes = mutation.as_ref().map_or(0, Mutation::removal_bytes)
            && let limit = self.options.entry_limit(removal_bytes, self.state.table().bytes())
            && bytes.len() > limit
            && !matches!(work.call.transaction_verb(), Some(Verb::Resolve { .. }))
        {
            let sizes =
                format!("{} bytes in the log, but the limit is {limit}, nothing was done", bytes.len());
            return outbox.answers.push((work.requester, Reply::Refused(Refusal::WriteTooLarge(sizes))));
        }
        // A primary's lost writes are listed and replayed by entry, so its coalesced `SET`s get one each.
        // That would separate them from their feed entries.
        let has_several_entries =
            work.options.is_coalesced && self.raft.is_appointed() && feed_entries.is_empty();
        let proposed = match has_several_entries {
            true => self.raft.propose_all(self.proposals.encode_each(&payload), now.time),
            false => self.raft.propose(bytes, now.time),
        };
        match proposed {
            Ok(index) => {
                if self.options.announce_applied {
                    self.announce_proposal(index, &work, outbox);
                }
                outbox.writers.push(work.connection);
                outbox.count(self.partition, Counts { writes: counts.writes * work.commands(), ..counts });
                if let Some(mutation) = &mutation {
                    self.record_proposed(index, mutation, time_ms);
                }
                self.wake_blocked(&work, mutation.as_ref().map(|mutation| (index, mutation)), now);
                if let Some(token) = token {
                    self.proposals.record_token(token, index);
                }
                // Later entries must not be prepared with an earlier time than this one.
                self.state.observe(time_ms, now.time);
                let (requester, deadline, ack_level) =
                    (Some(work.requester), work.deadline, work.options.ack_level);
                if ack_level.is_some() {
                    self.raft.request_sync();
                }
                self.proposals.push(Proposal {
                    index,
                    term: self.raft.term(),
                    requester,
                    deadline,
                    reply: reply.into(),
                    ack_level,
                    events,
                    has_several_entries,
                });
            }
            Err(ProposeRefused::NotLeader(leader)) => outbox.redirected.push((self.partition, work, leader)),
            Err(ProposeRefused::DiskFull) => {
                outbox.answers.push((work.requester, Reply::Refused(DISK_FULL)));
            }
            Err(ProposeRefused::NotInSync { have, need }) => {
                let refusal = Refusal::new(
                    ErrorCode::NoReplicas,
                    format!(
                        "{have} replicas are in sync, including the primary, but the keyspace requires \
                         {need}; nothing was written"
                    ),
                );
                outbox.answers.push((work.requester, Reply::Refused(refusal)));
            }
            Err(ProposeRefused::TooFewRegions { have, need }) => {
                let refusal = Refusal::new(
                    ErrorCode::NoReplicas,
                    format!(
                        "the replicas in sync are in {have} regions, but ACK-REGIONS requires {need}; \
                         nothing was written"
                    ),
                );
                outbox.answers.push((work.requester, Reply::Refused(refusal)));
            }
            Err(ProposeRefused::Lagging { bytes }) => {
                let refusal = Refusal::new(
                    ErrorCode::NoReplicas,
                    format!(
                        "the replicas in sync are {bytes} bytes behind and do not catch up; nothing was \
                         written"
                    ),
                );
                outbox.answers.push((work.requester, Reply::Refused(refusal)));
            }
            // Leadership is being transferred, so the request is rerouted.
            Err(_) => outbox.redirected.push((self.partition, work, None)),
        }
    }

    #[cold]
    fn announce_proposal(&self, index: u64, work: &Work, outbox: &mut Outbox) {
        let incarnation = match work.requester {
            Requester::Remote { incarnation, .. } => incarnation,
            _ => self.options.incarnation,
        };
        let (partition, term) = (self.partition, self.raft.term());
        let connection = work.connection ^ work.requester.connection_mask();
        outbox.event(Event::Proposed { partition, index, term, incarnation, connection });
    }

    /// Proposes a mutation that no client requested (expiry, eviction). Returns its index, unless it was
    /// refused.
    pub(super) fn propose_own(
        &mut self,
        mutation: Mutation,
        events: Vec<KeyspaceEvent>,
        now: Now,
    ) -> Option<u64> {
        self.propose_own_payload(Payload { mutation: Some(mutation), ..Payload::default() }, events, now)
    }

    pub(super) fn propose_own_payload(
        &mut self,
        payload: Payload,
        events: Vec<KeyspaceEvent>,
        now: Now,
    ) -> Option<u64> {
        let time_ms = self.clock_ms(now);
        self.state.observe(time_ms, now.time);
        let payload = Payload { time_ms, ..payload };
        let (bytes, mutation) = self.proposals.encode(&payload);
        // A forced recovery may leave fewer members than the keyspace requires.
        let index = match self.former.salvage {
            Some(_) => self.raft.propose_unacknowledged(bytes, now.time).ok()?,
            None => self.raft.propose(bytes, now.time).ok()?,
        };
        if let Some(mutation) = &mutation {
            self.record_proposed(index, mutation, time_ms);
            if !events.is_empty() {
                self.proposals.push(Proposal {
                    index,
                    term: self.raft.term(),
                    requester: None,
                    deadline: Time::NEVER,
                    reply: Value::Null.into(),
                    ack_level: None,
                    events,
                    has_several_entries: false,
                });
            }
        }
        Some(index)
    }

    /// Prepares the removal of expired keys and hash fields. `keys` must have no pending writes.
    pub(super) fn remove_expired(&self, keys: &[Bytes], clock_ms: u64) -> Option<Prepared> {
        consort_data::remove_expired(
            keys,
            self.state.table(),
            clock_ms,
            self.options.notification_filter.filter(),
        )
    }

    /// Records a proposed mutation, so that later writes are prepared on top of it.
    fn record_proposed(&mut self, index: u64, mutation: &Mutation, time_ms: u64) {
        self.transactions.record_write(mutation, time_ms);
        self.proposals.record_mutation(index, mutation, self.state.table(), self.raft.group());
        self.watched.record(index, mutation);
    }

    #[inline]
    pub(super) fn wake_blocked(&mut self, work: &Work, proposed: Option<(u64, &Mutation)>, now: Now) {
        if !self.blocked.is_empty() {
            let view = View::new(self.state.table(), Some(self.proposals.pending()), 0);
            self.blocked.on_write(
                (work.requester, &work.call, work.options.waiter),
                proposed,
                &view,
                now.time,
            );
        }
    }

    pub(super) fn may_delete(&self) -> bool {
        !self.disk_full && self.raft.may_acknowledge().is_ok()
    }

    /// Deletes expired keys and fields through the log, so that all replicas agree on when they disappear.
    pub(super) fn expire_due(&mut self, now: Now, outbox: &mut Outbox) {
        const MAX_EXPIRY_BATCH: usize = 512;
        let clock_ms = self.clock_ms(now);
        if planted!(self.options.raft, Bug::ExpiryByFollower) && !self.raft.is_leader() {
            let expired = self.state.table().expired(now.wall_ms, MAX_EXPIRY_BATCH);
            if let Some(Prepared { mutation: Some(mutation), .. }) =
                self.remove_expired(&expired, now.wall_ms)
            {
                self.state.apply(&mutation, None).expect("a locally built mutation is well formed");
            }
        }
        let is_due =
            self.may_delete() && self.state.table().next_expiry_ms().is_some_and(|at| at <= clock_ms);
        if !is_due || outbox.is_paused || !self.is_serving() || self.must_delay_writes(now) {
            return;
        }
        let mut expired = self.state.table().expired(clock_ms, MAX_EXPIRY_BATCH);
        expired.retain(|key| {
            self.proposals.pending().position_of(key).is_none()
                && !self.is_kept_for_feed(key, &outbox.locations)
                && !self.transactions.is_locked(key)
        });
        if let Some(Prepared { mutation: Some(mutation), events, counts, .. }) =
            self.remove_expired(&expired, clock_ms)
            && let mutation =
                self.with_feed_entries(Cause::Expiry, mutation, (clock_ms, now), &outbox.locations)
            && self.propose_own(mutation, events, now).is_some()
        {
            outbox.count(self.partition, counts);
        }
    }
}

#[inline]
fn logged_reply(work: &Work, reply: &Value) -> Option<LoggedReply<Bytes>> {
    work.options.term?;
    let Requester::Remote { node, incarnation, sequence, .. } = work.requester else { return None };
    let value = Some(encode_value(reply)).filter(|value| value.len() <= MAX_LOGGED_REPLY_BYTES);
    Some(LoggedReply { process: process_id(node, incarnation), sequence, value: value.unwrap_or_default() })
}

/// Reduces a transaction's replies to the reply of a [batch](Call::batch).
fn batch_reply(reply: Value) -> Value {
    let Value::Array(replies) = reply else { return reply };
    let failure = (0..).zip(replies).find_map(|(index, reply)| match reply {
        Value::Error(text) => Some(Value::Array(vec![Value::Integer(index), Value::bulk(text.into_owned())])),
        _ => None,
    });
    failure.unwrap_or(Value::OK)
}

pub(super) fn known_reply(reply: &Bytes) -> Reply {
    match decode_value(reply).filter(|_| !reply.is_empty()) {
        Some(value) => Reply::Done(value),
        None => Reply::Unknown(Uncertainty::ReplyEvicted),
    }
}
