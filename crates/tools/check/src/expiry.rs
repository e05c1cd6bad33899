//! Checks that keys expire neither too early nor too late, and never reappear.
//!
//! Each key is set once with a time to live, and then read. The clock that decides expiry may be off by
//! `tolerance`, or by more for keys that specify it. Regardless of clocks, a key that was observed as expired
//! must stay expired.

use serde::{Deserialize, Serialize};

use crate::Text;
use crate::finding::Finding;
use crate::history::{History, Outcome};
use crate::linearizable::operation_line;
use crate::model::{Register, RegisterInput, RegisterOutput};
use crate::values::InvalidHistory;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExpiringInput {
    Get,
    Set {
        value: Text,
        /// The time to live, in the history's time unit.
        lives: u64,
        /// Extra tolerance for faults injected during the key's lifetime.
        #[serde(default, skip_serializing_if = "Tolerance::is_none")]
        leeway: Tolerance,
    },
}

/// Extra tolerance for one key's expiry time, on top of the global tolerance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Tolerance {
    pub early: u64,
    pub late: u64,
}

impl Tolerance {
    pub fn is_none(&self) -> bool {
        *self == Tolerance::default()
    }
}

pub fn expiring(history: &History<ExpiringInput, RegisterOutput>, tolerance: u64) -> Finding {
    match check_expiry(history, tolerance) {
        Ok(finding) => finding,
        Err(InvalidHistory { reason }) => Finding::Unknown(reason),
    }
}

/// The single write of a key.
struct Set {
    index: usize,
    value: Text,
    invoked_at: u64,
    ttl: u64,
    leeway: Tolerance,
    acknowledged_at: Option<u64>,
    /// Earliest completion time and index of a read that found the key absent after it was acknowledged.
    first_absent: Option<(u64, usize)>,
}

fn check_expiry(
    history: &History<ExpiringInput, RegisterOutput>,
    tolerance: u64,
) -> Result<Finding, InvalidHistory> {
    let operations = history.operations();
    let mut sets: std::collections::BTreeMap<&str, Set> = std::collections::BTreeMap::new();
    for (index, operation) in operations.iter().enumerate() {
        let ExpiringInput::Set { value, lives, leeway } = &operation.input else { continue };
        if operation.outcome == Outcome::Refused {
            continue;
        }
        let acknowledged_at = match operation.outcome {
            Outcome::Done { at, .. } => Some(at),
            _ => None,
        };
        let (value, invoked_at) = (value.clone(), operation.invoked_at);
        let (lives, leeway) = (*lives, *leeway);
        let set = Set { index, value, invoked_at, ttl: lives, leeway, acknowledged_at, first_absent: None };
        if sets.insert(&operation.key, set).is_some() {
            return Err(InvalidHistory { reason: format!("key {:?} is set twice", operation.key) });
        }
    }
    let mut reads: Vec<usize> = (0..operations.len())
        .filter(|&index| operations[index].input == ExpiringInput::Get)
        .filter(|&index| matches!(operations[index].outcome, Outcome::Done { .. }))
        .collect();
    reads.sort_by_key(|&index| operations[index].invoked_at);
    for &read in &reads {
        let operation = &operations[read];
        let Outcome::Done { at, output: RegisterOutput::Value(found) } = &operation.outcome else { continue };
        let Some(set) = sets.get_mut(operation.key.as_str()) else {
            match found {
                None => continue,
                Some(_) => {
                    return Ok(violation(history, "thin air read", vec![read], "this value was never set"));
                }
            }
        };
        let was_acknowledged =
            set.acknowledged_at.is_some_and(|acknowledged| acknowledged < operation.invoked_at);
        match found {
            None if was_acknowledged => {
                let allowed = tolerance + set.leeway.early;
                if at.saturating_add(allowed) < set.invoked_at + set.ttl {
                    let reason = format!("expired before its TTL of {}, with tolerance {allowed}", set.ttl);
                    return Ok(violation(history, "expired too early", vec![set.index, read], &reason));
                }
                let end = set.first_absent.map_or(*at, |(end, _)| end.min(*at));
                if end == *at {
                    set.first_absent = Some((end, read));
                }
            }
            None => {}
            Some(value) if *value != set.value => {
                return Ok(violation(
                    history,
                    "thin air read",
                    vec![set.index, read],
                    "a different value was set",
                ));
            }
            Some(_) => {
                let allowed = tolerance + set.leeway.late;
                let late = |acknowledged| operation.invoked_at > acknowledged + set.ttl + allowed;
                if set.acknowledged_at.is_some_and(late) {
                    let reason =
                        format!("still present after its TTL of {}, with tolerance {allowed}", set.ttl);
                    return Ok(violation(history, "outlived", vec![set.index, read], &reason));
                }
                if let Some((_, gone)) = set.first_absent.filter(|(end, _)| *end < operation.invoked_at) {
                    let reason = "the key had already been observed as expired";
                    return Ok(violation(
                        history,
                        "reappeared after expiry",
                        vec![set.index, gone, read],
                        reason,
                    ));
                }
            }
        }
    }
    Ok(Finding::Valid)
}

fn violation(
    history: &History<ExpiringInput, RegisterOutput>,
    pattern: &'static str,
    involved: Vec<usize>,
    reason: &str,
) -> Finding {
    let line = |index: &usize| {
        let operation = &history.operations()[*index];
        let input = match &operation.input {
            ExpiringInput::Get => RegisterInput::Read,
            ExpiringInput::Set { value, .. } => RegisterInput::Write(Some(value.clone())),
        };
        let operation = crate::Operation {
            process: operation.process,
            key: operation.key.clone(),
            input,
            invoked_at: operation.invoked_at,
            outcome: operation.outcome.clone(),
        };
        format!("  {}", operation_line::<Register>(&operation, true))
    };
    let lines: Vec<String> = involved.iter().map(line).collect();
    Finding::invalid(pattern, involved, format!("{reason}:\n{}", lines.join("\n")))
}
