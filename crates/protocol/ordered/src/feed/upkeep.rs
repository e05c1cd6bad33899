//! The writes that a leader makes for its feeds by itself, one log entry at a time.

use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::feed::Feed;
use consort_cluster::model::keyspace_move::batch_bytes;
use consort_cluster::model::placement::Placement;
use consort_data::cross_group::records;
use consort_data::feed::backlog::{self, Backlog};
use consort_data::feed::stream::FeedStream;
use consort_data::feed::{Capture, values};
use consort_data::{MutationBuilder, Operation, View, database};
use consort_types::Now;

use super::{Replica, is_full};

/// A full stream loses this fraction at once, so that most writes cause no trim.
const TRIMMED_DIVISOR: u64 = 256;

impl Replica {
    /// Returns true if it has proposed something.
    #[inline]
    pub(crate) fn finish_feeds(&mut self, now: Now, outbox: &mut Outbox) -> bool {
        let state = &self.feeds;
        if !self.raft.is_leader()
            || (state.feeds.is_empty() && state.leading.is_tidy && state.requests.is_empty())
        {
            return false;
        }
        let last_index = self.raft.last_index();
        if self.may_write_feeds(now, &outbox.locations) {
            self.seal_for_feeds(now);
            self.keep_up_feeds(now, &outbox.locations);
        }
        self.answer_feed_requests(now, outbox);
        self.raft.last_index() > last_index
    }

    pub(super) fn may_write_feeds(&self, now: Now, placement: &Placement) -> bool {
        self.is_serving()
            && self.may_delete()
            && !self.must_delay_writes(now)
            && !self.may_lack_feeds(placement)
            && !placement.awaits_salvage(self.partition)
    }

    fn keep_up_feeds(&mut self, now: Now, placement: &Placement) {
        let leading = &self.feeds.leading;
        // Writes from before the seal have no entries, so the scan must find them in the table.
        if self.raft.stable().min(self.state.applied()) < leading.upkeep_index.max(leading.sealed.1) {
            return;
        }
        let (view, mut out) = (self.feed_view(now), MutationBuilder::new());
        if !leading.is_tidy && view.table.counts_in(database::ALL).keys > 0 {
            let stored = view
                .table
                .keys_in_slot(database::ALL, self.state.slots().0)
                .filter(|key| !records::is_key(key));
            let stopped =
                stored.filter(|key| placement.feeds.iter().all(|feed| !backlog::belongs_to(key, feed.id)));
            stopped.for_each(|key| out.push(&Operation::Delete { key }));
        }
        for (feed, capture) in self.feeds.feeds.iter().zip(&self.feeds.captures) {
            let (before, mut backlog) = (out.len(), Backlog::open(&capture.backlog, &view));
            self.trim_feed(&mut out, (feed, &mut backlog), &view, placement);
            // Both would set the stream's metadata.
            if out.len() == before && before < self.options.max_payload_bytes / 4 {
                self.scan_for_feed(&mut out, (feed, capture, &mut backlog), &view, placement);
            }
            backlog.finish(&mut out);
        }
        drop(view);
        let Some(mutation) = out.finish() else {
            self.feeds.leading.is_tidy = true;
            return;
        };
        if let Some(index) = self.propose_own(mutation, Vec::new(), now) {
            self.feeds.leading.upkeep_index = index;
            self.raft.request_sync();
        }
    }

    fn trim_feed(
        &self,
        out: &mut MutationBuilder,
        (feed, backlog): (&Feed, &mut Backlog<'_>),
        view: &View<'_>,
        placement: &Placement,
    ) {
        let (max_bytes, refuses) = (feed.options.max_bytes, feed.options.refuses);
        let limit = self.max_backlog_bytes(feed);
        if !refuses && backlog.header.bytes > limit {
            backlog.remove_while(out, |_, header| {
                header.bytes > limit - limit / TRIMMED_DIVISOR && header.added > header.removed + 1
            });
        }
        // Acknowledged entries make way before any write is refused.
        let limit = if refuses { max_bytes / 2 } else { max_bytes };
        if self.holds_stream(feed, placement)
            && !self.is_handed_over(&feed.target, placement)
            && let Some(stream) = FeedStream::open(&feed.target, view).filter(|stream| stream.bytes() > limit)
        {
            stream.trim(out, limit - limit / TRIMMED_DIVISOR, refuses);
        }
    }

    fn scan_for_feed(
        &self,
        out: &mut MutationBuilder,
        (feed, capture, backlog): (&Feed, &Capture, &mut Backlog<'_>),
        view: &View<'_>,
        placement: &Placement,
    ) {
        let Some(from) = backlog.header.scan.filter(|_| feed.wants_initial() && !capture.scopes.is_empty())
        else {
            return;
        };
        let max_bytes = batch_bytes(self.options.snapshot_log_bytes).min(feed.options.max_bytes as usize / 4);
        if backlog.header.bytes >= max_bytes as u64
            || self.splits.is_proposed()
            || self.seal() > placement.keyspaces_numbered
            || self.direct_stream(feed, backlog, view, placement).is_some_and(|stream| is_full(feed, &stream))
        {
            return;
        }
        let mut batch = Vec::new();
        backlog.header.scan = values::add_page(&mut batch, (from, max_bytes), capture, view);
        if !batch.is_empty() {
            self.add_batch(out, (feed, backlog), &batch, view, placement);
        }
    }
}
