//! Measures how long commits wait for a follower, or would wait if it had a lease.
//!
//! A wait begins when a majority has an entry, so a delay that all members share does not count. A follower
//! is too slow if the mean wait is long, or if its stalls take up too much time. The mean cannot show stalls,
//! because thousands of short waits may lie between two of them.

use std::time::Duration;

use consort_types::Time;

const MAX_MEAN_DELAY: Duration = Duration::from_millis(5);
/// The mean is over about this many waits, so that a single one may take 80 ms.
const SMOOTHING: u32 = 16;
/// Shorter waits are usual on a busy machine.
const MIN_STALL: Duration = Duration::from_millis(15);
/// Stalls may take one part in this many of the time, and [`STALL_BURST`] more.
const STALL_SHARE: u32 = 100;
const STALL_BURST: Duration = Duration::from_millis(80);
/// Late replies to heartbeats count as stalls for this long after a write. Writes alone would show a group
/// few stalls, since its clients may be waiting for other groups.
const WRITTEN_WITHIN: Duration = Duration::from_secs(1);
/// A follower that was too slow must keep up for this long before its next lease. The time grows with each
/// lease that it loses, and returns to the minimum once it has kept up for twice the maximum.
const MIN_HOLD_DOWN: Duration = Duration::from_secs(2);
const MAX_HOLD_DOWN: Duration = Duration::from_secs(32);

/// The last entry or heartbeat that a majority has, and the last that the follower has.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reached {
    pub majority: u64,
    pub follower: u64,
}

/// The wait for one entry or heartbeat at a time.
#[derive(Debug, Default)]
struct Wait {
    number: u64,
    since: Option<Time>,
}

impl Wait {
    /// The length of the current wait, and whether it has ended.
    fn poll(&mut self, reached: Reached, now: Time) -> Option<(Duration, bool)> {
        if self.since.is_none() && reached.majority > self.number {
            *self = Wait { number: reached.majority, since: Some(now) };
        }
        let length = now.since(self.since?);
        Some((length, self.since.take_if(|_| reached.follower >= self.number).is_some()))
    }
}

/// A leaky bucket of stalled time.
#[derive(Debug, Default)]
struct Stalls {
    level: Duration,
    counted_until: Time,
}

impl Stalls {
    /// Adds the part of a wait up to `now` that has not been counted yet.
    fn overflows_with(&mut self, wait: Duration, now: Time) -> bool {
        if wait < MIN_STALL {
            return false;
        }
        let elapsed = now.since(std::mem::replace(&mut self.counted_until, now));
        let level = self.level.saturating_sub(elapsed / STALL_SHARE) + wait.min(elapsed);
        self.level = level.min(STALL_BURST);
        level > STALL_BURST
    }
}

#[derive(Debug, Default)]
pub(super) struct Delay {
    entry: Wait,
    heartbeat: Wait,
    has_caught_up: bool,
    written_at: Time,
    mean: Duration,
    stalls: Stalls,
    slow_at: Time,
    hold_down: Duration,
}

impl Delay {
    /// `expected` is the wait that the follower's distance explains.
    pub fn observe(
        &mut self,
        (entries, heartbeats): (Reached, Reached),
        expected: Duration,
        has_lease: bool,
        now: Time,
    ) {
        let mut is_slow = false;
        while let Some((wait, has_ended)) = self.entry.poll(entries, now) {
            let wait = wait.saturating_sub(expected);
            let mean = (self.mean * (SMOOTHING - 1) + wait) / SMOOTHING;
            is_slow |= self.stalls.overflows_with(wait, now) || mean > MAX_MEAN_DELAY;
            if !has_ended {
                break;
            }
            if std::mem::replace(&mut self.has_caught_up, true) {
                self.written_at = now;
            }
            self.mean = if mean > MAX_MEAN_DELAY { Duration::ZERO } else { mean };
        }
        if let Some((wait, _)) = self.heartbeat.poll(heartbeats, now)
            && now < self.written_at + WRITTEN_WITHIN
        {
            is_slow |= self.stalls.overflows_with(wait.saturating_sub(expected), now);
        }
        if is_slow {
            self.on_slow(has_lease, now);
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
        (self.entry, self.heartbeat, self.has_caught_up) = Default::default();
    }

    /// The leader's own pause is not the follower's delay.
    pub fn postpone(&mut self, pause: Duration) {
        for wait in [&mut self.entry, &mut self.heartbeat] {
            wait.since = wait.since.map(|since| since + pause);
        }
    }

    pub fn is_acceptable(&self, now: Time) -> bool {
        self.has_caught_up && now >= self.slow_at + self.hold_down
    }
}
