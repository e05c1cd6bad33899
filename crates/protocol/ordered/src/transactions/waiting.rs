//! Requests that need locked keys.
//!
//! Conflicts follow wound-wait: a request ends the younger attempts in its way, unless they are prepared or
//! pinned, and waits for the rest. Those need no more locks, so no wait is part of a cycle. An ordinary
//! request holds no locks, and is as old as its first wait. Later requests of its connection wait behind it.

use std::collections::{BTreeMap, BTreeSet};

use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::{Outbox, Work, is_read};
use consort_cluster::model::cross_group::AttemptId;
use consort_cluster::model::keyspace_move::KEYS_MOVED;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Call, Reply};
use consort_data::cross_group::LockSet;
use consort_data::cross_group::records::Records;
use consort_data::{KeyLocator, View};
use consort_types::{Now, Time, planted};

use super::Attempt;
use super::intent::Intent;
use super::locks::Locks;
use crate::Replica;
use crate::detour::Detour;

#[derive(Debug, Default)]
pub(crate) struct Waiting {
    requests: BTreeMap<AttemptId, (Work, LockSet)>,
    /// Younger attempts do not overtake these.
    wanted: Locks,
    connections: BTreeSet<u64>,
    /// Whether a request may be able to go on.
    pub(super) is_due: bool,
    /// The age of the last ordinary request that began to wait, and of the one being resumed.
    youngest: AttemptId,
    resumed: Option<AttemptId>,
}

impl Waiting {
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub fn requests(&self) -> impl Iterator<Item = &Work> {
        self.requests.values().map(|(work, _)| work)
    }

    pub fn deadlines(&mut self) -> impl Iterator<Item = &mut Time> {
        self.requests.values_mut().map(|(work, _)| &mut work.deadline)
    }

    /// Takes the requests whose deadline is no later than `time`.
    pub fn take_until(&mut self, time: Time) -> Vec<Work> {
        let taken = self.requests.extract_if(.., |_, (work, _)| work.deadline <= time);
        let taken = Vec::from_iter(taken.map(|(_, (work, _))| work));
        self.is_due |= !taken.is_empty();
        taken
    }

    #[inline]
    pub fn precedes(&self, work: &Work) -> bool {
        !self.requests.is_empty() && self.connections.contains(&work.connection)
    }

    pub(super) fn wake(&mut self) {
        self.is_due |= !self.is_empty();
    }

    pub(super) fn awaits(&self, owner: AttemptId, locks: &LockSet) -> bool {
        self.wanted.conflicts(locks).any(|other| other != owner)
    }

    pub(super) fn wants(&self, locks: &LockSet) -> bool {
        self.wanted.conflicts(locks).next().is_some()
    }

    /// Ordinary requests get rising numbers, whether they have to wait or not.
    pub(super) fn last_number(&self) -> u64 {
        self.youngest.number
    }

    /// An attempt has one request at a time in each group.
    pub fn insert(&mut self, id: AttemptId, work: Work, locks: LockSet) {
        self.wanted.add(id, &locks);
        self.connections.insert(work.connection);
        self.requests.insert(id, (work, locks));
    }

    pub(super) fn remove(&mut self, id: AttemptId) -> Option<Work> {
        self.wake();
        self.requests.remove(&id).map(|(work, _)| work)
    }

    pub fn follow(&mut self, work: Work, now: Now) {
        let age = self.age(now);
        self.insert(age, work, LockSet::default());
    }

    fn age(&mut self, now: Now) -> AttemptId {
        let (began_ms, number) = match self.is_empty() {
            true => (now.wall_ms, self.youngest.number + 1),
            false => (now.wall_ms.max(self.youngest.began_ms), self.youngest.number + 1),
        };
        self.resumed.unwrap_or_else(|| {
            self.youngest = AttemptId { began_ms, node: u64::MAX, connection: u64::MAX, number };
            self.youngest
        })
    }
}

/// Empty for a lone listing such as `DBSIZE`, which sees each group at another moment anyway.
fn locks_of(call: &Call, view: &View<'_>) -> LockSet {
    let mut locks = LockSet::default();
    call.commands().for_each(|(command, arguments)| locks.add_command(command, arguments, view));
    call.watched_keys().for_each(|key| locks.add_read(key, view));
    locks.is_whole &= !(is_read(call) && locks.keys.is_empty());
    locks
}

/// A listing must show the transactions that were answered before it, whose intents may still be open.
fn is_listing(call: &Call) -> bool {
    matches!(call, Call::Command { command, .. } if command.is_read()) && call.keys().next().is_none()
}

impl Replica {
    pub fn awaits_locks(&self, connection: u64) -> bool {
        !self.transactions.waiting.is_empty() && self.transactions.waiting.connections.contains(&connection)
    }

