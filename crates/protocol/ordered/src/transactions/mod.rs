//! A `raft` group's part in [transactions across groups](consort_cluster::model::cross_group).
//!
//! The leader keeps each attempt's locks and share in memory, and may drop them until the attempt is
//! prepared. Intents and decisions are in the table, from which a new leader restores their locks. `requests`
//! serves coordinators, `waiting` holds the requests that need locked keys, and `time` decides
//! at what time steps run. `independent` prepares in one request, and `batch` uses the same locks for
//! pipelines with scripts.
//!
//! A transaction commits only in its home group's log, and that decision outlives its intents. Splits,
//! keyspace moves and a backup's cut wait for open intents.

mod batch;
mod independent;
mod intent;
mod locks;
mod requests;
mod time;
mod waiting;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::cross_group::{AttemptId, Orphan};
use consort_cluster::model::feed::{decode, encode};
use consort_cluster::model::refusal::Refusal;
use consort_data::cross_group::records::{self, Records};
use consort_data::cross_group::{Batch, LockSet, Share, lock_of};
use consort_data::{Mutation, MutationBuilder, Operation, View, database};
use consort_resp::ErrorCode;
use consort_types::{Now, PartitionId, Time, planted};

pub(super) use self::intent::IntentKeys;
use self::intent::{Intent, decode_decision};
use self::locks::Locks;
use self::time::{AttemptTime, LastUses};
use self::waiting::Waiting;
use super::Replica;

pub(super) const STILL_LOCKED: Refusal = Refusal::constant(
    ErrorCode::Timeout,
    "a transaction across groups has kept a key locked, nothing was done",
);
const UPKEEP_INTERVAL: Duration = Duration::from_millis(50);
const ORPHAN_INTERVAL: Duration = Duration::from_millis(500);
/// How long after its hold an attempt is kept that nobody waits for.
const MAX_SILENCE: Duration = Duration::from_secs(30);
/// How long after a split or a move has asked for it nothing new is prepared.
const DRAIN_PERIOD: Duration = Duration::from_millis(300);

#[derive(Debug, Default)]
pub(super) struct Transactions {
    attempts: BTreeMap<AttemptId, Attempt>,
    locks: Locks,
    last_uses: LastUses,
    pub waiting: Waiting,
    /// With the other groups, and the time from which the decision counts as an orphan.
    decisions: BTreeMap<AttemptId, (Vec<PartitionId>, Time)>,
    /// The names of the decisions that are no longer needed.
    forgotten: Vec<Bytes>,
    /// The keys in which large values may have gathered.
    staged: BTreeSet<Bytes>,
    /// The group's first slot, and the keys of its intents and decisions.
    keys: Option<(u16, [Bytes; 2])>,
    /// The index of the last resolution, which has released its locks before it is applied.
    pub resolved_index: u64,
    drains_until: Time,
    upkeep_at: Time,
    script: ScriptKeys,
}

#[derive(Debug, Default)]
struct Attempt {
    share: Share,
    /// Takes the place of the share.
    batch: Option<Box<Batch>>,
    /// It waits for no lock in any group, so it is not wounded.
    is_pinned: bool,
    time: AttemptTime,
    /// Steps that run again draw the same elements, and so lead to the same keys.
    seed: u64,
    hold: Duration,
    /// From this time on its coordinator counts as silent.
    due_at: Time,
    /// Set once the intent is proposed.
    home: Option<PartitionId>,
    /// The number of the last ordinary request that was [given an age](Waiting::last_number) by then.
    prepared_after: u64,
    is_orphan: bool,
    /// The last pending write that its steps have seen.
    seen_index: u64,
}

impl Attempt {
    fn new(time: AttemptTime, hold: Duration, now: Time) -> Attempt {
        Attempt { time, hold, due_at: now + hold, ..Attempt::default() }
    }
}

/// What the scripts of an ordinary request have accessed.
#[derive(Debug, Default)]
struct ScriptKeys {
    /// Collected only while keys are locked, and in a batch.
    locks: RefCell<LockSet>,
    is_in_batch: bool,
    needs_other_groups: Cell<bool>,
}

impl Transactions {
    #[inline]
    pub fn has_locks(&self) -> bool {
        !self.attempts.is_empty()
    }

    /// Whether the keys that the last request's scripts computed need a check.
    #[inline]
    pub fn has_computed_keys(&self) -> bool {
        self.has_locks() || self.script.needs_other_groups.get()
    }

    /// A script accesses this key.
    pub fn on_script_key(&self, key: &[u8]) {
        if self.has_locks() || self.script.is_in_batch {
            self.script.locks.borrow_mut().add_written(key);
        }
    }

    /// A script may access any key under a prefix.
    pub fn on_script_prefix(&self) {
        self.script.locks.borrow_mut().is_whole |= self.has_locks() || self.script.is_in_batch;
    }

    /// A script needs a key of another group.
    pub fn on_foreign_key(&self) {
        self.script.needs_other_groups.set(true);
    }

