//! Deltas: compacted runs of mutations that bring a lagging replica up to date.
//!
//! A delta takes mutations in the order in which a replica applied them and keeps *entries*: changes that are
//! applied in order and atomically. An entry is dropped if a later one observed and supersedes it, such as an
//! overwritten value or a removed increment. A removal inherits the observed contributions
//! ([`ObservedContribution`]) of the entry it supersedes, because the lagging replica may hold contributions
//! that only that entry removed. The increments of one origin are merged into the first of them. Unobserved
//! entries are concurrent and are kept.
//!
//! The size of a delta thus depends on the data changed, not on the number of changes (as in delta-state
//! CRDTs, Almeida, Shoker and Baquero 2018, but built from operations). Any replica that has everything
//! before the delta can apply it, even if it already has some of it. A delta does not record intermediate
//! totals of merged increments. A replica that has the first of them, and whose contribution has since been
//! removed, recovers the total from the removal's observed contributions ([`resolve`](super::resolve)).

use std::collections::BTreeMap;
use std::hint::black_box;
use std::iter::Peekable;
use std::ops::Bound;

use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;

use super::change::Block;
use super::delta_codec::{DeltaEntryReader, DeltaEntryWriter};
use super::element::{CausalContext, ObservedContribution};
#[cfg(test)]
use super::element::{Fault, fault};
use super::patch::Prune;
use super::{Change, CrdtKind, CrdtMutation, Dot, HybridTime, VersionVector};
use crate::collection::{Kind, compact};
use crate::table::{Position, position_of};

/// The number of keys prefetched together: enough to overlap cache misses, few enough to stay in cache.
const PREFETCH_KEYS: usize = 32;
/// The maximum number of a key's entries in one buffer, which is rewritten for every new entry.
const MAX_BUFFER_ENTRIES: usize = if cfg!(test) { 2 } else { 8 };
/// The maximum size of a buffer with several entries.
const MAX_BUFFER_BYTES: usize = 8 << 10;
/// The last of the `MAX_PERIODS` periods is unbounded.
const PERIOD_MUTATIONS: usize = if cfg!(test) { 4 } else { 1024 };
const MAX_PERIODS: usize = if cfg!(test) { 8 } else { 4096 };
/// A key with more changed elements lists them by name.
const MAX_ORDERED_ELEMENTS: usize = 4 * compact::MAX_ELEMENTS;
const KEY_BYTES: usize = 150;

#[derive(Clone, Debug, Default)]
pub struct Delta {
    /// In table order, so that applying the delta accesses memory sequentially.
    keys: BTreeMap<(Position, Bytes), KeyEntries>,
    size: Size,
    periods: Periods,
    out: BytesMut,
}

/// Roughly when entries were added, so that most are known to be missing on a peer without decoding.
#[derive(Clone, Debug, Default)]
struct Periods {
    /// The latest mutation of each origin.
    included: VersionVector,
    /// The value of `included` at the start of each period.
    starts: Vec<VersionVector>,
    len: usize,
}

/// The period of entries whose age is unknown.
const ANY_PERIOD: u32 = 0;

impl Periods {
    /// Returns the mutation's period.
    fn record(&mut self, dot: Dot) -> u32 {
        if self.starts.is_empty() || (self.len >= PERIOD_MUTATIONS && self.starts.len() < MAX_PERIODS) {
            self.starts.push(self.included.clone());
            self.len = 0;
        }
        self.len += 1;
        self.included.raise(dot.origin, dot.counter);
        self.starts.len() as u32
    }

    /// The first period from which on `known` covers nothing.
    fn unknown_since(&self, known: &VersionVector) -> u32 {
        let is_unknown = |starts: &VersionVector| {
            self.included.iter().all(|Dot { origin, counter: last }| {
                let before = starts.get(origin);
                // All mutations since the period began, if any, come after `before`.
                known.get(origin) <= before || before == last
            })
        };
        ANY_PERIOD + 1 + self.starts.partition_point(|starts| !is_unknown(starts)) as u32
    }
}

#[derive(Clone, Debug)]
pub struct DeltaCursor((Position, Bytes));

/// A discarded delta, freed incrementally because that is slow.
#[derive(Debug)]
pub struct DeltaGarbage(std::collections::btree_map::IntoIter<(Position, Bytes), KeyEntries>);

