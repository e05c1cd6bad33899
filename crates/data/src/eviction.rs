//! Eviction policies, and the record of accesses by which a policy ranks a key.
//!
//! The policies and the frequency counter behave as in Redis with its default `lfu-log-factor` and
//! `lfu-decay-time`. Times are on the local monotonic clock, so a record means nothing to another replica.

use serde::{Deserialize, Serialize};

consort_core::enum_with_all! {
    /// The keys to delete when a keyspace exceeds its memory limit. The `volatile` policies consider only
    /// keys with an expiry.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
    pub enum Eviction {
        #[default]
        Never,
        AllKeysLru,
        AllKeysLfu,
        AllKeysLrm,
        AllKeysRandom,
        VolatileLru,
        VolatileLfu,
        VolatileLrm,
        VolatileRandom,
        VolatileTtl,
    }
}

impl Eviction {
    pub fn name(self) -> &'static str {
        match self {
            Eviction::Never => "noeviction",
            Eviction::AllKeysLru => "allkeys-lru",
            Eviction::AllKeysLfu => "allkeys-lfu",
            Eviction::AllKeysLrm => "allkeys-lrm",
            Eviction::AllKeysRandom => "allkeys-random",
            Eviction::VolatileLru => "volatile-lru",
            Eviction::VolatileLfu => "volatile-lfu",
            Eviction::VolatileLrm => "volatile-lrm",
            Eviction::VolatileRandom => "volatile-random",
            Eviction::VolatileTtl => "volatile-ttl",
        }
    }

    /// Ignores case.
    pub fn parse(name: &[u8]) -> Option<Eviction> {
        Eviction::ALL.into_iter().find(|policy| name.eq_ignore_ascii_case(policy.name().as_bytes()))
    }

    /// All names, for error messages.
    pub fn names() -> String {
        Eviction::ALL.map(Eviction::name).join(", ")
    }

    pub fn may_evict(self, has_expiry: bool) -> bool {
        use Eviction::*;
        match self {
            Never => false,
            AllKeysLru | AllKeysLfu | AllKeysLrm | AllKeysRandom => true,
            VolatileLru | VolatileLfu | VolatileLrm | VolatileRandom | VolatileTtl => has_expiry,
        }
    }
}
