//! Read staleness when R + W <= N: measured, and predicted from latencies (probabilistically bounded
//! staleness: Bailis et al., VLDB 2012).
//!
//! *Measured*: a value is written on one node, and read on another a chosen time after the acknowledgement.
//! The key has a single writer, so any older value is stale.
//!
//! *Predicted*: a read misses a write if it reaches the replica before the write does (the WARS model,
//! section 4 of the paper). With W = 1, a write is acknowledged once it is durable on one replica. The
//! latency of an `ALL` write minus that of a `ONE` write gives the delay until the slowest of the other N - 1
//! replicas has confirmed it; the distribution for a single replica is the (N - 1)th root of that one.
//!
//! That delay includes two parts during which a read no longer misses the write: the replica's disk write,
//! which a read waits for, and the return trip. The first is estimated as a `ONE` write minus a `ONE` read,
//! the second as half of an `ALL` read minus a `ONE` read. The read arrives after the chosen pause plus the
//! trip through the client, which takes about as long as a `ONE` read. All four latencies are measured in the
//! same run, while no fault is active.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};

use crate::faults::FaultRecord;

/// A write followed by a read of the same key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Trial {
    /// When the read was sent, in microseconds since the start of the run.
    pub at: u64,
    /// Microseconds between the write's acknowledgement and the read.
    pub after: u64,
    pub stale: bool,
}

/// The latencies of four consecutive operations, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LatencySample {
    /// When the first operation began.
    pub at: u64,
    /// A write with W = 1, and with W = ALL.
    pub writes: [u64; 2],
    /// A read with R = 1, and with R = ALL.
    pub reads: [u64; 2],
}

#[derive(Clone, Debug, Default)]
pub struct Measurements {
    pub trials: Vec<Trial>,
    pub latencies: Vec<LatencySample>,
    /// The keys used, for cleanup.
    pub keys: BTreeSet<String>,
}

/// The pauses between a write and its read, in microseconds.
pub const PAUSES: [u64; 10] = [0, 250, 500, 1_000, 1_500, 2_000, 3_000, 5_000, 10_000, 20_000];
/// Measurements are still discarded for this long after a fault.
const FAULT_MARGIN_US: u64 = 3_000_000;

/// The staleness of reads at one delay after the write.
#[derive(Clone, Debug, PartialEq)]
pub struct Point {
    /// The mean delay after the acknowledgement, in microseconds.
    pub after: f64,
    pub reads: usize,
    pub stale: usize,
    /// The predicted stale fraction, if latencies were measured.
    pub predicted: Option<f64>,
}

impl Point {
    pub fn stale_fraction(&self) -> f64 {
        self.stale as f64 / self.reads.max(1) as f64
    }

    /// The 95% confidence interval of the stale fraction (Wilson 1927).
    fn bounds(&self) -> (f64, f64) {
        let (n, p, z) = (self.reads.max(1) as f64, self.stale_fraction(), 1.96);
        let middle = (p + z * z / (2.0 * n)) / (1.0 + z * z / n);
        let half = z * (p * (1.0 - p) / n + z * z / (4.0 * n * n)).sqrt() / (1.0 + z * z / n);
        ((middle - half).max(0.0), (middle + half).min(1.0))
    }
}

impl Measurements {
    pub fn without_faults(&self, faults: &[FaultRecord]) -> Measurements {
        let is_quiet =
            |at: u64| !faults.iter().any(|fault| (fault.from..fault.to + FAULT_MARGIN_US).contains(&at));
        Measurements {
            trials: self.trials.iter().copied().filter(|trial| is_quiet(trial.at)).collect(),
            latencies: self.latencies.iter().copied().filter(|latencies| is_quiet(latencies.at)).collect(),
            keys: BTreeSet::new(),
        }
    }

    pub fn curve(&self, replicas: usize) -> Vec<Point> {
        // Assign each read to the longest pause that does not exceed its actual delay.
        let bucket = |trial: &&Trial| PAUSES.iter().rposition(|pause| *pause <= trial.after).unwrap_or(0);
        let trials_in = |number: usize| self.trials.iter().filter(move |trial| bucket(trial) == number);
        (0..PAUSES.len())
            .filter_map(|number| {
                let reads = trials_in(number).count();
                let after = trials_in(number).map(|trial| trial.after as f64).sum::<f64>() / reads as f64;
                let stale = trials_in(number).filter(|trial| trial.stale).count();
                let predicted = self.predicted(after, replicas);
                (reads > 0).then_some(Point { after, reads, stale, predicted })
            })
            .collect()
    }

    /// The predicted probability that a read `after` microseconds after the write is stale.
    fn predicted(&self, after: f64, replicas: usize) -> Option<f64> {
        if self.latencies.is_empty() || replicas < 2 {
            return None;
        }
        let mut delays: Vec<f64> = self
            .latencies
            .iter()
            .map(|latencies| latencies.writes[1] as f64 - latencies.writes[0] as f64)
            .collect();
        delays.sort_unstable_by(f64::total_cmp);
        let chance = |latencies: &LatencySample| {
            let return_trip = (latencies.reads[1] as f64 - latencies.reads[0] as f64).max(0.0) / 2.0;
            let disk = latencies.writes[0] as f64 - latencies.reads[0] as f64;
            let arrival = after + latencies.reads[0] as f64 + disk.max(0.0) + return_trip;
            let in_time = delays.partition_point(|delays| *delays <= arrival) as f64 / delays.len() as f64;
            1.0 - in_time.powf(1.0 / (replicas - 1) as f64)
        };
        Some(self.latencies.iter().map(chance).sum::<f64>() / self.latencies.len() as f64)
    }
}

