//! Commit delay: a batch briefly waits for the clients that the previous batch answered.
//!
//! Clients that write again as soon as they get a reply split into groups: the first to return finds nothing
//! in flight and gets its own batch, and the others wait for it. That costs two or three syncs where one
//! would do. So a batch waits until as many connections have written as were seen writing concurrently, after
//! which they stay together (compare "deceptive idleness" in Iyer and Druschel, "Anticipatory Scheduling",
//! SOSP 2001). A single client never waits, however many writes it sends.
//!
//! Waiting for clients that do not return only adds latency. Waiting is therefore paid from a credit, earned
//! while writes are in flight: quickly by a batch that all expected clients joined, slowly by any other. Once
//! the credit is spent, batches do not wait until there is enough for another attempt.

use std::time::Duration;

use consort_raft::Backlog;
use consort_types::Time;

/// The maximum number of connections to wait for. With more, a batch's overhead is small next to its writes,
/// and the worker would idle while all are in flight.
const MAX_WRITERS: usize = 24;
/// For the same reason, batches do not wait while pipelines supply more writes than this.
const MAX_WRITES: u64 = 512;
/// A complete batch earns all its time in flight, since most of its clients would otherwise have waited for
/// an earlier batch. Any other batch earns that time divided by this, which bounds the cost of repeatedly
/// finding that waiting is useless.
const INCOMPLETE_CREDIT_DIVISOR: u32 = 32;
/// In multiples of the longest wait: the credit needed for a new attempt, and the maximum credit.
const CREDIT_TO_TRY: u32 = 2;
const MAX_CREDIT: u32 = 8;

#[derive(Debug, Default)]
struct Writers(Vec<u64>);

impl Writers {
    fn add(&mut self, connection: u64) {
        if self.0.len() < MAX_WRITERS && !self.0.contains(&connection) {
            self.0.push(connection);
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct CommitDelay {
    longest_wait: Duration,
    /// Connections that have written since the last batch was released.
    arrived: Writers,
    /// Connections that had a write in that batch or wrote while it was in flight.
    expected: Writers,
    /// The peak number of outstanding writes since then.
    writes: u64,
    /// Whether all expected connections joined that batch.
    was_complete: bool,
    since: Option<Time>,
    credit: Duration,
    is_trying: bool,
    /// The state since `observed_at`.
    is_in_flight: bool,
    delays_writes: bool,
    observed_at: Time,
}

impl CommitDelay {
    pub fn new(longest_wait: Duration) -> CommitDelay {
        CommitDelay { longest_wait, ..CommitDelay::default() }
    }

    pub fn on_write(&mut self, connection: u64) {
        self.arrived.add(connection);
        if self.is_in_flight {
            self.expected.add(connection);
        }
    }

    /// The deadline for missing writes, if any are expected.
    pub fn until(&self, now: Time) -> Option<Time> {
        (self.expects_several() && !self.is_complete()).then(|| self.since.unwrap_or(now) + self.longest_wait)
    }

    /// Whether writes are waiting only for the commit delay.
    pub fn delays_writes(&self) -> bool {
        self.delays_writes
    }

    fn expects_several(&self) -> bool {
        self.is_trying && self.expected.0.len() > 1 && self.writes <= MAX_WRITES
    }

    fn is_complete(&self) -> bool {
        self.arrived.0.len() >= self.expected.0.len()
    }

    pub fn on_release(&mut self) {
        self.was_complete = self.expects_several() && self.is_complete();
        std::mem::swap(&mut self.expected, &mut self.arrived);
        self.arrived.0.clear();
        (self.since, self.writes) = (None, 0);
    }

    /// Updates the credit and records the current state. `waits_anyway` means that the batch has another
    /// reason to wait.
    #[inline]
    pub fn observe(&mut self, backlog: Backlog, waits_anyway: bool, now: Time) {
        // A stall of this process reveals nothing about its clients.
        let elapsed = now.since(self.observed_at).min(self.longest_wait);
        if self.delays_writes {
            self.credit = self.credit.saturating_sub(elapsed);
        } else if self.is_in_flight {
            let earned = if self.was_complete { elapsed } else { elapsed / INCOMPLETE_CREDIT_DIVISOR };
            self.credit = (self.credit + earned).min(self.longest_wait * MAX_CREDIT);
        }
        let needed = if self.is_trying { Duration::ZERO } else { self.longest_wait * CREDIT_TO_TRY };
        self.is_trying = self.credit > needed;
        self.writes = self.writes.max(backlog.in_flight + backlog.unsent);
        self.is_in_flight = backlog.in_flight > 0;
        self.delays_writes = backlog.unsent > 0 && !waits_anyway && self.until(now).is_some();
        self.observed_at = now;
        if backlog.has_unsent() || !self.is_in_flight {
            self.since.get_or_insert(now);
        }
    }
}
