//! A merged replica under [memory pressure](consort_cluster::model::memory).
//!
//! The writes retained for an absent replica are copied whole when it returns, by the donor and by the
//! receiver. So that both have room, an absent replica is excluded early and fetches a full state instead,
//! for which it gives up its old table. If it cannot be excluded, a `multi-primary` replica truncates the
//! retained log a little later.

use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::memory::{MemoryUsage, oom_refusal};
use consort_cluster::model::refusal::Refusal;
use consort_data::crdt::MergedTable;
use consort_data::defrag::Defragmenter;
use consort_data::table::DefragCursor;
use consort_resp::ErrorCode;
use consort_types::{NodeId, planted};

use super::Replica;

const RETAINS_TOO_MUCH: Refusal = Refusal::constant(
    ErrorCode::OutOfMemory,
    "command not allowed when used memory > 'maxmemory'. A quarter of it holds writes that another replica \
     lacks; nothing was written",
);

/// This multiple of `snapshot_log_bytes` is always retained for a silent replica, because catching up from it
/// is faster than fetching a full state.
const RETENTION_FACTOR: u64 = 4;

impl Replica {
    /// The size of the retained log at which a silent replica should be excluded.
    pub(super) fn max_retained_bytes(&self, outbox: &Outbox) -> u64 {
        let table_bytes = self.merged_table().map_or(0, MergedTable::bytes);
        let bytes = (RETENTION_FACTOR * self.options.snapshot_log_bytes).max(table_bytes);
        outbox.memory.max_retained_bytes.map_or(bytes, |limit| limit.min(bytes))
    }

    /// A paused replica accepts no mutations. It first completes a repair, which frees memory.
    pub fn set_paused(&mut self, is_paused: bool) {
        let Some(causal) = &mut self.causal else { return };
        self.is_paused =
            (is_paused && !causal.is_catching_up()) || (self.is_abandoned && !self.membership.is_filled());
        causal.set_disk_full(self.disk_full || self.is_paused);
    }

    /// An abandoned copy discards the state that it is receiving, and is paused unless it may be serving.
    pub fn set_abandoned(&mut self, is_abandoned: bool) {
        self.is_abandoned = is_abandoned;
        self.set_paused(false);
    }

    /// The error for writes that grow data, if a replica of this set is full.
    pub(super) fn oom_refusal(&self, outbox: &Outbox) -> Option<Refusal> {
        if outbox.memory.retains_too_much {
            return Some(RETAINS_TOO_MUCH);
        }
        oom_refusal(self.memory_pressure(outbox))
    }

    /// The usage of the fullest replica, if scripts should get `OOM` errors from their commands.
    pub(super) fn usage_for_scripts(&self, outbox: &Outbox) -> Option<MemoryUsage> {
        let (_, usage) = self.memory_pressure(outbox)?;
        (usage.is_full() && !outbox.memory.retains_too_much).then_some(usage)
    }

    pub fn defragment(
        &mut self,
        from: (usize, DefragCursor),
        defrag: &mut Defragmenter,
    ) -> Option<(usize, DefragCursor)> {
        self.causal.as_mut()?.defragment(from, defrag)
    }

    pub(super) fn memory_pressure(&self, outbox: &Outbox) -> Option<(NodeId, MemoryUsage)> {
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
        let is_idle = self.is_idle();
        let Some(causal) = &mut self.causal else { return };
        let is_short = is_excluded
            && !causal.is_truncated()
            && causal.state_repair().is_some()
            && outbox.memory.own.excess_bytes() > 0;
        self.yields_table = is_short || !causal.has_table();
        if is_short && is_idle && causal.has_table() {
            self.snapshots.abort_local(self.partition, outbox);
            causal.drop_table();
        }
    }
}
