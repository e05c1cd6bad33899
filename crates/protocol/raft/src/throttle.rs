//! Limits the rate at which a new member is sent log entries or a snapshot. Voters are never throttled,
//! because the partition's safety depends on them.

use std::time::Duration;

use consort_types::Time;

/// A byte rate limiter: each send delays the next in proportion to its size.
#[derive(Debug, Default)]
pub struct Throttle {
    /// 0 is unlimited.
    pub bytes_per_second: u64,
    ready_at: Time,
}

impl Throttle {
    fn duration_for(&self, bytes: usize) -> Option<Duration> {
        (bytes as u64)
            .saturating_mul(1_000_000_000)
            .checked_div(self.bytes_per_second)
            .map(Duration::from_nanos)
    }

    pub fn allows(&self, now: Time) -> bool {
        self.bytes_per_second == 0 || self.ready_at <= now
    }

    /// Returns the earliest time of the next send; time zero if the rate is unlimited.
    pub fn ready_at(&self) -> Time {
        if self.bytes_per_second == 0 { Time::default() } else { self.ready_at }
    }

    pub fn spend(&mut self, bytes: usize, now: Time) {
        if let Some(time) = self.duration_for(bytes) {
            self.ready_at = self.ready_at.max(now) + time;
        }
    }

    /// Credits twice the size of new writes, which must be sent as well. Otherwise a new member would never
    /// catch up with a partition that is written faster than the limit.
    pub fn credit_growth(&mut self, bytes: usize) {
        if let Some(time) = self.duration_for(2 * bytes) {
            self.ready_at = Time(self.ready_at.0.saturating_sub(time.as_nanos() as u64));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sending_delays_the_next_send() {
        let mut throttle = Throttle { bytes_per_second: 1000, ..Throttle::default() };
        let begin = Time(0) + Duration::from_secs(9);
        assert!(throttle.allows(begin));
        throttle.spend(500, begin);
        assert!(
            !throttle.allows(begin + Duration::from_millis(499))
                && throttle.allows(begin + Duration::from_millis(500))
        );
        throttle.credit_growth(100);
        assert_eq!(throttle.ready_at(), begin + Duration::from_millis(300));
        throttle.bytes_per_second = 0;
        assert!(throttle.allows(begin));
    }
}
