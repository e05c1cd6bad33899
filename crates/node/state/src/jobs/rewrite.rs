//! The progress of `BGREWRITEAOF` across a node's workers.

use std::time::{Duration, Instant};

use consort_process::sync::Mutex;

#[derive(Clone, Copy, Debug, Default)]
pub struct RewriteStatus {
    /// When the rewrite in progress began.
    pub started: Option<Instant>,
    /// The number of rewrites started.
    pub count: u64,
    pub last_duration: Option<Duration>,
    pub last_failed: bool,
    pending_workers: usize,
    has_failed: bool,
}

#[derive(Debug, Default)]
pub struct Rewrite(Mutex<RewriteStatus>);

impl Rewrite {
    /// Returns false if a rewrite is already in progress.
    pub fn begin(&self, workers: usize) -> bool {
        let mut status = self.0.lock();
        if status.started.is_some() {
            return false;
        }
        (status.started, status.pending_workers, status.has_failed) = (Some(Instant::now()), workers, false);
        status.count += 1;
        true
    }

    pub fn finish_worker(&self, succeeded: bool) {
        let mut status = self.0.lock();
        status.has_failed |= !succeeded;
        status.pending_workers -= 1;
        if status.pending_workers == 0 {
            status.last_duration = status.started.take().map(|started| started.elapsed());
            status.last_failed = status.has_failed;
        }
    }

    pub fn status(&self) -> RewriteStatus {
        *self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewrite_ends_with_the_last_worker_and_fails_with_any() {
        let rewrite = Rewrite::default();
        assert!(rewrite.begin(2));
        rewrite.finish_worker(false);
        assert!(!rewrite.begin(2) && !rewrite.status().last_failed);
        rewrite.finish_worker(true);
        assert!(rewrite.status().last_failed && rewrite.status().started.is_none());
        assert!(rewrite.begin(1));
        rewrite.finish_worker(true);
        assert_eq!((rewrite.status().last_failed, rewrite.status().count), (false, 2));
    }
}
