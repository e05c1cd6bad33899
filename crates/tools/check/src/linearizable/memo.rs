//! Memoisation of visited search configurations.
//!
//! A configuration is the set of placed definite operations, the set of used optional operations, and the
//! state. All else being equal, a configuration that has used a superset of another's optional operations is
//! dominated by it. For each definite set and state, only the minimal used sets are kept and their supersets
//! are pruned. This stops each of hundreds of unknown outcomes from doubling the work.

use std::hash::Hash;

use hashbrown::hash_map::Entry;

use crate::map::{Map, mix};

/// A set of definite operations as the XOR of their 128-bit hashes, so updates take constant time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SetHash([u64; 2]);

impl SetHash {
    pub fn toggle(&mut self, operation: usize) {
        let word = operation as u64;
        self.0[0] ^= mix(word);
        self.0[1] ^= mix(word ^ 0x5bd1_e995_0000_0000);
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct UsedSet(Vec<u64>);

impl UsedSet {
    pub fn contains(&self, operation: usize) -> bool {
        self.0.get(operation / 64).is_some_and(|word| word & (1 << (operation % 64)) != 0)
    }

    pub fn insert(&mut self, operation: usize) {
        let word = operation / 64;
        if self.0.len() <= word {
            self.0.resize(word + 1, 0);
        }
        self.0[word] |= 1 << (operation % 64);
    }

    pub fn remove(&mut self, operation: usize) {
        if let Some(word) = self.0.get_mut(operation / 64) {
            *word &= !(1 << (operation % 64));
        }
        // Strip trailing zeros, so that equal sets compare equal and small sets stay short.
        while self.0.last() == Some(&0) {
            self.0.pop();
        }
    }

    fn is_subset(&self, other: &UsedSet) -> bool {
        self.0.len() <= other.0.len() && self.0.iter().zip(&other.0).all(|(a, b)| a & !b == 0)
    }
}

/// An antichain of sets. There is nearly always just the empty set, which needs no allocation.
struct MinimalSets {
    first: UsedSet,
    others: Vec<UsedSet>,
}

impl MinimalSets {
    /// Adds a set and removes its supersets. Returns `false` if a subset of it is already present.
    fn insert(&mut self, used: &UsedSet) -> bool {
        if self.first.is_subset(used) || self.others.iter().any(|seen| seen.is_subset(used)) {
            return false;
        }
        self.others.retain(|seen| !used.is_subset(seen));
        if used.is_subset(&self.first) {
            self.first = used.clone();
        } else {
            self.others.push(used.clone());
        }
        true
    }
}

pub(super) struct Memo<S> {
    seen: Map<(SetHash, S), MinimalSets>,
    bytes: usize,
}

impl<S: Eq + Hash> Memo<S> {
    pub fn new() -> Self {
        Memo { seen: Map::default(), bytes: 0 }
    }

    /// Records a configuration. Returns `false` if it, or one that dominates it, was already visited.
    pub fn insert(&mut self, placed: SetHash, state: S, used: &UsedSet) -> bool {
        // Approximate cost per entry, including the table's spare capacity.
        let entry_bytes = 2 * size_of::<((SetHash, S), MinimalSets)>();
        match self.seen.entry((placed, state)) {
            Entry::Occupied(mut seen) => {
                if !seen.get_mut().insert(used) {
                    return false;
                }
            }
            Entry::Vacant(vacant) => {
                vacant.insert(MinimalSets { first: used.clone(), others: Vec::new() });
                self.bytes += entry_bytes;
            }
        }
        // Allow two words of overhead per allocation. Removed sets are few and stay counted.
        self.bytes += size_of::<UsedSet>() + 8 * (used.0.len() + 2);
        true
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn states(&self, sets: &[SetHash]) -> impl Iterator<Item = &S> {
        let sets: Map<SetHash, ()> = sets.iter().map(|set| (*set, ())).collect();
        self.seen.keys().filter(move |(set, _)| sets.contains_key(set)).map(|(_, state)| state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn used(operations: &[usize]) -> UsedSet {
        let mut used = UsedSet::default();
        operations.iter().for_each(|&operation| used.insert(operation));
        used
    }

    #[test]
    fn supersets_of_visited_sets_are_pruned() {
        let mut memo = Memo::new();
        let mut insert = |operations: &[usize]| memo.insert(SetHash::default(), 0, &used(operations));
        assert!(insert(&[1, 70]));
        assert!(!insert(&[1, 70]));
        assert!(!insert(&[1, 2, 70]));
        assert!(insert(&[2]));
        assert!(insert(&[70]));
        assert!(!insert(&[1, 70, 200]));
        assert!(insert(&[]));
        assert!(!insert(&[2]));
    }

    #[test]
    fn removal_restores_set_equality() {
        let mut set = used(&[3, 130]);
        set.remove(130);
        assert_eq!(set, used(&[3]));
        set.remove(3);
        assert_eq!(set, UsedSet::default());
        assert!(!set.contains(3));
    }
}
