//! Resumes a keyspace move from a [checkpoint](consort_cluster::model::checkpoint), by reading the log after it. A
//! source marks the keys that have changed, and a target looks for flushes.

use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::checkpoint::{GroupPosition, SourceCheckpoint};
use consort_cluster::model::export::LogPosition;
use consort_cluster::model::keyspace_move::{MoveReply, batch_bytes};
use consort_data::Mutation;
use consort_types::{Entry, planted};

use super::log::{Reader, Rest};
use crate::Replica;

/// The entries that are read at a time, as a multiple of a batch.
const BATCHES_PER_STEP: usize = 4;

#[derive(Clone, Copy, Debug)]
pub(crate) enum LogScan {
    /// The session itself sees the entries after `last`.
    Reading {
        after: LogPosition,
        last: u64,
    },
    Ended {
        is_resumable: bool,
    },
}

impl Replica {
    /// `None` until the log has been read. Each repetition of the request reads more.
    pub(crate) fn resume_move(
        &mut self,
        from: &GroupPosition,
        source: Option<&SourceCheckpoint>,
        outbox: &mut Outbox,
    ) -> Option<MoveReply> {
        if self.keyspace_move.scan.is_none() {
            let Some(after) = from.in_log().filter(|after| self.has_applied(*after)) else {
                return Some(MoveReply::Resumable(false));
            };
            self.keyspace_move.scan = Some(LogScan::Reading { after, last: self.state.applied() });
            if source.is_some() {
                self.keyspace_move.session.as_mut()?.checkpoint = source.cloned();
                self.open_move_reader();
            }
        }
        self.scan_log(None, outbox);
        let LogScan::Ended { is_resumable } = self.keyspace_move.scan? else { return None };
        if !is_resumable {
            self.keyspace_move.close_reader();
        }
        Some(MoveReply::Resumable(is_resumable))
    }

    pub(super) fn move_fetched(&mut self, from: u64, entries: &[Entry], outbox: &mut Outbox) {
        if matches!(self.keyspace_move.scan, Some(LogScan::Reading { after, .. }) if after.index + 1 == from)
        {
            self.scan_log(Some(entries), outbox);
        }
    }

    fn scan_log(&mut self, fetched: Option<&[Entry]>, outbox: &mut Outbox) {
        let (Some(LogScan::Reading { after, last }), false) =
            (self.keyspace_move.scan, self.readers.fetches.has(Reader::Move))
        else {
            return;
        };
        let max_bytes = BATCHES_PER_STEP * batch_bytes(self.options.snapshot_log_bytes);
        let (changes, read) = self.read_log(after, last, fetched, max_bytes);
        let overlooks = planted!(self.options.raft, Bug::MoveResumesWithoutChanges);
        let names_keys =
            changes.into_iter().map(Mutation).all(|mutation| match &mut self.keyspace_move.reader {
                Some(reader) => overlooks || reader.marks.record(&mutation),
                None => mutation.operations().flatten().all(|operation| operation.key().is_some()),
            });
        self.keyspace_move.scan =
            Some(match names_keys.then(|| self.continue_read(Reader::Move, read, outbox)) {
                Some(Rest::InMemory | Rest::Fetching) => LogScan::Reading { after: read.position, last },
                rest => LogScan::Ended { is_resumable: rest == Some(Rest::Nothing) },
            });
    }
}
