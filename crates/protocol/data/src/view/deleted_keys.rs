//! The pending deletes of keys that had no other pending write.
//!
//! An overlay takes several times the memory that deleting a small key frees, so evicting many of them would
//! fill the node. Here a key takes 12 bytes, which point into its mutation.

use std::collections::VecDeque;

use bytes::Bytes;
use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use crate::mutation::{Mutation, Operation};

/// The room that the index keeps after a burst.
const MAX_SPARE_KEYS: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct DeletedKeys {
    mutations: Mutations,
    index: HashTable<KeyRef>,
}

#[derive(Clone, Copy, Debug)]
struct KeyRef {
    mutation: u32,
    start: u32,
    length: u32,
}

#[derive(Debug, Default)]
struct Mutations {
    /// With their log positions, in order.
    queue: VecDeque<(u64, Mutation)>,
    /// The number of the first. Numbers wrap around.
    first: u32,
}

impl Mutations {
    fn get(&self, found: &KeyRef) -> &(u64, Mutation) {
        &self.queue[found.mutation.wrapping_sub(self.first) as usize]
    }

    fn key(&self, found: &KeyRef) -> &[u8] {
        &self.get(found).1.0[found.start as usize..][..found.length as usize]
    }
}

impl DeletedKeys {
    #[inline]
    pub fn len(&self) -> usize {
        self.index.len()
    }

    /// `key` is a slice of `mutation`, which is shorter than 4 GiB.
    pub fn insert(&mut self, position: u64, mutation: &Mutation, (hash, key): (u64, &[u8])) {
        let DeletedKeys { mutations, index } = self;
        let bytes = mutation.0.as_ptr_range();
        if mutations.queue.back().is_none_or(|(at, last)| *at != position || last.0.as_ptr_range() != bytes) {
            mutations.queue.push_back((position, mutation.clone()));
        }
        let found = KeyRef {
            mutation: mutations.first.wrapping_add(mutations.queue.len() as u32 - 1),
            start: (key.as_ptr().addr() - bytes.start.addr()) as u32,
            length: key.len() as u32,
        };
        index.entry(hash, |it| mutations.key(it) == key, |it| xxh3_64(mutations.key(it))).insert(found);
    }

    /// The position of the key's last delete.
    #[inline]
    pub fn position_of(&self, hash: u64, key: &[u8]) -> Option<u64> {
        if self.index.is_empty() {
            return None;
        }
        let found = self.index.find(hash, |found| self.mutations.key(found) == key)?;
        Some(self.mutations.get(found).0)
    }

    pub fn keys(&self) -> impl Iterator<Item = Bytes> {
        self.index.iter().map(|found| self.mutations.get(found).1.0.slice_ref(self.mutations.key(found)))
    }

    /// Discards the deletes up to `position`, and adds their keys to `discarded`.
    #[inline]
    pub fn applied(&mut self, position: u64, mut discarded: Option<&mut Vec<Bytes>>) {
        while self.mutations.queue.front().is_some_and(|(at, _)| *at <= position) {
            self.discard_first(discarded.as_deref_mut());
        }
    }

    fn discard_first(&mut self, mut discarded: Option<&mut Vec<Bytes>>) {
        let DeletedKeys { mutations, index } = self;
        let (number, mutation) = (mutations.first, &mutations.queue[0].1);
        for operation in mutation.operations().map_while(Result::ok) {
            if let Operation::Delete { key } = operation
                && let Ok(found) =
                    index.find_entry(xxh3_64(key), |it| it.mutation == number && mutations.key(it) == key)
            {
                found.remove();
                discarded.iter_mut().for_each(|keys| keys.push(mutation.0.slice_ref(key)));
            }
        }
        mutations.queue.pop_front();
        mutations.first = number.wrapping_add(1);
        if index.capacity() > MAX_SPARE_KEYS.max(8 * index.len()) {
            index.shrink_to(2 * index.len(), |found| xxh3_64(mutations.key(found)));
            mutations.queue.shrink_to(2 * mutations.queue.len());
        }
    }

    #[inline]
    pub fn clear(&mut self) {
        if self.index.capacity() > MAX_SPARE_KEYS {
            *self = DeletedKeys::default();
        } else if !self.mutations.queue.is_empty() {
            self.mutations.queue.clear();
            self.index.clear();
        }
    }

    #[cfg(test)]
    pub fn index_bytes(&self) -> usize {
        self.index.allocation_size()
    }
}
