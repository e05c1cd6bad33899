//! The state of `CLIENT PAUSE` on this node.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use consort_process::clock::monotonic_ms;
use tokio::sync::Notify;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Paused {
    Writes,
    All,
}

#[derive(Debug, Default)]
pub struct Pause {
    /// Twice the end on the monotonic clock in milliseconds, plus 1 if all commands are paused.
    state: AtomicU64,
    ended: Notify,
}

impl Pause {
    /// As in Redis, overlapping pauses combine to the later end and the stricter mode.
    pub fn begin(&self, duration_ms: u64, is_all: bool) {
        let now_ms = monotonic_ms();
        let end_ms = now_ms.saturating_add(duration_ms).min(u64::MAX / 2);
        let _ = self.state.fetch_update(Ordering::AcqRel, Ordering::Acquire, |state| {
            let was_all = state / 2 > now_ms && state % 2 == 1;
            Some(2 * end_ms.max(state / 2) + u64::from(is_all || was_all))
        });
    }

    pub fn end(&self) {
        self.state.store(0, Ordering::Release);
        self.ended.notify_waiters();
    }

    /// Reads the clock only if there has been a pause.
    pub fn is_active(&self) -> bool {
        self.state.load(Ordering::Acquire) != 0 && self.current(monotonic_ms()).is_some()
    }

    pub fn current(&self, now_ms: u64) -> Option<Paused> {
        let state = self.state.load(Ordering::Acquire);
        (state / 2 > now_ms).then_some(if state % 2 == 1 { Paused::All } else { Paused::Writes })
    }

    /// Waits for the end of the pause, but at most for `limit`. Returns whether it has ended.
    pub async fn wait(&self, limit: Duration) -> bool {
        let mut ended = pin!(self.ended.notified());
        ended.as_mut().enable();
        let left_ms = (self.state.load(Ordering::Acquire) / 2).saturating_sub(monotonic_ms());
        if left_ms > 0 {
            // Both clocks round to milliseconds, and a pause must not end early.
            let _ = tokio::time::timeout(limit.min(Duration::from_millis(left_ms + 1)), ended).await;
        }
        self.current(monotonic_ms()).is_none()
    }
}
