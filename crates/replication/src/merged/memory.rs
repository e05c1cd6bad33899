//! A merged replica under [memory pressure](crate::model::memory).
//!
//! The writes retained for an absent replica are copied whole when it returns, by the donor and by the
//! receiver. So that both have room, an absent replica is excluded early and fetches a full state instead,
//! for which it gives up its old table.

use bytes::Bytes;
use consort_core::{NodeId, Now, planted};
use consort_data::Operation;
use consort_data::crdt::purge_changes;
use consort_raft::Bug;

use super::Replica;
use crate::causal::Causal;
use crate::contract::outbox::Outbox;
use crate::model::memory::{MemoryUsage, oom_refusal};

const RETAINS_TOO_MUCH: &str = "OOM command not allowed when used memory > 'maxmemory'. A quarter of it holds \
    writes that another replica lacks; nothing was written";

const FLUSH_BATCH_KEYS: usize = 4096;
const MAX_FLUSH_BATCH_BYTES: usize = 8 << 20;

/// Begins a flush by deleting all but the last keys in batches. The changes for all keys at once would take
/// several times the memory of short keys.
pub(super) fn flush_most_keys(causal: &mut Causal, flush: &Operation<'_>, now: Now) {
    let mut from = 0;
    loop {
        let (keys, next) = {
            let mut rest = causal.table().keys_from(from).filter(|(_, key)| flush.flushes(key));
            let keys: Vec<Bytes> =
                rest.by_ref().take(FLUSH_BATCH_KEYS).map(|(_, key)| Bytes::copy_from_slice(key)).collect();
            (keys, rest.next().map(|(position, _)| position))
        };
        let Some(next) = next.filter(|next| *next > from) else { return };
        let changes = purge_changes(&keys, causal.table(), causal.next_dot());
        // A batch that is too large is left to the rest of the flush, which divides it by size.
        let _ = causal.write(changes, MAX_FLUSH_BATCH_BYTES, now);
        from = next;
    }
}

impl Replica {
    /// The error for writes that grow data, if a replica of this set is full.
    pub(super) fn oom_refusal(&self, outbox: &Outbox) -> Option<String> {
        if outbox.memory.retains_too_much {
            return Some(RETAINS_TOO_MUCH.into());
        }
        oom_refusal(self.memory_pressure(outbox))
    }

    /// The usage of the fullest replica, if scripts should get `OOM` errors from their commands.
    pub(super) fn usage_for_scripts(&self, outbox: &Outbox) -> Option<MemoryUsage> {
        let (_, usage) = self.memory_pressure(outbox)?;
        (usage.is_full() && !outbox.memory.retains_too_much).then_some(usage)
    }

    fn memory_pressure(&self, outbox: &Outbox) -> Option<(NodeId, MemoryUsage)> {
        if outbox.memory.is_empty() {
            return None;
        }
        let ignores_peers = planted!(self.options.raft, Bug::FollowerPressureIgnored);
        let holds = |node| {
            node == self.options.node || (!ignores_peers && self.replica_set.members.contains_key(&node))
        };
        outbox.memory.highest(holds)
    }

    /// Stops serving if the incoming full state does not fit beside the table, and drops the table once the
    /// requests in progress are answered. Only excluded replicas do so, which leaves a majority with tables.
    pub(super) fn make_room_for_state(&mut self, outbox: &mut Outbox) {
        let is_excluded = self.member().is_some_and(|member| member.excluded);
        let Some(causal) = &mut self.causal else { return };
        let is_short = is_excluded && causal.state_repair().is_some() && outbox.memory.own.excess_bytes() > 0;
        self.yields_table = is_short || !causal.has_table();
        let is_idle = self.replies.is_empty() && self.escrow_waits.is_empty() && self.rounds.is_empty();
        if is_short && is_idle && causal.has_table() {
            self.snapshots.abort_local(self.partition, outbox);
            causal.drop_table();
        }
    }
}
