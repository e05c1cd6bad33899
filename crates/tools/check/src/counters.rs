//! Checks of counters that need no total order of operations.
//!
//! They apply to both merged and ordered counters: a session never sees a sum decrease or miss its own
//! additions, no sum exceeds the total added, and the final sum includes every acknowledged addition exactly
//! once.

use std::collections::BTreeMap;

use crate::finding::Finding;
use crate::history::{History, Outcome};
use crate::linearizable::operation_line;
use crate::model::{Counter, CounterInput, CounterOutput};

#[derive(Default)]
struct SessionState {
    /// The highest sum observed. `at` is the operation that returned it.
    sum: i64,
    at: Option<usize>,
    /// Total of the session's own acknowledged additions.
    own: i64,
}

/// Within each process, sums never decrease, include its own additions and stay within the total added.
pub fn monotonic(history: &History<CounterInput, CounterOutput>) -> Finding {
    let operations = history.operations();
    let mut order: Vec<usize> = (0..operations.len()).collect();
    order.sort_by_key(|&index| operations[index].invoked_at);
    // Per key, the running total of additions that may have happened, by invocation time.
    let mut added: BTreeMap<&str, Vec<(u64, i64)>> = BTreeMap::new();
    for &index in &order {
        let operation = &operations[index];
        if let (CounterInput::Add(amount), true) = (&operation.input, operation.outcome != Outcome::Refused) {
            if *amount < 0 {
                return Finding::Unknown(format!(
                    "key {:?} is decremented, so it is not a grow-only counter",
                    operation.key
                ));
            }
            let totals = added.entry(&operation.key).or_default();
            let before = totals.last().map_or(0, |(_, sum)| *sum);
            totals.push((operation.invoked_at, before.saturating_add(*amount)));
        }
    }
    let mut sessions: BTreeMap<(u64, &str), SessionState> = BTreeMap::new();
    for &index in &order {
        let operation = &operations[index];
        let Outcome::Done { at, output: CounterOutput(sum) } = &operation.outcome else { continue };
        let seen = sessions.entry((operation.process, &operation.key)).or_default();
        if let CounterInput::Add(amount) = operation.input {
            seen.own += amount;
        }
        let totals = added.get(operation.key.as_str()).map(Vec::as_slice).unwrap_or_default();
        let invoked = totals.partition_point(|(invoked, _)| invoked <= at);
        let max = invoked.checked_sub(1).map_or(0, |last| totals[last].1);
        let violation = if *sum < seen.sum {
            Some(("a counter went down", format!("the session had already observed {}", seen.sum)))
        } else if *sum < seen.own {
            Some(("an own addition is missing", format!("the session had added {} itself", seen.own)))
        } else if *sum > max {
            Some(("more than was added", format!("all sessions together had added at most {max}")))
        } else {
            None
        };
        if let Some((pattern, reason)) = violation {
            let involved: Vec<usize> = seen.at.into_iter().chain([index]).collect();
            let line = |index: &usize| format!("  {}", operation_line::<Counter>(&operations[*index], true));
            let lines: Vec<String> = involved.iter().map(line).collect();
            return Finding::invalid(pattern, involved, format!("{reason}:\n{}", lines.join("\n")));
        }
        (seen.sum, seen.at) = (*sum, Some(index));
    }
    Finding::Valid
}

/// Checks that no counter is negative, in any reply or in the final state.
pub fn never_negative(
    history: &History<CounterInput, CounterOutput>,
    sums: &BTreeMap<String, i64>,
) -> Finding {
    const PATTERN: &str = "below zero";
    for (index, operation) in history.operations().iter().enumerate() {
        if let Outcome::Done { output: CounterOutput(sum), .. } = &operation.outcome
            && *sum < 0
        {
            let text = operation_line::<Counter>(operation, true);
            return Finding::invalid(PATTERN, vec![index], text);
        }
    }
    match sums.iter().find(|(_, sum)| **sum < 0) {
        None => Finding::Valid,
        Some((key, sum)) => {
            Finding::invalid(PATTERN, Vec::new(), format!("the final value of key {key:?} is {sum}"))
        }
    }
}

/// Checks that each final sum includes all acknowledged additions, plus at most those with unknown outcome.
/// `sums` are read after writes have stopped, and a missing counter is 0.
pub fn final_sums(history: &History<CounterInput, CounterOutput>, sums: &BTreeMap<String, i64>) -> Finding {
    let mut bounds: BTreeMap<&str, (i64, i64)> = BTreeMap::new();
    for operation in history.operations() {
        let (min, max) = bounds.entry(&operation.key).or_default();
        let CounterInput::Add(amount) = operation.input else { continue };
        match operation.outcome {
            Outcome::Done { .. } => {
                *min += amount;
                *max += amount;
            }
            Outcome::Unknown if amount < 0 => *min += amount,
            Outcome::Unknown => *max += amount,
            Outcome::Refused => {}
        }
    }
    for (key, (min, max)) in bounds {
        let sum = sums.get(key).copied().unwrap_or_default();
        if !(min..=max).contains(&sum) {
            let text = format!(
                "the final value of key {key:?} is {sum}; expected {min} to {max}, allowing for additions \
                 with unknown outcome"
            );
            let pattern = if sum < min { "an addition is missing" } else { "added more than once" };
            return Finding::invalid(pattern, Vec::new(), text);
        }
    }
    Finding::Valid
}
