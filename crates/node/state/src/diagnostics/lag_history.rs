//! The lag of each other replica in entries and in time, for all strategies.
//!
//! A leader, and every merged replica, knows how many entries the others lack. While any of them lags, this
//! node notes when its own replica reached each position. A replica's lag in time is the age of the first
//! position that it lacks, so it needs only the local monotonic clock and is 0 in an idle group.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consort_cluster::contract::status::PartitionStatus;
use consort_process::sync::Mutex;
use consort_types::{NodeId, PartitionId};

/// A longer timeline is thinned, which leaves fewer marks than this even after years.
const MAX_MARKS: usize = 512;
/// Thinning may overstate an age by this fraction of it.
const THINNING_DIVISOR: u64 = 8;

/// The lag of one node, over those groups of a keyspace for which this node knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaLag {
    /// The sum over the groups.
    pub entries: u64,
    /// The maximum over the groups.
    pub age: Duration,
}

#[derive(Debug, Default)]
pub struct LagHistory {
    /// By group and term. Only the sampling task uses them.
    timelines: Mutex<BTreeMap<(PartitionId, u64), Timeline>>,
    current: Mutex<BTreeMap<(u16, NodeId), ReplicaLag>>,
    /// The lag in time of each replica of the groups that have any.
    ages: Mutex<BTreeMap<PartitionId, Vec<(NodeId, Duration)>>>,
}

impl LagHistory {
    /// Call it about every 100 ms, which is then the resolution of the ages.
    pub fn sample<'a>(&self, statuses: impl Iterator<Item = &'a PartitionStatus>, now_ms: u64) {
        let mut timelines = self.timelines.lock();
        let mut before = std::mem::take(&mut *timelines);
        let mut current = BTreeMap::<(u16, NodeId), ReplicaLag>::new();
        let mut ages = BTreeMap::<PartitionId, Vec<_>>::new();
        for status in statuses {
            let key = (status.partition, status.term);
            let position = if status.ordered().is_some() { status.last_index } else { status.applied };
            let mut timeline = before.remove(&key).unwrap_or_default();
            let largest = status.replica_lag.iter().map(|(_, entries)| *entries).max().unwrap_or(0);
            if largest > 0 {
                timeline.advance(position, position.saturating_sub(largest), now_ms);
            }
            for (node, entries) in &status.replica_lag {
                let lag = current.entry((status.partition.keyspace(), *node)).or_default();
                let age = match entries {
                    0 => Duration::ZERO,
                    _ => timeline.age_after(position.saturating_sub(*entries), now_ms),
                };
                (lag.entries, lag.age) = (lag.entries + entries, lag.age.max(age));
                if largest > 0 {
                    ages.entry(status.partition).or_default().push((*node, age));
                }
            }
            if largest > 0 {
                timelines.insert(key, timeline);
            }
        }
        (*self.current.lock(), *self.ages.lock()) = (current, ages);
    }

    /// The age of the oldest write that all the selected replicas of its group lack.
    pub fn oldest_lacked_by(&self, is_selected: impl Fn(PartitionId, NodeId) -> bool) -> Duration {
        let least = |(group, ages): (&PartitionId, &Vec<(NodeId, Duration)>)| {
            ages.iter().filter(|(node, _)| is_selected(*group, *node)).map(|(_, age)| *age).min()
        };
        self.ages.lock().iter().filter_map(least).max().unwrap_or_default()
    }

    /// Whether a replica lagged at the last sample, so that its age is growing.
    pub fn has_lag(&self) -> bool {
        !self.timelines.lock().is_empty()
    }

    /// By keyspace number and node, as of the last sample. All `raft` keyspaces share the number 0.
    pub fn current(&self) -> BTreeMap<(u16, NodeId), ReplicaLag> {
        self.current.lock().clone()
    }
}

/// The positions after the previous mark, up to `position`, were first seen from `at_ms` to `until_ms`.
#[derive(Clone, Copy, Debug)]
struct Mark {
    position: u64,
    at_ms: u64,
    until_ms: u64,
}

/// Ascending in position and in time.
#[derive(Debug, Default)]
struct Timeline(VecDeque<Mark>);

impl Timeline {
    /// All replicas hold the positions up to `held`.
    fn advance(&mut self, position: u64, held: u64, now_ms: u64) {
        if self.0.back().is_some_and(|last| last.position > position) {
            self.0.clear();
        }
        self.0.drain(..self.0.partition_point(|mark| mark.position <= held));
        if self.0.back().is_none_or(|last| last.position < position) {
            self.0.push_back(Mark { position, at_ms: now_ms, until_ms: now_ms });
        }
        if self.0.len() > MAX_MARKS {
            self.thin(now_ms);
        }
    }

    /// Merges each mark into the previous one if they are close in proportion to their age.
    fn thin(&mut self, now_ms: u64) {
        for mark in std::mem::take(&mut self.0) {
            match self.0.back_mut() {
                Some(last) if mark.until_ms - last.at_ms < (now_ms - mark.until_ms) / THINNING_DIVISOR => {
                    (last.position, last.until_ms) = (mark.position, mark.until_ms);
                }
                _ => self.0.push_back(mark),
            }
        }
    }

    fn age_after(&self, held: u64, now_ms: u64) -> Duration {
        let first = self.0.get(self.0.partition_point(|mark| mark.position <= held));
        Duration::from_millis(first.map_or(0, |mark| now_ms - mark.at_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_keeps_up_has_no_age() {
        let mut timeline = Timeline::default();
        for step in 1..100 {
            timeline.advance(step * 50, step * 50 - 5, step * 100);
            assert_eq!(timeline.age_after(step * 50 - 5, step * 100), Duration::ZERO);
        }
        assert_eq!(timeline.0.len(), 1);
    }

    #[test]
    fn the_age_grows_without_further_writes() {
        let mut timeline = Timeline::default();
        [(10, 1000), (20, 2000), (20, 9000)].into_iter().for_each(|(at, ms)| timeline.advance(at, 5, ms));
        assert_eq!([5, 9, 10, 19, 20].map(|held| timeline.age_after(held, 9000).as_secs()), [8, 8, 7, 7, 0]);
    }

    #[test]
    fn a_long_outage_takes_bounded_memory_and_stays_accurate() {
        const STEPS: u64 = 200_000;
        let mut timeline = Timeline::default();
        for step in 1..=STEPS {
            timeline.advance(step, 0, step * 100);
            assert!(timeline.0.len() <= MAX_MARKS);
        }
        for held in (0..STEPS).step_by(997) {
            let (age, exact) =
                (timeline.age_after(held, STEPS * 100).as_millis() as u64, (STEPS - held - 1) * 100);
            assert!(age >= exact && age <= exact + exact / THINNING_DIVISOR, "{age} for {exact}");
        }
    }
}
