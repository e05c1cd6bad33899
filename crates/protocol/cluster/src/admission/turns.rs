//! Shares a worker's time among its requests.
//!
//! A worker handles its inputs in batches, one input in each *step*. Requests run as they arrive until they
//! have used the batch's [`SLICE`]. The rest wait in the queues of their groups and operations, and the queue
//! that has used the least time is next (start-time fair queueing: Goyal et al., 1996). Heartbeats,
//! replication and disk completions never wait here.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consort_types::{BugId, PartitionId, Time, planted};

use super::MAX_BATCH_TIME;
use super::queue::{QueueId, Queues, Verdict};
use crate::bug::Bug;

/// The time that requests may use in one batch. It is enough for thousands of ordinary commands, so that
/// those never need to queue.
const SLICE: Duration = Duration::from_millis(10);
/// A connection may run requests for this long before the next connection gets its turn.
const TURN: Duration = Duration::from_millis(2);
/// The time that a request is charged for each byte, because it is copied to the log and to peers after its
/// step has been measured.
const NANOS_PER_BYTE: u64 = 2;
/// A long request delays all outputs of its batch, so it waits while up to this many short batches go first.
const MAX_DEFERRALS: u32 = 3;
/// A client that waits for its replies sends its next request within this time. It allows for the commit and
/// the reply, which also wait for a few other turns.
const CONTINUES_WITHIN: Duration = Duration::from_millis(100);

/// A group and an [operation](super::operation_of).
type Key = (PartitionId, u8);

