//! Deletes the expired keys and fields that `expiry` has held for absent replicas: once every member's
//! renewals are applied here, or when memory runs short. Clients have already been told that they expired.

use std::time::Duration;

use bytes::Bytes;
use consort_cluster::contract::outbox::Outbox;
use consort_data::crdt::VersionVector;
use consort_data::prepare::merged::{purge_changes, purge_held_field_changes};
use consort_types::{NodeId, Now, Time};

use super::Replica;
use super::expiry::{EXPIRY_BATCH, ExpiryRound, MARGIN_MS};
use super::memory_limit::is_nearly_full;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Between batches, so that requests get their turn.
const STEP_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Debug, Default)]
pub(super) struct HeldKeys {
    round: Option<ExpiryRound>,
    /// When the round was found complete.
    confirmed_at: Option<Time>,
    due_at: Option<Time>,
}

impl HeldKeys {
    pub fn wake_at(&self) -> Time {
        self.due_at.unwrap_or(Time::NEVER)
    }

    pub fn on_replies(&mut self, replies: &[(NodeId, u64, VersionVector)]) {
        self.round.iter_mut().for_each(|round| _ = round.on_replies(replies));
    }
}

impl Replica {
    pub(super) fn purge_held(&mut self, now: Now, outbox: &Outbox) {
        if self.held.due_at.is_some_and(|at| now.time < at) {
            return;
        }
        let first = self.causal.as_ref().and_then(|causal| {
            let hash = || causal.table().hashes_with_held_fields().next().map(Bytes::copy_from_slice);
            causal.table().held_keys(u64::MAX).next().or_else(hash)
        });
        let Some(first) = first else {
            self.held = HeldKeys::default();
            return;
        };
        self.held.due_at = Some(now.time + CHECK_INTERVAL);
        let is_short = self.memory_pressure(outbox).is_some() || is_nearly_full(&first, outbox);
        let (now_ms, may_purge) = (self.now_ms(now).saturating_sub(MARGIN_MS), self.may_purge(outbox));
        let (Some(causal), held, true) = (&mut self.causal, &mut self.held, may_purge) else { return };
        let until_ms = match &held.round {
            _ if is_short => u64::MAX,
            _ if causal.has_silent_peer(now) => return,
            None => {
                held.round = Some(ExpiryRound::start(causal, now_ms));
                return;
            }
            Some(round) if round.applied(causal, &self.replica_set) < causal.peer_count() => {
                return round.resend(causal);
            }
            Some(round) => {
                // The first member goes first, so that a key is usually deleted once.
                let rank = self.replica_set.members.keys().filter(|node| **node < self.options.node).count();
                if now.time < *held.confirmed_at.get_or_insert(now.time) + CHECK_INTERVAL * 4 * rank as u32 {
                    return;
                }
                round.until_ms.min(now_ms)
            }
        };
        let keys = Vec::from_iter(causal.table().held_keys(until_ms).take(EXPIRY_BATCH));
        let changes = match keys.is_empty() {
            true => purge_held_field_changes(causal.table(), causal.next_dot(), until_ms),
            false => purge_changes(&keys, causal.table(), causal.next_dot()),
        };
        if changes.is_empty() {
            (held.round, held.confirmed_at) = (None, None);
            return;
        }
        let changes = causal.write_excess_removals(changes, self.options.max_payload_bytes, now);
        // A deletion is no larger than the data it deletes, so it needs no size limit.
        let _ = causal.write(changes, usize::MAX, now);
        held.due_at = Some(now.time + STEP_INTERVAL);
    }
}
