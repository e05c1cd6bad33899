//! Durability check: acknowledged writes must be in the final state, and refused writes must not.
//!
//! It applies to workloads in which every write adds a unique value and nothing is removed: a set, a list,
//! string appends, or one key per write. If writes overwrite each other, read at the end and check
//! [`linearizable`](mod@crate::linearizable) instead. No search is needed, so histories can be of any length.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WriteOutcome {
    /// The value must be present.
    Acknowledged,
    /// The value must be absent.
    Refused,
    /// The value may be present.
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub acknowledged: usize,
    /// Acknowledged and absent, but listed as lost.
    pub listed: Vec<(String, String)>,
    /// Acknowledged, but absent, and not listed: lost silently.
    pub missing: Vec<(String, String)>,
    pub refused_present: Vec<(String, String)>,
    /// Present more than once: a retry was applied twice.
    pub repeated: Vec<(String, String)>,
    pub never_written: Vec<(String, String)>,
}

impl Report {
    pub fn is_valid(&self) -> bool {
        [&self.missing, &self.refused_present, &self.repeated, &self.never_written]
            .iter()
            .all(|list| list.is_empty())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_valid() {
            return match self.listed.len() {
                0 => write!(f, "durable: all {} acknowledged writes are present", self.acknowledged),
                lost => {
                    let present = self.acknowledged - lost;
                    write!(
                        f,
                        "accounted for: of {} acknowledged writes {present} are present, {lost} are listed \
                         as lost",
                        self.acknowledged
                    )
                }
            };
        }
        let lists = [
            ("acknowledged but missing", &self.missing),
            ("refused but present", &self.refused_present),
            ("present more than once", &self.repeated),
            ("present but never written", &self.never_written),
        ];
        write!(f, "not durable, of {} acknowledged writes:", self.acknowledged)?;
        for (label, list) in lists.into_iter().filter(|(_, list)| !list.is_empty()) {
            write!(f, "\n{label}: {}", list.len())?;
            for (key, value) in list.iter().take(20) {
                write!(f, "\n  key {key:?} value {value:?}")?;
            }
        }
        Ok(())
    }
}

/// Writes are (key, value, outcome), with values unique per key; `listed` are those reported as lost. A value
/// sent twice is acknowledged if either attempt was, else unknown if either was.
pub fn durable<'a>(
    writes: impl IntoIterator<Item = (&'a str, &'a str, WriteOutcome)>,
    final_values: impl IntoIterator<Item = (&'a str, &'a str)>,
    listed: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Report {
    let mut sent: BTreeMap<(&str, &str), WriteOutcome> = BTreeMap::new();
    for (key, value, outcome) in writes {
        let known = sent.entry((key, value)).or_insert(outcome);
        *known = strongest(*known, outcome);
    }
    let mut found: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    for pair in final_values {
        *found.entry(pair).or_default() += 1;
    }
    let owned = |(key, value): &(&str, &str)| (key.to_string(), value.to_string());
    let select = |outcome: WriteOutcome, present: bool| {
        let chosen = |&(pair, known): &(&(&str, &str), &WriteOutcome)| {
            *known == outcome && found.contains_key(pair) == present
        };
        sent.iter().filter(chosen).map(|(pair, _)| owned(pair)).collect::<Vec<_>>()
    };
    let known_lost: BTreeSet<(&str, &str)> = listed.into_iter().collect();
    let (listed, missing) = select(WriteOutcome::Acknowledged, false)
        .into_iter()
        .partition(|(key, value)| known_lost.contains(&(key.as_str(), value.as_str())));
    Report {
        acknowledged: sent.values().filter(|outcome| **outcome == WriteOutcome::Acknowledged).count(),
        listed,
        missing,
        refused_present: select(WriteOutcome::Refused, true),
        repeated: found.iter().filter(|(_, count)| **count > 1).map(|(pair, _)| owned(pair)).collect(),
        never_written: found.keys().filter(|pair| !sent.contains_key(*pair)).map(owned).collect(),
    }
}

fn strongest(a: WriteOutcome, b: WriteOutcome) -> WriteOutcome {
    match (a, b) {
        (WriteOutcome::Acknowledged, _) | (_, WriteOutcome::Acknowledged) => WriteOutcome::Acknowledged,
        (WriteOutcome::Refused, WriteOutcome::Refused) => WriteOutcome::Refused,
        _ => WriteOutcome::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_violation_is_reported() {
        let writes = [
            ("a", "1", WriteOutcome::Acknowledged),
            ("a", "2", WriteOutcome::Acknowledged),
            ("a", "3", WriteOutcome::Unknown),
            ("a", "4", WriteOutcome::Unknown),
            ("a", "5", WriteOutcome::Refused),
            ("b", "1", WriteOutcome::Refused),
            ("c", "1", WriteOutcome::Refused),
            ("c", "1", WriteOutcome::Acknowledged),
            ("d", "1", WriteOutcome::Refused),
            ("d", "1", WriteOutcome::Unknown),
        ];
        let good = [("a", "1"), ("a", "2"), ("a", "3"), ("c", "1"), ("d", "1")];
        let report = durable(writes, good, []);
        assert!(report.is_valid(), "{report}");
        assert_eq!(report.acknowledged, 3);

        let bad = [("a", "1"), ("a", "1"), ("a", "3"), ("b", "1"), ("c", "1"), ("a", "9")];
        let report = durable(writes, bad, []);
        let pair = |key: &str, value: &str| vec![(key.to_owned(), value.to_owned())];
        assert_eq!(report.missing, pair("a", "2"));
        assert_eq!(report.refused_present, pair("b", "1"));
        assert_eq!(report.repeated, pair("a", "1"));
        assert_eq!(report.never_written, pair("a", "9"));
        assert!(report.to_string().contains("acknowledged but missing: 1\n  key \"a\" value \"2\""));
    }
}
