//! Follows the changes of a merged table.
//!
//! Every function that changes an element calls [`MergedTable::record`], and each active [`Recorder`] keeps
//! what its reader needs. What must wait for a reader goes into a [`Backlog`](super::Backlog). The recorders
//! go with the table when a peer's state replaces that, which is how their readers learn of it.

use bytes::Bytes;

use super::copy::{RANGE, RecordedChanges};
use super::held::HELD_OFFSET_MS;
use super::patch::Span;
use super::{ChangedNames, CrdtKind, MergedTable};
use crate::collection::Kind;
use crate::entry::ValueRef;
use crate::table::{Marks, Table};
use crate::varint::{self, Reader};

/// Each is set while it has a reader.
#[derive(Debug, Default)]
pub struct Recorders {
    /// For a backup: the resulting states of the elements.
    states: Option<Box<RecordedChanges>>,
    /// For a keyspace move: what it must copy again.
    pub marks: Option<Box<Marks>>,
    /// For a backup or move that may resume here.
    pub names: Option<Box<ChangedNames>>,
    /// For change feeds.
    pub keys: Option<ChangedKeys>,
}

/// What changes among a key's elements of one kind.
#[derive(Clone, Copy)]
pub(super) enum Part<'a> {
    /// The element of this name was written or removed.
    Element(&'a [u8]),
    /// These bytes were written at an offset in a string's encoded element.
    Range { offset: usize, bytes: &'a [u8], header_len: usize },
    /// All elements are about to be removed.
    All,
}

#[derive(Clone, Copy)]
struct Changed<'a> {
    /// The table of the kind.
    table: &'a Table,
    key: &'a [u8],
    crdt_kind: CrdtKind,
    part: Part<'a>,
}

trait Recorder {
    fn on_change(&mut self, changed: Changed<'_>);
}

impl Recorders {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.states.is_some() || self.marks.is_some() || self.names.is_some() || self.keys.is_some()
    }

    /// A delta omits the elements that were written and removed within it, so the lists of names and keys
    /// will be incomplete.
    pub fn before_delta(&mut self) {
        self.names = None;
        self.keys.iter_mut().for_each(|keys| keys.has_delta = true);
    }
}

impl MergedTable {
    #[inline]
    pub(super) fn record(&mut self, key: &[u8], crdt_kind: CrdtKind, part: Part<'_>) {
        if self.recorders.is_active() {
            let (table, recorders) = self.table_and_recorders(crdt_kind);
            recorders.on_change(Changed { table, key, crdt_kind, part });
        }
    }

    /// Runs a change that leaves the visible value as it is, so a change feed has nothing to report. In a
    /// delta, however, it also stands for the writes that it has replaced.
    pub(super) fn unnoticed(&mut self, key: &[u8], change: impl FnOnce(&mut Self)) {
        let mut keys = self.recorders.keys.take();
        change(self);
        keys.iter_mut().filter(|keys| keys.has_delta).for_each(|keys| keys.push(key, None));
        self.recorders.keys = keys;
    }

    /// Makes change feeds report the whole key.
    pub(super) fn record_key(&mut self, key: &[u8]) {
        self.recorders.keys.iter_mut().for_each(|keys| keys.push(key, None));
    }

    /// Precedes a change of the key's expiry.
    pub(super) fn record_deadline(&mut self, key: &[u8]) {
        if let (table, Recorders { keys: Some(keys), .. }) = self.table_and_recorders(CrdtKind::Expiry) {
            let at_ms = table.get(key).and_then(|expiry| expiry.expire_at_ms);
            let at_ms = at_ms.map_or(u64::MAX, |at_ms| at_ms % HELD_OFFSET_MS);
            keys.push(key, Some((CrdtKind::Expiry, &at_ms.to_le_bytes())));
        }
    }

    /// Starts or stops recording the states of changed elements. Either discards those recorded so far.
    pub fn record_changes(&mut self, is_on: bool) {
        self.recorders.states = is_on.then(Box::default);
    }

    /// The size of the recorded states; `None` if the table does not record them.
    pub fn recorded_bytes(&self) -> Option<usize> {
        self.recorders.states.as_deref().map(RecordedChanges::bytes)
    }

    /// Takes the recorded states, in chunks for [`MergedTable::load_changes`].
    pub fn take_changes(&mut self) -> Vec<Bytes> {
        self.recorders.states.as_deref_mut().map(std::mem::take).unwrap_or_default().into_chunks()
    }

    /// Records the element's current state, whether or not it has changed.
    pub fn record_element(&mut self, key: &[u8], crdt_kind: CrdtKind, name: &[u8]) {
        if let (table, Recorders { states: Some(states), .. }) = self.table_and_recorders(crdt_kind) {
            states.on_change(Changed { table, key, crdt_kind, part: Part::Element(name) });
        }
    }
}

impl Changed<'_> {
    fn for_each_name(self, mut visit: impl FnMut(&[u8])) {
        match self.part {
            Part::Element(name) => visit(name),
            Part::Range { .. } => visit(b""),
            Part::All => match self.table.get(self.key).map(|entry| entry.value) {
                Some(ValueRef::Collection(all)) => all.elements().for_each(|element| visit(element.name)),
                Some(ValueRef::String(_)) => visit(b""),
                None => {}
            },
        }
    }
}

