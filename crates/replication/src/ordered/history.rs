//! The stable entries that readers have yet to see: keeping them for the
//! [checkpoints](crate::model::checkpoint) in the catalogue, and reading them.
//!
//! Every replica keeps them, because any may lead when a reader returns. After a restart Raft's log begins at
//! the snapshot, but the disk still has the earlier entries.

use std::collections::VecDeque;

use bytes::Bytes;
use consort_core::{Entry, EntryKind, planted};

use super::Replica;
use crate::bug::Bug;
use crate::catalogue::generation;
use crate::contract::footprint::ENTRY_OVERHEAD_BYTES;
use crate::contract::options::Options;
use crate::contract::recovered::Recovered;
use crate::model::export::LogPosition;
use crate::model::payload::Payload;
use crate::model::placement::Placement;

/// A checkpoint holds back this multiple of the log size at which a snapshot is due. Beyond it, copying the
/// group again is cheaper than reading its log, which a starting node also loads into memory.
const BUDGET_FACTOR: u64 = 2;
const SAMPLES_PER_THRESHOLD: u64 = 16;

#[derive(Debug, Default)]
pub(super) struct History {
    /// The indexes after which readers will continue.
    checkpoints: Vec<u64>,
    /// Earlier checkpoints are given up, because entries up to this index are damaged.
    damaged: u64,
    /// The start of the log on disk and of Raft's log at startup, until the log is trimmed.
    pub recovered_starts: Option<(u64, u64)>,
    /// The first index of a disk read for an export, which may outlast the leadership that began it.
    pub export_fetch: Option<u64>,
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
}

impl Replica {
    /// Keeps the recovered log until the catalogue has been read, which may have a checkpoint in it.
    pub fn await_checkpoints(&mut self) {
        let starts = self.history.recovered_starts.filter(|_| self.raft.last_index() > 0);
        self.history.checkpoints.extend(starts.map(|(on_disk, _)| on_disk));
    }

    /// Returns true if it trimmed the log.
    pub fn follow_checkpoints(&mut self, placement: &Placement) -> bool {
        let indexes =
            placement.checkpoints_in(self.partition).filter_map(|position| Some(position?.in_log()?.index));
        let start = self.raft.log_start();
        if std::mem::replace(&mut self.history.checkpoints, indexes.collect()) != self.history.checkpoints {
            self.compact();
        }
        self.raft.log_start() > start
    }

    /// The highest index up to which the checkpoints within their budget allow the log to be trimmed.
    pub(super) fn needed_by_checkpoints(&self) -> u64 {
        if self.history.checkpoints.is_empty()
            || self.disk_full
            || planted!(self.options.raft, Bug::LogTrimmedPastCheckpoint)
        {
            return u64::MAX;
        }
        let budget =
            self.options.snapshot_log_bytes.max(self.state.table().bytes()).saturating_mul(BUDGET_FACTOR);
        let first = self.history_start().max(self.history.damaged);
        let is_kept = |index: &u64| *index >= first && self.history.bytes_after(*index) <= budget;
        self.history.checkpoints.iter().copied().filter(is_kept).min().unwrap_or(u64::MAX)
    }

    /// The entries after this index can be fetched.
    pub(super) fn history_start(&self) -> u64 {
        match self.history.recovered_starts {
            Some((on_disk, start))
                if start == self.raft.log_start() && !self.history.checkpoints.is_empty() =>
            {
                on_disk
            }
            _ => self.raft.log_start(),
        }
    }

    /// Whether this once stable entry is part of this replica's history.
    pub(super) fn has_applied(&self, LogPosition { term, index }: LogPosition) -> bool {
        index <= self.state.applied()
            && match self.raft.term_at(index) {
                Some(own) => own == term,
                // Only a forced recovery replaces committed entries of an elected leader.
                None => {
                    index >= self.history_start()
                        && !self.raft.leader_may_lack_committed()
                        && generation(term) == generation(self.raft.term())
                }
            }
    }

    /// Returns the position reached, the mutations up to it, and the size of their entries.
    pub(super) fn changes_after(
        &self,
        mut position: LogPosition,
        last: u64,
        fetched: Option<&[Entry]>,
        max_bytes: usize,
    ) -> (LogPosition, Vec<Bytes>, u64) {
        let (mut changes, mut bytes, mut fetched) = (Vec::new(), 0, fetched.unwrap_or_default().iter());
        while position.index < last && bytes < max_bytes as u64 {
            let index = position.index + 1;
            let is_next = |entry: &&Entry| {
                entry.index == index && self.has_applied(LogPosition { term: entry.term, index })
            };
            let Some(entry) = fetched.next().filter(is_next).or_else(|| self.raft.entry_at(index)) else {
                break;
            };
            if entry.kind == EntryKind::Normal {
                let payload = Payload::decode(entry.payload.clone()).expect("the entry has been applied");
                changes.extend(payload.mutation.map(|mutation| mutation.0));
            }
            bytes += entry.payload.len() as u64 + ENTRY_OVERHEAD_BYTES;
            position = LogPosition { term: entry.term, index };
        }
        (position, changes, bytes)
    }
}
