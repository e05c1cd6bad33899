//! The evictable keys of one keyspace in one table, each with its record of accesses.
//!
//! They are kept in a dense array, so that a uniform sample takes constant time however few of the table's
//! keys they are. Keys with the same position share one record.

use consort_core::Random;
use hashbrown::HashTable;

use crate::eviction::Accesses;
use crate::table::Position;

#[derive(Debug, Default)]
pub(super) struct Candidates {
    records: Vec<(Position, Accesses)>,
    /// Indexes into `records`.
    indexes: HashTable<u32>,
}

/// The table takes its tags from the top bits, which in a position are the slot.
fn hash(position: Position) -> u64 {
    position.rotate_left(32)
}

impl Candidates {
    fn index_of(&self, position: Position) -> Option<usize> {
        let found = self.indexes.find(hash(position), |&index| self.records[index as usize].0 == position);
        found.map(|&index| index as usize)
    }

    pub fn get(&self, position: Position) -> Option<Accesses> {
        self.index_of(position).map(|index| self.records[index].1)
    }

    pub fn get_mut(&mut self, position: Position) -> Option<&mut Accesses> {
        self.index_of(position).map(|index| &mut self.records[index].1)
    }

    pub fn set(&mut self, position: Position, accesses: Accesses) {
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

    pub fn remove(&mut self, position: Position) {
        let Candidates { records, indexes } = self;
        let found = indexes.find_entry(hash(position), |&index| records[index as usize].0 == position);
        let Ok(found) = found else { return };
        let (index, _) = found.remove();
        records.swap_remove(index as usize);
        if let Some((moved, _)) = records.get(index as usize)
            && let Some(last) = indexes.find_mut(hash(*moved), |&other| other as usize == records.len())
        {
            *last = index;
        }
        if records.capacity() > 4 * records.len() + 16 {
            records.shrink_to_fit();
            indexes.shrink_to_fit(|&index| hash(records[index as usize].0));
        }
    }

    pub fn sample(&self, random: &mut Random) -> Option<(Position, Accesses)> {
        self.records.get(random.below(self.records.len() as u64) as usize).copied()
    }
}
