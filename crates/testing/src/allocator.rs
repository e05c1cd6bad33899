//! The allocator of programs that run simulations. It is here because their own code is not optimised.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

use mimalloc::MiMalloc;

/// An allocator that counts the bytes a thread allocates, ignoring frees, during [`allocated_by`]. Otherwise
/// it adds only a thread-local read to the server's allocator, which matters because `xtask` also runs
/// the benchmarks and the limit server.
#[derive(Debug)]
pub struct CountingAllocator;

thread_local! {
    static ALLOCATED: Cell<Option<usize>> = const { Cell::new(None) };
}

fn count(bytes: usize) {
    // The thread-local may already be destroyed while a thread exits.
    let _ = ALLOCATED.try_with(|allocated| {
        if let Some(before) = allocated.get() {
            allocated.set(Some(before + bytes));
        }
    });
}

/// Returns the result of `act` and the bytes that it allocated on this thread.
pub fn allocated_by<T>(act: impl FnOnce() -> T) -> (T, usize) {
    ALLOCATED.set(Some(0));
    let result = act();
    (result, ALLOCATED.take().unwrap_or_default())
}

// SAFETY: every call is forwarded unchanged to `MiMalloc`, and counting does not allocate.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size);
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { MiMalloc.realloc(pointer, layout, size) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { MiMalloc.dealloc(pointer, layout) }
    }
}