#[derive(Debug)]
pub struct Turns<T> {
    /// The waiting requests, each with its key and its size.
    queues: Queues<Key, (Key, usize, T)>,
    accounts: BTreeMap<QueueId<Key>, Account>,
    /// The queues, ordered by the time that they have used. Some of them may have become empty.
    order: BTreeSet<(Duration, QueueId<Key>)>,
    /// The time used by the queue that was served last. A queue that was idle starts from this level, so it
    /// cannot save up time.
    level: Duration,
    /// The connection whose turn it is. Every other waiting connection is in a queue.
    current: Option<Turn>,
    /// The size of the request that the current step runs.
    running_bytes: Option<usize>,
    /// The current batch. It is `None` for a worker that reports no times, whose requests never wait.
    batch: Option<Batch>,
    deferrals: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct Account {
    used: Duration,
    last_turn: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Turn {
    queue: QueueId<Key>,
    connection: u64,
    used: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Batch {
    began: Time,
    step_began: Time,
    /// When the batch's latest step ended.
    time: Time,
    used_nanos: u64,
    has_stepped: bool,
    is_full: bool,
    /// Whether the previous batch ran a long request. New requests must then queue here, because if each of
    /// them filled a batch, heartbeats would wait behind them all.
    follows_long_request: bool,
}

impl<T> Turns<T> {
    pub fn new(planted: Option<BugId>) -> Self {
        Turns {
            queues: Queues::new(planted),
            accounts: BTreeMap::new(),
            order: BTreeSet::new(),
            level: Duration::ZERO,
            current: None,
            running_bytes: None,
            batch: None,
            deferrals: 0,
        }
    }

    pub fn has_waiting(&self) -> bool {
        !self.queues.is_empty()
    }

    pub fn holds(&self, connection: u64) -> bool {
        self.queues.first_of(connection).is_some()
    }

    pub fn batch_time(&self) -> Duration {
        self.batch.map_or(Duration::ZERO, |batch| batch.time.since(batch.began))
    }

    pub fn last_step_time(&self) -> Duration {
        self.batch.map_or(Duration::ZERO, |batch| batch.time.since(batch.step_began))
    }

    pub fn begin_batch(&mut self, now: Time) {
        if !planted!(self.queues, Bug::UnfairTurns) {
            self.batch = Some(Batch {
                began: now,
                step_began: now,
                time: now,
                used_nanos: 0,
                has_stepped: false,
                is_full: false,
                follows_long_request: self.batch.is_some_and(|last| last.is_full)
                    && self.batch_time() >= MAX_BATCH_TIME,
            });
        }
    }

    /// Whether a request may run in the current step. Otherwise it must be [pushed](Turns::push).
    #[inline]
    pub fn try_run(&mut self, bytes: usize) -> bool {
        let Some(batch) = &self.batch else { return true };
        let is_free = !batch.is_full
            && !batch.follows_long_request
            && self.running_bytes.is_none()
            && self.queues.is_empty();
        if is_free {
            self.running_bytes = Some(bytes);
        }
        is_free
    }

    pub fn push(&mut self, connection: u64, request: (Key, usize, T), deadline: Time, now: Time) {
        if self.queues.push(connection, (Some(request.0.0), request), deadline, now) {
            self.join(connection, false, now);
        }
    }

    /// Lets the last `count` requests that were pushed for a connection go before its others.
    pub fn move_to_front(&mut self, connection: u64, count: usize) {
        self.queues.move_to_front(connection, count);
    }

    fn join(&mut self, connection: u64, is_pipelined: bool, now: Time) {
        let Some(&(key, ..)) = self.queues.first_of(connection) else { return };
        self.queues.join((key, is_pipelined), connection, None, now);
        self.schedule((key, is_pipelined), None);
    }

    /// Gives a queue its place in the order, after charging it the length of the `turn` that it has just had.
    fn schedule(&mut self, queue: QueueId<Key>, turn: Option<Duration>) {
        // Groups get equal shares of the time, so a turn costs more if its group has several queues.
        let ((group, _), _) = queue;
        let share = |turn| turn * self.queues.between((group, 0), (group, u8::MAX)).count().max(1) as u32;
        let account = self.accounts.entry(queue).or_default();
        self.order.remove(&(account.used, queue));
        account.used = account.used.max(self.level) + turn.map(share).unwrap_or_default();
        account.last_turn = turn.unwrap_or(account.last_turn);
        self.order.insert((account.used, queue));
    }

    /// The request that the next step must [take](Turns::take), if this batch has time for it.
    pub fn select(&mut self) -> Option<&T> {
        let batch = self.batch.as_mut().filter(|batch| !batch.is_full)?;
        while self.current.is_none() {
            let &(used, queue) = self.order.first()?;
            if self.queues.contains(queue) && self.accounts[&queue].last_turn > SLICE / 2 {
                if self.deferrals == 0 || (batch.has_stepped && self.deferrals < MAX_DEFERRALS) {
                    (self.deferrals, batch.is_full) = (self.deferrals + 1, true);
                    return None;
                }
                self.deferrals = 0;
            }
            self.order.pop_first();
            if let Some(connection) = self.queues.next_in(queue, batch.time) {
                (self.level, self.current) = (used, Some(Turn { queue, connection, used: Duration::ZERO }));
            }
        }
        self.queues.first_of(self.current?.connection).map(|(.., item)| item)
    }

    pub fn take(&mut self) -> Option<(T, Verdict)> {
        let ((_, bytes, item), verdict) = self.queues.pop(self.current?.connection, self.batch?.time);
        self.running_bytes = Some(bytes);
        Some((item, verdict))
    }

    #[inline]
    pub fn end_step(&mut self, now: Time) {
        let Some(batch) = &mut self.batch else { return };
        let began = std::mem::replace(&mut batch.time, now);
        (batch.has_stepped, batch.step_began) = (true, began);
        let Some(bytes) = self.running_bytes.take() else { return };
        let nanos = now.0.saturating_sub(began.0) + bytes as u64 * NANOS_PER_BYTE;
        batch.used_nanos += nanos;
        batch.is_full = batch.used_nanos >= SLICE.as_nanos() as u64;
        if let Some(turn) = self.current {
            self.continue_turn(Turn { used: turn.used + Duration::from_nanos(nanos), ..turn }, now);
        }
    }

    fn continue_turn(&mut self, turn: Turn, now: Time) {
        self.current = Some(turn).filter(|turn| turn.used < TURN && self.holds(turn.connection));
        if self.current.is_none() {
            let (cost, within) = (turn.used.as_nanos() as u64, CONTINUES_WITHIN + turn.used * 4);
            self.queues.on_served((turn.queue.0, turn.connection), cost, within, now);
            self.schedule(turn.queue, Some(turn.used));
            self.join(turn.connection, true, now);
        }
    }

    pub fn waiting(&mut self) -> impl Iterator<Item = &mut T> {
        self.queues.items().map(|((.., item), _)| item)
    }

    /// Takes the requests whose clients have left. Call it several times a second.
    ///
    /// No other request is refused here. The gates already limit their number, and later requests of the same
    /// connection may be on their way, which would overtake a refused one.
    pub fn take_late(&mut self, now: Time) -> Vec<T> {
        let mut late = Vec::new();
        self.queues.always_advances = true;
        for connection in self.queues.take_late(Duration::MAX, now) {
            while self.queues.is_late(connection, now) {
                late.push(self.queues.pop(connection, now).0.2);
            }
            self.join(connection, true, now);
        }
        if self.queues.is_empty() {
            self.accounts.clear();
            self.order.clear();
        }
        late
    }

    pub fn on_closed(&mut self, connection: u64, now: Time) {
        self.queues.on_closed(connection, true, None, now);
    }

    pub fn withdraw(&mut self, connection: u64) {
        self.queues.withdraw(connection);
    }

    pub fn postpone_deadlines(&mut self, pause: Duration, now: Time) {
        self.queues.postpone_deadlines(pause, now);
    }
}
