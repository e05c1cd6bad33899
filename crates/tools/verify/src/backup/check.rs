//! Checks a restored backup against the histories of the `writes`, `sets` and `counters` workloads.
//!
//! A write is required in the backup only if the cluster itself kept it. The keyspace's own checks decide
//! whether a loss was permitted.

use std::collections::{BTreeMap, BTreeSet};

use consort_check::durable::WriteOutcome;
use consort_check::model::{CounterInput, CounterOutput};
use consort_check::{Finding, History, Outcome as OperationOutcome};

use super::{Outcome, Taken};
use crate::checker::{CheckedKeyspace, Verdict, invalid, simple_verdict};
use crate::faults::FaultRecord;
use crate::workload::{FinalState, Histories};

const WORKLOAD: &str = "backup";

/// A write with an effect of its own: a unique key, or a member of a set.
#[derive(Clone, Debug)]
struct Write {
    name: String,
    sent_at: u64,
    answered_at: u64,
    outcome: WriteOutcome,
    is_restored: bool,
    /// Whether the first cluster has it at the end.
    has_survived: bool,
}

impl Write {
    fn is_missing_since(&self, time: u64) -> bool {
        self.outcome == WriteOutcome::Acknowledged
            && self.answered_at < time
            && self.has_survived
            && !self.is_restored
    }
}

/// Adds a verdict to each keyspace, and returns those for the whole cluster. `settled` holds each keyspace's
/// final state, if it could be read.
pub fn check(
    outcome: &Outcome,
    keyspaces: &mut [CheckedKeyspace],
    settled: &[Option<FinalState>],
    faults: &[FaultRecord],
) -> Vec<Verdict> {
    let restores = |finding| simple_verdict("a backup restores into another cluster", WORKLOAD, finding, 1);
    let (taken, states) = match outcome {
        Outcome::Restored(taken, states) => (*taken, states),
        Outcome::Failed(reason) => return vec![restores(invalid("restore failed", reason.clone()))],
        Outcome::Skipped(_) => return Vec::new(),
    };
    let mut ordered = Vec::new();
    for ((checked, restored), settled) in keyspaces.iter_mut().zip(states).zip(settled) {
        let Some(settled) = settled else { continue };
        let histories = checked.histories.lock();
        let mut writes = writes(&histories, restored, settled);
        // Such a write may have existed only as a hint or a message while the backup was taken.
        let is_at_risk = |write: &&mut Write| checked.exemption.may_be_lost_with_disk(write.answered_at);
        writes.iter_mut().filter(is_at_risk).for_each(|write| write.has_survived = false);
        let (counters, exempt) = checked.exemption.without(&histories.counters);
        let operations = writes.len() + counters.operations().len();
        // Writes that only an unreachable replica held may be missing, however old they are.
        let is_complete = taken.has_all_replicas || !checked.keyspace.is_merged;
        let bounds = Taken { began: if is_complete { taken.began } else { 0 }, ..taken };
        let violation = wrong_value(&histories, restored)
            .or_else(|| outside_bounds(&writes, bounds))
            .or_else(|| wrong_sum(&counters, &restored.sums, bounds));
        drop(histories);
        let name = "the backup has earlier writes, and no refused or later ones";
        let verdict = simple_verdict(name, WORKLOAD, violation.unwrap_or(Finding::Valid), operations);
        let note =
            (!is_complete).then(|| "replicas were unreachable, so earlier writes may be missing".into());
        checked.verdicts.extend((operations > 0).then_some(Verdict { exempt, note, ..verdict }));
        ordered.extend(writes.into_iter().filter(|_| !checked.keyspace.is_merged));
    }
    let during = faults.iter().filter(|fault| fault.from < taken.ended && taken.began < fault.to);
    let kinds: Vec<&str> = during.map(|fault| fault.kind.as_str()).collect();
    let kinds = if kinds.is_empty() { "no fault".to_owned() } else { kinds.join(", ") };
    let note = format!("taken from {} to {}, during: {kinds}", seconds(taken.began), seconds(taken.ended));
    let mut verdicts = vec![Verdict { note: Some(note), ..restores(Finding::Valid) }];
    if !ordered.is_empty() {
        let finding = gap(&ordered).unwrap_or(Finding::Valid);
        let name = "the backup shows one moment across ordered keyspaces";
        verdicts.push(simple_verdict(name, WORKLOAD, finding, ordered.len()));
    }
    verdicts
}

