//! The expiry of keys in merged keyspaces. An expiry that was written entirely before cluster version 4 keeps
//! the rules of that time: the latest deadline wins, and a key with a later write stays whole.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::element::{self, Element, HybridTime, Version};
use super::held::HELD_OFFSET_MS;
use super::lifetime::{self, Cutoff, Lifetime, Setting, created_after, deadline, is_deadline, is_extended};
use super::table::read;
use super::view::{Arena, visible_kind};
use super::{CrdtKind, Dot, MergedTable, Rule};
use crate::entry::Entry;

/// Up to this many elements are scanned on every check instead of cached.
const UNCACHED_ELEMENTS: usize = 64;
const MAX_REMAINDERS: usize = 64;

/// Results that take reading all elements of a key, and that every command needs until the key is purged.
#[derive(Debug, Default)]
pub(super) struct ExpiryCache {
    /// Whether anything has outlived the cutoff.
    outlived: RefCell<BTreeMap<Bytes, (Cutoff, bool)>>,
    /// Indexes in `remainders`.
    indexes: RefCell<BTreeMap<Bytes, (Cutoff, usize)>>,
    remainders: Arena<MergedTable>,
}

impl ExpiryCache {
    #[inline]
    pub fn forget(&mut self, key: &[u8]) {
        let (outlived, indexes) = (self.outlived.get_mut(), self.indexes.get_mut());
        if !outlived.is_empty() {
            outlived.remove(key);
        }
        if !indexes.is_empty() && (indexes.len() > MAX_REMAINDERS || indexes.contains_key(key)) {
            (self.indexes, self.remainders) = Default::default();
        }
    }

    fn any(&self, key: &[u8], cutoff: &Cutoff, results: impl Iterator<Item = bool>) -> bool {
        if let Some((_, found)) = self.outlived.borrow().get(key).filter(|(cached, _)| cached == cutoff) {
            return *found;
        }
        let mut count = 0;
        let found = results.inspect(|_| count += 1).any(|result| result);
        if count > UNCACHED_ELEMENTS {
            self.outlived.borrow_mut().insert(Bytes::copy_from_slice(key), (cutoff.clone(), found));
        }
        found
    }
}

impl MergedTable {
    /// The key's expiry as clients see it at `now_ms`, in wall-clock milliseconds.
    pub(crate) fn visible_expire_at_ms(&self, key: &[u8], now_ms: u64) -> Option<u64> {
        self.at(key, now_ms, false).1
    }

    /// A table that holds the key without the writes of its ended lifetimes, and the key's expiry.
    #[inline]
    pub(crate) fn live(&self, key: &[u8], now_ms: u64) -> (&MergedTable, Option<u64>) {
        self.at(key, now_ms, true)
    }

    #[inline]
    fn at(&self, key: &[u8], now_ms: u64, wants_table: bool) -> (&MergedTable, Option<u64>) {
        let Some(expiry) = self.expiry(key).filter(|expiry| expiry.expire_at_ms.is_some()) else {
            return (self, None);
        };
        let Lifetime { expire_at_ms, cutoff, .. } = self.lifetime_of(&expiry, now_ms);
        (cutoff.filter(|_| wants_table).map_or(self, |cutoff| self.remainder(key, cutoff)), expire_at_ms)
    }

    #[cold]
    fn remainder(&self, key: &[u8], cutoff: Cutoff) -> &MergedTable {
        let ExpiryCache { indexes, remainders, .. } = &self.expiry_cache;
        if let Some((_, index)) = indexes.borrow().get(key).filter(|(cached, _)| *cached == cutoff) {
            return remainders.get(*index);
        }
        let mut table = MergedTable::new();
        for crdt_kind in self.kinds_in_use().filter(|crdt_kind| *crdt_kind != CrdtKind::Expiry) {
            for (name, bytes) in self.stored_elements(key, crdt_kind) {
                let rest = cutoff.remainder(&read(bytes), false);
                if !rest.is_absent() {
                    table.store(key, crdt_kind, name, &rest);
                }
            }
        }
        indexes.borrow_mut().insert(Bytes::copy_from_slice(key), (cutoff, remainders.len()));
        remainders.alloc(table)
    }

