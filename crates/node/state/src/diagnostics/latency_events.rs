//! The spikes that `LATENCY` reports: for each event, the longest duration in each recent second that had one
//! above `latency-monitor-threshold`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consort_process::clock::wall_clock_ms;

/// As in Redis.
const MAX_SAMPLES: usize = 160;

#[derive(Clone, Debug, Default)]
pub struct LatencyHistory {
    /// Unix seconds and milliseconds, oldest first. Never empty.
    pub samples: VecDeque<(u64, u64)>,
    /// Includes the samples that were dropped.
    pub max_ms: u64,
}

#[derive(Debug, Default)]
pub struct LatencyEvents(pub BTreeMap<&'static str, LatencyHistory>);

impl LatencyEvents {
    /// Whether a duration counts as a spike. A threshold of 0 turns the monitor off.
    pub fn is_spike(duration: Duration, threshold_ms: u64) -> bool {
        threshold_ms > 0 && duration >= Duration::from_millis(threshold_ms)
    }

    pub fn add(&mut self, event: &'static str, duration: Duration) {
        let (second, ms) = (wall_clock_ms() / 1000, duration.as_millis() as u64);
        let history = self.0.entry(event).or_default();
        history.max_ms = history.max_ms.max(ms);
        match history.samples.back_mut() {
            Some((last, longest)) if *last == second => *longest = ms.max(*longest),
            _ => history.samples.push_back((second, ms)),
        }
        if history.samples.len() > MAX_SAMPLES {
            history.samples.pop_front();
        }
    }
}
