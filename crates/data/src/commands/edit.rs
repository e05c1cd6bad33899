//! Buffers one command's changes to a collection. Unlike changes made through
//! [`Context`](crate::context::Context), they are visible to the command itself, so a field given twice
//! counts as new only once.

use bytes::Bytes;
use consort_resp::Value;
use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use crate::collection::{Element, End, Kind, Order};
use crate::context::{Context, Increment, MAX_BYTES};
use crate::errors;
use crate::number::Decimal;
use crate::view::FoundCollection;

pub(super) struct Edit<'a, 'k> {
    key: &'k Bytes,
    kind: Kind,
    found: Option<FoundCollection<'a>>,
    /// Ordered by first access.
    changes: Vec<Change<'a>>,
    /// The hash of each name and its index in `changes`; empty while there are few changes.
    by_name: HashTable<(u64, usize)>,
    len: usize,
}

struct Change<'a> {
    name: Bytes,
    before: Option<&'a [u8]>,
    after: Option<Bytes>,
    /// For a removal: set if the element was first or last at that moment.
    at_end: Option<End>,
    /// For an increment: the amount.
    added: Option<Decimal>,
}

/// The minimum encoded size of an element removal, excluding the key.
const MIN_REMOVAL_BYTES: usize = 5;
const LINEAR_SEARCH_MAX: usize = 8;

impl<'a, 'k> Edit<'a, 'k> {
    pub fn open(context: &mut Context<'a>, key: &'k Bytes, kind: Kind) -> Result<Self, Value> {
        let found = context.collection(key, kind)?;
        let len = found.as_ref().map_or(0, FoundCollection::len);
        Ok(Edit { key, kind, found, changes: Vec::new(), by_name: HashTable::new(), len })
    }