pub fn as_json(curve: &[Point]) -> Json {
    let to_json = |point: &Point| {
        json!({
            "after_ms": point.after / 1e3,
            "reads": point.reads,
            "stale": point.stale,
            "predicted": point.predicted,
        })
    };
    curve.iter().map(to_json).collect()
}

/// Draws the curve as SVG: measured fractions with confidence intervals, and the predicted line.
pub fn to_svg(curve: &[Point]) -> String {
    use std::fmt::Write;
    let (width, height, left, bottom) = (560.0, 240.0, 52.0, 36.0);
    // Use a square-root scale, because the short pauses are close together.
    let max_delay = PAUSES[PAUSES.len() - 1] as f64 * 1.05;
    let x = |after: f64| left + (after.min(max_delay) / max_delay).sqrt() * (width - left - 8.0);
    let highest = curve.iter().map(|point| point.bounds().1.max(point.predicted.unwrap_or(0.0)));
    let top = (highest.fold(0.01_f64, f64::max) * 1.08).min(1.0);
    let y = |share: f64| height - bottom - share / top * (height - bottom - 8.0);
    let mut svg = format!(
        "<svg viewBox=\"0 0 {width} {height}\" width=\"{width}\" font-size=\"11\" font-family=\"system-ui,sans-serif\" role=\"img\">\
         <title>share of stale reads by time since the write was acknowledged</title>"
    );
    for step in 0..=4 {
        let share = top * f64::from(step) / 4.0;
        let _ = write!(
            svg,
            "<line x1=\"{left}\" x2=\"{:.1}\" y1=\"{:.1}\" y2=\"{:.1}\" stroke=\"#eceff2\"/>\
             <text x=\"{:.1}\" y=\"{:.1}\" fill=\"#5b6875\" text-anchor=\"end\">{:.1} %</text>",
            width - 8.0,
            y(share),
            y(share),
            left - 6.0,
            y(share) + 4.0,
            share * 100.0
        );
    }
    for pause in [0, 500, 1_000, 2_000, 5_000, 10_000, 20_000] {
        let _ = write!(
            svg,
            "<text x=\"{:.1}\" y=\"{:.1}\" fill=\"#5b6875\" text-anchor=\"middle\">{}</text>",
            x(f64::from(pause)),
            height - bottom + 15.0,
            f64::from(pause) / 1e3
        );
    }
    let _ = write!(
        svg,
        "<text x=\"{:.1}\" y=\"{:.1}\" fill=\"#5b6875\" text-anchor=\"middle\">ms after the write was acknowledged</text>",
        (left + width) / 2.0,
        height - 4.0
    );
    let line: Vec<String> = curve
        .iter()
        .filter_map(|point| Some(format!("{:.1},{:.1}", x(point.after), y(point.predicted?))))
        .collect();
    let _ = write!(
        svg,
        "<polyline points=\"{}\" fill=\"none\" stroke=\"#1d5fa8\" stroke-width=\"2\" stroke-dasharray=\"6 4\"/>",
        line.join(" ")
    );
    for point in curve {
        let (low, high) = point.bounds();
        let at = x(point.after);
        let _ = write!(
            svg,
            "<line x1=\"{at:.1}\" x2=\"{at:.1}\" y1=\"{:.1}\" y2=\"{:.1}\" stroke=\"#d62828\" stroke-opacity=\".5\" stroke-width=\"2\"/>\
             <circle cx=\"{at:.1}\" cy=\"{:.1}\" r=\"4\" fill=\"#d62828\"><title>{:.2} ms: {} of {} stale</title></circle>",
            y(low),
            y(high),
            y(point.stale_fraction()),
            point.after / 1e3,
            point.stale,
            point.reads
        );
    }
    svg.push_str("</svg>");
    svg
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured() -> Measurements {
        // Writes reach the slower of two other replicas after 1 to 4 ms, uniformly.
        let latencies = (0..4).map(|number| LatencySample {
            at: 0,
            writes: [1_000, 2_000 + 1_000 * number],
            reads: [500, 500],
        });
        let trial = |after: u64, stale: bool| Trial { at: 0, after, stale };
        let trials = vec![trial(0, true), trial(100, false), trial(2_100, false), trial(2_300, false)];
        Measurements { trials, latencies: latencies.collect(), ..Measurements::default() }
    }

    #[test]
    fn prediction_follows_from_latencies() {
        let measured = measured();
        let near = |share: Option<f64>, wanted: f64| {
            let share = share.expect("latencies were measured");
            assert!((share - wanted).abs() < 1e-9, "{share}, not {wanted}");
        };
        // The disk write and the client's round trip take 0.5 ms each.
        near(measured.predicted(0.0, 3), 1.0 - 0.25_f64.sqrt());
        near(measured.predicted(2_000.0, 3), 1.0 - 0.75_f64.sqrt());
        near(measured.predicted(3_000.0, 3), 0.0);
        near(measured.predicted(2_000.0, 2), 0.25);
        assert_eq!(measured.predicted(0.0, 1), None, "there is no other replica");
        assert_eq!(Measurements::default().predicted(0.0, 3), None);
    }

    #[test]
    fn curve_has_a_point_per_pause_and_excludes_faults() {
        let measured = measured();
        let curve = measured.curve(3);
        let seen: Vec<_> = curve.iter().map(|point| (point.after, point.reads, point.stale)).collect();
        assert_eq!(seen, [(50.0, 2, 1), (2_200.0, 2, 0)]);
        let (low, high) = curve[0].bounds();
        assert!(low > 0.05 && low < 0.5 && high > 0.5 && high < 0.95, "{low} to {high}");
        assert!(to_svg(&curve).contains("1 of 2 stale"));
        let fault = FaultRecord { from: 0, to: 10, ..FaultRecord::default() };
        assert!(measured.without_faults(&[fault]).trials.is_empty());
    }
}
