//! Estimates a link's round trip from pings.
//!
//! The estimate is the minimum of the recent samples, so queues and retransmissions do not count. Neither
//! does overload: the estimate rises only by more than the lateness of both nodes' timers can explain.

use std::collections::VecDeque;
use std::time::Duration;

/// Below this round trip, the timeouts and windows of a local network suffice.
const DISTANT_FROM: Duration = Duration::from_millis(20);
const MIN_SAMPLES: usize = 3;
const MAX_SAMPLES: usize = 12;

#[derive(Debug, Default)]
pub struct Recent(VecDeque<Duration>);

impl Recent {
    pub fn add(&mut self, sample: Duration) {
        self.0.truncate(MAX_SAMPLES - 1);
        self.0.push_front(sample);
    }

    pub fn max(&self) -> Duration {
        self.0.iter().copied().max().unwrap_or_default()
    }
}

#[derive(Debug, Default)]
pub struct RoundTrip {
    samples: Recent,
    distance: Option<Duration>,
}

impl RoundTrip {
    /// `lateness` is the sum of the longest recent delays of both nodes' timers.
    pub fn add(&mut self, sample: Duration, lateness: Duration) {
        self.samples.add(sample);
        let (measured, before) = (self.measured().unwrap_or(sample), self.distance.unwrap_or_default());
        let has_risen = self.samples.0.len() >= MIN_SAMPLES
            && measured.saturating_sub(lateness * 2) >= DISTANT_FROM.max(before + before / 8);
        if measured < DISTANT_FROM * 3 / 4 || (measured < DISTANT_FROM && before.is_zero()) {
            self.distance = Some(Duration::ZERO);
        } else if has_risen || measured < before - before / 8 {
            self.distance = Some(measured);
        }
    }

    pub fn measured(&self) -> Option<Duration> {
        self.samples.0.iter().copied().min()
    }

    /// The round trip without small changes: zero for a local link, and `None` while undecided.
    pub fn distance(&self) -> Option<Duration> {
        self.distance
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_delay_without_overload_is_distance() {
        let mut link = RoundTrip::default();
        for (count, sample, lateness, expected) in [
            (2, 200, 2, None),
            (1, 1, 2, Some(0)),
            (MAX_SAMPLES - 1, 900, 2, Some(0)),
            (100, 150, 80, Some(0)),
            (1, 150, 2, Some(150)),
            (100, 160, 2, Some(150)),
            (100, 400, 200, Some(150)),
            (1, 80, 2, Some(80)),
            (1, 1, 2, Some(0)),
        ] {
            (0..count).for_each(|_| link.add(Duration::from_millis(sample), Duration::from_millis(lateness)));
            assert_eq!(link.distance(), expected.map(Duration::from_millis), "{count} x {sample} ms");
        }
    }
}
