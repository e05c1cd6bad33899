//! Writes that were prepared and not yet applied.
//!
//! Later writes are prepared against them, but no client sees them before they commit.

use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use crate::collection::{CollectionRef, Kind};
use crate::database::{ALL, number_of};
use crate::entry::{Entry, ValueRef};
use crate::mutation::{FieldChange, Mutation, Operation};
use crate::view::Found;
use crate::view::deleted_keys::DeletedKeys;
use crate::view::overlay::Overlay;
use crate::view::written_keys::WrittenKeys;

/// The room that an index keeps after a burst. A key takes over 200 bytes, and `maxmemory` counts them.
const MAX_SPARE_KEYS: usize = 1024;

/// Recording a mutation costs only its size, whatever it modifies: keys and values are slices of it. A plain
/// `SET` does not read the previous value, so the index by key is built only on the first lookup.
#[derive(Debug, Default)]
pub struct Pending {
    /// Used until `by_key` is built.
    unindexed: VecDeque<(u64, Mutation)>,
    by_key: OnceCell<ByKey>,
    /// Whether a key was looked up since the queue was last empty. If so, more lookups are likely.
    was_queried: Cell<bool>,
    last_position: Option<u64>,
    /// Reported sizes of displaced values by log position, followed by their total.
    displaced: VecDeque<(u64, u64)>,
    displaced_bytes: u64,
    /// The layer below, if this one holds only the writes of a transaction's running script.
    pub(crate) earlier: Option<Box<Pending>>,
}

#[derive(Debug, Default)]
struct ByKey {
    overlays: HashTable<KeyOverlay>,
    /// A key's overlay, if it has one, is newer and includes its delete.
    deleted: DeletedKeys,
    /// Position and key hash of each write to an overlay, in order.
    written: VecDeque<(u64, u64)>,
    /// First position and key hash of each renamed overlay, which includes writes that `written` lists under
    /// another hash.
    renamed: BTreeSet<(u64, u64)>,
    /// Position of the last pending flush. Earlier overlays have been discarded, unless it spares them.
    flushed: Option<u64>,
    /// The same for each database that was flushed since.
    flushed_databases: BTreeMap<u16, u64>,
    listing: OnceCell<Box<RefCell<WrittenKeys>>>,
}

#[derive(Debug)]
struct KeyOverlay {
    /// Unseeded, because the pure crates use no randomness.
    hash: u64,
    key: Bytes,
    overlay: Overlay,
}

pub(super) enum Layer<'a> {
    Untouched,
    Absent,
    Touched(&'a Overlay),
}

impl Pending {
    /// `position` must increase from call to call.
    pub fn record(&mut self, position: u64, mutation: &Mutation) {
        self.last_position = Some(position);
        match self.by_key.get_mut() {
            Some(by_key) => by_key.record(position, mutation),
            None => self.unindexed.push_back((position, mutation.clone())),
        }
    }

    pub fn record_displaced(&mut self, position: u64, bytes: u64) {
        self.displaced.push_back((position, bytes));
        self.displaced_bytes += bytes;
    }

    pub fn displaced_bytes(&self) -> u64 {
        self.displaced_bytes
    }

    /// Discards writes up to `position`, which have been applied to the table.
    #[inline]
    pub fn applied(&mut self, position: u64) {
        if self.last_position.is_none_or(|last_position| last_position <= position) {
            self.clear();
            return;
        }
        while let Some((_, bytes)) = self.displaced.pop_front_if(|(at, _)| *at <= position) {
            self.displaced_bytes -= bytes;
        }
        while self.unindexed.pop_front_if(|(at, _)| *at <= position).is_some() {}
        if let Some(by_key) = self.by_key.get_mut() {
            by_key.applied(position);
        }
    }

    pub fn clear(&mut self) {
        if self.last_position.take().is_some() {
            self.unindexed.clear();
            match self.by_key.get_mut() {
                Some(by_key) if self.was_queried.take() && by_key.overlays.capacity() <= MAX_SPARE_KEYS => {
                    by_key.clear()
                }
                _ => drop(self.by_key.take()),
            }
        }
        self.displaced.clear();
        self.displaced_bytes = 0;
    }

    /// The log position of the last pending write that touches `key` (a pending flush touches every key).
    pub fn position_of(&self, key: &[u8]) -> Option<u64> {
        let by_key = self.by_key()?;
        // An overlay that outlived a flush was spared by it or written after it.
        let hash = xxh3_64(key);
        by_key.find(hash, key).map(|overlay| overlay.last_position).or_else(|| by_key.removed_at(hash, key))
    }

