//! Holds the waiting requests. The requests of one connection stay in order, and the connections wait in
//! queues.
//!
//! A request's timeout restarts whenever its queue makes progress, so it runs out only after a fault. When a
//! request is refused, so are those behind it on its connection, because they must not overtake it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consort_types::{BugId, PartitionId, Time, planted};

use super::abandoned::{Abandoned, RETRY_LEAD};
use super::order::{Arrival, Order};
use crate::bug::Bug;

/// A client that closes its connection after waiting this long has given up. One that closes it sooner never
/// meant to wait for the reply.
const GIVES_UP_AFTER: Duration = Duration::from_millis(500);
/// A request is not started with less time than this left, or an eighth of its timeout if that is less.
const MIN_TIME_TO_RUN: Duration = Duration::from_millis(500);
const REMEMBER_COST_FOR: Duration = Duration::from_secs(5);
/// A connection counts as light, and goes first, if the average request of its queue costs this many times as
/// much as its own.
const LIGHT_FACTOR: u64 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Run {
        deadline: Time,
    },
    /// The request has waited for the longest time allowed, or its client has left.
    Refuse,
    /// The request's queue has made no progress for the whole of its timeout.
    Stalled,
}

/// Identifies a queue by what its requests have in common, and by whether they continue pipelines. Such
/// requests have their own queues, which never count as flooded, because their clients are being served and
/// have not given up.
pub(super) type QueueId<K> = (K, bool);

#[derive(Debug)]
pub(super) struct Queues<K, T> {
    /// The queues that have a waiting connection. An empty queue is removed.
    queues: BTreeMap<QueueId<K>, Queue>,
    /// The waiting requests of each connection that has any.
    waiting: BTreeMap<u64, Waiting<T>>,
    served: BTreeMap<u64, Served>,
    abandoned: Abandoned,
    /// How long the last client that gave up had waited. It predicts when others will retry. That is needed
    /// because a retry on a pooled connection can arrive before the first connection is closed, and must be
    /// recognised before it is admitted.
    client_timeout: Duration,
    /// Whether the queues are certain to make progress, in which case no request times out.
    pub always_advances: bool,
    pub planted: Option<BugId>,
}

#[derive(Debug, Default)]
struct Queue {
    order: Order,
    advanced_at: Time,
    mean_cost: u64,
}

#[derive(Debug, Default)]
struct Served {
    /// If the connection sends again by this time, its client waits for replies and so is not new load.
    expected_until: Time,
    /// The highest recent cost of the connection's requests. It is halved with each request.
    cost: u64,
}

#[derive(Debug)]
struct Waiting<T> {
    entries: VecDeque<Entry<T>>,
    /// When the connection's first request reached the front of `entries`.
    since: Time,
    /// The time after `since` that nodes have spent on long commands. It does not count as waiting.
    excused: Duration,
    /// When the connection's queue, or the connection's previous request, last made progress.
    advanced_at: Time,
    /// Whether the client has given up. Its requests then wait no longer than their own timeout.
    is_abandoned: bool,
}

#[derive(Debug)]
struct Entry<T> {
    item: T,
    group: Option<PartitionId>,
    arrived: Time,
    timeout: Duration,
    refusal: Option<Verdict>,
}

impl<T> Waiting<T> {
    /// The verdict on the first request. A request that has almost no time left is refused, because it would
    /// time out while it runs, and its outcome would be unknown.
    fn verdict(&self, has_advanced: bool, now: Time) -> Verdict {
        let Entry { arrived, timeout, refusal, .. } = self.entries[0];
        let deadline = if has_advanced { now } else { arrived.max(self.advanced_at) } + timeout;
        let is_stalled = now + MIN_TIME_TO_RUN.min(timeout / 8) > deadline;
        refusal.unwrap_or(if is_stalled { Verdict::Stalled } else { Verdict::Run { deadline } })
    }

    fn refuse_all(&mut self) {
        self.entries.iter_mut().for_each(|entry| entry.refusal = Some(Verdict::Refuse));
    }
}

