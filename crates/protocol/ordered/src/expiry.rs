//! Expiry is a write: the leader logs the deletion, and a key exists until that commits.

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::Outbox;
use consort_data::Prepared;
use consort_data::feed::Cause;
use consort_types::{Now, planted};

use super::Replica;

impl Replica {
    pub(super) fn may_delete(&self) -> bool {
        !self.gate.is_disk_full() && self.raft.may_acknowledge().is_ok()
    }

    /// Prepares the removal of expired keys and hash fields. `keys` must have no pending writes.
    pub(super) fn remove_expired(&self, keys: &[Bytes], clock_ms: u64) -> Option<Prepared> {
        consort_data::remove_expired(
            keys,
            self.state.table(),
            clock_ms,
            self.options.notification_filter.filter(),
        )
    }

    /// Deletes expired keys and fields through the log, so that all replicas agree on when they disappear.
    pub(super) fn expire_due(&mut self, now: Now, outbox: &mut Outbox) {
        const MAX_EXPIRY_BATCH: usize = 512;
        let clock_ms = self.clock_ms(now);
        if planted!(self.options.raft, Bug::ExpiryByFollower) && !self.raft.is_leader() {
            let expired = self.state.table().expired(now.wall_ms, MAX_EXPIRY_BATCH);
            if let Some(Prepared { mutation: Some(mutation), .. }) =
                self.remove_expired(&expired, now.wall_ms)
            {
                self.state.apply(&mutation, None).expect("a locally built mutation is well formed");
            }
        }
        let is_due =
            self.may_delete() && self.state.table().next_expiry_ms().is_some_and(|at| at <= clock_ms);
        if !is_due || outbox.is_paused || !self.is_serving() || self.must_delay_writes(now) {
            return;
        }
        let mut expired = self.state.table().expired(clock_ms, MAX_EXPIRY_BATCH);
        expired.retain(|key| {
            self.proposals.pending().position_of(key).is_none()
                && !self.is_kept_for_feed(key, &outbox.locations)
                && !self.transactions.is_locked(key)
        });
        if let Some(Prepared { mutation: Some(mutation), events, counts, .. }) =
            self.remove_expired(&expired, clock_ms)
            && let mutation =
                self.with_feed_entries(Cause::Expiry, mutation, (clock_ms, now), &outbox.locations)
            && self.propose_own(mutation, events, now).is_some()
        {
            outbox.count(self.partition, counts);
        }
    }
}
