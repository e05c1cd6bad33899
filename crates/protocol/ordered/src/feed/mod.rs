//! An ordered group's part in [change feeds](consort_cluster::model::feed). The leader adds a write's entries
//! to the write's own mutation: to the stream if that is here, and otherwise to the backlog, from which the
//! relay takes them with `requests`. `upkeep` trims both, and scans for `INITIAL`.

mod requests;
mod upkeep;

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::catalogue::generation;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::feed::{Feed, FeedState};
use consort_cluster::model::keyspace_move::{Stage, batch_bytes};
use consort_cluster::model::payload::Payload;
use consort_cluster::model::placement::Placement;
use consort_cluster::model::refusal::Refusal;
use consort_data::feed::backlog::{self, Backlog};
use consort_data::feed::stream::FeedStream;
use consort_data::feed::{Capture, Cause, Entries, values};
use consort_data::moving::Scope;
use consort_data::slot::{SLOTS, key_slot};
use consort_data::{Kind, Mutation, MutationBuilder, Operation, Prepared, View, database};
use consort_resp::ErrorCode;
use consort_types::{CATALOGUE, Now, Time, planted};

use self::requests::Requests;
use super::Replica;

/// In place of a group's cursor: set once the feed has written to its stream.
const HAS_STARTED: u32 = u32::MAX - 1;

#[derive(Debug, Default)]
pub(super) struct Feeds {
    /// One of each for every feed that concerns this group.
    pub captures: Vec<Capture>,
    feeds: Vec<Feed>,
    all_ids: Vec<u64>,
    /// The group's first slot, and a hash tag for it.
    tag: Option<(u16, [u8; 4])>,
    leading: Leading,
    requests: Requests,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FeedRoom {
    /// A full feed may refuse the write.
    Checked,
    /// The write was checked when its transaction was prepared.
    Reserved,
}

/// The state of one term's leader.
#[derive(Debug, Default)]
struct Leading {
    /// The latest seal for feeds, and its index. The replica's own seal may come from an entry that was lost.
    sealed: (u16, u64),
    /// The index of the latest upkeep.
    upkeep_index: u64,
    /// Whether the backlogs of stopped feeds are gone.
    is_tidy: bool,
    /// A move's request to drain the backlogs, and the last batch of each at that time.
    drain: Option<((u64, u64), BTreeMap<u64, u64>)>,
    /// Under this seal the move has not made its final read, so the streams may still change.
    open_seal: u16,
}

impl Feeds {
    pub fn step_down(&mut self, outbox: &mut Outbox) {
        self.leading = Leading::default();
        self.requests.fail(outbox);
    }

    pub fn wake_at(&self) -> Time {
        self.requests.wake_at()
    }
}

impl Replica {
    pub fn follow_feeds(&mut self, placement: &Placement) {
        let (state, group) = (&mut self.feeds, self.partition);
        let ids = Vec::from_iter(placement.feeds.iter().map(|feed| feed.id));
        if std::mem::replace(&mut state.all_ids, ids) != state.all_ids {
            // A backlog's first write may be pending.
            (state.leading.is_tidy, state.leading.upkeep_index) = (false, self.raft.last_index());
        }
        state.captures.clear();
        state.feeds.clear();
        let is_filled = placement.hidden_in(group).is_some();
        for feed in placement.feeds.iter().filter(|_| group != CATALOGUE) {
            let scopes = placement.feed_scopes_in(feed, group);
            if scopes.is_empty() && placement.feed_target(feed).keyspace() != group.keyspace() && !is_filled {
                continue;
            }
            let (slot, _) = placement.slots_of(group).unwrap_or(self.state.slots());
            state.tag.take_if(|(tagged, _)| *tagged != slot);
            let (_, tag) = *state.tag.get_or_insert_with(|| (slot, backlog::tag_for(slot)));
            let (values, target) = (feed.options.values, feed.target.clone());
            state.captures.push(Capture { scopes, values, target, backlog: backlog::key_of(tag, feed.id) });
            state.feeds.push(feed.clone());
        }
    }

    /// Includes the pending writes.
    fn feed_view(&self, now: Now) -> View<'_> {
        let view = View::new(self.state.table(), Some(self.proposals.pending()), self.clock_ms(now));
        let mut view = view.with_slots(self.state.slots());
        (view.feeds, view.ahead_ms) = (&self.feeds.captures, self.state.clock().ahead_ms(now));
        view.max_entry_bytes = self.options.max_payload_bytes;
        view
    }

    /// Whether the log may name a feed that the local catalogue lacks.
    fn may_lack_feeds(&self, placement: &Placement) -> bool {
        self.seal().saturating_sub(placement.keyspaces_numbered) > 1
    }

    /// Whether another group may own the key by now, or is about to.
    fn is_handed_over(&self, key: &[u8], placement: &Placement) -> bool {
        let is_sealed = self.seal() > placement.keyspaces_numbered;
        self.splits.gives_away(key)
            || match placement
                .moving
                .as_ref()
                .filter(|moving| !matches!(moving.stage, Stage::Cleaning { .. }))
            {
                Some(moving) => {
                    (is_sealed || moving.target == self.partition.keyspace()) && moving.scope.contains(key)
                }
                None => is_sealed,
            }
    }

