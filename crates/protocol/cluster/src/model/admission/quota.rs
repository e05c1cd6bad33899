//! Bounds the time of requests that run after their turn, when a quorum has answered.
//!
//! They run while a batch is finished, where no clock is read, so the previous batch predicts their cost.

use std::time::Duration;

const TARGET: Duration = Duration::from_millis(30);
/// A shorter finish is mostly other work.
const MIN_MEASURED: Duration = Duration::from_millis(4);
/// Requests are costly if no more than these fit into a batch.
const FEW: usize = 32;

#[derive(Debug, Default)]
pub struct Quota {
    limit: Option<usize>,
    ran: usize,
}

impl Quota {
    /// How many requests a replica may run at once. At least one.
    pub fn limit(&self) -> usize {
        self.limit.unwrap_or(usize::MAX)
    }

    pub fn is_small(&self) -> bool {
        self.limit() <= FEW
    }

    pub fn on_run(&mut self, count: usize) {
        self.ran = self.ran.max(count);
    }

    /// Returns whether the batch has used its quota up.
    pub fn on_finished(&mut self, took: Duration) -> bool {
        let (ran, before) = (std::mem::take(&mut self.ran), self.limit());
        if ran > 0 {
            let fitting = || (ran as u128 * TARGET.as_micros()).div_ceil(took.as_micros()) as usize;
            self.limit = (took >= MIN_MEASURED).then(fitting);
        }
        consort_types::reached!("admission.quota_spent", ran >= before);
        ran >= before
    }
}
