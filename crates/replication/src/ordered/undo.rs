//! A primary that acknowledges before every member in sync holds a write applies what it may have to take back.
//!
//! For each entry that it applies beyond what is stable it keeps what takes that back. If it is deposed it goes back to what is
//! stable, last entry first; what the next primary has of those entries is then applied again like everything else.

use std::time::Duration;

use bytes::Bytes;
use consort_core::{Entry, Now, Watch};
use consort_data::{Inverse, Mutation, View};
use consort_raft::ProposeRefused;
use consort_raft::group::{Acknowledgement, PrimaryReplica};

use super::Replica;
use super::payload::Payload;
use crate::contract::event::Event;
use crate::contract::outbox::Outbox;
use crate::ordered::keys_written;

/// Writes wait for members in sync that have lacked an entry for less than this, which is shorter than clients wait; then these are told why.
const PATIENCE: Duration = Duration::from_secs(2);

/// An entry that is applied and not stable.
#[derive(Debug)]
pub(crate) struct Unstable {
    index: u64,
    /// The term of the entry before.
    previous_term: u64,
    term: u64,
    hash: u64,
    inverse: Inverse,
    token: Option<bytes::Bytes>,
}

impl Unstable {
    /// What the write is remembered by.
    pub fn token(&self) -> Option<&Bytes> {
        self.token.as_ref()
    }
}

impl Replica {
    /// An entry is about to be applied: if it is not stable it is remembered how to take it back. Returns whether that is so.
    pub(super) fn note_unstable(&mut self, entry: &Entry, hash: u64, payload: Option<&Payload>) -> bool {
        if !self.raft.is_appointed() || entry.index <= self.raft.stable() {
            return false;
        }
        let mutation = payload.and_then(|payload| payload.mutation.as_ref());
        let inverse = mutation.map_or_else(Inverse::default, |mutation| {
            self.table.inverse_of(mutation).expect("what stands in the log is a mutation")
        });
        self.undo_bytes += inverse.bytes();
        self.unstable.push_back(Unstable {
            index: entry.index,
            previous_term: self.applied_term,
            term: entry.term,
            hash,
            inverse,
            token: payload.and_then(|payload| payload.token.as_ref()).map(|(token, _)| token.clone()),
        });
        true
    }

    /// What is stable stays.
    pub(super) fn keep_stable(&mut self, outbox: &mut Outbox) {
        let stable = self.raft.stable();
        while let Some(kept) = self.unstable.pop_front_if(|unstable| unstable.index <= stable) {
            self.undo_bytes -= kept.inverse.bytes();
            self.announce(kept.index, kept.term, kept.hash, outbox);
        }
        while let Some((_, happened)) = self.happened.pop_front_if(|(index, _)| *index <= stable) {
            outbox.event(Event::Happened(happened));
        }
        while let Some((index, digest)) = self.untold_digests.pop_front_if(|(index, _)| *index <= stable) {
            if self.raft.is_leader() {
                self.tell_digest(index, digest, outbox);
            }
        }
        if self.raft.is_appointed() {
            // After a failover by force other entries may stand there than who told it had.
            if let Some((index, digest, from)) = self.digests.take_told(stable)
                && self.raft.leader() == Some(from)
            {
                self.on_digest(from, index, digest, outbox);
            }
            self.compact();
        }
    }

    /// Goes back to what was stable when this replica ceased to be primary.
    pub(super) fn roll_back_to(&mut self, stable: u64, outbox: &mut Outbox) {
        self.abort_snapshot(outbox);
        if self.unstable.back().is_some_and(|last| last.index > stable) {
            // The next primary may have what is taken back here, and it was acknowledged.
            self.freshness.forget();
        }
        while let Some(undone) = self.unstable.pop_back_if(|unstable| unstable.index > stable) {
            self.undo_bytes -= undone.inverse.bytes();
            self.table.take_back(&undone.inverse);
            if let Some(token) = &undone.token {
                self.tokens.remove(token);
            }
            self.applied = undone.index - 1;
            self.applied_term = undone.previous_term;
        }
        self.happened.retain(|(index, _)| *index <= stable);
        self.digests.reset();
        self.untold_digests.clear();
        self.keep_stable(outbox);
    }

    /// The state is that of right before the writes that were lost: tells what their keys are in it, so that nobody does them
    /// again over what came since.
    pub(super) fn print_lost(&mut self, now: Now, outbox: &mut Outbox) {
        let first = self.lost_here.first().map_or(0, |lost| lost.index);
        if self.applied + 1 != first || self.applied < self.exact_at {
            if self.applied + 1 > first {
                self.lost_here.clear();
            }
            return;
        }
        let view = View::new(&self.table, None, self.clock_ms(now));
        let mut lost = std::mem::take(&mut self.lost_here);
        for lost in &mut lost {
            let print = |key: Bytes| Watch { fingerprint: consort_data::fingerprint(&key, &view), key };
            lost.before = Some(keys_written(&lost.payload).into_iter().map(print).collect());
        }
        outbox.lost(self.partition, lost);
    }

    /// Does what may have to be taken back take too much memory for more of it?
    pub(super) fn has_too_much_to_undo(&self) -> bool {
        let most = self.raft.group().map_or(u64::MAX, |group| group.policy.max_lag_bytes.saturating_mul(4));
        self.undo_bytes > most
    }

    /// A write was proposed. What it takes away is held twice for a moment when it is applied, if it may have to be taken back.
    pub(super) fn note_taken_away(&mut self, index: u64, mutation: &Mutation) {
        let policy = self.raft.group().map(|group| &group.policy);
        let is_ahead = |policy: &&PrimaryReplica| policy.acknowledgement != Acknowledgement::Sync;
        // A table that has no more can be taken away as a whole.
        if let Some(policy) = policy.filter(is_ahead)
            && self.table.bytes() > policy.max_lag_bytes
        {
            let bytes = self.table.bytes_taken_away(mutation);
            self.pending.note_taken_away(index, bytes);
        }
    }

    /// Does a write have to wait until more of those before it is applied, or held by the members in sync?
    pub(super) fn has_to_wait(&self, now: Now) -> bool {
        let most = || self.raft.group().map_or(u64::MAX, |group| group.policy.max_lag_bytes);
        let taken_away = self.pending.bytes_taken_away();
        if taken_away > 0 && taken_away > most() {
            return true;
        }
        let is_far_ahead = self.has_too_much_to_undo()
            || matches!(self.raft.may_acknowledge(), Err(ProposeRefused::Lagging { .. }));
        // One value may be as long as that, or all that there was be flushed. It is another matter if they do not get on.
        is_far_ahead && self.raft.lag().since.is_none_or(|since| now.time < since + PATIENCE)
    }

    /// For oracles: this entry is applied here for good.
    pub(super) fn announce(&self, index: u64, term: u64, hash: u64, outbox: &mut Outbox) {
        if self.options.announce_applied {
            outbox.event(Event::Applied { partition: self.partition, index, term, hash });
        }
    }
}
