//! Export: a copy of the keys followed by their changes, as the single stream that a Redis replica expects
//! (`docs/design/redis-migration.md`).
//!
//! Each group has its own log, so there is no total order of writes to export. Values are exported instead:
//! the [`Export`] polls each group's leader for the keys written since the last poll, and then fetches their
//! current values. An exported key therefore goes through a subsequence of its real values, and writes that
//! were atomic may arrive separately. [`Step::Consistent`] tells when none is incomplete.
//!
//! ```text
//! copying    each group: a page of keys -> their values -> next page ... -> Step::Copied
//! following  take the queued keys -> fetch their values -> Step::Complete -> ...
//! ```
//!
//! Changed keys are queued in both phases.
//!
//! Each reply names its [`LogPosition`] in the log, and the next request passes that back. If the leader
//! cannot list all changes since then, or its log lacks that position, the export [ends](End): nothing is
//! omitted silently.
//!
//! Invariants: each group has at most one request in flight and each key is in at most one request, so
//! replies cannot overtake each other. No key is emitted twice while copying.

mod checkpoint;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consort_data::rdb::Dumped;
use consort_data::table::{first_position, slot_of};
use consort_data::{KeyLocation, KeyLocator, Position, database, glob};
use consort_types::{PartitionId, Time};

pub use self::checkpoint::Checkpoint;
use crate::model::export::{
    End, ExportBatch, ExportReply, ExportRequest, KEY_OVERHEAD_BYTES, LogPosition, Page,
};
use crate::model::placement::Placement;
use crate::model::request::{Admin, Call, Reply};
use crate::model::split::CHILD_FIRST_INDEX;

/// The polling interval after a reply with changes. It doubles after each empty reply, up to the maximum.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(80);
const MAX_KEYS_PER_REQUEST: usize = 2000;
/// In-flight requests for values or pages.
const MAX_LARGE_REQUESTS: usize = 16;
/// Limits the export rate of a large, frequently changed value, because each copy is complete and blocks its
/// leader.
const KEY_BYTES_PER_MS: usize = 20_000;
const CHILD_START: LogPosition = LogPosition { term: CHILD_FIRST_INDEX, index: CHILD_FIRST_INDEX };

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A key's current value, or `None` if it does not exist.
    Key(Bytes, Option<Dumped>),
    /// The initial copy is complete: every key that existed throughout has been emitted. Only changes follow.
    Copied,
    /// Every write acknowledged before this time has been emitted, or superseded by an emitted value.
    Complete(Time),
    /// The emitted values existed together, so they hold all of a transaction or none of it.
    Consistent,
}

#[derive(Debug)]
pub struct Export {
    patterns: Vec<Bytes>,
    placement: Arc<Placement>,
    /// A time at which `placement` was current.
    placed_at: Time,
    groups: BTreeMap<PartitionId, FollowedGroup>,
    is_copied: bool,
    /// Changed keys whose values have not been requested yet, followed by their total size and its limit.
    changed: BTreeSet<Bytes>,
    changed_bytes: usize,
    max_bytes: usize,
    /// The time to emit as [`Step::Complete`] once the keys queued in the groups have been emitted.
    completes: Option<Time>,
    /// No more changed keys are dequeued before this time.
    throttled_until: Time,
    /// When the last change, or the first reply of a group, has arrived.
    changed_at: Time,
}

#[derive(Debug, Default)]
struct FollowedGroup {
    since: Option<LogPosition>,
    /// The changes up to these positions have been emitted, or will be in this round.
    emitted: Option<LogPosition>,
    emitting: Option<LogPosition>,
    /// After a resumption: the position of the second request, which fails if a failover has lost it.
    to_verify: Option<LogPosition>,
    /// The keys of all writes that were acknowledged before this time have been reported.
    fresh_at: Option<Time>,
    /// The intents that were open at a later time. Their transactions may have been acknowledged by then.
    unresolved: Option<(Time, BTreeSet<Bytes>)>,
    keys: VecDeque<Bytes>,
    /// The range to list once `keys` is empty.
    to_list: Option<Listing>,
    in_flight: Option<InFlight>,
    pause: Duration,
    /// The time of the next poll. After a failure, no request is sent earlier.
    poll_at: Time,
    has_failed: bool,
}

