//! Measures the staleness of reads, and checks bounded staleness and regularity.
//!
//! A write is newer than another if it was invoked after the other was acknowledged. A read's staleness is
//! the time from the first acknowledgement of a write newer than the returned value to the read's invocation.
//! This is a lower bound on the real staleness, but it needs only the clients' clock and never wrongly flags
//! a system whose versions respect real time.
//!
//! *Regular* means zero staleness: a read returns the last write acknowledged before it, or a concurrent one
//! (weak multi-writer regularity; Shao, Pierce, Welch: Multi-writer consistency conditions for shared memory
//! objects, DISC 2003). Unlike under linearizability, two reads may still disagree about the winner of
//! concurrent writes.

use crate::finding::Finding;
use crate::history::Outcome;
use crate::linearizable::operation_line;
use crate::model::Register;
use crate::values::{InvalidHistory, Registers, Source, Values, ended_at};

/// The staleness of all reads, in the history's time unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Staleness {
    /// Sorted staleness of each completed read, 0 for a fresh one.
    pub ages: Vec<u64>,
    /// Indexes of the stalest read, the write that it returned (if any), and the write that made it stale.
    pub worst: Option<(usize, Option<usize>, usize)>,
}

impl Staleness {
    /// Returns the staleness at the given quantile (0 to 1).
    pub fn quantile(&self, fraction: f64) -> u64 {
        let last = self.ages.len().saturating_sub(1);
        self.ages.get((last as f64 * fraction.clamp(0.0, 1.0)).round() as usize).copied().unwrap_or_default()
    }

    pub fn stale_count(&self) -> usize {
        self.ages.len() - self.ages.partition_point(|age| *age == 0)
    }
}

/// The acknowledged writes to one key, sorted by invocation time.
#[derive(Default)]
struct Writes {
    /// Invocation time, acknowledgement time and history index of each write.
    writes: Vec<(u64, u64, usize)>,
    /// For each suffix of `writes`, the index of the write acknowledged first.
    earliest: Vec<usize>,
}

impl Writes {
    fn build_index(&mut self) {
        self.writes.sort_unstable();
        self.earliest = (0..self.writes.len()).collect();
        for at in (0..self.writes.len().saturating_sub(1)).rev() {
            if self.writes[self.earliest[at + 1]].1 < self.writes[at].1 {
                self.earliest[at] = self.earliest[at + 1];
            }
        }
    }

    /// Acknowledgement time and index of the first write acknowledged among those invoked after `time`, if
    /// given.
    fn first_after(&self, time: Option<u64>) -> Option<(u64, usize)> {
        let from = time.map_or(0, |time| self.writes.partition_point(|(invoked, ..)| *invoked <= time));
        self.earliest.get(from).map(|&earliest| (self.writes[earliest].1, self.writes[earliest].2))
    }
}

/// Measures staleness, or returns a finding for an anomaly that no bound permits.
fn measure(history: &Registers) -> Result<Staleness, Finding> {
    let values = Values::new(history).map_err(|InvalidHistory { reason }| Finding::Unknown(reason))?;
    let operations = history.operations();
    let mut writes: Vec<Writes> = (0..values.key_count).map(|_| Writes::default()).collect();
    for (index, operation) in operations.iter().enumerate().filter(|(index, _)| values.is_write(*index)) {
        if let Some(end) = ended_at(operation) {
            writes[values.keys[index] as usize].writes.push((operation.invoked_at, end, index));
        }
    }
    writes.iter_mut().for_each(Writes::build_index);
    let mut staleness = Staleness::default();
    let mut greatest = 0;
    for (index, operation) in operations.iter().enumerate() {
        let Some(source) = values.source(index) else { continue };
        let Outcome::Done { at, .. } = operation.outcome else { continue };
        let line = |index: usize| operation_line::<Register>(&operations[index], true);
        let after = match source {
            Source::ThinAir => {
                let text = format!("{}: this value was never written", line(index));
                return Err(Finding::invalid("thin air read", vec![index], text));
            }
            Source::Write(write) if operations[write].invoked_at > at => {
                let text = format!("read before it was written:\n  {}\n  {}", line(index), line(write));
                return Err(Finding::invalid("read from the future", vec![index, write], text));
            }
            // A write with unknown outcome may have taken effect after any other.
            Source::Write(write) => ended_at(&operations[write]).map(Some),
            Source::Initial => Some(None),
        };
        let newer = after.and_then(|after| writes[values.keys[index] as usize].first_after(after));
        let age = newer.map_or(0, |(acknowledged, _)| operation.invoked_at.saturating_sub(acknowledged));
        if let (true, Some((_, newer))) = (age > greatest, newer) {
            greatest = age;
            let source_write = if let Source::Write(write) = source { Some(write) } else { None };
            staleness.worst = Some((index, source_write, newer));
        }
        staleness.ages.push(age);
    }
    staleness.ages.sort_unstable();
    Ok(staleness)
}

/// Checks that no read was staler than `bound`. Also returns the measured staleness, whatever the verdict.
pub fn bounded(history: &Registers, bound: u64) -> (Finding, Staleness) {
    let staleness = match measure(history) {
        Ok(staleness) => staleness,
        Err(finding) => return (finding, Staleness::default()),
    };
    let age = staleness.ages.last().copied().unwrap_or_default();
    let Some((read, write, newer)) = staleness.worst.filter(|_| age > bound) else {
        return (Finding::Valid, staleness);
    };
    let operations: Vec<usize> = write.into_iter().chain([newer, read]).collect();
    let line =
        |index: &usize| format!("  {}", operation_line::<Register>(&history.operations()[*index], true));
    let lines: Vec<String> = operations.iter().map(line).collect();
    let text = format!(
        "a value was read {age} after a newer one had been acknowledged, but the bound is {bound}:\n{}",
        lines.join("\n")
    );
    (Finding::invalid("stale read", operations, text), staleness)
}

pub fn regular(history: &Registers) -> Finding {
    bounded(history, 0).0
}
