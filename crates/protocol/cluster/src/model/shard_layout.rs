//! Which of a node's shards holds a group. Each node decides this for itself, and only before it starts.
//!
//! A split's child begins on its parent's shard, because the parent's log backs it. Once it has a snapshot,
//! the next start separates it from its parent.

use std::collections::BTreeSet;
use std::sync::Arc;

use consort_types::{CATALOGUE, PartitionId};

use crate::model::placement::Placement;

#[derive(Clone, Debug, Default)]
pub enum ShardLayout {
    /// The layout before cluster version 3: [`Placement::shard_of`].
    #[default]
    ByInitialPartition,
    Spread(Arc<Spread>),
}

#[derive(Debug)]
pub struct Spread {
    /// The initial number of partitions.
    pub founded: u32,
    /// The children that no longer follow their parents. Each has stored state, if only its last vote.
    pub separated: BTreeSet<PartitionId>,
}

impl Spread {
    /// The shard of a group or of its hints. `None` if that depends on an unknown split.
    pub fn shard_of(
        &self,
        group: PartitionId,
        shard_count: u8,
        parent_of: impl Fn(PartitionId) -> Option<PartitionId>,
    ) -> Option<u8> {
        if shard_count <= 1 {
            return Some(0);
        }
        let group = group.hinted_group().unwrap_or(group);
        let turn = match group.keyspace() {
            0 if group == CATALOGUE => group.0,
            0 => {
                let mut ancestors = std::iter::successors(Some(group), |child| parent_of(*child));
                ancestors.find(|id| id.0 < self.founded || self.separated.contains(id))?.0
            }
            // The offset keeps keyspaces of one group apart.
            number => u32::from(number) + group.position(),
        };
        Some((turn % u32::from(shard_count)) as u8)
    }
}

impl ShardLayout {
    /// A partition that `placement` does not know yet may get another shard later.
    pub fn shard_of(&self, group: PartitionId, shard_count: u8, placement: &Placement) -> u8 {
        match self {
            ShardLayout::ByInitialPartition => placement.shard_of(group, shard_count),
            ShardLayout::Spread(spread) => {
                spread.shard_of(group, shard_count, |child| placement.parent_of(child)).unwrap_or(0)
            }
        }
    }

    pub fn is_separated(&self, child: PartitionId) -> bool {
        matches!(self, ShardLayout::Spread(spread) if spread.separated.contains(&child))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Data folders depend on these numbers.
    #[test]
    fn groups_take_turns_and_children_follow_until_separated() {
        let mut placement = Placement::with_equal_ranges(6);
        placement.parents = [0, 0, 1, 2, 3].map(PartitionId).into();
        let spread = Spread { founded: 1, separated: [2, 3].map(PartitionId).into() };
        let shard = |group| spread.shard_of(group, 4, |child| placement.parent_of(child));
        assert_eq!([0, 1, 2, 3, 4, 5].map(PartitionId).map(shard), [0, 0, 2, 3, 2, 3].map(Some));
        assert_eq!((shard(PartitionId(6)), shard(CATALOGUE)), (None, Some(3)));
        for (number, position, expected) in [(1, 0, 1), (2, 0, 2), (2, 1, 3), (2, 10, 0)] {
            let group = PartitionId::of_keyspace(number, position);
            assert_eq!([group, group.hints_id(), group.detached()].map(shard), [Some(expected); 3]);
        }
    }
}
