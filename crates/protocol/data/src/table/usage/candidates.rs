//! The evictable keys of one keyspace in one table, each with its record of accesses.
//!
//! They are kept in a dense array, so that a uniform sample takes constant time however few of the table's
//! keys they are. Keys with the same position share one record.

use consort_types::Random;
use hashbrown::HashTable;

use crate::disposal;
use crate::eviction::Accesses;
use crate::table::Position;
use crate::table::prefetch::prefetch;

#[derive(Debug, Default)]
pub(super) struct Candidates {
    undivided: Records,
    /// Set while a split is prepared. Both halves are built anew, because shrinking one would rehash it.
    halves: Option<Box<Halves>>,
}

#[derive(Debug)]
struct Halves {
    at: Position,
    parts: [Records; 2],
}

impl Halves {
    fn of(&mut self, position: Position) -> &mut Records {
        &mut self.parts[usize::from(position >= self.at)]
    }
}

impl Candidates {
    fn parts(&self) -> impl Iterator<Item = &Records> {
        std::iter::once(&self.undivided).chain(self.halves.as_ref().map_or(&[][..], |halves| &halves.parts))
    }

    /// The part that has the position's record, or is to get it.
    fn part_mut(&mut self, position: Position) -> &mut Records {
        match &mut self.halves {
            Some(halves) if self.undivided.index_of(position).is_none() => halves.of(position),
            _ => &mut self.undivided,
        }
    }

    pub fn get(&self, position: Position) -> Option<Accesses> {
        self.parts().find_map(|part| part.get(position))
    }

    pub fn get_mut(&mut self, position: Position) -> Option<&mut Accesses> {
        self.part_mut(position).get_mut(position)
    }

    /// A lookup has three dependent cache misses. Those of different positions overlap in this short loop.
    pub fn prefetch(&self, positions: impl Iterator<Item = Position>) {
        let Records { records, indexes } = &self.undivided;
        let likely = positions.filter_map(|position| indexes.iter_hash(hash(position)).next());
        likely.filter_map(|index| records.get(*index as usize)).for_each(prefetch);
    }

    pub fn set(&mut self, position: Position, accesses: Accesses) {
        self.part_mut(position).set(position, accesses);
    }

    pub fn remove(&mut self, position: Position) {
        self.part_mut(position).remove(position);
        if self.halves.is_none() {
            self.undivided.shrink();
        }
    }

    pub fn sample(&self, random: &mut Random) -> Option<(Position, Accesses)> {
        let mut rank = random.below(self.parts().map(|part| part.records.len() as u64).sum()) as usize;
        self.parts().find_map(|Records { records, .. }| {
            let found = records.get(rank).copied();
            rank = rank.saturating_sub(records.len());
            found
        })
    }

    /// Moves up to `budget` records, which it deducts, and returns true once all are in their half. `keys`
    /// bounds the sizes of the halves.
    pub fn divide(&mut self, at: Position, keys: [u64; 2], budget: &mut usize) -> bool {
        let Candidates { undivided, halves } = self;
        if let Some(other) = halves.take_if(|halves| halves.at != at) {
            let records = other.parts.into_iter().flat_map(|part| part.records);
            records.for_each(|(position, accesses)| undivided.set(position, accesses));
        }
        let reserve = |keys: u64| Records::with_capacity(undivided.records.len().min(keys as usize));
        let halves = halves.get_or_insert_with(|| Box::new(Halves { at, parts: keys.map(reserve) }));
        while let Some(&(position, accesses)) = undivided.records.last().filter(|_| *budget > 0) {
            *budget -= 1;
            undivided.remove(position);
            halves.of(position).set(position, accesses);
        }
        undivided.records.is_empty()
    }

    /// Ends a complete division.
    pub fn take_upper(&mut self) -> Candidates {
        let [lower, upper] = self.halves.take().expect("the split is prepared").parts;
        disposal::dispose(std::mem::replace(&mut self.undivided, lower), 0);
        Candidates { undivided: upper, halves: None }
    }
}

#[derive(Debug, Default)]
struct Records {
    records: Vec<(Position, Accesses)>,
    /// Indexes into `records`.
    indexes: HashTable<u32>,
}

/// The table takes its tags from the top bits, which in a position are the slot.
fn hash(position: Position) -> u64 {
    position.rotate_left(32)
}

impl Records {
    fn index_of(&self, position: Position) -> Option<usize> {
        let found = self.indexes.find(hash(position), |&index| self.records[index as usize].0 == position);
        found.map(|&index| index as usize)
    }

    fn get(&self, position: Position) -> Option<Accesses> {
        self.index_of(position).map(|index| self.records[index].1)
    }

    fn get_mut(&mut self, position: Position) -> Option<&mut Accesses> {
        self.index_of(position).map(|index| &mut self.records[index].1)
    }

    fn set(&mut self, position: Position, accesses: Accesses) {
        if let Some(known) = self.get_mut(position) {
            *known = accesses;
            return;
        }
        let index = u32::try_from(self.records.len()).expect("a table holds fewer than 2^32 keys");
        if self.records.len() == self.records.capacity() {
            // Doubling would leave a third unused on average.
            self.records.reserve_exact((self.records.len() / 4).max(16));
        }
        self.records.push((position, accesses));
        self.indexes.insert_unique(hash(position), index, |&index| hash(self.records[index as usize].0));
    }

    fn remove(&mut self, position: Position) {
        let Records { records, indexes } = self;
        let found = indexes.find_entry(hash(position), |&index| records[index as usize].0 == position);
        let Ok(found) = found else { return };
        let (index, _) = found.remove();
        records.swap_remove(index as usize);
        if let Some((moved, _)) = records.get(index as usize)
            && let Some(last) = indexes.find_mut(hash(*moved), |&other| other as usize == records.len())
        {
            *last = index;
        }
    }

    /// A record is a third of a small key's memory, which eviction must free to make room for large values.
    fn shrink(&mut self) {
        let Records { records, indexes } = self;
        if records.capacity() > records.len() + records.len() / 2 + 16 {
            records.shrink_to(records.len() + records.len() / 8);
        }
        if indexes.capacity() > 5 * records.len() + 16 {
            indexes.shrink_to_fit(|&index| hash(records[index as usize].0));
        }
    }

    fn with_capacity(count: usize) -> Records {
        Records { records: Vec::with_capacity(count), indexes: HashTable::with_capacity(count) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_follows_the_number_of_keys_down() {
        let mut candidates = Candidates::default();
        let position = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (0..100_000).for_each(|number| candidates.set(position(number), Accesses::first(0)));
        for left in (1000..100_000).rev() {
            candidates.remove(position(left as u64));
            let Records { records, indexes } = &candidates.undivided;
            assert!(records.capacity() <= 2 * left && indexes.capacity() <= 6 * left, "{left}");
        }
        assert!((0..1000).all(|number| candidates.get(position(number)).is_some()));
    }
}
