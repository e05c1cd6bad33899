//! Writes that were prepared and not yet applied.

use std::cell::{Cell, OnceCell};
use std::collections::VecDeque;

use bytes::Bytes;
use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use crate::collection::CollectionRef;
use crate::entry::{Entry, ValueRef};
use crate::mutation::{Mutation, Operation};
use crate::view::overlay::Overlay;

/// Writes that were prepared and not yet applied, by the log position that carries them.
///
/// Remembering a mutation costs what the mutation weighs, whatever it is about; its keys and values are kept as slices
/// of it, not copied. A plain `SET` does not ask what was there before, so mutations are taken apart by key only once somebody asks for one.
#[derive(Debug, Default)]
pub struct Pending {
    /// Mutations with their positions, for as long as there is no `by_key`.
    unread: VecDeque<(u64, Mutation)>,
    by_key: OnceCell<ByKey>,
    /// A key was asked for since nothing was under way: that is likely to happen again.
    was_asked: Cell<bool>,
    /// The position of the last mutation.
    last: Option<u64>,
    /// The bytes of values that are taken away, by position, as far as somebody said so; and all of them.
    taken_away: VecDeque<(u64, u64)>,
    bytes_taken_away: u64,
}

/// What the pending mutations come to for each key.
#[derive(Debug, Default)]
struct ByKey {
    overlays: HashTable<Written>,
    /// The positions of writes with the hashes of their keys, in order: what [`ByKey::applied`] goes through.
    written: VecDeque<(u64, u64)>,
    /// Where the last pending flush stands. Overlays from before it are gone.
    flushed: Option<u64>,
}

/// What was written to a key.
#[derive(Debug)]
struct Written {
    /// Of the key. Without a seed: the pure crates draw no randomness.
    hash: u64,
    key: Bytes,
    overlay: Overlay,
}

/// What a layer says about a key.
pub(super) enum Layer<'a> {
    /// Nothing: look below.
    Untouched,
    /// It was flushed away.
    Flushed,
    /// It was written.
    Touched(&'a Overlay),
}

impl Pending {
    /// Remembers `mutation`, which stands in the log at `position` (rising from call to call).
    pub fn record(&mut self, position: u64, mutation: &Mutation) {
        self.last = Some(position);
        match self.by_key.get_mut() {
            Some(by_key) => by_key.record(position, mutation),
            None => self.unread.push_back((position, mutation.clone())),
        }
    }

    /// The mutation at `position` takes away so many bytes of values ([`Table::bytes_taken_away`](crate::Table::bytes_taken_away)).
    pub fn note_taken_away(&mut self, position: u64, bytes: u64) {
        self.taken_away.push_back((position, bytes));
        self.bytes_taken_away += bytes;
    }

    /// How many that are, of all under way.
    pub fn bytes_taken_away(&self) -> u64 {
        self.bytes_taken_away
    }

    /// Everything up to `position` has been applied to the table.
    pub fn applied(&mut self, position: u64) {
        if self.last.is_none_or(|last| last <= position) {
            self.clear();
            return;
        }
        while let Some((_, bytes)) = self.taken_away.pop_front_if(|(at, _)| *at <= position) {
            self.bytes_taken_away -= bytes;
        }
        while self.unread.pop_front_if(|(at, _)| *at <= position).is_some() {}
        if let Some(by_key) = self.by_key.get_mut() {
            by_key.applied(position);
        }
    }

    /// Nothing is under way any more (the leader stepped down).
    pub fn clear(&mut self) {
        if self.last.take().is_some() {
            self.unread.clear();
            match self.by_key.get_mut() {
                Some(by_key) if self.was_asked.take() => by_key.clear(),
                _ => drop(self.by_key.take()),
            }
        }
        self.taken_away.clear();
        self.bytes_taken_away = 0;
    }

    /// The log position of the last pending write that touches `key` (a pending flush touches every key).
    pub fn position_of(&self, key: &[u8]) -> Option<u64> {
        let by_key = self.by_key()?;
        // An overlay that outlived a flush was written after it.
        by_key.find(key).map(|overlay| overlay.last).or(by_key.flushed)
    }

    /// Does it say what a key holds, and not only when that ends?
    pub fn puts_value(&self, key: &[u8]) -> bool {
        self.by_key().is_some_and(|by_key| {
            by_key.flushed.is_some() || by_key.find(key).is_some_and(Overlay::puts_value)
        })
    }

    /// The log position of the last pending write to any key.
    pub fn last_position(&self) -> Option<u64> {
        self.last
    }

