//! Changes of one collection by a command, which sees them, as it does not see those that it makes through
//! [`Context`](crate::context::Context): a field that is given twice is new only once.

use bytes::Bytes;
use consort_resp::Value;
use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use crate::collection::{Element, End, Kind, Order};
use crate::context::{Context, Increased, MOST_BYTES};
use crate::errors;
use crate::number::Decimal;
use crate::view::FoundCollection;

/// A collection that is being changed.
pub(super) struct Edit<'a, 'k> {
    key: &'k Bytes,
    kind: Kind,
    found: Option<FoundCollection<'a>>,
    /// In the order in which elements were touched first.
    changes: Vec<Change<'a>>,
    /// The hash of each name and where it stands in `changes`, once there are several.
    places: HashTable<(u64, usize)>,
    len: usize,
}

/// What becomes of an element.
struct Change<'a> {
    name: Bytes,
    before: Option<&'a [u8]>,
    after: Option<Bytes>,
    /// If it goes: it was the first, or the last, of all that were there then.
    at_end: Option<End>,
    /// If it is a number to which this was added.
    added: Option<Decimal>,
}

/// The removal of an element takes so many bytes at least, and those of the key.
const LEAST_TO_NAME: usize = 5;
/// More elements than this are looked up by their hashes.
const FEW: usize = 8;

impl<'a, 'k> Edit<'a, 'k> {
    /// Opens the collection in `key`, which may be absent. An `Err` is `WRONGTYPE`.
    pub fn open(context: &mut Context<'a>, key: &'k Bytes, kind: Kind) -> Result<Self, Value> {
        let found = context.collection(key, kind)?;
        let len = found.as_ref().map_or(0, FoundCollection::len);
        Ok(Edit { key, kind, found, changes: Vec::new(), places: HashTable::new(), len })
    }

