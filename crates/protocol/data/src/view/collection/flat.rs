//! A copy of a collection with a layer's writes applied, which is read like the table's
//! (`docs/design/writes.md`).
//!
//! A read through the layers may pass over any number of their writes, so it counts its steps. Once these
//! have cost as much as a copy, the layer makes one and keeps it up to date. The copy shares its unchanged
//! runs.
//!
//! The copy repeats every write as the table will, so a read that depends on the order of a hash, set or
//! sorted set makes one at once.

use std::cell::{Cell, OnceCell};

use super::{Changes, ElementWrite, FoundCollection, LAYERS};
use crate::collection::{Collection, CollectionRef, Content, Field, Order};
use crate::crdt::CrdtKind;
use crate::crdt::view::stored_value;

/// The cost of finding or writing an element in a tree. A step passes over one element or shares one run.
pub(super) const ACCESS_STEPS: usize = 8;
/// The cost of turning a packed collection into a tree.
const MIN_STEPS: usize = 32 * ACCESS_STEPS;
/// Sharing this many runs costs about as much as a page of a scan.
const FEW_RUNS: usize = 64;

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
        found.layers().flat_map(|layer| &layer.writes).for_each(|write| copy.apply(write));
        copy
    }

    fn apply(&mut self, ElementWrite { name, value, expire_at_ms, .. }: &ElementWrite) {
        let expiry =
            || self.merged_expiries.iter().chain([&self.elements]).find_map(|all| all.expiry_of(name));
        let appends = self.elements.elements().has_insertion_order() && expiry() != *expire_at_ms;
        if let Some(expiries) = &mut self.merged_expiries {
            expiries.remove(name);
        }
        let Some(value) = value else { return self.elements.remove(name) };
        let value = self.crdt_kind.map_or(value[..].into(), |crdt_kind| stored_value(crdt_kind, value));
        let field = Field { name, value: &value, expire_at_ms: *expire_at_ms };
        if appends { self.elements.append_field(field) } else { self.elements.set_field(field) }
    }
}

fn share(original: CollectionRef<'_>) -> Collection {
    let mut collection = match original.content {
        Content::Tree(collection) => collection.clone(),
        Content::Packed(_) => Collection::without_key(original),
    };
    collection.forget_key();
    collection
}

impl Changes {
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

impl<'a> FoundCollection<'a> {
    /// Every read whose cost depends on the number of pending writes must report it here.
    pub(in crate::view) fn count_steps(&self, count: usize) {
        count_steps(&self.layers, count);
    }

    /// The same collection without layers, if reads have paid for that.
    #[inline]
    pub(super) fn flattened(&self) -> Option<Self> {
        let top = self.layers().next_back()?;
        let LazyCopy { steps, copy } = &top.flat;
        let is_paid = copy.get().is_some() || (steps.get() >= MIN_STEPS && steps.get() >= self.copy_steps());
        is_paid.then(|| self.through_copy_of(top))
    }

    /// The same collection, with its elements in the order in which the table will store them.
    pub(crate) fn applied(&self) -> Self {
        if self.has_no_layers() || self.kind.order() == Order::ByName {
            return self.clone();
        }
        // A lower layer outlives the higher ones, so its copy serves later commands too.
        self.layers().fold(FoundCollection { layers: [None; LAYERS], ..*self }, |mut below, layer| {
            below.layers[0] = Some(layer);
            below.through_copy_of(layer)
        })
    }

    /// Whether [`FoundCollection::applied`] costs little beyond repeating the writes.
    pub(crate) fn is_cheap_to_copy(&self) -> bool {
        self.base.has_insertion_order() || self.runs() <= FEW_RUNS
    }

    fn through_copy_of(&self, top: &'a Changes) -> Self {
        let FlatCopy { elements, merged_expiries, .. } =
            &**top.flat.copy.get_or_init(|| Box::new(FlatCopy::of(self)));
        let merged_expiries = merged_expiries.as_ref().map(Collection::as_ref);
        FoundCollection { base: elements.as_ref(), layers: [None; LAYERS], merged_expiries, ..*self }
    }

    fn runs(&self) -> usize {
        match self.base.content {
            Content::Tree(collection) => collection.elements().runs(),
            Content::Packed(_) => 0,
        }
    }

    fn copy_steps(&self) -> usize {
        MIN_STEPS + self.runs() + ACCESS_STEPS * self.layers().map(|layer| layer.writes.len()).sum::<usize>()
    }

    /// The base must not be merged.
    pub(in crate::view) fn to_collection(&self) -> Collection {
        FlatCopy::of(self).elements
    }
}