    /// Is nothing under way?
    pub fn is_empty(&self) -> bool {
        self.last.is_none()
    }

    pub(super) fn layer(&self, key: &[u8]) -> Layer<'_> {
        let Some(by_key) = self.by_key() else { return Layer::Untouched };
        match by_key.find(key) {
            Some(overlay) => Layer::Touched(overlay),
            None if by_key.flushed.is_some() => Layer::Flushed,
            None => Layer::Untouched,
        }
    }

    /// None while nothing is under way.
    fn by_key(&self) -> Option<&ByKey> {
        self.was_asked.set(true);
        self.last?;
        Some(self.by_key.get_or_init(|| {
            let mut by_key = ByKey::default();
            self.unread.iter().for_each(|(position, mutation)| by_key.record(*position, mutation));
            by_key
        }))
    }
}

impl ByKey {
    fn record(&mut self, position: u64, mutation: &Mutation) {
        // A mutation that is not well formed is refused by `Table::apply`; what could be read of it does not matter.
        for operation in mutation.operations().map_while(Result::ok) {
            self.record_operation(position, &mutation.0, &operation);
        }
    }

    fn applied(&mut self, position: u64) {
        if self.flushed.is_some_and(|at| at <= position) {
            self.flushed = None;
        }
        while let Some((_, hash)) = self.written.pop_front_if(|(at, _)| *at <= position) {
            // Should two keys have the same hash, what is true of one is of the other: all up to here is applied.
            while let Ok(found) = self
                .overlays
                .find_entry(hash, |written| written.hash == hash && written.overlay.last <= position)
            {
                found.remove();
            }
            self.overlays
                .iter_hash_mut(hash)
                .filter(|written| written.hash == hash)
                .for_each(|written| written.overlay.forget(position));
        }
    }

    fn clear(&mut self) {
        self.overlays.clear();
        self.written.clear();
        self.flushed = None;
    }

    fn find(&self, key: &[u8]) -> Option<&Overlay> {
        let found = self.overlays.find(xxh3_64(key), |written| written.key == key);
        found.map(|written| &written.overlay)
    }

    fn record_operation(&mut self, position: u64, whole: &Bytes, operation: &Operation<'_>) {
        match *operation {
            Operation::Set { key, value, expire_at_ms } => {
                self.overlay(position, whole, key).set(position, whole.slice_ref(value), expire_at_ms);
            }
            Operation::SetRange { key, offset, bytes } => {
                self.overlay(position, whole, key).set_range(position, offset, whole.slice_ref(bytes));
            }
            Operation::SetElement { key, kind, name, value, is_new } => {
                let (name, value) = (whole.slice_ref(name), whole.slice_ref(value));
                self.overlay(position, whole, key).set_element(position, kind, name, value, is_new);
            }
            Operation::Increase { key, kind: Some(kind), name, value, is_new, .. } => {
                let (name, value) = (whole.slice_ref(name), whole.slice_ref(value));
                self.overlay(position, whole, key).set_element(position, kind, name, value, is_new);
            }
            Operation::Increase { key, kind: None, value, expire_at_ms, .. } => {
                self.overlay(position, whole, key).set(position, whole.slice_ref(value), expire_at_ms);
            }
            Operation::RemoveElement { key, kind, name, at_end, score } => {
                let name = whole.slice_ref(name);
                self.overlay(position, whole, key).remove_element(position, kind, name, at_end, score);
            }
            Operation::SetCollection { key, kind, content, expire_at_ms } => {
                let value = ValueRef::Collection(CollectionRef::packed(kind, content));
                let (entry, content) = (Entry { key, value, expire_at_ms }, whole.slice_ref(content));
                self.overlay(position, whole, key).set_collection(position, &entry, kind, content);
            }
            Operation::Delete { key } => self.overlay(position, whole, key).delete(position),
            Operation::Expire { key, expire_at_ms } => {
                self.overlay(position, whole, key).expire(position, expire_at_ms);
            }
            Operation::Flush => {
                self.clear();
                self.flushed = Some(position);
            }
        }
    }

    fn overlay(&mut self, position: u64, whole: &Bytes, key: &[u8]) -> &mut Overlay {
        let hash = xxh3_64(key);
        self.written.push_back((position, hash));
        let entry = self.overlays.entry(hash, |written| written.key == key, |written| written.hash);
        let written = entry.or_insert_with(|| {
            let overlay = match self.flushed {
                Some(at) => Overlay::over_nothing(at),
                None => Overlay::over_below(),
            };
            Written { hash, key: whole.slice_ref(key), overlay }
        });
        &mut written.into_mut().overlay
    }
}
