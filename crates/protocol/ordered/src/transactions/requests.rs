//! Serves the requests of coordinators.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::{Outbox, Work};
use consort_cluster::contract::wire::call::decode_value;
use consort_cluster::model::cross_group::{
    AttemptId, FinalShare, RunReply, RunSteps, TransactionRequest, Verb,
};
use consort_cluster::model::feed::{decode, encode};
use consort_cluster::model::memory::must_refuse;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Call, Reply};
use consort_cluster::model::version::Version;
use consort_data::cross_group::records::{self, Records};
use consort_data::cross_group::{Change, LockSet, Share, Step, replay, stage};
use consort_data::slot::key_slot;
use consort_data::table::position_of;
use consort_data::{Mutation, MutationBuilder, Prepared, SingleLocation, View};
use consort_resp::{ErrorCode, Value};
use consort_types::{Now, PartitionId, Watch, planted};

use super::Attempt;
use super::intent::{Intent, decode_decision, encode_decision};
use super::time::AttemptTime;
use crate::detour::Detour;
use crate::feed::FeedRoom;
use crate::write::known_reply;
use crate::{Replica, context};

pub(super) const NOT_NOW: Refusal = Refusal::constant(
    ErrorCode::TryAgain,
    "a group of the transaction waits for a split, a move, a backup or eviction, nothing was done",
);
/// A coordinator is silent for this many round trips of the other groups.
const ROUND_TRIPS: u32 = 6;

/// How a request ends.
pub(super) enum Outcome {
    Answer(Value),
    Fail(Reply),
    /// Once leadership is confirmed and this index is applied.
    Confirm(Value, u64),
    /// The same for reads that have met expired keys whose deletion cannot be logged.
    ConfirmUndeleted(u64),
    Wait(LockSet),
    Propose(Box<Prepared>, Option<Bytes>),
}

fn followed_by(mutation: Option<Mutation>, add: impl FnOnce(&mut MutationBuilder)) -> Option<Mutation> {
    let mut out = MutationBuilder::new();
    mutation.iter().for_each(|mutation| out.append(mutation));
    add(&mut out);
    out.finish()
}

