//! Checker for a queue of unique elements that any client may push or pop.
//!
//! A popped element must have been pushed, and is popped only once. An acknowledged push must be popped or
//! present at the end, except that each pop with an unknown outcome may account for one. No pop finds the
//! queue empty while it holds an element, and ordered queues are FIFO. A duplicated or undone pop breaks one
//! of these rules.

use std::collections::BTreeMap;

use super::Interval;

#[derive(Debug, Default)]
pub struct History {
    /// Whether the queue is FIFO. A set may pop any element.
    pub is_ordered: bool,
    /// An open interval means an unknown outcome.
    pub pushes: Vec<(Interval, u64)>,
    /// `None` if the queue was empty. With an open interval the result is unknown.
    pub pops: Vec<(Interval, Option<u64>)>,
    pub final_contents: Option<Vec<u64>>,
}

pub fn check(history: &History) -> Result<(), String> {
    let pushed: BTreeMap<u64, Interval> =
        history.pushes.iter().map(|(interval, element)| (*element, *interval)).collect();
    // The earliest possible removal of each element. Remaining elements count as popped at the end.
    let mut removed_at: BTreeMap<u64, u64> = BTreeMap::new();
    let answered = || history.pops.iter().filter(|(interval, _)| interval.is_closed());
    let popped = answered().filter_map(|(interval, element)| Some((*interval, (*element)?)));
    let left = history.final_contents.iter().flatten().map(|element| (Interval::open(u64::MAX), *element));
    for (interval, element) in popped.chain(left) {
        match pushed.get(&element) {
            None => return Err(format!("{element} appeared but was never pushed")),
            Some(push) if push.invoked > interval.returned => {
                return Err(format!(
                    "{element} was popped at {} ns, before it was pushed",
                    interval.returned
                ));
            }
            Some(_) => {}
        }
        if let Some(before) = removed_at.insert(element, interval.invoked) {
            let when = |at| if at == u64::MAX { "at the end".to_owned() } else { format!("at {at} ns") };
            return Err(format!("{element} appeared twice, {} and {}", when(before), when(interval.invoked)));
        }
    }
    check_losses(history, &removed_at)?;
    for (pop, found) in answered() {
        for (push, element) in &history.pushes {
            let was_queued = push.returned < pop.invoked
                && removed_at.get(element).is_some_and(|&removed_at| pop.returned < removed_at);
            let is_wrong = match found {
                None => true,
                Some(found) => history.is_ordered && push.returned < pushed[found].invoked,
            };
            if was_queued && is_wrong {
                return Err(format!(
                    "a pop at {}..{} ns returned {found:?}, although {element} was queued earlier",
                    pop.invoked, pop.returned
                ));
            }
        }
    }
    Ok(())
}

/// Each pop with an unknown outcome accounts for at most one missing element.
fn check_losses(history: &History, removed_at: &BTreeMap<u64, u64>) -> Result<(), String> {
    let is_lost =
        |(interval, element): &&(Interval, u64)| interval.is_closed() && !removed_at.contains_key(element);
    let lost: Vec<u64> = history.pushes.iter().filter(is_lost).map(|(_, element)| *element).collect();
    let unknown = history.pops.iter().filter(|(interval, _)| !interval.is_closed()).count();
    match history.final_contents.is_some() && lost.len() > unknown {
        true => Err(format!("{lost:?} are missing, with {unknown} pops of unknown outcome")),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPEN: u64 = u64::MAX;

    fn history(pushes: &[(u64, u64, u64)], pops: &[(u64, u64, Option<u64>)], last: &[u64]) -> History {
        History {
            is_ordered: true,
            pushes: pushes.iter().map(|&(from, to, element)| (Interval::new(from, to), element)).collect(),
            pops: pops.iter().map(|&(from, to, element)| (Interval::new(from, to), element)).collect(),
            final_contents: Some(last.to_vec()),
        }
    }

    #[test]
    fn examples() {
        let two = [(1, 2, 1), (3, 4, 2)];
        let cases = [
            ("in order", history(&two, &[(5, 6, Some(1)), (7, 8, Some(2)), (9, 10, None)], &[]), true),
            ("left", history(&two, &[(5, 6, Some(1))], &[2]), true),
            (
                "concurrent pushes",
                history(&[(1, 9, 1), (2, 8, 2)], &[(10, 11, Some(2)), (12, 13, Some(1))], &[]),
                true,
            ),
            ("unknown push", history(&[(1, OPEN, 1)], &[(5, 6, None), (7, 8, Some(1))], &[]), true),
            ("unknown pop", history(&two, &[(5, OPEN, None)], &[2]), true),
            ("nothing yet", history(&[(1, 4, 1)], &[(2, 3, None)], &[1]), true),
            ("popped twice", history(&two, &[(5, 6, Some(1)), (7, 8, Some(1))], &[2]), false),
            ("popped but present", history(&two, &[(5, 6, Some(1))], &[1, 2]), false),
            ("present twice", history(&two, &[], &[1, 2, 2]), false),
            ("lost", history(&two, &[(5, 6, Some(1))], &[]), false),
            ("two lost by one pop", history(&two, &[(5, OPEN, None)], &[]), false),
            ("never pushed", history(&two, &[(5, 6, Some(3))], &[1, 2]), false),
            ("popped before its push", history(&[(3, 4, 1)], &[(1, 2, Some(1))], &[]), false),
            ("out of order", history(&two, &[(5, 6, Some(2))], &[1]), false),
            ("nothing found", history(&two, &[(5, 6, None)], &[1, 2]), false),
        ];
        for (name, history, legal) in cases {
            assert_eq!(check(&history).is_ok(), legal, "{name}: {:?}", check(&history));
        }
        let set = History { is_ordered: false, ..history(&two, &[(5, 6, Some(2))], &[1]) };
        assert_eq!(check(&set), Ok(()));
    }
}
