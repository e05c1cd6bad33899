//! The expiry of hash fields in merged keyspaces.
//!
//! A field's expiry is an element of its own ([`CrdtKind::FieldExpiry`]), so that setting it overwrites no
//! concurrent value or increment. Each of its versions names its *target*: the version of the field that was
//! visible to the writer. It applies only while that version is visible, so a concurrent `HSET` keeps the
//! expiry that it was written with, or none. `lifetime` decides among the versions that apply, and has
//! their format.

mod held;

pub(crate) use held::{HELD_AT_MS, held_in, max_held_in};

#[cfg(test)]
use super::element::{Fault, fault};
use super::lifetime::{self, Cutoff, Lifetime, NEVER, Setting, is_extended};
use super::table::read;
use super::view::{Scratch, value_of, visible_value};
use super::{CrdtKind, Dot, Element, MergedTable, Rule, element};
use crate::collection::CollectionRef;
use crate::collection::block::MAX_FIELD_EXPIRY_MS;
use crate::entry::ValueRef;

const KIND: CrdtKind = CrdtKind::FieldExpiry;

/// The default if the field has only increments.
pub(crate) fn target(field: &Element) -> Dot {
    field.winner().map(|version| version.dot).unwrap_or_default()
}

/// Before cluster version 4, the latest deadline wins.
fn latest_for(settings: &[Setting], target: Dot) -> Option<&Setting> {
    settings.iter().filter(|setting| setting.target == target).max_by_key(|setting| setting.at_ms)
}

fn has_lifetimes(expiry: &[u8], field: &[u8]) -> bool {
    element::versions_in(expiry).any(|version| is_extended(KIND, version.value))
        || element::versions_in(field).any(|version| version.rule != Rule::Always)
}

/// Takes the encoded elements of the field's expiry and of the field.
pub(crate) fn lifetime(expiry: &[u8], field: &[u8], now_ms: u64) -> Lifetime {
    let settings = lifetime::settings_in(KIND, expiry);
    if !has_lifetimes(expiry, field) {
        return Lifetime::of(latest_for(&settings, target(&read(field))).cloned());
    }
    let applies = |setting: &Setting, ended: &Cutoff| match setting.visible_in(field, ended) {
        #[cfg(test)]
        _ if fault::is(Fault::FieldExpiryUnbound) => true,
        Some(visible) => visible.dot == setting.target,
        // An increment keeps its expiry if the value that it was added to is purged.
        None => setting.target == Dot::default() || setting.repeats.is_some(),
    };
    // Increments have no time. One that did not repeat an expiry that others repeat came after its removal.
    let is_repeated = settings.iter().all(|setting| setting.repeats.is_some());
    Lifetime::resolve(&settings, now_ms, applies, |cutoff, recreated| {
        cutoff.spares(field, recreated || is_repeated)
    })
}

pub(crate) fn deadline(expiry: &[u8], field: &[u8], now_ms: u64) -> Option<u64> {
    lifetime(expiry, field, now_ms).expire_at_ms.filter(|at_ms| *at_ms <= MAX_FIELD_EXPIRY_MS)
}

/// The value of an encoded field, without the writes of its ended lifetimes.
pub(crate) fn live_value<'a>(
    (name, field): (&[u8], &'a [u8]),
    expiries: &CollectionRef<'_>,
    now_ms: u64,
    scratch: &'a Scratch,
) -> &'a [u8] {
    if let Some(only) = element::only_version(field) {
        return only.value;
    }
    match expiries.get(name).and_then(|expiry| lifetime(expiry, field, now_ms).cutoff) {
        Some(cutoff) => scratch
            .alloc(value_of(CrdtKind::Hash, &cutoff.remainder(&read(field), false)).unwrap_or_default()),
        None => visible_value(CrdtKind::Hash, field, scratch),
    }
}

/// The earliest deadline for any target, under which the element is indexed. It does not depend on the field,
/// because a snapshot reads the two at different times.
pub(super) fn check_at_ms(expiry: &Element) -> Option<u64> {
    let earliest = if expiry.versions().iter().any(|version| is_extended(KIND, &version.value)) {
        let is_held = expiry.versions().iter().all(|version| lifetime::is_held(KIND, &version.value));
        if is_held { Some(HELD_AT_MS) } else { lifetime::earliest_deadline(expiry) }
    } else {
        let settings = Vec::from_iter(expiry.versions().iter().map(|version| Setting::of(KIND, version)));
        settings.iter().filter_map(|setting| latest_for(&settings, setting.target)?.deadline()).min()
    };
    earliest.filter(|at_ms| *at_ms <= MAX_FIELD_EXPIRY_MS)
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

    /// `None` unless the field and its expiry exist.
    pub(crate) fn field_lifetime(&self, key: &[u8], name: &[u8], now_ms: u64) -> Option<Lifetime> {
        Some(lifetime(
            self.field_expiries(key)?.get(name)?,
            self.element_bytes(key, CrdtKind::Hash, name)?,
            now_ms,
        ))
    }

    /// Whether the field's expiry follows the rules of cluster version 4.
    pub(crate) fn has_field_lifetimes(&self, key: &[u8], name: &[u8]) -> bool {
        let [expiry, field] =
            [KIND, CrdtKind::Hash].map(|kind| self.element_bytes(key, kind, name).unwrap_or_default());
        has_lifetimes(expiry, field)
    }

    /// The id of the replica that set the earliest expiry of a field, if that is before the key's own.
    pub(super) fn field_expiry_origin(&self, key: &[u8]) -> Option<u64> {
        let expiries = self.field_expiries(key)?;
        let at_ms = expiries
            .first_field_expiry_ms()
            .filter(|at_ms| *at_ms < self.expire_at_ms(key).unwrap_or(NEVER).min(HELD_AT_MS))?;
        let expiry = read(expiries.get(expiries.due(at_ms).next()?)?);
        Some(expiry.versions().iter().find(|version| lifetime::deadline(&version.value) == at_ms)?.dot.origin)
    }
}

#[cfg(test)]
mod tests;
