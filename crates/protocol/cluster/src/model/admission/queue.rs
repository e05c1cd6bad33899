//! Waiting requests: each connection's in order, and the connections in queues.
//!
//! Once a queue is too long to be served in time, the newest connections go first. Otherwise every request
//! would wait until its client has given up, and the retries would keep the queue long for ever.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use consort_types::{BugId, Time, planted};

use crate::bug::Bug;

/// A client that closes its connection sooner never meant to wait for the reply.
const GIVES_UP_AFTER: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Run { deadline: Time },
    Refuse,
}

/// What the requests of a queue have in common, and whether they continue pipelines. Those have their own
/// queues, in which nobody overtakes: their clients are being served, and have not given up.
pub(super) type QueueId<K> = (K, bool);

#[derive(Debug)]
pub(super) struct Queues<K, T> {
    /// None is empty.
    queues: BTreeMap<QueueId<K>, Queue>,
    /// None is empty.
    waiting: BTreeMap<u64, Waiting<T>>,
    /// A connection that sends again by this time slows down by itself, so it is not new.
    expected_until: BTreeMap<u64, Time>,
    pub planted: Option<BugId>,
}

#[derive(Debug, Default)]
struct Queue {
    in_turn: VecDeque<Place>,
    /// Served before the others, and from the end.
    newest: Vec<u64>,
    /// Whether a request has run out of time.
    has_overflowed: bool,
}

#[derive(Debug)]
struct Place {
    connection: u64,
    since: Time,
    /// The length of the queue at that time.
    number: u32,
}

#[derive(Debug)]
struct Waiting<T> {
    entries: VecDeque<Entry<T>>,
    /// A pipelined request's timeout starts when the one before it has been served.
    advanced_at: Time,
    is_abandoned: bool,
}

#[derive(Debug)]
struct Entry<T> {
    item: T,
    arrived: Time,
    timeout: Duration,
}

impl<T> Waiting<T> {
    fn began(&self) -> Time {
        self.entries[0].arrived.max(self.advanced_at)
    }

    /// Whether the first request would be done after so many eighths of its timeout, if it `needs` that long.
    fn is_late(&self, eighths: u32, needs: Duration, now: Time) -> bool {
        let timeout = self.entries[0].timeout;
        self.is_abandoned || now.since(self.began()) + needs.min(timeout / 2) > timeout / 8 * eighths
    }
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.in_turn.is_empty() && self.newest.is_empty()
    }

    /// Estimates a newcomer's wait from how fast the first connection has advanced.
    fn is_too_long(&self, timeout: Duration, now: Time) -> bool {
        let is_slow = |first: &Place| {
            let waited = now.since(first.since);
            waited >= timeout / 8 && waited * self.in_turn.len() as u32 / first.number >= timeout / 8 * 5
        };
        !self.newest.is_empty() || self.in_turn.front().is_some_and(is_slow)
    }
}

