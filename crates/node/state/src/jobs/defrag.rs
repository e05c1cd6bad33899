//! Decides when the workers defragment their tables, and with how much of their time.
//!
//! Fragmentation is the resident memory that is not allocated. No pass removes all of it, since blocks are
//! rounded up and threads have stacks. Passes therefore stop once one changes little, until it grows again.

use std::time::Duration;

use consort_config::runtime::Settings;
use consort_process::stats::Counter;
use consort_process::{allocator, system_memory};
use tokio::sync::Notify;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a pass or a release, unless the resident set is far above `maxmemory`.
const REST: Duration = Duration::from_secs(1);
/// A small `maxmemory` lowers `active-defrag-ignore-bytes` at most to this.
const MIN_IGNORED_BYTES: u64 = 4 << 20;

#[derive(Debug)]
pub struct Defrag {
    /// Tells each worker that a pass begins.
    pub starts: Vec<Notify>,
    /// The workers that have not finished the pass.
    pub busy_workers: Counter,
    /// The percentage of its time that each worker spends on the pass; 0 if there is none.
    pub effort_percent: Counter,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    used_bytes: u64,
    wasted_bytes: u64,
}

impl Sample {
    fn take() -> Sample {
        let used_bytes = allocator::allocated_bytes();
        Sample { used_bytes, wasted_bytes: system_memory::anonymous_bytes().saturating_sub(used_bytes) }
    }

    /// Releasing gigabytes takes too long for the calling thread.
    async fn after_release() -> Sample {
        let _ = tokio::task::spawn_blocking(|| allocator::release_pages(true)).await;
        Sample::take()
    }

    fn tolerated_bytes(self, settings: &Settings) -> u64 {
        let ignored = match (settings.defrag.ignored_bytes.get(), settings.maxmemory_bytes.get()) {
            (ignored, 0) => ignored,
            (ignored, limit) => ignored.min((limit / 10).max(MIN_IGNORED_BYTES)),
        };
        ignored.max((self.used_bytes / 100).saturating_mul(settings.defrag.lower_percent.get()))
    }

    fn needs_pass(self, irreducible_bytes: u64, settings: &Settings) -> bool {
        let tolerated = self.tolerated_bytes(settings);
        self.wasted_bytes > tolerated.max(irreducible_bytes + tolerated / 2)
    }

    fn is_urgent(self, settings: &Settings) -> bool {
        let limit = settings.maxmemory_bytes.get();
        limit > 0 && self.used_bytes + self.wasted_bytes > limit + limit / 4
    }

    /// Grows from `active-defrag-cycle-min` to `-max` between the two thresholds, as in Redis.
    fn effort_percent(self, settings: &Settings) -> u64 {
        let defrag = &settings.defrag;
        let (lower, most) = (defrag.lower_percent.get(), defrag.max_effort_percent.get());
        let least = if self.is_urgent(settings) { most } else { defrag.min_effort_percent.get().min(most) };
        let range = defrag.upper_percent.get().saturating_sub(lower).max(1);
        let excess = (self.wasted_bytes * 100 / self.used_bytes.max(1)).saturating_sub(lower).min(range);
        (least + (most - least) * excess / range).clamp(1, 99)
    }
}

impl Defrag {
    pub fn new(workers: usize) -> Defrag {
        let starts = (0..workers).map(|_| Notify::new()).collect();
        Defrag { starts, busy_workers: Counter::default(), effort_percent: Counter::default() }
    }

    /// Runs until cancelled.
    pub async fn run(&self, settings: &Settings) {
        let mut irreducible_bytes = 0;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if settings.defrag.enabled.get() == 0 {
                continue;
            }
            let sample = Sample::take();
            irreducible_bytes = sample.wasted_bytes.min(irreducible_bytes);
            if !sample.needs_pass(irreducible_bytes, settings) {
                continue;
            }
            // Free pages that the allocator has not yet released need no pass.
            let before = Sample::after_release().await;
            if before.needs_pass(irreducible_bytes, settings) {
                let is_complete = self.run_pass(before, settings).await;
                let after = Sample::after_release().await;
                let change = before.wasted_bytes.abs_diff(after.wasted_bytes)
                    + before.used_bytes.saturating_sub(after.used_bytes);
                let is_settled = change < after.tolerated_bytes(settings).max(MIN_IGNORED_BYTES) / 4;
                irreducible_bytes = if is_complete && is_settled { after.wasted_bytes } else { 0 };
            }
            if !sample.is_urgent(settings) {
                tokio::time::sleep(REST).await;
            }
        }
    }

    /// Returns false if `activedefrag` was turned off meanwhile.
    async fn run_pass(&self, first: Sample, settings: &Settings) -> bool {
        self.effort_percent.set(first.effort_percent(settings));
        self.busy_workers.set(self.starts.len() as u64);
        self.starts.iter().for_each(Notify::notify_one);
        let mut is_enabled = true;
        while self.busy_workers.get() > 0 {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let sample = Sample::take();
            is_enabled &= settings.defrag.enabled.get() != 0;
            self.effort_percent.set(if is_enabled { sample.effort_percent(settings) } else { 0 });
            if sample.is_urgent(settings) {
                Sample::after_release().await;
            }
        }
        self.effort_percent.set(0);
        is_enabled
    }
}
