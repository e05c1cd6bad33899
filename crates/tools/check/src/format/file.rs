//! History files that specify their own checks.
//!
//! The first line names the model and the checks. The remaining lines are operations
//! ([`json_lines`](super::json_lines)), except for two checks that have their own line formats:
//!
//! ```json
//! {"history":"consort","version":1,"model":"writes","checks":["durable"]}
//! {"write":{"key":"a","value":"1","ended":"acknowledged"}}
//! {"held":{"key":"a","value":"1"}}
//! {"listed":{"key":"a","value":"2"}}
//! ```
//!
//! ```json
//! {"history":"consort","version":1,"model":"replicas","checks":["convergent"]}
//! {"group":"partition 3","replica":"n1","digest":"0badcafe"}
//! ```

use std::collections::BTreeSet;
use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::ReadError;
use super::json_lines::{complete_lines, header, header_line, json, read, read_as};
use crate::causal::{Guarantee, Level, causal, session};
use crate::convergent::{ReplicaState, convergent};
use crate::durable::{WriteOutcome, durable};
use crate::expiry::{ExpiringInput, expiring};
use crate::finding::Finding;
use crate::history::{History, Outcome};
use crate::linearizable::{Budget, check};
use crate::model::{Counter, Model, Register, RegisterOutput, Strings, Transactions};
use crate::{counters, freshness};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Check {
    /// For any operation model except `expiring`. `ReadYourWrites` to `Bounded` need `register`.
    Linearizable,
    ReadYourWrites,
    MonotonicReads,
    MonotonicWrites,
    WritesFollowReads,
    Causal,
    CausalConvergent,
    Regular,
    /// The maximum staleness, in the file's time unit.
    Bounded(u64),
    /// Sums never decrease (`counter`).
    Monotonic,
    /// Keys expire on time, within this tolerance (`expiring`).
    Expiring(u64),
    /// Every acknowledged write is present or listed as lost (`writes`).
    Durable,
    /// All replicas have the same state (`replicas`).
    Convergent,
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Check::Linearizable => f.write_str("linearizable"),
            Check::ReadYourWrites => f.write_str(Guarantee::ReadYourWrites.name()),
            Check::MonotonicReads => f.write_str(Guarantee::MonotonicReads.name()),
            Check::MonotonicWrites => f.write_str(Guarantee::MonotonicWrites.name()),
            Check::WritesFollowReads => f.write_str(Guarantee::WritesFollowReads.name()),
            Check::Causal => f.write_str("causal"),
            Check::CausalConvergent => f.write_str("causal and convergent"),
            Check::Regular => f.write_str("regular"),
            Check::Bounded(bound) => write!(f, "no read staler than {bound}"),
            Check::Monotonic => f.write_str("sums never decrease"),
            Check::Expiring(tolerance) => {
                write!(f, "keys expire on time, within {tolerance}")
            }
            Check::Durable => f.write_str("no acknowledged write is silently lost"),
            Check::Convergent => f.write_str("replicas converge"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WriteLine {
    Write {
        key: String,
        value: String,
        ended: WriteOutcome,
    },
    /// A value in the final state.
    Held {
        key: String,
        value: String,
    },
    /// A write that the system lists as lost.
    Listed {
        key: String,
        value: String,
    },
}

pub fn write_writes(lines: &[WriteLine]) -> String {
    header_line("writes", &[Check::Durable]) + &lines.iter().map(json).collect::<String>()
}

pub fn write_replicas(states: &[ReplicaState]) -> String {
    header_line("replicas", &[Check::Convergent]) + &states.iter().map(json).collect::<String>()
}

/// Runs the checks named in the header. A file with nothing to check is [unknown](Finding::Unknown).
pub fn run_checks(text: &str, budget: Budget) -> Result<Vec<(Check, Finding)>, ReadError> {
    let header = header(text)?;
    let checks = if header.checks.is_empty() { vec![Check::Linearizable] } else { header.checks };
    let each = |missing: Option<&str>, one: &dyn Fn(Check) -> Option<Finding>| {
        let unless_empty = |finding| match (finding, missing) {
            (Finding::Valid, Some(missing)) => Finding::Unknown(format!("nothing to check: {missing}")),
            (finding, _) => finding,
        };
        let run_one = |check: Check| {
            let reason = || format!("the check \"{check}\" does not apply to the model {:?}", header.model);
            one(check)
                .map(|finding| (check, unless_empty(finding)))
                .ok_or_else(|| ReadError { line: 1, reason: reason() })
        };
        checks.iter().copied().map(run_one).collect::<Result<Vec<_>, _>>()
    };
    match header.model.as_str() {
        Register::NAME => {
            let history = read::<Register>(text)?;
            each(empty_reason(&history), &|check| check_registers(check, &history, budget))
        }
        Counter::NAME => {
            let history = read::<Counter>(text)?;
            each(empty_reason(&history), &|check| match check {
                Check::Monotonic => Some(counters::monotonic(&history)),
                _ => linearizable::<Counter>(check, &history, budget),
            })
        }
        Strings::NAME => {
            let history = read::<Strings>(text)?;
            each(empty_reason(&history), &|check| linearizable::<Strings>(check, &history, budget))
        }
        Transactions::NAME => {
            let history = read::<Transactions>(text)?;
            each(empty_reason(&history), &|check| linearizable::<Transactions>(check, &history, budget))
        }
        EXPIRING => {
            let history = read_as::<ExpiringInput, RegisterOutput>(EXPIRING, text)?;
            each(empty_reason(&history), &|check| match check {
                Check::Expiring(tolerance) => Some(expiring(&history, tolerance)),
                _ => None,
            })
        }
        "writes" => {
            let lines: Vec<WriteLine> = lines(text)?;
            let is_acknowledged =
                |line| matches!(line, &WriteLine::Write { ended: WriteOutcome::Acknowledged, .. });
            let missing = (!lines.iter().any(is_acknowledged)).then_some("no write was acknowledged");
            each(missing, &|check| (check == Check::Durable).then(|| check_writes(&lines)))
        }
        "replicas" => {
            let states: Vec<ReplicaState> = lines(text)?;
            let groups: BTreeSet<&str> = states.iter().map(|state| state.group.as_str()).collect();
            let missing = (groups.len() == states.len()).then_some("no group has two replicas");
            each(missing, &|check| (check == Check::Convergent).then(|| convergent(&states)))
        }
        other => Err(ReadError { line: 1, reason: format!("unknown model {other:?}") }),
    }
}

fn empty_reason<I, O>(history: &History<I, O>) -> Option<&'static str> {
    let mut outcomes = history.operations().iter().map(|operation| &operation.outcome);
    (!outcomes.any(|outcome| matches!(outcome, Outcome::Done { .. }))).then_some("no operation was completed")
}

pub const EXPIRING: &str = "expiring";

fn lines<T: DeserializeOwned>(text: &str) -> Result<Vec<T>, ReadError> {
    let numbered = complete_lines(text).enumerate().skip(1).filter(|(_, line)| !line.trim().is_empty());
    numbered
        .map(|(number, line)| {
            serde_json::from_str(line)
                .map_err(|error| ReadError { line: number + 1, reason: error.to_string() })
        })
        .collect()
}

fn linearizable<M: Model>(
    requested: Check,
    history: &History<M::Input, M::Output>,
    budget: Budget,
) -> Option<Finding> {
    (requested == Check::Linearizable).then(|| check::<M>(history, budget).into())
}

/// `None` if the check is for another model.
pub fn check_registers(requested: Check, history: &crate::Registers, budget: Budget) -> Option<Finding> {
    Some(match requested {
        Check::Linearizable => check::<Register>(history, budget).into(),
        Check::ReadYourWrites => session(history, Guarantee::ReadYourWrites),
        Check::MonotonicReads => session(history, Guarantee::MonotonicReads),
        Check::MonotonicWrites => session(history, Guarantee::MonotonicWrites),
        Check::WritesFollowReads => session(history, Guarantee::WritesFollowReads),
        Check::Causal => causal(history, Level::Causal),
        Check::CausalConvergent => causal(history, Level::Convergent),
        Check::Regular => freshness::regular(history),
        Check::Bounded(bound) => freshness::bounded(history, bound).0,
        Check::Monotonic | Check::Expiring(_) | Check::Durable | Check::Convergent => return None,
    })
}

fn check_writes(lines: &[WriteLine]) -> Finding {
    let report = durable(
        lines.iter().filter_map(|line| match line {
            WriteLine::Write { key, value, ended } => Some((key.as_str(), value.as_str(), *ended)),
            _ => None,
        }),
        lines.iter().filter_map(|line| match line {
            WriteLine::Held { key, value } => Some((key.as_str(), value.as_str())),
            _ => None,
        }),
        lines.iter().filter_map(|line| match line {
            WriteLine::Listed { key, value } => Some((key.as_str(), value.as_str())),
            _ => None,
        }),
    );
    match report.is_valid() {
        true => Finding::Valid,
        false => Finding::invalid("acknowledged writes", Vec::new(), report.to_string()),
    }
}
