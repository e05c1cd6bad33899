//! Lets the host free large collections and tables on another thread.
//!
//! They consist of one allocation per few kilobytes, so freeing one would stall the clients of its worker.

use std::cell::OnceCell;

/// Smaller data is freed in a few microseconds.
pub(crate) const MIN_BYTES: usize = 1 << 20;

/// Memory that is freed by dropping it.
#[allow(missing_debug_implementations)]
pub struct Garbage {
    pub content: Box<dyn Send>,
    /// A low estimate of what that frees.
    pub bytes: u64,
}

type Disposer = Box<dyn Fn(Garbage)>;

thread_local! {
    static DISPOSER: OnceCell<Disposer> = const { OnceCell::new() };
}

/// Passes this thread's garbage to `disposer` from now on. Only the first call has an effect.
pub fn set_disposer(disposer: impl Fn(Garbage) + 'static) {
    DISPOSER.with(|current| drop(current.set(Box::new(disposer))));
}

/// Drops `garbage` at once if the thread has no disposer or is ending.
pub(crate) fn dispose(garbage: impl Send + 'static, bytes: u64) {
    let garbage = || Garbage { content: Box::new(garbage), bytes };
    let _ = DISPOSER.try_with(|disposer| disposer.get().map(|disposer| disposer(garbage())));
}
