//! Patches: writes to some bits of a string, or to registers of a HyperLogLog, which merge one by one.
//!
//! A patch is an ordinary element ([`CrdtKind::Patch`]), named by its [`Span`]. The visible string is its
//! *base*, the winning version, with the assignments applied in timestamp order, then the counters, and then
//! the registers. A writer replaces the counters that it overlaps, so that order shows only among concurrent
//! writes. `fold` moves patches into the base once all replicas have them.

mod cache;
mod fold;
mod span;
mod watched;

use std::ops::Range;

pub(super) use cache::Cache;
pub use fold::{FoldLimits, folded_value};
use span::REGISTER_CLASS;
pub(crate) use span::{Effect, NAME_BYTES, Span};
pub(super) use watched::Watched;

use super::table::read;
use super::view::value_of;
use super::{CrdtKind, Dot, HybridTime, MergedTable, Version, element};
use crate::collection::{CollectionRef, Content, Element as Stored};
use crate::entry::ValueRef;
use crate::sketch;

/// From this number on, a string's patches are not handled one by one where that can be avoided.
pub(crate) const MANY_PATCHES: usize = if cfg!(test) { 6 } else { 256 };

/// The patches of one string.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PatchSet<'a>(CollectionRef<'a>);

/// Patches sort in the order in which they apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Patch<'a> {
    is_counter: bool,
    stamp: (HybridTime, Dot),
    pub span: Span,
    value: &'a [u8],
    /// The encoded element.
    pub stored: &'a [u8],
}

fn span_of(stored: &Stored<'_>) -> Span {
    Span::from_name(stored.name).expect("stored names are well formed")
}

impl<'a> Patch<'a> {
    fn of(stored: Stored<'a>) -> Patch<'a> {
        let (span, winner) = (span_of(&stored), element::winner_among(element::versions_in(stored.value)));
        let (stamp, value) =
            winner.map(|winner| ((winner.time, winner.dot), winner.value)).unwrap_or_default();
        Patch { is_counter: span.is_counter(), stamp, span, value, stored: stored.value }
    }

    pub fn sum(&self) -> i128 {
        read(self.stored).sum()
    }

    fn register(&self) -> [u8; 3] {
        sketch::pack_register(self.span.first as u16, self.value.first().copied().unwrap_or(0))
    }

    /// The concurrent writes of other values to these bits. A single bit has only one other value, so that is
    /// not worth keeping.
    pub fn siblings(self) -> impl Iterator<Item = Version<&'a [u8]>> {
        element::versions_in(self.stored)
            .filter(move |version| self.span.bits > 1 && version.value != self.value)
    }

    pub fn has_siblings(self) -> bool {
        self.siblings().next().is_some()
    }
}

