//! A copy of a collection with a layer's writes applied, which is read like the table's
//! (`docs/design/writes.md`).
//!
//! A read through the layers may pass over any number of their writes, so it counts its steps. Once these
//! have cost as much as a copy, the layer makes one and keeps it up to date. The copy shares its unchanged
//! runs.

use std::cell::{Cell, OnceCell};

use super::{Changes, ElementWrite, FoundCollection, LAYERS};
use crate::collection::{Collection, CollectionRef, Content, Field};
use crate::crdt::CrdtKind;
use crate::crdt::view::stored_value;

/// The cost of finding or writing an element in a tree. A step passes over one element or shares one run.
pub(super) const ACCESS_STEPS: usize = 8;
/// The cost of turning a packed collection into a tree.
const MIN_STEPS: usize = 32 * ACCESS_STEPS;

#[derive(Debug, Default)]
pub(super) struct LazyCopy {
    steps: Cell<usize>,
    copy: OnceCell<Box<FlatCopy>>,
}

#[derive(Debug)]
struct FlatCopy {
    elements: Collection,
    /// Set if the values are encoded CRDT elements.
    crdt_kind: Option<CrdtKind>,
    /// Those of the unwritten fields. The others are in `elements`.
    merged_expiries: Option<Collection>,
    /// The writes that the table may apply before the copy is dropped. Each leaves a run that exists twice.
    remaining_writes: usize,
}

impl LazyCopy {
    #[inline]
    pub fn record(&mut self, write: &ElementWrite) {
        if let Some(copy) = self.copy.get_mut() {
            copy.apply(write);
        }
    }

    /// Accounts for a write that the table has applied. Reads that cost less than repeating each write never
    /// add up to a copy.
    #[inline]
    pub fn forget_write(&mut self) {
        match self.copy.get_mut() {
            None => self.steps.set(self.steps.get().saturating_sub(ACCESS_STEPS)),
            Some(copy) if copy.remaining_writes > 0 => copy.remaining_writes -= 1,
            Some(_) => *self = LazyCopy::default(),
        }
    }
}

impl FlatCopy {
    fn of(found: &FoundCollection<'_>) -> FlatCopy {
        let mut copy = FlatCopy {
            elements: share(CollectionRef { kind: found.kind, ..found.base }),
            crdt_kind: found.crdt.map(|(crdt_kind, _)| crdt_kind),
            merged_expiries: found.merged_expiries.map(share),
            remaining_writes: found.copy_steps() / ACCESS_STEPS,
        };
        found.layers().flat_map(Changes::latest_writes).for_each(|write| copy.apply(write));
        copy
    }

    fn apply(&mut self, ElementWrite { name, value, expire_at_ms, .. }: &ElementWrite) {
        if let Some(expiries) = &mut self.merged_expiries {
            expiries.remove(name);
        }
        let Some(value) = value else { return self.elements.remove(name) };
        let value = self.crdt_kind.map_or(value[..].into(), |crdt_kind| stored_value(crdt_kind, value));
        self.elements.set_field(Field { name, value: &value, expire_at_ms: *expire_at_ms });
    }
}

fn share(original: CollectionRef<'_>) -> Collection {
    let mut collection = match original.content {
        Content::Tree(collection) => collection.clone(),
        Content::Packed(_) => Collection::new(b"", original.kind, original),
    };
    collection.forget_key();
    collection
}

impl Changes {
    /// In log order, in which pushes fill a tree's runs.
    fn latest_writes(&self) -> impl Iterator<Item = &ElementWrite> {
        self.writes.iter().flat_map(|&(at, hash, _)| {
            self.elements.iter_hash(hash).filter(move |write| (write.position, write.hash) == (at, hash))
        })
    }

    pub(in crate::view) fn drop_copy(&mut self) {
        self.flat = LazyCopy::default();
    }
}

#[inline]
pub(super) fn count_steps(layers: &[Option<&Changes>], count: usize) {
    for Changes { flat: LazyCopy { steps, .. }, .. } in layers.iter().flatten() {
        steps.set(steps.get().saturating_add(count));
    }
}

impl FoundCollection<'_> {
    /// Every read whose cost depends on the number of pending writes must report it here.
    pub(in crate::view) fn count_steps(&self, count: usize) {
        count_steps(&self.layers, count);
    }

    /// The same collection without layers, if reads have paid for that.
    #[inline]
    pub(super) fn flattened(&self) -> Option<Self> {
        let LazyCopy { steps, copy } = &self.layers().next_back()?.flat;
        if steps.get() < MIN_STEPS || (copy.get().is_none() && steps.get() < self.copy_steps()) {
            return None;
        }
        let FlatCopy { elements, merged_expiries, .. } = &**copy.get_or_init(|| Box::new(FlatCopy::of(self)));
        let merged_expiries = merged_expiries.as_ref().map(Collection::as_ref);
        Some(FoundCollection { base: elements.as_ref(), layers: [None; LAYERS], merged_expiries, ..*self })
    }

    fn copy_steps(&self) -> usize {
        let runs = match self.base.content {
            Content::Tree(collection) => collection.elements().runs(),
            Content::Packed(_) => 0,
        };
        MIN_STEPS + runs + ACCESS_STEPS * self.layers().map(|layer| layer.writes.len()).sum::<usize>()
    }

    /// The base must not be merged.
    pub(in crate::view) fn to_collection(&self) -> Collection {
        FlatCopy::of(self).elements
    }
}
