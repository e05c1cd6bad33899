//! Estimates a link's round trip from pings.
//!
//! The estimate is the minimum of the recent samples, so brief queues and retransmissions do not count.
//! Neither does overload: the estimate rises only by more than the lateness of both nodes' timers can
//! explain, and the queues that bulk data keeps filled.

use std::collections::VecDeque;
use std::time::Duration;

/// Below this round trip, the timeouts and windows of a local network suffice.
pub const DISTANT_FROM: Duration = Duration::from_millis(20);
const MIN_SAMPLES: usize = 3;
const MAX_SAMPLES: usize = 12;
/// A link is loaded while it would need this long for its recent bytes, at one byte per microsecond.
const LOADED_FROM: Duration = Duration::from_millis(100);
const MAX_BACKLOG: Duration = Duration::from_secs(30);
/// The usual buffer of a traffic shaper. Timeouts must follow a longer delay, whatever its cause.
const MAX_BUFFER: Duration = Duration::from_millis(100);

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
    backlog: Duration,
    backlog_at: Duration,
    lateness: Duration,
    congestion: Recent,
    /// Whether the round trip has risen by what may be the buffer of a full link.
    is_in_doubt: bool,
}

impl RoundTrip {
    /// Records the bytes sent and received since the last call. Those sent may wait in the kernel for long.
    pub fn add_traffic(&mut self, bytes: u64, now: Duration) {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.backlog_at, now));
        self.backlog = (self.backlog + Duration::from_micros(bytes)).saturating_sub(elapsed).min(MAX_BACKLOG);
    }

    /// `lateness` is the sum of the longest recent delays of both nodes' timers. `congestion` is the longest
    /// wait of data on the links of either node, since those may share a bottleneck.
    pub fn add(&mut self, sample: Duration, lateness: Duration, congestion: Duration) {
        self.samples.add(sample);
        self.congestion.add(congestion);
        self.lateness = lateness;
        let (measured, before) = (self.measured().unwrap_or(sample), self.distance.unwrap_or_default());
        // Routers typically buffer one round trip of data in each direction.
        let queueing = if self.backlog >= LOADED_FROM { before * 2 } else { Duration::ZERO };
        let has_risen = |queueing: Duration| {
            self.samples.0.len() >= MIN_SAMPLES
                && measured.saturating_sub(lateness * 2 + queueing) >= DISTANT_FROM.max(before + before / 8)
        };
        // New distance delays data as much as pings. A full link delays it more, as it also waits to be sent.
        let excess = self.congestion.max().saturating_sub(measured.saturating_sub(before));
        self.is_in_doubt =
            self.distance.is_some() && has_risen(queueing) && !has_risen(excess.min(MAX_BUFFER));
        if measured < DISTANT_FROM * 3 / 4 || (measured < DISTANT_FROM && before.is_zero()) {
            self.distance = Some(Duration::ZERO);
        } else if (has_risen(queueing) && !self.is_in_doubt) || measured < before - before / 8 {
            self.distance = Some(measured);
        }
    }

    /// See [`Path::lateness`](crate::sender::Path::lateness). It includes a delay that may be distance, or
    /// the sender's window would shrink, and its backlog would make any link look full.
    pub fn lateness(&self) -> Duration {
        let undecided = self.measured().filter(|_| self.distance.is_none() || self.is_in_doubt);
        self.lateness + undecided.unwrap_or_default().saturating_sub(self.distance.unwrap_or_default())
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
    fn queues_of_bulk_data_are_not_distance() {
        let (mut link, mut now) = (RoundTrip::default(), Duration::ZERO);
        for (sample, bytes, expected) in
            [(1, 0, 0), (200, 1 << 20, 200), (560, 1 << 20, 200), (200, 0, 200), (350, 10_000, 350)]
        {
            for _ in 0..200 {
                now += Duration::from_millis(250);
                link.add_traffic(bytes, now);
                link.add(Duration::from_millis(sample), Duration::ZERO, Duration::ZERO);
            }
            assert_eq!(link.distance(), Some(Duration::from_millis(expected)), "{sample} ms, {bytes} bytes");
        }
    }

    #[test]
    fn buffer_of_a_full_link_is_not_distance() {
        let ms = Duration::from_millis;
        for (idle, sample, congestion, expected) in [
            (Some(1), 60, 300, 0),
            (Some(30), 110, 300, 30),
            (Some(1), 100, 110, 100),
            (Some(1), 200, 5000, 200),
            (None, 60, 300, 60),
        ] {
            let mut link = RoundTrip::default();
            idle.iter().cycle().take(MIN_SAMPLES).for_each(|idle| link.add(ms(*idle), ms(0), ms(0)));
            (0..100).for_each(|_| link.add(ms(sample), ms(0), ms(congestion)));
            assert_eq!(link.distance(), Some(ms(expected)), "{idle:?}, then {sample} and {congestion} ms");
            assert_eq!(link.lateness(), ms(sample - expected), "the sender's window covers the rest");
            (0..MAX_SAMPLES).for_each(|_| link.add(ms(sample), ms(0), ms(0)));
            assert_eq!(link.distance(), Some(ms(sample)), "a delay that outlasts the congestion is distance");
        }
    }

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
            (0..count).for_each(|_| {
                link.add(Duration::from_millis(sample), Duration::from_millis(lateness), Duration::ZERO)
            });
            assert_eq!(link.distance(), expected.map(Duration::from_millis), "{count} x {sample} ms");
        }
    }
}
