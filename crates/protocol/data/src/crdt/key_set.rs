//! A set of keys that can be counted by database.

use std::collections::{BTreeMap, BTreeSet};

use crate::database;

#[derive(Debug, Default)]
pub(super) struct KeySet(BTreeMap<u16, BTreeSet<Box<[u8]>>>);

impl KeySet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn count(&self) -> usize {
        self.0.values().map(BTreeSet::len).sum()
    }

    pub fn count_in(&self, database: u16) -> usize {
        self.0.get(&database).map_or(0, BTreeSet::len)
    }

    #[inline]
    pub fn contains(&self, key: &[u8]) -> bool {
        !self.is_empty() && self.0.get(&database::number_of(key)).is_some_and(|keys| keys.contains(key))
    }

    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.0.values().flatten().map(|key| &key[..])
    }

    pub fn set(&mut self, key: &[u8], is_member: bool) {
        let number = database::number_of(key);
        if is_member {
            self.0.entry(number).or_default().insert(key.into());
        } else if self.0.get_mut(&number).is_some_and(|keys| keys.remove(key) && keys.is_empty()) {
            self.0.remove(&number);
        }
    }
}
