//! Moves patches into their base, after which they take no space.
//!
//! A [`Change::Fold`] revises the base in place and keeps its dot, so a concurrent `DEL` or `SET` still
//! removes it. Only the replica that wrote a version revises it, so the revisions have one order everywhere.
//! Replicas therefore converge whenever a fold is made. For it to go unnoticed, the base and the patches must
//! be *causally stable*: every write that is still to arrive has seen them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;

use super::{Effect, Patch, PatchSet, Span, patched};
use crate::crdt::edit::{edited_value, put_range};
use crate::crdt::element::{self, CausalContext};
use crate::crdt::table::read;
use crate::crdt::{Change, CrdtKind, Dot, MergedTable, Version, VersionVector};
use crate::sketch;
use crate::table::Position;

/// The approximate log space of a patch's removal, besides its key. Visiting a key counts alike.
const REMOVAL_BYTES: usize = 32;

/// What one mutation may still do.
#[derive(Clone, Copy, Debug)]
pub struct FoldLimits {
    /// Its size, which one patch may exceed.
    pub bytes: usize,
    /// The growth of the strings. A patch far beyond the end takes no memory until it is folded.
    pub growth: u64,
}

/// The value that a fold leaves.
pub fn folded_value(base: &[u8], ranges: &[u8], registers: &[u8]) -> Bytes {
    let mut value = Vec::from(edited_value(base, ranges));
    sketch::raise_registers(&mut value, registers);
    value.into()
}

/// Disjoint ranges of bits: the end of each, by its start.
#[derive(Default)]
struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    fn last_overlapping(&self, bits: &Range<u64>) -> Option<Range<u64>> {
        let (start, end) = self.0.range(..bits.end).next_back()?;
        (*end > bits.start).then_some(*start..*end)
    }

    fn insert(&mut self, mut bits: Range<u64>) {
        while let Some(other) = self.last_overlapping(&bits) {
            self.0.remove(&other.start);
            bits = bits.start.min(other.start)..bits.end.max(other.end);
        }
        self.0.insert(bits.start, bits.end);
    }
}

impl<'a> PatchSet<'a> {
    /// Stable patches that overlap no earlier one that would remain, apart from `kept`.
    fn foldable(
        self,
        key: &[u8],
        stable: &VersionVector,
        kept: Option<Span>,
        room: &mut usize,
    ) -> Vec<Patch<'a>> {
        let is_stable = |patch: &Patch<'_>| {
            let dots = element::versions_in(patch.stored).map(|version| version.dot);
            Some(patch.span) != kept
                && dots.chain(element::last_increments_in(patch.stored)).all(|dot| stable.covers(dot))
        };
        let bits_of = |patch: &Patch<'_>| (patch.span.effect != Effect::Raise).then(|| patch.span.range());
        let overhead = key.len() + REMOVAL_BYTES;
        let candidates = self.iter().filter(|patch| is_stable(patch) && !patch.has_siblings());
        let mut open = Vec::from_iter(candidates.take(1 + *room / overhead));
        let mut found = BTreeSet::from_iter(open.iter().copied());
        let Some(latest) = found.last().copied() else { return Vec::new() };
        // Searching below each patch separately would be quadratic where many overlap.
        while !open.is_empty() {
            let mut ranges = Ranges::default();
            open.drain(..).filter_map(|patch| bits_of(&patch)).for_each(|bits| ranges.insert(bits));
            let others = ranges.0.into_iter().flat_map(|(start, end)| self.overlapping(start..end));
            open.extend(others.filter(|other| *other < latest && found.insert(*other) && is_stable(other)));
        }
        // Siblings stay until a later write overlaps them.
        let keeps_siblings = |patch: &Patch<'a>| {
            patch.has_siblings() && self.overlapping(patch.span.range()).iter().all(|other| other <= patch)
        };
        let (mut folded, mut remaining) = (Vec::new(), Ranges::default());
        for patch in found {
            let is_blocked = bits_of(&patch).is_some_and(|bits| remaining.last_overlapping(&bits).is_some());
            if *room == 0 {
                break;
            } else if is_blocked || !is_stable(&patch) || keeps_siblings(&patch) {
                bits_of(&patch).into_iter().for_each(|bits| remaining.insert(bits));
            } else {
                *room = room.saturating_sub(overhead + patch.value.len());
                folded.push(patch);
            }
        }
        folded
    }
}

