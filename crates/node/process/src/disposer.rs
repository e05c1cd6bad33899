//! The thread that frees deleted collections and tables, so that workers do not stall their clients.

use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, sync_channel};

use consort_data::disposal::Garbage;

const MAX_QUEUED: usize = 64;

static QUEUE: LazyLock<SyncSender<Garbage>> = LazyLock::new(|| {
    let (sender, receiver) = sync_channel(MAX_QUEUED);
    let started = std::thread::Builder::new().name("disposer".into()).spawn(move || {
        super::allocator::batch_counts();
        receiver.into_iter().for_each(drop);
    });
    if let Err(error) = started {
        tracing::warn!(%error, "cannot start a thread: workers free deleted values themselves");
    }
    sender
});

/// The caller frees `garbage` itself if the thread is missing or far behind.
pub fn free_later(garbage: Garbage) {
    drop(QUEUE.try_send(garbage));
}
