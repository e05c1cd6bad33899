//! A worker's transactions across groups that wait for others on the same keys.
//!
//! A lock is held for several round trips and a sync, so a key that all clients use would admit only a few
//! transactions a second. Those that meet a running one therefore gather in its queue, and then run as one.

use std::cell::{Cell, RefCell};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use consort_cluster::model::request::{Call, Reply};
use consort_data::cross_group::lock_of;
use consort_data::route::keys_of;
use consort_types::PartitionId;

use crate::job::{Job, MAX_BATCH_COMMANDS, MAX_PART_COMMANDS, weight_of};
use crate::read_queues::ReadQueues;
use crate::write_queues::WriteQueues;

/// A key that all clients use is among the first that a transaction names.
const MAX_NOTED_KEYS: usize = 32;
const MAX_CONTENDED_KEYS: usize = 1024;
const CONTENTION_MS: u64 = 3000;
/// Calls of one script may meet at keys that they compute, so only this many run side by side.
const QUEUES_PER_SCRIPT: u64 = 4;

/// A job in a queue.
pub(crate) struct Member {
    pub job: Job,
    pub client: u64,
    pub queued_ms: Cell<u64>,
    /// The time that it has once its turn comes.
    pub timeout_ms: u64,
    /// A job that is no longer wanted once it has its locks is refused.
    pub is_wanted: Box<dyn Fn() -> bool>,
    pub runs_alone: Cell<bool>,
    pub outcome: Cell<Option<Outcome>>,
    pub waker: Cell<Option<Waker>>,
}

pub(crate) enum Outcome {
    Answered(Reply),
    /// Its batch has had no effect for it.
    RunsAlone,
}

impl Member {
    pub fn finish(&self, outcome: Outcome) {
        self.outcome.set(Some(outcome));
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.job.fmt(f)
    }
}

#[derive(Debug, Default)]
struct Queue {
    /// Each with the locks that it has noted.
    waiting: VecDeque<(Rc<Member>, Vec<u64>)>,
    running_locks: Vec<u64>,
    /// The key at which the last member has met another.
    hot_key: Option<Bytes>,
}

#[derive(Debug, Default)]
struct Queues {
    by_id: BTreeMap<u64, Queue>,
    /// The queue whose members write a key, and their number.
    by_lock: BTreeMap<u64, (u64, usize)>,
    /// A queue of pipelines that has not begun to run, so that others lose no time by joining it.
    for_pipelines: Option<u64>,
}

/// Shared by the coordinators of one worker.
#[derive(Debug, Default)]
pub struct TransactionQueues {
    pub(crate) reads: ReadQueues,
    /// Shared with the other workers.
    pub(crate) writes: Arc<WriteQueues>,
    queues: RefCell<Queues>,
    last_number: Cell<u64>,
    /// The groups that have failed to answer their last request.
    pub(crate) silent_groups: RefCell<BTreeSet<PartitionId>>,
    /// The locks that batches have kept meeting, and until when they count as contended.
    contended: RefCell<BTreeMap<u64, u64>>,
}

impl TransactionQueues {
    /// Each worker has its own numbers, so that a connection's attempts stay distinct when it moves.
    pub fn of_worker(index: usize, writes: Arc<WriteQueues>) -> Self {
        TransactionQueues { last_number: Cell::new((index as u64) << 48), writes, ..Self::default() }
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.last_number.replace(self.last_number.get() + 1)
    }

    pub(crate) fn note_contention(&self, batch: &Call, now_ms: u64) {
        let mut contended = self.contended.borrow_mut();
        contended.retain(|_, until_ms| *until_ms > now_ms);
        if contended.len() < MAX_CONTENDED_KEYS {
            contended
                .extend(batch.keys().take(MAX_NOTED_KEYS).map(|key| (lock_of(key), now_ms + CONTENTION_MS)));
        }
    }

