//! The pending writes of one layer to one key.

use std::cell::OnceCell;
use std::collections::VecDeque;

use bytes::Bytes;

use crate::collection::{Collection, CollectionRef, End, Kind, Selector};
use crate::entry::Entry;
use crate::view::collection::Changes;
use crate::view::patches::Patches;
use crate::view::{Found, FoundCollection, FoundString};

/// The net effect of the writes to a key, independent of the state below.
#[derive(Debug)]
pub(super) struct Overlay {
    base: Base,
    patches: Patches,
    /// Highest end offset of any patch since the base was set.
    end: u64,
    /// Writes to elements since the base was set.
    changes: Option<Box<Changes>>,
    /// Log position and value of the latest expiry change since the base was set.
    expiry: Option<(u64, Option<u64>)>,
    /// Log position and former key of each rename since the base was set. The lower layers hold the value
    /// under the first of these keys.
    renames: VecDeque<(u64, Bytes)>,
    pub last_position: u64,
}

#[derive(Debug)]
enum Base {
    Below,
    /// The key was deleted at this position.
    Absent(u64),
    /// A string set at this position, with its expiry.
    Value(u64, Bytes, Option<u64>),
    /// A collection set at this position, with its expiry.
    Collection(u64, Elements, Option<u64>),
    /// What a selector left at this position.
    Remainder(u64, Box<Remainder>),
}

#[derive(Debug)]
struct Remainder {
    /// The earlier writes, without their renames.
    before: Overlay,
    selector: Bytes,
    /// The collection and its expiry, computed on first access.
    result: OnceCell<Option<(Collection, Option<u64>)>>,
}

impl Remainder {
    fn resolve<'a>(&'a self, below: impl FnOnce() -> Option<Found<'a>>) -> Option<Found<'a>> {
        let result = self.result.get_or_init(|| self.compute(below()));
        let (collection, expire_at_ms) = result.as_ref()?;
        let elements = collection.as_ref();
        Some(Found::Collection(FoundCollection::new(elements, elements.kind, *expire_at_ms, None)))
    }

    fn compute<'a>(&'a self, below: Option<Found<'a>>) -> Option<(Collection, Option<u64>)> {
        let Found::Collection(found) = self.before.resolve(|| below)? else { return None };
        let mut collection = found.to_collection();
        collection.remove_selected(&Selector::of(&self.selector));
        Some((collection, found.expire_at_ms))
    }
}

#[derive(Debug)]
enum Elements {
    Packed(Kind, Bytes),
    /// A long collection. Its tree is built on first access.
    Long(Kind, Bytes, OnceCell<Box<Collection>>),
}

impl Overlay {
    /// Whether the overlay changes more than the expiry.
    pub fn changes_value(&self) -> bool {
        !matches!(self.base, Base::Below)
            || !self.patches.is_empty()
            || self.changes.is_some()
            || !self.renames.is_empty()
    }

    pub fn transparent() -> Self {
        Overlay {
            base: Base::Below,
            patches: Patches::default(),
            end: 0,
            changes: None,
            expiry: None,
            renames: VecDeque::new(),
            last_position: 0,
        }
    }

    pub fn absent(position: u64) -> Self {
        Overlay { base: Base::Absent(position), ..Overlay::transparent() }
    }

    pub fn set(&mut self, position: u64, value: Bytes, expire_at_ms: Option<u64>) {
        *self = Overlay { base: Base::Value(position, value, expire_at_ms), ..Overlay::transparent() };
        self.last_position = position;
    }

    pub fn set_collection(&mut self, position: u64, entry: &Entry<'_>, kind: Kind, content: Bytes) {
        let elements = match entry.is_out_of_line() {
            true => Elements::Long(kind, content, OnceCell::new()),
            false => Elements::Packed(kind, content),
        };
        let base = Base::Collection(position, elements, entry.expire_at_ms);
        *self = Overlay { base, last_position: position, ..Overlay::transparent() };
    }

    /// The value comes with the expiry of a hash field.
    pub fn set_element(
        &mut self,
        position: u64,
        kind: Kind,
        name: Bytes,
        value: (Bytes, Option<u64>),
        is_new: bool,
    ) {
        self.changes(kind).set(position, name, value, is_new);
        self.last_position = position;
    }

    pub fn remove_element(
        &mut self,
        position: u64,
        kind: Kind,
        name: Bytes,
        at_end: Option<End>,
        score: &[u8],
    ) {
        self.changes(kind).remove(position, name, at_end, score);
        self.last_position = position;
    }

    pub fn remove_selected(&mut self, position: u64, selector: Bytes) {
        let mut before = std::mem::replace(self, Overlay::transparent());
        // Otherwise each removal would keep the results of all earlier ones.
        if let Base::Remainder(_, earlier) = &mut before.base
            && earlier.result.get().is_some()
        {
            earlier.before = Overlay::transparent();
        }
        self.renames = std::mem::take(&mut before.renames);
        self.base =
            Base::Remainder(position, Box::new(Remainder { before, selector, result: OnceCell::new() }));
        self.last_position = position;
    }