impl DeltaGarbage {
    /// Returns true if more keys remain.
    pub fn shrink(&mut self, keys: usize) -> bool {
        self.0.by_ref().take(keys).for_each(drop);
        self.0.len() > 0
    }
}

impl From<Delta> for DeltaGarbage {
    fn from(delta: Delta) -> DeltaGarbage {
        DeltaGarbage(delta.keys.into_iter())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeltaEntry<B = Bytes> {
    pub(super) dot: Dot,
    pub(super) time: HybridTime,
    /// The mutations that its origin had applied.
    pub(super) vector: VersionVector,
    /// The sequence number of the first increment merged into this entry; otherwise the entry's own.
    pub(super) begin: u64,
    pub(super) change: Change<B>,
}

impl<B> DeltaEntry<B> {
    /// The dot of the last mutation merged into this entry.
    pub fn dot(&self) -> Dot {
        self.dot
    }

    /// The first increment that was merged into this entry; otherwise [`DeltaEntry::dot`].
    pub fn first_dot(&self) -> Dot {
        Dot { counter: self.begin, ..self.dot }
    }

    pub fn time(&self) -> HybridTime {
        self.time
    }

    pub fn change(&self) -> &Change<B> {
        &self.change
    }

    pub fn has_observed(&self) -> bool {
        match &self.change {
            Change::Put { observed, .. }
            | Change::Edit { observed, .. }
            | Change::Carry { observed, .. }
            | Change::Remove { observed, .. } => !observed.is_empty(),
            Change::Clear { observed, .. } => !observed.is_empty(),
            Change::Add { .. } | Change::Fold { .. } | Change::Prune { .. } => false,
        }
    }

    /// Reduces an already applied entry to its observed contributions from the selected origins, if any.
    pub fn observed_only(&self, is_wanted: impl Fn(u64) -> bool) -> Option<DeltaEntry<B>>
    where
        B: Clone,
    {
        let select = |observed: &[ObservedContribution]| -> Vec<ObservedContribution> {
            observed.iter().filter(|observed| is_wanted(observed.origin)).copied().collect()
        };
        let change = match &self.change {
            Change::Put { key, crdt_kind, name, observed, .. }
            | Change::Edit { key, crdt_kind, name, observed, .. }
            | Change::Remove { key, crdt_kind, name, observed, .. } => {
                let spared = if let Change::Remove { spared, .. } = &self.change {
                    spared.clone()
                } else {
                    Vec::new()
                };
                let observed = select(observed);
                let (key, crdt_kind, name) = (key.clone(), *crdt_kind, name.clone());
                (!observed.is_empty()).then_some(Change::Remove { key, crdt_kind, name, observed, spared })?
            }
            Change::Carry { observed, .. } => {
                let (mut carry, selected) = (self.change.clone(), select(observed));
                if let Change::Carry { observed, .. } = &mut carry {
                    *observed = Some(selected).filter(|selected| !selected.is_empty())?;
                }
                carry
            }
            Change::Clear { key, observed } => {
                let observed = observed
                    .iter()
                    .map(|(crdt_kind, name, observed)| (*crdt_kind, name.clone(), select(observed)));
                let observed: Vec<_> = observed.filter(|(.., observed)| !observed.is_empty()).collect();
                (!observed.is_empty()).then_some(Change::Clear { key: key.clone(), observed })?
            }
            Change::Add { .. } | Change::Fold { .. } | Change::Prune { .. } => return None,
        };
        Some(self.with(change))
    }

    pub(super) fn context(&self) -> CausalContext<'_> {
        CausalContext { dot: self.dot, vector: &self.vector }
    }

    pub(super) fn with<C>(&self, change: Change<C>) -> DeltaEntry<C> {
        let DeltaEntry { dot, time, ref vector, begin, .. } = *self;
        DeltaEntry { dot, time, vector: vector.clone(), begin, change }
    }
}

impl<'a, B: Block<'a>> DeltaEntry<B> {
    pub fn to_owned_entry(&self) -> DeltaEntry {
        self.with(self.change.map(B::to_owned_bytes))
    }