    pub fn is_locked(&self, key: &[u8]) -> bool {
        let locks = || LockSet { keys: vec![(lock_of(key), true)], is_whole: false };
        self.has_locks() && self.locks.conflicts(&locks()).next().is_some()
    }

    pub fn is_all_locked(&self) -> bool {
        self.locks.has_whole()
    }

    pub fn has_intents(&self) -> bool {
        self.attempts.values().any(|attempt| attempt.home.is_some())
    }

    #[inline]
    pub fn record_keys(&self) -> &[Bytes] {
        self.keys.as_ref().map_or(&[], |(_, keys)| keys)
    }

    #[inline]
    pub fn wake_at(&self) -> Time {
        match self.attempts.is_empty() && self.decisions.is_empty() && !self.has_garbage() {
            _ if self.waiting.is_due => Time::default(),
            true => Time::NEVER,
            false => self.upkeep_at,
        }
    }

    #[inline]
    fn has_garbage(&self) -> bool {
        !self.forgotten.is_empty() || !self.staged.is_empty()
    }

    fn release(&mut self, id: AttemptId) -> Option<Attempt> {
        let locks = self.locks.remove(id);
        self.waiting.wake();
        let attempt = self.attempts.remove(&id)?;
        match self.has_locks() {
            true => self.record_use(&locks, attempt.time.local_ms),
            false => self.last_uses = LastUses::default(),
        }
        Some(attempt)
    }

    /// The lock of the whole group needs no record, since no other attempt is open beside it.
    fn record_use(&mut self, locks: &LockSet, time_ms: u64) {
        locks.keys.iter().for_each(|(lock, _)| self.last_uses.record(Some(*lock), time_ms));
    }

    #[inline]
    pub fn record_write(&mut self, mutation: &Mutation, time_ms: u64) {
        if self.has_locks() {
            for operation in mutation.operations().flatten() {
                self.last_uses.record(operation.key().map(lock_of), time_ms);
            }
        }
    }

    /// Keeps open attempts from finding keys that a reply has shown as expired at this time.
    pub fn record_hiding(&mut self, time_ms: u64) {
        if self.has_locks() {
            self.last_uses.record(None, time_ms);
        }
    }

    /// Whether a key that an open attempt has yet to lock may have been used after its time.
    fn is_overtaken(&self, id: AttemptId, locks: &LockSet, time_ms: u64) -> bool {
        let is_newer =
            |lock: &(u64, bool)| self.last_uses.of(lock.0) > time_ms && !self.locks.holds(id, *lock);
        !self.locks.of(id).is_whole && (locks.is_whole || locks.keys.iter().any(is_newer))
    }

    /// The caller takes the waiting requests.
    pub fn step_down(&mut self) {
        self.waiting.wake();
        let (keys, waiting) = (self.keys.take(), std::mem::take(&mut self.waiting));
        *self = Transactions { keys, waiting, ..Transactions::default() };
    }
}

impl Replica {
    /// The keys of the intents and of the decisions.
    fn record_keys(&mut self) -> [Bytes; 2] {
        let (slot, keys) = (self.state.first_slot(), &mut self.transactions.keys);
        keys.take_if(|(other, _)| *other != slot);
        keys.get_or_insert_with(|| (slot, records::keys_for(slot))).1.clone()
    }

    #[inline]
    fn may_have_records(&self) -> bool {
        self.state.table().counts_in(database::ALL).keys > 0
    }

    #[inline]
    pub(super) fn has_applied_intents(&mut self) -> bool {
        self.may_have_records() && !planted!(self.options.raft, Bug::ReadIgnoresIntent) && {
            let [intents, _] = self.record_keys();
            self.state.table().get(&intents).is_some()
        }
    }

    pub(super) fn applied_intents(&mut self) -> BTreeSet<Bytes> {
        let ([intents, _], view) = (self.record_keys(), View::new(self.state.table(), None, 0));
        Records::open(&intents, &view).all().map(|(name, _)| Bytes::copy_from_slice(name)).collect()
    }

    pub(super) fn keys_of_intents(&mut self) -> IntentKeys {
        let ([intents, _], view) = (self.record_keys(), View::new(self.state.table(), None, 0));
        let mut keys = IntentKeys::default();
        Records::open(&intents, &view).all().for_each(|(_, value)| Intent::decode(value).0.add_to(&mut keys));
        keys
    }