    /// Whether expiry and eviction must leave a key alone, because a feed would report that twice or never.
    pub(super) fn is_kept_for_feed(&self, key: &[u8], placement: &Placement) -> bool {
        let is_handed_over = || {
            self.is_handed_over(key, placement) && !planted!(self.options.raft, Bug::FeedExpiresMovingKeys)
        };
        let keeps = |feed: &Feed| feed.covers(key) && is_handed_over();
        self.may_lack_feeds(placement) || database::is_internal(key) || placement.feeds.iter().any(keeps)
    }

    pub(super) fn is_feed_stream(&self, key: &[u8]) -> bool {
        self.feeds.feeds.iter().any(|feed| feed.target == key)
    }

    fn holds_stream(&self, feed: &Feed, placement: &Placement) -> bool {
        let (first, last) = self.state.slots();
        placement.feed_target(feed) == self.partition
            && ((first, last) == (0, SLOTS - 1) || (first..=last).contains(&key_slot(&feed.target)))
            && !self.splits.gives_away(&feed.target)
            && !self.transactions.is_locked(&feed.target)
    }

    /// The stream, if entries can go there without overtaking others. A split's child follows its parent.
    fn direct_stream<'v>(
        &self,
        feed: &'v Feed,
        backlog: &Backlog<'_>,
        view: &'v View<'v>,
        placement: &Placement,
    ) -> Option<FeedStream<'v>> {
        let is_direct = backlog.header.is_empty()
            && self.holds_stream(feed, placement)
            && placement.parent_of(self.partition).is_none()
            && !self.is_handed_over(&feed.target, placement);
        is_direct.then(|| FeedStream::open(&feed.target, view))?
    }

    /// The group's share of the feed's size, but enough for the batches on their way.
    fn max_backlog_bytes(&self, feed: &Feed) -> u64 {
        let (first, last) = self.state.slots();
        let share = feed.options.max_bytes / u64::from(SLOTS / (last - first + 1));
        let on_their_way = 4 * batch_bytes(self.options.snapshot_log_bytes) as u64;
        share.max(if feed.options.refuses { on_their_way.min(feed.options.max_bytes) } else { on_their_way })
    }

    /// Adds a batch to a mutation. Returns how many times the feed is full, if it refuses growth.
    fn add_batch(
        &self,
        out: &mut MutationBuilder,
        (feed, backlog): (&Feed, &mut Backlog<'_>),
        batch: &[u8],
        view: &View<'_>,
        placement: &Placement,
    ) -> u64 {
        if let Some(stream) = self.direct_stream(feed, backlog, view, placement) {
            append(out, (feed, &stream), batch, view);
            return if is_full(feed, &stream) { stream.bytes() / feed.options.max_bytes } else { 0 };
        }
        let bytes = if feed.options.refuses { backlog.header.bytes } else { 0 };
        backlog.push(out, (generation(placement.epoch), self.raft.term()), batch);
        bytes / self.max_backlog_bytes(feed)
    }

    /// Adds a prepared write's entries to its mutation, which must be proposed next.
    pub(super) fn add_feed_entries(
        &mut self,
        prepared: &mut Prepared,
        (is_atomic, room): (bool, FeedRoom),
        now: Now,
        placement: &Placement,
    ) -> Result<(), Refusal> {
        let Some(mutation) = prepared.mutation.as_ref().filter(|_| !prepared.feed_entries.is_empty()) else {
            return Ok(());
        };
        self.seal_for_feeds(now);
        // The write itself may have trimmed a stream.
        let is_own = |key: &[u8]| self.is_feed_stream(key);
        let mut own = consort_data::Pending::default();
        if mutation.operations().flatten().any(|operation| operation.key().is_some_and(is_own)) {
            own.record(0, mutation);
        }
        let (mut view, mut out) = (self.feed_view(now), MutationBuilder::new());
        view.unproposed = Some(&own).filter(|own| !own.is_empty());
        let is_apart = planted!(self.options.raft, Bug::FeedEntryLoggedApart);
        if !is_apart {
            out.append(mutation);
        }
        for (index, (feed, capture)) in self.feeds.feeds.iter().zip(&self.feeds.captures).enumerate() {
            let batch = prepared.feed_entries.batch(index, is_atomic);
            if batch.is_empty() {
                continue;
            }
            let mut backlog = Backlog::open(&capture.backlog, &view);
            let times_full = self.add_batch(&mut out, (feed, &mut backlog), &batch, &view, placement);
            // Only removals end by themselves: `EXPIRE` or `RENAME` can be repeated for ever.
            let times_full = if room == FeedRoom::Reserved { 0 } else { times_full };
            if (times_full > 0 && prepared.grows) || (times_full > 1 && !only_removes(mutation, capture)) {
                return Err(full_feed(&feed.target));
            }
            backlog.finish(&mut out);
        }
        drop(view);
        match out.finish() {
            Some(entries) if is_apart => drop(self.propose_own(entries, Vec::new(), now)),
            whole => prepared.mutation = whole,
        }
        Ok(())
    }

    /// Adds the entries to a deletion, which must be proposed next.
    pub(super) fn with_feed_entries(
        &mut self,
        cause: Cause<'_>,
        mutation: Mutation,
        (clock_ms, now): (u64, Now),
        placement: &Placement,
    ) -> Mutation {
        if self.feeds.feeds.is_empty() || planted!(self.options.raft, Bug::FeedOmitsExpiry) {
            return mutation;
        }
        let mut view = self.feed_view(now);
        view.now_ms = clock_ms;
        let feed_entries = Entries::of_removal(cause, &mutation, &view);
        drop(view);
        let mut prepared = Prepared {
            mutation: Some(mutation),
            feed_entries,
            ..Prepared::reply_only(consort_resp::Value::Null)
        };
        self.add_feed_entries(&mut prepared, (false, FeedRoom::Checked), now, placement)
            .expect("a deletion is never refused");
        prepared.mutation.expect("it has one")
    }

    /// If this proposal is refused, so is the next.
    fn seal_for_feeds(&mut self, now: Now) {
        let count = self.feeds.feeds.last().map_or(0, |feed| feed.count);
        let seal = Some(count).filter(|_| !planted!(self.options.raft, Bug::FeedNotSealed));
        if self.feeds.leading.sealed.0 < count
            && let Some(index) =
                self.propose_own_payload(Payload { seal, ..Payload::default() }, Vec::new(), now)
        {
            self.feeds.leading.sealed = (count, index);
            self.raft.request_sync();
        }
    }

    /// Whether the streams have all entries from before a move's first such `request`.
    pub(super) fn drain_feeds(&mut self, request: (u64, u64), now: Now, placement: &Placement) -> bool {
        let (view, Feeds { feeds, captures, .. }) = (self.feed_view(now), &self.feeds);
        let is_moving = |feed: &Feed| placement.moving_feeds().any(|moving| moving.id == feed.id);
        let mut headers = BTreeMap::new();
        for (feed, capture) in
            feeds.iter().zip(captures).filter(|(feed, capture)| is_moving(feed) && !capture.scopes.is_empty())
        {
            let header = Backlog::open(&capture.backlog, &view).header;
            if feed.wants_initial() && header.scan.is_some() {
                return false;
            }
            headers.insert(feed.id, header);
        }
        drop(view);
        let leading = &mut self.feeds.leading;
        leading.open_seal = self.state.seal();
        leading.drain.take_if(|(other, _)| *other != request);
        let added = || (request, headers.iter().map(|(id, header)| (*id, header.added)).collect());
        let (_, added) = leading.drain.get_or_insert_with(added);
        headers.iter().all(|(id, header)| added.get(id).is_none_or(|added| header.removed >= *added))
    }

    /// Before a move's final read. Returns false until the last appended entries have been applied.
    pub(super) fn close_feed_streams(&mut self) -> bool {
        self.feeds.leading.open_seal = 0;
        self.feeds.requests.appended_index <= self.state.applied()
    }
}

