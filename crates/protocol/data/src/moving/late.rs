//! Describes the writes of a merged replica that a forced move has left behind.
//!
//! The replica has overwritten the values that were moved, so it cannot tell whether a key has changed since.
//! A write can therefore be replayed only if its order does not matter, or if it created its key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::live;
use super::reader::pack;
use crate::collection::{Field, Kind};
use crate::crdt::{Change, CrdtKind, DeltaEntry, Dot, VersionVector};
use crate::load::Packed;
use crate::mutation::{MAX_BYTES, Mutation, MutationBuilder, Operation};
use crate::number::{Decimal, parse_integer};
use crate::view::{Found, View};

/// In increasing order of restriction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Replay {
    /// Increments and additions to sets. The `value` of an [`Operation::Increase`] is its amount.
    Commutes,
    /// The whole values, all of which the late writes produced.
    IfAbsent,
    /// The whole values.
    Never,
}

/// The late changes of one replica to the keys that it last wrote with `dot`.
#[derive(Debug)]
pub struct LateWrite {
    pub dot: Dot,
    pub mutation: Option<Mutation>,
    pub replay: Replay,
}

/// `entries` are those that `moved` does not cover. Several absent replicas may hold the same write, so only
/// the one that made it, `own`, offers it for replay.
pub fn late_writes(
    entries: &[DeltaEntry],
    moved: &VersionVector,
    own: u64,
    view: &View<'_>,
) -> Vec<LateWrite> {
    let mut by_key: BTreeMap<&Bytes, Vec<&DeltaEntry>> = BTreeMap::new();
    let is_fold = |entry: &DeltaEntry| {
        matches!(
            entry.change(),
            Change::Fold { crdt_kind: CrdtKind::String, .. }
                | Change::Prune { .. }
                | Change::Carry { .. }
                | Change::Remove { crdt_kind: CrdtKind::Patch, .. }
        )
    };
    let is_escrow = |entry: &DeltaEntry| matches!(element_of(entry), Some((CrdtKind::Escrow, _)));
    for entry in entries.iter().filter(|entry| !is_fold(entry) && !is_escrow(entry)) {
        by_key.entry(entry.change().key()).or_default().push(entry);
    }
    let mut by_dot: BTreeMap<(u64, u64), Vec<Bytes>> = BTreeMap::new();
    for (key, entries) in &by_key {
        for last in entries.iter().map(|entry| entry.dot()).fold(VersionVector::new(), with_dot).iter() {
            by_dot.entry((last.origin, last.counter)).or_default().push((*key).clone());
        }
    }
    let describe = |((origin, counter), keys): ((u64, u64), Vec<Bytes>)| {
        let commutes = |key: &Bytes| by_key[key].iter().all(|entry| commutes(entry, moved));
        let is_new = |key: &Bytes| {
            by_key[key].iter().all(|entry| entry.dot().origin == own)
                && is_whole(key, &by_key[key], moved, view)
        };
        let (mutation, replay) = match origin == own {
            true if keys.iter().all(commutes) => {
                let mut out = MutationBuilder::new();
                keys.iter().for_each(|key| push_additions(key, &by_key[key], own, &mut out));
                (out.finish(), Replay::Commutes)
            }
            true if keys.iter().all(is_new) => {
                (current_values(&keys, entries, moved, view), Replay::IfAbsent)
            }
            _ => (current_values(&keys, entries, moved, view), Replay::Never),
        };
        LateWrite { dot: Dot { origin, counter }, mutation, replay }
    };
    by_dot.into_iter().map(describe).collect()
}

/// For a replica that knows only which keys it wrote, each with its last write.
pub fn late_values(keys: BTreeMap<Bytes, Dot>, moved: &VersionVector, view: &View<'_>) -> Vec<LateWrite> {
    let mut by_dot: BTreeMap<(u64, u64), Vec<Bytes>> = BTreeMap::new();
    for (key, dot) in keys {
        by_dot.entry((dot.origin, dot.counter)).or_default().push(key);
    }
    let describe = |((origin, counter), keys): ((u64, u64), Vec<Bytes>)| LateWrite {
        dot: Dot { origin, counter },
        mutation: current_values(&keys, &[], moved, view),
        replay: Replay::Never,
    };
    by_dot.into_iter().map(describe).collect()
}

