//! The recent throughput, latency and lag of each keyspace, for the dashboard's charts. The node keeps them,
//! so that a page opened after an incident still shows it. The two longer windows also survive a restart.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consort_process::buckets::Distribution;
use consort_process::sync::Mutex;
use serde::{Deserialize, Serialize};

use crate::cluster_view::ClusterState;
use crate::diagnostics::lag_history::LagHistory;
use crate::diagnostics::traffic::{ByClass, Class, Scope, Traffic};

/// Each window's name and the time between its samples.
const WINDOWS: [(&str, u64); 3] = [("5m", 1_000), ("1h", 12_000), ("24h", 288_000)];
const SAMPLES: usize = 300;
/// Added to the process's monotonic clock, so that the samples of earlier runs have positive times.
const OFFSET_MS: u64 = 2 * 86_400_000;
/// Above the number of keyspaces that one run measures.
const MAX_RESTORED_SERIES: usize = 128;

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
    /// Set until this run has a reading. A node that starts does not know its keyspaces yet.
    #[serde(skip)]
    is_restored: bool,
}

/// One value of each array of a [`Series`].
type Point = (f32, Option<f32>, Option<f32>, Option<f32>);

/// Its JSON is a stored format.
#[derive(Serialize, Deserialize)]
struct StoredSample {
    step_ms: u64,
    /// Unix time.
    time_ms: u64,
    keyspaces: BTreeMap<String, Point>,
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
        self.0.lock().iter_mut().for_each(|window| window.add(&readings, now_ms + OFFSET_MS));
    }

    pub fn window(&self, name: &str, now_ms: u64) -> Option<Window> {
        let index = WINDOWS.iter().position(|(known, _)| *known == name)?;
        Some(Window { now_ms: now_ms + OFFSET_MS, ..self.0.lock()[index].clone() })
    }

    pub fn windows(&self, now_ms: u64) -> BTreeMap<&'static str, Window> {
        WINDOWS.iter().filter_map(|(name, _)| Some((*name, self.window(name, now_ms)?))).collect()
    }

    /// The stored form of the samples after a position, and the position after them.
    pub fn lines_after(&self, position: u64, now_ms: u64, wall_ms: u64) -> (Vec<String>, u64) {
        let has_new = |window: &&Window| window.times_ms.back().is_some_and(|last| *last > position);
        let windows = Vec::from_iter(self.0.lock()[1..].iter().filter(has_new).cloned());
        let (mut lines, mut end) = (Vec::new(), position);
        for Window { step_ms, times_ms, keyspaces, .. } in windows {
            for (age, &time) in times_ms.iter().rev().enumerate().rev().filter(|(_, time)| **time > position)
            {
                let points =
                    keyspaces.iter().filter_map(|(name, series)| Some((name.clone(), series.point(age)?)));
                let time_ms = (wall_ms + time).saturating_sub(now_ms + OFFSET_MS);
                lines.extend(serde_json::to_string(&StoredSample {
                    step_ms,
                    time_ms,
                    keyspaces: points.collect(),
                }));
                end = end.max(time);
            }
        }
        (lines, end)
    }

    /// Adds the samples of earlier runs, except those that are too old or, by the wall clock, in the future.
    /// Call it before the first sample.
    pub fn restore(&self, lines: &[String], now_ms: u64, wall_ms: u64) {
        let mut windows = self.0.lock();
        for sample in lines.iter().filter_map(|line| serde_json::from_str::<StoredSample>(line).ok()) {
            if let Some(window) = windows.iter_mut().find(|window| window.step_ms == sample.step_ms)
                && let Some(age_ms) = wall_ms.checked_sub(sample.time_ms)
                && age_ms <= window.step_ms * SAMPLES as u64
            {
                window.restore(sample.keyspaces, now_ms + OFFSET_MS - age_ms);
            }
        }
    }
}

