//! Checker for a register of unique values, with conditional writes and expiry.
//!
//! Expiry is the only spontaneous change: a value with a TTL may be found missing from some time on, and must
//! not then reappear without a write.

use consort_check::{Budget, Model, Outcome, Verdict};
use serde::{Deserialize, Serialize};

use super::Interval;

pub type Observed = (Interval, Operation);

/// An operation and its result. A result of `None` is unknown, except in `Read`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Operation {
    /// `SET`, or a part of `MSET` or of a transaction.
    Write {
        value: u64,
        lives_until: Option<u64>,
    },
    /// `SET ... NX`, and whether it set the key.
    WriteIfAbsent {
        value: u64,
        lives_until: Option<u64>,
        set: Option<bool>,
    },
    /// `GETSET`.
    Swap {
        value: u64,
        old: Option<Option<u64>>,
    },
    /// A successful `WATCH`, `GET`, `MULTI`, `SET`, `EXEC` that read `expected`.
    CompareAndSet {
        expected: Option<u64>,
        value: u64,
    },
    Read {
        value: Option<u64>,
    },
    /// `DEL`, and whether the key existed.
    Delete {
        found: Option<bool>,
    },
    /// `PEXPIRE`, and whether the key existed.
    Expire {
        lives_until: u64,
        found: Option<bool>,
    },
    /// `PERSIST`, and whether the key existed and had a TTL.
    Persist {
        found: Option<bool>,
    },
}

/// A value and, if it has a TTL, the earliest true time at which it may be found expired.
type State = Option<(u64, Option<u64>)>;

#[derive(Debug, Default)]
struct Register;

/// An operation and the time of its reply, which decides whether a value may have expired.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Input {
    operation: Operation,
    returned: u64,
}

impl Model for Register {
    const NAME: &'static str = "register with expiry";
    type State = State;
    type Input = Input;
    type Output = ();

    fn initial(&self) -> State {
        None
    }

    /// One successor state is enough. A known result shows whether the value had expired. With an unknown
    /// result, finding it expired and changing nothing is equivalent to the operation not taking effect.
    fn step(&mut self, state: &State, input: &Input, _: Option<&()>) -> Option<State> {
        let expired = match state {
            Some((_, Some(lives_until))) if input.returned >= *lives_until => Some(None),
            _ => None,
        };
        step_from(*state, &input.operation).or_else(|| step_from(expired?, &input.operation))
    }

    /// Finding the key missing may make an expiry final, so that does not count as a read.
    fn is_read(input: &Input, _: Option<&()>) -> bool {
        matches!(
            input.operation,
            Operation::Read { value: Some(_) } | Operation::WriteIfAbsent { set: Some(false), .. }
        )
    }

    fn overwrites(input: &Input) -> Option<State> {
        match input.operation {
            Operation::Write { value, lives_until } => Some(Some((value, lives_until))),
            Operation::Swap { value, .. } | Operation::CompareAndSet { value, .. } => {
                Some(Some((value, None)))
            }
            _ => None,
        }
    }

    fn may_depend_on(&self, _: &State, input: &Input, _: Option<&()>) -> bool {
        !matches!(input.operation, Operation::Write { .. })
    }

    fn describe_state(&self, state: &State) -> String {
        format!("{state:?}")
    }

    fn describe(input: &Input, _: Option<&()>) -> String {
        format!("{:?}", input.operation)
    }
}

fn step_from(state: State, operation: &Operation) -> Option<State> {
    let exists = state.is_some();
    let value_now = state.map(|(value, _)| value);
    // If the result is unknown and two outcomes are possible, take the one that changes the state.
    let fits = |answer: &Option<bool>, truth: bool| answer.is_none_or(|answer| answer == truth);
    match operation {
        Operation::Write { value, lives_until } => Some(Some((*value, *lives_until))),
        Operation::WriteIfAbsent { set: Some(false), .. } if exists => Some(state),
        Operation::WriteIfAbsent { value, lives_until, set } if !exists && fits(set, true) => {
            Some(Some((*value, *lives_until)))
        }
        Operation::Swap { value, old } if old.is_none_or(|old| old == value_now) => {
            Some(Some((*value, None)))
        }
        Operation::CompareAndSet { expected, value } if *expected == value_now => Some(Some((*value, None))),
        Operation::Read { value } if *value == value_now => Some(state),
        Operation::Delete { found } if fits(found, exists) => Some(None),
        Operation::Expire { lives_until, found } if fits(found, exists) => {
            Some(state.map(|(value, _)| (value, Some(*lives_until))))
        }
        Operation::Persist { found } if fits(found, matches!(state, Some((_, Some(_))))) => {
            Some(state.map(|(value, _)| (value, None)))
        }
        _ => None,
    }
}