    fn changes(&mut self, kind: Kind) -> &mut Changes {
        self.changes.get_or_insert_with(|| Box::new(Changes::new(kind)))
    }

    pub fn set_range(&mut self, position: u64, offset: u64, bytes: Bytes) {
        self.end = self.end.max(offset + bytes.len() as u64);
        self.patches.push(position, offset, bytes);
        self.last_position = position;
    }

    pub fn delete(&mut self, position: u64) {
        *self = Overlay::absent(position);
        self.last_position = position;
    }

    /// Turns the overlay of `from` into that of its new key.
    pub fn rename(&mut self, position: u64, from: Bytes) {
        self.renames.push_back((position, from));
        self.last_position = position;
    }

    /// The key under which the lower layers hold the value, if it is another one.
    pub fn key_below(&self) -> Option<&[u8]> {
        self.renames.front().map(|(_, key)| &key[..])
    }

    pub fn expire(&mut self, position: u64, expire_at_ms: Option<u64>) {
        // An absent key stays absent.
        if !matches!(self.base, Base::Absent(_)) || !self.patches.is_empty() || self.changes.is_some() {
            self.expiry = Some((position, expire_at_ms));
        }
        self.last_position = position;
    }

    /// The position of the earliest write that [`Overlay::forget`] has yet to discard.
    pub fn first_position(&self) -> Option<u64> {
        let base = match &self.base {
            Base::Below => None,
            Base::Absent(at) | Base::Value(at, ..) | Base::Collection(at, ..) => Some(*at),
            Base::Remainder(at, remainder) => remainder.before.first_position().or(Some(*at)),
        };
        let changes = self.changes.as_ref().and_then(|changes| changes.first_position());
        let (expiry, rename) = (self.expiry.map(|(at, _)| at), self.renames.front().map(|(at, _)| *at));
        [base, self.patches.first_position(), changes, expiry, rename].into_iter().flatten().min()
    }

    /// Discards writes up to `position`, which the lower layers now contain.
    pub fn forget(&mut self, position: u64) {
        if let Base::Absent(at) | Base::Value(at, ..) | Base::Collection(at, ..) | Base::Remainder(at, _) =
            self.base
            && at <= position
        {
            self.base = Base::Below;
        }
        if let Base::Remainder(_, remainder) = &mut self.base {
            remainder.before.forget(position);
        }
        while self.renames.pop_front_if(|(at, _)| *at <= position).is_some() {
            // A read between the rename of the value below and this call may have copied another value.
            self.changes.iter_mut().for_each(|changes| changes.drop_copy());
        }
        self.patches.forget(position);
        if let Some(changes) = &mut self.changes {
            changes.forget(position);
            if changes.is_empty() {
                self.changes = None;
            }
        }
        if self.expiry.is_some_and(|(at, _)| at <= position) {
            self.expiry = None;
        }
    }

    #[cfg(test)]
    pub fn patch_count(&self) -> usize {
        self.patches.len()
    }

    pub fn resolve<'a>(&'a self, below: impl FnOnce() -> Option<Found<'a>>) -> Option<Found<'a>> {
        let base = match &self.base {
            Base::Below => below(),
            Base::Absent(_) => None,
            Base::Remainder(_, remainder) => remainder.resolve(below),
            Base::Value(_, bytes, expire_at_ms) => {
                Some(Found::String(FoundString::new(bytes, *expire_at_ms)))
            }
            Base::Collection(_, elements, expire_at_ms) => {
                let elements = match elements {
                    Elements::Packed(kind, content) => CollectionRef::packed(*kind, content),
                    Elements::Long(kind, content, tree) => tree
                        .get_or_init(|| {
                            let content = CollectionRef::packed(*kind, content);
                            Box::new(Collection::without_key(content))
                        })
                        .as_ref()
                        .as_ref(),
                };
                Some(Found::Collection(FoundCollection::new(elements, elements.kind, *expire_at_ms, None)))
            }
        };
        let mut found = match (base, &self.changes) {
            (Some(Found::Collection(found)), Some(changes)) if found.kind != changes.kind => {
                Found::Collection(FoundCollection::empty(changes.kind))
            }
            (Some(found), _) => found,
            (None, Some(changes)) => Found::Collection(FoundCollection::empty(changes.kind)),
            (None, None) if self.patches.is_empty() => return None,
            (None, None) => Found::String(FoundString::new(&[], None)),
        };
        match (&mut found, &self.changes) {
            (Found::String(string), _) => string.push_layer(&self.patches, self.end),
            (Found::Collection(collection), Some(changes)) => collection.push_layer(changes),
            (Found::Collection(_), None) => {}
        }
        if let Some((_, expire_at_ms)) = self.expiry {
            found.set_expiry(expire_at_ms);
        }
        Some(found)
    }
}
