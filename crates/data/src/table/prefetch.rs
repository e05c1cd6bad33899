//! Fetching what mutations will change into the cache, for several of them at once.
//!
//! A look-up in a big table waits for memory twice, one wait after the other: for the slots of a leaf, then for the entry. Applied
//! one after the other, mutations do so in turn. Here each step is taken for all of them before the next one, so that the processor
//! waits for all slots at once, and then for all entries at once. Where each entry stood is a [`Hint`], which spares looking for it again.
//!
//! It changes nothing and decides nothing: the table may be another one by then, and who takes a hint compares the key.

use crate::table::{Table, position_of};

/// Most keys that are looked at together: enough to wait together, few enough that nothing is pushed out of the cache again.
const TOUCHED_AT_ONCE: usize = 32;

/// Where a key stood a moment ago, or would have.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hint {
    pub(super) leaf: usize,
    pub(super) index: usize,
}

impl Table {
    /// Fetches the entries of these keys into the cache, or the places where they would stand, and says for each where that is; of the first
    /// [`Table::TOUCHED_AT_ONCE`].
    pub fn touch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) -> [Hint; TOUCHED_AT_ONCE] {
        let mut hints = [Hint::default(); TOUCHED_AT_ONCE];
        let mut places = [(0, self.leaves.leaf(0)); TOUCHED_AT_ONCE];
        let mut count = 0;
        for ((place, hint), key) in places.iter_mut().zip(&mut hints).zip(keys) {
            let position = position_of(key);
            hint.leaf = self.leaves.find(position);
            *place = (position, self.leaves.leaf(hint.leaf));
            prefetch(place.1);
            count += 1;
        }
        let places = &places[..count];
        let mut slots = [&[][..]; TOUCHED_AT_ONCE];
        for (slots, (position, leaf)) in slots.iter_mut().zip(places) {
            *slots = leaf.slots_near(*position);
        }
        prefetch_all(&slots[..count]);
        let mut entries = [&[][..]; TOUCHED_AT_ONCE];
        for ((entry, hint), (position, leaf)) in entries.iter_mut().zip(&mut hints).zip(places) {
            hint.index = leaf.lower_bound(*position);
            *entry = leaf.beginning_of(hint.index);
        }
        prefetch_all(&entries[..count]);
        hints
    }

    /// How many keys [`Table::touch`] looks at.
    pub const TOUCHED_AT_ONCE: usize = TOUCHED_AT_ONCE;
}

/// Fetches all cache lines of these pieces. A prefetch holds up what comes after it until its page is found, which takes longest in a virtual machine;
/// so first one is made for each piece, with nothing in between, and these pages are looked for at the same time.
pub(super) fn prefetch_all<T>(pieces: &[&[T]]) {
    const LINE_BYTES: usize = 64;
    pieces.iter().filter_map(|piece| piece.last()).for_each(prefetch);
    for piece in pieces {
        piece.iter().step_by(LINE_BYTES / size_of::<T>()).for_each(prefetch);
    }
}

/// Has the processor fetch the cache line in which `value` begins. Unlike a load this does not wait for it.
#[allow(unsafe_code)]
#[inline]
pub(super) fn prefetch<T>(value: &T) {
    let _address = std::ptr::from_ref(value).cast::<i8>();
    // SAFETY: every such processor has the instruction, which changes nothing that a program can see.
    #[cfg(target_arch = "x86_64")]
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(_address);
    }
    // SAFETY: the same.
    #[cfg(target_arch = "aarch64")]
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) _address, options(nostack, readonly, preserves_flags));
    }
}
