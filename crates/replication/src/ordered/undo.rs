//! The undo log. A primary that acknowledges a write before every in-sync member holds it may have to roll it
//! back.
//!
//! It keeps the inverse of each entry applied beyond the stable index. If deposed, it undoes those entries in
//! reverse order. The ones that the next primary holds are then reapplied as usual.

use std::time::Duration;

use bytes::Bytes;
use consort_core::{Entry, Now, Watch};
use consort_data::{Inverse, Mutation, View};
use consort_raft::ProposeRefused;
use consort_raft::group::{Acknowledgement, PrimaryReplica};

use super::Replica;
use crate::contract::event::Event;
use crate::contract::outbox::Outbox;
use crate::model::payload::{Payload, keys_written};

/// How long in-sync members may lag before waiting writes are refused. Shorter than the request timeout, so
/// that clients get the reason.
const LAG_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The undo record of an entry that is applied but not stable.
#[derive(Debug)]
pub(crate) struct UndoRecord {
    index: u64,
    /// The term of the previous entry.
    previous_term: u64,
    term: u64,
    hash: u64,
    inverse: Inverse,
    token: Option<bytes::Bytes>,
}

impl UndoRecord {
    /// The write's idempotency token.
    pub fn token(&self) -> Option<&Bytes> {
        self.token.as_ref()
    }
}

impl Replica {
    /// Records how to undo an entry that is about to be applied, if it is not stable. Returns true in that
    /// case.
    pub(super) fn record_undo(&mut self, entry: &Entry, hash: u64, payload: Option<&Payload>) -> bool {
        if !self.raft.is_appointed() || entry.index <= self.raft.stable() {
            return false;
        }
        let mutation = payload.and_then(|payload| payload.mutation.as_ref());
        let inverse = mutation.map_or_else(Inverse::default, |mutation| {
            self.table.inverse_of(mutation).expect("log entries hold valid mutations")
        });
        self.undo_bytes += inverse.bytes();
        self.undo_log.push_back(UndoRecord {
            index: entry.index,
            previous_term: self.applied_term,
            term: entry.term,
            hash,
            inverse,
            token: payload.and_then(|payload| payload.token.as_ref()).map(|(token, _)| token.clone()),
        });
        true
    }

    /// Discards the undo records of stable entries, and releases their deferred events and digests.
    pub(super) fn release_stable(&mut self, outbox: &mut Outbox) {
        let stable = self.raft.stable();
        while let Some(stable_entry) = self.undo_log.pop_front_if(|record| record.index <= stable) {
            self.undo_bytes -= stable_entry.inverse.bytes();
            self.announce(stable_entry.index, stable_entry.term, stable_entry.hash, outbox);
        }
        while let Some((_, events)) = self.pending_events.pop_front_if(|(index, _)| *index <= stable) {
            outbox.event(Event::KeyspaceEvents(events));
        }
        while let Some((index, digest)) = self.unsent_digests.pop_front_if(|(index, _)| *index <= stable) {
            if self.raft.is_leader() {
                self.send_digest(index, digest, outbox);
            }
        }
        if self.raft.is_appointed() {
            // After a forced failover, the entries here may differ from those of the digest's sender.
            if let Some((index, digest, from)) = self.digests.take_deferred(stable)
                && self.raft.leader() == Some(from)
            {
                self.on_digest(from, index, digest, outbox);
            }
            self.compact();
        }
    }

    /// Rolls back to the index that was stable when this replica stopped being primary.
    pub(super) fn roll_back_to(&mut self, stable: u64, outbox: &mut Outbox) {
        self.abort_snapshot(outbox);
        if self.undo_log.back().is_some_and(|last| last.index > stable) {
            // The next primary may hold the acknowledged writes that are undone here.
            self.freshness.forget();
        }
        while let Some(undone) = self.undo_log.pop_back_if(|record| record.index > stable) {
            self.undo_bytes -= undone.inverse.bytes();
            self.table.undo(&undone.inverse);
            if let Some(token) = &undone.token {
                self.tokens.remove(token);
            }
            self.applied = undone.index - 1;
            self.applied_term = undone.previous_term;
        }
        self.pending_events.retain(|(index, _)| *index <= stable);
        self.digests.reset();
        self.unsent_digests.clear();
        self.release_stable(outbox);
    }

    /// Once the state is the one just before the lost writes, records the fingerprints of their keys, so that
    /// they are not replayed over later changes.
    pub(super) fn fingerprint_lost(&mut self, now: Now, outbox: &mut Outbox) {
        let first = self.pending_lost.first().map_or(0, |lost| lost.index);
        if self.applied + 1 != first || self.applied < self.exact_at {
            if self.applied + 1 > first {
                self.pending_lost.clear();
            }
            return;
        }
        let view = View::new(&self.table, None, self.clock_ms(now));
        let mut lost = std::mem::take(&mut self.pending_lost);
        for lost in &mut lost {
            let to_watch = |key: Bytes| Watch { fingerprint: consort_data::fingerprint(&key, &view), key };
            lost.before = Some(keys_written(&lost.payload).into_iter().map(to_watch).collect());
        }
        outbox.record_lost(self.partition, lost);
    }

    /// Whether the undo log is too large to grow further.
    pub(super) fn is_undo_log_full(&self) -> bool {
        let limit = self.raft.group().map_or(u64::MAX, |group| group.policy.max_lag_bytes.saturating_mul(4));
        self.undo_bytes > limit
    }

    /// Records the size of the data that a proposed write removes, which the undo log briefly duplicates when
    /// the write is applied.
    pub(super) fn record_removed_bytes(&mut self, index: u64, mutation: &Mutation) {
        let policy = self.raft.group().map(|group| &group.policy);
        let is_ahead = |policy: &&PrimaryReplica| policy.acknowledgement != Acknowledgement::Sync;
        // A table within the limit can be removed entirely without exceeding it.
        if let Some(policy) = policy.filter(is_ahead)
            && self.table.bytes() > policy.max_lag_bytes
        {
            let bytes = self.table.displaced_bytes(mutation);
            self.pending.record_displaced(index, bytes);
        }
    }

    /// Whether a write must wait until earlier ones are applied or held by the in-sync members.
    pub(super) fn must_delay_writes(&self, now: Now) -> bool {
        let limit = || self.raft.group().map_or(u64::MAX, |group| group.policy.max_lag_bytes);
        let removed_bytes = self.pending.displaced_bytes();
        if removed_bytes > 0 && removed_bytes > limit() {
            return true;
        }
        let is_far_ahead = self.is_undo_log_full()
            || matches!(self.raft.may_acknowledge(), Err(ProposeRefused::Lagging { .. }));
        // A single large value or a flush can exceed the limit, so wait unless the members are stuck.
        is_far_ahead && self.raft.lag().since.is_none_or(|since| now.time < since + LAG_GRACE_PERIOD)
    }

    /// Reports to the oracles that this entry is permanently applied.
    pub(super) fn announce(&self, index: u64, term: u64, hash: u64, outbox: &mut Outbox) {
        if self.options.announce_applied {
            outbox.event(Event::Applied { partition: self.partition, index, term, hash });
        }
    }
}
