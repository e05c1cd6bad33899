//! Counts the regions that hold a write, for keyspaces whose acknowledgements need several (`ACK-REGIONS`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consort_types::NodeId;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionQuorum {
    /// The number of regions required; 0 for no requirement.
    pub needed: u32,
    /// The region number of each node. A node without a region counts for nothing.
    pub region_of: Arc<BTreeMap<NodeId, u16>>,
}

impl RegionQuorum {
    /// The number of distinct regions of these nodes.
    pub fn count(&self, nodes: impl Iterator<Item = NodeId>) -> u32 {
        nodes.filter_map(|node| self.region_of.get(&node)).collect::<BTreeSet<_>>().len() as u32
    }

    /// The number of regions that these nodes span, if that is too few.
    pub fn shortfall(&self, nodes: impl Iterator<Item = NodeId>) -> Option<u32> {
        (self.needed > 0).then(|| self.count(nodes)).filter(|regions| *regions < self.needed)
    }

    /// The highest log index that enough regions hold, given the index of each node.
    pub fn held(&self, indexes: impl Iterator<Item = (NodeId, u64)>) -> u64 {
        let Some(rank) = self.needed.checked_sub(1) else { return u64::MAX };
        let mut by_region: BTreeMap<u16, u64> = BTreeMap::new();
        for (node, index) in indexes {
            if let Some(region) = self.region_of.get(&node) {
                let highest = by_region.entry(*region).or_default();
                *highest = index.max(*highest);
            }
        }
        let mut held: Vec<u64> = by_region.into_values().collect();
        held.sort_unstable_by(|a, b| b.cmp(a));
        held.get(rank as usize).copied().unwrap_or(0)
    }

    /// The requirement of a planted bug, for which every node is a region of its own.
    pub fn counting_nodes(&self) -> RegionQuorum {
        let region_of = Arc::new(self.region_of.keys().copied().zip(0..).collect());
        RegionQuorum { needed: self.needed, region_of }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_in_one_region_count_once() {
        let region_of = Arc::new([(1, 0), (2, 0), (3, 1), (4, 1)].map(|(n, r)| (NodeId(n), r)).into());
        let quorum = |needed| RegionQuorum { needed, region_of: Arc::clone(&region_of) };
        // Node 5 has no region.
        let indexes = || [(1, 9), (2, 8), (3, 2), (4, 5), (5, 9)].map(|(n, i)| (NodeId(n), i)).into_iter();
        assert_eq!([0, 1, 2, 3].map(|needed| quorum(needed).held(indexes())), [u64::MAX, 9, 5, 0]);
        let shortfall = |needed, nodes: [u64; 3]| quorum(needed).shortfall(nodes.map(NodeId).into_iter());
        assert_eq!(shortfall(2, [1, 2, 5]), Some(1));
        assert_eq!([shortfall(2, [1, 2, 3]), shortfall(0, [5, 5, 5])], [None, None]);
    }
}
