//! Keeps the log for the [checkpoints](consort_cluster::model::checkpoint) in the catalogue.
//!
//! Every replica keeps them, because any may lead when a reader returns. After a restart Raft's log begins at
//! the snapshot, but the disk still has the earlier entries.

use std::collections::VecDeque;

use consort_cluster::bug::Bug;
use consort_cluster::contract::footprint::ENTRY_OVERHEAD_BYTES;
use consort_cluster::contract::options::Options;
use consort_cluster::contract::recovered::Recovered;
use consort_cluster::model::keyspace_move::Stage;
use consort_cluster::model::placement::Placement;
use consort_raft::Raft;
use consort_types::{CATALOGUE, PartitionId, planted};

use super::log_budget;
use crate::Context;

/// A checkpoint holds back this multiple of the log size at which a snapshot is due. Beyond it, copying the
/// group again is cheaper than reading its log, which a starting node also loads into memory.
const BUDGET_FACTOR: u64 = 2;
const SAMPLES_PER_THRESHOLD: u64 = 16;
/// Stands for the first checkpoint of a move, whose position is already past when the catalogue stores it.
const UPCOMING: u64 = u64::MAX;

#[derive(Debug, Default)]
pub(super) struct History {
    /// The indexes after which readers will continue.
    checkpoints: Vec<u64>,
    /// Earlier checkpoints are given up, because entries up to this index are damaged.
    damaged: u64,
    /// The start of the log on disk and of Raft's log at startup, until the log is trimmed.
    pub recovered_starts: Option<(u64, u64)>,
    /// The last index counted with the size of the entries up to it, and some earlier values of that pair.
    counted: (u64, u64),
    samples: VecDeque<(u64, u64)>,
}

impl History {
    pub fn new(recovered: &Recovered, options: &Options) -> History {
        let mut history = History { samples: [(0, 0)].into(), ..History::default() };
        for run in recovered.entries.runs() {
            history.grow(
                run.last(),
                run.bytes() as u64 + run.payloads.count() * ENTRY_OVERHEAD_BYTES,
                options,
            );
        }
        history
    }

    /// Returns true if a checkpoint may have exceeded its budget.
    #[inline]
    pub fn grow(&mut self, index: u64, bytes: u64, options: &Options) -> bool {
        if index > self.counted.0 {
            self.counted = (index, self.counted.1 + bytes);
        }
        let sampled = self.samples.back().map_or(0, |(_, bytes)| *bytes);
        let is_due = self.counted.1 - sampled > options.snapshot_log_bytes / SAMPLES_PER_THRESHOLD;
        if is_due {
            self.samples.push_back(self.counted);
        }
        is_due && !self.checkpoints.is_empty()
    }

    pub fn trim(&mut self, index: u64) {
        self.recovered_starts = None;
        self.samples.drain(..self.sample_before(index));
    }

    pub fn on_damaged(&mut self, index: u64) {
        self.damaged = self.damaged.max(index);
    }

    fn sample_before(&self, index: u64) -> usize {
        self.samples.partition_point(|(at, _)| *at <= index).saturating_sub(1)
    }

    fn bytes_after(&self, index: u64) -> u64 {
        self.counted.1 - self.samples[self.sample_before(index)].1
    }

    /// Returns true if the checkpoints have changed.
    pub fn follow(&mut self, partition: PartitionId, placement: &Placement) -> bool {
        let indexes =
            placement.checkpoints_in(partition).filter_map(|position| Some(position?.in_log()?.index));
        let copying = placement.moving.as_ref().filter(|moving| moving.stage == Stage::Copying);
        let is_upcoming = partition != CATALOGUE
            && copying.is_some_and(|moving| moving.source == partition.keyspace())
            && placement.checkpoints_in(partition).any(|position| position.is_none());
        let indexes = indexes.chain(is_upcoming.then_some(UPCOMING));
        std::mem::replace(&mut self.checkpoints, indexes.collect()) != self.checkpoints
    }

    pub fn await_checkpoints(&mut self, raft: &Raft) {
        let starts = self.recovered_starts.filter(|_| raft.last_index() > 0);
        consort_types::reached!("log.kept_for_unread_checkpoint", starts.is_some());
        self.checkpoints.extend(starts.map(|(on_disk, _)| on_disk));
    }

    /// The highest index up to which the checkpoints within their budget allow the log to be trimmed.
    #[inline]
    pub fn needed(&self, cx: &Context<'_>) -> u64 {
        if self.checkpoints.is_empty() || planted!(cx.options.raft, Bug::LogTrimmedPastCheckpoint) {
            return u64::MAX;
        }
        let budget = log_budget(cx, BUDGET_FACTOR);
        let first = self.start(cx.raft).max(self.damaged);
        let is_kept = |index: &u64| *index >= first && self.bytes_after(*index) <= budget;
        let is_upcoming = self.checkpoints.contains(&UPCOMING);
        consort_types::reached!("log.kept_for_first_checkpoint", is_upcoming);
        let possible = self.samples.iter().take_while(|_| is_upcoming).map(|(index, _)| first.max(*index));
        self.checkpoints.iter().copied().chain(possible).filter(is_kept).min().unwrap_or(u64::MAX)
    }

    /// The entries after this index can be fetched.
    pub fn start(&self, raft: &Raft) -> u64 {
        match self.recovered_starts {
            Some((on_disk, start)) if start == raft.log_start() && !self.checkpoints.is_empty() => on_disk,
            _ => raft.log_start(),
        }
    }
}
