//! Resumes a keyspace move from a [checkpoint](consort_cluster::model::checkpoint), by reading the log after
//! it. A source marks the keys that have changed, and a target looks for flushes.

use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::checkpoint::{GroupPosition, SourceCheckpoint};
use consort_cluster::model::export::LogPosition;
use consort_cluster::model::keyspace_move::{MoveReply, batch_bytes};
use consort_data::Mutation;
use consort_types::{Entry, planted};

use super::KeyspaceMove;
use crate::Context;
use crate::readers::{Reader, Readers, Rest};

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

impl KeyspaceMove {
    /// `None` until the log has been read. Each repetition of the request reads more.
    pub fn resume(
        &mut self,
        cx: &Context<'_>,
        log: &mut Readers,
        from: &GroupPosition,
        source: Option<&SourceCheckpoint>,
        outbox: &mut Outbox,
    ) -> Option<MoveReply> {
        if self.scan.is_none() {
            let Some(after) = from.in_log().filter(|after| log.has_applied(cx, *after)) else {
                return Some(MoveReply::Resumable(false));
            };
            self.scan = Some(LogScan::Reading { after, last: cx.state.applied() });
            if source.is_some() {
                self.session.as_mut()?.checkpoint = source.cloned();
                self.open_reader(cx);
            }
        }
        self.scan_log(cx, log, None, outbox);
        let LogScan::Ended { is_resumable } = self.scan? else { return None };
        if !is_resumable {
            self.close_reader();
        }
        Some(MoveReply::Resumable(is_resumable))
    }

    pub fn fetched(
        &mut self,
        cx: &Context<'_>,
        log: &mut Readers,
        from: u64,
        entries: &[Entry],
        outbox: &mut Outbox,
    ) {
        if matches!(self.scan, Some(LogScan::Reading { after, .. }) if after.index + 1 == from) {
            self.scan_log(cx, log, Some(entries), outbox);
        }
    }

    fn scan_log(
        &mut self,
        cx: &Context<'_>,
        log: &mut Readers,
        fetched: Option<&[Entry]>,
        outbox: &mut Outbox,
    ) {
        let (Some(LogScan::Reading { after, last }), false) = (self.scan, log.is_fetching(Reader::Move))
        else {
            return;
        };
        let max_bytes = BATCHES_PER_STEP * batch_bytes(cx.options.snapshot_log_bytes);
        let (changes, read) = log.read_log(cx, after, last, fetched, max_bytes);
        let overlooks = planted!(cx.options.raft, Bug::MoveResumesWithoutChanges);
        let names_keys = changes.into_iter().map(Mutation).all(|mutation| match &mut self.reader {
            Some(reader) => overlooks || reader.marks.record(&mutation),
            None => mutation.operations().flatten().all(|operation| operation.key().is_some()),
        });
        self.scan = Some(match names_keys.then(|| log.continue_read(cx, Reader::Move, read, outbox)) {
            Some(Rest::InMemory | Rest::Fetching) => LogScan::Reading { after: read.position, last },
            rest => LogScan::Ended { is_resumable: rest == Some(Rest::Nothing) },
        });
    }
}
