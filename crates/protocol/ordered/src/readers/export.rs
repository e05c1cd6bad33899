//! The leader's side of an [export](consort_cluster::export): the keys changed since a log position, pages of
//! all keys, and their values.
//!
//! Each answer comes from a single state and, like a read, is released once leadership is confirmed. Written
//! keys are tracked only while an export is polling. On the first request the leader collects them from its
//! log, and refuses requests while it reads that from disk.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::export::{
    End, ExportBatch, ExportReply, ExportRequest, KEY_OVERHEAD_BYTES, LogPosition, MAX_VALUE_BYTES, Page,
};
use consort_data::rdb::Dumped;
use consort_data::slot::{SLOTS, key_slot};
use consort_data::table::{first_position, slot_of};
use consort_data::{Mutation, Position};
use consort_types::{Entry, Now, Time, planted};

use super::Readers;
use super::log::{Reader, Rest};
use crate::Context;
use crate::state::StateMachine;

const RETENTION: Duration = Duration::from_secs(30);
const MAX_TRACKED_BYTES: usize = 8 << 20;
/// An answer takes no more values, and a page no more keys, once they reach this size.
const ANSWER_BYTES: usize = 256 << 10;
const LOG_READ_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(super) struct Changes {
    /// The keys of all entries after this index are present.
    after: u64,
    /// Each key with its entry's index or a later one, and the time it was recorded.
    keys: VecDeque<(u64, Time, Bytes)>,
    bytes: usize,
    /// Tracking stops if no request arrives by this time.
    expires_at: Time,
    backfill: Option<Box<Backfill>>,
    /// A backfill from an earlier index has failed.
    earliest: u64,
}

/// Reads the log from `start` up to [`Changes::after`].
#[derive(Debug)]
struct Backfill {
    start: u64,
    reached: LogPosition,
    found: Changes,
}

impl Changes {
    fn new(after: u64) -> Changes {
        Changes {
            after,
            keys: VecDeque::new(),
            bytes: 0,
            expires_at: Time::NEVER,
            backfill: None,
            earliest: 0,
        }
    }

    pub fn record(&mut self, index: u64, mutation: &Mutation, now: Time) {
        for operation in mutation.operations().map_while(Result::ok) {
            match operation.key() {
                Some(key) if self.keys.back().is_some_and(|(at, _, last)| *at == index && last == key) => {}
                Some(key) => {
                    self.keys.push_back((index, now, Bytes::copy_from_slice(key)));
                    self.bytes += key.len() + KEY_OVERHEAD_BYTES;
                }
                // A flush does not list the keys that it removes.
                None => self.after = index,
            }
            while self.bytes > MAX_TRACKED_BYTES
                || self.keys.front().is_some_and(|(_, at, _)| *at + RETENTION < now)
            {
                let Some((index, _, key)) = self.keys.pop_front() else { break };
                self.after = self.after.max(index);
                self.bytes -= key.len() + KEY_OVERHEAD_BYTES;
            }
        }
    }

    pub fn expires_at(&self) -> Time {
        self.expires_at
    }

    fn prepend(&mut self, earlier: Changes) {
        while let Some((.., key)) = self.keys.pop_front_if(|(index, ..)| *index <= self.after) {
            self.bytes -= key.len() + KEY_OVERHEAD_BYTES;
        }
        (self.after, self.bytes) = (earlier.after, self.bytes + earlier.bytes);
        earlier.keys.into_iter().rev().for_each(|key| self.keys.push_front(key));
    }

    fn since(&self, index: u64) -> Vec<Bytes> {
        let first = self.keys.partition_point(|(at, ..)| *at <= index);
        self.keys.range(first..).map(|(.., key)| key.clone()).collect()
    }
}

impl Readers {
    /// The replica must be a serving leader. `None` while it reads its log.
    pub fn export(
        &mut self,
        cx: &Context<'_>,
        request: &ExportRequest,
        now: Now,
        outbox: &mut Outbox,
    ) -> Option<ExportReply> {
        let position = LogPosition { term: cx.state.applied_term(), index: cx.state.applied() };
        let changed = match self.changed_since(cx, request.since.unwrap_or(position), now.time, outbox)? {
            Ok(changed) => changed,
            Err(End::Behind) if planted!(cx.options.raft, Bug::ExportSkipsChanges) => Vec::new(),
            Err(End::RolledBack) if planted!(cx.options.raft, Bug::ExportKeepsLostWrites) => Vec::new(),
            Err(end) => return Some(ExportReply::Ended(end)),
        };
        let ahead_ms = cx.state.clock().ahead_ms(now);
        let (mut values, mut bytes) = (Vec::new(), 0);
        for key in request.keys.iter().take_while(|key| holds_slot(cx, key_slot(key))) {
            if cx.state.table().memory_bytes(key) > Some(MAX_VALUE_BYTES) {
                return Some(ExportReply::Ended(End::TooLarge));
            }
            let value = Dumped::from_table(cx.state.table(), key, ahead_ms).map(
                |Dumped { payload, expire_at_ms }| {
                    bytes += payload.len();
                    // 0 would mean no expiry.
                    (payload, expire_at_ms.map(|at_ms| at_ms.saturating_sub(ahead_ms).max(1)))
                },
            );
            values.push(value);
            if bytes >= ANSWER_BYTES {
                break;
            }
        }
        let page =
            request.list_from.filter(|from| holds_slot(cx, slot_of(*from))).map(|from| page(cx.state, from));
        Some(ExportReply::Batch(ExportBatch { position, changed, values, page }))
    }

