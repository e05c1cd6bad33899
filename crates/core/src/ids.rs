//! Node and partition ids.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// The partition that holds the catalogue.
pub const CATALOGUE: PartitionId = PartitionId(u32::MAX);

/// The identity of a node: generated when its data folder is formatted, outlives address changes. A node that lost its
/// disk is a new node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

/// A partition: a contiguous range of slots, replicated as one. Numbers rise in the order in which partitions came about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PartitionId(pub u32);

impl PartitionId {
    /// The group number `position` of a keyspace that has groups of its own. Those of the others' partitions, which they
    /// share, have the keyspace number 0.
    pub fn of_keyspace(keyspace: u16, position: u16) -> PartitionId {
        PartitionId(u32::from(keyspace) << 16 | u32::from(position))
    }

    /// Those of all groups of a keyspace, in the order of their slots.
    pub fn all_of_keyspace(keyspace: u16) -> RangeInclusive<PartitionId> {
        PartitionId::of_keyspace(keyspace, 0)..=PartitionId::of_keyspace(keyspace, u16::MAX)
    }

    /// The number of the keyspace whose group it is; 0: a partition of all that have none of their own.
    pub fn keyspace(self) -> u16 {
        match self {
            crate::ids::CATALOGUE => 0,
            PartitionId(number) => (number >> 16) as u16,
        }
    }

    /// Under which number a node stores the hints of this group ([`crate::merged::hints`]). No keyspace has a number as high as these seem to be of.
    pub fn of_hints(self) -> PartitionId {
        PartitionId(self.0 | HINTS)
    }

    /// The group whose hints are stored under this number, if it is such a one.
    pub fn hinted(self) -> Option<PartitionId> {
        let is_of_hints = self != crate::ids::CATALOGUE && self.0 & HINTS != 0;
        is_of_hints.then_some(PartitionId(self.0 & !HINTS))
    }
}

/// The bit of the numbers of hints.
const HINTS: u32 = 1 << 31;
