//! The clock skew alarms of `consort ctl status`.

use consort_client::status::Status;

/// Names the nodes whose wall clocks are off. If they cannot be identified, reports only the skew.
pub fn alarms<'a>(statuses: impl Iterator<Item = &'a Status>) -> Vec<String> {
    let skewed: Vec<&Status> = statuses.filter(|status| status.counter("clock_skew_alarm") != 0).collect();
    let mut alarms = Vec::new();
    for status in &skewed {
        for (counter, direction) in [("clock_ahead_ms", "ahead of"), ("clock_behind_ms", "behind")] {
            let (node, ms) = (&status.node, status.counter(counter));
            if ms > 0 {
                alarms.push(format!(
                    "node {node}: clock skew: its wall clock is {ms} ms {direction} cluster time"
                ));
            }
        }
    }
    let worst = skewed.iter().map(|status| status.counter("clock_skew_ms")).max();
    if let Some(ms) = worst.filter(|_| alarms.is_empty()) {
        alarms.push(format!("clock skew: the nodes' wall clocks differ by up to {ms} ms"));
    }
    alarms
}
