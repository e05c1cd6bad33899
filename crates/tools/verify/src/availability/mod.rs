//! Checks that the clients of healthy nodes are served again soon while a lasting fault stays in place.
//!
//! The workloads cannot show this: a client that waits for one reply says nothing about new requests.
//! [`probe`]s measure how long each node fails to serve each key, and [`stalls`] when this machine is to
//! blame.

pub mod probe;
pub mod stalls;

use consort_check::Finding;

use crate::checker::{Verdict, invalid, simple_verdict};
use crate::faults::FaultRecord;
use crate::lasting::Lasting;

/// A stall of this length can cause an election, so the cluster gets the whole bound again after it.
const LONG_STALL_US: u64 = 500_000;

/// From and to, in microseconds since the start of the run.
pub type Span = (u64, u64);

/// A time during which a node completed no write and read of a key, although it was asked throughout.
#[derive(Clone, Debug, Default)]
pub struct Wait {
    pub keyspace: String,
    pub node: String,
    pub key: String,
    pub span: Span,
    /// False if the probe gave up.
    pub was_served: bool,
    pub last_error: Option<String>,
}

/// What the probes saw during one fault.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    pub bound_us: u64,
    pub waits: Vec<Wait>,
    /// Sorted and disjoint.
    pub stalls: Vec<Span>,
}

impl Observed {
    pub fn charged_us(&self, span: Span) -> u64 {
        charged_us(&self.stalls, span)
    }

    pub fn exceeds_bound(&self, charged_us: u64) -> bool {
        // A probe notices the recovery only with its next attempt.
        charged_us > self.bound_us + probe::RETRY_INTERVAL.as_micros() as u64
    }

    /// The longest wait among the wanted keyspaces, and its charged length.
    pub fn longest(&self, is_wanted: impl Fn(&str) -> bool) -> Option<(&Wait, u64)> {
        let waits = self.waits.iter().filter(|wait| is_wanted(&wait.keyspace));
        waits.map(|wait| (wait, self.charged_us(wait.span))).max_by_key(|(_, charged)| *charged)
    }
}

/// The part of a span that counts against the cluster. `stalls` are sorted and disjoint.
pub fn charged_us(stalls: &[Span], (from, to): Span) -> u64 {
    let (mut longest, mut current, mut at) = (0, 0, from);
    for &(start, end) in stalls.iter().filter(|(start, end)| *start < to && *end > from) {
        current += start.saturating_sub(at);
        at = end;
        if end - start >= LONG_STALL_US {
            longest = longest.max(std::mem::take(&mut current));
        }
    }
    longest.max(current + to.saturating_sub(at))
}

/// Returns `None` if the keyspace was probed during no fault.
pub fn check(keyspace: &str, records: &[FaultRecord]) -> Option<Verdict> {
    let seconds = |microseconds: u64| microseconds as f64 / 1e6;
    let (mut faults, mut probes, mut longest, mut violations) = (0, 0, 0, Vec::new());
    for FaultRecord { what, from, observed, .. } in records {
        let Some((wait, charged)) = observed.longest(|prefix| prefix == keyspace) else { continue };
        faults += 1;
        probes += observed.waits.iter().filter(|wait| wait.keyspace == keyspace).count();
        longest = longest.max(charged);
        if observed.exceeds_bound(charged) {
            violations.push(format!(
                "at {:.1} s {what}: {} did not serve {} from {:.1} to {:.1} s{}; {:.1} s are allowed ({})",
                seconds(*from),
                wait.node,
                wait.key,
                seconds(wait.span.0),
                seconds(wait.span.1),
                if wait.was_served { "" } else { ", when the fault ended" },
                seconds(observed.bound_us),
                wait.last_error.as_deref().unwrap_or("no reply"),
            ));
        }
    }
    let finding = match violations.is_empty() {
        true => Finding::Valid,
        false => invalid("needlessly unavailable", violations.join("\n")),
    };
    let verdict = simple_verdict("healthy nodes keep serving", "availability", finding, probes);
    let note = format!("longest wait {:.1} s in {faults} faults", seconds(longest));
    (faults > 0).then_some(Verdict { note: Some(note), ..verdict })
}

/// An unknown verdict if there were lasting faults, but availability was checked during none.
pub fn vacuous_verdict(records: &[FaultRecord]) -> Option<Verdict> {
    let lasting = records.iter().find(|record| Lasting::ALL.map(Lasting::kind).contains(&&*record.kind))?;
    let finding = Finding::Unknown(lasting.note.clone().unwrap_or_default());
    let is_vacuous = records.iter().all(|record| record.observed.waits.is_empty());
    is_vacuous.then(|| simple_verdict("there is something to check", "availability", finding, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict on one wait with a bound of 3 s. Times are in milliseconds.
    fn is_valid(wait: Span, stalls: &[Span]) -> bool {
        let scaled = |(from, to): &Span| (from * 1000, to * 1000);
        let waits = vec![Wait { keyspace: "k:".into(), span: scaled(&wait), ..Wait::default() }];
        let stalls = stalls.iter().map(scaled).collect();
        let records = [FaultRecord {
            observed: Observed { bound_us: 3_000_000, waits, stalls },
            ..FaultRecord::default()
        }];
        assert!(check("other:", &records).is_none());
        check("k:", &records).expect("a verdict").finding.is_valid()
    }

    #[test]
    fn run_without_a_checked_fault_is_unknown() {
        let record = |kind: &str, waits| FaultRecord {
            kind: kind.into(),
            observed: Observed { waits, ..Observed::default() },
            ..FaultRecord::default()
        };
        assert!(vacuous_verdict(&[record("kill", vec![])]).is_none());
        assert!(vacuous_verdict(&[record("starved", vec![])]).is_some());
        assert!(
            vacuous_verdict(&[record("starved", vec![]), record("flapping", vec![Wait::default()])])
                .is_none()
        );
    }

    #[test]
    fn wait_beyond_the_bound_is_a_violation() {
        assert!(is_valid((1000, 4000), &[]));
        assert!(!is_valid((1000, 4500), &[]));
        assert!(!is_valid((1000, 4500), &[(0, 1000), (4500, 9000)]));
    }

    #[test]
    fn short_stalls_are_deducted() {
        assert!(is_valid((0, 4000), &[(1000, 1400), (2000, 2400)]));
        assert!(!is_valid((0, 4000), &[(1000, 1400)]));
    }

    #[test]
    fn long_stall_restarts_the_bound() {
        assert!(is_valid((0, 7000), &[(3000, 4000)]));
        assert!(!is_valid((0, 7000), &[(1000, 2000)]));
        assert!(!is_valid((0, 7000), &[(5000, 9000)]));
    }
}