    /// Wounds the attempts in the way of a request of this age, and returns whether any remains.
    pub(super) fn must_wait(&mut self, age: AttemptId, call: &Call, locks: &LockSet) -> bool {
        let state = &mut self.transactions;
        let is_prepared = |id: &AttemptId| state.attempts[id].home.is_some();
        if *locks == LockSet::default() {
            // Later intents do not hold it up, since a busy group always has some.
            let precedes = |attempt: &Attempt| attempt.home.is_some() && attempt.prepared_after < age.number;
            return is_listing(call) && state.attempts.values().any(precedes);
        }
        // Until an attempt is prepared, it cannot have committed anywhere.
        if is_read(call) && locks.keys.iter().all(|(_, is_exclusive)| !is_exclusive) {
            let is_ignored = planted!(self.options.raft, Bug::ReadIgnoresIntent);
            return !is_ignored && state.locks.conflicts(locks).any(|id| is_prepared(&id));
        }
        if matches!(call, Call::Admin(_)) && state.waiting.wanted.conflicts(locks).any(|other| other < age) {
            return true;
        }
        let others = || state.locks.conflicts(locks).filter(|id| *id != age);
        if others().any(|id| id < age || is_prepared(&id) || state.attempts[&id].is_pinned) {
            return true;
        }
        BTreeSet::from_iter(others()).into_iter().for_each(|id| drop(state.release(id)));
        false
    }

    /// On the leader: makes an ordinary request wait for the keys that it names.
    #[cold]
    pub(crate) fn check_locks(&mut self, call: &Call, now: Now) -> Result<(), Detour> {
        let locks = locks_of(call, &self.pending_view(self.clock_ms(now)));
        self.wait_for(locks, call, now)
    }

    fn wait_for(&mut self, locks: LockSet, call: &Call, now: Now) -> Result<(), Detour> {
        let age = self.transactions.waiting.age(now);
        if !self.must_wait(age, call, &locks) {
            // A script may return its time with what it has read, and a read may find a key expired.
            if !is_read(call) || locks.keys.iter().any(|(_, has_expired)| *has_expired) {
                let clock_ms = self.clock_ms(now);
                self.transactions.record_use(&locks, clock_ms);
            }
            return Ok(());
        }
        Err(Detour::AwaitLocks(age, locks))
    }

    /// Turns a prepared request away if its scripts have computed keys that are locked or elsewhere.
    #[cold]
    pub(crate) fn check_computed_keys(&mut self, call: &Call, now: Now) -> Result<(), Detour> {
        let locks = self.transactions.script.locks.take();
        if self.transactions.script.needs_other_groups.take() {
            return Err(Refusal::NeedsOtherGroups.into());
        }
        if planted!(self.options.raft, Bug::ComputedKeyIgnoresLock) {
            return Ok(());
        }
        self.wait_for(locks, call, now)
    }

    /// On any replica: whether the applied state may lack a committed transaction's write to a key of the
    /// read.
    #[inline]
    pub(crate) fn meets_intent(&mut self, read: &Call) -> bool {
        self.has_applied_intents() && {
            let ([intents, _], view) = (self.record_keys(), View::new(self.state.table(), None, 0));
            let (locks, intents) = (locks_of(read, &view), Records::open(&intents, &view));
            is_listing(read)
                || (!locks.keys.is_empty()
                    && intents.all().any(|(_, value)| Intent::decode(value).0.may_write(&locks)))
        }
    }

    /// Like the time behind a long script, that behind a running transaction does not count against a
    /// deadline. Silent attempts lose their locks, so only an orphan can keep them without running.
    pub(super) fn postpone_waiting(&mut self, now: Time, outbox: &mut Outbox) {
        let state = &mut self.transactions;
        if state.attempts.values().any(|attempt| attempt.is_orphan) {
            return;
        }
        for (work, _) in state.waiting.requests.values_mut().filter(|(work, _)| !work.is_bounded_read()) {
            outbox.keep_waiting(work.requester, &mut work.deadline, now);
        }
    }

    pub(super) fn resume_waiting(&mut self, now: Now, outbox: &mut Outbox) {
        let waiting = &mut self.transactions.waiting;
        if !waiting.is_due {
            return;
        }
        let former = std::mem::replace(waiting, Waiting { youngest: waiting.youngest, ..Waiting::default() });
        for (age, (work, locks)) in former.requests {
            let placement = &outbox.locations;
            let has_left = |key| placement.keyspace_of(key) != self.partition.keyspace();
            if work.keyspace_count < placement.keyspaces_numbered && work.call.keys().any(|key| has_left(key))
            {
                outbox.answers.push((work.requester, Reply::Refused(KEYS_MOVED)));
            } else if self.must_wait(age, &work.call, &locks) {
                self.transactions.waiting.insert(age, work, locks);
            } else {
                self.transactions.waiting.resumed = Some(age);
                self.handle(work, now, outbox);
                self.transactions.waiting.resumed = None;
            }
        }
    }
}
