//! The heaviest items of a stream, in bounded memory (Space-Saving: Metwally et al., 2005).
//!
//! The lighter half is evicted at once. A new item starts from the score of the heaviest that was evicted, so
//! that old items cannot keep it out. Only what an item has used since it entered is reported.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

const CAPACITY: usize = 512;
/// A few large values or slow scripts can load a node as much as many commands.
const BYTES_PER_COMMAND: u64 = 4 << 10;
const MICROS_PER_COMMAND: u64 = 10;
/// Among many keys, some are picked twice by chance, and would seem a hundred times as busy as they are.
pub const MIN_SAMPLES: u64 = 3;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub commands: u64,
    /// Of requests and replies.
    pub bytes: u64,
    /// One that stands only for itself counts as [`MIN_SAMPLES`].
    pub samples: u64,
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Usage) {
        (self.commands, self.bytes) = (self.commands + other.commands, self.bytes + other.bytes);
        self.samples += other.samples;
    }
}

/// Time spent executing commands.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Spent {
    pub micros: u64,
    pub samples: u64,
}

impl AddAssign for Spent {
    fn add_assign(&mut self, other: Spent) {
        (self.micros, self.samples) = (self.micros + other.micros, self.samples + other.samples);
    }
}

pub trait Amount: Copy + Default + AddAssign {
    fn weight(self) -> u64;
}

impl Amount for u64 {
    fn weight(self) -> u64 {
        self
    }
}

impl Amount for Spent {
    fn weight(self) -> u64 {
        self.micros.saturating_mul(BYTES_PER_COMMAND / MICROS_PER_COMMAND)
    }
}

impl Amount for Usage {
    fn weight(self) -> u64 {
        self.commands.saturating_mul(BYTES_PER_COMMAND).saturating_add(self.bytes)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ranking<K: Ord, A = Usage> {
    /// Each with the floor at which it entered.
    items: BTreeMap<K, (A, u64)>,
    floor: u64,
}

impl<K: Ord, A> Default for Ranking<K, A> {
    fn default() -> Self {
        Ranking { items: BTreeMap::new(), floor: 0 }
    }
}

impl<K: Ord + Clone, A: Amount> Ranking<K, A> {
    pub fn add(&mut self, item: K, amount: A) {
        self.items.entry(item).or_insert((A::default(), self.floor)).0 += amount;
        if self.items.len() > CAPACITY {
            let score = |(amount, floor): &(A, u64)| floor.saturating_add(amount.weight());
            let mut scores = Vec::from_iter(self.items.values().map(score));
            self.floor = *scores.select_nth_unstable(CAPACITY / 2).1;
            let mut ties = scores[CAPACITY / 2 + 1..].iter().filter(|score| **score == self.floor);
            self.items
                .retain(|_, it| score(it) > self.floor || (score(it) == self.floor && ties.next().is_some()));
        }
    }

    pub fn merge(&mut self, other: &Self) {
        other.items.iter().for_each(|(item, (amount, _))| self.add(item.clone(), *amount));
    }

    /// The heaviest first.
    pub fn sorted(&self) -> impl Iterator<Item = (&K, A)> {
        let mut items = Vec::from_iter(self.items.iter().map(|(item, (amount, _))| (item, *amount)));
        items.sort_by_key(|(_, amount)| Reverse(amount.weight()));
        items.into_iter()
    }

    pub fn truncate(&mut self, count: usize) {
        if self.items.len() > count {
            *self = self.sorted().take(count).map(|(item, amount)| (item.clone(), amount)).collect();
        }
    }
}

impl<K: Ord + Clone, A: Amount> FromIterator<(K, A)> for Ranking<K, A> {
    fn from_iter<I: IntoIterator<Item = (K, A)>>(items: I) -> Self {
        let mut ranking = Ranking::default();
        items.into_iter().for_each(|(item, amount)| ranking.add(item, amount));
        ranking
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_hot_item_is_found_among_warm_and_unique_ones() {
        let mut ranking = Ranking::from_iter((1..=500).map(|warm| (warm, 50u64)));
        for unique in 1000..101_000 {
            ranking.add(if unique % 100 == 0 { 0 } else { unique }, 1);
            assert!((CAPACITY / 2..=CAPACITY).contains(&ranking.items.len()));
        }
        ranking.truncate(1);
        assert!(matches!(Vec::from_iter(ranking.sorted())[..], [(0, 990..=1000)]), "{ranking:?}");
    }
}
