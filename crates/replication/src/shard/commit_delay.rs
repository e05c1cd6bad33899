//! Anticipation: a batch waits a moment for the clients that the one before it has answered.
//!
//! Clients that write again as soon as they are answered fall into groups: the first one back finds nothing under way and gets a batch of its
//! own, and the others wait for that. So there are two or three syncs where one would do. Here a batch waits until as many connections have
//! written as were seen writing at the same time; from then on they go together (compare "deceptive idleness" in Iyer and Druschel,
//! "Anticipatory Scheduling", SOSP 2001). A client that is alone waits for nobody, however many writes it sends.
//!
//! Other clients do not come back, and to wait for them only adds latency. So waiting is paid from a credit, which is earned while writes are
//! under way: much by a batch that all had come for, little by any other. When it is spent nobody is waited for until there is enough for
//! another try.

use std::time::Duration;

use consort_core::Time;
use consort_raft::Backlog;

/// A batch waits for no more connections: with so many it costs little beside its writes, and the worker would idle while all are under way.
const MOST_WRITERS: usize = 24;
/// For the same reason nobody is waited for while there are more writes than this, in pipelines.
const MOST_WRITES: u64 = 512;
/// A batch that all had come for earns all the time that it is under way: without waiting, most of them would have waited for a batch before
/// theirs. Any other earns one part in so many, which is what it costs to find out again and again that waiting is no use.
const EARNED_OTHERWISE: u32 = 32;
/// In longest waits: the credit with which it is tried again, and the most that is saved up.
const CREDIT_TO_TRY: u32 = 2;
const MOST_CREDIT: u32 = 8;

/// Connections, each once.
#[derive(Debug, Default)]
struct Writers(Vec<u64>);

impl Writers {
    fn add(&mut self, origin: u64) {
        if self.0.len() < MOST_WRITERS && !self.0.contains(&origin) {
            self.0.push(origin);
        }
    }
}

/// Whom the next batch of a shard waits for.
#[derive(Debug, Default)]
pub(super) struct Anticipation {
    longest_wait: Duration,
    /// Who has written since the last batch went out.
    arrived: Writers,
    /// Who had a write in that batch, or came while it was under way.
    expected: Writers,
    /// The most writes that there have been at one time since then.
    writes: u64,
    /// All had come for that batch.
    was_complete: bool,
    /// Since when they are waited for.
    since: Option<Time>,
    credit: Duration,
    is_trying: bool,
    /// How things have stood since `observed_at`.
    is_under_way: bool,
    delays_writes: bool,
    observed_at: Time,
}

impl Anticipation {
    /// No write waits for longer than `longest_wait`.
    pub fn new(longest_wait: Duration) -> Anticipation {
        Anticipation { longest_wait, ..Anticipation::default() }
    }

    /// A write of this connection was proposed.
    pub fn on_write(&mut self, origin: u64) {
        self.arrived.add(origin);
        if self.is_under_way {
            self.expected.add(origin);
        }
    }

    /// Until when more writes are waited for, if any are missing.
    pub fn until(&self, now: Time) -> Option<Time> {
        (self.expects_several() && !self.is_complete()).then(|| self.since.unwrap_or(now) + self.longest_wait)
    }

    /// Do writes wait for this reason and no other?
    pub fn delays_writes(&self) -> bool {
        self.delays_writes
    }

    fn expects_several(&self) -> bool {
        self.is_trying && self.expected.0.len() > 1 && self.writes <= MOST_WRITES
    }

    fn is_complete(&self) -> bool {
        self.arrived.0.len() >= self.expected.0.len()
    }

    /// What was gathered goes out.
    pub fn on_release(&mut self) {
        self.was_complete = self.expects_several() && self.is_complete();
        std::mem::swap(&mut self.expected, &mut self.arrived);
        self.arrived.0.clear();
        (self.since, self.writes) = (None, 0);
    }

    /// How things stand from now on. `waits_anyway`: what is gathered has another reason to wait.
    pub fn observe(&mut self, backlog: Backlog, waits_anyway: bool, now: Time) {
        // A process that stood still says nothing about its clients.
        let passed = now.since(self.observed_at).min(self.longest_wait);
        if self.delays_writes {
            self.credit = self.credit.saturating_sub(passed);
        } else if self.is_under_way {
            let earned = if self.was_complete { passed } else { passed / EARNED_OTHERWISE };
            self.credit = (self.credit + earned).min(self.longest_wait * MOST_CREDIT);
        }
        let needed = if self.is_trying { Duration::ZERO } else { self.longest_wait * CREDIT_TO_TRY };
        self.is_trying = self.credit > needed;
        self.writes = self.writes.max(backlog.under_way + backlog.gathered);
        self.is_under_way = backlog.under_way > 0;
        self.delays_writes = backlog.gathered > 0 && !waits_anyway && self.until(now).is_some();
        self.observed_at = now;
        if backlog.holds_any() || !self.is_under_way {
            self.since.get_or_insert(now);
        }
    }
}
