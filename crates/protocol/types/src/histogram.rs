//! Latency histograms with two buckets per power of two, so that a reported duration is at most 50 % too
//! high.

use std::time::Duration;

/// Enough buckets for 2^32 microseconds.
pub const BUCKETS: usize = 64;

pub fn bucket_of(time: Duration) -> usize {
    let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    if micros < 2 {
        return micros as usize;
    }
    let octave = micros.ilog2() as usize;
    // The second-highest bit selects the half of the octave.
    let half = (micros >> (octave - 1)) as usize & 1;
    (2 * octave + half).min(BUCKETS - 1)
}

/// Returns a bucket's inclusive upper bound in microseconds.
pub fn upper_bound(bucket: usize) -> u64 {
    match bucket {
        0 | 1 => bucket as u64,
        _ => {
            let (octave, half) = (bucket as u32 / 2, bucket as u64 % 2);
            (1 << octave) + ((1 + half) << (octave - 1)) - 1
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram {
    counts: Box<[u64; BUCKETS]>,
    longest: Duration,
}

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram { counts: Box::new([0; BUCKETS]), longest: Duration::ZERO }
    }
}

impl Histogram {
    /// The maximum is estimated from the last non-empty bucket.
    pub fn from_counts(counts: [u64; BUCKETS]) -> Histogram {
        let last = counts.iter().rposition(|count| *count > 0);
        let longest = last.map_or(Duration::ZERO, |bucket| Duration::from_micros(upper_bound(bucket)));
        Histogram { counts: Box::new(counts), longest }
    }

    pub fn add(&mut self, time: Duration) {
        self.add_many(time, 1);
    }

    pub fn add_many(&mut self, time: Duration, count: u64) {
        self.counts[bucket_of(time)] += count;
        self.longest = self.longest.max(time);
    }

    pub fn merge(&mut self, other: &Histogram) {
        self.counts.iter_mut().zip(&*other.counts).for_each(|(count, more)| *count += more);
        self.longest = self.longest.max(other.longest);
    }

    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The number of durations below 2^`power` microseconds.
    pub fn count_below_power_of_two(&self, power: usize) -> u64 {
        self.counts[..(2 * power).clamp(1, BUCKETS)].iter().sum()
    }

    pub fn longest(&self) -> Duration {
        self.longest
    }

    /// Returns an upper bound on the quantile `share` (such as 0.99), or zero if the histogram is empty.
    pub fn quantile(&self, share: f64) -> Duration {
        let wanted = (self.count() as f64 * share).ceil().max(1.0) as u64;
        let mut seen = 0;
        for (bucket, count) in self.counts.iter().enumerate() {
            seen += count;
            if seen >= wanted {
                return Duration::from_micros(upper_bound(bucket)).min(self.longest);
            }
        }
        self.longest
    }
}

/// A histogram of recent samples: those within one to two windows of the latest sample.
#[derive(Clone, Debug, Default)]
pub struct RecentHistogram {
    current: Histogram,
    previous: Histogram,
    /// In microseconds on the caller's clock.
    window_start: u64,
}

const WINDOW_MICROS: u64 = 60_000_000;

impl RecentHistogram {
    /// `now` is in microseconds.
    pub fn add(&mut self, time: Duration, now: u64) {
        self.rotate(now);
        self.current.add(time);
    }

    pub fn snapshot(&self) -> Option<Histogram> {
        let mut snapshot = self.current.clone();
        snapshot.merge(&self.previous);
        (snapshot.count() > 0).then_some(snapshot)
    }

    fn rotate(&mut self, now: u64) {
        let windows = now.saturating_sub(self.window_start) / WINDOW_MICROS;
        if windows > 0 {
            self.previous =
                if windows == 1 { std::mem::take(&mut self.current) } else { Histogram::default() };
            self.current = Histogram::default();
            self.window_start = now - now % WINDOW_MICROS;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_duration_lies_within_its_bucket() {
        for micros in (0..5000).chain((13..60).map(|bit| (1 << bit) + 7)) {
            let bucket = bucket_of(Duration::from_micros(micros));
            assert!(micros <= upper_bound(bucket) || bucket == BUCKETS - 1, "{micros} in {bucket}");
            assert!(bucket == 0 || micros > upper_bound(bucket - 1), "{micros} in {bucket}");
        }
        let edges: Vec<u64> = (0..BUCKETS).map(upper_bound).collect();
        assert!(
            edges.is_sorted() && edges.windows(2).skip(2).all(|pair| pair[1] < 2 * pair[0] + 1),
            "{edges:?}"
        );
    }

    #[test]
    fn quantiles_overestimate_only_slightly() {
        let mut histogram = Histogram::default();
        assert_eq!((histogram.count(), histogram.quantile(0.5)), (0, Duration::ZERO));
        (1..=1000).for_each(|millis| histogram.add(Duration::from_millis(millis)));
        for (share, millis) in [(0.01, 10), (0.5, 500), (0.9, 900), (1.0, 1000)] {
            let exact = Duration::from_millis(millis);
            let found = histogram.quantile(share);
            assert!(found >= exact && found <= exact.mul_f64(1.5), "{share}: {found:?}");
        }
        assert_eq!((histogram.longest(), histogram.count()), (Duration::from_secs(1), 1000));
        let mut both = Histogram::default();
        both.add(Duration::from_secs(5));
        both.merge(&histogram);
        assert_eq!((both.count(), both.quantile(1.0)), (1001, Duration::from_secs(5)));
    }

    #[test]
    fn old_samples_are_dropped() {
        let mut recent = RecentHistogram::default();
        assert_eq!(recent.snapshot(), None);
        let mut counted = |seconds: u64, now: u64| {
            recent.add(Duration::from_secs(seconds), now);
            recent.snapshot().map(|snapshot| (snapshot.count(), snapshot.longest().as_secs()))
        };
        assert_eq!(counted(9, 5), Some((1, 9)));
        assert_eq!(counted(2, WINDOW_MICROS + 5), Some((2, 9)));
        assert_eq!(counted(3, 2 * WINDOW_MICROS + 6), Some((2, 3)));
        assert_eq!(counted(1, 4 * WINDOW_MICROS + 6), Some((1, 1)));
    }
}
