//! The recent throughput, latency and lag of each keyspace, for the dashboard's charts. The node keeps them,
//! so that a page opened after an incident still shows it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consort_base::buckets::Distribution;
use consort_base::sync::Mutex;
use serde::Serialize;

use crate::cluster_view::ClusterState;
use crate::lag_history::LagHistory;
use crate::traffic::{ByClass, Class, Scope, Traffic};

/// Each window's name and the time between its samples.
const WINDOWS: [(&str, u64); 2] = [("5m", 1_000), ("1h", 12_000)];
const SAMPLES: usize = 300;

#[derive(Debug)]
pub struct History(Mutex<[Window; WINDOWS.len()]>);

/// Samples, oldest first. All series end with the last of `times_ms`; those of new keyspaces are shorter.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Window {
    step_ms: u64,
    /// On the monotonic clock, as is `times_ms`.
    now_ms: u64,
    times_ms: VecDeque<u64>,
    keyspaces: BTreeMap<String, Series>,
    #[serde(skip)]
    sampled_ms: Option<u64>,
}

#[derive(Clone, Debug, Default, Serialize)]
struct Series {
    commands_per_second: VecDeque<f32>,
    read_p99_seconds: VecDeque<Option<f32>>,
    write_p99_seconds: VecDeque<Option<f32>>,
    lag_seconds: VecDeque<Option<f32>>,
    #[serde(skip)]
    totals: ByClass<Distribution>,
    /// The largest lag since the last sample.
    #[serde(skip)]
    lag: Option<Duration>,
}

/// By keyspace name: the cumulative latencies, and the lag of the slowest replica if this node knows it.
type Readings = BTreeMap<String, (ByClass<Distribution>, Option<Duration>)>;

impl Default for History {
    fn default() -> History {
        History(Mutex::new(WINDOWS.map(|(_, step_ms)| Window { step_ms, ..Window::default() })))
    }
}

impl History {
    /// Call it once a second.
    pub fn sample(&self, traffic: &Traffic, lag: &LagHistory, state: &ClusterState, now_ms: u64) {
        let lags = lag.current();
        let lag_of = |scope: &Scope| {
            let Scope::Keyspace(prefix) = scope else { return None };
            let number = state.catalogue.as_ref()?.keyspaces.get(prefix)?.policy.number();
            lags.iter().filter(|((keyspace, _), _)| *keyspace == number).map(|(_, lag)| lag.age).max()
        };
        let is_shown = |(scope, totals): &(Scope, ByClass<Distribution>)| {
            matches!(scope, Scope::Keyspace(_)) || totals.iter().any(|class| class.count() > 0)
        };
        let shown = traffic.totals().into_iter().filter(is_shown);
        let readings = shown.map(|(scope, totals)| (scope.name(), (totals, lag_of(&scope)))).collect();
        self.0.lock().iter_mut().for_each(|window| window.add(&readings, now_ms));
    }

    pub fn window(&self, name: &str, now_ms: u64) -> Option<Window> {
        let index = WINDOWS.iter().position(|(known, _)| *known == name)?;
        Some(Window { now_ms, ..self.0.lock()[index].clone() })
    }
}

impl Window {
    fn add(&mut self, readings: &Readings, now_ms: u64) {
        let elapsed_ms = now_ms - *self.sampled_ms.get_or_insert(now_ms);
        // Readings are about a second apart, so take the one nearest to the step.
        let is_due = elapsed_ms + 500 >= self.step_ms;
        self.keyspaces.retain(|name, _| readings.contains_key(name));
        for (name, (totals, lag)) in readings {
            let series = self.keyspaces.entry(name.clone()).or_default();
            series.lag = series.lag.max(*lag);
            if is_due {
                series.add(totals, elapsed_ms);
            }
        }
        if is_due {
            self.sampled_ms = Some(now_ms);
            push(&mut self.times_ms, now_ms);
        }
    }
}

impl Series {
    fn add(&mut self, totals: &ByClass<Distribution>, elapsed_ms: u64) {
        let added = Class::ALL.map(|class| totals[class as usize].since(&self.totals[class as usize]));
        self.totals = *totals;
        let commands: u64 = added.iter().map(Distribution::count).sum();
        let mut writes = added[Class::Write as usize];
        writes.merge(&added[Class::Script as usize]);
        writes.merge(&added[Class::Transaction as usize]);
        let seconds = |duration: Option<Duration>| duration.as_ref().map(Duration::as_secs_f32);
        push(&mut self.commands_per_second, commands as f32 * 1000.0 / elapsed_ms as f32);
        push(&mut self.read_p99_seconds, seconds(added[Class::Read as usize].quantile(0.99)));
        push(&mut self.write_p99_seconds, seconds(writes.quantile(0.99)));
        push(&mut self.lag_seconds, seconds(self.lag.take()));
    }
}

fn push<T>(samples: &mut VecDeque<T>, sample: T) {
    if samples.len() == SAMPLES {
        samples.pop_front();
    }
    samples.push_back(sample);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The writes took between 0.5 and 1 ms.
    fn readings(name: &str, writes: u64, lag_seconds: u64) -> Readings {
        let mut totals = ByClass::<Distribution>::default();
        totals[Class::Write as usize].counts[3] = writes;
        [(name.to_owned(), (totals, Some(Duration::from_secs(lag_seconds))))].into()
    }

    #[test]
    fn a_sample_covers_its_whole_step() {
        let mut window = Window { step_ms: 2_000, ..Window::default() };
        // The last total is lower, because the keyspace was dropped and created again.
        let totals = [(0, 0), (50, 7), (200, 1), (200, 0), (200, 0), (200, 0), (100, 0)];
        for (second, (writes, lag)) in (0..).zip(totals) {
            window.add(&readings("a:", writes, lag), second * 1000);
        }
        let series = &window.keyspaces["a:"];
        assert_eq!(window.times_ms, [2000, 4000, 6000]);
        assert_eq!(series.commands_per_second, [100.0, 0.0, 50.0]);
        assert_eq!(series.write_p99_seconds, [Some(0.000995), None, Some(0.000995)]);
        assert_eq!(series.read_p99_seconds, [None; 3]);
        assert_eq!(series.lag_seconds, [7.0, 0.0, 0.0].map(Some));
    }

    #[test]
    fn old_samples_and_dropped_keyspaces_are_forgotten() {
        let mut window = Window { step_ms: 1_000, ..Window::default() };
        window.add(&readings("dropped:", 0, 0), 0);
        (1..1000).for_each(|second| window.add(&readings("a:", second, 0), second * 1000));
        assert_eq!(window.keyspaces.keys().collect::<Vec<_>>(), ["a:"]);
        assert_eq!((window.times_ms.len(), window.keyspaces["a:"].lag_seconds.len()), (SAMPLES, SAMPLES));
    }
}
