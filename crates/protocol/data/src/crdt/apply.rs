//! Applies mutations to the CRDT state.

use std::collections::BTreeMap;

use super::change::Block;
use super::element::{self, CausalContext, Element, HybridTime, ObservedContribution};
use super::patch::{Layer, Prune, is_layer};
use super::table::{MergedTable, read};
use super::{Change, CrdtKind, CrdtMutation, Dot, Rule, VersionVector};
use crate::collection::Digest;
use crate::entry::ValueRef;
use crate::table::position_of;

impl MergedTable {
    /// Everything in the mutation's vector must have been applied, and the mutation itself must not. The
    /// table must hold the base of each of its [edits](CrdtMutation::edits).
    pub fn apply(&mut self, mutation: &CrdtMutation) {
        if mutation.changes.len() > 4 {
            let cleared = mutation.changes.iter().filter(|change| matches!(change, Change::Clear { .. }));
            self.prefetch_strings(cleared.map(|change| &change.key()[..]));
        }
        self.offset_folds(mutation, Digest::wrapping_add);
        self.apply_where(mutation, |_, _| true);
        self.offset_folds(mutation, Digest::wrapping_sub);
    }

    /// Overlaps the cache misses of coalesced `SET`s.
    pub(crate) fn prefetch_strings<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        self.table_of(CrdtKind::String).prefetch(keys);
    }

    /// Applies a mutation only to the kinds of keys for which `is_new` returns true.
    pub fn apply_where(&mut self, mutation: &CrdtMutation, is_new: impl Fn(CrdtKind, &[u8]) -> bool) {
        self.apply_changes(mutation.dot, mutation.time, &mutation.vector, mutation.changes.iter(), is_new);
    }

    pub(super) fn apply_changes<'a, 'b, B: Block<'b> + 'a>(
        &mut self,
        dot: Dot,
        time: HybridTime,
        vector: &VersionVector,
        changes: impl Iterator<Item = &'a Change<B>>,
        is_new: impl Fn(CrdtKind, &[u8]) -> bool,
    ) {
        let context = CausalContext { dot, vector };
        let mut changes = changes.peekable();
        // An element that a `Clear` removed and the next change rewrites, as in `SET`; stored only once.
        let mut remainder: Option<Element> = None;
        let mut previous: Option<&Change<B>> = None;
        while let Some(change) = changes.next() {
            let previous = previous.replace(change);
            match change {
                Change::Put { key, crdt_kind, .. }
                | Change::Remove { key, crdt_kind, .. }
                | Change::Add { key, crdt_kind, .. }
                | Change::Edit { key, crdt_kind, .. }
                | Change::Fold { key, crdt_kind, .. }
                | Change::Carry { key, crdt_kind, .. }
                    if !is_new(*crdt_kind, key.as_ref()) =>
                {
                    continue;
                }
                Change::Prune { key, .. } if !is_new(CrdtKind::Patch, key.as_ref()) => continue,
                Change::Prune { key, stable, kept } => {
                    self.apply_prune(key.as_ref(), Prune { context, stable, kept: kept.as_ref() })
                }
                Change::Fold { key, crdt_kind: crdt_kind @ CrdtKind::Patch, name, .. }
                | Change::Carry { key, crdt_kind, name, .. } => {
                    let (key, name) = (key.as_ref(), name.as_ref());
                    let mut element = self.element(key, *crdt_kind, name);
                    element.apply_change(context, time, change);
                    self.unnoticed(key, |table| table.store(key, *crdt_kind, name, &element));
                }
                Change::Fold { key, base, ranges, registers, .. } => self.unnoticed(key.as_ref(), |table| {
                    table.apply_fold(key.as_ref(), *base, (ranges.as_ref(), registers.as_ref()), context)
                }),
                Change::Put { key, crdt_kind, name, value, .. } => {
                    let (key, name) = (key.as_ref(), name.as_ref());
                    let mut element = remainder.take().unwrap_or_else(|| self.element(key, *crdt_kind, name));
                    element.apply_change(context, time, change);
                    match *crdt_kind == CrdtKind::String && !matches!(previous, Some(Change::Clear { .. })) {
                        true => self.conflicts.record_derived(key, element.versions(), dot),
                        false => self.conflicts.record(key, *crdt_kind, name, element.versions(), dot),
                    }
                    match *crdt_kind == CrdtKind::Patch
                        && is_layer(name)
                        && Layer::read(value.as_ref()).is_empty()
                    {
                        true => self.unnoticed(key, |table| table.store(key, *crdt_kind, name, &element)),
                        false => self.store(key, *crdt_kind, name, &element),
                    }
                }
                Change::Edit { key, base, ranges, observed, .. } => {
                    self.apply_edit(key.as_ref(), (*base, ranges.as_ref()), observed, context, time)
                }
                // A delta has one for each replaced edit, and decoding a large string for each would be slow.
                Change::Remove { key, crdt_kind: CrdtKind::String, observed, .. }
                    if observed.is_empty()
                        && !element::versions_in(self.string_bytes(key.as_ref()))
                            .any(|version| context.covers(version.dot)) => {}
                Change::Add { key, crdt_kind: CrdtKind::String, addition, .. } => {
                    self.add_to_string(key.as_ref(), dot, addition)
                }
                Change::Remove { key, crdt_kind, name, .. } | Change::Add { key, crdt_kind, name, .. } => {
                    let (key, name) = (key.as_ref(), name.as_ref());
                    let mut element = self.element(key, *crdt_kind, name);
                    let was_absent = element.is_absent();
                    element.apply_change(context, time, change);
                    if element.is_absent() && self.is_element_reported_expired(key, *crdt_kind, name) {
                        self.unnoticed(key, |table| table.store(key, *crdt_kind, name, &element));
                    } else if !(was_absent && element.is_absent()) {
                        self.store(key, *crdt_kind, name, &element);
                    }
                }
                Change::Clear { key, observed } => {
                    let key = key.as_ref();
                    let next = match changes.peek() {
                        Some(Change::Put {
                            key: put_key,
                            crdt_kind,
                            name,
                            value,
                            observed: observed_by_put,
                            rule,
                        }) if put_key.as_ref() == key && is_new(*crdt_kind, key) => {
                            // Fast path for `SET` over a string or a missing key.
                            let is_plain = *crdt_kind == CrdtKind::String
                                && *rule == Rule::Always
                                && observed.is_empty()
                                && observed_by_put.is_empty();
                            if is_plain
                                && self.kinds_in_use().all(|crdt_kind| is_new(crdt_kind, key))
                                && self.set_string(key, value.as_ref(), time, context)
                            {
                                changes.next();
                                continue;
                            }
                            Some((*crdt_kind, name.as_ref()))
                        }
                        _ => None,
                    };
                    if next.is_some() || !self.is_reported_expired(key) {
                        remainder = self.clear(key, context, observed, &is_new, next);
                        continue;
                    }
                    self.unnoticed(key, |table| drop(table.clear(key, context, observed, &is_new, None)));
                    if self.has_value(key) {
                        self.record_key(key);
                    }
                }
            }
            if let Change::Put { key, crdt_kind, name, .. }
            | Change::Add { key, crdt_kind, name, .. }
            | Change::Edit { key, crdt_kind, name, .. } = change
            {
                // While a log replays over a snapshot, the other kinds may be ahead.
                let key = key.as_ref();
                let is_ahead = || CrdtKind::ALL.iter().any(|crdt_kind| !is_new(*crdt_kind, key));
                self.record_hidden(key, (*crdt_kind, name.as_ref()), |dot| context.covers(dot) || is_ahead());
            }
        }
    }

    /// Removes a key's observed elements. The remainder of `next` may be returned instead of stored.
    fn clear<'b, B: Block<'b>>(
        &mut self,
        key: &[u8],
        context: CausalContext<'_>,
        observed: &[(CrdtKind, B, Vec<ObservedContribution>)],
        is_new: &dyn Fn(CrdtKind, &[u8]) -> bool,
        next: Option<(CrdtKind, &[u8])>,
    ) -> Option<Element> {
        let mut remainder = None;
        let observed: BTreeMap<(CrdtKind, &[u8]), &[ObservedContribution]> = observed
            .iter()
            .map(|(crdt_kind, name, observed)| ((*crdt_kind, name.as_ref()), &observed[..]))
            .collect();
        let position = position_of(key);
        for crdt_kind in self.kinds_in_use() {
            if !is_new(crdt_kind, key) {
                continue;
            }
            let Some(entry) = self.table_of(crdt_kind).get_at(position, key) else { continue };
            let is_covered = |bytes: &[u8]| element::is_covered(bytes, |dot| context.covers(dot));
            let survivors = match entry.value {
                ValueRef::String(bytes) => is_covered(bytes).then(Vec::new),
                _ if self.summaries.get(crdt_kind, key).is_some_and(|all| all.is_covered(context)) => {
                    Some(Vec::new())
                }
                ValueRef::Collection(collection) => {
                    let survivors = collection.elements().filter_map(|stored| {
                        let mut element =
                            read(Some(crdt_kind.bytes_in(stored.value)).filter(|bytes| !is_covered(bytes))?);
                        element.remove(
                            context,
                            observed.get(&(crdt_kind, stored.name)).copied().unwrap_or_default(),
                        );
                        (!element.is_absent()).then(|| (stored.name.to_vec(), element))
                    });
                    let half = collection.len() / 2;
                    Some(survivors.take(half + 1).collect::<Vec<_>>())
                        .filter(|survivors| survivors.len() <= half)
                }
            };
            // Storing a few survivors again is cheaper than removing the others one by one.
            if let Some(survivors) = survivors {
                self.remove_all(key, crdt_kind);
                survivors.iter().for_each(|(name, element)| self.store(key, crdt_kind, name, element));
                continue;
            }
            let names: Vec<_> = self.stored_elements(key, crdt_kind).map(|(name, _)| name.to_vec()).collect();
            for name in names {
                let mut element = self.element(key, crdt_kind, &name);
                let observed = observed.get(&(crdt_kind, &name[..])).copied().unwrap_or_default();
                if next == Some((crdt_kind, &name[..])) {
                    element.remove(context, observed);
                    remainder = Some(element);
                    continue;
                }
                let before = element.clone();
                element.remove(context, observed);
                if element != before {
                    self.store(key, crdt_kind, &name, &element);
                }
            }
        }
        remainder
    }
}
