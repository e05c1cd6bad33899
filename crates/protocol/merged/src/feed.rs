//! A merged replica's part in [change feeds](consort_cluster::model::feed): it remembers which keys have
//! changed, and returns their current values.
//!
//! A cursor holds a version vector, so any replica can continue whose history reaches back to it. If none
//! does, one sends `resync` and all its keys.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::{Outbox, Requester};
use consort_cluster::model::checkpoint::to_pairs;
use consort_cluster::model::feed::{
    Feed, FeedBatch, FeedReply, FeedRequest, FeedState, FeedVerb, decode, encode,
};
use consort_cluster::model::keyspace_move::{Vector, batch_bytes};
use consort_cluster::model::placement::Placement;
use consort_data::crdt::{Backlog, ChangedElement, ChangedKeys, VersionVector};
use consort_data::feed::{Capture, Values, values};
use consort_data::slot::SLOTS;
use consort_data::{Position, View};
use consort_resp::Value;
use consort_types::{Now, Time, planted};
use serde::{Deserialize, Serialize};

use super::Replica;

/// The memory of a step besides its keys.
const STEP_BYTES: usize = 128;
const MIN_HISTORY_BYTES: usize = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct Feeds {
    feeds: Vec<(Feed, Capture)>,
    history: History,
    reads: Vec<Read>,
    /// For each feed that has sent all its keys: the mutations whose results are in the stream.
    delivered: BTreeMap<u64, VersionVector>,
    /// Under this seal a move waits for the feeds, so the keys are still this group's.
    open_seal: u16,
}

#[derive(Debug, Default)]
struct History {
    /// Distinguishes it from those of other replicas and times.
    id: u64,
    steps: Backlog<ChangedKeys>,
    /// The numbers of the steps that [applied a delta](ChangedKeys::has_delta).
    deltas: VecDeque<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Cursor {
    /// Makes every stored cursor distinct.
    number: u64,
    /// The mutations whose keys have been sent.
    sent: Vector,
    /// The mutations that a sent value may show, and the same before this history took over.
    shown: Vector,
    shown_elsewhere: Vector,
    /// A history, its next step, and the offset in that.
    place: (u64, u64, usize),
    /// Where the pass over all keys continues.
    scan: Option<Position>,
    /// The keys that the group owned, and the latest switch of a move at that time.
    scopes: Vec<(Bytes, Vec<Bytes>)>,
    switched_at: u16,
}

#[derive(Debug)]
struct Read {
    requester: Requester,
    deadline: Time,
    until: Time,
    feed: u64,
    may_resync: bool,
    stored: Option<Cursor>,
    /// Passes the changes to other keys while the read waits.
    cursor: Option<Cursor>,
}

fn from_vector(vector: &Vector) -> VersionVector {
    vector.iter().copied().collect()
}

impl Feeds {
    pub fn is_empty(&self) -> bool {
        self.feeds.is_empty()
    }

    pub fn wake_at(&self) -> Time {
        self.reads.iter().map(|read| read.until).min().unwrap_or(Time::NEVER)
    }

    pub fn fail_pending(&mut self, outbox: &mut Outbox) {
        outbox
            .answers
            .extend(self.reads.drain(..).map(|read| (read.requester, FeedReply::NotYet.to_reply())));
    }

    /// Whether the streams have the results of these mutations.
    pub fn drain(&mut self, written: &Vector, seal: u16, placement: &Placement) -> bool {
        let mut moving =
            placement.moving_feeds().filter(|feed| self.feeds.iter().any(|(own, _)| own.id == feed.id));
        let is_drained = moving.all(|feed| {
            self.delivered.get(&feed.id).is_some_and(|sent| sent.includes(&from_vector(written)))
        });
        self.open_seal = if is_drained { 0 } else { seal };
        is_drained
    }
}

impl History {
    fn push(&mut self, keys: ChangedKeys, vector: &VersionVector, max_bytes: usize) {
        self.deltas.extend(keys.has_delta.then(|| self.steps.end()));
        self.steps.push(keys.memory_bytes() + STEP_BYTES, keys, vector.clone());
        // The oldest step does not count, so that one of any size can be read.
        self.steps.trim(|steps, oldest| steps.bytes_from(oldest + 1) > max_bytes);
        while self.deltas.pop_front_if(|step| *step < self.steps.start()).is_some() {}
    }

    /// Where a cursor continues.
    fn place_of(&self, cursor: &Cursor) -> Option<(u64, u64, usize)> {
        if cursor.place.0 == self.id && self.steps.reaches(cursor.place.1) {
            return Some(cursor.place);
        }
        Some((self.id, self.steps.resume(&from_vector(&cursor.sent))?, 0))
    }

