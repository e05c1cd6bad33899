//! The allocator of programs that run simulations. It is here because their own code is not optimised.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

use mimalloc::MiMalloc;

/// An allocator that counts the bytes a thread allocates during [`allocated_by`] or [`retained_by`].
/// Otherwise it adds only a thread-local read to the server's allocator, which matters because `xtask` also
/// runs the benchmarks and the limit server.
#[derive(Debug)]
pub struct CountingAllocator;

thread_local! {
    /// The bytes allocated and freed.
    static COUNTS: Cell<Option<(usize, usize)>> = const { Cell::new(None) };
}

fn count(allocated: usize, freed: usize) {
    // The thread-local may already be destroyed while a thread exits.
    let _ = COUNTS.try_with(|counts| {
        if let Some(before) = counts.get() {
            counts.set(Some((before.0 + allocated, before.1 + freed)));
        }
    });
}

/// Returns the result of `act` and the bytes that it allocated on this thread.
pub fn allocated_by<T>(act: impl FnOnce() -> T) -> (T, usize) {
    COUNTS.set(Some((0, 0)));
    let result = act();
    (result, COUNTS.take().unwrap_or_default().0)
}

/// Like [`allocated_by`], less the bytes that it freed.
pub fn retained_by<T>(act: impl FnOnce() -> T) -> (T, usize) {
    COUNTS.set(Some((0, 0)));
    let result = act();
    (result, COUNTS.take().map_or(0, |(allocated, freed)| allocated.saturating_sub(freed)))
}

// SAFETY: every call is forwarded unchanged to `MiMalloc`, and counting does not allocate.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), 0);
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), 0);
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size, layout.size());
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { MiMalloc.realloc(pointer, layout, size) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(0, layout.size());
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { MiMalloc.dealloc(pointer, layout) }
    }
}