    pub fn key(&self) -> &'k Bytes {
        self.key
    }

    /// The collection before the changes.
    pub fn found(&self) -> Option<&FoundCollection<'a>> {
        self.found.as_ref()
    }

    /// Includes buffered changes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Includes buffered changes.
    pub fn get(&self, name: &[u8]) -> Option<&[u8]> {
        match self.index_of(name) {
            Some(index) => self.changes[index].after.as_deref(),
            None => self.before(name),
        }
    }

    /// Returns true if the element is new.
    pub fn set(&mut self, name: Bytes, value: Bytes) -> bool {
        let index = self.change_index(name);
        let change = &mut self.changes[index];
        let is_new = change.after.is_none();
        self.len += usize::from(is_new);
        change.after = Some(value);
        is_new
    }

    pub fn increase(&mut self, name: Bytes, value: Bytes, amount: Decimal) {
        self.set(name.clone(), value);
        if let Some(index) = self.index_of(&name) {
            self.changes[index].added = Some(amount);
        }
    }

    /// The element must not exist.
    pub fn add(&mut self, name: Bytes, value: Bytes) {
        self.len += 1;
        self.push_change(Change { name, before: None, after: Some(value), at_end: None, added: None });
    }

    /// Returns true if the element existed.
    pub fn remove(&mut self, name: Bytes) -> bool {
        let index = self.change_index(name);
        let existed = self.changes[index].after.take().is_some();
        self.len -= usize::from(existed);
        existed
    }

    /// The element must be untouched by this edit. `value` matters only if it is at an end.
    pub fn remove_existing(&mut self, name: &[u8], value: &'a [u8], at_end: Option<End>) {
        self.len -= 1;
        let name = Bytes::copy_from_slice(name);
        self.push_change(Change { name, before: Some(value), after: None, at_end, added: None });
    }

    /// Deletes the key if it became empty. Fails if an increment or the collection is too large.
    pub fn finish(self, context: &mut Context<'_>) -> Result<(), Value> {
        let (mut added, mut removed_count) = (0, 0);
        for Change { name, before, after, .. } in &self.changes {
            added += after.as_ref().map_or(0, |value| name.len() + value.len());
            removed_count += before.map_or(0, |value| name.len() + value.len());
        }
        let bytes = self.found.as_ref().map_or(0, FoundCollection::bytes) + added;
        if added > removed_count && bytes - removed_count > MAX_BYTES {
            return Err(errors::COLLECTION_TOO_LARGE);
        }
        // In a merged keyspace the key may also hold a hidden value of another type, which must survive.
        if self.len == 0 && !context.merged().is_some_and(|table| table.holds_several_types(self.key)) {
            if self.found.is_some() {
                context.delete(self.key);
            }
            return Ok(());
        }
        let (merges, removed_count) = (context.merges(), self.removed_count());
        if let Some(found) = &self.found
            && removed_count > self.len
            && !merges
            && try_rewrite(
                context,
                self.key,
                found,
                removed_count,
                self.resulting_elements(found).into_iter(),
            )
        {
            return Ok(());
        }
        // A merged keyspace writes even an unchanged value, so that it wins over a concurrent removal.
        let needs_write = |before: &Option<&[u8]>, after: &Bytes| merges || *before != Some(&after[..]);
        for Change { name, before, after, added, .. } in &self.changes {
            let Some(value) = after.as_ref().filter(|value| needs_write(before, value)) else { continue };
            let (kind, is_new) = (self.kind, before.is_none());
            match *added {
                None => context.set_element(self.key, kind, Element { name, value }, is_new),
                Some(amount) => {
                    let increment = Increment { kind: Some(kind), name, value, amount, is_new };
                    context.increase(self.key, increment, None)?;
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

    fn removed_count(&self) -> usize {
        self.changes.iter().filter(|change| change.before.is_some() && change.after.is_none()).count()
    }

    /// In an order that is valid for the kind.
    fn resulting_elements<'e>(&'e self, found: &'e FoundCollection<'a>) -> Vec<Element<'e>> {
        let untouched = found.elements().filter(|element| self.index_of(element.name).is_none());
        let set = self
            .changes
            .iter()
            .filter_map(|change| Some(Element { name: &change.name, value: change.after.as_deref()? }));
        let mut resulting_elements: Vec<_> = untouched.chain(set).collect();
        if self.kind.order() == Order::ByName {
            resulting_elements.sort_unstable_by_key(|element| element.name);
        }
        resulting_elements
    }

    fn before(&self, name: &[u8]) -> Option<&'a [u8]> {
        self.found.as_ref()?.get(name)
    }

    fn index_of(&self, name: &[u8]) -> Option<usize> {
        match self.by_name.is_empty() {
            true => self.changes.iter().position(|change| change.name == name),
            false => {
                let hash = xxh3_64(name);
                let is_match =
                    |&(other, index): &(u64, usize)| other == hash && self.changes[index].name == name;
                self.by_name.find(hash, is_match).map(|&(_, index)| index)
            }
        }
    }

    fn change_index(&mut self, name: Bytes) -> usize {
        if let Some(index) = self.index_of(&name) {
            return index;
        }
        let before = self.before(&name);
        let after = before.map(Bytes::copy_from_slice);
        self.push_change(Change { name, before, after, at_end: None, added: None })
    }

    fn push_change(&mut self, change: Change<'a>) -> usize {
        let index = self.changes.len();
        self.changes.push(change);
        if index >= LINEAR_SEARCH_MAX {
            let first = if self.by_name.is_empty() { 0 } else { index };
            for index in first..=index {
                let hash = xxh3_64(&self.changes[index].name);
                self.by_name.insert_unique(hash, (hash, index), |&(hash, _)| hash);
            }
        }
        index
    }
}

/// Rewrites the collection as the non-empty `elements` instead of recording `removed` removals. Returns false
/// and does nothing if the removals would be smaller, or in a merged keyspace, where removals must name their
/// elements.
pub(super) fn try_rewrite<'e>(
    context: &mut Context<'_>,
    key: &Bytes,
    found: &FoundCollection<'_>,
    removed: usize,
    elements: impl Iterator<Item = Element<'e>>,
) -> bool {
    let max_bytes = removed * (key.len() + MIN_REMOVAL_BYTES);
    let mut content = Vec::new();
    if context.merges() {
        return false;
    }
    for element in elements {
        element.write(&mut content);
        if content.len() > max_bytes {
            return false;
        }
    }
    context.set_collection(key, found.kind, &content, found.expire_at_ms);
    true
}

/// Replaces the value and expiry of `key` with distinct `elements`; deletes the key if there are none.
pub(super) fn store<'e>(
    context: &mut Context<'_>,
    key: &Bytes,
    kind: Kind,
    elements: impl Iterator<Item = Element<'e>>,
) -> Result<(), Value> {
    let mut content = Vec::new();
    elements.for_each(|element| element.write(&mut content));
    if content.len() > MAX_BYTES {
        return Err(errors::COLLECTION_TOO_LARGE);
    }
    if !content.is_empty() {
        context.set_collection(key, kind, &content, None);
    } else if context.find(key).is_some() {
        context.delete(key);
    }
    Ok(())
}