    pub(crate) fn is_any_contended<'k>(&self, keys: impl Iterator<Item = &'k Bytes>, now_ms: u64) -> bool {
        let contended = self.contended.borrow();
        !contended.is_empty()
            && keys.take(MAX_NOTED_KEYS).any(|key| contended.get(&lock_of(key)) > Some(&now_ms))
    }

    /// Returns the id of the member's queue if that is new, and must be run by the caller.
    pub(crate) fn enter(&self, member: Rc<Member>, joins_pipelines: bool) -> Option<u64> {
        let (Queues { by_id, by_lock, for_pipelines }, job) = (&mut *self.queues.borrow_mut(), &member.job);
        let keys = job.call.commands().flat_map(|(command, arguments)| {
            let is_written = !command.is_read() && command.name != "eval_ro";
            let keys = keys_of(command, arguments).unwrap_or_default().into_iter();
            keys.map(move |index| (lock_of(&arguments[index]), Some(&arguments[index]), is_written))
        });
        let mut locks = Vec::from_iter(keys.take(MAX_NOTED_KEYS));
        if let Some((_, script)) =
            job.call.commands().find(|(command, _)| job.was_refused && command.name == "eval")
        {
            let first = lock_of(&script[1]);
            let free = (0..QUEUES_PER_SCRIPT).find(|number| !by_lock.contains_key(&(first ^ number)));
            locks.push((first ^ free.unwrap_or(member.client % QUEUES_PER_SCRIPT), None, true));
        }
        let met = locks.iter().find_map(|(lock, key, _)| Some((by_lock.get(lock)?.0, *key)));
        let id = match met {
            Some((id, _)) => id,
            None if joins_pipelines => *for_pipelines.get_or_insert_with(|| self.next_number()),
            None => self.next_number(),
        };
        let (is_new, queue) = (!by_id.contains_key(&id), by_id.entry(id).or_default());
        queue.hot_key = met.and_then(|(_, key)| key.cloned());
        let note = |(lock, _, is_written): (u64, _, bool)| {
            let (owner, count) = by_lock.entry(is_written.then_some(lock)?).or_insert((id, 0));
            *count += usize::from(*owner == id);
            (*owner == id).then_some(lock)
        };
        let noted = locks.into_iter().filter_map(note).collect();
        queue.waiting.push_back((member, noted));
        is_new.then_some(id)
    }

    /// A key for which members of the queue wait.
    pub(crate) fn awaited_key(&self, id: u64) -> Option<Bytes> {
        let queues = self.queues.borrow();
        let queue = queues.by_id.get(&id)?;
        let (last, _) = queue.waiting.back()?;
        queue.hot_key.clone().or_else(|| last.job.call.keys().next().cloned())
    }

    /// The next batch, and a key that its members are likely to share. After `None` the queue is gone.
    pub(crate) fn take_batch(&self, id: u64) -> Option<(Vec<Rc<Member>>, Option<Bytes>)> {
        let Queues { by_id, by_lock, for_pipelines } = &mut *self.queues.borrow_mut();
        let (queue, mut weight, mut batch) = (by_id.get_mut(&id)?, 0, Vec::<Rc<Member>>::new());
        for_pipelines.take_if(|open| *open == id);
        for lock in queue.running_locks.drain(..) {
            if let Entry::Occupied(noted) = by_lock.entry(lock).and_modify(|(_, count)| *count -= 1)
                && noted.get().1 == 0
            {
                noted.remove();
            }
        }
        while let Some((member, locks)) = queue.waiting.pop_front_if(|(next, _)| {
            let is_atomic = next.job.parts.is_empty();
            let limit = if is_atomic { MAX_BATCH_COMMANDS } else { MAX_PART_COMMANDS };
            weight += if next.runs_alone.get() { limit + 1 } else { weight_of(&next.job.call) };
            batch.first().is_none_or(|first| weight <= limit && first.job.parts.is_empty() == is_atomic)
        }) {
            queue.running_locks.extend(locks);
            batch.push(member);
        }
        if batch.is_empty() {
            by_id.remove(&id);
            return None;
        }
        Some((batch, queue.hot_key.clone()))
    }
}