impl<K: Copy + Ord, T> Queues<K, T> {
    pub fn new(planted: Option<BugId>) -> Self {
        let (queues, waiting, served, abandoned, client_timeout) = Default::default();
        Queues { queues, waiting, served, abandoned, client_timeout, always_advances: false, planted }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn contains(&self, queue: QueueId<K>) -> bool {
        self.queues.contains_key(&queue)
    }

    pub fn between(&self, first: K, last: K) -> impl Iterator<Item = QueueId<K>> {
        self.queues.range((first, false)..=(last, true)).map(|(id, _)| *id)
    }

    /// Whether more requests wait in a queue than can be served within a timeout.
    pub fn is_flooded(&self, queue: QueueId<K>) -> bool {
        self.queues.get(&queue).is_some_and(|queue| queue.order.is_flooded())
    }

    pub fn is_backlog(&self, queue: QueueId<K>, now: Time) -> bool {
        self.queues.get(&queue).is_some_and(|queue| queue.order.is_backlog(now))
    }

    /// Whether some client in the queue has waited more than twice as long as the last one that gave up.
    pub fn has_patient(&self, queue: QueueId<K>, now: Time) -> bool {
        self.queues.get(&queue).is_some_and(|queue| queue.order.longest_wait(now) > self.client_timeout * 2)
    }

    pub fn has_retries(&self, queue: QueueId<K>, now: Time) -> bool {
        self.queues.get(&queue).is_some_and(|queue| now < queue.order.has_retries_until)
    }

    #[inline]
    pub fn first_of(&self, connection: u64) -> Option<&T> {
        self.waiting.get(&connection).map(|waiting| &waiting.entries[0].item)
    }

    /// The waiting requests, each with the deadline that it has if its queue makes no more progress.
    pub fn items(&mut self) -> impl Iterator<Item = (&mut T, Time)> {
        self.waiting.values_mut().flat_map(|Waiting { entries, advanced_at, .. }| {
            entries.iter_mut().map(|it| (&mut it.item, it.arrived.max(*advanced_at) + it.timeout))
        })
    }

    /// Adds a request behind the others of its connection. Returns whether it is the connection's only one.
    pub fn push(
        &mut self,
        connection: u64,
        (group, item): (Option<PartitionId>, T),
        deadline: Time,
        now: Time,
    ) -> bool {
        let new = || Waiting {
            entries: VecDeque::with_capacity(1),
            since: now,
            excused: Duration::ZERO,
            advanced_at: now,
            is_abandoned: false,
        };
        let entries = &mut self.waiting.entry(connection).or_insert_with(new).entries;
        entries.push_back(Entry { item, group, arrived: now, timeout: deadline.since(now), refusal: None });
        entries.len() == 1
    }

    /// Moves a connection's last `count` requests before its others.
    pub fn move_to_front(&mut self, connection: u64, count: usize) {
        self.waiting.entry(connection).and_modify(|waiting| waiting.entries.rotate_right(count));
    }

    /// Puts a connection into a queue. It must have a waiting request, and be in no other queue.
    pub fn join(&mut self, id: QueueId<K>, connection: u64, fingerprint: Option<u64>, now: Time) {
        let queue = self.queues.entry(id).or_default();
        let are_distinct = queue.order.are_requests_distinct();
        let earlier = fingerprint.and_then(|it| self.abandoned.find(it, are_distinct, now));
        let arrival = match self.served.get(&connection) {
            _ if planted!(self, Bug::OldestWritesServed) => Arrival::Continuing,
            Some(served) if served.cost < queue.mean_cost / LIGHT_FACTOR => Arrival::Light,
            _ if id.1 => Arrival::Continuing,
            _ if earlier.is_some_and(|earlier| self.abandoned.requests.remove(&earlier)) => Arrival::Retry,
            _ if fingerprint.is_some_and(|it| queue.order.is_timing_out(it, self.client_timeout, now)) => {
                Arrival::Retry
            }
            Some(served) if now <= served.expected_until => Arrival::Continuing,
            _ => Arrival::New,
        };
        queue.order.join(
            (connection, fingerprint),
            arrival,
            self.waiting[&connection].entries[0].timeout,
            now,
        );
    }

    /// Takes the next connection out of a queue.
    pub fn next_in(&mut self, id: QueueId<K>, now: Time) -> Option<u64> {
        let queue = self.queues.get_mut(&id)?;
        let next = queue.order.take_next(self.always_advances, now)?;
        self.waiting.entry(next).and_modify(|it| it.advanced_at = it.advanced_at.max(queue.advanced_at));
        if queue.order.is_empty() {
            self.queues.remove(&id);
        }
        Some(next)
    }

    /// Whether the connection's first request will be refused.
    pub fn is_late(&self, connection: u64, now: Time) -> bool {
        let verdict = self.waiting.get(&connection).map(|it| it.verdict(self.always_advances, now));
        matches!(verdict, Some(Verdict::Refuse | Verdict::Stalled))
    }

    /// Takes the first request of a connection that is in no queue.
    pub fn pop(&mut self, connection: u64, now: Time) -> (T, Verdict) {
        let waiting = self.waiting.get_mut(&connection).expect("it has a request");
        let verdict = waiting.verdict(self.always_advances, now);
        let Entry { item, group, refusal, .. } = waiting.entries.pop_front().expect("none is empty");
        if verdict == Verdict::Stalled && refusal.is_none() {
            // The fault of one group must not fail the requests for others.
            let behind = waiting.entries.iter_mut().filter(|entry| entry.group == group);
            behind.for_each(|entry| entry.refusal = Some(verdict));
        }
        (waiting.since, waiting.excused) = (now, Duration::ZERO);
        if waiting.entries.is_empty() {
            self.waiting.remove(&connection);
        }
        (item, verdict)
    }

    /// Notes that a request of this connection has made progress. That restarts the timeouts of the
    /// connection's waiting requests, and of those in the queues for `key`.
    pub fn on_progress(&mut self, key: K, connection: u64, now: Time) {
        self.waiting.entry(connection).and_modify(|waiting| waiting.advanced_at = now);
        self.on_all_progress(key, key, now);
    }

    pub fn on_all_progress(&mut self, first: K, last: K, now: Time) {
        if !planted!(self, Bug::PatientClientRefused) {
            self.queues
                .range_mut((first, false)..=(last, true))
                .for_each(|(_, queue)| queue.advanced_at = now);
        }
    }

    /// Records the cost of a request that has been served. If the connection sends again `within` that time,
    /// its client counts as having waited for the reply.
    pub fn on_served(&mut self, (key, connection): (K, u64), cost: u64, within: Duration, now: Time) {
        if self.is_empty() {
            return;
        }
        self.waiting.entry(connection).and_modify(|waiting| waiting.advanced_at = now);
        for (_, queue) in self.queues.range_mut((key, false)..=(key, true)) {
            queue.mean_cost = queue.mean_cost - queue.mean_cost / 16 + cost / 16;
        }
        let served = self.served.entry(connection).or_default();
        *served = Served { expected_until: now + within, cost: cost.max(served.cost / 2) };
    }

    /// Notes that a client has closed its connection. Its lone request is dropped if other connections can
    /// use the place. A pipeline may have begun to take effect, so it may continue until its timeout.
    pub fn on_closed(&mut self, connection: u64, is_lone: bool, fingerprint: Option<u64>, now: Time) {
        let has_others = self.waiting.len() > 1;
        if let Some(waiting) = self.waiting.get_mut(&connection)
            && has_others
            && now.since(waiting.since) >= GIVES_UP_AFTER
        {
            (waiting.is_abandoned, self.client_timeout) = (true, now.since(waiting.since));
            if is_lone && waiting.entries.len() == 1 {
                waiting.refuse_all();
            }
            if let Some(fingerprint) = fingerprint
                && !self.queues.values_mut().any(|it| it.order.mark_retry(fingerprint, now - RETRY_LEAD))
            {
                self.abandoned.requests.insert((fingerprint, now));
            }
        }
    }

    pub fn withdraw(&mut self, connection: u64) {
        self.waiting.entry(connection).and_modify(Waiting::refuse_all);
    }

    /// Notes that a client has given up a request that had already left this queue. Replies come too late, so
    /// the queue counts as flooded.
    pub fn on_late_reply(&mut self, key: K) {
        let may_overflow = !planted!(self, Bug::OldestWritesServed);
        self.queues.entry((key, false)).and_modify(|queue| queue.order.has_overflowed |= may_overflow);
    }

    /// Postpones all deadlines, because the time that a node spends on a long command must not count against
    /// the requests that wait for it.
    pub fn postpone_deadlines(&mut self, pause: Duration, now: Time) {
        for waiting in self.waiting.values_mut() {
            waiting.excused = now.since(waiting.since).min(waiting.excused + pause);
            let arrivals = waiting.entries.iter_mut().map(|entry| &mut entry.arrived);
            arrivals.chain([&mut waiting.advanced_at]).for_each(|at| *at = now.min(*at + pause));
        }
    }

    /// Takes out of the queues, and returns, the connections whose first request must be refused. A request
    /// may wait for `max_wait`, or for its timeout if that is longer.
    pub fn take_late(&mut self, max_wait: Duration, now: Time) -> Vec<u64> {
        self.served.retain(|_, served| now <= served.expected_until + REMEMBER_COST_FOR);
        self.abandoned.expire(now);
        if self.waiting.is_empty() {
            self.client_timeout = Duration::ZERO;
        }
        let mut late = Vec::new();
        if planted!(self, Bug::ExpiredWriteProposed) {
            return late;
        }
        let may_overflow = !planted!(self, Bug::OldestWritesServed);
        self.queues.retain(|(_, is_pipelined), queue| {
            let before = late.len();
            queue.order.remove(now, |connection| {
                let waiting = self.waiting.get_mut(&connection).expect("it has a request");
                waiting.advanced_at = waiting.advanced_at.max(queue.advanced_at);
                let max_wait = if waiting.is_abandoned { Duration::ZERO } else { max_wait };
                if now.since(waiting.since + waiting.excused) > max_wait.max(waiting.entries[0].timeout) {
                    waiting.refuse_all();
                }
                let is_late = !matches!(waiting.verdict(self.always_advances, now), Verdict::Run { .. });
                late.extend(is_late.then_some(connection));
                is_late
            });
            queue.order.has_overflowed |= late.len() > before && !is_pipelined && may_overflow;
            !queue.order.is_empty()
        });
        late
    }
}