    /// Whether pending writes change the value of `key`, and not only its expiry.
    pub fn changes_value(&self, key: &[u8]) -> bool {
        self.by_key().is_some_and(|by_key| {
            let hash = xxh3_64(key);
            by_key.removed_at(hash, key).is_some()
                || by_key.find(hash, key).is_some_and(Overlay::changes_value)
        })
    }

    /// The keys with pending writes other than deletes and flushes, in no particular order.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.by_key().into_iter().flat_map(|by_key| &by_key.overlays).map(|written| &written.key[..])
    }

    /// Whether a pending flush hides the lower layers' keys of this database.
    pub(crate) fn flushes(&self, database: u16) -> bool {
        self.by_key().is_some_and(|by_key| {
            by_key.flushed.is_some() || by_key.flushed_databases.contains_key(&database)
        })
    }

    /// `values` gives a key's value below and above this layer. `None` if no writes are pending.
    pub(super) fn written_keys<'v>(
        &self,
        values: impl Fn(&[u8]) -> [Option<Found<'v>>; 2],
    ) -> Option<Ref<'_, WrittenKeys>> {
        let by_key = self.by_key()?;
        let keys = || {
            by_key.overlays.iter().map(|written| written.key.clone()).chain(by_key.deleted.keys()).collect()
        };
        let is_written = |hash, key: &[u8]| {
            by_key.find(hash, key).is_some() || by_key.deleted.position_of(hash, key).is_some()
        };
        let listing = by_key.listing.get_or_init(|| Box::new(WrittenKeys::new(keys()).into()));
        // An index that is in use is up to date.
        if let Ok(mut listing) = listing.try_borrow_mut() {
            listing.update(|key| if is_written(xxh3_64(key), key) { values(key) } else { [None, None] });
        }
        Some(listing.borrow())
    }

    pub fn is_empty(&self) -> bool {
        self.last_position.is_none()
    }

    pub(super) fn layer(&self, key: &[u8]) -> Layer<'_> {
        let Some(by_key) = self.by_key() else { return Layer::Untouched };
        let hash = xxh3_64(key);
        match by_key.find(hash, key) {
            Some(overlay) => Layer::Touched(overlay),
            None if by_key.removed_at(hash, key).is_some() => Layer::Absent,
            None => Layer::Untouched,
        }
    }

    /// `None` if no writes are pending.
    fn by_key(&self) -> Option<&ByKey> {
        self.was_queried.set(true);
        self.last_position?;
        Some(self.by_key.get_or_init(|| {
            let mut by_key = ByKey::default();
            self.unindexed.iter().for_each(|(position, mutation)| by_key.record(*position, mutation));
            by_key
        }))
    }
}

impl ByKey {
    fn record(&mut self, position: u64, mutation: &Mutation) {
        // `Table::apply` rejects a malformed mutation, so its readable prefix does not matter.
        for operation in mutation.operations().map_while(Result::ok) {
            if let Operation::Delete { key } = operation
                && let hash = xxh3_64(key)
                && self.find(hash, key).is_none()
                && u32::try_from(mutation.0.len()).is_ok()
            {
                self.deleted.insert(position, mutation, (hash, key));
                self.outdate_listing(&mutation.0, key);
            } else {
                self.record_operation(position, &mutation.0, &operation);
            }
        }
    }

    fn applied(&mut self, position: u64) {
        if self.flushed.take_if(|at| *at <= position).is_some() {
            self.listing.take();
        }
        if !self.flushed_databases.is_empty() && self.flushed_databases.values().any(|at| *at <= position) {
            self.flushed_databases.retain(|_, at| *at > position);
            self.listing.take();
        }
        while let Some(&(_, hash)) = self.renamed.first().filter(|(at, _)| *at <= position) {
            self.renamed.pop_first();
            for KeyOverlay { overlay, .. } in self.overlays.iter_hash_mut(hash).filter(|one| one.hash == hash)
            {
                overlay.forget(position);
                self.renamed.extend(overlay.key_below().and(overlay.first_position()).map(|at| (at, hash)));
            }
        }
        self.deleted.applied(position, self.listing.get_mut().map(|listing| &mut listing.get_mut().stale));
        while let Some((_, hash)) = self.written.pop_front_if(|(at, _)| *at <= position) {
            if let Some(listing) = self.listing.get_mut() {
                listing
                    .get_mut()
                    .stale
                    .extend(self.overlays.iter_hash(hash).map(|written| written.key.clone()));
            }
            // Hash collisions are harmless: all writes up to `position` are applied, whatever their key.
            while let Ok(found) = self
                .overlays
                .find_entry(hash, |written| written.hash == hash && written.overlay.last_position <= position)
            {
                found.remove();
            }
            self.overlays
                .iter_hash_mut(hash)
                .filter(|written| written.hash == hash)
                .for_each(|written| written.overlay.forget(position));
        }
        let needed = (2 * self.overlays.len()).max(MAX_SPARE_KEYS / 2);
        if self.overlays.capacity() > 4 * needed {
            self.overlays.shrink_to(needed, |written| written.hash);
            self.written.shrink_to(needed);
        }
    }

