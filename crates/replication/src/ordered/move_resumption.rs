//! Resumes a keyspace move from a [checkpoint](crate::model::checkpoint), by reading the log after it. A
//! source marks the keys that have changed, and a target looks for flushes.

use consort_core::{Entry, planted};
use consort_data::Mutation;

use super::Replica;
use crate::bug::Bug;
use crate::contract::Output;
use crate::contract::outbox::Outbox;
use crate::model::checkpoint::{GroupPosition, SourceCheckpoint};
use crate::model::export::LogPosition;
use crate::model::keyspace_move::{MoveReply, batch_bytes};

/// The entries that are read at a time, as a multiple of a batch.
const BATCHES_PER_STEP: usize = 4;

#[derive(Clone, Copy, Debug)]
pub(super) enum LogScan {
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
    pub(super) fn resume_move(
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

    /// Returns the entries if they are not meant for the move.
    pub(super) fn move_fetched(
        &mut self,
        from: u64,
        entries: Vec<Entry>,
        outbox: &mut Outbox,
    ) -> Option<Vec<Entry>> {
        if self.keyspace_move.fetching.take_if(|first| *first == from).is_none() {
            return Some(entries);
        }
        if matches!(self.keyspace_move.scan, Some(LogScan::Reading { after, .. }) if after.index + 1 == from)
        {
            self.scan_log(Some(&entries), outbox);
        }
        None
    }

    fn scan_log(&mut self, fetched: Option<&[Entry]>, outbox: &mut Outbox) {
        let (Some(LogScan::Reading { after, last }), None) =
            (self.keyspace_move.scan, self.keyspace_move.fetching)
        else {
            return;
        };
        let max_bytes = BATCHES_PER_STEP * batch_bytes(self.options.snapshot_log_bytes);
        let (position, changes, _) = self.changes_after(after, last, fetched, max_bytes);
        let overlooks = planted!(self.options.raft, Bug::MoveResumesWithoutChanges);
        let names_keys =
            changes.into_iter().map(Mutation).all(|mutation| match &mut self.keyspace_move.reader {
                Some(reader) => overlooks || reader.marks.record(&mutation),
                None => mutation.operations().flatten().all(|operation| operation.key().is_some()),
            });
        let (from, to) = (position.index + 1, last.min(self.raft.durable_index()));
        let is_on_disk = from <= last && self.raft.entry_at(from).is_none();
        let is_gone =
            is_on_disk && (position.index < self.history_start() || (fetched.is_some() && position == after));
        if !names_keys || is_gone || from > last {
            self.keyspace_move.scan = Some(LogScan::Ended { is_resumable: names_keys && !is_gone });
            return;
        }
        self.keyspace_move.scan = Some(LogScan::Reading { after: position, last });
        if is_on_disk {
            self.keyspace_move.fetching = Some(from);
            outbox.outputs.push(Output::Fetch { partition: self.partition, from, to, max_bytes });
        }
    }
}
