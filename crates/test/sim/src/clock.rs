//! The clocks of one node, as functions of true (virtual) time.
//!
//! The monotonic clock runs at a rate that differs from true time by some parts per million; safety may
//! assume a bound on that difference and nothing else. The wall clock has an offset that may jump to
//! anything.

use consort_types::{Now, Time};

/// Virtual time in nanoseconds since the simulation began. Nodes cannot see it.
pub type TrueTime = u64;

pub const MILLISECOND: TrueTime = 1_000_000;
pub const SECOND: TrueTime = 1_000_000_000;
pub const MINUTE: TrueTime = 60 * SECOND;

const WALL_START_MS: u64 = 1_800_000_000_000;

pub fn true_wall_ms(at: TrueTime) -> u64 {
    WALL_START_MS + at / MILLISECOND
}

#[derive(Clone, Debug)]
pub struct Clock {
    anchor_true: TrueTime,
    anchor_local: u64,
    rate_ppm: i64,
    wall_offset_ms: i64,
}

impl Clock {
    /// A clock that reads `local` at `at` and gains `rate_ppm` microseconds per second.
    pub fn new(at: TrueTime, local: Time, rate_ppm: i64, wall_offset_ms: i64) -> Clock {
        Clock { anchor_true: at, anchor_local: local.0, rate_ppm, wall_offset_ms }
    }

    pub fn now(&self, at: TrueTime) -> Now {
        let wall = true_wall_ms(at).saturating_add_signed(self.wall_offset_ms);
        Now { time: self.local(at), wall_ms: wall }
    }

    /// Reads the monotonic clock.
    pub fn local(&self, at: TrueTime) -> Time {
        let elapsed = i128::from(at.saturating_sub(self.anchor_true));
        let gained = elapsed * i128::from(self.rate_ppm) / 1_000_000;
        Time(self.anchor_local + (elapsed + gained).max(0) as u64)
    }

    /// The first true time from `from` on at which the monotonic clock reaches `local` at its current rate.
    pub fn true_at(&self, local: Time, from: TrueTime) -> TrueTime {
        // A time beyond the end of any run counts as never.
        if local.0 > u64::MAX / 4 {
            return TrueTime::MAX;
        }
        let wanted = i128::from(local.0) - i128::from(self.anchor_local);
        let elapsed = wanted * 1_000_000 / (1_000_000 + i128::from(self.rate_ppm));
        let mut at = (i128::from(self.anchor_true) + elapsed).clamp(0, i128::from(u64::MAX)) as u64;
        at = at.max(from);
        while self.local(at) < local {
            at += 1;
        }
        at
    }

    pub fn set_rate(&mut self, at: TrueTime, rate_ppm: i64) {
        self.anchor_local = self.local(at).0;
        self.anchor_true = at;
        self.rate_ppm = rate_ppm;
    }

    pub fn freeze(&mut self, at: TrueTime, until: TrueTime) {
        self.anchor_local = self.local(at).0;
        self.anchor_true = self.anchor_true.max(until);
    }

    /// Resets the monotonic clock, as a reboot does.
    pub fn restart(&mut self, at: TrueTime, local: Time) {
        self.anchor_true = at;
        self.anchor_local = local.0;
    }

    pub fn set_wall_offset(&mut self, offset_ms: i64) {
        self.wall_offset_ms = offset_ms;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wake_up_is_never_early_and_at_most_a_nanosecond_late() {
        let mut clock = Clock::new(17, Time(1_000_003), -23_457, 5);
        clock.set_rate(999_999_937, 24_001);
        for local in [1_000_003, 1_000_004, 5_000_000_000, 123_456_789_012] {
            let at = clock.true_at(Time(local), 999_999_937);
            assert!(clock.local(at) >= Time(local));
            assert!(at == 999_999_937 || clock.local(at - 1) < Time(local));
        }
        assert_eq!(clock.true_at(Time::NEVER, 0), TrueTime::MAX);
    }

    #[test]
    fn rate_changes_without_a_jump() {
        let mut clock = Clock::new(0, Time(0), 20_000, 0);
        let before = clock.local(SECOND);
        clock.set_rate(SECOND, -20_000);
        assert_eq!(clock.local(SECOND), before);
        assert_eq!(clock.local(2 * SECOND).since(before).as_micros(), 980_000);
    }
}
