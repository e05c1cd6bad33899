//! Checker for reads of increment-only counters at every consistency level.
//!
//! A read at `session` or `bounded` never shows less than its session has written or read before, on any
//! connection. A bounded read shows all increments acknowledged to any client at least the bound before it
//! was sent. No read shows more than the number of increments invoked.

use std::collections::BTreeMap;

use consort_cluster::model::consistency::Consistency;

use super::Interval;
use crate::clock::MILLISECOND;

#[derive(Clone, Copy, Debug)]
pub struct Step {
    pub session: u64,
    pub interval: Interval,
    /// The level of a read; `None` for an increment.
    pub level: Option<Consistency>,
    /// The value read or produced; `None` for an increment with an unknown outcome.
    pub value: Option<u64>,
}

/// The operations on one counter, in the order of their replies.
pub type History = Vec<Step>;

pub fn check(history: &History) -> Result<(), String> {
    let increments = || history.iter().filter(|step| step.level.is_none());
    let acknowledged = increments().filter(|step| step.value.is_some());
    let mut acknowledged: Vec<u64> = acknowledged.map(|step| step.interval.returned).collect();
    acknowledged.sort_unstable();
    let mut invocations: Vec<u64> = increments().map(|step| step.interval.invoked).collect();
    invocations.sort_unstable();
    let mut seen: BTreeMap<u64, u64> = BTreeMap::new();
    for step in history {
        let Some(value) = step.value else { continue };
        let highest = seen.entry(step.session).or_default();
        let Interval { invoked, returned } = step.interval;
        if matches!(step.level, Some(Consistency::Session | Consistency::Bounded(_))) && value < *highest {
            return Err(format!(
                "session {} read {value} at {invoked}..{returned} ns, having seen {highest}",
                step.session
            ));
        }
        *highest = value.max(*highest);
        if let Some(level) = step.level {
            let max_staleness = match level {
                Consistency::Strong => Some(0),
                Consistency::Bounded(bound) => Some(u64::from(bound) * MILLISECOND),
                Consistency::Session | Consistency::Eventual => None,
            };
            let required = max_staleness.map_or(0, |max_staleness| {
                acknowledged.partition_point(|at| *at < invoked.saturating_sub(max_staleness)) as u64
            });
            if value < required {
                return Err(format!(
                    "a read at {invoked}..{returned} ns, {}, showed {value}; {required} increments had been acknowledged by then",
                    level.name()
                ));
            }
        }
        let possible = invocations.partition_point(|at| *at <= returned) as u64;
        if value > possible {
            return Err(format!(
                "{value} was seen at {returned} ns, when only {possible} increments had been invoked"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(session: u64, at: u64, level: Option<Consistency>, value: u64) -> Step {
        let interval = Interval::new(at * MILLISECOND, (at + 1) * MILLISECOND);
        Step { session, interval, level, value: Some(value) }
    }

    #[test]
    fn staleness_is_checked_by_level() {
        let written = vec![step(1, 10, None, 1), step(1, 20, None, 2)];
        let with = |more: Step| [written.clone(), vec![more]].concat();
        let session = Some(Consistency::Session);
        assert!(check(&with(step(1, 30, session, 1))).is_err(), "its own write");
        assert!(check(&with(step(2, 30, session, 1))).is_ok(), "another session's write");
        assert!(check(&with(step(1, 30, Some(Consistency::Eventual), 0))).is_ok());
        assert!(check(&with(step(2, 30, Some(Consistency::Bounded(15)), 1))).is_ok());
        assert!(check(&with(step(2, 30, Some(Consistency::Bounded(5)), 1))).is_err(), "too old");
        assert!(check(&with(step(2, 30, Some(Consistency::Strong), 1))).is_err());
        assert!(check(&with(step(2, 30, session, 3))).is_err(), "never written");
        let monotonic = [with(step(2, 30, session, 2)), vec![step(2, 40, session, 1)]].concat();
        assert!(check(&monotonic).is_err(), "non-monotonic read");
    }
}