impl FollowedGroup {
    fn advance(&mut self, position: LogPosition, intents: BTreeSet<Bytes>, sent_at: Time) {
        self.since = self.to_verify.or(Some(position));
        if self.to_verify.take().is_some() {
            return;
        }
        if let Some((at, _)) = self.unresolved.take_if(|(_, earlier)| earlier.is_disjoint(&intents)) {
            self.fresh_at = Some(at);
        }
        if intents.is_empty() {
            self.fresh_at = Some(sent_at);
        } else {
            self.unresolved.get_or_insert((sent_at, intents));
        }
    }
}

/// The unlisted part of the slots that a group had when the export began. Slots split off since then are
/// listed by the child.
#[derive(Clone, Copy, Debug)]
struct Listing {
    from: Position,
    last_slot: u16,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    at: Time,
    for_values: bool,
    for_page: bool,
}

impl Export {
    /// `placement` must have been current at `placed_at`.
    pub fn new(
        patterns: Vec<Bytes>,
        max_bytes: usize,
        (placement, placed_at): (Arc<Placement>, Time),
    ) -> Result<Export, End> {
        let followed = |id: PartitionId| {
            let (first_slot, last_slot) = placement.slots_of(id).expect("the group is in this placement");
            let to_list = Some(Listing { from: first_position(first_slot), last_slot });
            (id, FollowedGroup { to_list, ..FollowedGroup::default() })
        };
        let groups = groups_with(&patterns, &placement)?.into_iter().map(followed).collect();
        Ok(Export {
            patterns,
            placement,
            placed_at,
            groups,
            is_copied: false,
            changed: BTreeSet::new(),
            changed_bytes: 0,
            max_bytes,
            completes: None,
            throttled_until: Time::default(),
            changed_at: Time::default(),
        })
    }

    /// Installs a placement that was current at a later time. New child partitions are followed from their
    /// first entry.
    pub fn update_placement(&mut self, (placement, placed_at): (Arc<Placement>, Time)) -> Result<(), End> {
        self.placed_at = placed_at;
        if placement.epoch <= self.placement.epoch {
            return Ok(());
        }
        if keyspaces_with(&self.patterns, &placement) != keyspaces_with(&self.patterns, &self.placement) {
            return Err(End::Keyspaces);
        }
        for group in groups_with(&self.patterns, &placement)? {
            let since = Some(CHILD_START);
            self.groups.entry(group).or_insert_with(|| FollowedGroup { since, ..FollowedGroup::default() });
        }
        self.placement = placement;
        Ok(())
    }

    /// Returns the requests to send now. Every reply, including a failure, must be passed to
    /// [`Export::handle_reply`]. Without `room` for steps, only changes are polled.
    pub fn poll(&mut self, now: Time, room: bool, steps: &mut Vec<Step>) -> Vec<(PartitionId, Call)> {
        if self.groups.values().all(|group| group.keys.is_empty() && group.to_list.is_none()) {
            self.next_round(now, steps);
        }
        let is_large = |group: &&FollowedGroup| {
            group.in_flight.is_some_and(|in_flight| in_flight.for_values || in_flight.for_page)
        };
        let large_in_flight = self.groups.values().filter(is_large).count();
        let mut large_left = if room { MAX_LARGE_REQUESTS - large_in_flight } else { 0 };
        let mut requests = Vec::new();
        for (&id, group) in self.groups.iter_mut().filter(|(_, group)| group.in_flight.is_none()) {
            let may_be_large = large_left > 0;
            let for_values = may_be_large && !group.keys.is_empty();
            let list_from = group.to_list.filter(|_| may_be_large && !for_values).map(|listing| listing.from);
            let is_large = for_values || list_from.is_some();
            if now < group.poll_at && (group.has_failed || !is_large) {
                continue;
            }
            large_left -= usize::from(is_large);
            let keys =
                group.keys.iter().take(if for_values { MAX_KEYS_PER_REQUEST } else { 0 }).cloned().collect();
            group.in_flight = Some(InFlight { at: now, for_values, for_page: list_from.is_some() });
            let request = ExportRequest { since: group.since, keys, list_from };
            requests.push((id, Call::Admin(Admin::Export(Box::new(request)))));
        }
        requests
    }