impl<K: Copy + Ord, T> Queues<K, T> {
    pub fn new(planted: Option<BugId>) -> Self {
        Queues { queues: BTreeMap::new(), waiting: BTreeMap::new(), expected_until: BTreeMap::new(), planted }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn contains(&self, queue: QueueId<K>) -> bool {
        self.queues.contains_key(&queue)
    }

    /// Whether more requests wait in a queue than can be served in time.
    pub fn is_flooded(&self, queue: QueueId<K>) -> bool {
        self.queues.get(&queue).is_some_and(|queue| !queue.newest.is_empty() || queue.has_overflowed)
    }

    #[inline]
    pub fn first_of(&self, connection: u64) -> Option<&T> {
        self.waiting.get(&connection).map(|waiting| &waiting.entries[0].item)
    }

    /// Returns whether it is the connection's first.
    pub fn push(&mut self, connection: u64, item: T, deadline: Time, now: Time) -> bool {
        let new = || Waiting { entries: VecDeque::with_capacity(1), advanced_at: now, is_abandoned: false };
        let entries = &mut self.waiting.entry(connection).or_insert_with(new).entries;
        entries.push_back(Entry { item, arrived: now, timeout: deadline.since(now) });
        entries.len() == 1
    }

    /// The connection must have a request, and be in no queue.
    pub fn join(&mut self, id: QueueId<K>, connection: u64, now: Time) {
        let is_new = !id.1 && self.expected_until.get(&connection).is_none_or(|until| *until < now);
        let (queue, timeout) =
            (self.queues.entry(id).or_default(), self.waiting[&connection].entries[0].timeout);
        if is_new && queue.is_too_long(timeout, now) && !planted!(self, Bug::OldestWritesServed) {
            return queue.newest.push(connection);
        }
        queue.in_turn.push_back(Place { connection, since: now, number: queue.in_turn.len() as u32 + 1 });
    }

    /// Takes the next connection out of a queue.
    pub fn next_in(&mut self, id: QueueId<K>) -> Option<u64> {
        let queue = self.queues.get_mut(&id)?;
        let next = queue.newest.pop().or_else(|| queue.in_turn.pop_front().map(|place| place.connection));
        if queue.is_empty() {
            self.queues.remove(&id);
        }
        next
    }

    /// Whether the connection's first request has too little time left.
    pub fn is_late(&self, connection: u64, now: Time) -> bool {
        self.waiting.get(&connection).is_some_and(|waiting| waiting.is_late(7, Duration::ZERO, now))
            && !planted!(self, Bug::ExpiredWriteProposed)
    }

    /// Takes the first request of a connection that is in no queue.
    pub fn pop(&mut self, connection: u64, now: Time) -> (T, Verdict) {
        let is_late = self.is_late(connection, now);
        let waiting = self.waiting.get_mut(&connection).expect("it has a request");
        let began = waiting.began();
        let Entry { item, timeout, .. } = waiting.entries.pop_front().expect("none is empty");
        if waiting.entries.is_empty() {
            self.waiting.remove(&connection);
        }
        (item, if is_late { Verdict::Refuse } else { Verdict::Run { deadline: began + timeout } })
    }

    /// A client that only waited for this request sends its next one `within` that time.
    pub fn on_served(&mut self, connection: u64, within: Duration, now: Time) {
        match self.waiting.get_mut(&connection) {
            Some(waiting) => waiting.advanced_at = now,
            None if self.queues.is_empty() => {}
            None => _ = self.expected_until.insert(connection, now + within),
        }
    }

    /// Gives up a lone request whose client has, if others can use its place.
    pub fn on_closed(&mut self, connection: u64, now: Time) {
        let has_others = self.waiting.len() > 1;
        if let Some(waiting) = self.waiting.get_mut(&connection).filter(|it| it.entries.len() == 1) {
            waiting.is_abandoned = has_others && now.since(waiting.began()) >= GIVES_UP_AFTER;
        }
    }

    /// Time that a node spends on a long command counts against no request, unless new ones flood its queue.
    pub fn postpone_deadlines(&mut self, pause: Duration, now: Time) {
        let flooded = self.queues.values().filter(|queue| queue.newest.len() > queue.in_turn.len());
        let excess: BTreeSet<u64> = flooded
            .flat_map(|queue| {
                queue.in_turn.iter().map(|place| place.connection).chain(queue.newest.iter().copied())
            })
            .collect();
        for (_, waiting) in self.waiting.iter_mut().filter(|(connection, _)| !excess.contains(connection)) {
            let arrivals = waiting.entries.iter_mut().map(|entry| &mut entry.arrived);
            arrivals.chain([&mut waiting.advanced_at]).for_each(|at| *at = now.min(*at + pause));
        }
    }

    /// Takes the connections out of the queues whose first requests cannot finish in time. A request that
    /// runs `needs` some time too, or its outcome would be unknown.
    pub fn take_late(&mut self, needs: impl Fn(K) -> Duration, now: Time) -> Vec<u64> {
        self.expected_until.retain(|_, until| now <= *until);
        let mut late = Vec::new();
        if planted!(self, Bug::ExpiredWriteProposed) {
            return late;
        }
        self.queues.retain(|(key, _), queue| {
            let (needs, before) = (needs(*key), late.len());
            let mut stays = |connection: u64, (eighths, needs)| {
                let is_late = self.waiting[&connection].is_late(eighths, needs, now);
                late.extend(is_late.then_some(connection));
                !is_late
            };
            // If nobody overtakes, the queue may be a single burst that just fits.
            let eighths = if queue.newest.is_empty() && !needs.is_zero() { 8 } else { 7 };
            queue.in_turn.retain(|place| stays(place.connection, (eighths, needs)));
            // Those that newer ones have overtaken have little chance, and late retries would prolong the
            // overload.
            let limit = if queue.has_overflowed { (1, Duration::ZERO) } else { (7, needs) };
            queue.newest.retain(|connection| stays(*connection, limit));
            queue.has_overflowed |= late.len() > before;
            !queue.is_empty()
        });
        late
    }
}
