//! Held fields: expired hash fields whose values stay, like [held keys](crate::crdt::held).

use super::KIND;
use crate::collection::CollectionRef;
use crate::collection::block::MAX_FIELD_EXPIRY_MS;
use crate::crdt::table::read;
use crate::crdt::{CrdtKind, MergedTable, VersionVector, element, lifetime};
use crate::entry::ValueRef;

/// The time under which a held field is indexed, so that scans for expired fields never meet it.
pub(crate) const HELD_AT_MS: u64 = MAX_FIELD_EXPIRY_MS;
/// Counting a hash looks at this many of its held fields for a value that was written concurrently.
const MAX_CHECKED_FIELDS: usize = 16;

fn is_held(expiry: &[u8]) -> bool {
    element::versions_in(expiry).all(|version| lifetime::is_held(KIND, version.value))
}

/// The held fields among the expiries of a hash, each with its deadline.
pub(crate) fn held_in<'a>(expiries: CollectionRef<'a>) -> impl Iterator<Item = (&'a [u8], u64)> {
    expiries.expiring_from(HELD_AT_MS).filter_map(move |name| {
        let versions = element::versions_in(expiries.get(name).filter(|expiry| is_held(expiry))?);
        Some((name, versions.map(|version| lifetime::deadline(version.value)).max()?))
    })
}

/// An upper bound that reads no field of a large hash.
pub(crate) fn max_held_in(expiries: CollectionRef<'_>) -> usize {
    expiries.due_count(HELD_AT_MS) - expiries.due_count(HELD_AT_MS - 1)
}

impl MergedTable {
    pub fn hashes_with_held_fields(&self) -> impl Iterator<Item = &[u8]> {
        self.held.hashes.keys()
    }

    pub(crate) fn has_held_fields(&self, key: &[u8]) -> bool {
        self.held.hashes.contains(key)
    }

    /// Whether the field is held, and no concurrent write has outlived its expiry.
    pub(crate) fn is_field_reported_expired(&self, key: &[u8], name: &[u8]) -> bool {
        self.has_held_fields(key)
            && self.element_bytes(key, KIND, name).is_some_and(is_held)
            && self.field_lifetime(key, name, 0).is_none_or(|lifetime| lifetime.expire_at_ms == Some(0))
    }

    pub(in crate::crdt) fn has_only_held_fields(&self, key: &[u8]) -> bool {
        let hash = self.table_of(CrdtKind::Hash).get(key).map(|entry| entry.value);
        let (Some(ValueRef::Collection(hash)), Some(expiries)) = (hash, self.field_expiries(key)) else {
            return false;
        };
        hash.len() <= max_held_in(expiries)
            && hash
                .elements()
                .take(MAX_CHECKED_FIELDS)
                .all(|one| self.is_field_reported_expired(key, one.name))
    }

    /// Like [`MergedTable::is_newer_than`], for the value of a field.
    pub fn is_field_newer_than(&self, key: &[u8], name: &[u8], vector: &VersionVector) -> bool {
        self.element_bytes(key, CrdtKind::Hash, name).is_none_or(|field| read(field).is_newer_than(vector))
    }
}