impl Operation {
    fn written(&self) -> Option<u64> {
        match self {
            Operation::Write { value, .. }
            | Operation::WriteIfAbsent { value, .. }
            | Operation::Swap { value, .. }
            | Operation::CompareAndSet { value, .. } => Some(*value),
            _ => None,
        }
    }

    fn observed(&self) -> Option<u64> {
        match self {
            Operation::Read { value } => *value,
            Operation::Swap { old, .. } => (*old)?,
            Operation::CompareAndSet { expected, .. } => *expected,
            _ => None,
        }
    }

    fn writes_ttl(&self) -> bool {
        match self {
            Operation::Write { lives_until, .. } | Operation::WriteIfAbsent { lives_until, .. } => {
                lives_until.is_some()
            }
            _ => false,
        }
    }

    /// Whether it observed that the key exists, without reading the value.
    fn saw_presence(&self) -> bool {
        match self {
            Operation::WriteIfAbsent { set, .. } => *set == Some(false),
            Operation::Delete { found } | Operation::Expire { found, .. } | Operation::Persist { found } => {
                *found == Some(true)
            }
            _ => false,
        }
    }
}

const BUDGET_PER_KEY: Budget = Budget { steps: 2_000_000, memory_bytes: 256 << 20 };

/// Returns `Ok(false)` if the search ran out of budget.
pub fn check(key: &str, history: &[Observed]) -> Result<bool, String> {
    let relevant = without_unobserved_writes(history);
    check_values_have_writers(&relevant)?;
    let mut checker_history = consort_check::History::new();
    for (interval, operation) in &relevant {
        let Interval { invoked, returned } = *interval;
        let outcome = match interval.is_closed() {
            true => Outcome::Done { at: returned, output: () },
            false => Outcome::Unknown,
        };
        let input = Input { operation: operation.clone(), returned };
        checker_history.push(consort_check::Operation {
            process: 0,
            key: key.to_owned(),
            input,
            invoked_at: invoked,
            outcome,
        });
    }
    match consort_check::check::<Register>(&checker_history, BUDGET_PER_KEY) {
        Verdict::Valid => Ok(true),
        Verdict::Unknown { .. } => Ok(false),
        Verdict::Invalid(failure) => Err(failure.text),
    }
}

/// Keeps the search small. Unknown writes with a TTL stay, since they may explain a missing key.
fn without_unobserved_writes(history: &[Observed]) -> Vec<Observed> {
    let closed = || history.iter().filter(|(interval, _)| interval.is_closed());
    let last_presence = closed()
        .filter(|(_, op)| op.saw_presence())
        .map(|(interval, _)| interval.returned)
        .max()
        .unwrap_or(0);
    // An unknown write may have been observed by an unknown compare-and-set.
    let observed: std::collections::BTreeSet<u64> =
        history.iter().filter_map(|(_, op)| op.observed()).collect();
    let needed = |(interval, operation): &&Observed| {
        interval.is_closed()
            || interval.invoked < last_presence
            || operation.writes_ttl()
            || operation.written().is_none_or(|value| observed.contains(&value))
    };
    history.iter().filter(needed).cloned().collect()
}

