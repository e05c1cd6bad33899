//! `--upgrade-from`: plans a rolling upgrade, a rollback and a second upgrade, and checks the outcome.
//!
//! The fault injector carries out the steps.

use std::time::Duration;

use consort_check::Finding;

use crate::checker;
use crate::checker::{CheckedKeyspace, Verdict};
use crate::faults::FaultRecord;
use crate::plan::{Fault, Planned};
use crate::record::{Sample, SampleOutcome};

const STEP_MS: u64 = 3_000;

pub fn is_pending(plan: &[Planned]) -> bool {
    plan.iter().any(|planned| is_step(&planned.fault))
}

fn is_step(fault: &Fault) -> bool {
    matches!(fault, Fault::Swap { .. } | Fault::Finalize)
}

fn steps(nodes: usize) -> Vec<Fault> {
    let round = |upgrades| (0..nodes).map(move |node| Fault::Swap { node, upgrades });
    [true, false, true].into_iter().flat_map(round).chain([Fault::Finalize]).collect()
}

pub fn time_for_faults(length: Duration, nodes: usize) -> Duration {
    length.saturating_sub(Duration::from_millis(STEP_MS * steps(nodes).len() as u64))
}

/// Spreads the steps between the faults of a plan that takes `length`. Faults hit every mix of binaries, but
/// no step overlaps a fault, because operators upgrade a healthy cluster.
pub fn interleave(faults: Vec<Planned>, length: Duration, nodes: usize) -> Vec<Planned> {
    let steps = steps(nodes);
    let spacing = length.as_millis() as u64 / (steps.len() as u64 + 1);
    let mut faults = faults.into_iter().peekable();
    let (mut plan, mut shift, mut busy_until) = (Vec::new(), 0, 0);
    for (number, fault) in (1..).zip(steps) {
        let due = number * spacing;
        while let Some(next) = faults.next_if(|next| next.at_ms < due.max(busy_until)) {
            busy_until = busy_until.max(next.end_ms());
            plan.push(Planned { at_ms: next.at_ms + shift, ..next });
        }
        plan.push(Planned { at_ms: due.max(busy_until) + shift, lasts_ms: STEP_MS, fault });
        shift += STEP_MS;
    }
    plan.extend(faults.map(|next| Planned { at_ms: next.at_ms + shift, ..next }));
    plan
}

/// Checks that every step succeeded and that no node received a message it cannot decode. The note gives the
/// longest pause.
pub fn verdict(records: &[FaultRecord], unreadable: Vec<String>, keyspaces: &[CheckedKeyspace]) -> Verdict {
    let kinds =
        [Fault::Swap { node: 0, upgrades: true }, Fault::Swap { node: 0, upgrades: false }, Fault::Finalize];
    let steps: Vec<&FaultRecord> =
        records.iter().filter(|step| kinds.iter().any(|kind| kind.kind() == step.kind)).collect();
    let failed = steps.iter().filter_map(|step| Some(format!("{}: {}", step.what, step.note.as_ref()?)));
    let problems: Vec<String> = failed.chain(unreadable).collect();
    let finding = match problems.is_empty() {
        true => Finding::Valid,
        false => checker::invalid("failed upgrade", problems.join("\n")),
    };
    let pauses = keyspaces.iter().flat_map(|checked| {
        let samples = checked.recorder.lock();
        let pauses = steps.iter().map(|step| longest_pause(&samples.all, step.from, step.to));
        pauses.max().map(|pause| (pause, checked.name()))
    });
    let note = pauses.max().map(|(pause, name)| format!("longest pause {} ms, in {name}", pause / 1000));
    Verdict {
        note,
        ..checker::simple_verdict("nodes upgrade, roll back and finalize", "upgrade", finding, steps.len())
    }
}

/// The longest latency of an operation sent between `from` and `to`, or the longest gap between acknowledged
/// writes, whichever is greater.
pub fn longest_pause(samples: &[Sample], from: u64, to: u64) -> u64 {
    let sent = samples.iter().filter(|sample| (from..to).contains(&sample.from));
    let slowest = sent.map(|sample| sample.to - sample.from).max().unwrap_or(0);
    let acknowledged =
        samples.iter().filter(|sample| sample.is_write && sample.outcome == SampleOutcome::Done);
    let mut times: Vec<u64> =
        acknowledged.map(|sample| sample.to).filter(|at| (from..to).contains(at)).chain([from, to]).collect();
    times.sort_unstable();
    times.windows(2).map(|pair| pair[1] - pair[0]).fold(slowest, u64::max)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{Capabilities, generate};

    #[test]
    fn steps_are_in_order_and_overlap_no_fault() {
        let capabilities =
            Capabilities { nodes: 3, preload: true, machines: false, local: true, regions: &[] };
        for (seed, seconds) in (0..200).zip([10, 60, 180].into_iter().cycle()) {
            let length = time_for_faults(Duration::from_secs(seconds), 3);
            let faults = generate(seed, length, capabilities, &[], &[]).unwrap();
            let plan = interleave(faults.clone(), length, 3);
            assert!(plan.is_sorted_by_key(|planned| planned.at_ms), "{plan:?}");
            let planned_steps: Vec<&Planned> =
                plan.iter().filter(|planned| is_step(&planned.fault)).collect();
            assert!(planned_steps.iter().map(|step| &step.fault).eq(&steps(3)));
            assert_eq!(plan.len(), faults.len() + planned_steps.len());
            for step in planned_steps {
                let overlaps = |other: &&Planned| other.at_ms < step.end_ms() && step.at_ms < other.end_ms();
                assert_eq!(plan.iter().filter(overlaps).count(), 1, "{plan:?}");
            }
        }
    }

    #[test]
    fn a_pause_is_a_slow_operation_or_a_gap_between_writes() {
        let write = |from, to, ended| Sample { from, to, node: 0, slot: 0, is_write: true, outcome: ended };
        let steady: Vec<Sample> =
            (1..10).map(|step| write(step * 10 - 1, step * 10, SampleOutcome::Done)).collect();
        assert_eq!(longest_pause(&steady, 0, 100), 10);
        assert_eq!(
            longest_pause(&[&steady[..], &[write(50, 400, SampleOutcome::Done)]].concat(), 0, 100),
            350
        );
        assert_eq!(
            longest_pause(
                &[write(1, 20, SampleOutcome::Done), write(50, 51, SampleOutcome::Refused)],
                0,
                100
            ),
            80
        );
    }
}