    /// True for the `Clear` and `Put` of one `SET`, and for changes to the same collection.
    pub(super) fn batches_with(&self, next: &Self) -> bool {
        match (&self.change, &next.change) {
            (Change::Clear { .. }, Change::Put { crdt_kind: CrdtKind::String, .. }) => self.dot == next.dot,
            (one, other) => {
                one.container().is_some()
                    && one.crdt_kind() == other.crdt_kind()
                    && one.key().as_ref() == other.key().as_ref()
            }
        }
    }
}

impl DeltaEntry {
    pub fn as_borrowed(&self) -> DeltaEntry<&[u8]> {
        self.with(self.change.as_borrowed())
    }

    pub fn from_mutation(mutation: CrdtMutation) -> impl Iterator<Item = DeltaEntry> {
        let CrdtMutation { dot, time, vector, changes } = mutation;
        let entry =
            move |change| DeltaEntry { dot, time, vector: vector.clone(), begin: dot.counter, change };
        changes.into_iter().map(entry)
    }

    /// Merges a later increment of the same run into this entry.
    fn merge_increment(&mut self, next: &DeltaEntry) {
        if let (Change::Add { addition: sum, .. }, Change::Add { addition, .. }) =
            (&mut self.change, &next.change)
        {
            // The runs may overlap, so compute the amount from the total before the first increment.
            let before = sum.total.wrapping_sub(sum.amount);
            sum.total = addition.total;
            sum.amount = sum.total.wrapping_sub(before);
        }
        (self.dot, self.time) = (next.dot, self.time.max(next.time));
        self.vector.merge(&next.vector);
    }

    /// Returns true if this entry supersedes an earlier one that it observed, and then inherits its observed
    /// contributions. A `Clear` only appends them; [`absorb_all`] deduplicates afterwards.
    fn supersede(&mut self, earlier: &DeltaEntry) -> bool {
        match (&mut self.change, &earlier.change) {
            (Change::Remove { spared, .. }, _) if !spared.is_empty() => return false,
            (Change::Prune { stable, kept, .. }, change) => {
                let context = CausalContext { dot: self.dot, vector: &self.vector };
                return Prune { context, stable, kept }.supersedes(earlier.dot, change);
            }
            // No later removal lists the contributions that it has removed.
            (_, Change::Prune { .. }) => return false,
            (
                Change::Fold { crdt_kind: CrdtKind::Patch, name, base, .. },
                Change::Fold { name: earlier_name, base: earlier_base, .. },
            ) if (&*name, &*base) == (earlier_name, earlier_base) => {}
            (
                Change::Put { crdt_kind, name, observed, .. }
                | Change::Edit { crdt_kind, name, observed, .. }
                | Change::Remove { crdt_kind, name, observed, .. },
                Change::Put { crdt_kind: earlier_kind, name: earlier_name, observed: previous, .. }
                | Change::Edit { crdt_kind: earlier_kind, name: earlier_name, observed: previous, .. }
                | Change::Carry { crdt_kind: earlier_kind, name: earlier_name, observed: previous, .. }
                | Change::Remove { crdt_kind: earlier_kind, name: earlier_name, observed: previous, .. },
            ) if (&*crdt_kind, &*name) == (earlier_kind, earlier_name) => absorb(observed, previous),
            (
                Change::Put { crdt_kind, name, .. }
                | Change::Edit { crdt_kind, name, .. }
                | Change::Remove { crdt_kind, name, .. },
                Change::Add { crdt_kind: earlier_kind, name: earlier_name, .. }
                | Change::Fold { crdt_kind: earlier_kind, name: earlier_name, .. },
            ) if (&*crdt_kind, &*name) == (earlier_kind, earlier_name) => {}
            (
                Change::Clear { observed, .. },
                Change::Put { crdt_kind, name, observed: previous, .. }
                | Change::Edit { crdt_kind, name, observed: previous, .. }
                | Change::Carry { crdt_kind, name, observed: previous, .. }
                | Change::Remove { crdt_kind, name, observed: previous, .. },
            ) if !previous.is_empty() => observed.push((*crdt_kind, name.clone(), previous.clone())),
            (Change::Clear { observed, .. }, Change::Clear { observed: previous, .. }) => {
                observed.extend_from_slice(previous)
            }
            (Change::Clear { .. }, _) => {}
            _ => return false,
        }
        true
    }