/// These bytes of `base`, padded with zeros, after the patches. They must contain each counter.
pub(crate) fn patched(base: &[u8], bytes: Range<u64>, patches: &mut [Patch<'_>]) -> Vec<u8> {
    let mut out = vec![0; (bytes.end - bytes.start) as usize];
    Span::of_bytes(0, base.len()).assign(base, &mut out, bytes.start);
    patches.sort_unstable();
    for patch in patches {
        match patch.is_counter {
            true => patch.span.add(patch.sum(), &mut out, bytes.start),
            false => patch.span.assign(patch.value, &mut out, bytes.start),
        }
    }
    out
}

impl<'a> PatchSet<'a> {
    pub fn count(self) -> usize {
        self.0.len()
    }

    pub fn iter(self) -> impl Iterator<Item = Patch<'a>> {
        self.0.elements().map(Patch::of)
    }

    /// Those of a class that begin at `first` or later, and those of the higher classes.
    fn seek(self, class: u8, first: u64) -> Box<dyn Iterator<Item = Stored<'a>> + 'a> {
        let name = Span::lowest_name(class, first);
        match self.0.content {
            Content::Tree(collection) => Box::new(collection.elements().iter_at(&name)),
            Content::Packed(_) => Box::new(self.0.elements().skip_while(move |one| *one.name < name[..])),
        }
    }

    /// The last patch of each class of bits.
    fn last_of_classes(self) -> impl Iterator<Item = Stored<'a>> {
        let last_below = move |class| match self.0.content {
            Content::Tree(collection) => {
                collection.elements().iter_back_before(&Span::lowest_name(class, 0)).next()
            }
            Content::Packed(_) => self.0.elements().take_while(|one| one.name[0] < class).last(),
        };
        std::iter::successors(last_below(REGISTER_CLASS), move |last| last_below(last.name[0]))
    }

    fn overlapping_in(self, class: u8, bits: Range<u64>) -> impl Iterator<Item = Stored<'a>> {
        self.seek(class, bits.start.saturating_sub((1 << class) - 1))
            .take_while(move |one| one.name[0] == class && span_of(one).first < bits.end)
            .filter(move |one| span_of(one).end() > bits.start)
    }

    pub fn overlapping(self, bits: Range<u64>) -> Vec<Patch<'a>> {
        self.last_of_classes()
            .flat_map(|last| self.overlapping_in(last.name[0], bits.clone()))
            .map(Patch::of)
            .collect()
    }

    /// The least length of the string; 0 if there are only registers.
    pub fn end(self) -> u64 {
        let furthest = |last: Stored<'a>| {
            let end = span_of(&last).end();
            let further = (last.name[0] > 0).then(|| self.overlapping_in(last.name[0], end..u64::MAX));
            further.into_iter().flatten().map(|one| span_of(&one).end()).fold(end, u64::max)
        };
        self.last_of_classes().map(furthest).max().unwrap_or(0).div_ceil(8)
    }

    pub fn has_registers(self) -> bool {
        self.seek(REGISTER_CLASS, 0).next().is_some()
    }

    /// Widens a range until it contains each counter that it overlaps, since a counter's bits depend on each
    /// other. Also returns the patches that matter to the range.
    pub fn with_counters(self, bytes: Range<u64>) -> (Range<u64>, Vec<Patch<'a>>) {
        let mut bits = 8 * bytes.start..8 * bytes.end;
        loop {
            let patches = self.overlapping(bits.clone());
            let counters = patches.iter().filter(|patch| patch.is_counter).map(|patch| patch.span);
            let needed =
                counters.fold(bits.clone(), |all, span| all.start.min(span.first)..all.end.max(span.end()));
            if needed == bits {
                return (bits.start / 8..bits.end.div_ceil(8), patches);
            }
            bits = needed;
        }
    }

    /// A range of the string, apart from registers.
    pub fn read(self, base: &[u8], bytes: Range<u64>) -> Vec<u8> {
        let (wider, mut patches) = self.with_counters(bytes.clone());
        let mut out = patched(base, wider.clone(), &mut patches);
        out.truncate((bytes.end - wider.start) as usize);
        out.drain(..(bytes.start - wider.start) as usize);
        out
    }

    pub fn whole(self, base: &[u8]) -> Vec<u8> {
        let mut value = self.read(base, 0..self.end().max(base.len() as u64));
        let registers = self.seek(REGISTER_CLASS, 0).flat_map(|one| Patch::of(one).register());
        sketch::raise_registers(&mut value, &Vec::from_iter(registers));
        value
    }
}

impl MergedTable {
    pub fn has_patches(&self) -> bool {
        !self.table_of(CrdtKind::Patch).is_empty()
    }

    #[inline]
    pub(crate) fn patches(&self, key: &[u8]) -> Option<PatchSet<'_>> {
        match self.has_patches().then(|| self.table_of(CrdtKind::Patch).get(key))??.value {
            ValueRef::Collection(all) => Some(PatchSet(all)),
            ValueRef::String(_) => None,
        }
    }

    /// The visible string, including its patches.
    pub(crate) fn whole_string(&self, key: &[u8]) -> Vec<u8> {
        let base = value_of(CrdtKind::String, &self.element(key, CrdtKind::String, b"")).unwrap_or_default();
        self.patches(key).map(|patches| patches.whole(&base)).unwrap_or(base)
    }
}

#[cfg(test)]
mod tests;
