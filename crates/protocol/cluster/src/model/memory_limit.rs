//! The memory limit of a keyspace, and the reports of its use that shards exchange.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_data::Eviction;
use consort_data::eviction::Coldness;
use consort_data::table::Usage;
use consort_resp::{ErrorCode, Escaped};
use consort_types::PartitionId;
use serde::{Deserialize, Serialize};

use crate::model::memory::MemoryUsage;
use crate::model::refusal::Refusal;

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

/// One group's part of a keyspace, according to its leader or to a merged replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Share {
    pub prefix: Bytes,
    pub partition: PartitionId,
    /// The leader's term; 0 in a merged group.
    pub term: u64,
    /// First and last. They reveal a report that predates a split.
    pub slots: (u16, u16),
    /// Includes proposed writes and evictions.
    pub usage: Usage,
    /// Whether the leader cannot evict at the moment.
    pub is_paused: bool,
    /// The coldness of a few random evictable keys, the coldest first.
    pub samples: Vec<Coldness>,
}

/// A shard's report to all others, sent only while some keyspace has a limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageReport {
    /// The epoch of the sender's catalogue.
    pub epoch: u64,
    /// Whether the receivers should send their own reports now.
    pub wants_reports: bool,
    /// The sender's whole node.
    pub memory: MemoryUsage,
    pub shares: Vec<Share>,
}

/// The bytes that cannot be evicted and that each keyspace with `MAXMEMORY` may still gain, by prefix. The
/// shard computes them after each batch, and replicas deduct the writes of the next one.
#[derive(Debug, Default)]
pub struct Headroom(BTreeMap<Bytes, i64>);

impl Headroom {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn set(&mut self, prefix: &Bytes, bytes: i64) {
        self.0.insert(prefix.clone(), bytes);
    }

    /// The error for writes that grow a full keyspace. It begins with Redis' text, because clients match on
    /// it.
    pub fn refusal(&self, prefix: &[u8], margin_bytes: impl FnOnce() -> u64) -> Option<Refusal> {
        self.0.get(prefix).filter(|bytes| **bytes <= 0 && bytes.unsigned_abs() >= margin_bytes())?;
        Some(Refusal::new(
            ErrorCode::OutOfMemory,
            format!(
                "command not allowed when used memory > 'maxmemory'. The keyspace '{}' has reached its \
                 MAXMEMORY and has no key that it can evict; nothing was written",
                Escaped(prefix)
            ),
        ))
    }

    pub fn is_below(&self, prefix: &[u8], bytes: u64) -> bool {
        self.0.get(prefix).is_some_and(|headroom| headroom.saturating_sub_unsigned(bytes) < 0)
    }

    pub fn deduct(&mut self, prefix: &[u8], bytes: u64) {
        if let Some(headroom) = self.0.get_mut(prefix) {
            *headroom = headroom.saturating_sub_unsigned(bytes);
        }
    }
}