    fn clear(&mut self) {
        self.overlays.clear();
        self.deleted.clear();
        self.written.clear();
        if !self.renamed.is_empty() {
            self.renamed.clear();
        }
        self.listing.take();
        self.flushed = None;
        if !self.flushed_databases.is_empty() {
            self.flushed_databases.clear();
        }
    }

    /// The position of the last pending flush that covers `key`, or of its delete outside an overlay.
    #[inline]
    fn removed_at(&self, hash: u64, key: &[u8]) -> Option<u64> {
        let flushed = match self.flushed_databases.is_empty() {
            true => self.flushed,
            false => self.flushed_databases.get(&number_of(key)).copied().or(self.flushed),
        };
        flushed.max(self.deleted.position_of(hash, key))
    }

    fn find(&self, hash: u64, key: &[u8]) -> Option<&Overlay> {
        let found = self.overlays.find(hash, |written| written.key == key);
        found.map(|written| &written.overlay)
    }

    fn record_operation(&mut self, position: u64, encoded: &Bytes, operation: &Operation<'_>) {
        match *operation {
            Operation::Set { key, value, expire_at_ms } => {
                self.overlay(position, encoded, key).set(position, encoded.slice_ref(value), expire_at_ms);
            }
            Operation::SetRange { key, offset, bytes } => {
                self.overlay(position, encoded, key).set_range(position, offset, encoded.slice_ref(bytes));
            }
            Operation::SetElement { key, kind, name, value, is_new } => {
                let (name, value) = (encoded.slice_ref(name), (encoded.slice_ref(value), None));
                self.overlay(position, encoded, key).set_element(position, kind, name, value, is_new);
            }
            Operation::SetField { key, name, value, expire_at_ms, change } => {
                let (name, value) = (encoded.slice_ref(name), (encoded.slice_ref(value), expire_at_ms));
                let is_new = change == FieldChange::New;
                self.overlay(position, encoded, key).set_element(position, Kind::Hash, name, value, is_new);
            }
            Operation::Increase { key, kind: Some(kind), name, value, is_new, expire_at_ms, .. } => {
                let (name, value) = (encoded.slice_ref(name), (encoded.slice_ref(value), expire_at_ms));
                self.overlay(position, encoded, key).set_element(position, kind, name, value, is_new);
            }
            Operation::Increase { key, kind: None, value, expire_at_ms, .. } => {
                self.overlay(position, encoded, key).set(position, encoded.slice_ref(value), expire_at_ms);
            }
            Operation::RemoveElement { key, kind, name, at_end, score } => {
                let name = encoded.slice_ref(name);
                self.overlay(position, encoded, key).remove_element(position, kind, name, at_end, score);
            }
            Operation::SetCollection { key, kind, content, expire_at_ms } => {
                let value = ValueRef::Collection(CollectionRef::packed(kind, content));
                let (entry, content) = (Entry { key, value, expire_at_ms }, encoded.slice_ref(content));
                self.overlay(position, encoded, key).set_collection(position, &entry, kind, content);
            }
            Operation::RemoveSelected { key, selector } => {
                self.overlay(position, encoded, key).remove_selected(position, encoded.slice_ref(selector));
            }
            Operation::Delete { key } => self.overlay(position, encoded, key).delete(position),
            Operation::Expire { key, expire_at_ms } => {
                self.overlay(position, encoded, key).expire(position, expire_at_ms);
            }
            Operation::Rename { key, from } => {
                let source = self.overlay(position, encoded, from);
                let mut moved = std::mem::replace(source, Overlay::transparent());
                source.delete(position);
                moved.rename(position, encoded.slice_ref(from));
                self.renamed.extend(moved.first_position().map(|at| (at, xxh3_64(key))));
                *self.overlay(position, encoded, key) = moved;
            }
            Operation::Flush => {
                self.clear();
                self.flushed = Some(position);
            }
            Operation::FlushDatabase { database } => self.flush(position, database, operation),
            Operation::FlushExcept { database, spared } => {
                // An overlay lets the lower layers show through until the flush is applied.
                spared.keys().for_each(|key| self.overlay(position, encoded, key).last_position = position);
                self.flush(position, database, operation);
            }
        }
    }

