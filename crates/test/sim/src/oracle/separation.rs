//! Checks what `multi-primary` replicas keep through network partitions and restarts: a retained log no
//! larger than the data warrants, and every conflict.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_causal::Causal;
use consort_data::crdt::{Conflict, CrdtKind, Rule};
use consort_types::{NodeId, PartitionId};

use super::Violation;
use crate::clock::{SECOND, TrueTime};

/// Longer than a repair takes to time out, during which nothing is discarded.
const EXCESS_ALLOWED_FOR: TrueTime = 27 * SECOND;
/// A replica that was not checked for this long has not been running.
const MAX_CHECK_GAP: TrueTime = 7 * SECOND;

#[derive(Debug, Default)]
pub struct SeparationOracle(BTreeMap<(NodeId, PartitionId, u64), Observed>);

#[derive(Debug, Default)]
struct Observed {
    checked_at: TrueTime,
    excess_since: Option<TrueTime>,
    /// The ids of the logged conflicts between durable writes.
    conflicts: BTreeSet<Bytes>,
}

impl SeparationOracle {
    /// Returns the number of conflicts that the replica had to have.
    pub fn check(
        &mut self,
        (node, partition): (NodeId, PartitionId),
        replica: &Causal,
        snapshot_log_bytes: u64,
        at: TrueTime,
    ) -> Result<usize, Violation> {
        let observed = self.0.entry((node, partition, replica.next_dot().origin)).or_default();
        let (table, retained) = (replica.table(), replica.retained_log_bytes());
        let is_excess = retained > 2 * table.bytes().max(4 * snapshot_log_bytes);
        if std::mem::replace(&mut observed.checked_at, at) + MAX_CHECK_GAP < at {
            observed.excess_since = None;
        }
        observed.excess_since = is_excess.then(|| observed.excess_since.unwrap_or(at));
        if observed.excess_since.is_some_and(|since| since + EXCESS_ALLOWED_FOR <= at) {
            let text =
                format!("node {} retains {retained} bytes for {} bytes of data", node.0, table.bytes());
            return Err(Violation::new("retention", text));
        }
        let violation = |text: String| Err(Violation::new("conflicts", format!("node {} {text}", node.0)));
        let ids: BTreeSet<Bytes> = table.conflicts().iter().map(Conflict::id).collect();
        if ids.len() != table.conflicts().iter().count() {
            return violation("lists a conflict twice".into());
        }
        if let Some(id) = observed.conflicts.difference(&ids).next() {
            return violation(format!("has forgotten the conflict {id:?}"));
        }
        let logged: BTreeSet<_> = table.conflicts().iter().map(|one| (&one.key[..], one.lost.dot)).collect();
        for (_, key) in table.keys_from(0) {
            let element = table.element(key, CrdtKind::String, b"");
            let all = element.versions();
            let is_unique = |value: &Bytes| all.iter().filter(|other| other.value == value).count() == 1;
            // No client wrote the base of patches.
            let written = all.iter().filter(|one| one.rule != Rule::Base);
            let mut losers = written.filter(|one| Some(*one) != element.winner() && is_unique(&one.value));
            if let Some(lost) = losers.find(|lost| !logged.contains(&(key, lost.dot))) {
                return violation(format!("hides {lost:?} without listing it"));
            }
        }
        let required = observed.conflicts.len();
        if replica.durable() == replica.vector() {
            observed.conflicts = ids;
        }
        Ok(required)
    }
}
