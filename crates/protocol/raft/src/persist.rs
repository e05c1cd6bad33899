//! Tracks which writes submitted to storage are durable.
//!
//! Each submitted batch gets a number (the [`PersistToken`]) and a mark that records the last index, term and
//! vote. When the token completes, its mark says what is durable. Truncating the log also lowers the marks in
//! flight, so an old token never covers an entry that was rewritten later.

use std::collections::VecDeque;

use consort_types::{NodeId, PersistToken};

use crate::HardState;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Ballot {
    pub term: u64,
    pub vote: Option<NodeId>,
}

/// The state that becomes durable with a batch.
#[derive(Clone, Copy, Debug)]
struct Mark {
    number: u64,
    index: u64,
    ballot: Ballot,
    loss_count: Option<u64>,
    version: u64,
    promise_ms: u64,
}

#[derive(Debug)]
pub(super) struct Persistence {
    last_number: u64,
    in_flight: VecDeque<Mark>,
    written: Ballot,
    durable: Ballot,
    loss_count_written: Option<u64>,
    loss_count_durable: Option<u64>,
    version_durable: u64,
    promise_ms_written: u64,
    promise_ms_durable: u64,
    /// The commit index last emitted for persistence.
    commit_written: u64,
    disk_full: bool,
}

impl Persistence {
    /// `state` must already be durable.
    pub fn new(state: &HardState) -> Persistence {
        let HardState { term, vote, commit, version, loss_count, promise_ms, .. } = *state;
        let ballot = Ballot { term, vote };
        Persistence {
            last_number: 0,
            in_flight: VecDeque::new(),
            written: ballot,
            durable: ballot,
            loss_count_written: loss_count,
            loss_count_durable: loss_count,
            version_durable: version,
            promise_ms_written: promise_ms,
            promise_ms_durable: promise_ms,
            commit_written: commit,
            disk_full: false,
        }
    }

    pub fn is_disk_full(&self) -> bool {
        self.disk_full
    }

    pub fn set_disk_full(&mut self, full: bool) {
        self.disk_full = full;
    }

    pub fn commit_written(&self) -> u64 {
        self.commit_written
    }

    pub fn set_commit_written(&mut self, commit: u64) {
        self.commit_written = commit;
    }

    pub fn loss_count_written(&self) -> Option<u64> {
        self.loss_count_written
    }

    pub fn loss_count_durable(&self) -> Option<u64> {
        self.loss_count_durable
    }

    pub fn version_durable(&self) -> u64 {
        self.version_durable
    }

    pub fn promise_ms_written(&self) -> u64 {
        self.promise_ms_written
    }

    pub fn promise_ms_durable(&self) -> u64 {
        self.promise_ms_durable
    }

    pub fn written(&self) -> Ballot {
        self.written
    }

    pub fn durable(&self) -> Ballot {
        self.durable
    }

    /// Records a submitted batch that ends with this hard state and a log up to `index`.
    pub fn submit(
        &mut self,
        index: u64,
        ballot: Ballot,
        loss_count: Option<u64>,
        version: u64,
        promise_ms: u64,
    ) -> PersistToken {
        self.last_number += 1;
        self.written = ballot;
        self.loss_count_written = loss_count;
        self.promise_ms_written = promise_ms;
        self.in_flight.push_back(Mark {
            number: self.last_number,
            index,
            ballot,
            loss_count,
            version,
            promise_ms,
        });
        PersistToken(self.last_number)
    }

    /// The last index submitted up to `token`, unless that batch is already durable.
    pub fn index_of(&self, token: PersistToken) -> Option<u64> {
        let after = self.in_flight.partition_point(|mark| mark.number <= token.0);
        after.checked_sub(1).map(|position| self.in_flight[position].index)
    }

    /// Marks all batches up to `token` as durable. Returns the durable index if any batch was still in
    /// flight.
    pub fn complete(&mut self, token: PersistToken) -> Option<u64> {
        let mut durable_to = None;
        while let Some(mark) = self.in_flight.front()
            && mark.number <= token.0
        {
            durable_to = Some(mark.index);
            self.durable = mark.ballot;
            self.loss_count_durable = mark.loss_count;
            self.version_durable = mark.version;
            self.promise_ms_durable = mark.promise_ms;
            self.in_flight.pop_front();
        }
        durable_to
    }

    /// Records that the log restarts after `index`, which a durable snapshot covers.
    pub fn reset(&mut self, index: u64) {
        for mark in &mut self.in_flight {
            mark.index = index;
        }
    }

    pub fn truncated(&mut self, last: u64) {
        for mark in &mut self.in_flight {
            mark.index = mark.index.min(last);
        }
    }
}
