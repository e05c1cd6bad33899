//! A thread's most recently freed small blocks, which are still in the processor's cache.
//!
//! The allocator hands out all other free blocks of a page first. In the pages that requests share with
//! stored data, nearly every allocation would then be a cache miss.
#![allow(unsafe_code)]

use std::alloc::Layout;
use std::cell::Cell;
use std::ptr::null_mut;

const STEP_BYTES: usize = 16;
const CLASSES: usize = 64;
const MAX_CLASS_BYTES: usize = 32 << 10;

/// A stack of free blocks, each of which begins with a pointer to the next.
struct Stack {
    top: Cell<*mut u8>,
    room_bytes: Cell<usize>,
}

thread_local! {
    static STACKS: [Stack; CLASSES] =
        const { [const { Stack { top: Cell::new(null_mut()), room_bytes: Cell::new(0) } }; CLASSES] };
}

/// The blocks of one size. Every thread must allocate them with the class's layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Class(usize);

impl Class {
    #[inline(always)]
    pub fn of(layout: Layout) -> Option<Class> {
        let index = layout.size().wrapping_sub(1) / STEP_BYTES;
        (index < CLASSES && layout.align() <= STEP_BYTES).then_some(Class(index))
    }

    #[inline(always)]
    pub fn layout(self) -> Layout {
        // SAFETY: the alignment is a power of two, and the size is small.
        unsafe { Layout::from_size_align_unchecked((self.0 + 1) * STEP_BYTES, STEP_BYTES) }
    }

    #[inline(always)]
    pub fn pop(self) -> Option<*mut u8> {
        STACKS.with(|stacks| {
            let Stack { top, room_bytes } = &stacks[self.0];
            let block = Some(top.get()).filter(|block| !block.is_null())?;
            // SAFETY: `push` has written a pointer to the block, which nobody else uses.
            top.set(unsafe { block.cast::<*mut u8>().read() });
            room_bytes.set(room_bytes.get() + self.layout().size());
            Some(block)
        })
    }

    /// Returns false if there is no room.
    ///
    /// # Safety
    /// `block` must have this class's layout, and be unused from now on.
    #[inline(always)]
    pub unsafe fn push(self, block: *mut u8) -> bool {
        STACKS.with(|stacks| {
            let Stack { top, room_bytes } = &stacks[self.0];
            let Some(room) = room_bytes.get().checked_sub(self.layout().size()) else { return false };
            room_bytes.set(room);
            // SAFETY: the layout has room and alignment for a pointer.
            unsafe { block.cast::<*mut u8>().write(top.replace(block)) };
            true
        })
    }
}

/// Passes this thread's blocks to `free`, during which none are kept, and sets whether later ones are.
pub(super) fn reset(is_enabled: bool, mut free: impl FnMut(*mut u8, Layout)) {
    for class in (0..CLASSES).map(Class) {
        let set_room = |bytes| STACKS.with(|stacks| stacks[class.0].room_bytes.set(bytes));
        while let Some(block) = class.pop() {
            set_room(0);
            free(block, class.layout());
        }
        set_room(if is_enabled { MAX_CLASS_BYTES } else { 0 });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::allocator::{defer_counts, reset_block_cache};

    #[test]
    fn blocks_are_reused_bounded_and_returned_without_changing_the_count() {
        let (counts, class) = (defer_counts(), Class::of(Layout::new::<[u8; 100]>()).unwrap());
        let (before, room) =
            (counts.pending_bytes(), || STACKS.with(|stacks| stacks[class.0].room_bytes.get()));
        reset_block_cache(true);
        let first = std::hint::black_box(vec![1u8; 100]);
        let address = first.as_ptr();
        drop(first);
        let mut reused = std::hint::black_box(vec![7u8; 97]);
        assert_eq!(reused.as_ptr(), address);
        for capacity in [112, 113, 5000] {
            reused.reserve_exact(capacity - 97);
        }
        reused.shrink_to_fit();
        assert_eq!(reused, [7; 97]);
        drop(std::hint::black_box(vec![reused; 1000]));
        assert_eq!(room(), MAX_CLASS_BYTES % 112);
        reset_block_cache(false);
        drop(std::hint::black_box(vec![1u8; 100]));
        assert_eq!((class.pop(), counts.pending_bytes()), (None, before));
    }
}
