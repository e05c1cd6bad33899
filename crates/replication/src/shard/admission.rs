//! Admission: while a link is congested, clients' writes wait here instead of in its queue.
//!
//! A write that waits here has had no effect, so it can be refused, and costs no bandwidth if it is. Each
//! group has a [`Window`] for large writes and one for small ones, at which the connections take turns. A
//! connection's later requests wait behind its write. To the rest of the shard they merely arrive late.
//!
//! Once the line is too long to be served in time, the newest connections go first. Otherwise every write
//! would wait until its client has given up, and the retries would keep the line long for ever.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consort_core::{CATALOGUE, Now, PartitionId, Time, planted};
use consort_raft::distance::extra_window_bytes;
use consort_raft::window::Window;
use consort_resp::ErrorCode;

use super::Shard;
use crate::bug::Bug;
use crate::contract::outbox::{Requester, is_read_only};
use crate::model::congestion::{Congestion, TARGET_DELAY};
use crate::model::refusal::Refusal;
use crate::model::request::{Call, Reply, Request, RequestId};

/// Smaller writes are counted only during congestion, which saves processor time.
const LARGE_WRITE_BYTES: usize = 1 << 10;
/// What a write adds to its arguments on a link.
const OVERHEAD_BYTES: usize = 64;
/// A connection that writes again this soon after a reply slows down by itself, so it is not new.
const CONTINUES_WITHIN: Duration = Duration::from_millis(10);
/// Longer ones come from failovers, and say nothing about the next write.
const MAX_LATENCY: Duration = Duration::from_secs(1);
const FORGET_AFTER: Duration = Duration::from_secs(10);

const OVERLOADED: Refusal = Refusal::constant(
    ErrorCode::Busy,
    "the links between the nodes cannot carry this many writes, nothing was done",
);

/// A group, and whether the writes are large.
type Class = (PartitionId, bool);

#[derive(Debug, Default)]
pub(super) struct Admission {
    /// `None` while no link is congested.
    limits: Option<Limits>,
    lines: BTreeMap<Class, Line>,
    /// With the size, the connection and the start of each.
    in_flight: BTreeMap<RequestId, (Class, usize, u64, Time)>,
    /// Each of these connections is in the line of its first request.
    waiting: BTreeMap<u64, Waiting>,
    answered_at: BTreeMap<u64, Time>,
    due_at: Option<Time>,
}

#[derive(Clone, Copy, Debug)]
struct Limits {
    span: Duration,
    /// For small and for large writes.
    min_bytes: [usize; 2],
    serves_newest: bool,
}

#[derive(Debug, Default)]
struct Line {
    window: Window,
    completed_at: Time,
    /// How long its recent writes have taken.
    latency: Duration,
    in_turn: VecDeque<Place>,
    /// Served before the others, and from the end.
    newest: Vec<u64>,
    /// Whether a write has run out of time since the line was last empty.
    has_overflowed: bool,
}

#[derive(Debug)]
struct Place {
    connection: u64,
    since: Time,
    /// The length of the line at that time.
    number: u32,
}

#[derive(Debug, Default)]
struct Waiting {
    /// With the time at which each arrived.
    requests: VecDeque<(Request, Time)>,
    /// A pipelined request's timeout starts when the connection's previous write is done.
    advanced_at: Time,
}

impl Waiting {
    fn deadline(&self) -> Option<Time> {
        self.requests.front().map(|(request, arrived)| request.deadline + self.advanced_at.since(*arrived))
    }

    /// Whether the first request has at most so many eighths of its timeout left.
    fn is_late(&self, eighths: u32, now: Time) -> bool {
        let timeout = self.requests.front().map(|(request, arrived)| request.deadline.since(*arrived));
        self.deadline()
            .zip(timeout)
            .is_some_and(|(deadline, timeout)| deadline <= now + timeout / 8 * eighths)
    }

    fn pop(&mut self) -> Option<Request> {
        let deadline = self.deadline()?;
        self.requests.pop_front().map(|(request, _)| Request { deadline, ..request })
    }
}

impl Line {
    fn is_empty(&self) -> bool {
        self.in_turn.is_empty() && self.newest.is_empty()
    }

    fn has_room(&mut self, is_large: bool, limits: Option<Limits>, now: Time) -> bool {
        let Some(Limits { span, min_bytes, .. }) = limits else { return true };
        self.window.room(min_bytes[usize::from(is_large)], span, now) > 0
    }

    fn join(&mut self, connection: u64, since: Time) {
        self.in_turn.push_back(Place { connection, since, number: self.in_turn.len() as u32 + 1 });
    }