impl Replica {
    pub(crate) fn on_transaction(
        &mut self,
        work: Work,
        TransactionRequest { id, verb, time_ms, script_us, dropped }: TransactionRequest,
        now: Now,
        outbox: &mut Outbox,
    ) {
        if !self.is_serving() || (matches!(verb, Verb::Stage { .. }) && self.must_delay_writes(now)) {
            return self.gate.park(work);
        }
        if self.is_for_another_term(&work) {
            return outbox.redirected.push((self.partition, work, self.raft.leader()));
        }
        self.record_keys();
        let time_ms = time_ms.filter(|_| !planted!(self.options.raft, Bug::GroupUsesOwnTime));
        if let Some(time_ms) = time_ms
            && let Some(attempt) = self.transactions.attempts.get_mut(&id)
        {
            attempt.time.follow(time_ms, now);
            if let Some(time_us @ 1..) =
                script_us.filter(|_| !planted!(self.options.raft, Bug::ScriptTimeRepeated))
            {
                self.script_us.update(|last_us| last_us.max(attempt.time.accept_script(time_us)));
            }
            // Later requests must not get an earlier time. A clock that is ahead would never return to
            // cluster time if attempts advanced it.
            if attempt.time.ahead_ms == 0 && !planted!(self.options.raft, Bug::ClockBehindTransaction) {
                self.state.observe(attempt.time.local_ms, now.time);
            }
        }
        let outcome = match &verb {
            Verb::Run(_)
            | Verb::Prepare { .. }
            | Verb::Commit { .. }
            | Verb::Stage { .. }
            | Verb::RunBatch(_)
            | Verb::CommitBatch(_)
            | Verb::RunIndependent(_)
                if !self.owns_routed(&work, outbox) =>
            {
                Err(NOT_NOW)
            }
            Verb::Run(run) => {
                self.run_steps(id, (run, time_ms, time_ms.and(script_us).is_some()), &work.call, now, outbox)
            }
            Verb::Confirm { releases } => self.confirm_reads(id, *releases),
            Verb::Prepare { share, home } => {
                // The listings of the previous release do not wait for intents.
                let is_followed = self.is_followed() || outbox.locations.version < Version::V6;
                let reply = if is_followed { Value::OK } else { Value::Integer(0) };
                self.prepare_intent(id, (*share, *home), reply, now, outbox)
            }
            Verb::RunIndependent(steps) => {
                self.run_independent(id, (steps, time_ms.unwrap_or(0)), now, outbox)
            }
            Verb::Commit { share, others, token } => {
                self.prepare_decision(id, (*share, others, token), &dropped, now, outbox)
            }
            Verb::Resolve { commits } => self.prepare_resolution(id, (*commits, &dropped), now, outbox),
            Verb::Stage { number, piece } => self.prepare_piece(id, *number, piece),
            Verb::RunBatch(run) => self.run_batch(id, (run, &work.call), now, outbox),
            Verb::PinBatch => self.pin_batch(id, now),
            Verb::CommitBatch(commit) => self.commit_batch(id, (commit, Value::OK), now, outbox),
            Verb::Status => Ok(self.decide(id)),
            Verb::Drain { is_dropped } => {
                let is_drained = self.drain_transactions(*is_dropped, now.time);
                if *is_dropped {
                    self.transactions.drains_until = work.deadline;
                }
                Ok(Outcome::Confirm(Value::Integer(is_drained.into()), self.transactions.resolved_index))
            }
            Verb::DependsOn(groups) => {
                let mut homes = self.transactions.attempts.values().filter_map(|attempt| attempt.home);
                let depends = homes.any(|home| groups.contains(&home));
                Ok(Outcome::Confirm(Value::Integer(depends.into()), self.transactions.resolved_index))
            }
            Verb::Forget => {
                self.forget_decision(id);
                Ok(Outcome::Answer(Value::OK))
            }
        };
        let mut has_succeeded = matches!(outcome, Ok(Outcome::Confirm(..)));
        match outcome {
            Err(refusal) => outbox.answers.push((work.requester, Reply::Refused(refusal))),
            Ok(Outcome::Answer(reply)) => outbox.answers.push((work.requester, Reply::Done(reply))),
            Ok(Outcome::Fail(reply)) => outbox.answers.push((work.requester, reply)),
            Ok(Outcome::Wait(locks)) => self.transactions.waiting.insert(id, work, locks),
            Ok(Outcome::Confirm(reply, index)) => {
                self.wake_blocked(&work, None, now);
                self.confirm(work, reply, index, now, outbox);
            }
            Ok(Outcome::ConfirmUndeleted(index)) => {
                self.confirm_undeleted(work, Value::OK, index, now, outbox)
            }
            Ok(Outcome::Propose(prepared, token)) => {
                let (index, growth) = (self.raft.last_index() + 1, self.growth_of(&prepared));
                self.propose_entry(work, *prepared, token, self.clock_ms(now), now, outbox);
                if self.raft.last_index() >= index {
                    self.record_growth(index, growth, outbox);
                    self.on_proposed(id, &verb, now);
                    has_succeeded = true;
                }
            }
        }
        // The later requests of a batch depend on the earlier ones.
        let is_continued = has_succeeded && matches!(&verb, Verb::CommitBatch(commit) if !commit.is_last);
        let is_unprepared = !has_succeeded && matches!(&verb, Verb::RunIndependent(it) if it.home.is_some());
        if ((verb.commits_batch() && !is_continued) || is_unprepared)
            && self.transactions.attempts.contains_key(&id)
        {
            self.transactions.release(id);
        }
    }

    fn on_proposed(&mut self, id: AttemptId, verb: &Verb, now: Now) {
        let state = &mut self.transactions;
        let attempt = state.attempts.get_mut(&id).expect("it has been checked");
        let due_at = now.time + attempt.hold;
        match verb {
            Verb::Prepare { .. } | Verb::RunIndependent(_) => {
                attempt.prepared_after = state.waiting.last_number();
                return (attempt.share, attempt.home, attempt.due_at) =
                    (Share::default(), verb.home(), due_at);
            }
            Verb::RunBatch(_) | Verb::CommitBatch(_) => return attempt.seen_index = self.raft.last_index(),
            Verb::Stage { .. } => return attempt.due_at = due_at,
            Verb::Commit { others, .. } if others.is_empty() => {}
            Verb::Commit { others, .. } => drop(state.decisions.insert(id, (others.clone(), due_at))),
            _ => state.resolved_index = self.raft.last_index(),
        }
        state.release(id);
        if planted!(self.options.raft, Bug::DecisionForgottenEarly) {
            self.forget_decision(id);
        }
    }