    /// Returns when to call [`Export::poll`], unless a reply arrives or room becomes available earlier.
    pub fn wake_at(&self) -> Time {
        let idle = self.groups.values().filter(|group| group.in_flight.is_none());
        idle.map(|group| group.poll_at).min().unwrap_or(Time::NEVER)
    }

    /// Called once all requested values have been emitted.
    fn next_round(&mut self, now: Time, steps: &mut Vec<Step>) {
        if !std::mem::replace(&mut self.is_copied, true) {
            steps.push(Step::Copied);
        }
        if let Some(at) = self.completes.take() {
            steps.push(Step::Complete(at));
            steps.extend((at > self.changed_at).then_some(Step::Consistent));
        }
        self.groups.values_mut().for_each(|group| group.emitted = group.emitting);
        if now < self.throttled_until {
            return;
        }
        let fresh_at = self.groups.values().map(|group| group.fresh_at).min().flatten();
        self.completes = fresh_at.map(|fresh_at| fresh_at.min(self.placed_at));
        self.changed_bytes = 0;
        self.groups.values_mut().for_each(|group| group.emitting = group.since);
        std::mem::take(&mut self.changed).into_iter().for_each(|key| self.enqueue(key));
    }

    fn enqueue(&mut self, key: Bytes) {
        self.group_at(self.placement.location_of(&key)).keys.push_back(key);
    }

    fn group_at(&mut self, location: KeyLocation) -> &mut FollowedGroup {
        self.groups
            .get_mut(&self.placement.group_at(location))
            .expect("every group with matching keys is followed")
    }

    fn is_wanted(&self, key: &[u8]) -> bool {
        !database::is_internal(key)
            && self.patterns.iter().any(|pattern| glob::matches(pattern, database::name_of(key)))
    }

