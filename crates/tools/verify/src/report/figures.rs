//! Availability and latency figures for the report.

use serde::Serialize;

use crate::record::{Sample, SampleOutcome};

pub const BUCKET_US: u64 = 500_000;

#[derive(Clone, Debug)]
pub struct Availability {
    /// Per bucket: the numbers of done, refused and unknown operations.
    pub buckets: Vec<[u32; 3]>,
    /// The times at which writes were acknowledged, sorted.
    writes: Vec<u64>,
    samples: Vec<(u64, SampleOutcome)>,
}

impl Availability {
    /// `length` is the duration of the run, in microseconds.
    pub fn new(samples: &[Sample], length: u64) -> Availability {
        let mut buckets = vec![[0; 3]; (length / BUCKET_US + 1) as usize];
        for sample in samples {
            if let Some(bucket) = buckets.get_mut((sample.to / BUCKET_US) as usize) {
                bucket[sample.outcome as usize] += 1;
            }
        }
        let acknowledged =
            samples.iter().filter(|sample| sample.is_write && sample.outcome == SampleOutcome::Done);
        let mut writes: Vec<u64> = acknowledged.map(|sample| sample.to).collect();
        writes.sort_unstable();
        let mut samples: Vec<(u64, SampleOutcome)> =
            samples.iter().map(|sample| (sample.to, sample.outcome)).collect();
        samples.sort_unstable_by_key(|(at, _)| *at);
        Availability { buckets, writes, samples }
    }

    pub fn success_rate(&self) -> f64 {
        share(&self.samples)
    }

    /// The longest time without an acknowledged write in a run of this `length`, if there was such a write.
    pub fn longest_write_gap(&self, length: u64) -> Option<u64> {
        Some(length.saturating_sub(*self.writes.last()?).max(self.during(0, length).1))
    }

    /// Returns the success rate of the operations that ended in `from..=to`, and the longest gap between
    /// acknowledged writes that began in that window.
    pub fn during(&self, from: u64, to: u64) -> (f64, u64) {
        let begin = self.samples.partition_point(|(at, _)| *at < from);
        let end = self.samples.partition_point(|(at, _)| *at <= to);
        let first = self.writes.partition_point(|at| *at < from);
        let mut last = from;
        let mut longest = 0;
        for at in &self.writes[first..] {
            longest = longest.max(at - last);
            last = *at;
            if last > to {
                break;
            }
        }
        (share(&self.samples[begin..end.max(begin)]), longest)
    }
}

fn share(samples: &[(u64, SampleOutcome)]) -> f64 {
    let done = samples.iter().filter(|(_, ended)| *ended == SampleOutcome::Done).count();
    if samples.is_empty() { 1.0 } else { done as f64 / samples.len() as f64 }
}

/// The latency of successful operations, in microseconds.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Latency {
    pub count: usize,
    pub p50: u64,
    pub p99: u64,
    pub max: u64,
}

impl Latency {
    /// Covers the reads if `writes` is false.
    pub fn new(samples: &[Sample], writes: bool) -> Latency {
        let chosen = samples
            .iter()
            .filter(|sample| sample.is_write == writes && sample.outcome == SampleOutcome::Done);
        let mut all: Vec<u64> = chosen.map(|sample| sample.to - sample.from).collect();
        all.sort_unstable();
        let at = |share: f64| {
            let index = (all.len().saturating_sub(1) as f64 * share).round() as usize;
            all.get(index).copied().unwrap_or(0)
        };
        Latency { count: all.len(), p50: at(0.5), p99: at(0.99), max: at(1.0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn success_rates_and_write_gaps() {
        let sample = |to: u64, writes: bool, ended: SampleOutcome| Sample {
            from: to - 10,
            to,
            node: 0,
            slot: 0,
            is_write: writes,
            outcome: ended,
        };
        let samples = [
            sample(100, true, SampleOutcome::Done),
            sample(300_000, true, SampleOutcome::Refused),
            sample(600_000, false, SampleOutcome::Done),
            sample(900_000, true, SampleOutcome::Done),
            sample(950_000, true, SampleOutcome::Unknown),
        ];
        let availability = Availability::new(&samples, 1_000_000);
        assert_eq!(availability.buckets, [[1, 1, 0], [2, 0, 1], [0, 0, 0]]);
        assert_eq!(availability.success_rate(), 0.6);
        assert_eq!(availability.during(200_000, 700_000), (0.5, 700_000));
        assert_eq!(availability.during(0, 150), (1.0, 899_900));
        assert_eq!(availability.longest_write_gap(1_000_000), Some(899_900));
        assert_eq!(availability.longest_write_gap(5_000_000), Some(4_100_000));
        assert_eq!(Latency::new(&samples, true).count, 2);
        assert_eq!(Latency::new(&samples, true).max, 10);
    }
}