impl Recorder for Recorders {
    fn on_change(&mut self, changed: Changed<'_>) {
        let Recorders { states, marks, names, keys } = self;
        states.iter_mut().for_each(|states| states.on_change(changed));
        marks.iter_mut().for_each(|marks| marks.on_change(changed));
        names.iter_mut().for_each(|names| names.on_change(changed));
        keys.iter_mut().for_each(|keys| keys.on_change(changed));
    }
}

impl Recorder for RecordedChanges {
    fn on_change(&mut self, changed: Changed<'_>) {
        let Changed { table, key, crdt_kind, part } = changed;
        match part {
            Part::Element(name) => {
                let state = crdt_kind.element_in(table, key, name).unwrap_or_default();
                self.push(crdt_kind as u8, [key, name, state]);
            }
            Part::Range { offset, bytes, .. } => {
                let mut encoded_offset = Vec::new();
                varint::put(&mut encoded_offset, offset as u64);
                self.push(RANGE, [key, &encoded_offset, bytes]);
            }
            Part::All => changed.for_each_name(|name| self.push(crdt_kind as u8, [key, name, b""])),
        }
    }
}

impl Recorder for Marks {
    fn on_change(&mut self, Changed { key, crdt_kind, part, .. }: Changed<'_>) {
        let Part::Element(name) = part else { return self.mark(key) };
        match crdt_kind {
            CrdtKind::Escrow => {}
            CrdtKind::Expiry => self.mark_expiry(key),
            CrdtKind::String | CrdtKind::Patch => self.mark(key),
            CrdtKind::FieldExpiry => self.mark_part(key, Some(Kind::Hash), name),
            _ => self.mark_part(key, crdt_kind.kind(), name),
        }
    }
}

impl Recorder for ChangedNames {
    fn on_change(&mut self, changed: Changed<'_>) {
        changed.for_each_name(|name| self.push(changed.key, changed.crdt_kind, name));
    }
}

/// The kind and name of an element. For the key's expiry, the name is the previous deadline.
pub type ChangedElement<'a> = (CrdtKind, &'a [u8]);

/// The keys of the changed elements, in order and without immediate repeats.
#[derive(Debug, Default)]
pub struct ChangedKeys {
    /// Each with a varint length. With `has_elements`, another block follows: a kind and a name, or nothing.
    packed: Vec<u8>,
    last_at: usize,
    has_elements: bool,
    /// A delta omits the elements that were written and removed within it.
    pub has_delta: bool,
}

impl Recorder for ChangedKeys {
    fn on_change(&mut self, Changed { table, key, crdt_kind, part }: Changed<'_>) {
        match part {
            // See `record_deadline`.
            Part::Element(_) if crdt_kind == CrdtKind::Expiry => {}
            Part::Element(name) => self.push(key, Some((crdt_kind, name))),
            Part::Range { offset, bytes, header_len } => {
                if let Some(offset) = offset.checked_sub(header_len) {
                    self.push(
                        key,
                        Some((CrdtKind::Patch, &Span::of_bytes(offset as u64, bytes.len()).name())),
                    );
                }
            }
            // These have been removed one by one, and the key's type does not depend on them.
            Part::All
                if matches!(crdt_kind, CrdtKind::Patch | CrdtKind::FieldExpiry)
                    && table.get(key).is_some_and(|entry| entry.value.bytes() == 0) => {}
            Part::All => self.push(key, None),
        }
    }
}

impl ChangedKeys {
    pub fn new(has_elements: bool) -> ChangedKeys {
        ChangedKeys { has_elements, ..ChangedKeys::default() }
    }

    fn push(&mut self, key: &[u8], element: Option<ChangedElement<'_>>) {
        if self
            .change_at(self.last_at)
            .is_some_and(|(last, part, _)| last == key && (part.is_none() || part == element))
        {
            return;
        }
        self.last_at = self.packed.len();
        varint::put(&mut self.packed, key.len() as u64);
        self.packed.extend_from_slice(key);
        if self.has_elements {
            varint::put(&mut self.packed, element.map_or(0, |(_, name)| 1 + name.len() as u64));
            if let Some((crdt_kind, name)) = element {
                self.packed.push(crdt_kind as u8);
                self.packed.extend_from_slice(name);
            }
        }
    }

    /// The key at an offset, its element unless all may have changed, and the offset of the next key.
    pub fn change_at(&self, offset: usize) -> Option<(&[u8], Option<ChangedElement<'_>>, usize)> {
        let mut reader = Reader::new(self.packed.get(offset..)?);
        let key = reader.block().ok()?;
        let element = if self.has_elements { reader.block().ok()?.split_first() } else { None };
        let element = element.and_then(|(kind, name)| Some((CrdtKind::from_number(*kind).ok()?, name)));
        Some((key, element, self.packed.len() - reader.remaining()))
    }

    pub fn memory_bytes(&self) -> usize {
        self.packed.capacity()
    }
}
