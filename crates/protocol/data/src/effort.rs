//! Tells the host that a command is long while it runs, since nothing interrupts it.
//!
//! Effort is counted in elements, each of which takes some tens of nanoseconds. The count is rough, and
//! decides nothing about a command's result.

use std::cell::Cell;

thread_local! {
    static LEFT: Cell<usize> = const { Cell::new(usize::MAX) };
    static OBSERVER: Cell<fn()> = const { Cell::new(|| ()) };
}

pub fn set_observer(observer: fn()) {
    OBSERVER.set(observer);
}

/// Has this thread's observer called once, after this much effort.
#[inline]
pub fn notify_after(elements: usize) {
    LEFT.set(elements);
}

#[inline]
pub(crate) fn add(elements: usize) {
    match LEFT.get().checked_sub(elements) {
        Some(left) => LEFT.set(left),
        None => notify(),
    }
}

/// For a pass over a string.
pub(crate) fn add_bytes(bytes: usize) {
    add(bytes / 256);
}

#[cold]
fn notify() {
    LEFT.set(usize::MAX);
    OBSERVER.get()();
}