/// The operations that give these keys their current values. For a collection that is too large to list, only
/// the elements that were written after `moved`, and the removals among `entries`.
fn current_values(
    keys: &[Bytes],
    entries: &[DeltaEntry],
    moved: &VersionVector,
    view: &View<'_>,
) -> Option<Mutation> {
    let mut out = MutationBuilder::new();
    for key in keys {
        match (live(view, key), view.merged()) {
            (Some(Found::Collection(found)), Some(table)) if found.bytes() > MAX_BYTES => {
                let (kind, crdt_kind) = (found.kind, CrdtKind::from_collection_kind(found.kind));
                let is_late = |name, of| table.element(key, of, name).write_after(moved).is_some();
                found
                    .fields()
                    .filter(|field| {
                        is_late(field.name, crdt_kind) || is_late(field.name, CrdtKind::FieldExpiry)
                    })
                    .for_each(|field| out.push(&Operation::set_element(key, kind, field, true)));
                let changed =
                    entries.iter().filter(|entry| entry.change().key() == key).filter_map(element_of);
                for (_, name) in changed.filter(|(of, name)| *of == crdt_kind && !found.contains(name)) {
                    out.push(&Operation::RemoveElement { key, kind, name, at_end: None, score: &[] });
                }
                out.push(&Operation::Expire { key, expire_at_ms: found.expire_at_ms });
            }
            (Some(found), _) => {
                let (kind, bytes) = pack(key, &found, view);
                out.push(&Packed { kind, bytes: &bytes }.operation(key, found.expire_at_ms()));
            }
            (None, _) => out.push(&Operation::Delete { key }),
        }
    }
    out.finish()
}

fn with_dot(mut vector: VersionVector, dot: Dot) -> VersionVector {
    vector.raise(dot.origin, dot.counter);
    vector
}

fn element_of(entry: &DeltaEntry) -> Option<(CrdtKind, &Bytes)> {
    entry.change().element()
}

/// Compaction may have merged late increments with moved ones, and then their amount is unknown.
fn commutes(entry: &DeltaEntry, moved: &VersionVector) -> bool {
    match entry.change() {
        Change::Add { crdt_kind, .. } => *crdt_kind != CrdtKind::Patch && !moved.covers(entry.first_dot()),
        Change::Put { crdt_kind, .. } => *crdt_kind == CrdtKind::Set,
        Change::Edit { .. }
        | Change::Fold { .. }
        | Change::Remove { .. }
        | Change::Clear { .. }
        | Change::Carry { .. }
        | Change::Prune { .. } => false,
    }
}

/// Whether no part of the key's value is older than `entries`.
fn is_whole(key: &[u8], entries: &[&DeltaEntry], moved: &VersionVector, view: &View<'_>) -> bool {
    let is_set = |entry: &&&DeltaEntry| match entry.change() {
        Change::Put { crdt_kind, .. } => !matches!(crdt_kind, CrdtKind::Expiry | CrdtKind::FieldExpiry),
        // Other replicas' increments may be part of the value.
        Change::Add { addition, crdt_kind, name, .. } => {
            let element = view.merged().map(|table| table.element(key, *crdt_kind, name));
            !moved.covers(Dot { counter: addition.first, ..entry.dot() })
                && element.is_some_and(|element| {
                    element.versions().is_empty() && element.contributions().count() == 1
                })
        }
        Change::Edit { .. }
        | Change::Fold { .. }
        | Change::Remove { .. }
        | Change::Clear { .. }
        | Change::Carry { .. }
        | Change::Prune { .. } => false,
    };
    let names: BTreeSet<&[u8]> =
        entries.iter().filter(is_set).filter_map(|entry| Some(&element_of(entry)?.1[..])).collect();
    match live(view, key) {
        Some(Found::String(_)) => names.contains(&b""[..]),
        Some(Found::Collection(found)) => found.fields().all(|field| names.contains(field.name)),
        None => false,
    }
}

fn push_additions(key: &[u8], entries: &[&DeltaEntry], own: u64, out: &mut MutationBuilder) {
    let mut sums: BTreeMap<(u8, &[u8]), (CrdtKind, i128)> = BTreeMap::new();
    for entry in entries.iter().filter(|entry| entry.dot().origin == own) {
        let Some((crdt_kind, name)) = element_of(entry) else { continue };
        let (_, sum) = sums.entry((crdt_kind as u8, name)).or_insert((crdt_kind, 0));
        if let Change::Add { addition, .. } = entry.change() {
            *sum = sum.wrapping_add(addition.amount);
        }
    }
    for ((_, name), (crdt_kind, amount)) in sums {
        let value = Decimal::from_units(amount).print();
        out.push(&match crdt_kind.kind() {
            Some(Kind::Set) => {
                Operation::set_element(key, Kind::Set, Field { name, value: b"", expire_at_ms: None }, true)
            }
            kind => {
                let value = value.as_bytes();
                Operation::Increase { key, kind, name, amount, value, is_new: false, expire_at_ms: None }
            }
        });
    }
}

/// The commands that redo an operation of a lost write.
pub fn commands_of(operation: &Operation<'_>) -> Vec<Vec<Bytes>> {
    let Operation::Increase { key, kind, name, value, .. } = *operation else {
        return operation.as_commands();
    };
    let words: &[&[u8]] = match (kind, parse_integer(value).is_some()) {
        (None, true) => &[b"INCRBY", key, value],
        (None, false) => &[b"INCRBYFLOAT", key, value],
        (Some(Kind::SortedSet), _) => &[b"ZINCRBY", key, value, name],
        (Some(_), true) => &[b"HINCRBY", key, name, value],
        (Some(_), false) => &[b"HINCRBYFLOAT", key, name, value],
    };
    vec![words.iter().map(|word| Bytes::copy_from_slice(word)).collect()]
}
