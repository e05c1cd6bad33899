//! Serves a feed's relay. Replies wait until the state that they show is stable.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::catalogue::generation;
use consort_cluster::contract::outbox::{Outbox, Requester, Work};
use consort_cluster::model::feed::{
    FeedBatch, FeedLag, FeedReply, FeedRequest, FeedStatus, FeedVerb, decode, encode,
};
use consort_cluster::model::keyspace_move::batch_bytes;
use consort_cluster::model::placement::Placement;
use consort_data::feed::backlog::{Backlog, BatchId};
use consort_data::feed::stream::{FeedStream, is_batch};
use consort_data::feed::values;
use consort_data::{MutationBuilder, View};
use consort_types::{Now, PartitionId, Time, planted};

use super::{Replica, append, is_full};

/// In place of a group's cursor: the latest switch of a move that the stream's entries may follow.
const LATEST_SWITCH: u32 = u32::MAX;

#[derive(Debug, Default)]
pub(super) struct Requests {
    reads: Vec<Read>,
    /// Replies with the index that must be stable first, and their deadlines.
    unstable: Vec<(Requester, FeedReply, u64, Time)>,
    /// The latest append under a move's seal.
    pub appended_index: u64,
    lags: BTreeMap<u64, FeedLag>,
}

/// Waits for a change.
#[derive(Debug)]
struct Read {
    requester: Requester,
    feed: u64,
    after: BatchId,
    until: Time,
    deadline: Time,
}

impl Requests {
    pub fn is_empty(&self) -> bool {
        self.reads.is_empty() && self.unstable.is_empty()
    }

    pub fn wake_at(&self) -> Time {
        let deadlines = self.unstable.iter().map(|(.., deadline)| *deadline);
        deadlines.chain(self.reads.iter().map(|read| read.until)).min().unwrap_or(Time::NEVER)
    }

    pub fn fail(&mut self, outbox: &mut Outbox) {
        let Requests { reads, unstable, .. } = std::mem::take(self);
        let waiting =
            reads.iter().map(|read| read.requester).chain(unstable.iter().map(|(requester, ..)| *requester));
        outbox.answers.extend(waiting.map(|requester| (requester, FeedReply::NotYet.to_reply())));
    }
}

impl Replica {
    pub(crate) fn on_feed(&mut self, work: &Work, request: &FeedRequest, now: Now, outbox: &mut Outbox) {
        if self.accept_feed_request(work, request, now, &outbox.locations).is_none() {
            outbox.answers.push((work.requester, FeedReply::NotYet.to_reply()));
        }
    }

    /// The position of a feed for which this leader's log is sealed.
    fn sealed_feed(&self, id: u64, placement: &Placement) -> Option<usize> {
        let (count, index) = self.feeds.leading.sealed;
        let is_ready = self.is_serving() && index <= self.state.applied() && !self.may_lack_feeds(placement);
        self.feeds.feeds.iter().position(|feed| is_ready && feed.id == id && feed.count <= count)
    }

    fn accept_feed_request(
        &mut self,
        work: &Work,
        request: &FeedRequest,
        now: Now,
        placement: &Placement,
    ) -> Option<()> {
        let (position, &Work { requester, deadline, .. }) =
            (self.sealed_feed(request.feed, placement)?, work);
        let (reply, index) = match &request.verb {
            FeedVerb::Read { cursor, wait_ms, .. } => {
                let after = decode(cursor).unwrap_or_default();
                self.remove_delivered(position, after, now, placement)?;
                let until = deadline.min(now.time + Duration::from_millis((*wait_ms).into()));
                self.feeds.requests.reads.push(Read {
                    requester,
                    feed: request.feed,
                    after,
                    until,
                    deadline,
                });
                return Some(());
            }
            FeedVerb::Append { source, after, batch } => {
                let cursor =
                    self.append_to_feed(position, (*source, after), batch.as_ref(), now, placement)?;
                (FeedReply::Cursor(cursor), self.raft.last_index())
            }
            FeedVerb::Status(lag) => (FeedReply::Status(self.feed_status(position, *lag, placement)?), 0),
        };
        self.feeds.requests.unstable.push((requester, reply, index, deadline));
        Some(())
    }

    fn feed_status(
        &mut self,
        position: usize,
        lag: Option<FeedLag>,
        placement: &Placement,
    ) -> Option<FeedStatus> {
        let feed = Some(&self.feeds.feeds[position]).filter(|feed| self.holds_stream(feed, placement))?;
        let lags = &mut self.feeds.requests.lags;
        lags.retain(|id, _| placement.feeds.iter().any(|feed| feed.id == *id));
        lags.extend(lag.map(|lag| (feed.id, lag)));
        let (lag, view) = (*lags.get(&feed.id)?, View::new(self.state.table(), None, 0));
        let Some(stream) = FeedStream::open(&feed.target, &view) else {
            return Some(FeedStatus { has_wrong_type: true, lag, ..FeedStatus::default() });
        };
        Some(FeedStatus {
            entries: stream.entries(),
            bytes: stream.bytes(),
            sequence: stream.sequence(),
            unread: stream.unread(),
            is_full: is_full(feed, &stream),
            has_wrong_type: false,
            lag,
        })
    }