    /// An error ends the export.
    pub fn handle_reply(
        &mut self,
        id: PartitionId,
        reply: &Reply,
        now: Time,
        steps: &mut Vec<Step>,
    ) -> Result<(), End> {
        let Some(group) = self.groups.get_mut(&id) else { return Ok(()) };
        let Some(in_flight) = group.in_flight.take() else { return Ok(()) };
        let (ExportBatch { position, changed, values, page }, intents) = match ExportReply::from_reply(reply)
        {
            Some(ExportReply::Batch(batch)) => (batch, BTreeSet::new()),
            Some(ExportReply::BatchWithIntents(batch, intents)) => (batch, intents),
            Some(ExportReply::Ended(end)) => return Err(end),
            None => {
                consort_types::reached!("export.values_unanswered", in_flight.for_values);
                (group.has_failed, group.poll_at) = (true, now + MIN_POLL_INTERVAL);
                return Ok(());
            }
        };
        if group.fresh_at.is_none() {
            self.changed_at = now;
        }
        group.advance(position, intents, in_flight.at);
        // Missing results mean that the slots were split off; a later placement will show it.
        group.has_failed = in_flight.for_values && values.is_empty() || in_flight.for_page && page.is_none();
        group.pause = match changed.is_empty() {
            true => (2 * group.pause).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL),
            false => MIN_POLL_INTERVAL,
        };
        group.poll_at = now + group.pause;
        for (value, key) in values.into_iter().zip(std::iter::from_fn(|| group.keys.pop_front())) {
            let dumped = value.map(|(payload, expire_at_ms)| Dumped { payload, expire_at_ms });
            let throttle_ms = dumped.as_ref().map_or(0, |dumped| dumped.payload.len() / KEY_BYTES_PER_MS);
            self.throttled_until = self.throttled_until.max(now + Duration::from_millis(throttle_ms as u64));
            steps.push(Step::Key(key, dumped));
        }
        let listing = group.to_list.take_if(|_| in_flight.for_page);
        if group.has_failed {
            std::mem::take(&mut group.keys).into_iter().for_each(|key| self.enqueue(key));
        }
        if let Some(listing) = listing {
            self.take_page(
                id.keyspace(),
                listing,
                page.unwrap_or(Page { keys: Vec::new(), next: Some(listing.from) }),
            );
        }
        for key in changed {
            let bytes = key.len() + KEY_OVERHEAD_BYTES;
            if self.is_wanted(&key) {
                self.changed_at = now;
                self.changed_bytes += if self.changed.insert(key) { bytes } else { 0 };
            }
        }
        if self.changed_bytes > self.max_bytes { Err(End::TooSlow) } else { Ok(()) }
    }

    fn take_page(&mut self, keyspace: u16, listing: Listing, Page { keys, next }: Page) {
        if let Some(from) = next.filter(|next| slot_of(*next) <= listing.last_slot) {
            self.group_at(KeyLocation { keyspace, slot: slot_of(from) }).to_list =
                Some(Listing { from, ..listing });
        }
        for key in keys {
            // The table may also contain keys that another keyspace hides.
            if self.is_wanted(&key) && self.placement.keyspace_of(&key) == keyspace {
                self.enqueue(key);
            }
        }
    }
}

/// Returns the numbers of the keyspaces that may hold matching keys, by key prefix.
fn keyspaces_with<'a>(patterns: &'a [Bytes], placement: &'a Placement) -> BTreeMap<&'a [u8], u16> {
    let mut keyspaces = BTreeMap::new();
    for pattern in patterns {
        let literal_prefix = pattern.split(|byte| b"*?[\\".contains(byte)).next().unwrap_or_default();
        keyspaces.insert(literal_prefix, placement.keyspace_of(literal_prefix));
        let within = placement.prefixes.iter().filter(|(prefix, _)| prefix.starts_with(literal_prefix));
        keyspaces.extend(within.map(|(prefix, number)| (&prefix[..], *number)));
    }
    keyspaces
}

fn groups_with(patterns: &[Bytes], placement: &Placement) -> Result<Vec<PartitionId>, End> {
    let keyspaces: BTreeSet<u16> = keyspaces_with(patterns, placement).into_values().collect();
    let groups: Vec<_> = placement.all().filter(|group| keyspaces.contains(&group.keyspace())).collect();
    if groups.iter().any(|group| placement.is_merged(*group)) { Err(End::Merged) } else { Ok(groups) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn export(pattern: &'static str) -> Export {
        Export::new(vec![pattern.into()], 1 << 20, (Arc::new(Placement::with_equal_ranges(1)), Time(0)))
            .expect("raft")
    }

    fn at(ms: u64) -> Time {
        Time::default() + Duration::from_millis(ms)
    }

    #[test]
    fn only_a_keyspace_with_matching_keys_ends_the_export() {
        for (prefix, ends) in
            [("", true), ("a", true), ("a:", true), ("a:b", true), ("ab", false), ("b:", false)]
        {
            let mut placement = Placement { epoch: 9, ..Placement::with_equal_ranges(1) };
            placement.prefixes.insert(prefix.into(), 1);
            let outcome = export("a:*").update_placement((Arc::new(placement), at(1)));
            assert_eq!(outcome.err(), ends.then_some(End::Keyspaces), "{prefix}");
        }
    }
}