    /// Whether another replica has sent a state from within a delta at or after the step `from`.
    fn hides_changes(&self, from: u64, shown_elsewhere: &Vector) -> bool {
        self.deltas.iter().filter(|step| **step >= from).any(|step| {
            let (before, after) = (self.steps.state_before(*step), self.steps.state_before(step + 1));
            shown_elsewhere
                .iter()
                .any(|&(origin, counter)| before.get(origin) < counter.min(after.get(origin)))
        })
    }

    /// Passes the next keys to `visit` while that returns true. Returns the size of the remaining steps.
    fn advance<'h>(
        &'h self,
        cursor: &mut Cursor,
        mut visit: impl FnMut(&'h [u8], Option<ChangedElement<'h>>) -> bool,
    ) -> usize {
        let ((_, step, offset), mut has_room, mut remaining) = (&mut cursor.place, true, 0);
        while let Some(keys) = self.steps.get(*step) {
            match keys.change_at(*offset) {
                None => (*step, *offset) = (*step + 1, 0),
                Some((key, element, next)) if has_room => (has_room, *offset) = (visit(key, element), next),
                Some(_) => {
                    remaining = self.steps.bytes_from(*step + 1) + keys.memory_bytes() - *offset;
                    break;
                }
            }
        }
        cursor.sent = to_pairs(self.steps.state_before(*step));
        remaining
    }
}

impl Replica {
    pub(super) fn follow_feeds(&mut self, placement: &Placement) {
        let capture = |feed: &Feed| {
            let scopes =
                Some(placement.feed_scopes_in(feed, self.partition)).filter(|scopes| !scopes.is_empty())?;
            Some((feed.clone(), Capture { scopes, values: feed.options.values, ..Capture::default() }))
        };
        let feeds: Vec<_> = placement.feeds.iter().filter_map(capture).collect();
        let former = std::mem::replace(&mut self.feeds.feeds, feeds);
        let Feeds { feeds, delivered, .. } = &mut self.feeds;
        delivered.retain(|id, _| feeds.iter().any(|own| own.0.id == *id && former.contains(own)));
        if feeds.is_empty() {
            self.feeds.history = History::default();
            self.causal.iter_mut().for_each(|causal| causal.recorders().keys = None);
        }
    }

    pub fn on_feed(
        &mut self,
        (requester, deadline): (Requester, Time),
        request: &FeedRequest,
        now: Now,
        outbox: &mut Outbox,
    ) {
        let FeedVerb::Read { ref cursor, wait_ms, may_resync } = request.verb else {
            return outbox.answers.push((requester, FeedReply::NotYet.to_reply()));
        };
        let (until, stored) =
            (deadline.min(now.time + Duration::from_millis(wait_ms.into())), decode::<Cursor>(cursor));
        self.feeds.reads.push(Read {
            requester,
            deadline,
            until,
            feed: request.feed,
            may_resync,
            cursor: stored.clone(),
            stored,
        });
    }

    #[inline]
    pub(super) fn finish_feeds(&mut self, now: Now, outbox: &mut Outbox) {
        if !self.feeds.is_empty() {
            self.record_changed_keys();
        }
        for mut read in std::mem::take(&mut self.feeds.reads) {
            match self.read_feed(&mut read, now, &outbox.locations) {
                FeedReply::Batch(batch)
                    if batch.entries.is_empty()
                        && !batch.is_scanning
                        && batch.remaining_bytes == 0
                        && now.time < read.until
                        && self.seal() <= outbox.locations.keyspaces_numbered =>
                {
                    self.feeds.reads.push(read);
                }
                reply @ FeedReply::Batch(_) => {
                    let index = self.causal.as_ref().map_or(0, |causal| causal.last_index());
                    self.replies.answer_when_durable(
                        index,
                        read.requester,
                        read.deadline,
                        Value::Bulk(encode(&reply)),
                        now,
                    );
                }
                reply => outbox.answers.push((read.requester, reply.to_reply())),
            }
        }
    }

    fn record_changed_keys(&mut self) {
        let id = self.next_seed();
        let (Some(causal), history) = (&mut self.causal, &mut self.feeds.history) else { return };
        let (first, last) = self.replica_set.slots;
        let max_bytes =
            self.options.snapshot_log_bytes as usize / 4 / usize::from(SLOTS / (last - first + 1));
        let has_elements = self.feeds.feeds.iter().any(|(_, capture)| capture.values == Values::Changed);
        match causal.recorders().keys.replace(ChangedKeys::new(has_elements)) {
            // The feed is new, or a peer's state has replaced the table.
            None => {
                *history =
                    History { id, steps: Backlog::new(causal.vector().clone()), deltas: VecDeque::new() }
            }
            Some(keys)
                if keys.memory_bytes() == 0
                    && causal.vector() == history.steps.state_before(history.steps.end()) => {}
            Some(keys) => history.push(keys, causal.vector(), max_bytes.max(MIN_HISTORY_BYTES)),
        }
    }

