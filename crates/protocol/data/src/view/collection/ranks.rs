//! Rank queries on a long list or sorted set with pending writes.
//!
//! An element's rank is its rank in the base tree, minus the preceding elements that writes shadow, plus the
//! preceding elements that writes add. The cost is proportional to the pending writes, not to the collection.

use bytes::Bytes;

use crate::collection::Tree;

/// A tree adjusted for pending writes. All names are sort keys of the tree.
pub(super) struct Ranks<'a> {
    tree: &'a Tree,
    /// Tree elements that were removed, or replaced by an element of `written`.
    shadowed: Vec<Bytes>,
    written: Vec<Bytes>,
}

impl<'a> Ranks<'a> {
    pub fn new(tree: &'a Tree, mut shadowed: Vec<Bytes>, mut written: Vec<Bytes>) -> Self {
        shadowed.sort_unstable();
        written.sort_unstable();
        Ranks { tree, shadowed, written }
    }

    pub fn rank_of(&self, name: &[u8]) -> usize {
        self.base_rank_of(name) + count_before(&self.written, name)
    }

    pub fn name_at(&self, rank: usize) -> Option<Bytes> {
        let written = self.written.partition_point(|name| self.rank_of(name) < rank);
        if let Some(name) = self.written.get(written).filter(|name| self.rank_of(name) == rank) {
            return Some(name.clone());
        }
        let left = rank - written;
        let shadowed = self.shadowed.partition_point(|name| self.base_rank_of(name) <= left);
        self.tree.at(left + shadowed).map(|element| Bytes::copy_from_slice(element.name))
    }

    fn base_rank_of(&self, name: &[u8]) -> usize {
        self.tree.rank_of(name) - count_before(&self.shadowed, name)
    }
}

fn count_before(names: &[Bytes], name: &[u8]) -> usize {
    names.partition_point(|other| other[..] < *name)
}
