//! The order in which one queue serves its connections.
//!
//! It is that of arrival until the queue is flooded. Then the newest go first, or every request would wait
//! until its client has given up, and the retries would keep the queue long for ever.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consort_types::Time;

use super::{LONG_WAIT, MAX_WAIT};

/// A light connection counts as this much newer, and a retry as this much older.
const PRECEDENCE: Duration = Duration::from_secs(1);
/// Longer than the usual timeouts of clients, so one that is still there is likely to wait for its reply.
const PATIENT_AFTER: Duration = Duration::from_secs(6);
/// Such clients get at least one of this many turns.
const TURNS_PER_ROUND: u32 = 24;
/// A retry that has overtaken the close of its first connection is among this many equal arrivals.
const RECENT_ARRIVALS: usize = 32;
const COMMON_FROM: usize = 16;
/// Arrivals and turns are compared over a round, and at least this time.
const MIN_PERIOD: Duration = Duration::from_secs(1);
/// A slow queue would need too long for a round.
const MAX_PERIOD: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// Its connection has cost much less than the others.
    Light,
    New,
    /// A client has just given up the same request.
    Retry,
    /// Its client slows down by itself.
    Continuing,
}

#[derive(Debug, Default)]
pub(super) struct Order {
    /// By arrival number.
    places: BTreeMap<u64, Place>,
    /// The ranks and numbers of those that go first, from the end.
    newest: BTreeSet<(Time, u64)>,
    /// Fingerprints, with their arrival numbers.
    requests: BTreeSet<(u64, u64)>,
    arrivals: u64,
    /// The arrivals that were no retries, but equal to a waiting request.
    repeats: u64,
    is_flooded: bool,
    /// Whether a request of the flood has given up, or has waited for a whole timeout.
    pub has_overflowed: bool,
    /// Until then the backlog is likely to consist of retries.
    pub has_retries_until: Time,
    turns_since_oldest: u32,
    period: Period,
    /// The turns in 1.5 s of the last period. Few clients give up that soon.
    short_length: usize,
    /// The consecutive periods with as many arrivals as turns. The clients then send only when they are
    /// served, so the newest would keep the others waiting for ever.
    steady_periods: u32,
}

#[derive(Debug)]
struct Place {
    connection: u64,
    fingerprint: u64,
    since: Time,
    rank: Time,
    /// The length of the queue at that time.
    length: u32,
}

#[derive(Debug, Default)]
struct Period {
    began: Time,
    arrivals: u32,
    /// The arrivals that have overtaken others right after their previous reply.
    continuing: u32,
    turns: u32,
    /// The clients that have given up early.
    removals: u32,
}

impl Order {
    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    pub fn is_flooded(&self) -> bool {
        self.is_flooded || self.has_overflowed
    }

    /// Whether only the remains of a flood wait.
    pub fn is_backlog(&self, now: Time) -> bool {
        self.has_overflowed && self.newest.last().is_none_or(|(rank, _)| *rank <= now)
    }

    pub fn longest_wait(&self, now: Time) -> Duration {
        self.places.values().next().map_or(Duration::ZERO, |first| now.since(first.since))
    }

    fn is_steady(&self) -> bool {
        self.steady_periods >= 3
    }

    pub fn join(
        &mut self,
        (connection, fingerprint): (u64, Option<u64>),
        arrival: Arrival,
        timeout: Duration,
        now: Time,
    ) {
        let (first, length) = (self.places.values().next(), self.places.len() as u32);
        let waited = self.longest_wait(now);
        // A newcomer's wait is estimated from how fast the first connection has advanced.
        let expected = first.map_or(Duration::ZERO, |first| waited * length / first.length);
        // Fast growth may come from the retries of clients with a shorter timeout.
        let limit = if expected >= waited * 3 / 2 { timeout / 4 } else { timeout / 8 * 5 };
        let is_too_long = waited >= timeout / 8 && expected >= limit;
        self.has_overflowed |= self.is_flooded && waited >= timeout && !self.is_steady();
        self.is_flooded |= is_too_long && matches!(arrival, Arrival::New | Arrival::Retry);
        let (rank, overtakes) = match arrival {
            Arrival::Light => (now + PRECEDENCE * 2, waited >= LONG_WAIT),
            Arrival::New => (now + PRECEDENCE, self.is_flooded()),
            Arrival::Retry => (now, self.is_flooded()),
            Arrival::Continuing => (now + PRECEDENCE, self.has_overflowed),
        };
        if arrival == Arrival::Retry && !fingerprint.is_some_and(|it| self.is_common(it)) {
            self.has_retries_until = now + MAX_PERIOD;
        }
        (self.arrivals, self.period.arrivals) = (self.arrivals + 1, self.period.arrivals + 1);
        self.period.continuing += u32::from(overtakes && arrival == Arrival::Continuing);
        self.newest.extend(overtakes.then_some((rank, self.arrivals)));
        let is_repeat = fingerprint.is_some_and(|it| self.equal_to(it).next().is_some());
        self.repeats += u64::from(is_repeat && arrival != Arrival::Retry);
        self.requests.extend(fingerprint.map(|fingerprint| (fingerprint, self.arrivals)));
        let fingerprint = fingerprint.unwrap_or_default();
        self.places
            .insert(self.arrivals, Place { connection, fingerprint, since: now, rank, length: length + 1 });
    }

