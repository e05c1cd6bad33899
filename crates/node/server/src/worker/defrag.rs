//! Runs the [defragmentation passes](consort_state::jobs::defrag) of one worker, in slices between its
//! batches.

use std::rc::Rc;
use std::time::{Duration, Instant};

use consort_process::allocator;

use super::Worker;

const SLICE: Duration = Duration::from_micros(500);
/// A worker with long batches gets few turns, so its slices are longer.
const MAX_SLICE: Duration = Duration::from_millis(10);

impl Worker {
    /// Runs until the worker stops.
    pub async fn defragment(self: Rc<Self>) {
        let defrag = self.node.context.jobs.defrag();
        loop {
            defrag.starts[self.index].notified().await;
            allocator::reset_block_cache(false);
            self.run_defrag_pass().await;
            allocator::release_pages(false);
            defrag.busy_workers.sub(1);
        }
    }

    async fn run_defrag_pass(&self) {
        let (defrag, stats) = (self.node.context.jobs.defrag(), &self.node.context.stats);
        let mut pass = self.engine.borrow().shard.begin_defrag();
        let mut has_more = true;
        while has_more && let effort @ 1.. = defrag.effort_percent.get() as u32 {
            let paused = Instant::now();
            tokio::time::sleep(SLICE * (100 - effort) / effort).await;
            let slice = (paused.elapsed() * effort / (100 - effort)).clamp(SLICE, MAX_SLICE);
            let began = Instant::now();
            while has_more && began.elapsed() < slice {
                has_more = self.engine.borrow_mut().shard.defragment(&mut pass);
            }
            stats.defrag_hits.add(std::mem::take(&mut pass.defragmenter.hits));
            stats.defrag_misses.add(std::mem::take(&mut pass.defragmenter.misses));
        }
    }
}