    pub(super) fn all_observed(&self) -> Vec<(CrdtKind, &Bytes, &[ObservedContribution])> {
        match &self.change {
            Change::Put { crdt_kind, name, observed, .. }
            | Change::Edit { crdt_kind, name, observed, .. }
            | Change::Carry { crdt_kind, name, observed, .. }
            | Change::Remove { crdt_kind, name, observed, .. } => {
                vec![(*crdt_kind, name, observed)]
            }
            Change::Clear { observed, .. } => {
                observed.iter().map(|(crdt_kind, name, observed)| (*crdt_kind, name, &observed[..])).collect()
            }
            Change::Add { .. } | Change::Fold { .. } | Change::Prune { .. } => Vec::new(),
        }
    }

    /// The approximate size in bytes. Merging increments does not increase it.
    pub fn weight(&self) -> usize {
        // Excludes the vector, which grows as increments are merged.
        const FIXED: usize = 160;
        FIXED + self.change.weight()
    }
}

/// Hundreds of thousands of entries would take five times the memory, in several allocations, if decoded.
#[derive(Clone, Debug, Default)]
struct EncodedEntries {
    bytes: Box<[u8]>,
    len: usize,
}

impl EncodedEntries {
    /// The decoded entries share the buffer's memory.
    fn drain(&mut self, size: &mut Size) -> Vec<DeltaEntry> {
        size.entries -= self.len;
        size.bytes -= self.bytes.len();
        self.len = 0;
        DeltaEntry::read_all(&Bytes::from(std::mem::take(&mut self.bytes))).expect(VALID_ENCODING)
    }

    fn put(&mut self, entries: &[DeltaEntry], size: &mut Size, out: &mut BytesMut) {
        let mut writer = DeltaEntryWriter::default();
        out.clear();
        entries.iter().for_each(|entry| writer.write(entry, out));
        (self.bytes, self.len) = (Box::from(&out[..]), entries.len());
        size.entries += self.len;
        size.bytes += self.bytes.len();
        if out.capacity() > MAX_BUFFER_BYTES {
            *out = BytesMut::new();
        }
    }
}

const VALID_ENCODING: &str = "locally encoded entries are valid";

pub(super) enum MissingEntries<'a> {
    /// The peer lacks all of these entries, encoded by a [`DeltaEntryWriter`].
    All(&'a [u8]),
    /// This entry must be checked individually.
    Maybe(&'a DeltaEntry<&'a [u8]>),
}

#[derive(Clone, Copy, Debug, Default)]
struct Size {
    entries: usize,
    bytes: usize,
}

#[derive(Clone, Debug, Default)]
struct KeyEntries {
    /// All entries if there are few; otherwise those up to the last whole-key entry.
    first: EncodedEntries,
    /// The later entries, by element. Entries of different elements are independent. The number gives the
    /// order in which the elements were added.
    elements: Option<BTreeMap<(CrdtKind, Bytes), (u32, EncodedEntries)>>,
    last_number: u32,
    /// A lower bound on the period of all entries (see [`Periods`]).
    period: u32,
}

impl KeyEntries {
    fn append(&mut self, entries: impl Iterator<Item = DeltaEntry>, size: &mut Size, out: &mut BytesMut) {
        let mut entries = entries.peekable();
        while entries.peek().is_some() {
            self.append_per_element(&mut entries, size, out);
            self.append_merged(&mut entries, size, out);
        }
    }

    /// Appends entries up to the next whole-key entry, if entries are stored by element.
    fn append_per_element(
        &mut self,
        entries: &mut Peekable<impl Iterator<Item = DeltaEntry>>,
        size: &mut Size,
        out: &mut BytesMut,
    ) {
        if let Some(elements) = &mut self.elements {
            while let Some(entry) = entries.next_if(|entry| entry.change.element().is_some()) {
                let (crdt_kind, name) = entry.change.element().expect("the entry affects one element");
                let element = (crdt_kind, name.clone());
                let (number, element_entries) = match elements.get_mut(&element) {
                    Some(element_entries) => element_entries,
                    None => elements.entry((crdt_kind, copy(name))).or_default(),
                };
                let mut all = element_entries.drain(size);
                if !all.last().is_some_and(holds_place) {
                    self.last_number = self.last_number.wrapping_add(1);
                    *number = self.last_number;
                }
                add(&mut all, entry);
                element_entries.put(&all, size, out);
            }
        }
    }