    fn pending_view(&self, time_ms: u64) -> View<'_> {
        View::new(self.state.table(), Some(self.proposals.pending()), time_ms)
    }

    /// Called when a leader has applied the entries of all earlier terms.
    pub(super) fn restore_transactions(&mut self, now: Time) {
        self.transactions.step_down();
        if !self.may_have_records() {
            return;
        }
        let ([intents, decisions], view) = (self.record_keys(), View::new(self.state.table(), None, 0));
        let internal = view.table.keys_in_slot(database::ALL, self.state.first_slot());
        self.transactions.staged =
            internal.filter(|key| records::is_staged(key)).map(Bytes::copy_from_slice).collect();
        let id_of = |name| decode(name).expect("this version can read every record");
        for (name, value) in Records::open(&intents, &view).all() {
            let (intent @ Intent { home, time_ms, .. }, _) = Intent::decode(value);
            let mut locks = intent.locks();
            if planted!(self.options.raft, Bug::IntentUnlockedAtFailover) {
                locks = LockSet::default();
            }
            if planted!(self.options.raft, Bug::StagedValueDropped) {
                locks
                    .keys
                    .retain(|(lock, _)| self.transactions.staged.iter().all(|key| lock_of(key) != *lock));
            }
            self.transactions.locks.add(id_of(name), &locks);
            let attempt = Attempt::new(AttemptTime::of_intent(time_ms), Duration::ZERO, now);
            self.transactions.attempts.insert(id_of(name), Attempt { home: Some(home), ..attempt });
        }
        for (name, others) in Records::open(&decisions, &view).all() {
            let (others, _) = decode_decision(others);
            // A coordinator that has missed its reply gets time to ask.
            self.transactions.decisions.insert(id_of(name), (others, now + ORPHAN_INTERVAL));
        }
    }

    /// Returns true, and ends all attempts, once no intent is open, so that keys may leave the group. A group
    /// that will be dropped must have no decisions either.
    pub(super) fn drain_transactions(&mut self, is_dropped: bool, now: Time) -> bool {
        let state = &mut self.transactions;
        if planted!(self.options.raft, Bug::KeysLeaveWithIntent) {
            return true;
        }
        // An orphan's home group may be down for long, which must not stop the other transactions.
        if state.attempts.values().any(|attempt| attempt.is_orphan) {
            return false;
        }
        if state.has_intents() || (is_dropped && !state.decisions.is_empty()) {
            state.drains_until = now + DRAIN_PERIOD;
            return false;
        }
        (state.attempts, state.locks, state.last_uses, state.drains_until) = Default::default();
        state.waiting.wake();
        true
    }

    /// Returns true if it may have caused proposals.
    #[inline]
    pub(super) fn finish_transactions(&mut self, now: Now, outbox: &mut Outbox) -> bool {
        if now.time < self.transactions.wake_at() {
            return false;
        }
        if self.transactions.upkeep_at <= now.time {
            self.transactions.upkeep_at = now.time + UPKEEP_INTERVAL;
            self.find_orphans(now.time, outbox);
            self.postpone_waiting(now.time, outbox);
            self.remove_garbage(now);
            let Transactions { attempts, last_uses, .. } = &mut self.transactions;
            let running = attempts.values().filter(|attempt| attempt.home.is_none());
            last_uses.forget_before(running.map(|attempt| attempt.time.local_ms).min().unwrap_or(u64::MAX));
        }
        self.resume_waiting(now, outbox);
        true
    }

    fn find_orphans(&mut self, now: Time, outbox: &mut Outbox) {
        let (state, group, mut abandoned) = (&mut self.transactions, self.partition, Vec::new());
        for (&id, attempt) in state.attempts.iter_mut().filter(|(_, attempt)| attempt.due_at <= now) {
            if let Some(home) = attempt.home {
                (attempt.due_at, attempt.is_orphan) = (now + ORPHAN_INTERVAL, true);
                outbox.event(Event::Orphan(Box::new(Orphan::Intent { id, group, home })));
            } else if attempt.due_at + MAX_SILENCE <= now || state.waiting.awaits(id, state.locks.of(id)) {
                abandoned.push(id);
            }
        }
        abandoned.into_iter().for_each(|id| drop(state.release(id)));
        for (&id, (others, due_at)) in state.decisions.iter_mut().filter(|(_, (_, due_at))| *due_at <= now) {
            *due_at = now + ORPHAN_INTERVAL;
            outbox.event(Event::Orphan(Box::new(Orphan::Decision {
                id,
                home: group,
                others: others.clone(),
            })));
        }
    }

    fn forget_decision(&mut self, id: AttemptId) {
        if self.transactions.decisions.remove(&id).is_some() {
            self.transactions.forgotten.push(encode(&id));
        }
    }

    /// Removes the forgotten decisions, and the staged values of attempts that have ended.
    fn remove_garbage(&mut self, now: Now) {
        if !self.transactions.has_garbage() || !self.is_serving() || self.must_delay_writes(now) {
            return;
        }
        let ([_, decisions], state) = (self.record_keys(), &self.transactions);
        let unused = BTreeSet::from_iter(state.staged.iter().filter(|key| !state.is_locked(key)).cloned());
        let mut out: MutationBuilder = unused.iter().map(|key| Operation::Delete { key }).collect();
        Records::open(&decisions, &self.pending_view(0)).remove(&mut out, &state.forgotten);
        if out.finish().and_then(|removal| self.propose_own(removal, Vec::new(), now)).is_some() {
            self.transactions.forgotten.clear();
            self.transactions.staged.retain(|key| !unused.contains(key));
        }
    }
}
