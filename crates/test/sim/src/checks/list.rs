//! Checker for an append-only string or list, where each `APPEND` or `RPUSH` adds a unique element.
//!
//! The final value shows the order in which all appends took effect, which makes the check complete and
//! cheap. An acknowledged element must appear once, at the position that its reply gave; an unknown one at
//! most once; a refused one never. Every read must be a prefix of the final value, and lengths must grow with
//! real time.

use std::collections::BTreeMap;

use super::{Interval, check_monotonic};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Done, with the resulting string length.
    Done(u64),
    /// Done, with the resulting number of elements.
    Counted(u64),
    Refused,
    Unknown,
}

#[derive(Debug, Default)]
pub struct History {
    /// Appends: interval, element (with its separator), outcome.
    pub appends: Vec<(Interval, String, Outcome)>,
    pub reads: Vec<(Interval, String)>,
    pub final_value: Option<String>,
}

pub const SEPARATOR: char = ';';

pub fn check(history: &History) -> Result<(), String> {
    let longest = history.reads.iter().map(|(_, value)| value).max_by_key(|value| value.len());
    let Some(last) = history.final_value.as_ref().or(longest) else {
        return Ok(());
    };
    if let Some((interval, read)) = history.reads.iter().find(|(_, read)| !last.starts_with(read.as_str())) {
        return Err(format!(
            "a read at {}..{} ns saw {read:?}, which is not a prefix of {last:?}",
            interval.invoked, interval.returned
        ));
    }
    let ends = element_ends(last)?;
    let mut observations: Vec<(Interval, u64, bool)> = Vec::new();
    for (interval, element, outcome) in &history.appends {
        let end = ends.get(element.as_str()).copied();
        match (outcome, end) {
            (Outcome::Done(length), Some((end, _))) if *length == end => {
                observations.push((*interval, end, true))
            }
            (Outcome::Counted(count), Some((end, number))) if *count == number => {
                observations.push((*interval, end, true));
            }
            (Outcome::Counted(count), Some((_, number))) => {
                return Err(format!(
                    "appending {element} returned {count}, but it is element {number} of {last:?}"
                ));
            }
            (Outcome::Done(length), Some((end, _))) => {
                return Err(format!(
                    "appending {element} returned {length}, but it ends at {end} in {last:?}"
                ));
            }
            // Without a final value, the longest read may be older than the append.
            (Outcome::Done(_) | Outcome::Counted(_), None) if history.final_value.is_none() => {}
            (Outcome::Done(_) | Outcome::Counted(_), None) => {
                return Err(format!("{element} was acknowledged at {} ns but is missing", interval.returned));
            }
            (Outcome::Refused, Some(_)) => {
                return Err(format!("{element} was refused at {} ns but is present", interval.returned));
            }
            (Outcome::Unknown, Some((end, _))) => {
                observations.push((Interval::open(interval.invoked), end, true))
            }
            (Outcome::Refused | Outcome::Unknown, None) => {}
        }
    }
    observations.extend(history.reads.iter().map(|(interval, value)| (*interval, value.len() as u64, false)));
    check_monotonic(&observations)
}

/// Each element's end offset and position, counted from 1.
fn element_ends(list: &str) -> Result<BTreeMap<&str, (u64, u64)>, String> {
    let mut ends = BTreeMap::new();
    let mut end = 0;
    for (element, number) in list.split_inclusive(SEPARATOR).zip(1..) {
        end += element.len() as u64;
        if ends.insert(element, (end, number)).is_some() {
            return Err(format!("{element} was appended twice"));
        }
    }
    Ok(ends)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(appends: &[(u64, u64, &str, Outcome)], reads: &[(u64, u64, &str)], last: &str) -> History {
        History {
            appends: appends
                .iter()
                .map(|&(from, to, element, outcome)| (Interval::new(from, to), element.to_owned(), outcome))
                .collect(),
            reads: reads
                .iter()
                .map(|&(from, to, value)| (Interval::new(from, to), value.to_owned()))
                .collect(),
            final_value: Some(last.to_owned()),
        }
    }

    #[test]
    fn examples() {
        use Outcome::{Counted, Done, Refused, Unknown};
        type Case = (&'static str, History, bool);
        let cases: [Case; 11] = [
            (
                "in order",
                history(&[(1, 2, "a;", Done(2)), (3, 4, "b;", Done(4))], &[(5, 6, "a;b;")], "a;b;"),
                true,
            ),
            ("unknown either way", history(&[(1, 2, "a;", Unknown), (3, 4, "b;", Unknown)], &[], "b;"), true),
            ("lost", history(&[(1, 2, "a;", Done(2)), (3, 4, "b;", Done(4))], &[], "a;"), false),
            ("twice", history(&[(1, 2, "a;", Done(2))], &[], "a;a;"), false),
            ("refused but present", history(&[(1, 2, "a;", Refused)], &[], "a;"), false),
            ("a stale read", history(&[(1, 2, "a;", Done(2))], &[(3, 4, "")], "a;"), false),
            ("a divergent read", history(&[(1, 2, "a;", Done(2))], &[(1, 4, "b;")], "a;"), false),
            ("counted", history(&[(1, 2, "a;", Counted(1)), (3, 4, "b;", Counted(2))], &[], "a;b;"), true),
            ("a wrong count", history(&[(1, 2, "a;", Counted(2))], &[], "a;"), false),
            ("a wrong length", history(&[(1, 2, "a;", Done(4))], &[], "a;"), false),
            (
                "against real time",
                history(&[(3, 4, "a;", Done(2)), (1, 2, "b;", Done(4))], &[], "a;b;"),
                false,
            ),
        ];
        for (name, history, legal) in cases {
            assert_eq!(check(&history).is_ok(), legal, "{name}: {:?}", check(&history));
        }
    }
}