    pub(crate) fn lifetime(&self, key: &[u8], now_ms: u64) -> Lifetime {
        self.expiry(key).map(|expiry| self.lifetime_of(&expiry, now_ms)).unwrap_or_default()
    }

    fn lifetime_of(&self, expiry: &Entry<'_>, now_ms: u64) -> Lifetime {
        let (key, bytes) = (expiry.key, expiry.value.as_string().unwrap_or_default());
        let (settings, string) = (lifetime::settings_in(CrdtKind::Expiry, bytes), self.string_bytes(key));
        if !has_lifetimes(bytes, string) {
            let at_ms = expiry.expire_at_ms.filter(|_| !self.is_lost(expiry, now_ms));
            return Lifetime::of(settings.into_iter().find(|setting| Some(setting.at_ms) == at_ms));
        }
        let applies = |setting: &Setting, ended: &Cutoff| {
            let is_unseen =
                |visible: &Version<&[u8]>| visible.rule != Rule::Base && !setting.has_seen(visible.dot);
            let unseen = setting.visible_in(string, ended).filter(is_unseen);
            #[cfg(test)]
            let unseen = unseen.filter(|_| !element::fault::is(element::Fault::StringExpiryUnbound));
            let has_own_expiry =
                |dot| settings.iter().any(|other| other.with_string && other.source() == dot);
            // An earlier release shows this only by writing both at once.
            let came_with_string = || {
                setting.since_ms == 0
                    && setting.repeats.is_none()
                    && setting.at_ms != lifetime::NEVER
                    && element::versions_in(string).any(|version| version.dot == setting.dot)
            };
            match setting.with_string || came_with_string() {
                true => unseen.is_none() && !self.hides_string(key),
                false => {
                    !unseen.is_some_and(|visible| visible.time > setting.time && has_own_expiry(visible.dot))
                }
            }
        };
        Lifetime::resolve(&settings, now_ms, applies, |cutoff, recreated| {
            let kinds = self.kinds_in_use().filter(|crdt_kind| crdt_kind.type_kind().is_some());
            let elements = kinds.flat_map(|crdt_kind| self.stored_elements(key, crdt_kind));
            self.expiry_cache.any(key, cutoff, elements.map(|(_, bytes)| cutoff.spares(bytes, recreated)))
        })
    }

    /// Whether the key's expiry follows the rules of cluster version 4.
    pub(crate) fn has_lifetimes(&self, key: &[u8]) -> bool {
        self.element_bytes(key, CrdtKind::Expiry, b"")
            .is_some_and(|bytes| has_lifetimes(bytes, self.string_bytes(key)))
    }

    /// Under the earlier rules:
    /// whether an expiry would remove data whose writer had not observed it. Either it belongs to a losing
    /// string (`SET ... EX` concurrent with a later `SET` or `SADD`), or it arrived late and the visible
    /// value was written after the deadline.
    fn is_lost(&self, expiry: &Entry<'_>, now_ms: u64) -> bool {
        let lost = self.hidden_strings(expiry.key);
        let has_expired = expiry.expire_at_ms.is_some_and(|at_ms| at_ms <= now_ms);
        // Fast path: a single value that has not expired needs no decoding.
        if lost.is_empty() && !has_expired {
            return false;
        }
        let element = expiry.value.as_string().map_or_else(Element::default, read);
        let applicable = element.versions().iter().filter(|version| !lost.contains(&version.dot));
        effective_deadline(applicable.clone()).is_none()
            || (has_expired && self.has_outlived(expiry.key, applicable))
    }

