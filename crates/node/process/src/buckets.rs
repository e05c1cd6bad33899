//! Cumulative duration histograms for metrics. Unlike those of [`consort_types::histogram`], their bounds are
//! round numbers, in which latency objectives are written, and few, because each becomes a series.

use std::time::Duration;

use crate::stats::Counter;

/// The inclusive upper bounds in microseconds. One more bucket holds all longer durations.
pub const BOUNDS_MICROS: [u64; 15] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000,
];
const BUCKETS: usize = BOUNDS_MICROS.len() + 1;

#[derive(Debug, Default)]
pub struct DurationBuckets {
    counts: [Counter; BUCKETS],
    sum_micros: Counter,
}

fn bucket_of(micros: u64) -> usize {
    BOUNDS_MICROS.partition_point(|bound| *bound < micros)
}

fn micros_of(duration: Duration) -> u64 {
    duration.as_secs().saturating_mul(1_000_000).saturating_add(u64::from(duration.subsec_micros()))
}

impl DurationBuckets {
    pub fn add(&self, duration: Duration) {
        let micros = micros_of(duration);
        self.counts[bucket_of(micros)].add(1);
        self.sum_micros.add(micros);
    }

    /// Like [`Self::add`] without atomic increments, for buckets that only one thread adds to.
    #[inline]
    pub fn add_as_only_writer(&self, duration: Duration, times: u64) {
        let micros = micros_of(duration);
        let count = &self.counts[bucket_of(micros)];
        count.set(count.get() + times);
        self.sum_micros.set(self.sum_micros.get().wrapping_add(micros.wrapping_mul(times)));
    }

    pub fn clear(&self) {
        self.counts.iter().chain([&self.sum_micros]).for_each(|counter| counter.set(0));
    }

    pub fn snapshot(&self) -> Distribution {
        Distribution { counts: self.counts.each_ref().map(Counter::get), sum_micros: self.sum_micros.get() }
    }
}

/// A copy of [`DurationBuckets`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Distribution {
    /// The durations in each bucket, excluding those in the buckets below it.
    pub counts: [u64; BUCKETS],
    pub sum_micros: u64,
}

impl Distribution {
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The durations added after `earlier`, or all of them if the buckets were cleared meanwhile.
    pub fn since(&self, earlier: &Distribution) -> Distribution {
        if self.counts.iter().zip(&earlier.counts).any(|(now, before)| now < before) {
            return *self;
        }
        let counts = std::array::from_fn(|bucket| self.counts[bucket] - earlier.counts[bucket]);
        Distribution { counts, sum_micros: self.sum_micros.saturating_sub(earlier.sum_micros) }
    }

    /// Interpolates within a bucket, and is at most the last bound.
    pub fn quantile(&self, fraction: f64) -> Option<Duration> {
        let (mut rank, mut low) = (self.count() as f64 * fraction, 0);
        for (count, high) in self.counts.into_iter().zip(BOUNDS_MICROS) {
            if count > 0 && rank <= count as f64 {
                return Some(Duration::from_micros(low + ((high - low) as f64 * rank / count as f64) as u64));
            }
            (rank, low) = (rank - count as f64, high);
        }
        (self.count() > 0).then_some(Duration::from_micros(low))
    }

    pub fn merge(&mut self, other: &Distribution) {
        self.counts.iter_mut().zip(other.counts).for_each(|(count, more)| *count += more);
        self.sum_micros += other.sum_micros;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive() {
        let buckets = DurationBuckets::default();
        [0, 100, 101].into_iter().for_each(|micros| buckets.add(Duration::from_micros(micros)));
        buckets.add_as_only_writer(Duration::from_secs(5), 1);
        buckets.add_as_only_writer(Duration::from_secs(6), 1);
        let counts = [2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1];
        assert_eq!(buckets.snapshot(), Distribution { counts, sum_micros: 11_000_201 });
    }
}
