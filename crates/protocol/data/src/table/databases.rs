//! The numbered databases of a table: their sizes, and deleting one.
//!
//! The keys of all databases are interleaved, so finding those of one takes a pass over the table.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::database::{ALL, KeyCounts, number_of};
use crate::table::{HASH_BITS, Table, Weight, first_position, slot_of};

/// Bounds the memory for the keys that a flush has found and not yet removed.
const FLUSH_BATCH_KEYS: usize = 4096;

/// The sizes of the databases other than 0, which has the rest of the table's keys.
#[derive(Debug, Default)]
pub(super) struct DatabaseCounts(BTreeMap<u16, KeyCounts>);

impl DatabaseCounts {
    #[inline]
    pub fn add(&mut self, weight: &Weight) {
        if weight.database != 0 {
            self.change(weight, 1);
        }
    }

    #[inline]
    pub fn subtract(&mut self, weight: &Weight) {
        if weight.database != 0 {
            self.change(weight, -1);
        }
    }

    pub fn subtract_all(&mut self, part: &DatabaseCounts) {
        for (database, part) in &part.0 {
            let counts = self.0.entry(*database).or_default();
            counts.keys -= part.keys;
            counts.expiring -= part.expiring;
        }
    }

    fn change(&mut self, weight: &Weight, by: i64) {
        let counts = self.0.entry(weight.database).or_default();
        counts.keys = counts.keys.wrapping_add_signed(by);
        if weight.expire_at_ms.is_some() {
            counts.expiring = counts.expiring.wrapping_add_signed(by);
        }
    }
}

impl Table {
    /// Includes expired keys.
    pub fn counts_in(&self, database: u16) -> KeyCounts {
        let DatabaseCounts(others) = &self.totals.sums.databases;
        if database != 0 {
            return others.get(&database).copied().unwrap_or_default();
        }
        let all = KeyCounts { keys: self.len() as u64, expiring: self.expiring() as u64 };
        others.values().fold(all, |rest, other| KeyCounts {
            keys: rest.keys - other.keys,
            expiring: rest.expiring.saturating_sub(other.expiring),
        })
    }

    /// The databases that have keys, in order.
    pub fn databases(&self) -> impl Iterator<Item = (u16, KeyCounts)> {
        let others = self.totals.sums.databases.0.iter().map(|(number, counts)| (*number, *counts));
        std::iter::once((0, self.counts_in(0)))
            .chain(others)
            .filter(|(number, counts)| counts.keys > 0 && *number != ALL)
    }

    /// The number of keys without the [internal](crate::database::is_internal) ones.
    pub fn client_keys(&self) -> u64 {
        self.len() as u64 - self.counts_in(ALL).keys
    }

    pub fn count_in_slot(&self, database: u16, slot: u16) -> usize {
        if self.counts_in(database).keys < self.len() as u64 {
            return self.keys_in_slot(database, slot).count();
        }
        let (from, last) = (first_position(slot), first_position(slot) | ((1 << HASH_BITS) - 1));
        let leaves = self.leaves.find(from)..=self.leaves.find(last);
        let count = |number: usize| {
            let leaf = self.leaves.leaf(number);
            let end = last.checked_add(1).map_or(leaf.len(), |next| leaf.lower_bound(next));
            end - leaf.lower_bound(from)
        };
        leaves.map(count).sum()
    }

    pub fn keys_in_slot(&self, database: u16, slot: u16) -> impl Iterator<Item = &[u8]> {
        let entries = self.entries_from(first_position(slot));
        let in_slot = entries.take_while(move |(position, _)| slot_of(*position) == slot);
        in_slot.map(|(_, entry)| entry.key).filter(move |key| number_of(key) == database)
    }

    pub(super) fn flush_database(&mut self, database: u16) {
        let mut from = 0;
        while let left @ 1.. = self.counts_in(database).keys as usize {
            let own = self.entries_from(from).filter(|(_, entry)| number_of(entry.key) == database);
            let batch: Vec<(_, Bytes)> = own
                .take(left.min(FLUSH_BATCH_KEYS))
                .map(|(position, entry)| (position, entry.key_bytes()))
                .collect();
            from = batch.last().expect("the table has the keys that it counts").0;
            for (_, key) in &batch {
                self.change_accounted(key, false, |table| table.remove(key));
            }
        }
    }
}
