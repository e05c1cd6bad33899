//! The thread that frees deleted collections and tables, so that workers do not stall their clients.
//!
//! Queued memory counts as free at once. Otherwise a write after a delete could fail, or evict keys.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};

use consort_cluster::model::memory::MemoryUsage;
use consort_data::disposal::Garbage;

use super::allocator;

const MAX_QUEUED: usize = 64;

static QUEUED_BYTES: AtomicU64 = AtomicU64::new(0);
static QUEUE: LazyLock<SyncSender<Garbage>> = LazyLock::new(|| {
    let (sender, receiver) = sync_channel(MAX_QUEUED);
    let started = std::thread::Builder::new().name("disposer".into()).spawn(move || {
        allocator::batch_counts();
        receiver.into_iter().for_each(free_queued);
    });
    if let Err(error) = started {
        tracing::warn!(%error, "cannot start a thread: workers free deleted values themselves");
    }
    sender
});

/// The caller frees `garbage` itself if the thread is missing or far behind, or if the node would stay full
/// by the estimate.
pub fn free(garbage: Garbage, usage: MemoryUsage) {
    let used_bytes = (usage.used_bytes + QUEUED_BYTES.load(Ordering::Relaxed)).saturating_sub(garbage.bytes);
    if (MemoryUsage { used_bytes, ..usage }).is_full() {
        return;
    }
    QUEUED_BYTES.fetch_add(garbage.bytes, Ordering::Relaxed);
    allocator::count(-(garbage.bytes as isize));
    if let Err(TrySendError::Full(garbage) | TrySendError::Disconnected(garbage)) = QUEUE.try_send(garbage) {
        free_queued(garbage);
    }
}

/// Replaces the estimate by the real size in one step, so that nothing is subtracted twice.
fn free_queued(Garbage { content, bytes }: Garbage) {
    let _deferred = allocator::defer_counts();
    drop(content);
    allocator::count(bytes as isize);
    QUEUED_BYTES.fetch_sub(bytes, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    struct ReportsThread(SyncSender<bool>);

    impl Drop for ReportsThread {
        fn drop(&mut self) {
            self.0.send(std::thread::current().name() == Some("disposer")).unwrap();
        }
    }

    #[test]
    fn only_a_node_that_stays_full_frees_on_its_worker() {
        for (used_bytes, is_queued) in [(1_200_000, false), (1_050_000, true), (850_000, true)] {
            let (sender, receiver) = sync_channel(1);
            let garbage = Garbage { content: Box::new(ReportsThread(sender)), bytes: 100_000 };
            let counts = allocator::defer_counts();
            free(garbage, MemoryUsage { used_bytes, limit_bytes: 1_000_000 });
            assert_eq!((counts.pending_bytes() < -50_000, receiver.recv()), (is_queued, Ok(is_queued)));
        }
    }
}