    /// The places of the requests with this fingerprint, the newest first.
    fn equal_to(&self, fingerprint: u64) -> impl Iterator<Item = (u64, &Place)> {
        let all = self.requests.range((fingerprint, 0)..=(fingerprint, u64::MAX));
        all.rev().map(|(_, number)| (*number, &self.places[number]))
    }

    /// Whether so many send this request that the fresh ones are taken for retries too.
    fn is_common(&self, fingerprint: u64) -> bool {
        self.requests.range((fingerprint, 0)..=(fingerprint, u64::MAX)).nth(COMMON_FROM).is_some()
    }

    /// Whether different clients rarely send the same request.
    pub fn are_requests_distinct(&self) -> bool {
        (self.repeats + 1) * 16 <= self.arrivals
    }

    /// Whether the latest request with this fingerprint has waited for about a client's `timeout`.
    pub fn is_timing_out(&self, fingerprint: u64, timeout: Duration, now: Time) -> bool {
        let latest = self.equal_to(fingerprint).next();
        latest.is_some_and(|(_, place)| now.since(place.since).abs_diff(timeout) < timeout / 16)
    }

    /// Ranks a request that has arrived since `from` as a retry. Returns false if none has the fingerprint.
    pub fn mark_retry(&mut self, fingerprint: u64, from: Time) -> bool {
        let is_new = |place: &Place| place.since >= from && place.rank == place.since + PRECEDENCE;
        let found = self.equal_to(fingerprint).take(RECENT_ARRIVALS).find(|(_, place)| is_new(place));
        let Some((number, _)) = found else { return false };
        let place = self.places.get_mut(&number).expect("it was found");
        if self.newest.remove(&(place.rank, number)) {
            self.newest.insert((place.since, number));
        }
        self.repeats = self.repeats.saturating_sub(1);
        place.rank = place.since;
        if !self.is_common(fingerprint) {
            self.has_retries_until = from + MAX_PERIOD;
        }
        true
    }

    /// Behind gates, a short queue keeps its order. Requests that are passed over would fill their node's
    /// window, and stop all its clients.
    pub fn take_next(&mut self, is_behind_gates: bool, now: Time) -> Option<u64> {
        self.count_turn(now);
        let (&oldest, first) = self.places.first_key_value()?;
        let is_due = now >= first.since + PATIENT_AFTER
            && (self.is_steady() || self.turns_since_oldest >= TURNS_PER_ROUND);
        let is_short = is_behind_gates && self.places.len() <= self.short_length;
        let newest = self.newest.last().filter(|(rank, _)| {
            let is_light = *rank > now + PRECEDENCE && self.turns_since_oldest < TURNS_PER_ROUND;
            is_light || (!is_due && !is_short && now < *rank + PATIENT_AFTER)
        });
        self.turns_since_oldest = if newest.is_some() { self.turns_since_oldest + 1 } else { 0 };
        let (number, place) = self.places.remove_entry(&newest.map_or(oldest, |(_, number)| *number))?;
        self.newest.remove(&(place.rank, number));
        self.requests.remove(&(place.fingerprint, number));
        self.is_flooded &= !self.newest.is_empty();
        Some(place.connection)
    }

    fn count_turn(&mut self, now: Time) {
        self.period.turns += 1;
        let Period { began, arrivals, continuing, turns, removals } = self.period;
        if now >= began + if turns >= TURNS_PER_ROUND { MIN_PERIOD } else { MAX_PERIOD } {
            // In a slow queue, each change of the window would hide that the clients wait for their replies.
            let tolerance =
                turns.div_ceil(8).max(if continuing > arrivals / 2 { TURNS_PER_ROUND / 2 } else { 0 });
            let rate = f64::from(turns) / now.since(began).as_secs_f64();
            // The rates may be equal by chance, and in order of arrival nobody would be served in time.
            let is_hopeless =
                !self.is_steady() && self.places.len() as f64 > rate * MAX_WAIT.as_secs_f64() * 1.5;
            let is_steady =
                !is_hopeless && removals <= turns / 2 && arrivals.abs_diff(turns + removals) <= tolerance;
            self.steady_periods = if is_steady { self.steady_periods + 1 } else { 0 };
            self.short_length = (rate * 1.5) as usize;
            self.period = Period { began: now, ..Period::default() };
            if self.is_steady() && removals == 0 {
                (self.is_flooded, self.has_overflowed) = (false, false);
            }
        }
    }

    pub fn remove(&mut self, now: Time, mut is_selected: impl FnMut(u64) -> bool) {
        for (number, place) in self.places.extract_if(.., |_, place| is_selected(place.connection)) {
            self.newest.remove(&(place.rank, number));
            self.requests.remove(&(place.fingerprint, number));
            match now < place.since + PATIENT_AFTER {
                true => self.period.removals += 1,
                // The oldest are not patient after all.
                false => self.steady_periods = 0,
            }
        }
    }
}