impl MergedTable {
    /// The changes with which the replica `origin` folds its strings from a position on, and where to
    /// continue. `stable` are the causally stable mutations.
    pub fn fold_changes(
        &self,
        (origin, stable): (u64, &VersionVector),
        from: Position,
        now_ms: u64,
        mut limits: FoldLimits,
    ) -> (Vec<Change>, Option<Position>) {
        let mut changes = Vec::new();
        for (position, entry) in self.table_of(CrdtKind::Patch).entries_from(from) {
            let folded = self.fold(entry.key, (origin, stable), now_ms, &mut limits);
            let may_have_more = folded.is_some();
            changes.extend(folded.into_iter().flatten());
            limits.bytes = limits.bytes.saturating_sub(REMOVAL_BYTES);
            if limits.bytes == 0 {
                return (changes, if may_have_more { Some(position) } else { position.checked_add(1) });
            }
        }
        (changes, None)
    }

    fn fold(
        &self,
        key: &[u8],
        (origin, stable): (u64, &VersionVector),
        now_ms: u64,
        limits: &mut FoldLimits,
    ) -> Option<Vec<Change>> {
        let string = self.string_bytes(key);
        let base =
            element::winner_among(element::versions_in(string)).filter(|base| base.dot.origin == origin)?;
        // The timestamps of the patches may still decide what has expired.
        let lifetime = self.lifetime(key, now_ms);
        let has_expired =
            lifetime.cutoff.is_some() || lifetime.expire_at_ms.is_some_and(|at_ms| at_ms <= now_ms);
        if has_expired || !element::is_covered(string, |dot| stable.covers(dot)) {
            return None;
        }
        let patches = self.patches(key)?;
        // The latest timestamp decides the key's type.
        let latest = || patches.iter().filter(|patch| !patch.is_counter).max().map(|patch| patch.span);
        let kept = self.holds_several_types(key).then(latest).flatten();
        let growth = patches.end().saturating_sub(base.value.len() as u64);
        limits.growth = limits.growth.checked_sub(growth)?;
        let mut folded =
            Some(patches.foldable(key, stable, kept, &mut limits.bytes)).filter(|all| !all.is_empty())?;
        // Writing zeros takes time too.
        limits.bytes = limits.bytes.saturating_sub((growth / 64) as usize);
        let key = Bytes::copy_from_slice(key);
        let mut changes = Vec::from_iter(folded.iter().map(|patch| Change::Remove {
            key: key.clone(),
            crdt_kind: CrdtKind::Patch,
            name: Bytes::copy_from_slice(&patch.span.name()),
            observed: if patch.is_counter { read(patch.stored).observed() } else { Vec::new() },
            spared: Vec::new(),
        }));
        let raised = folded.extract_if(.., |patch| patch.span.effect == Effect::Raise);
        let registers = raised.flat_map(|patch| patch.register()).collect();
        let (crdt_kind, name, ranges) =
            (CrdtKind::String, Bytes::new(), ranges_of(base.value, &mut folded).into());
        changes.push(Change::Fold { key, crdt_kind, name, base: base.dot, ranges, registers });
        Some(changes)
    }

    pub(in crate::crdt) fn apply_fold(
        &mut self,
        key: &[u8],
        base: Dot,
        (ranges, registers): (&[u8], &[u8]),
        context: CausalContext<'_>,
    ) {
        // The visible value stays the same, so a change feed has nothing to report.
        let keys = self.recorders.keys.take();
        let only = element::only_version(self.string_bytes(key))
            .filter(|only| only.dot == base && registers.is_empty());
        let header = only.map(|only| Version { revision: context.dot.counter, ..only.with_value(()) });
        if !header.is_some_and(|header| self.write_in_place(key, &header, ranges)) {
            let mut element = self.element(key, CrdtKind::String, b"");
            element.revise(base, context, |value| folded_value(value, ranges, registers));
            self.store(key, CrdtKind::String, b"", &element);
        }
        self.recorders.keys = keys;
    }
}

/// The bytes that the patches change, with one range for those that touch each other.
fn ranges_of(base: &[u8], mut patches: &mut [Patch<'_>]) -> Vec<u8> {
    patches.sort_unstable_by_key(|patch| patch.span);
    let mut ranges = Vec::new();
    while let Some(first) = patches.first() {
        let (mut bytes, mut count) = (first.span.bytes(), 1);
        while let Some(next) = patches.get(count).filter(|next| next.span.bytes().start <= bytes.end) {
            (bytes.end, count) = (bytes.end.max(next.span.bytes().end), count + 1);
        }
        let touching;
        (touching, patches) = patches.split_at_mut(count);
        put_range(&mut ranges, bytes.start, &patched(base, bytes.clone(), touching));
    }
    ranges
}