/// If the stream has had entries or another feed, the first append tells readers that they have missed
/// changes.
fn append(
    out: &mut MutationBuilder,
    (feed, stream): (&Feed, &FeedStream<'_>),
    batch: &[u8],
    view: &View<'_>,
) {
    let wall_ms = view.now_ms.saturating_sub(view.ahead_ms);
    if feed.state != FeedState::Starting || !stream.cursor(feed.id, HAS_STARTED).is_empty() {
        return stream.append(out, batch, wall_ms);
    }
    let mut first = Vec::new();
    if stream.sequence() > 0 || stream.has_cursor(HAS_STARTED) {
        let all = Capture {
            scopes: vec![Scope { prefix: feed.prefix.clone(), nested: Vec::new() }],
            ..Capture::default()
        };
        let event = if feed.options.has_initial { "resync" } else { "gap" };
        values::add_for_scopes(
            &mut first,
            event,
            &all,
            &View::new(view.table, None, 0).with_slots((0, SLOTS - 1)),
        );
    }
    stream.append(out, &[&first, batch].concat(), wall_ms);
    stream.set_cursor(out, feed.id, HAS_STARTED, &[1]);
}

fn only_removes(mutation: &Mutation, capture: &Capture) -> bool {
    mutation.operations().flatten().all(|operation| match operation {
        Operation::Delete { .. } | Operation::RemoveElement { .. } | Operation::RemoveSelected { .. } => true,
        // Removing a stream's entries also sets its length.
        Operation::SetElement { kind: Kind::Stream, .. } => true,
        _ => !operation.key().is_some_and(|key| capture.contains(key)),
    })
}

/// One entry never fills it, since `XTRIM MINID` keeps the last one that was read.
fn is_full(feed: &Feed, stream: &FeedStream<'_>) -> bool {
    feed.options.refuses && stream.bytes() >= feed.options.max_bytes && stream.entries() > 1
}

fn full_feed(target: &Bytes) -> Refusal {
    let stream = database::describe(target);
    Refusal::new(
        ErrorCode::OutOfMemory,
        format!("the change feed {stream} is full: acknowledge or trim its entries; nothing was written"),
    )
}