    /// Returns the source's cursor after the log so far.
    fn append_to_feed(
        &mut self,
        position: usize,
        (source, after): (PartitionId, &Bytes),
        batch: Option<&FeedBatch>,
        now: Now,
        placement: &Placement,
    ) -> Option<Bytes> {
        let (feed, view) = (&self.feeds.feeds[position], self.feed_view(now));
        let stream = FeedStream::open(&feed.target, &view).filter(|_| self.holds_stream(feed, placement))?;
        let stored = stream.cursor(feed.id, source.0);
        let switched_at =
            placement.switched_at.max(decode(stream.cursor(feed.id, LATEST_SWITCH)).unwrap_or(0));
        let follows = stored == after || planted!(self.options.raft, Bug::FeedCursorIgnored);
        let is_outdated = |batch: &FeedBatch| batch.is_merged && batch.switched_at < switched_at;
        let Some(batch) = batch.filter(|batch| follows && !is_outdated(batch) && is_batch(&batch.entries))
        else {
            return Some(Bytes::copy_from_slice(stored));
        };
        // Under a seal, the stream or the source may have another owner by now.
        let is_sealed = self.seal() > placement.keyspaces_numbered;
        let is_in_doubt = is_sealed && (batch.is_merged || self.is_handed_over(&feed.target, placement));
        if !self.may_write_feeds(now, placement)
            || (is_in_doubt && self.feeds.leading.open_seal != self.seal())
            || (is_full(feed, &stream) && !batch.entries.is_empty())
        {
            return None;
        }
        let mut out = MutationBuilder::new();
        append(&mut out, (feed, &stream), &batch.entries, &view);
        stream.set_cursor(&mut out, feed.id, source.0, &batch.cursor);
        stream.set_cursor(&mut out, feed.id, LATEST_SWITCH, &encode(&switched_at.max(batch.switched_at)));
        drop(view);
        let index = self.propose_own(out.finish()?, Vec::new(), now)?;
        if is_in_doubt {
            self.feeds.requests.appended_index = index;
        }
        Some(batch.cursor.clone())
    }

    /// The id of a batch that this leader would add, without its number.
    fn feed_term(&self, backlog: &Backlog<'_>, placement: &Placement) -> (u64, u64) {
        (backlog.header.generation.max(generation(placement.epoch)), self.raft.term())
    }

    fn remove_delivered(
        &mut self,
        position: usize,
        after: BatchId,
        now: Now,
        placement: &Placement,
    ) -> Option<()> {
        let (view, mut out) = (self.feed_view(now), MutationBuilder::new());
        let mut backlog = Backlog::open(&self.feeds.captures[position].backlog, &view);
        if self.feed_term(&backlog, placement) < (after.0, after.1) {
            // The cursor comes from a later leader.
            return None;
        }
        backlog.remove_while(&mut out, |id, _| id <= after);
        backlog.finish(&mut out);
        drop(view);
        if let Some(mutation) = out.finish().filter(|_| self.may_write_feeds(now, placement)) {
            self.propose_own(mutation, Vec::new(), now);
        }
        Some(())
    }

    /// Reads the applied state.
    fn read_backlog(&self, position: usize, after: BatchId, placement: &Placement) -> FeedBatch {
        let (feed, capture) = (&self.feeds.feeds[position], &self.feeds.captures[position]);
        let view = View::new(self.state.table(), None, 0).with_slots(self.state.slots());
        let backlog = Backlog::open(&capture.backlog, &view);
        let (header, mut entries, mut cursor) = (backlog.header, Vec::new(), after);
        let max_bytes = batch_bytes(self.options.snapshot_log_bytes).min(feed.options.max_bytes as usize / 4);
        let mut remaining_bytes = header.bytes;
        for (id, batch) in (header.removed + 1..).map_while(|number| backlog.get(number)) {
            if entries.len() >= max_bytes {
                break;
            }
            remaining_bytes = remaining_bytes.saturating_sub(batch.len() as u64);
            if id > after {
                // The backlog has overflowed, or the group was recovered by force.
                if id.2 != cursor.2 + 1 {
                    values::add_for_scopes(&mut entries, "gap", capture, &view);
                }
                entries.extend_from_slice(batch);
                cursor = id;
            }
        }
        if cursor == after && header.added < after.2 {
            values::add_for_scopes(&mut entries, "gap", capture, &view);
            let (generation, term) = self.feed_term(&backlog, placement);
            cursor = (generation, term, header.added);
        }
        FeedBatch {
            entries: entries.into(),
            cursor: encode(&cursor),
            remaining_bytes,
            is_scanning: feed.wants_initial() && header.scan.is_some(),
            partition_count: self.state.split().partition_count,
            switched_at: placement.switched_at,
            is_merged: false,
        }
    }

    pub(super) fn answer_feed_requests(&mut self, now: Now, outbox: &mut Outbox) {
        let placement = &*outbox.locations;
        for read in std::mem::take(&mut self.feeds.requests.reads) {
            let batch = self
                .sealed_feed(read.feed, placement)
                .map(|position| self.read_backlog(position, read.after, placement));
            if now.time < read.until && batch.as_ref().is_some_and(|batch| batch.entries.is_empty()) {
                self.feeds.requests.reads.push(read);
                continue;
            }
            let index =
                if planted!(self.options.raft, Bug::FeedShowsUnstable) { 0 } else { self.state.applied() };
            if index > self.raft.stable() {
                self.raft.request_sync();
            }
            let reply = batch.map_or(FeedReply::NotYet, FeedReply::Batch);
            self.feeds.requests.unstable.push((read.requester, reply, index, read.deadline));
        }
        let stable = self.raft.stable().min(self.state.applied());
        let due = self
            .feeds
            .requests
            .unstable
            .extract_if(.., |(.., index, deadline)| *index <= stable || *deadline <= now.time);
        for (requester, reply, index, _) in due {
            outbox
                .answers
                .push((requester, if index <= stable { reply } else { FeedReply::NotYet }.to_reply()));
        }
    }
}