    /// Whether the coordinator and this leader agree on where keys are.
    fn owns_routed(&self, work: &Work, outbox: &Outbox) -> bool {
        let placement = &outbox.locations;
        self.owns_all_routed(work.partition_count)
            && placement.get(self.partition).is_some()
            && work.keyspace_count == placement.keyspaces_numbered
            && self.seal() <= placement.keyspaces_numbered
    }

    /// Blocked clients and change feeds learn of a write only at its resolution, and nothing waits for them.
    /// A group that has lost a needed region still serves reads, but could not commit a resolution.
    pub(super) fn is_followed(&self) -> bool {
        !self.blocked.is_empty()
            || !self.feeds.captures.is_empty()
            || self.raft.membership().regions.is_some()
    }

    /// How long a coordinator may be silent.
    pub(super) fn hold_for(&self, asked_ms: u32) -> Duration {
        Duration::from_millis(asked_ms.into()) + self.raft.round_trip() * ROUND_TRIPS
    }

    pub(super) fn share_view(&self, time_ms: u64, now: Now) -> View<'_> {
        let mut view = self.write_view(time_ms, now);
        view.locator = &SingleLocation;
        view.min_rename_bytes = self.min_rename_bytes();
        view
    }

    fn run_steps(
        &mut self,
        id: AttemptId,
        (run, asked_ms, orders_scripts): (&RunSteps, Option<u64>, bool),
        call: &Call,
        now: Now,
        outbox: &mut Outbox,
    ) -> Result<Outcome, Refusal> {
        if let Some(token) = &run.token
            && let Some(reply) = self.state.tokens().reply(token)
        {
            self.state.tokens().check_caller(token)?;
            return Ok(match known_reply(reply) {
                Reply::Done(reply) => Outcome::Answer(RunReply::Repeated(reply).into_value()),
                unknown => Outcome::Fail(unknown),
            });
        }
        let known = self.transactions.attempts.get(&id).map(|attempt| attempt.time);
        let first = run.is_first.then(|| AttemptTime::begin(self.state.clock(), now));
        let mut time = known.or(first).ok_or(Refusal::LocksLost)?;
        time.follow(asked_ms.unwrap_or(0), now);
        let mut locks = self.locks_for(&run.steps, time.local_ms);
        // A use in the attempt's own millisecond counts too, if it may have been that of a script.
        let shares_millisecond =
            orders_scripts && self.script_us.get() / 1000 + time.ahead_ms >= time.local_ms;
        let is_overtaken = known.and(asked_ms).is_some()
            && self.transactions.is_overtaken(
                id,
                &locks,
                time.local_ms.saturating_sub(shares_millisecond.into()),
            )
            && !planted!(self.options.raft, Bug::LaterWriteIgnored);
        if is_overtaken {
            time.catch_up(self.clock_ms(now));
            locks = self.locks_for(&run.steps, time.local_ms);
        }
        if planted!(self.options.raft, Bug::ReadKeysUnlocked) {
            locks.keys.retain(|(_, is_exclusive)| *is_exclusive);
        }
        if self.must_wait(id, call, &locks) {
            return Ok(Outcome::Wait(locks));
        }
        self.transactions.locks.add(id, &locks);
        self.state.observe(self.clock_ms(now), now.time);
        let earlier = self.transactions.attempts.remove(&id);
        let seed = earlier.as_ref().map_or_else(|| self.next_seed(), |earlier| earlier.seed);
        let (mut share, seen_before) = earlier.map_or_else(Default::default, |it| (it.share, it.seen_index));
        share.keep(run.valid_steps);
        share.keeps_expired = !self.may_delete();
        if self.state.table().counts_reads() {
            self.evictions.accessed.extend(run.steps.iter().filter_map(Step::operand).map(position_of));
        }
        self.record_commands(run.steps.iter().filter_map(Step::command), now);

        let (time_ms, valid_until_ms) = (time.local_ms, Cell::new(u64::MAX));
        let mut view = self.share_view(time_ms, now);
        (view.ahead_ms, view.valid_until_ms) = (time.ahead_ms, Some(&valid_until_ms));
        let watches = run.steps.iter().filter_map(|step| match step {
            Step::Watch(key, fingerprint) => Some(Watch { key: key.clone(), fingerprint: *fingerprint }),
            _ => None,
        });
        let are_unchanged = self.watched.are_unchanged(context!(self), &Vec::from_iter(watches), &view);
        let (replies, counts) = share.run(&run.steps, (&view, seed), are_unchanged);
        drop(view);
        outbox.count(self.partition, counts);
        let seen_index = seen_before.max(self.last_pending_write(&run.steps, locks.is_whole));
        let attempt = Attempt::new(time, self.hold_for(run.hold_ms), now.time);
        self.transactions.attempts.insert(id, Attempt { share, seed, seen_index, ..attempt });
        let validity = asked_ms.map(|_| time.validity(valid_until_ms.get()));
        let has_seen_pending = seen_index > self.state.applied();
        // A time from before the clocks were corrected is left out.
        let earlier_us = Some(self.script_us.get())
            .filter(|last_us| (known.is_none() || is_overtaken) && time.accept_script(*last_us) == *last_us);
        let earlier_us = orders_scripts.then(|| earlier_us.unwrap_or(0));
        let mut reply = RunReply::Ran { replies, has_seen_pending, validity, earlier_us }.into_value();
        consort_data::reply_memory::admit(&mut reply, false);
        Ok(Outcome::Answer(reply))
    }

    fn locks_for(&self, steps: &[Step], time_ms: u64) -> LockSet {
        let (mut locks, view) = (LockSet::default(), self.pending_view(time_ms));
        steps.iter().for_each(|step| locks.add_step(step, &view));
        locks
    }

    fn last_pending_write(&self, steps: &[Step], is_whole: bool) -> u64 {
        let pending = self.proposals.pending();
        let of_step = |step: &Step| match (step, step.command()) {
            (Step::Copy(key) | Step::Watch(key, _) | Step::Head(key, _) | Step::Members(key, _), _) => {
                pending.position_of(key)
            }
            (_, Some((command, arguments))) => match consort_data::route::keys_read(command, arguments) {
                Some(keys) if !is_whole => {
                    keys.iter().filter_map(|at| pending.position_of(&arguments[*at])).max()
                }
                _ => Some(self.raft.last_index()),
            },
            (_, None) => None,
        };
        if pending.is_empty() { 0 } else { steps.iter().filter_map(of_step).max().unwrap_or(0) }
    }

    fn confirm_reads(&mut self, id: AttemptId, releases: bool) -> Result<Outcome, Refusal> {
        let attempt = self.transactions.attempts.get(&id).ok_or(Refusal::LocksLost)?;
        let outcome = match releases && attempt.share.has_kept_expired() {
            true => Outcome::ConfirmUndeleted(attempt.seen_index),
            false => Outcome::Confirm(Value::OK, attempt.seen_index),
        };
        if releases {
            self.transactions.release(id);
        }
        Ok(outcome)
    }

    /// The attempt locks the staged key, and so does its intent. Without that lock the key is deleted.
    fn prepare_piece(&mut self, id: AttemptId, number: u64, piece: &Bytes) -> Result<Outcome, Refusal> {
        let (key, state) = (records::staged_key(&self.record_keys()[0], number), &mut self.transactions);
        let ahead_ms = state.attempts.get(&id).ok_or(Refusal::LocksLost)?.time.ahead_ms;
        let mutation @ Some(_) = stage(&key, &Mutation(piece.clone()), ahead_ms) else {
            return Err(Refusal::generic("a piece of the value is malformed, nothing was done"));
        };
        let mut locks = LockSet::default();
        locks.add_written(&key);
        state.locks.add(id, &locks);
        state.staged.insert(key);
        Ok(Outcome::Propose(Box::new(Prepared { mutation, ..Prepared::reply_only(Value::OK) }), None))
    }

    /// The share as one write. Makes all checks now, because nothing may refuse a resolution.
    fn check_share(
        &mut self,
        id: AttemptId,
        share: FinalShare,
        now: Now,
        outbox: &mut Outbox,
    ) -> Result<Prepared, Refusal> {
        if now.time < self.transactions.drains_until || self.must_delay_writes(now) {
            return Err(NOT_NOW);
        }
        self.transactions.attempts.get_mut(&id).ok_or(Refusal::LocksLost)?.share.keep(share.valid_steps);
        let (stamp, attempt) = (self.stamp(now), &self.transactions.attempts[&id]);
        // Its writes may rely on the deletions that its reads have left out.
        if attempt.share.has_kept_expired() && self.may_delete() {
            return Err(NOT_NOW);
        }
        let view = self.share_view(attempt.time.local_ms, now);
        let prepared = replay(attempt.share.changes(), &view, &stamp);
        drop(view);
        self.check_write(prepared, share.begins_by_growing, now, outbox)
    }

    /// Also adds the feed entries.
    pub(super) fn check_write(
        &mut self,
        mut prepared: Prepared,
        begins_by_growing: bool,
        now: Now,
        outbox: &mut Outbox,
    ) -> Result<Prepared, Refusal> {
        if let Value::Error(text) = &prepared.reply {
            return Err(Refusal::decode(text));
        }
        if !outbox.locations.imports.is_empty() {
            self.check_imported_changes(prepared.mutation.as_ref(), &outbox.locations, now)?;
        }
        prepared.declares_growth = prepared.grows && begins_by_growing;
        if let Some(refusal) = self.memory().oom_refusal(outbox)
            && must_refuse(&prepared, self.memory().pressure(outbox).map(|(_, usage)| usage))
        {
            return Err(if self.memory().awaits_eviction(now.time, outbox) { NOT_NOW } else { refusal });
        }
        let call = Call::Transaction { commands: Vec::new(), watches: Vec::new() };
        self.memory().reserve_padding(&call, &prepared, self.table(), now.time, outbox)?;
        self.check_limits(&call, &prepared, outbox)?;
        outbox.locations.check_reserved(prepared.mutation.as_ref())?;
        self.add_feed_entries(&mut prepared, (true, FeedRoom::Checked), now, &outbox.locations)?;
        Ok(prepared)
    }

    pub(super) fn prepare_intent(
        &mut self,
        id: AttemptId,
        (share, home): (FinalShare, PartitionId),
        reply: Value,
        now: Now,
        outbox: &mut Outbox,
    ) -> Result<Outcome, Refusal> {
        self.check_share(id, share, now, outbox)?;
        let ([intents, _], state) = (self.record_keys(), &self.transactions);
        let Attempt { share, time, .. } = &state.attempts[&id];
        let (intent, view) =
            (Intent::encode(home, time.local_ms, state.locks.of(id), share.changes()), self.pending_view(0));
        let mutation =
            followed_by(None, |out| Records::open(&intents, &view).insert(out, &encode(&id), &intent));
        Ok(Outcome::Propose(Box::new(Prepared { mutation, ..Prepared::reply_only(reply) }), None))
    }

    /// If another attempt has stored the token meanwhile, the next one finds its reply.
    pub(super) fn check_new_token(&self, token: &Bytes, now: Now, outbox: &Outbox) -> Result<(), Refusal> {
        if self.state.tokens().reply(token).is_some() || self.proposals.with_token(token).is_some() {
            return Err(Refusal::LocksLost);
        }
        self.check_room_for_token(token, now, outbox).map_err(|detour| match detour {
            Detour::Refuse(refusal) => refusal,
            _ => NOT_NOW,
        })
    }

    fn prepare_decision(
        &mut self,
        id: AttemptId,
        (share, others, token): (FinalShare, &[PartitionId], &Option<(Bytes, Bytes)>),
        dropped: &[Range<u32>],
        now: Now,
        outbox: &mut Outbox,
    ) -> Result<Outcome, Refusal> {
        let (token, reply) = token.clone().unzip();
        token.iter().try_for_each(|token| self.check_new_token(token, now, outbox))?;
        self.transactions.attempts.get_mut(&id).ok_or(Refusal::LocksLost)?.share.drop_steps(dropped);
        let mut prepared = self.check_share(id, share, now, outbox)?;
        self.keyspace_move.on_prepared(self.partition, prepared.mutation.as_ref());
        prepared.reply = reply.and_then(|reply| decode_value(&reply)).unwrap_or(Value::OK);
        if !others.is_empty() {
            let ([_, decisions], view) = (self.record_keys(), self.pending_view(0));
            let dropped = if planted!(self.options.raft, Bug::DroppedStepsNotStored) { &[] } else { dropped };
            let decision = encode_decision(others, dropped);
            let decide = |out: &mut _| Records::open(&decisions, &view).insert(out, &encode(&id), &decision);
            prepared.mutation = followed_by(prepared.mutation, decide);
        }
        Ok(Outcome::Propose(Box::new(prepared), token))
    }

    fn prepare_resolution(
        &mut self,
        id: AttemptId,
        (commits, dropped): (bool, &[Range<u32>]),
        now: Now,
        outbox: &mut Outbox,
    ) -> Result<Outcome, Refusal> {
        if let Some(overtaken) = self.transactions.waiting.remove(id) {
            outbox.answers.push((overtaken.requester, Reply::Refused(Refusal::LocksLost)));
        }
        if self.transactions.attempts.get(&id).is_none_or(|attempt| attempt.home.is_none()) {
            self.transactions.release(id);
            // The decision may be forgotten only once an earlier resolution is committed.
            return Ok(Outcome::Confirm(Value::Integer(0), self.transactions.resolved_index));
        }
        // The log may name a change feed that the local catalogue lacks.
        if commits && self.seal() > outbox.locations.keyspaces_numbered {
            return Err(NOT_NOW);
        }
        let ([intents, _], stamp, name) = (self.record_keys(), self.stamp(now), encode(&id));
        let mut prepared = Prepared::reply_only(Value::OK);
        if commits {
            let view = self.share_view(self.transactions.attempts[&id].time.local_ms, now);
            let (_, changes) =
                Intent::decode(Records::open(&intents, &view).get(&name).expect("it is prepared"));
            let mut changes: Vec<Change> = decode(changes).expect("this version can read every intent");
            changes.retain(|change| !change.is_in(dropped));
            prepared = replay(&changes, &view, &stamp);
        }
        prepared.mutation = prepared.mutation.and_then(|mutation| self.within_own_slots(mutation));
        self.keyspace_move.on_prepared(self.partition, prepared.mutation.as_ref());
        self.add_feed_entries(&mut prepared, (true, FeedRoom::Reserved), now, &outbox.locations)?;
        let view = self.pending_view(0);
        let mutation =
            followed_by(prepared.mutation, |out| Records::open(&intents, &view).remove(out, &[name]));
        Ok(Outcome::Propose(Box::new(Prepared { reply: Value::Integer(1), mutation, ..prepared }), None))
    }

    /// A forced recovery splits a group without waiting for its intents.
    fn within_own_slots(&self, mutation: Mutation) -> Option<Mutation> {
        let Some((first, last)) = self.state.split().slots else { return Some(mutation) };
        let is_own = |key: &[u8]| (first..=last).contains(&key_slot(key));
        let own = mutation.operations().flatten().filter(|operation| operation.key().is_none_or(is_own));
        followed_by(None, |out| own.for_each(|operation| out.push(&operation)))
    }

    /// An attempt that has not committed by now is ended. Its first request has come before any intent, so
    /// it cannot begin again.
    fn decide(&mut self, id: AttemptId) -> Outcome {
        if !planted!(self.options.raft, Bug::CommitAfterAbort) {
            self.transactions.release(id);
        }
        let ([_, decisions], view) = (self.record_keys(), self.pending_view(0));
        let status = match Records::open(&decisions, &view).get(&encode(&id)).map(decode_decision) {
            Some((_, dropped @ [_, ..])) => Value::Bulk(Bytes::copy_from_slice(dropped)),
            decision => Value::Integer(decision.is_some().into()),
        };
        match planted!(self.options.raft, Bug::DeposedHomeDecides) {
            true => Outcome::Answer(status),
            false => Outcome::Confirm(status, self.raft.last_index()),
        }
    }
}
