//! Gathers the [independent](consort_cluster::model::independent) writes across groups of a node's
//! connections. Those that arrive while a transaction runs form the next one, whichever worker has them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use consort_cluster::model::request::{Call, Reply};

use crate::job::{MAX_BATCH_COMMANDS, weight_of};

/// Limits how long the coordinator and a leader are busy with one transaction.
const MAX_WEIGHT: usize = 2 * MAX_BATCH_COMMANDS;
const PAUSE_MS: u64 = 3000;

/// The keyspaces that a connection's requests use. The groups of another one may be much slower.
pub(crate) type Keyspaces = Vec<u16>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Why a transaction has left out a connection's remaining requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stop {
    None,
    /// They may succeed in the next transaction.
    Conflict,
    /// They need a transaction that waits for locks and for groups, and that gives reasons for refusals.
    NeedsLocks,
}

#[derive(Debug)]
pub(crate) struct Progress {
    /// To the first requests.
    pub replies: Vec<Reply>,
    pub stop: Stop,
}

/// A connection's consecutive requests.
#[derive(Debug)]
pub(crate) struct Writer {
    pub calls: Vec<Call>,
    pub client: u64,
    pub is_withdrawn: Arc<AtomicBool>,
    weight: usize,
    outcome: Mutex<(Option<Progress>, Option<Waker>)>,
}

impl Writer {
    pub fn new(calls: Vec<Call>, client: u64, is_withdrawn: Arc<AtomicBool>) -> Arc<Writer> {
        let weight = calls.iter().map(weight_of).sum();
        Arc::new(Writer { calls, client, is_withdrawn, weight, outcome: Mutex::default() })
    }

    pub fn finish(&self, progress: Progress) {
        let (_, waker) = std::mem::replace(&mut *lock(&self.outcome), (Some(progress), None));
        waker.into_iter().for_each(Waker::wake);
    }

    pub async fn progress(&self) -> Progress {
        poll_fn(|cx| {
            let (progress, _) =
                std::mem::replace(&mut *lock(&self.outcome), (None, Some(cx.waker().clone())));
            progress.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

#[derive(Debug, Default)]
struct Queue {
    writers: VecDeque<Arc<Writer>>,
    weight: usize,
}

/// What the caller of [`WriteQueues::enter`] finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entered {
    /// The caller must run the queue's transactions until [`WriteQueues::close_if_empty`] returns true.
    New,
    Gathering,
    /// Waiting would not make the next transaction any larger.
    Full,
}

#[derive(Debug, Default)]
pub struct WriteQueues {
    queues: Mutex<BTreeMap<Keyspaces, Queue>>,
    paused_until_ms: AtomicU64,
}

impl WriteQueues {
    /// A group has not answered in time. If overload is the cause, further transactions would add to it in
    /// vain, whereas requests that wait for their locks are admitted one by one.
    pub(crate) fn pause(&self, now_ms: u64) {
        self.paused_until_ms.store(now_ms + PAUSE_MS, Ordering::Relaxed);
    }

    pub(crate) fn is_paused(&self, now_ms: u64) -> bool {
        now_ms < self.paused_until_ms.load(Ordering::Relaxed)
    }

    pub(crate) fn enter(&self, keyspaces: Keyspaces, writer: Arc<Writer>) -> Entered {
        let mut queues = lock(&self.queues);
        let entry = queues.entry(keyspaces);
        let (is_new, queue) = (matches!(entry, Entry::Vacant(_)), entry.or_default());
        queue.weight += writer.weight;
        queue.writers.push_back(writer);
        match () {
            () if is_new => Entered::New,
            () if queue.weight >= MAX_WEIGHT => Entered::Full,
            () => Entered::Gathering,
        }
    }

    /// `None` unless a transaction is running or gathering.
    pub(crate) fn waiting(&self, keyspaces: &Keyspaces) -> Option<usize> {
        Some(lock(&self.queues).get(keyspaces)?.writers.len())
    }

    pub(crate) fn has(&self, keyspaces: &Keyspaces, writer: &Arc<Writer>) -> bool {
        lock(&self.queues)
            .get(keyspaces)
            .is_some_and(|queue| queue.writers.iter().any(|it| Arc::ptr_eq(it, writer)))
    }

    /// The writers of the next transaction. With `only_full`, there are none unless they fill it.
    pub(crate) fn take(&self, keyspaces: &Keyspaces, only_full: bool) -> Vec<Arc<Writer>> {
        let (mut queues, mut writers, mut weight) = (lock(&self.queues), Vec::new(), 0);
        let Some(queue) = queues.get_mut(keyspaces).filter(|it| !only_full || it.weight >= MAX_WEIGHT) else {
            return writers;
        };
        while let Some(writer) = queue.writers.pop_front_if(|_| weight < MAX_WEIGHT) {
            weight += writer.weight;
            writers.push(writer);
        }
        queue.weight -= weight;
        writers
    }

    pub(crate) fn close_if_empty(&self, keyspaces: &Keyspaces) -> bool {
        let mut queues = lock(&self.queues);
        queues.get(keyspaces).is_some_and(|queue| queue.writers.is_empty())
            && queues.remove(keyspaces).is_some()
    }
}
