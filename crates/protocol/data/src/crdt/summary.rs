//! Summaries of large collections, with which a key is deleted without reading its elements.
//!
//! A summary is an upper bound: removing an element does not lower it. It is not part of the replicated
//! state, and a collection without one is scanned instead.

use std::cell::Cell;
use std::collections::BTreeMap;

use super::element::{self, CausalContext, Element};
use super::patch::Outline;
use super::{CrdtKind, Dot, VersionVector};
use crate::collection::CollectionRef;
use crate::entry::ValueRef;
use crate::table::Table;

/// Smaller collections are quick to scan. Patches would be scanned by every command.
pub(super) fn summarized_bytes(crdt_kind: CrdtKind) -> usize {
    match crdt_kind {
        _ if cfg!(test) => 24,
        CrdtKind::Patch => 256,
        _ => 4096,
    }
}

#[derive(Debug, Default)]
pub(super) struct Summary {
    /// Covers the versions of all elements.
    versions: VersionVector,
    pub may_have_increments: bool,
    /// Of patches, once a command has needed it.
    pub outline: Cell<Option<Outline>>,
}

impl Summary {
    pub fn include(&mut self, element: &Element) {
        #[cfg(test)]
        if element::fault::is(element::Fault::SummaryStale) {
            return;
        }
        element
            .versions()
            .iter()
            .for_each(|version| self.versions.raise(version.dot.origin, version.dot.counter));
        self.may_have_increments |= element.has_contributions();
    }

    pub fn include_stored(&mut self, crdt_kind: CrdtKind, collection: CollectionRef<'_>) {
        self.outline.set(None);
        for stored in collection.elements() {
            let has_only_versions = element::is_covered(crdt_kind.bytes_in(stored.value), |dot| {
                self.versions.raise(dot.origin, dot.counter);
                true
            });
            self.may_have_increments |= !has_only_versions;
        }
    }

    /// Whether a removal with this context is certain to leave nothing.
    pub fn is_covered(&self, context: CausalContext<'_>) -> bool {
        !self.may_have_increments && self.has_only_versions(|dot| context.covers(dot))
    }

    /// Whether `covers` is certain to hold for all versions.
    pub fn has_only_versions(&self, covers: impl FnMut(Dot) -> bool) -> bool {
        self.versions.iter().all(covers)
    }
}

/// By CRDT kind and key.
#[derive(Debug, Default)]
pub(super) struct Summaries([BTreeMap<Box<[u8]>, Summary>; CrdtKind::ALL.len()]);

impl Summaries {
    pub fn get(&self, crdt_kind: CrdtKind, key: &[u8]) -> Option<&Summary> {
        self.0[crdt_kind as usize].get(key)
    }

    /// The caller must [include](Summary::include) every element that it stores.
    pub fn get_mut(&mut self, crdt_kind: CrdtKind, key: &[u8]) -> Option<&mut Summary> {
        self.0[crdt_kind as usize].get_mut(key)
    }

    pub fn remove(&mut self, crdt_kind: CrdtKind, key: &[u8]) {
        self.0[crdt_kind as usize].remove(key);
    }

    /// Summarizes the key's collection in `table`, if it is large.
    pub fn build(&mut self, crdt_kind: CrdtKind, key: &[u8], table: &Table) {
        let value = table
            .get(key)
            .map(|entry| entry.value)
            .filter(|value| value.bytes() >= summarized_bytes(crdt_kind));
        let Some(ValueRef::Collection(collection)) = value else { return };
        let mut summary = Summary::default();
        summary.include_stored(crdt_kind, collection);
        self.0[crdt_kind as usize].insert(key.into(), summary);
    }
}
