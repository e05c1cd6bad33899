//! The timers of a shard's replicas, at most one each.

use std::collections::{BTreeMap, BTreeSet};

use consort_core::{PartitionId, Time};

#[derive(Debug, Default)]
pub(super) struct Timers {
    queue: BTreeSet<(Time, PartitionId)>,
    by_partition: BTreeMap<PartitionId, Time>,
}

impl Timers {
    /// Every heartbeat postpones deadlines, so a timer is only ever moved earlier. One that fires too early
    /// finds nothing due and is set again.
    pub fn set(&mut self, partition: PartitionId, at: Time) {
        let former = self.by_partition.get(&partition).copied().unwrap_or(Time::NEVER);
        if former <= at {
            return;
        }
        if former != Time::NEVER {
            self.queue.remove(&(former, partition));
        }
        self.queue.insert((at, partition));
        self.by_partition.insert(partition, at);
    }

    pub fn cancel(&mut self, partition: PartitionId) {
        if let Some(at) = self.by_partition.remove(&partition) {
            self.queue.remove(&(at, partition));
        }
    }

    pub fn earliest(&self) -> Option<(Time, PartitionId)> {
        self.queue.first().copied()
    }

    pub fn pop_due(&mut self, now: Time) -> Option<PartitionId> {
        let (_, partition) = self.earliest().filter(|(at, _)| *at <= now)?;
        self.cancel(partition);
        Some(partition)
    }
}
