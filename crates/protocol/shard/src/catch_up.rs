//! The memory of a node that is catching up beside a cache.
//!
//! Such a node cannot apply evictions yet, so its usage would not fall however many keys its peers evicted.
//! It therefore asks for none until it has caught up. It may then be far above its limit, if the others have
//! higher ones, and has no writes refused while eviction brings it down.
//!
//! Peers keep one report per node, so all shards of a node behave alike.

use std::time::Duration;

use consort_cluster::model::memory::MemoryUsage;
use consort_types::{CATALOGUE, PartitionId, Time};

use super::Shard;

/// A shorter lag is usual under load, and eviction allows for it.
const MIN_LAG: Duration = Duration::from_secs(1);
/// The replaced table and the buffers are freed within this time.
const FREED_WITHIN: Duration = Duration::from_secs(1);
/// Eviction takes a node from twenty times its limit down to it in less than this.
const EVICTED_WITHIN: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct CatchUp {
    no_eviction_until: Time,
    no_refusals_until: Time,
}

impl Shard {
    /// Whether a replica lags that the node cannot give up. [New copies](super::new_copies) have their own
    /// rules. Always false unless the default keyspace evicts.
    pub fn is_catching_up(&self) -> bool {
        let is_kept = |group: PartitionId| group != CATALOGUE && !self.new_copies.contains(group);
        let mut lags = self.lags.all().iter();
        self.outbox.memory.evicts
            && (lags.any(|(group, lag)| lag.age >= MIN_LAG && is_kept(*group))
                || self
                    .replicas
                    .all_ordered()
                    .any(|(group, replica)| replica.is_returning() && is_kept(group)))
    }

    /// Call it on every shard of the node, about ten times a second, while any [is](Shard::is_catching_up).
    pub fn note_catching_up(&mut self, now: Time) {
        self.catch_up =
            CatchUp { no_eviction_until: now + FREED_WITHIN, no_refusals_until: now + EVICTED_WITHIN };
    }

    pub(super) fn awaits_catch_up(&self, now: Time) -> bool {
        now < self.catch_up.no_eviction_until && !self.new_copies.is_limit_strict()
    }

    /// Whether a usage above the limit is left from catching up, and eviction will end it.
    pub(super) fn excuses_excess(&mut self, usage: MemoryUsage, now: Time) -> bool {
        let is_needless = !usage.is_full() || self.fitness.memory.is_mostly_overhead;
        if is_needless && now >= self.catch_up.no_eviction_until {
            self.catch_up.no_refusals_until = now.min(self.catch_up.no_refusals_until);
        }
        now < self.catch_up.no_refusals_until && self.limits.has_evictable_cache()
    }
}