/// A value's writer must have been invoked before it was read. Refused writes are not in the history.
fn check_values_have_writers(history: &[Observed]) -> Result<(), String> {
    for observed in history.iter().filter(|(interval, _)| interval.is_closed()) {
        let Some(value) = observed.1.observed() else { continue };
        let writer = history.iter().find(|(_, operation)| operation.written() == Some(value));
        match writer {
            None => return Err(format!("read a value that was never written: {}", describe(observed))),
            Some(writer) if writer.0.invoked > observed.0.returned => {
                return Err(format!("{} saw {}, which came later", describe(observed), describe(writer)));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

fn describe((interval, operation): &Observed) -> String {
    let end =
        if interval.is_closed() { format!("{:.3}", interval.returned as f64 / 1e6) } else { "?".into() };
    format!("[{:.3}..{end} ms] {operation:?}", interval.invoked as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::Operation::*;
    use super::*;

    fn legal(history: &[(u64, u64, Operation)]) -> bool {
        let history: Vec<Observed> =
            history.iter().map(|(from, to, op)| (Interval::new(*from, *to), op.clone())).collect();
        check("key", &history) == Ok(true)
    }

    const OPEN: u64 = u64::MAX;

    fn write(value: u64) -> Operation {
        Write { value, lives_until: None }
    }

    fn read(value: u64) -> Operation {
        Read { value: Some(value) }
    }

    #[test]
    fn reads_follow_writes_in_real_time() {
        assert!(legal(&[(1, 2, write(1)), (3, 4, read(1))]));
        assert!(legal(&[(1, 4, write(1)), (2, 3, Read { value: None })]));
        assert!(!legal(&[(1, 2, write(1)), (3, 4, Read { value: None })]), "a lost write");
        assert!(!legal(&[(1, 2, write(1)), (3, 4, write(2)), (5, 6, read(1))]), "a stale read");
        assert!(!legal(&[(1, 2, read(7))]), "a value that was never written");
        let flip_flop =
            [(1, 9, write(1)), (1, 9, write(2)), (2, 3, read(1)), (4, 5, read(2)), (6, 7, read(1))];
        assert!(!legal(&flip_flop), "non-monotonic reads");
    }

    #[test]
    fn unknown_write_may_take_effect_late_or_never() {
        assert!(legal(&[(1, OPEN, write(1)), (3, 4, Read { value: None }), (5, 6, read(1))]));
        assert!(legal(&[(1, OPEN, write(1)), (3, 4, Read { value: None })]));
        let twice = [(1, OPEN, write(1)), (3, 4, read(1)), (5, 6, write(2)), (7, 8, read(1))];
        assert!(!legal(&twice), "not twice");
        let presence =
            [(1, OPEN, write(1)), (3, 4, WriteIfAbsent { value: 2, lives_until: None, set: Some(false) })];
        let vanished = [
            (1, 2, write(1)),
            (3, OPEN, Write { value: 2, lives_until: Some(4) }),
            (5, 6, Read { value: None }),
        ];
        assert!(legal(&vanished), "it expired unseen");
        assert!(legal(&presence), "it explains why a conditional write found the key");
    }

    #[test]
    fn expiry_may_happen_once_due_and_is_final() {
        let set = Write { value: 1, lives_until: Some(10) };
        assert!(legal(&[(1, 2, set.clone()), (11, 12, Read { value: None })]));
        assert!(legal(&[(1, 2, set.clone()), (11, 12, read(1))]));
        assert!(!legal(&[(1, 2, set.clone()), (4, 5, Read { value: None })]), "expired too early");
        assert!(
            !legal(&[(1, 2, set.clone()), (11, 12, Read { value: None }), (13, 14, read(1))]),
            "reappeared after expiry"
        );
        let kept = [(1, 2, set), (3, 4, Persist { found: Some(true) }), (11, 12, Read { value: None })];
        assert!(!legal(&kept), "expired after PERSIST");
        let due = Write { value: 1, lives_until: Some(0) };
        let race =
            [(1, 2, due), (3, 8, Delete { found: Some(true) }), (4, 7, Persist { found: Some(false) })];
        assert!(legal(&race), "it did not expire, it was deleted first");
        let expire = || Expire { lives_until: 0, found: Some(true) };
        let persist = || Persist { found: Some(true) };
        let again =
            [(1, 2, write(1)), (3, 4, expire()), (5, 8, expire()), (6, 7, persist()), (9, 10, persist())];
        assert!(legal(&again), "the second PEXPIRE must be ordered after the first PERSIST");
    }

    #[test]
    fn conditional_writes_see_the_current_value() {
        let absent = |value, set| WriteIfAbsent { value, lives_until: None, set: Some(set) };
        assert!(legal(&[(1, 2, absent(1, true)), (3, 4, absent(2, false)), (5, 6, read(1))]));
        assert!(!legal(&[(1, 2, absent(1, true)), (3, 4, absent(2, true))]));
        assert!(legal(&[(1, 2, write(1)), (3, 4, Swap { value: 2, old: Some(Some(1)) }), (5, 6, read(2))]));
        assert!(!legal(&[(1, 2, write(1)), (3, 4, Swap { value: 2, old: Some(None) })]));
        let lost_update = [
            (1, 2, write(1)),
            (3, 9, CompareAndSet { expected: Some(1), value: 2 }),
            (3, 9, CompareAndSet { expected: Some(1), value: 3 }),
        ];
        assert!(!legal(&lost_update));
        assert!(legal(&[
            (1, 2, write(1)),
            (3, 4, Delete { found: Some(true) }),
            (5, 6, Delete { found: Some(false) })
        ]));
    }
}
