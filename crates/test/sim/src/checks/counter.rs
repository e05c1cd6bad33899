//! Checker for a counter that is only incremented by one.
//!
//! Every acknowledged increment must return a distinct value, values must grow with real time, and no value
//! may exceed the number of increments that could have run. The final value must be at least the number of
//! acknowledged increments, and at most that plus the unknown ones. A duplicated or lost write breaks one of
//! these rules.

use super::{Interval, check_monotonic};

#[derive(Debug, Default)]
pub struct History {
    /// Acknowledged increments and their results.
    pub increments: Vec<(Interval, u64)>,
    /// The invocation times of increments with an unknown outcome.
    pub unknown: Vec<u64>,
    /// Reads (an absent key counts as 0).
    pub reads: Vec<(Interval, u64)>,
    pub final_value: Option<u64>,
}

pub fn check(history: &History) -> Result<(), String> {
    let mut values: Vec<u64> = history.increments.iter().map(|(_, value)| *value).collect();
    values.sort_unstable();
    if let Some(duplicate) = values.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(format!("two increments both returned {}", duplicate[0]));
    }
    let mut observations: Vec<(Interval, u64, bool)> = Vec::new();
    observations.extend(history.increments.iter().map(|&(interval, value)| (interval, value, true)));
    observations.extend(history.reads.iter().map(|&(interval, value)| (interval, value, false)));
    check_monotonic(&observations)?;
    check_bounds(history, &observations)?;
    let acknowledged = history.increments.len() as u64;
    let possible = acknowledged + history.unknown.len() as u64;
    match history.final_value {
        Some(last) if last < acknowledged => {
            Err(format!("{acknowledged} increments were acknowledged but the counter ended at {last}"))
        }
        Some(last) if last > possible => Err(format!(
            "the counter ended at {last}, with {acknowledged} increments acknowledged and {} unknown",
            possible - acknowledged
        )),
        _ => Ok(()),
    }
}

/// No value may exceed the number of increments invoked before it was observed.
fn check_bounds(history: &History, observations: &[(Interval, u64, bool)]) -> Result<(), String> {
    let mut invocations: Vec<u64> = history.increments.iter().map(|(interval, _)| interval.invoked).collect();
    invocations.extend(&history.unknown);
    invocations.sort_unstable();
    for (interval, value, _) in observations {
        let possible = invocations.partition_point(|&at| at <= interval.returned) as u64;
        if *value > possible {
            return Err(format!(
                "{value} was seen at {} ns, when only {possible} increments had been invoked",
                interval.returned
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(
        increments: &[(u64, u64, u64)],
        unknown: &[u64],
        reads: &[(u64, u64, u64)],
        last: u64,
    ) -> History {
        let seen = |list: &[(u64, u64, u64)]| {
            list.iter().map(|&(from, to, value)| (Interval::new(from, to), value)).collect()
        };
        History {
            increments: seen(increments),
            unknown: unknown.to_vec(),
            reads: seen(reads),
            final_value: Some(last),
        }
    }

    #[test]
    fn examples() {
        type Case = (&'static str, History, bool);
        let cases: [Case; 9] = [
            ("in order", history(&[(1, 2, 1), (3, 4, 2)], &[], &[(5, 6, 2)], 2), true),
            ("overlapping, either way", history(&[(1, 9, 2), (2, 8, 1)], &[], &[], 2), true),
            ("unknown ran", history(&[(1, 2, 1), (5, 6, 3)], &[3], &[], 3), true),
            ("unknown did not run", history(&[(1, 2, 1), (5, 6, 2)], &[3], &[], 2), true),
            ("a lost write", history(&[(1, 2, 1)], &[], &[], 0), false),
            ("a write that ran twice", history(&[(1, 2, 1)], &[], &[], 2), false),
            ("two writes with one value", history(&[(1, 2, 1), (3, 4, 1)], &[3], &[], 2), false),
            ("a stale read", history(&[(1, 2, 1), (3, 4, 2)], &[], &[(5, 6, 1)], 2), false),
            ("a value out of nowhere", history(&[(1, 2, 2)], &[5], &[], 2), false),
        ];
        for (name, history, legal) in cases {
            assert_eq!(check(&history).is_ok(), legal, "{name}: {:?}", check(&history));
        }
    }
}