impl Window {
    fn restore(&mut self, points: BTreeMap<String, Point>, time_ms: u64) {
        if self.times_ms.back().is_some_and(|last| *last >= time_ms) {
            return;
        }
        let mut before = std::mem::take(&mut self.keyspaces);
        for (name, point) in points.into_iter().take(MAX_RESTORED_SERIES) {
            let mut series = Series { is_restored: true, ..before.remove(&name).unwrap_or_default() };
            series.push(point);
            self.keyspaces.insert(name, series);
        }
        push(&mut self.times_ms, time_ms);
    }

    fn add(&mut self, readings: &Readings, now_ms: u64) {
        let elapsed_ms = now_ms - *self.sampled_ms.get_or_insert(now_ms);
        // Readings are about a second apart, so take the one nearest to the step.
        let is_due = elapsed_ms + 500 >= self.step_ms;
        let has_commands = |series: &Series| series.commands_per_second.iter().any(|rate| *rate > 0.0);
        self.keyspaces.retain(|name, series| {
            readings.contains_key(name) || (series.is_restored && has_commands(series))
        });
        for (name, (totals, lag)) in readings {
            let series = self.keyspaces.entry(name.clone()).or_default();
            series.is_restored = false;
            series.lag = series.lag.max(*lag);
            if is_due {
                series.add(totals, elapsed_ms);
            }
        }
        if is_due {
            let unread = self.keyspaces.values_mut().filter(|series| series.is_restored);
            unread.for_each(|series| series.push(Point::default()));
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
        let [read, write, lag] =
            [added[Class::Read as usize].quantile(0.99), writes.quantile(0.99), self.lag.take()].map(seconds);
        self.push((commands as f32 * 1000.0 / elapsed_ms as f32, read, write, lag));
    }

    fn push(&mut self, (commands, read, write, lag): Point) {
        push(&mut self.commands_per_second, commands);
        push(&mut self.read_p99_seconds, read);
        push(&mut self.write_p99_seconds, write);
        push(&mut self.lag_seconds, lag);
    }

    /// `age` counts samples back from the last.
    fn point(&self, age: usize) -> Option<Point> {
        let at = self.commands_per_second.len().checked_sub(age + 1)?;
        Some((
            self.commands_per_second[at],
            self.read_p99_seconds[at],
            self.write_p99_seconds[at],
            self.lag_seconds[at],
        ))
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

    #[test]
    fn a_day_of_samples_survives_a_restart() {
        const STEP_MS: u64 = WINDOWS[2].1;
        let wall_ms = |step: u64| 1_000_000_000_000 + step * STEP_MS;
        let (before, mut lines, mut position) = (History::default(), Vec::new(), 0);
        for step in 0..=400 {
            before.0.lock()[2].add(&readings("a:", step * 288, step), OFFSET_MS + step * STEP_MS);
            let (new, end) = before.lines_after(position, step * STEP_MS, wall_ms(step));
            lines.extend(new);
            position = end;
        }
        assert_eq!(before.lines_after(0, 400 * STEP_MS, wall_ms(400)).0, lines[100..]);
        let restarted_at = |step| {
            let history = History::default();
            history.restore(&lines, 0, wall_ms(step));
            history.window("24h", 0).unwrap()
        };
        // After a day, and with a clock that has gone back.
        assert_eq!([400, 701, 50].map(|step| restarted_at(step).times_ms.len()), [SAMPLES, 0, 50]);

        let mut window = restarted_at(410);
        assert_eq!(window.now_ms - window.times_ms.back().unwrap(), 10 * STEP_MS);
        (0..2).for_each(|step| window.add(&Readings::new(), OFFSET_MS + step * STEP_MS));
        window.add(&readings("a:", 576, 7), OFFSET_MS + 2 * STEP_MS);
        let points = [2, 1, 0].map(|age| window.keyspaces["a:"].point(age).unwrap());
        assert_eq!(
            points.map(|point| (point.0, point.3)),
            [(1.0, Some(400.0)), (0.0, None), (2.0, Some(7.0))]
        );
    }
}
