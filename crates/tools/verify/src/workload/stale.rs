//! The workload that measures read staleness for the staleness curve.

use std::time::Duration;

use super::Worker;
use crate::client::{Client, CommandOutcome, TimedOutcome};
use crate::staleness::{LatencySample, PAUSES, Trial};

/// Keys per process, spread over several slots.
const KEYS: u64 = 16;
/// One in this many iterations measures latencies instead.
const LATENCY_ONE_IN: u64 = 4;

impl Worker {
    pub(super) async fn staleness(&mut self, nodes: &mut [Client]) {
        if nodes.len() < 2 {
            return;
        }
        let at = self.rng.below(nodes.len() as u64) as usize;
        let other = (at + 1 + self.rng.below(nodes.len() as u64 - 1) as usize) % nodes.len();
        let key = format!("{}st:{}:{}", self.load.prefix, self.process.number, self.rng.below(KEYS));
        let number = self.iteration.to_string();
        self.load.histories.lock().staleness.keys.insert(key.clone());
        if self.rng.one_in(LATENCY_ONE_IN) {
            return self.measure_latencies(&mut nodes[at], &key, &number).await;
        }
        let pause = PAUSES[self.rng.below(PAUSES.len() as u64) as usize];
        if !self.set_quorum(&mut nodes[at], "1").await || !self.set_quorum(&mut nodes[other], "1").await {
            return;
        }
        let written = self.process.request_unsampled(&mut nodes[at], &["SET", &key, &number]).await;
        if !matches!(written.outcome, CommandOutcome::Done(_)) {
            return;
        }
        // Timers are too coarse for pauses under a few milliseconds, so spin.
        let due = written.to + pause;
        while self.process.now() < due {
            match due.saturating_sub(self.process.now()) {
                left @ 4_000.. => tokio::time::sleep(Duration::from_micros(left - 3_000)).await,
                _ => tokio::task::yield_now().await,
            }
        }
        let read = self.process.request_unsampled(&mut nodes[other], &["GET", &key]).await;
        let CommandOutcome::Done(value) = read.outcome else { return };
        let Ok(seen) = super::optional(value) else { return };
        // Only this process writes the key, with increasing numbers.
        let staleness = seen.and_then(|text| text.parse().ok()).is_none_or(|seen: u64| seen < self.iteration);
        let trial = Trial { at: read.from, after: read.from - written.to, stale: staleness };
        self.load.histories.lock().staleness.trials.push(trial);
    }

    async fn measure_latencies(&mut self, node: &mut Client, key: &str, number: &str) {
        let at = self.process.now();
        let mut micros = [[0; 2]; 2];
        for (index, quorum) in ["1", "ALL"].into_iter().enumerate() {
            if !self.set_quorum(node, quorum).await {
                return;
            }
            for (kind, command) in [&["SET", key, number][..], &["GET", key]].into_iter().enumerate() {
                let TimedOutcome { from, to, outcome: answer } =
                    self.process.request_unsampled(node, command).await;
                let CommandOutcome::Done(_) = answer else { return };
                micros[kind][index] = to - from;
            }
        }
        let [writes, reads] = micros;
        self.load.histories.lock().staleness.latencies.push(LatencySample { at, writes, reads });
    }

    async fn set_quorum(&mut self, node: &mut Client, quorum: &str) -> bool {
        matches!(node.request(&["CLIENT", "QUORUM", "R", quorum, "W", quorum]).await, CommandOutcome::Done(_))
    }
}