    /// Merges all stored entries with the next ones, taking only a few unless they are whole-key entries.
    /// Each new entry is compared with all merged ones, so the many elements of a large write must not share
    /// a buffer.
    fn append_merged(
        &mut self,
        entries: &mut Peekable<impl Iterator<Item = DeltaEntry>>,
        size: &mut Size,
        out: &mut BytesMut,
    ) {
        if entries.peek().is_none() {
            return;
        }
        let mut all = self.first.drain(size);
        for (_, (_, mut element_entries)) in self.elements.take().into_iter().flatten() {
            all.extend(element_entries.drain(size));
        }
        while let Some(entry) =
            entries.next_if(|entry| all.len() <= MAX_BUFFER_ENTRIES || entry.change.element().is_none())
        {
            add(&mut all, entry);
        }
        let weight = || all.iter().map(DeltaEntry::weight).sum::<usize>();
        if all.len() > MAX_BUFFER_ENTRIES || (all.len() > 1 && weight() > MAX_BUFFER_BYTES) {
            let is_whole_key = |entry: &DeltaEntry| entry.change.element().is_none();
            let split_at = all.iter().rposition(is_whole_key).map_or(0, |last| last + 1);
            let mut elements: BTreeMap<_, (u32, Vec<DeltaEntry>)> = BTreeMap::new();
            for entry in all.split_off(split_at) {
                let (crdt_kind, name) =
                    entry.change.element().expect("the entry follows the last whole-key entry");
                self.last_number = self.last_number.wrapping_add(1);
                elements
                    .entry((crdt_kind, copy(name)))
                    .or_insert((self.last_number, Vec::new()))
                    .1
                    .push(entry);
            }
            let encoded = elements.into_iter().map(|(element, (number, entries))| {
                let mut encoded = EncodedEntries::default();
                encoded.put(&entries, size, out);
                (element, (number, encoded))
            });
            self.elements = Some(encoded.collect());
        }
        self.first.put(&all, size, out);
    }

    fn buffers(&self) -> impl Iterator<Item = &EncodedEntries> {
        let elements = self.elements.iter().flat_map(|elements| elements.values());
        std::iter::once(&self.first).chain(elements.map(|(_, buffer)| buffer))
    }

    /// In an order that gives the new elements of a small hash or set their insertion order.
    fn for_each_buffer<'e>(&'e self, mut visit: impl FnMut(&'e EncodedEntries)) {
        let Some(elements) = self.elements.as_ref().filter(|elements| elements.len() <= MAX_ORDERED_ELEMENTS)
        else {
            return self.buffers().for_each(visit);
        };
        let mut elements = Vec::from_iter(elements);
        elements.sort_by_key(|((crdt_kind, _), (number, _))| {
            (*crdt_kind, crdt_kind.container().is_some_and(Kind::shows_insertion_order).then_some(*number))
        });
        visit(&self.first);
        elements.into_iter().for_each(|(_, (_, buffer))| visit(buffer));
    }

