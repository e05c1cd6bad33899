//! Node and partition ids.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

pub const CATALOGUE: PartitionId = PartitionId(u32::MAX);

/// Generated when the data folder is formatted. It survives address changes, but not the loss of the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

/// A contiguous range of slots replicated as a unit. Ids increase in order of creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PartitionId(pub u32);

impl PartitionId {
    /// For keyspaces with their own groups. The shared `raft` partitions have keyspace number 0.
    pub fn of_keyspace(keyspace: u16, position: u16) -> PartitionId {
        PartitionId(u32::from(keyspace) << 16 | u32::from(position))
    }

    /// The id of a group that is not on the shard of the partition at its position, because that partition
    /// does not exist yet. It sorts after the keyspace's other ids.
    #[must_use]
    pub fn detached(self) -> PartitionId {
        PartitionId(self.0 | DETACHED_BIT)
    }

    pub fn is_detached(self) -> bool {
        !self.is_raft() && self.0 & DETACHED_BIT != 0
    }

    /// The position among the groups of its keyspace.
    pub fn position(self) -> u32 {
        self.0 & (DETACHED_BIT - 1)
    }

    /// In slot order.
    pub fn all_of_keyspace(keyspace: u16) -> RangeInclusive<PartitionId> {
        PartitionId::of_keyspace(keyspace, 0)..=PartitionId::of_keyspace(keyspace, u16::MAX)
    }

    /// 0 for a shared partition.
    pub fn keyspace(self) -> u16 {
        match self {
            crate::ids::CATALOGUE => 0,
            PartitionId(number) => (number >> 16) as u16,
        }
    }

    /// Whether this is the catalogue or a partition that the `raft` keyspaces without `GROUPS` share.
    pub fn is_raft(self) -> bool {
        self.keyspace() == 0
    }

    /// The id under which this group's `leaderless` hints are stored, above the ids of every keyspace.
    pub fn hints_id(self) -> PartitionId {
        PartitionId(self.0 | HINTS_BIT)
    }

    pub fn hinted_group(self) -> Option<PartitionId> {
        let is_hints_id = self != crate::ids::CATALOGUE && self.0 & HINTS_BIT != 0;
        is_hints_id.then_some(PartitionId(self.0 & !HINTS_BIT))
    }
}

const HINTS_BIT: u32 = 1 << 31;
const DETACHED_BIT: u32 = 1 << 15;