    fn changed_since(
        &mut self,
        cx: &Context<'_>,
        known: LogPosition,
        now: Time,
        outbox: &mut Outbox,
    ) -> Option<Result<Vec<Bytes>, End>> {
        // An elected leader holds every entry ever applied, even if it no longer knows the term.
        let is_in_log = match cx.raft.term_at(known.index) {
            Some(term) => term == known.term,
            None => !cx.raft.leader_may_lack_committed(),
        };
        if !is_in_log || known.index > cx.state.applied() {
            return Some(Err(End::RolledBack));
        }
        let changes = self.export.get_or_insert_with(|| Changes::new(cx.state.applied()));
        changes.expires_at = now + RETENTION;
        if (changes.earliest..changes.after).contains(&known.index) {
            let new = || Backfill { start: known.index, reached: known, found: Changes::new(known.index) };
            changes.backfill.get_or_insert_with(|| new().into());
            self.backfill(cx, None, now, outbox);
        }
        let changes = self.export.as_ref()?;
        match known.index {
            index if index >= changes.after => Some(Ok(changes.since(index))),
            index if index < changes.earliest => Some(Err(End::Behind)),
            _ => None,
        }
    }

    pub fn export_fetched(
        &mut self,
        cx: &Context<'_>,
        from: u64,
        entries: &[Entry],
        now: Time,
        outbox: &mut Outbox,
    ) {
        let backfill = self.export.as_ref().and_then(|changes| changes.backfill.as_ref());
        if backfill.is_some_and(|backfill| backfill.reached.index + 1 == from) {
            self.backfill(cx, Some(entries), now, outbox);
        }
    }

    fn backfill(&mut self, cx: &Context<'_>, fetched: Option<&[Entry]>, now: Time, outbox: &mut Outbox) {
        let is_fetching = self.is_fetching(Reader::Export);
        let Some(mut changes) = self.export.take_if(|_| !is_fetching) else {
            return;
        };
        if let Some(mut backfill) = changes.backfill.take() {
            let (mutations, read) =
                self.read_log(cx, backfill.reached, changes.after, fetched, LOG_READ_BYTES);
            backfill.reached = read.position;
            for bytes in mutations {
                backfill.found.record(read.position.index, &Mutation(bytes), now);
            }
            let has_all_keys = backfill.found.after <= backfill.start
                && backfill.found.bytes + changes.bytes <= MAX_TRACKED_BYTES;
            match has_all_keys.then(|| self.continue_read(cx, Reader::Export, read, outbox)) {
                Some(Rest::Nothing) => changes.prepend(backfill.found),
                Some(Rest::InMemory | Rest::Fetching) => changes.backfill = Some(backfill),
                Some(Rest::Gone) | None => changes.earliest = backfill.start + 1,
            }
        }
        self.export = Some(changes);
    }
}

/// The exporter may not know of a split yet.
fn holds_slot(cx: &Context<'_>, slot: u16) -> bool {
    if planted!(cx.options.raft, Bug::ExportMissesChildKeys) {
        return true;
    }
    let (first, last) = cx.state.slots();
    (first..=last).contains(&slot)
}

/// Keys at the same position stay in one page, because the next page starts after all of them.
fn page(state: &StateMachine, from: Position) -> Page {
    let (mut keys, mut bytes, mut last) = (Vec::new(), 0, None);
    for (position, entry) in state.table().entries_from(from) {
        if bytes >= ANSWER_BYTES && last != Some(position) {
            return Page { keys, next: Some(position) };
        }
        keys.push(Bytes::copy_from_slice(entry.key));
        (bytes, last) = (bytes + entry.key.len() + KEY_OVERHEAD_BYTES, Some(position));
    }
    let next_slot = state.slots().1 + 1;
    Page { keys, next: (next_slot < SLOTS).then(|| first_position(next_slot)) }
}

#[cfg(test)]
mod tests {
    use consort_data::{MutationBuilder, Operation};

    use super::*;

    fn mutation(operation: &Operation<'_>) -> Mutation {
        let mut mutation = MutationBuilder::new();
        mutation.push(operation);
        mutation.finish().expect("the mutation is not empty")
    }

    #[test]
    fn evicted_keys_advance_the_tracked_range() {
        let (mut changes, now) = (Changes::new(0), Time::default());
        let write = |key: &[u8]| mutation(&Operation::Delete { key });
        changes.record(1, &write(b"a"), now);
        changes.record(2, &write(b"b"), now + RETENTION);
        assert_eq!(
            (changes.after, changes.since(0), changes.since(1).len()),
            (0, vec!["a".into(), "b".into()], 1)
        );
        let later = now + 2 * RETENTION;
        changes.record(3, &write(b"c"), later);
        assert_eq!(changes.after, 1, "evicted by age");
        for index in 4..6 {
            changes.record(index, &write(&vec![0; MAX_TRACKED_BYTES / 2]), later);
        }
        assert_eq!((changes.after, changes.keys.len()), (4, 1), "evicted by size");
        changes.record(6, &mutation(&Operation::Flush), later);
        assert_eq!(changes.after, 6, "flushed keys are unknown");
    }
}
