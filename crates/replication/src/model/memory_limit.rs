//! The memory limit of a keyspace.

use consort_data::Eviction;
use serde::{Deserialize, Serialize};

/// The options `MAXMEMORY` and `EVICT`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryLimit {
    /// The limit on one copy of the keyspace's keys and values, over all partitions; 0 for none.
    pub max_bytes: u64,
    pub eviction: Eviction,
}

impl MemoryLimit {
    /// Leaves room for sums and differences of sizes in an `i64`.
    pub const MAX_BYTES: u64 = 1 << 60;

    /// Whether the keyspace's memory is accounted at all.
    pub fn is_set(self) -> bool {
        self != MemoryLimit::default()
    }

    /// The options of `KEYSPACE CREATE` and `KEYSPACE ALTER` that set this limit.
    pub fn options(self) -> [String; 4] {
        ["MAXMEMORY".into(), self.max_bytes.to_string(), "EVICT".into(), self.eviction.name().into()]
    }
}
