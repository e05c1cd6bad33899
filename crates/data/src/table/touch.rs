//! Fetching what mutations will change into the cache, for several of them at once.
//!
//! A look-up in a big table waits for memory twice, one wait after the other: for the slots of a leaf, then for the entry. Applied
//! one after the other, mutations do so in turn. Here each step is taken for all of them before the next one, so that the processor
//! waits for all slots at once, and then for all entries at once. It changes nothing and decides nothing.

use crate::table::{Table, position_of};

/// Most keys that are looked at together: enough to wait together, few enough that nothing is pushed out of the cache again.
const TOUCHED_AT_ONCE: usize = 32;

impl Table {
    /// Fetches the entries of these keys into the cache, or the places where they would stand; of the first
    /// [`Table::TOUCHED_AT_ONCE`].
    pub fn touch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        let mut places = [(0, self.leaves.leaf(0)); TOUCHED_AT_ONCE];
        let mut count = 0;
        for (place, key) in places.iter_mut().zip(keys) {
            let position = position_of(key);
            *place = (position, self.leaves.leaf(self.leaves.find(position)));
            prefetch(place.1);
            count += 1;
        }
        for (position, leaf) in &places[..count] {
            leaf.touch_slots(*position);
        }
        for (position, leaf) in &places[..count] {
            leaf.touch_entry(leaf.lower_bound(*position));
        }
    }

    /// How many keys [`Table::touch`] looks at.
    pub const TOUCHED_AT_ONCE: usize = TOUCHED_AT_ONCE;
}

/// Has the processor fetch the cache line in which `value` begins. Unlike a load this holds up nothing that comes after it.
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
