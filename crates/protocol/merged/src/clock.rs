//! The time that a merged replica's commands see: the median of the nodes' clocks, or the local clock if no
//! peer's becomes known.

use consort_causal::hlc::MedianClock;
use consort_types::{Now, Time};

use super::Replica;
use super::expiry::MARGIN_MS;

#[derive(Debug)]
pub(super) struct Clock {
    /// The time last used by a command.
    last_ms: u64,
    median: MedianClock,
    /// When to fall back to the local clock if no peer's clock is known.
    own_clock_at: Time,
    /// Whether the time is known. A wrong clock would expire keys and decide conflicts.
    knows_time: bool,
}

impl Clock {
    pub fn new(own_clock_at: Time) -> Clock {
        Clock { last_ms: 0, median: MedianClock::default(), own_clock_at, knows_time: false }
    }

    pub fn median(&self) -> MedianClock {
        self.median
    }

    pub fn knows_time(&self) -> bool {
        self.knows_time
    }

    pub fn tick(&mut self, now: Now) {
        self.knows_time |= self.own_clock_at <= now.time;
    }

    pub fn wake_at(&self) -> Time {
        if self.knows_time { Time::NEVER } else { self.own_clock_at }
    }
}

impl Replica {
    pub fn set_median_clock(&mut self, clock: MedianClock) {
        self.clock.median = clock;
        self.clock.knows_time |= clock.has_peers();
        if let Some(causal) = &mut self.causal {
            causal.set_median_clock(clock);
        }
    }

    /// Returns the time for commands, from the median clock. It stands still rather than stepping back
    /// slightly, so that an expired key does not reappear. A larger step back means that the earlier time was
    /// wrong.
    pub(super) fn clock_ms(&self, now: Now) -> u64 {
        let median_ms = self.causal.as_ref().map_or(now.wall_ms, |causal| causal.median_clock().at(now));
        if self.clock.last_ms > median_ms + MARGIN_MS { median_ms } else { median_ms.max(self.clock.last_ms) }
    }

    /// Like [`Replica::clock_ms`], but records the time as used.
    pub(super) fn now_ms(&mut self, now: Now) -> u64 {
        self.clock.last_ms = self.clock_ms(now);
        self.clock.last_ms
    }
}