    pub fn key(&self) -> &'k Bytes {
        self.key
    }

    /// What was there before.
    pub fn found(&self) -> Option<&FoundCollection<'a>> {
        self.found.as_ref()
    }

    /// The number of elements now.
    pub fn len(&self) -> usize {
        self.len
    }

    /// The value of an element now.
    pub fn get(&self, name: &[u8]) -> Option<&[u8]> {
        match self.place_of(name) {
            Some(place) => self.changes[place].after.as_deref(),
            None => self.before(name),
        }
    }

    /// Sets an element. Says whether there was none of this name.
    pub fn set(&mut self, name: Bytes, value: Bytes) -> bool {
        let place = self.touch(name);
        let change = &mut self.changes[place];
        let is_new = change.after.is_none();
        self.len += usize::from(is_new);
        change.after = Some(value);
        is_new
    }

    /// Adds so much to an element, which has this value then.
    pub fn increase(&mut self, name: Bytes, value: Bytes, amount: Decimal) {
        self.set(name.clone(), value);
        if let Some(place) = self.place_of(&name) {
            self.changes[place].added = Some(amount);
        }
    }

    /// Sets an element whose name is a new one.
    pub fn add(&mut self, name: Bytes, value: Bytes) {
        self.len += 1;
        self.note(Change { name, before: None, after: Some(value), at_end: None, added: None });
    }

    /// Removes an element. Says whether it was there.
    pub fn remove(&mut self, name: Bytes) -> bool {
        let place = self.touch(name);
        let is_there = self.changes[place].after.take().is_some();
        self.len -= usize::from(is_there);
        is_there
    }

    /// Removes an element that was found there and that nothing has touched. `at_end`: of all that are there then it is the first, or the last;
    /// only if so its value matters.
    pub fn remove_found(&mut self, name: &[u8], value: &'a [u8], at_end: Option<End>) {
        self.len -= 1;
        let name = Bytes::copy_from_slice(name);
        self.note(Change { name, before: Some(value), after: None, at_end, added: None });
    }

    /// Makes the changes. A collection that has lost its last element is deleted. An `Err` says that so much cannot be added to a number, or to a collection.
    pub fn finish(self, context: &mut Context<'_>) -> Result<(), Value> {
        let (mut added, mut gone) = (0, 0);
        for Change { name, before, after, .. } in &self.changes {
            added += after.as_ref().map_or(0, |value| name.len() + value.len());
            gone += before.map_or(0, |value| name.len() + value.len());
        }
        let bytes = self.found.as_ref().map_or(0, FoundCollection::bytes) + added;
        if added > gone && bytes - gone > MOST_BYTES {
            return Err(errors::COLLECTION_TOO_LARGE);
        }
        // Where changes merge the key may hold something of another type, which nobody has seen.
        if self.len == 0 && !context.merged().is_some_and(|table| table.holds_several(self.key)) {
            if self.found.is_some() {
                context.delete(self.key);
            }
            return Ok(());
        }
        let (merges, gone) = (context.merges(), self.gone());
        if let Some(found) = &self.found
            && gone > self.len
            && !merges
            && keep(context, self.key, found, gone, self.all(found).into_iter())
        {
            return Ok(());
        }
        // Where changes merge, what is set is set anew: else somebody who removes it at the same time would win over nothing.
        let is_wanted = |before: &Option<&[u8]>, after: &Bytes| merges || *before != Some(&after[..]);
        for Change { name, before, after, added, .. } in &self.changes {
            let Some(value) = after.as_ref().filter(|value| is_wanted(before, value)) else { continue };
            let (kind, is_new) = (self.kind, before.is_none());
            match *added {
                None => context.set_element(self.key, kind, Element { name, value }, is_new),
                Some(amount) => {
                    let what = Increased { kind: Some(kind), name, value, amount, is_new };
                    context.increase(self.key, what, None)?;
                }
            }
        }
        for Change { name, before, after, at_end, .. } in &self.changes {
            if let (Some(value), None) = (before, after) {
                context.remove_element(self.key, self.kind, Element { name, value }, *at_end);
            }
        }
        Ok(())
    }

    /// How many elements go.
    fn gone(&self) -> usize {
        self.changes.iter().filter(|change| change.before.is_some() && change.after.is_none()).count()
    }

    /// All elements that there are then, in an order that the kind can have.
    fn all<'e>(&'e self, found: &'e FoundCollection<'a>) -> Vec<Element<'e>> {
        let untouched = found.elements().filter(|element| self.place_of(element.name).is_none());
        let set = self
            .changes
            .iter()
            .filter_map(|change| Some(Element { name: &change.name, value: change.after.as_deref()? }));
        let mut all: Vec<_> = untouched.chain(set).collect();
        if self.kind.order() == Order::ByName {
            all.sort_unstable_by_key(|element| element.name);
        }
        all
    }

    fn before(&self, name: &[u8]) -> Option<&'a [u8]> {
        self.found.as_ref()?.get(name)
    }

    fn place_of(&self, name: &[u8]) -> Option<usize> {
        match self.places.is_empty() {
            true => self.changes.iter().position(|change| change.name == name),
            false => {
                let hash = xxh3_64(name);
                let is_it =
                    |&(other, place): &(u64, usize)| other == hash && self.changes[place].name == name;
                self.places.find(hash, is_it).map(|&(_, place)| place)
            }
        }
    }

    /// The place of an element that may have been touched before.
    fn touch(&mut self, name: Bytes) -> usize {
        if let Some(place) = self.place_of(&name) {
            return place;
        }
        let before = self.before(&name);
        let after = before.map(Bytes::copy_from_slice);
        self.note(Change { name, before, after, at_end: None, added: None })
    }

    fn note(&mut self, change: Change<'a>) -> usize {
        let place = self.changes.len();
        self.changes.push(change);
        if place >= FEW {
            let first = if self.places.is_empty() { 0 } else { place };
            for place in first..=place {
                let hash = xxh3_64(&self.changes[place].name);
                self.places.insert_unique(hash, (hash, place), |&(hash, _)| hash);
            }
        }
        place
    }
}

/// Of what was found in `key` only these elements stay, of which there are some; so many go. Does nothing and says so if it takes fewer bytes to
/// name those, and where changes merge, which need the names.
pub(super) fn keep<'e>(
    context: &mut Context<'_>,
    key: &Bytes,
    found: &FoundCollection<'_>,
    gone: usize,
    elements: impl Iterator<Item = Element<'e>>,
) -> bool {
    let most_bytes = gone * (key.len() + LEAST_TO_NAME);
    let mut content = Vec::new();
    if context.merges() {
        return false;
    }
    for element in elements {
        element.write(&mut content);
        if content.len() > most_bytes {
            return false;
        }
    }
    context.set_collection(key, found.kind, &content, found.expire_at_ms);
    true
}

/// `key` holds these elements of a collection from now on, which have names of their own; none: the key is gone. Whatever it
/// held before and whenever that would have ended is forgotten. For `SUNIONSTORE` and the like. An `Err` says that they are too much.
pub(super) fn store<'e>(
    context: &mut Context<'_>,
    key: &Bytes,
    kind: Kind,
    elements: impl Iterator<Item = Element<'e>>,
) -> Result<(), Value> {
    let mut content = Vec::new();
    elements.for_each(|element| element.write(&mut content));
    if content.len() > MOST_BYTES {
        return Err(errors::COLLECTION_TOO_LARGE);
    }
    if !content.is_empty() {
        context.set_collection(key, kind, &content, None);
    } else if context.find(key).is_some() {
        context.delete(key);
    }
    Ok(())
}
