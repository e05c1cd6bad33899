//! Tracks the groups that a connection has written to, for `WAIT`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use consort_types::PartitionId;

/// The written groups, excluding `raft` partitions.
#[derive(Debug, Default)]
pub(super) struct WrittenGroups(BTreeMap<PartitionId, FirstWrite>);

#[derive(Debug)]
struct FirstWrite {
    /// The group's term, as known locally, at the first write that no `WAIT` has reported on. 0 for merged
    /// groups.
    term: u64,
    /// Whether a `WAIT` has reported the outcome of all these writes.
    reported: Arc<AtomicBool>,
}

#[derive(Clone, Debug)]
pub(super) struct WaitTarget {
    pub group: PartitionId,
    /// The term that must still be current.
    pub term: u64,
    reported: Arc<AtomicBool>,
}

impl WaitTarget {
    /// Records that the client has learned whether its writes are replicated or may be lost.
    pub fn mark_reported(&self) {
        self.reported.store(true, Ordering::Relaxed);
    }
}

impl WrittenGroups {
    pub fn record(&mut self, group: PartitionId, term: u64) {
        let new = || FirstWrite { term, reported: Arc::default() };
        let first = self.0.entry(group).or_insert_with(new);
        // Writes of an earlier term may be lost, and later writes must not hide that from the next `WAIT`.
        if first.reported.load(Ordering::Relaxed) {
            *first = new();
        }
    }

    pub fn wait_targets(&self) -> Vec<WaitTarget> {
        let targets = self.0.iter().map(|(group, first)| WaitTarget {
            group: *group,
            term: first.term,
            reported: first.reported.clone(),
        });
        targets.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_after_failover_does_not_hide_earlier_loss() {
        let (group, mut written) = (PartitionId(1 << 16), WrittenGroups::default());
        let term = |written: &WrittenGroups| written.wait_targets()[0].term;
        written.record(group, 5);
        written.record(group, 6);
        assert_eq!(term(&written), 5, "the first write may be lost");
        written.record(group, 6);
        assert_eq!(term(&written), 5, "a WAIT that found too few copies did not report the failover");
        written.wait_targets()[0].mark_reported();
        assert_eq!(term(&written), 5, "nothing was written since");
        written.record(group, 6);
        assert_eq!(term(&written), 6, "the earlier writes were reported");
    }
}
