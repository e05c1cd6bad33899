//! Node and partition ids.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

pub const CATALOGUE: PartitionId = PartitionId(u32::MAX);

/// A node's identity. It is generated when the data folder is formatted and survives address changes. A node
/// that lost its disk is a new node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

/// Identifies a partition: a contiguous range of slots replicated as a unit. Ids increase in order of
/// creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PartitionId(pub u32);

impl PartitionId {
    /// The id of group `position` of a keyspace with its own groups. The shared `raft` partitions have
    /// keyspace number 0.
    pub fn of_keyspace(keyspace: u16, position: u16) -> PartitionId {
        PartitionId(u32::from(keyspace) << 16 | u32::from(position))
    }

    /// The ids of all groups of a keyspace, in slot order.
    pub fn all_of_keyspace(keyspace: u16) -> RangeInclusive<PartitionId> {
        PartitionId::of_keyspace(keyspace, 0)..=PartitionId::of_keyspace(keyspace, u16::MAX)
    }

    /// The number of the keyspace that owns this group, or 0 for a shared partition.
    pub fn keyspace(self) -> u16 {
        match self {
            crate::ids::CATALOGUE => 0,
            PartitionId(number) => (number >> 16) as u16,
        }
    }

    /// Whether this is the catalogue or a partition that all `raft` keyspaces share, rather than a group of
    /// one keyspace.
    pub fn is_raft(self) -> bool {
        self.keyspace() == 0
    }

    /// The id under which a node stores this group's `leaderless` hints. It lies above the ids of every
    /// keyspace.
    pub fn hints_id(self) -> PartitionId {
        PartitionId(self.0 | HINTS_BIT)
    }

    /// The group whose hints are stored under this id, if it is a hint id.
    pub fn hinted_group(self) -> Option<PartitionId> {
        let is_hints_id = self != crate::ids::CATALOGUE && self.0 & HINTS_BIT != 0;
        is_hints_id.then_some(PartitionId(self.0 & !HINTS_BIT))
    }
}

const HINTS_BIT: u32 = 1 << 31;