    fn for_each(&self, visit: &mut impl FnMut(&DeltaEntry<&[u8]>)) {
        self.for_each_buffer(|buffer| {
            DeltaEntryReader::borrowing(&buffer.bytes).for_each(|entry| visit(&entry.expect(VALID_ENCODING)));
        });
    }
}

/// Whether a later write of the same element takes this entry's place in insertion order.
fn holds_place(entry: &DeltaEntry) -> bool {
    matches!(
        entry.change,
        Change::Put { crdt_kind: CrdtKind::Hash | CrdtKind::Set, .. }
            | Change::Add { crdt_kind: CrdtKind::Hash, .. }
    )
}

/// A shared slice would keep its whole buffer alive.
fn copy(bytes: &Bytes) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// Appends an entry, dropping the earlier ones that it observed and supersedes.
fn add(entries: &mut Vec<DeltaEntry>, mut entry: DeltaEntry) {
    if let Change::Add { addition, .. } = &entry.change {
        let in_same_run = |earlier: &&mut DeltaEntry| {
            matches!(&earlier.change, Change::Add { addition: run, .. } if run.first == addition.first)
                && earlier.dot.origin == entry.dot.origin
                && earlier.change.element() == entry.change.element()
        };
        match entries.iter_mut().rev().find(in_same_run) {
            Some(run) => run.merge_increment(&entry),
            None => entries.push(entry),
        }
        return;
    }
    let mut covered = entry.vector.clone();
    // A mutation observes its own writes.
    covered.raise(entry.dot.origin, entry.dot.counter);
    // Unobserved increments depend on the entries before them; find the last one of each element.
    let mut unobserved = BTreeMap::new();
    for (index, other) in entries.iter().enumerate() {
        if let (Change::Add { crdt_kind, name, .. }, false) = (&other.change, covered.covers(other.dot)) {
            unobserved.insert((*crdt_kind, name), index);
        }
    }
    #[cfg(test)]
    if fault::is(Fault::DeltaDropsIncrementBase) {
        unobserved.clear();
    }
    let last_unobserved = unobserved.values().max();
    let is_depended_on = |index: usize, earlier: &DeltaEntry| match &earlier.change {
        Change::Add { .. } | Change::Fold { .. } | Change::Prune { .. } => false,
        Change::Clear { .. } => last_unobserved > Some(&index),
        Change::Put { crdt_kind, name, .. }
        | Change::Edit { crdt_kind, name, .. }
        | Change::Carry { crdt_kind, name, .. }
        | Change::Remove { crdt_kind, name, .. } => unobserved.get(&(*crdt_kind, name)) > Some(&index),
    };
    let was_observed = |earlier: &DeltaEntry| {
        #[cfg(test)]
        if fault::is(Fault::DeltaDropsUnobserved) {
            return true;
        }
        covered.covers(earlier.dot)
    };
    let mut is_retained = |(index, earlier): (usize, &DeltaEntry)| {
        !was_observed(earlier) || is_depended_on(index, earlier) || !entry.supersede(earlier)
    };
    let retained: SmallVec<[bool; 2 * MAX_BUFFER_ENTRIES]> =
        entries.iter().enumerate().map(&mut is_retained).collect();
    // The entry may pass only those of other elements.
    let is_independent =
        |other: &DeltaEntry| other.change.element().is_some_and(|it| Some(it) != entry.change.element());
    let passable = (0..entries.len())
        .rev()
        .take_while(|at| holds_place(&entry) && (!retained[*at] || is_independent(&entries[*at])));
    let place = passable.filter(|at| !retained[*at] && holds_place(&entries[*at])).min();
    let place = place.map(|at| retained[..at].iter().filter(|is_retained| **is_retained).count());
    let mut retained = retained.into_iter();
    entries.retain(|_| retained.next() == Some(true));
    if let Change::Clear { observed, .. } = &mut entry.change {
        absorb_all(observed);
    }
    // A pruned contribution must be gone before its origin's next one begins.
    let index = if matches!(entry.change, Change::Prune { .. }) { 0 } else { place.unwrap_or(entries.len()) };
    entries.insert(index, entry);
}

/// Returns the last key of the batch.
fn visit_batch<'a>(
    keys: &mut impl Iterator<Item = (&'a (Position, Bytes), &'a KeyEntries)>,
    visit: &mut impl FnMut(&'a KeyEntries),
) -> Option<&'a (Position, Bytes)> {
    let batch: SmallVec<[_; PREFETCH_KEYS]> = keys.take(PREFETCH_KEYS).collect();
    let buffers = || batch.iter().flat_map(|(_, entries)| entries.buffers());
    // Prefetch. The sum keeps the compiler from eliding the loads, so that the cache misses overlap.
    let end = |end: Option<&u8>| end.copied().map_or(0, usize::from);
    let touch = |buffer: &EncodedEntries| end(buffer.bytes.first()) + end(buffer.bytes.last());
    black_box(buffers().map(touch).sum::<usize>());
    batch.iter().for_each(|(_, key_entries)| visit(key_entries));
    batch.last().map(|(map_key, _)| *map_key)
}

