//! Time as the core sees it: it comes in with every input.

use std::ops::{Add, Sub};
use std::time::Duration;

/// A point on this node's monotonic clock: nanoseconds since some start of its own. Says nothing about other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// Later than any other.
    pub const NEVER: Time = Time(u64::MAX);

    /// The time from `earlier` until this, zero if it is not earlier.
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

/// Both clocks of a node at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The monotonic clock, for deadlines and leases. It must count suspend. Only its *rate* is trusted,
    /// within a stated bound.
    pub time: Time,
    /// Milliseconds since the epoch, for stamps and expiry. The driver passes the local wall clock, which may
    /// jump; the shard replaces it with [cluster time](crate::cluster_clock).
    pub wall_ms: u64,
}

impl Now {
    /// How far the wall clock is ahead of the monotonic one. Constant unless the wall clock is set or slewed.
    pub fn offset_ms(self) -> i64 {
        (self.wall_ms as i64).saturating_sub((self.time.0 / 1_000_000) as i64)
    }
}

/// Clocks of nodes differ by so much anyway.
const DIFFER_MS: u64 = 1000;

/// The time that commands go by: that of the wall clock, but it never goes back, or what had ended would be there again.
///
/// Where the wall clock has been ahead and is right again this goes on at half speed until that has caught up. So keys end after twice
/// their time at the latest, however far it was ahead.
#[derive(Clone, Copy, Debug, Default)]
pub struct CommandClock {
    latest_ms: u64,
    /// What it showed when it was ahead of that the last time, and when that was.
    shown: (u64, Time),
}

impl CommandClock {
    /// One that goes on after `latest_ms`.
    pub fn after(latest_ms: u64, now: Time) -> CommandClock {
        CommandClock { latest_ms, shown: (latest_ms, now) }
    }

    /// What it shows.
    pub fn at(&self, now: Now) -> u64 {
        now.wall_ms.max(self.least_at(now.time))
    }

    /// How far it is ahead of cluster time, in which clients name deadlines. Small differences count as none, so
    /// that a client reads back exactly the deadline that it set.
    pub fn ahead_ms(&self, now: Now) -> u64 {
        let ahead_ms = self.at(now) - now.wall_ms;
        if ahead_ms > DIFFER_MS { ahead_ms } else { 0 }
    }

    fn least_at(&self, now: Time) -> u64 {
        let (shown_ms, at) = self.shown;
        shown_ms.saturating_add(now.0.saturating_sub(at.0) / 2_000_000)
    }

    /// Somebody was told of that time, or has written it down: it does not go back behind it.
    pub fn saw(&mut self, ms: u64, now: Time) {
        self.latest_ms = self.latest_ms.max(ms);
        if ms > self.least_at(now) {
            self.shown = (ms, now);
        }
    }

    /// The latest time that it saw.
    pub fn latest_ms(&self) -> u64 {
        self.latest_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_of_commands_waits_for_a_wall_clock_that_was_ahead_and_does_not_stand() {
        const HOUR: u64 = 3_600_000;
        let at =
            |ms: u64, ahead_ms: u64| Now { time: Time(ms * 1_000_000), wall_ms: 50 * HOUR + ms + ahead_ms };
        let mut clock = CommandClock::after(50 * HOUR, Time(0));
        let shown = clock.at(at(10, HOUR));
        clock.saw(shown, Time(10_000_000));
        // It is right again. However often somebody looks, time goes on.
        let mut last = shown;
        for ms in 10..4_000 {
            for _ in 0..3 {
                let now = at(ms, 0);
                assert!(clock.at(now) >= last);
                last = clock.at(now);
                clock.saw(last, now.time);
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
