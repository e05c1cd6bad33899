//! The leaves of a table in position order: two flat arrays with binary search. A table of a million keys has
//! a few thousand leaves, so the searched positions stay in cache, whereas tree nodes would not.

use crate::defrag::Defragmenter;
use crate::effort;
use crate::table::Position;
use crate::table::leaf::Leaf;

/// The first leaf starts at position 0 and always exists.
#[derive(Debug)]
pub(super) struct Directory {
    /// The first position of each leaf, which extends to the start of the next.
    starts: Vec<Position>,
    // Boxed, so that a split shifts pointers rather than whole leaves.
    #[allow(clippy::vec_box)]
    leaves: Vec<Box<Leaf>>,
}

impl Directory {
    pub fn new() -> Directory {
        Directory { starts: vec![0], leaves: vec![Box::default()] }
    }

    pub fn len(&self) -> usize {
        self.leaves.len()
    }

    pub fn find(&self, position: Position) -> usize {
        self.starts.partition_point(|&start| start <= position) - 1
    }

    /// The index of the leaf, and the key's index in it.
    pub fn find_key(&self, position: Position, key: &[u8]) -> (usize, Option<usize>) {
        let leaf_index = self.find(position);
        (leaf_index, self.leaf(leaf_index).find(position, key).ok())
    }

    pub fn leaf(&self, leaf_index: usize) -> &Leaf {
        &self.leaves[leaf_index]
    }

    /// Looks up a leaf by an index that merges may have made stale.
    pub fn get(&self, leaf_index: usize) -> Option<&Leaf> {
        self.leaves.get(leaf_index).map(|leaf| &**leaf)
    }

    pub fn leaf_mut(&mut self, leaf_index: usize) -> &mut Leaf {
        effort::add(2);
        &mut self.leaves[leaf_index]
    }

    /// If `position` is after all entries, returns the leaf to append to, starting a new one if the last is
    /// full. Loading a table in order thus needs no searches and no splits.
    pub fn leaf_for_append(&mut self, position: Position) -> Option<&mut Leaf> {
        let (start, leaf) = (self.starts.last()?, self.leaves.last()?);
        if position < *start || position <= leaf.last_position() {
            return None;
        }
        if leaf.is_filled() {
            self.starts.push(position);
            self.leaves.push(Box::default());
        }
        self.leaves.last_mut().map(|leaf| &mut **leaf)
    }

    pub fn iter_from(&self, leaf_index: usize) -> impl Iterator<Item = &Leaf> {
        self.leaves[leaf_index..].iter().map(|leaf| &**leaf).inspect(|leaf| effort::add(leaf.len()))
    }

    pub fn split_if_big(&mut self, leaf_index: usize) {
        if self.leaves[leaf_index].should_split() {
            let upper = self.leaves[leaf_index].split();
            self.starts.insert(leaf_index + 1, upper.position(0));
            self.leaves.insert(leaf_index + 1, Box::new(upper));
        }
    }

    pub fn split_off(&mut self, position: Position) -> Directory {
        let leaf_index = self.find(position);
        let index = self.leaves[leaf_index].lower_bound(position);
        let first = self.leaves[leaf_index].split_off(index);
        let mut starts = vec![0];
        let mut leaves = vec![Box::new(first)];
        starts.extend(self.starts.drain(leaf_index + 1..));
        leaves.extend(self.leaves.drain(leaf_index + 1..));
        Directory { starts, leaves }
    }

    pub fn merge_if_small(&mut self, leaf_index: usize) {
        if self.leaves[leaf_index].is_small() {
            self.merge_with_next(leaf_index);
            if let Some(before) = leaf_index.checked_sub(1) {
                self.merge_with_next(before);
            }
        }
    }

    /// Defragments the leaf at a position and run, or part of it. Returns the next ones.
    pub fn defragment(
        &mut self,
        from: (Position, usize),
        defrag: &mut Defragmenter,
    ) -> Option<(Position, usize)> {
        let leaf_index = self.find(from.0);
        let leaf = &mut self.leaves[leaf_index];
        leaf.defragment(from, defrag).or_else(|| {
            *leaf = defrag.boxed(std::mem::take(leaf));
            Some((*self.starts.get(leaf_index + 1)?, 0))
        })
    }

    fn merge_with_next(&mut self, leaf_index: usize) {
        let next = leaf_index + 1;
        if next < self.len() && self.leaves[leaf_index].should_merge(&self.leaves[next]) {
            self.starts.remove(next);
            let upper = self.leaves.remove(next);
            self.leaves[leaf_index].merge(*upper);
        }
    }
}