impl Delta {
    pub fn new() -> Delta {
        Delta::default()
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub fn len(&self) -> usize {
        self.size.entries
    }

    pub fn bytes(&self) -> usize {
        self.size.bytes + KEY_BYTES * self.keys.len()
    }

    pub fn for_each(&self, mut visit: impl FnMut(&DeltaEntry<&[u8]>)) {
        let mut keys = self.keys.iter();
        while visit_batch(&mut keys, &mut |key_entries| key_entries.for_each(&mut visit)).is_some() {}
    }

    /// Visits the entries that a peer with the vector `known` may lack, mostly without decoding them.
    pub(super) fn for_each_missing(&self, known: &VersionVector, mut visit: impl FnMut(MissingEntries<'_>)) {
        let since = self.periods.unknown_since(known);
        let mut each = |key_entries: &KeyEntries| match key_entries.period >= since {
            true => key_entries.for_each_buffer(|buffer| visit(MissingEntries::All(&buffer.bytes))),
            false => key_entries.for_each(&mut |entry| visit(MissingEntries::Maybe(entry))),
        };
        let mut keys = self.keys.iter();
        while visit_batch(&mut keys, &mut each).is_some() {}
    }

    /// Visits the next batch. Returns the new cursor, or `None` at the end.
    pub fn visit_next(
        &self,
        after: Option<&DeltaCursor>,
        mut visit: impl FnMut(&DeltaEntry<&[u8]>),
    ) -> Option<DeltaCursor> {
        let from = after.map_or(Bound::Unbounded, |cursor| Bound::Excluded(&cursor.0));
        let keys = &mut self.keys.range((from, Bound::Unbounded));
        visit_batch(keys, &mut |key_entries| key_entries.for_each(&mut visit)).cloned().map(DeltaCursor)
    }

    /// Mutations must be pushed in apply order.
    pub fn push(&mut self, mutation: CrdtMutation) {
        let period = self.periods.record(mutation.dot);
        self.push_all(DeltaEntry::from_mutation(mutation), period);
    }

    /// Adds the next entries of another delta. None of them may be fully included already.
    pub fn push_entries(&mut self, entries: impl IntoIterator<Item = DeltaEntry>) {
        self.push_all(entries.into_iter(), ANY_PERIOD);
    }

    fn push_all(&mut self, entries: impl Iterator<Item = DeltaEntry>, period: u32) {
        let mut entries = entries.peekable();
        while let Some(entry) = entries.peek() {
            let key = entry.change.key().clone();
            let map_key = (position_of(&key), key);
            let key_entries = match self.keys.get_mut(&map_key) {
                Some(key_entries) => key_entries,
                None => {
                    let key_entries = KeyEntries { period, ..KeyEntries::default() };
                    self.keys.entry((map_key.0, copy(&map_key.1))).or_insert(key_entries)
                }
            };
            let mut has_edit = false;
            let same_key = std::iter::from_fn(|| entries.next_if(|entry| *entry.change.key() == map_key.1));
            let same_key = same_key.inspect(|entry| has_edit |= entry.is_edit());
            key_entries.append(same_key, &mut self.size, &mut self.out);
            // An edit must be decoded to be resolved.
            key_entries.period = key_entries.period.min(if has_edit { ANY_PERIOD } else { period });
        }
    }
}

/// Keeps the furthest observation of each origin.
fn absorb(observed: &mut Vec<ObservedContribution>, previous: &[ObservedContribution]) {
    #[cfg(test)]
    if fault::is(Fault::DeltaLosesObserved) {
        return;
    }
    for previous in previous {
        match observed.iter_mut().find(|observed| observed.origin == previous.origin) {
            Some(observed) if observed.last < previous.last => *observed = *previous,
            Some(_) => {}
            None => observed.push(*previous),
        }
    }
}

/// Merges the observations of duplicate elements with [`absorb`].
fn absorb_all(all: &mut Vec<(CrdtKind, Bytes, Vec<ObservedContribution>)>) {
    all.sort_by(|(crdt_kind, name, _), (other_kind, other_name, _)| {
        (crdt_kind, name).cmp(&(other_kind, other_name))
    });
    all.dedup_by(|(crdt_kind, name, previous), (other_kind, other_name, observed)| {
        let is_same = (crdt_kind, name) == (other_kind, other_name);
        if is_same {
            absorb(observed, previous);
        }
        is_same
    });
}