    /// Estimates a newcomer's wait from how fast the first connection has advanced.
    fn is_too_long(&self, timeout: Duration, now: Time) -> bool {
        let is_slow = |first: &Place| {
            let waited = now.since(first.since);
            waited >= timeout / 8 && waited * self.in_turn.len() as u32 / first.number >= timeout * 5 / 8
        };
        !self.newest.is_empty() || self.in_turn.front().is_some_and(is_slow)
    }
}

/// The class and size of a write of keys that has at least `min_bytes`.
#[inline]
fn classify(Request { partition, call, .. }: &Request, min_bytes: usize) -> Option<(Class, usize)> {
    let size = |arguments: &[bytes::Bytes]| arguments.iter().map(|argument| argument.len()).sum::<usize>();
    let bytes = match call {
        Call::Command { arguments, .. } => size(arguments),
        Call::Transaction { commands, .. } => commands.iter().map(|(_, arguments)| size(arguments)).sum(),
        Call::Fingerprint { .. } | Call::Admin(_) => return None,
    };
    (bytes >= min_bytes && *partition != CATALOGUE && !is_read_only(call))
        .then_some(((*partition, bytes >= LARGE_WRITE_BYTES), bytes + OVERHEAD_BYTES))
}

impl Admission {
    pub fn wake_at(&self) -> Time {
        self.due_at.unwrap_or(Time::NEVER)
    }

    /// Whether [`Admission::admit`] must see the request.
    #[inline]
    pub fn concerns(&self, request: &Request) -> bool {
        self.limits.is_some() || classify(request, LARGE_WRITE_BYTES).is_some()
    }

    /// Returns the request unless it must wait.
    pub fn admit(&mut self, request: Request, now: Time) -> Option<Request> {
        let connection = request.connection;
        if !self.waiting.contains_key(&connection) {
            let Some((class, _)) = classify(&request, 0) else { return Some(request) };
            let line = self.lines.entry(class).or_default();
            if line.is_empty() && line.has_room(class.1, self.limits, now) {
                self.count(&request, now);
                return Some(request);
            }
            let is_new = self.answered_at.get(&connection).is_none_or(|at| *at + CONTINUES_WITHIN < now);
            let may_overtake = is_new && self.limits.is_some_and(|limits| limits.serves_newest);
            match may_overtake && line.is_too_long(request.deadline.since(now), now) {
                true => line.newest.push(connection),
                false => line.join(connection, now),
            }
        }
        self.waiting.entry(connection).or_default().requests.push_back((request, now));
        None
    }

    fn count(&mut self, request: &Request, now: Time) {
        let Some((class, bytes)) = classify(request, 0) else { return };
        self.lines.entry(class).or_default().window.on_send(bytes);
        self.in_flight.insert(request.id, (class, bytes, request.connection, now));
    }

    #[inline]
    pub fn on_reply(&mut self, id: RequestId, reply: &Reply, now: Time) {
        let Some((class, bytes, connection, began)) = self.in_flight.remove(&id) else { return };
        let line = self.lines.entry(class).or_default();
        if matches!(reply, Reply::Done(_)) {
            line.window.on_completed(bytes, now);
            line.completed_at = now;
            line.latency = now.since(began).max(line.latency * 7 / 8).min(MAX_LATENCY);
            self.waiting.entry(connection).and_modify(|waiting| waiting.advanced_at = now);
        } else {
            line.window.on_failed(bytes);
        }
        if !line.is_empty() {
            self.answered_at.insert(connection, now);
            self.due_at = Some(now);
        }
    }

    /// Time that a node spends on a long command counts against no request.
    pub fn postpone_deadlines(&mut self, pause: Duration) {
        for (request, arrived) in self.waiting.values_mut().flat_map(|waiting| &mut waiting.requests) {
            (request.deadline, *arrived) = (request.deadline + pause, *arrived + pause);
        }
    }

    /// Takes the requests that may run now.
    fn take_admitted(&mut self, admitted: &mut Vec<Request>, now: Time) {
        self.due_at = None;
        let occupied = self.lines.iter().filter(|(_, line)| !line.is_empty());
        let mut classes = Vec::from_iter(occupied.map(|(class, _)| *class));
        while let Some(class) = classes.pop() {
            while let Some(line) = self.lines.get_mut(&class)
                && line.has_room(class.1, self.limits, now)
                && let Some(connection) =
                    line.newest.pop().or_else(|| line.in_turn.pop_front().map(|place| place.connection))
            {
                let mut waiting = self.waiting.remove(&connection).expect("it was in a line");
                line.has_overflowed &= !line.is_empty();
                admitted.extend(waiting.pop().inspect(|request| self.count(request, now)));
                classes
                    .extend(self.advance(connection, waiting, admitted, now).filter(|next| *next != class));
            }
        }
    }

