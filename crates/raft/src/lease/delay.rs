//! Measures how long commits wait for a follower, or would wait if it had a lease.
//!
//! The wait begins when a majority has an entry, so a delay that all members share does not count.

use std::time::Duration;

use consort_core::Time;

const MAX_MEAN_DELAY: Duration = Duration::from_millis(5);
/// The mean is over about this many waits, so that a single one may take 80 ms.
const SMOOTHING: u32 = 16;
/// A follower that was too slow must keep up for this long before its next lease. The time grows with each
/// lease that it loses, and returns to the minimum once it has kept up for twice the maximum.
const MIN_HOLD_DOWN: Duration = Duration::from_secs(2);
const MAX_HOLD_DOWN: Duration = Duration::from_secs(32);

#[derive(Debug, Default)]
pub(super) struct Delay {
    /// The last index of a majority that was looked at.
    index: u64,
    /// Set while the follower lacks it.
    waits_since: Option<Time>,
    has_caught_up: bool,
    mean: Duration,
    slow_at: Time,
    hold_down: Duration,
}

impl Delay {
    /// `expected` is the wait that the follower's distance explains.
    pub fn observe(
        &mut self,
        (majority, received): (u64, u64),
        expected: Duration,
        has_lease: bool,
        now: Time,
    ) {
        while self.waits_since.is_some() || majority > self.index {
            if self.waits_since.is_none() {
                self.index = majority;
            }
            let wait = now.since(*self.waits_since.get_or_insert(now)).saturating_sub(expected);
            let mean = (self.mean * (SMOOTHING - 1) + wait) / SMOOTHING;
            if mean > MAX_MEAN_DELAY {
                self.on_slow(has_lease, now);
            }
            if received < self.index {
                return;
            }
            (self.waits_since, self.has_caught_up) = (None, true);
            self.mean = if mean > MAX_MEAN_DELAY { Duration::ZERO } else { mean };
        }
    }

    fn on_slow(&mut self, has_lease: bool, now: Time) {
        let factor = match now.since(self.slow_at) {
            since if since > MAX_HOLD_DOWN * 2 => 0,
            _ if has_lease && self.is_acceptable(now) => 4,
            _ => 1,
        };
        (self.slow_at, self.hold_down) = (now, (self.hold_down * factor).clamp(MIN_HOLD_DOWN, MAX_HOLD_DOWN));
    }

    /// A follower that wants no lease sends no receipts, and must be measured afresh.
    pub fn suspend(&mut self) {
        (self.index, self.waits_since, self.has_caught_up) = (0, None, false);
    }

    /// The leader's own pause is not the follower's delay.
    pub fn postpone(&mut self, pause: Duration) {
        self.waits_since = self.waits_since.map(|since| since + pause);
    }

    pub fn is_acceptable(&self, now: Time) -> bool {
        self.has_caught_up && now >= self.slow_at + self.hold_down
    }
}