    fn hidden_strings(&self, key: &[u8]) -> Vec<Dot> {
        let string = self.table_of(CrdtKind::String).get(key).and_then(|entry| entry.value.as_string());
        let Some(bytes) = string else { return Vec::new() };
        let is_hidden = self.hides_string(key);
        if !is_hidden && element::version_count(bytes) <= 1 {
            return Vec::new();
        }
        let string = read(bytes);
        let visible = string.winner().filter(|_| !is_hidden).map(|version| version.dot);
        string.versions().iter().map(|version| version.dot).filter(|dot| Some(*dot) != visible).collect()
    }

    /// Whether any visible part of the key was written after all of these deadlines. A writer that knows an
    /// expiry rewrites it with each change, so such a writer found no key or no expiry. Because clocks
    /// differ, a write that seems later than a deadline may have existed when the expiry was set; its hybrid
    /// time is then earlier than the expiry's.
    fn has_outlived<'a>(&self, key: &[u8], expiry: impl Iterator<Item = &'a Version>) -> bool {
        let (deadlines, markers): (Vec<&Version>, Vec<&Version>) =
            expiry.partition(|version| is_deadline(deadline(&version.value)));
        let is_late = |time: HybridTime| {
            deadlines.iter().all(|expiry_version| {
                time > expiry_version.time && time.ms >= deadline(&expiry_version.value)
            })
        };
        if markers.iter().any(|markers| is_late(markers.time)) {
            return true;
        }
        let Some((crdt_kind, _)) = visible_kind(self, key) else { return false };
        let times = self.stored_elements(key, crdt_kind).map(|(_, bytes)| element::written_at(bytes));
        self.expiry_cache.any(key, &Cutoff::default(), times.map(|time| time.is_some_and(is_late)))
    }

    pub(crate) fn hides_string(&self, key: &[u8]) -> bool {
        visible_kind(self, key).is_some_and(|(crdt_kind, _)| crdt_kind != CrdtKind::String)
    }

    /// When the key must be checked for expiry, which may turn out not to apply.
    pub fn expire_at_ms(&self, key: &[u8]) -> Option<u64> {
        self.expiry(key)?.expire_at_ms.map(|at_ms| at_ms % HELD_OFFSET_MS)
    }

    /// Whether the key has any expiry state, including `PERSIST` and state left by a deleted key.
    pub(crate) fn has_expiry(&self, key: &[u8]) -> bool {
        self.expiry(key).is_some()
    }

    pub(super) fn expiry(&self, key: &[u8]) -> Option<Entry<'_>> {
        let expiries = Some(self.table_of(CrdtKind::Expiry)).filter(|expiries| !expiries.is_empty());
        expiries?.get(key)
    }
}

fn has_lifetimes(expiry: &[u8], string: &[u8]) -> bool {
    element::versions_in(expiry).any(|version| is_extended(CrdtKind::Expiry, version.value))
        || element::versions_in(string).any(|version| version.rule != Rule::Always)
}

/// The time under which a key's expiry is indexed.
pub(super) fn check_at_ms(expiry: &Element) -> Option<u64> {
    match expiry.versions().iter().any(|version| is_extended(CrdtKind::Expiry, &version.value)) {
        true if expiry
            .versions()
            .iter()
            .all(|version| lifetime::is_held(CrdtKind::Expiry, &version.value)) =>
        {
            lifetime::earliest_deadline(expiry).map(|at_ms| at_ms + HELD_OFFSET_MS)
        }
        true => lifetime::earliest_deadline(expiry),
        false => effective_deadline(expiry.versions().iter()),
    }
}

/// The deadline under the earlier rules.
fn effective_deadline<'a>(expiry: impl Iterator<Item = &'a Version>) -> Option<u64> {
    let (mut latest, mut cancelled) = (None, 0);
    for at_ms in expiry.map(|version| deadline(&version.value)) {
        match is_deadline(at_ms) {
            true => latest = latest.max(Some(at_ms)),
            false => cancelled = cancelled.max(at_ms),
        }
    }
    latest.filter(|deadline_ms| created_after(*deadline_ms) > cancelled)
}
