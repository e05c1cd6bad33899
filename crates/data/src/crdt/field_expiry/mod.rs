//! The expiry of hash fields in merged keyspaces.
//!
//! A field's expiry is an element of its own ([`CrdtKind::FieldExpiry`]), so that setting it overwrites no
//! concurrent value or increment. Each of its versions names its *target*: the version of the field that was
//! visible to the writer. It applies only while that version is visible, so a concurrent `HSET` keeps the
//! expiry that it was written with, or none. Of the versions that apply, the latest deadline wins.
//!
//! ```text
//! value  deadline (all ones for none), the target's origin and counter (0 if the field has only increments);
//!        eight little-endian bytes each
//! ```

use bytes::Bytes;

#[cfg(test)]
use super::element::{Fault, fault};
use super::table::{NEVER, read};
use super::{CrdtKind, Dot, Element, MergedTable, Version};
use crate::collection::CollectionRef;
use crate::collection::block::MAX_FIELD_EXPIRY_MS;
use crate::entry::ValueRef;

/// The value of an expiry for the visible version of `field`.
pub(crate) fn value(expire_at_ms: Option<u64>, field: &Element) -> Bytes {
    let Dot { origin, counter } = target(field);
    [expire_at_ms.unwrap_or(NEVER), origin, counter].map(u64::to_le_bytes).concat().into()
}

pub(super) fn is_value(value: &[u8]) -> bool {
    value.len() == 3 * size_of::<u64>()
}

fn target(field: &Element) -> Dot {
    field.winner().map(|version| version.dot).unwrap_or_default()
}

/// The deadline and the target.
fn decode(version: &Version) -> (u64, Dot) {
    let number = |index: usize| {
        version
            .value
            .get(8 * index..)
            .and_then(<[u8]>::first_chunk)
            .map_or(NEVER, |bytes| u64::from_le_bytes(*bytes))
    };
    (number(0), Dot { origin: number(1), counter: number(2) })
}

fn deadline_for(expiry: &Element, target: Dot) -> Option<u64> {
    let versions = expiry.versions().iter().map(decode);
    #[cfg(test)]
    let versions =
        versions.map(|(at_ms, dot)| (at_ms, if fault::is(Fault::FieldExpiryUnbound) { target } else { dot }));
    let latest = versions.filter(|(_, dot)| *dot == target).map(|(at_ms, _)| at_ms).max();
    latest.filter(|at_ms| *at_ms <= MAX_FIELD_EXPIRY_MS)
}

/// When a field expires, given the encoded elements of its expiry and of itself.
pub(crate) fn deadline(expiry: &[u8], field: &[u8]) -> Option<u64> {
    deadline_for(&read(expiry), target(&read(field)))
}

/// The earliest deadline for any target, under which the element is indexed. It does not depend on the field,
/// because a snapshot reads the two at different times.
pub(super) fn check_at_ms(expiry: &Element) -> Option<u64> {
    expiry.versions().iter().filter_map(|version| deadline_for(expiry, decode(version).1)).min()
}

impl MergedTable {
    /// The encoded expiries of a hash, by field.
    pub(crate) fn field_expiries(&self, key: &[u8]) -> Option<CollectionRef<'_>> {
        let table = Some(self.table_of(CrdtKind::FieldExpiry)).filter(|table| !table.is_empty())?;
        match table.get(key)?.value {
            ValueRef::Collection(expiries) => Some(expiries),
            ValueRef::String(_) => None,
        }
    }

    pub fn has_field_expiries(&self, key: &[u8]) -> bool {
        self.field_expiries(key).is_some()
    }

    pub(crate) fn field_deadline(&self, key: &[u8], name: &[u8]) -> Option<u64> {
        deadline(self.field_expiries(key)?.get(name)?, self.element_bytes(key, CrdtKind::Hash, name)?)
    }

    /// The id of the replica that set the earliest expiry of a field, if that is before the key's own.
    pub(super) fn field_expiry_origin(&self, key: &[u8]) -> Option<u64> {
        let expiries = self.field_expiries(key)?;
        let at_ms = expiries
            .first_field_expiry_ms()
            .filter(|at_ms| *at_ms < self.expire_at_ms(key).unwrap_or(NEVER))?;
        let expiry = read(expiries.get(expiries.due(at_ms).next()?)?);
        Some(expiry.versions().iter().find(|version| decode(version).0 == at_ms)?.dot.origin)
    }
}

#[cfg(test)]
mod tests;