    fn read_feed(&mut self, read: &mut Read, now: Now, placement: &Placement) -> FeedReply {
        let now_ms = self.now_ms(now);
        let found = self.feeds.feeds.iter().find(|(feed, _)| feed.id == read.feed);
        let Some(((feed, capture), causal)) = found.zip(self.causal.as_ref()) else {
            return FeedReply::NotYet;
        };
        let scopes =
            Vec::from_iter(capture.scopes.iter().map(|scope| (scope.prefix.clone(), scope.nested.clone())));
        if let Some(stored) =
            read.stored.as_ref().filter(|stored| stored.scan.is_none() && stored.scopes == scopes)
        {
            self.feeds.delivered.insert(feed.id, from_vector(&stored.sent));
        }
        let is_sealed = self.seal() > placement.keyspaces_numbered && self.seal() != self.feeds.open_seal;
        let is_outdated =
            read.cursor.as_ref().is_some_and(|cursor| cursor.switched_at > placement.switched_at);
        if !self.is_serving() || !causal.has_table() || is_sealed || is_outdated {
            return FeedReply::NotYet;
        }
        let mut view =
            View::from_merged(causal.table(), causal.next_dot(), now_ms).with_slots(self.replica_set.slots);
        view.max_entry_bytes = self.options.max_payload_bytes;
        let (history, mut entries) = (&self.feeds.history, Vec::new());
        // A value may show a write that was lost with its only replica.
        let is_lost = |&(origin, counter): &(u64, u64)| {
            causal.vector().get(origin) < counter
                && self.replica_set.origins().all(|(_, other)| other != origin)
        };
        let known = read.cursor.as_ref().filter(|cursor| cursor.scopes == scopes);
        let at_end = (history.id, history.steps.end(), 0);
        let place = known.filter(|cursor| !cursor.shown.iter().any(is_lost)).and_then(|cursor| {
            let skips =
                planted!(self.options.raft, Bug::FeedSkipsAtNewReplica) && cursor.place.0 != history.id;
            if skips { Some(at_end) } else { history.place_of(cursor) }
        });
        let elsewhere = |cursor: &Cursor| {
            if cursor.place.0 == history.id { &cursor.shown_elsewhere } else { &cursor.shown }.clone()
        };
        let shown_elsewhere = known.map(elsewhere).unwrap_or_default();
        let mut cursor =
            match (known, place.filter(|place| !history.hides_changes(place.1, &shown_elsewhere))) {
                (Some(cursor), Some(place)) => Cursor { place, shown_elsewhere, ..cursor.clone() },
                (Some(_), None) if !read.may_resync => return FeedReply::CannotContinue,
                _ => {
                    let is_first = read.cursor.is_none()
                        && feed.state == FeedState::Starting
                        && placement.switched_at <= feed.count;
                    if !is_first {
                        values::add_for_scopes(&mut entries, "resync", capture, &view);
                    }
                    let scan = (!is_first || feed.options.has_initial).then_some(0);
                    Cursor { place: at_end, scan, scopes, ..Cursor::default() }
                }
            };
        let max_bytes = batch_bytes(self.options.snapshot_log_bytes).min(feed.options.max_bytes as usize / 4);
        let (mut changed, mut visited) = (values::MergedEntries::new(&mut entries, capture, &view), 0);
        let remaining = history.advance(&mut cursor, |key, element| {
            visited += 1;
            changed.add(key, element).max(visited) < max_bytes
        });
        changed.flush();
        cursor.scan =
            cursor.scan.and_then(|from| values::add_page(&mut entries, (from, max_bytes), capture, &view));
        let mut shown = from_vector(&cursor.shown);
        shown.merge(causal.vector());
        (cursor.shown, cursor.switched_at) = (to_pairs(&shown), placement.switched_at);
        if read.stored.as_ref() != Some(&cursor) {
            cursor.number = read.stored.as_ref().map_or(1, |stored| stored.number + 1);
        }
        let cursor = &*read.cursor.insert(cursor);
        FeedReply::Batch(FeedBatch {
            entries: entries.into(),
            cursor: encode(cursor),
            remaining_bytes: remaining as u64,
            is_scanning: cursor.scan.is_some(),
            partition_count: 0,
            switched_at: placement.switched_at,
            is_merged: true,
        })
    }
}
