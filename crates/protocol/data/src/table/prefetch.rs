//! Batched prefetching of the entries that are about to be read or changed.
//!
//! A lookup in a large table has two dependent cache misses: the leaf's slots, then the entry. Applying
//! mutations one by one serialises those misses. This module performs each step for the whole batch before
//! the next, so the misses overlap. The location of each entry is returned as a [`Hint`], which saves a
//! second search.
//!
//! Prefetching does not affect results: the table may change in between, so the user of a hint compares the
//! key.

use crate::entry::{Entry, is_collection_tag};
use crate::table::{Position, Table, position_of};

/// Maximum keys per batch: enough to overlap cache misses, few enough to avoid evicting prefetched lines.
const PREFETCH_BATCH: usize = 32;
const LINE_BYTES: usize = 64;
/// Two or three cache lines.
pub(super) const PREFIX_BYTES: usize = 100;
/// Beyond this the processor notices the sequence by itself.
const MAX_ENTRY_BYTES: usize = 512;

/// A key's recent location, or its insertion point.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hint {
    pub(super) leaf: usize,
    pub(super) index: usize,
}

impl Table {
    /// Prefetches only the first [`Table::PREFETCH_BATCH`] keys.
    pub fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) -> [Hint; PREFETCH_BATCH] {
        self.prefetch_with(keys, false, PREFIX_BYTES)
    }

    /// Like [`Table::prefetch`], also for the keys' records of accesses, and this much of each entry.
    pub fn prefetch_for_apply<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]>,
        entry_bytes: usize,
    ) -> [Hint; PREFETCH_BATCH] {
        self.prefetch_with(keys, true, entry_bytes.clamp(PREFIX_BYTES, MAX_ENTRY_BYTES))
    }

    #[inline]
    fn prefetch_with<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]>,
        needs_accesses: bool,
        entry_bytes: usize,
    ) -> [Hint; PREFETCH_BATCH] {
        let mut hints = [Hint::default(); PREFETCH_BATCH];
        let mut targets = [(0, self.leaves.leaf(0)); PREFETCH_BATCH];
        let mut count = 0;
        for ((target, hint), key) in targets.iter_mut().zip(&mut hints).zip(keys) {
            let position = position_of(key);
            hint.leaf = self.leaves.find(position);
            *target = (position, self.leaves.leaf(hint.leaf));
            prefetch(target.1);
            count += 1;
        }
        let targets = &targets[..count];
        if let Some(accounting) = self.accounting.as_ref().filter(|_| needs_accesses) {
            accounting.prefetch(targets.iter().map(|(position, _)| *position));
        }
        let mut slots = [&[][..]; PREFETCH_BATCH];
        for (slots, (position, leaf)) in slots.iter_mut().zip(targets) {
            *slots = leaf.slots_near(*position);
        }
        prefetch_all(&slots[..count]);
        let mut entries = [&[][..]; PREFETCH_BATCH];
        for ((entry, hint), (position, leaf)) in entries.iter_mut().zip(&mut hints).zip(targets) {
            hint.index = leaf.lower_bound(*position);
            *entry = leaf.entry_prefix(hint.index, entry_bytes);
        }
        prefetch_all(&entries[..count]);
        // A small collection is searched from its beginning to its end.
        for (((position, leaf), hint), entry) in targets.iter().zip(&hints).zip(&entries) {
            if entry.first().is_some_and(|tag| is_collection_tag(*tag)) {
                leaf.packed_collection(hint.index, *position).iter().step_by(LINE_BYTES).for_each(prefetch);
            }
        }
        hints
    }

    /// A single key has no cache misses to overlap.
    pub(crate) fn hint_of(&self, key: &[u8]) -> Hint {
        let position = position_of(key);
        let leaf = self.leaves.find(position);
        Hint { leaf, index: self.leaves.leaf(leaf).lower_bound(position) }
    }

    /// Like [`Table::get`]. A wrong hint is harmless.
    #[inline]
    pub fn get_with(&self, key: &[u8], hint: Option<&Hint>) -> Option<Entry<'_>> {
        hint.and_then(|hint| self.entry_at(hint, key)).or_else(|| self.get(key))
    }

    #[inline(always)]
    pub(super) fn entry_at(&self, hint: &Hint, key: &[u8]) -> Option<Entry<'_>> {
        let leaf = self.leaves.get(hint.leaf).filter(|leaf| hint.index < leaf.len())?;
        Some(leaf.entry(hint.index)).filter(|entry| entry.key == key)
    }

    /// The hint must name an entry.
    #[inline]
    pub(crate) fn position_at(&self, hint: &Hint) -> Position {
        self.leaves.leaf(hint.leaf).position(hint.index)
    }

    pub const PREFETCH_BATCH: usize = PREFETCH_BATCH;
}

/// Issues one prefetch per piece first, so that their page walks overlap: a page walk stalls later
/// instructions, and is slowest in a virtual machine.
pub(super) fn prefetch_all<T>(pieces: &[&[T]]) {
    pieces.iter().filter_map(|piece| piece.last()).for_each(prefetch);
    for piece in pieces {
        let mut at = 0;
        while let Some(value) = piece.get(at) {
            prefetch(value);
            at += LINE_BYTES / size_of::<T>();
        }
    }
}

/// Prefetches the first cache line of `value`. Unlike a load, this does not wait for the data.
#[allow(unsafe_code)]
#[inline]
pub(super) fn prefetch<T>(value: &T) {
    let _address = std::ptr::from_ref(value).cast::<i8>();
    // SAFETY: the instruction exists on every x86-64 processor and has no effect visible to the program.
    #[cfg(target_arch = "x86_64")]
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(_address);
    }
    // SAFETY: the instruction exists on every AArch64 processor and has no effect visible to the program.
    #[cfg(target_arch = "aarch64")]
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) _address, options(nostack, readonly, preserves_flags));
    }
}
