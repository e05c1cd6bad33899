//! Time types. The core reads no clock: the time is passed in with every input.

use std::ops::{Add, Sub};
use std::time::Duration;

/// Nanoseconds on this node's monotonic clock, from an arbitrary start. Not comparable across nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    pub const NEVER: Time = Time(u64::MAX);

    /// Saturates at zero.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Time {
    type Output = Time;
    fn add(self, duration: Duration) -> Time {
        Time(self.0.saturating_add(duration.as_nanos() as u64))
    }
}

impl Sub<Duration> for Time {
    type Output = Time;
    fn sub(self, duration: Duration) -> Time {
        Time(self.0.saturating_sub(duration.as_nanos() as u64))
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Monotonic, for deadlines and leases. It must count suspend. Only its rate is trusted, within a bound.
    pub time: Time,
    /// Milliseconds since the Unix epoch, for timestamps and expiry. The worker passes the local wall clock,
    /// which may jump; the shard replaces it with cluster time.
    pub wall_ms: u64,
}

impl Now {
    /// How far the wall clock is ahead of the monotonic one. Constant unless the wall clock is set or slewed.
    pub fn offset_ms(self) -> i64 {
        (self.wall_ms as i64).saturating_sub((self.time.0 / 1_000_000) as i64)
    }
}

/// Clocks that differ by no more than this agree.
pub const NORMAL_SKEW_MS: u64 = 1000;

/// The clock that commands use. It follows the wall clock but never goes back, which would revive expired
/// keys.
///
/// After a wall clock that was ahead is corrected, this one runs at half speed until the wall clock catches
/// up. Keys therefore expire after at most twice their TTL, however large the error was.
#[derive(Clone, Copy, Debug, Default)]
pub struct CommandClock {
    latest_ms: u64,
    /// The reading from which the half-speed lower bound advances, and when it was taken.
    anchor: (u64, Time),
}

impl CommandClock {
    pub fn after(latest_ms: u64, now: Time) -> CommandClock {
        CommandClock { latest_ms, anchor: (latest_ms, now) }
    }

    pub fn at(&self, now: Now) -> u64 {
        now.wall_ms.max(self.lower_bound(now.time))
    }

    /// How far it is ahead of cluster time, in which clients name deadlines. Small differences count as none,
    /// so that a client reads back exactly the deadline that it set.
    pub fn ahead_ms(&self, now: Now) -> u64 {
        let ahead_ms = self.at(now) - now.wall_ms;
        if ahead_ms > NORMAL_SKEW_MS { ahead_ms } else { 0 }
    }

    fn lower_bound(&self, now: Time) -> u64 {
        let (anchor_ms, at) = self.anchor;
        anchor_ms.saturating_add(now.0.saturating_sub(at.0) / 2_000_000)
    }

    /// Records a time that was exposed or persisted. The clock never goes back before it.
    pub fn observe(&mut self, ms: u64, now: Time) {
        self.latest_ms = self.latest_ms.max(ms);
        if ms > self.lower_bound(now) {
            self.anchor = (ms, now);
        }
    }

    pub fn latest_ms(&self) -> u64 {
        self.latest_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_clock_runs_at_half_speed_until_the_wall_clock_catches_up() {
        const HOUR: u64 = 3_600_000;
        let at =
            |ms: u64, ahead_ms: u64| Now { time: Time(ms * 1_000_000), wall_ms: 50 * HOUR + ms + ahead_ms };
        let mut clock = CommandClock::after(50 * HOUR, Time(0));
        let shown = clock.at(at(10, HOUR));
        clock.observe(shown, Time(10_000_000));
        // The wall clock is corrected. Time advances however often it is read.
        let mut last = shown;
        for ms in 10..4_000 {
            for _ in 0..3 {
                let now = at(ms, 0);
                assert!(clock.at(now) >= last);
                last = clock.at(now);
                clock.observe(last, now.time);
            }
        }
        assert!((shown + 1_990..=shown + 2_000).contains(&last), "after {} ms", last - shown);
        assert_eq!(clock.latest_ms(), last);
        let again = CommandClock::after(last, Time(5));
        assert_eq!(again.at(Now { time: Time(2_000_005), wall_ms: 0 }), last + 1);
        let caught_up = at(3 * HOUR, 0);
        assert_eq!(clock.at(caught_up), caught_up.wall_ms);
    }
}