fn writes(histories: &Histories, restored: &FinalState, settled: &FinalState) -> Vec<Write> {
    let keys = histories.unique_writes.iter().map(|write| Write {
        name: format!("SET {}", write.key),
        sent_at: write.from,
        answered_at: write.at,
        outcome: write.durable_outcome,
        is_restored: restored.values.contains_key(&write.key),
        has_survived: settled.values.contains_key(&write.key),
    });
    let [restored, settled] = [restored, settled].map(|state| {
        let sets = state.members.iter();
        sets.flat_map(|(set, members)| members.iter().map(move |member| (set, *member)))
            .collect::<BTreeSet<_>>()
    });
    let members = histories.members.iter().map(|(set, member, outcome, (sent_at, answered_at))| Write {
        name: format!("SADD {set} {member}"),
        sent_at: *sent_at,
        answered_at: *answered_at,
        outcome: *outcome,
        is_restored: restored.contains(&(set, *member)),
        has_survived: settled.contains(&(set, *member)),
    });
    keys.chain(members).collect()
}

fn wrong_value(histories: &Histories, restored: &FinalState) -> Option<Finding> {
    histories.unique_writes.iter().find_map(|write| {
        let value = restored.values.get(&write.key).filter(|value| **value != write.value)?;
        let text = format!("{} was set to {}, but is restored as {value}", write.key, write.value);
        Some(invalid("wrong value", text))
    })
}

fn outside_bounds(writes: &[Write], Taken { began, ended, .. }: Taken) -> Option<Finding> {
    writes.iter().find_map(|write| {
        let (pattern, event, at) = match write.outcome {
            _ if write.is_missing_since(began) => ("missing write", "acknowledged", write.answered_at),
            WriteOutcome::Refused if write.is_restored => ("refused write", "refused", write.answered_at),
            _ if write.is_restored && write.sent_at > ended => ("later write", "sent", write.sent_at),
            _ => return None,
        };
        let (name, verb) = (&write.name, if write.is_restored { "has" } else { "lacks" });
        let (at, began, ended) = (seconds(at), seconds(began), seconds(ended));
        Some(invalid(pattern, format!("the backup from {began} to {ended} {verb} {name}, {event} at {at}")))
    })
}

/// Finds a write that is missing although it was acknowledged before a restored one was sent.
fn gap(writes: &[Write]) -> Option<Finding> {
    let restored = writes.iter().filter(|write| write.is_restored && write.has_survived);
    let latest = restored.max_by_key(|write| write.sent_at)?;
    let missing = writes.iter().find(|write| write.is_missing_since(latest.sent_at))?;
    let text = format!(
        "the backup has {}, sent at {}, but lacks {}, acknowledged at {}",
        latest.name,
        seconds(latest.sent_at),
        missing.name,
        seconds(missing.answered_at)
    );
    Some(invalid("inconsistent cut", text))
}

/// A counter holds the changes acknowledged before the backup, and any of those that overlap it or are
/// unknown.
fn wrong_sum(
    history: &History<CounterInput, CounterOutput>,
    sums: &BTreeMap<String, i64>,
    Taken { began, ended, .. }: Taken,
) -> Option<Finding> {
    let mut bounds: BTreeMap<&String, (i64, i64)> = BTreeMap::new();
    for operation in history.operations() {
        let CounterInput::Add(amount) = operation.input else { continue };
        let (low, high) = bounds.entry(&operation.key).or_default();
        match operation.outcome {
            OperationOutcome::Refused => {}
            _ if operation.invoked_at > ended => {}
            OperationOutcome::Done { at, .. } if at < began => {
                (*low, *high) = (*low + amount, *high + amount)
            }
            _ => (*low, *high) = (*low + amount.min(0), *high + amount.max(0)),
        }
    }
    bounds.into_iter().find_map(|(key, (low, high))| {
        let sum = sums.get(key).copied().unwrap_or(0);
        let text =
            || format!("{key} is restored as {sum}, but was between {low} and {high} during the backup");
        (sum < low || sum > high).then(|| invalid("wrong sum", text()))
    })
}