    /// Admits a connection's requests up to its next write, and returns the line that it joins for that.
    fn advance(
        &mut self,
        connection: u64,
        mut waiting: Waiting,
        admitted: &mut Vec<Request>,
        now: Time,
    ) -> Option<Class> {
        loop {
            if let Some((class, _)) = classify(&waiting.requests.front()?.0, 0) {
                self.lines.entry(class).or_default().join(connection, now);
                self.waiting.insert(connection, waiting);
                return Some(class);
            }
            admitted.extend(waiting.pop());
        }
    }

    /// Takes the requests that have waited too long, and forgets old measurements.
    fn take_expired(&mut self, admitted: &mut Vec<Request>, span: Duration, now: Time) -> Vec<RequestId> {
        // A write that is admitted needs some time too, or its outcome would be unknown.
        let occupied = self.lines.values().filter(|line| !line.is_empty());
        let done_at = now + occupied.map(|line| line.latency).max().unwrap_or_default();
        let mut late =
            BTreeMap::from_iter(self.waiting.extract_if(.., |_, waiting| waiting.is_late(1, done_at)));
        // Those that newer ones have overtaken have little chance, and late retries would prolong the
        // overload.
        for connection in self.lines.values().filter(|line| line.has_overflowed).flat_map(|line| &line.newest)
        {
            if self.waiting.get(connection).is_some_and(|waiting| waiting.is_late(7, now)) {
                late.extend(self.waiting.remove_entry(connection));
            }
        }
        self.answered_at.retain(|_, at| now <= *at + CONTINUES_WITHIN);
        self.lines.retain(|_, line| {
            let length = line.in_turn.len() + line.newest.len();
            line.in_turn.retain(|place| !late.contains_key(&place.connection));
            line.newest.retain(|connection| !late.contains_key(connection));
            line.has_overflowed |= line.in_turn.len() + line.newest.len() < length;
            line.has_overflowed &= !line.is_empty();
            line.window.room(0, span, now);
            !line.is_empty() || !line.window.is_idle() || now < line.completed_at + FORGET_AFTER
        });
        let mut expired = Vec::new();
        for (connection, mut waiting) in late {
            expired.extend(waiting.pop().map(|request| request.id));
            while waiting.is_late(1, done_at) {
                expired.extend(waiting.pop().map(|request| request.id));
            }
            self.advance(connection, waiting, admitted, now);
        }
        expired
    }
}

impl Shard {
    pub(super) fn on_congestion(&mut self, congestion: &Congestion, now: Now) {
        self.outbox.congestion.clone_from(congestion);
        self.outbox.fitness.record_congestion(self.options.node, congestion);
        self.review_admission(now);
    }

    /// How long the bytes of a [`Window`] may take. Distance, disks and processors are not queues of a link.
    fn window_span(&self) -> Duration {
        TARGET_DELAY + self.allowance() + self.outbox.fitness.longest_delay() * 3
    }

    /// Runs with each round of heartbeats and each report of congestion.
    pub(super) fn review_admission(&mut self, now: Now) {
        let span = self.window_span();
        self.outbox.window_span = span;
        let is_limited =
            !self.outbox.congestion.0.is_empty() && !planted!(self.options.raft, Bug::AllWritesAdmitted);
        self.admission.limits = is_limited.then(|| {
            // Other traffic may keep a queue long. Writes may then have half of it, however long they take.
            let windows =
                self.placement.members.len() * self.options.shard_count as usize * self.admission.lines.len();
            let least = self
                .options
                .min_window_bytes
                .max(self.outbox.congestion.standing_bytes() / 2 / windows.max(1));
            // Small writes have no measurements to start from.
            let distant = extra_window_bytes(self.peers.distances().farthest(self.options.node, |_| true));
            let serves_newest = !planted!(self.options.raft, Bug::OldestWritesServed);
            Limits { span, min_bytes: [least + distant / 8, least], serves_newest }
        });
        let mut admitted = Vec::new();
        for id in self.admission.take_expired(&mut admitted, span, now.time) {
            let requester = Requester::Local { id, position_group: None };
            self.outbox.answers.push((requester, Reply::Refused(OVERLOADED)));
        }
        self.continue_admission(admitted, now);
    }

    pub(super) fn continue_admission(&mut self, mut admitted: Vec<Request>, now: Now) {
        self.admission.take_admitted(&mut admitted, now.time);
        if planted!(self.options.raft, Bug::AdmittedOutOfOrder) {
            admitted.reverse();
        }
        admitted.into_iter().for_each(|request| self.on_request(request, now));
    }
}
