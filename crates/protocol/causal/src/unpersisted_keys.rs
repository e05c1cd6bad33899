//! Finds the last log entry that changed a key and is not durable yet.

use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};

use consort_data::Position;
use consort_data::crdt::{Change, DeltaChunk};
use consort_data::table::position_of;

/// For a mutation with this many changes, one sorted list is much cheaper than an insertion per key.
const MIN_LISTED_CHANGES: usize = 64;
/// A lookup searches every list.
const MAX_LISTS: usize = 8;
/// Listing the keys of a larger delta would take longer than a sync.
const MAX_DELTA_CHANGES: usize = 1 << 14;

/// Keys that share a position wait for each other.
#[derive(Debug, Default)]
pub(super) struct UnpersistedKeys {
    last_entry: BTreeMap<Position, u64>,
    /// The insertions into `last_entry`, in log order.
    insertions: VecDeque<(u64, Position)>,
    /// The sorted positions of large mutations, in log order.
    lists: VecDeque<(u64, Vec<Position>)>,
    /// This entry may have changed any key; 0 if there is none.
    all_keys: u64,
}

impl UnpersistedKeys {
    pub fn insert(&mut self, index: u64, changes: &[Change]) {
        let positions =
            changes.chunk_by(|one, next| one.key() == next.key()).map(|run| position_of(run[0].key()));
        self.insert_positions(index, changes.len(), positions);
    }

    pub fn insert_delta(&mut self, index: u64, pieces: &[DeltaChunk]) {
        consort_types::reached!("merged.delta_awaits_disk");
        let changes: usize = pieces.iter().map(DeltaChunk::len).sum();
        if changes > MAX_DELTA_CHANGES {
            return self.insert_all(index);
        }
        let entries = pieces.iter().flat_map(DeltaChunk::borrowed_entries);
        self.insert_positions(index, changes, entries.map(|entry| position_of(entry.change().key())));
    }

    fn insert_positions(&mut self, index: u64, changes: usize, positions: impl Iterator<Item = Position>) {
        if changes >= MIN_LISTED_CHANGES && self.lists.len() < MAX_LISTS {
            let mut list: Vec<Position> = positions.collect();
            list.sort_unstable();
            return self.lists.push_back((index, list));
        }
        for position in positions {
            self.last_entry.insert(position, index);
            self.insertions.push_back((index, position));
        }
    }

    fn insert_all(&mut self, index: u64) {
        self.all_keys = index;
    }

    /// 0 if all changes of the key are durable.
    pub fn last_entry(&self, key: &[u8]) -> u64 {
        if self.last_entry.is_empty() && self.lists.is_empty() {
            return self.all_keys;
        }
        let position = position_of(key);
        let listed = self.lists.iter().rfind(|(_, list)| list.binary_search(&position).is_ok());
        let inserted = self.last_entry.get(&position).copied().unwrap_or(0);
        inserted.max(listed.map_or(0, |(index, _)| *index)).max(self.all_keys)
    }

    pub fn remove_up_to(&mut self, persisted: u64) {
        while let Some((index, position)) = self.insertions.pop_front_if(|(index, _)| *index <= persisted) {
            if let Entry::Occupied(last) = self.last_entry.entry(position)
                && *last.get() == index
            {
                last.remove();
            }
        }
        self.lists.retain(|(index, _)| *index > persisted);
        if self.all_keys <= persisted {
            self.all_keys = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn finds_the_last_entry_among_small_and_large_mutations() {
        let key = |number: u64| Bytes::from(number.to_string());
        let keys_of = |index: u64| index * 7 % 50..index * 7 % 50 + [1, 100, 3, 64, 90][index as usize % 5];
        let mut unpersisted = UnpersistedKeys::default();
        for index in 1..100u64 {
            let changes =
                keys_of(index).map(|number| Change::Clear { key: key(number), observed: Vec::new() });
            unpersisted.insert(index, &changes.collect::<Vec<_>>());
            if index == 40 {
                unpersisted.insert_all(index);
            }
            // More large mutations are pending than there are lists.
            let persisted = index.saturating_sub(20);
            unpersisted.remove_up_to(persisted);
            for number in 0..160 {
                let last = (persisted + 1..=index).rfind(|at| *at == 40 || keys_of(*at).contains(&number));
                assert_eq!(
                    unpersisted.last_entry(&key(number)),
                    last.unwrap_or(0),
                    "key {number} at {index}"
                );
            }
        }
    }
}