fn seconds(microseconds: u64) -> String {
    format!("{:.3} s", microseconds as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use consort_check::Operation;

    use super::*;
    use crate::checker::{Evidence, check_keyspace};
    use crate::keyspaces::Keyspace;
    use crate::workload::{SharedHistories, UniqueWrite};

    const TAKEN: Taken = Taken { began: 100, ended: 200, has_all_replicas: true };

    /// The cluster has lost `lost`. Each write takes 10 µs.
    const WRITES: [(&str, u64, WriteOutcome); 7] = [
        ("before", 10, WriteOutcome::Acknowledged),
        ("lost", 20, WriteOutcome::Acknowledged),
        ("refused", 30, WriteOutcome::Refused),
        ("unknown", 40, WriteOutcome::Unknown),
        ("first", 120, WriteOutcome::Acknowledged),
        ("second", 140, WriteOutcome::Acknowledged),
        ("after", 210, WriteOutcome::Acknowledged),
    ];

    fn state(keys: &str, members: &[u32], sum: i64) -> FinalState {
        let pair = |word: &str| {
            word.split_once('=').map_or((word.into(), "v".into()), |(k, v)| (k.into(), v.into()))
        };
        FinalState {
            values: keys.split_whitespace().map(pair).collect(),
            members: [("set".to_owned(), members.to_vec())].into(),
            sums: [("sum".to_owned(), sum)].into(),
            ..FinalState::default()
        }
    }

    /// The patterns of the violations found in the restored state.
    fn violations(restored: FinalState, is_merged: bool, taken: Taken) -> Vec<&'static str> {
        let histories = SharedHistories::default();
        let mut all = histories.lock();
        all.unique_writes.extend(WRITES.map(|(key, from, durable_outcome)| {
            let (key, value) = (key.into(), "v".into());
            UniqueWrite { key, value, from, at: from + 10, durable_outcome, on_all_replicas: false }
        }));
        all.members.push(("set".into(), 1, WriteOutcome::Acknowledged, (50, 60)));
        for (amount, invoked_at) in [(5, 10), (2, 150), (30, 210)] {
            let outcome = OperationOutcome::Done { at: invoked_at + 10, output: CounterOutput(0) };
            let input = CounterInput::Add(amount);
            all.counters.push(Operation { process: 0, key: "sum".into(), input, invoked_at, outcome });
        }
        drop(all);
        let settled = state("before unknown first second after", &[1], 37);
        let evidence = Evidence { fault_records: &[], settled: &Ok(settled.clone()), lost: &[] };
        let keyspace = Keyspace { is_merged, ..Keyspace::foreign() };
        let mut checked = [check_keyspace(keyspace, Default::default(), histories, &evidence)];
        checked[0].verdicts.clear();
        let cluster = check(&Outcome::Restored(taken, vec![restored]), &mut checked, &[Some(settled)], &[]);
        let patterns =
            checked[0].verdicts.iter().chain(&cluster).filter_map(|verdict| match &verdict.finding {
                Finding::Invalid(example) => Some(example.pattern),
                _ => None,
            });
        patterns.collect()
    }

    #[test]
    fn any_state_during_the_backup_is_valid() {
        for keys in ["before", "before lost unknown", "before first", "before first second"] {
            for sum in [5, 7] {
                assert_eq!(violations(state(keys, &[1], sum), false, TAKEN), [""; 0], "{keys}");
            }
        }
    }

    #[test]
    fn each_kind_of_wrong_backup_is_detected() {
        let table: [(FinalState, &[&str]); 8] = [
            (state("", &[1], 5), &["missing write", "inconsistent cut"]),
            (state("before", &[], 5), &["missing write"]),
            (state("before refused", &[1], 5), &["refused write"]),
            (state("before first second after", &[1], 5), &["later write"]),
            (state("before second", &[1], 5), &["inconsistent cut"]),
            (state("before=other", &[1], 5), &["wrong value"]),
            (state("before", &[1], 4), &["wrong sum"]),
            (state("before", &[1], 10), &["wrong sum"]),
        ];
        for (restored, expected) in table {
            assert_eq!(violations(restored, false, TAKEN), expected);
        }
        assert!(check(&Outcome::Failed("damaged".into()), &mut [], &[], &[])[0].finding.is_invalid());
    }

    #[test]
    fn merged_keyspace_may_lack_writes_only_after_a_warning() {
        let warned = Taken { has_all_replicas: false, ..TAKEN };
        assert_eq!(violations(state("before second", &[1], 5), true, TAKEN), [""; 0]);
        assert_eq!(violations(state("", &[1], 5), true, TAKEN), ["missing write"]);
        assert_eq!(violations(state("", &[], 0), true, warned), [""; 0]);
        assert_eq!(violations(state("", &[], 0), false, warned), ["missing write"]);
        assert_eq!(violations(state("refused", &[], 0), true, warned), ["refused write"]);
    }
}
