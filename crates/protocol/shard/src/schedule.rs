//! What a shard has to do next: the replicas to finish in this batch, their timers (at most one each), and
//! its own timers.

use std::collections::{BTreeMap, BTreeSet};

use consort_types::{PartitionId, Time};

/// A sorted set that keeps its memory, since every batch fills and empties it.
#[derive(Debug, Default)]
pub(super) struct Touched(Vec<PartitionId>);

impl Touched {
    #[inline]
    pub fn insert(&mut self, partition: PartitionId) {
        if let Err(index) = self.0.binary_search(&partition) {
            self.0.insert(index, partition);
        }
    }

    pub fn as_slice(&self) -> &[PartitionId] {
        &self.0
    }
}

#[derive(Debug)]
pub(super) struct Schedule {
    /// Replicas that received an input since the last `finish`.
    touched: Touched,
    /// The keyspace groups that were finished since their status was last taken.
    changed_groups: BTreeSet<PartitionId>,
    queue: BTreeSet<(Time, PartitionId)>,
    by_partition: BTreeMap<PartitionId, Time>,
    /// When to report next that no hints remain here.
    next_release: Time,
    next_hand_over: Time,
}

impl Schedule {
    pub fn new(now: Time) -> Schedule {
        Schedule {
            touched: Touched::default(),
            changed_groups: BTreeSet::new(),
            queue: BTreeSet::new(),
            by_partition: BTreeMap::new(),
            next_release: now,
            next_hand_over: Time::NEVER,
        }
    }

    /// Marks a replica for the next `finish`.
    pub fn touch(&mut self, partition: PartitionId) {
        self.touched.insert(partition);
    }

    pub fn touch_all(&mut self, partitions: impl Iterator<Item = PartitionId>) {
        partitions.for_each(|partition| self.touched.insert(partition));
    }

    pub fn touched_mut(&mut self) -> &mut Touched {
        &mut self.touched
    }

    /// Takes back the memory of a set that was taken from [`Schedule::touched_mut`].
    pub fn reuse(&mut self, Touched(mut finished): Touched) {
        if self.touched.0.is_empty() {
            finished.clear();
            self.touched.0 = finished;
        }
    }

    /// Records that the status of a replica may have changed.
    pub fn mark_changed(&mut self, partition: PartitionId) {
        if !partition.is_raft() {
            self.changed_groups.insert(partition);
        }
    }

    pub fn take_changed_groups(&mut self) -> BTreeSet<PartitionId> {
        std::mem::take(&mut self.changed_groups)
    }

    /// Forgets a replica that is gone.
    pub fn forget(&mut self, partition: PartitionId) {
        self.touched.0.retain(|touched| *touched != partition);
        self.changed_groups.remove(&partition);
        self.cancel_timer(partition);
    }

    /// Every heartbeat postpones deadlines, so a timer is only ever moved earlier. One that fires too early
    /// finds nothing due and is set again.
    pub fn set_timer(&mut self, partition: PartitionId, at: Time) {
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

    fn cancel_timer(&mut self, partition: PartitionId) {
        if let Some(at) = self.by_partition.remove(&partition) {
            self.queue.remove(&(at, partition));
        }
    }

    pub fn earliest_timer(&self) -> Option<(Time, PartitionId)> {
        self.queue.first().copied()
    }

    pub fn pop_due(&mut self, now: Time) -> Option<PartitionId> {
        let (_, partition) = self.earliest_timer().filter(|(at, _)| *at <= now)?;
        self.cancel_timer(partition);
        Some(partition)
    }

    pub fn release_hints_at(&mut self, at: Time) {
        self.next_release = at;
    }

    pub fn is_release_due(&self, now: Time) -> bool {
        self.next_release <= now
    }

    pub fn hand_over_at(&mut self, at: Time) {
        self.next_hand_over = at;
    }

    pub fn is_hand_over_due(&self, now: Time) -> bool {
        self.next_hand_over <= now
    }

    pub fn wake_at(&self) -> Time {
        let timer = self.earliest_timer().map_or(Time::NEVER, |(at, _)| at);
        timer.min(self.next_release).min(self.next_hand_over)
    }
}
