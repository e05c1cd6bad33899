//! Checks the counters that have had a carry: an increment counts unless a removal has seen it.
//!
//! The one exception is a removal that a departed replica delivers after a carry whose anchor it has not
//! seen. That leaves the carried increments.

use std::collections::BTreeMap;

use consort_causal::Departed;
use consort_data::crdt::{Change, CrdtMutation, Dot, ElementName, MergedTable};

#[derive(Default)]
struct Counter<'a> {
    /// Each with its anchor.
    carries: Vec<(&'a CrdtMutation, Dot)>,
    increments: Vec<(Dot, i128)>,
    is_exempt: bool,
}

impl Counter<'_> {
    fn remove(&mut self, removal: &CrdtMutation, departed: &Departed) {
        let has_seen = |dot: Dot| dot == removal.dot || removal.vector.covers(dot);
        self.increments.retain(|(dot, _)| !has_seen(*dot));
        self.is_exempt |= departed.contains(removal.dot.origin)
            && self
                .carries
                .iter()
                .any(|(carry, anchor)| !has_seen(*anchor) && !carry.vector.covers(removal.dot));
    }
}

/// `table` is the result of `mutations`, which are in causal order.
pub(super) fn check(
    mutations: &[CrdtMutation],
    table: &MergedTable,
    departed: &Departed,
) -> Result<(), String> {
    let changes = || mutations.iter().flat_map(|it| it.changes.iter().map(move |change| (it, change)));
    let mut counters: BTreeMap<ElementName, Counter<'_>> = BTreeMap::new();
    for (mutation, change) in changes() {
        if let Change::Carry { key, crdt_kind, name, anchor, .. } = change {
            counters
                .entry((key.clone(), *crdt_kind, name.clone()))
                .or_default()
                .carries
                .push((mutation, *anchor));
        }
    }
    for (mutation, change) in changes() {
        for (element, counter) in counters.iter_mut().filter(|((key, ..), _)| key == change.key()) {
            let is_same = |kind, name| (&element.1, &element.2) == (kind, name);
            match change {
                Change::Add { crdt_kind, name, addition, .. } if is_same(crdt_kind, name) => {
                    counter.increments.push((mutation.dot, addition.amount));
                }
                // What an expiry leaves is not specified by increments.
                Change::Remove { spared, .. } if !spared.is_empty() => counter.is_exempt = true,
                Change::Put { crdt_kind, name, .. } | Change::Remove { crdt_kind, name, .. }
                    if is_same(crdt_kind, name) =>
                {
                    counter.remove(mutation, departed);
                }
                Change::Clear { .. } => counter.remove(mutation, departed),
                _ => {}
            }
        }
    }
    for ((key, kind, name), counter) in counters {
        consort_types::reached!("departed.late_removal", counter.is_exempt);
        let expected: i128 = counter.increments.iter().map(|(_, amount)| amount).sum();
        let found = table.element(&key, kind, &name).sum();
        if found != expected && !counter.is_exempt {
            return Err(format!("the increments of {key:?} {name:?} sum to {expected}, but it has {found}"));
        }
    }
    Ok(())
}