    fn flush(&mut self, position: u64, database: u16, operation: &Operation<'_>) {
        self.overlays.retain(|written| !operation.flushes(&written.key));
        self.listing.take();
        if database == ALL {
            self.flushed = Some(position);
            self.flushed_databases.clear();
        } else {
            self.flushed_databases.insert(database, position);
        }
    }

    #[inline]
    fn outdate_listing(&mut self, encoded: &Bytes, key: &[u8]) {
        if let Some(listing) = self.listing.get_mut().map(|listing| listing.get_mut()) {
            listing.stale.push(encoded.slice_ref(key));
            // A new index would now be cheaper, if one is ever needed again.
            if listing.stale.len() > self.overlays.len() + self.deleted.len() {
                self.listing.take();
            }
        }
    }

    fn overlay(&mut self, position: u64, encoded: &Bytes, key: &[u8]) -> &mut Overlay {
        let hash = xxh3_64(key);
        let removed = self.removed_at(hash, key);
        if self.written.back() != Some(&(position, hash)) {
            self.written.push_back((position, hash));
        }
        self.outdate_listing(encoded, key);
        let entry = self.overlays.entry(hash, |written| written.key == key, |written| written.hash);
        let written = entry.or_insert_with(|| {
            let overlay = match removed {
                Some(at) => Overlay::absent(at),
                None => Overlay::transparent(),
            };
            KeyOverlay { hash, key: encoded.slice_ref(key), overlay }
        });
        &mut written.into_mut().overlay
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutation::MutationBuilder;

    fn of_keys(count: u32, operation: fn(&[u8]) -> Operation<'_>) -> Mutation {
        let mut mutation = MutationBuilder::new();
        (0..count).for_each(|number| mutation.push(&operation(&number.to_le_bytes())));
        mutation.finish().expect("it is not empty")
    }

    fn index_bytes(pending: &Pending) -> usize {
        pending.by_key().map_or(0, |by_key| {
            by_key.overlays.allocation_size() + 16 * by_key.written.capacity() + by_key.deleted.index_bytes()
        })
    }

    #[test]
    fn index_returns_its_memory_after_a_burst() {
        let operations: [fn(&[u8]) -> Operation<'_>; 2] =
            [|key| Operation::Delete { key }, |key| Operation::Set { key, value: b"", expire_at_ms: None }];
        for (operation, applied, left) in operations.into_iter().flat_map(|it| [(it, 1, 3), (it, 2, 0)]) {
            let mut pending = Pending::default();
            pending.record(1, &of_keys(50_000, operation));
            pending.record(2, &of_keys(3, operation));
            let count =
                |pending: &Pending| pending.by_key().map_or(0, |it| it.overlays.len() + it.deleted.len());
            assert_eq!(count(&pending), 50_000);
            pending.applied(applied);
            assert_eq!(count(&pending), left);
            if let Some(ByKey { overlays, written, deleted, .. }) = pending.by_key.get() {
                assert!(overlays.capacity().max(written.capacity()) <= MAX_SPARE_KEYS, "{applied}");
                assert!(deleted.index_bytes() <= 16 * MAX_SPARE_KEYS, "{applied}");
            }
        }
    }

    #[test]
    fn a_key_that_is_deleted_twice_stays_pending_until_the_second_delete() {
        let mut pending = Pending::default();
        for (position, count) in [(1, 2), (2, 1), (3, 1)] {
            pending.record(position, &of_keys(count, |key| Operation::Delete { key }));
        }
        let positions =
            |pending: &Pending| [0u32, 1].map(|number| pending.position_of(&number.to_le_bytes()));
        assert_eq!(positions(&pending), [Some(3), Some(1)]);
        pending.applied(2);
        assert_eq!(positions(&pending), [Some(3), None]);
    }

    #[test]
    fn a_pending_delete_takes_less_memory_than_its_key() {
        for count in [1000, 28_673, 57_344] {
            let mut pending = Pending::default();
            pending.record(1, &of_keys(count, |key| Operation::Delete { key }));
            assert!(index_bytes(&pending) <= 30 * count as usize, "{count}");
            let positions = [0, count - 1, count].map(|number| pending.position_of(&number.to_le_bytes()));
            assert_eq!(positions, [Some(1), Some(1), None]);
        }
    }
}
