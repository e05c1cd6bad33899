//! An ordered replica under [memory pressure](consort_cluster::model::memory).

use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::memory::{MemoryUsage, oom_refusal, padding_bytes};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::Call;
use consort_data::Prepared;
use consort_data::defrag::Defragmenter;
use consort_data::table::DefragCursor;
use consort_types::{CATALOGUE, NodeId, Time, planted};

use super::Replica;
use super::detour::Detour;

impl Replica {
    /// The replica of this group that is shortest of memory, if any is near its limit. The catalogue is
    /// exempt: an operator needs it to add nodes and to drop keyspaces.
    #[inline]
    pub(super) fn memory_pressure(&self, outbox: &Outbox) -> Option<(NodeId, MemoryUsage)> {
        if outbox.memory.is_empty() || self.partition == CATALOGUE {
            return None;
        }
        outbox.memory.highest(|node| self.has_replica_on(node))
    }

    #[inline]
    pub(super) fn is_out_of_memory(&self, outbox: &Outbox) -> bool {
        self.memory_pressure(outbox).is_some_and(|(_, usage)| usage.is_full())
    }

    pub fn defragment(&mut self, from: DefragCursor, defrag: &mut Defragmenter) -> Option<DefragCursor> {
        self.state.defragment(from, defrag)
    }

    fn has_replica_on(&self, node: NodeId) -> bool {
        let ignores_followers = planted!(self.options.raft, Bug::FollowerPressureIgnored);
        node == self.options.node || (!ignores_followers && self.membership().contains(node))
    }

    /// Whether a replica of this group is full, but writes should wait for eviction instead of being refused.
    pub(super) fn awaits_eviction(&self, now: Time, outbox: &Outbox) -> bool {
        self.partition != CATALOGUE
            && !planted!(self.options.raft, Bug::EvictionNotAwaited)
            && outbox.memory.awaits_eviction(|node| self.has_replica_on(node), now)
    }

    /// Handles a write that would grow a full replica. Later writes queue behind a waiting one, which keeps
    /// pipelines in order.
    pub(super) fn delay_or_refuse(&self, now: Time, outbox: &Outbox) -> Detour {
        match self.awaits_eviction(now, outbox) {
            true => Detour::Park,
            false => self.oom_refusal(outbox).expect("a replica is full").into(),
        }
    }

    /// A paused follower accepts no entries. A leader goes on until it has handed over.
    pub fn set_paused(&mut self, is_paused: bool) {
        self.raft.set_disk_full(self.gate.is_disk_full() || (is_paused && !self.raft.is_leader()));
    }

    /// Lowers the bytes of entries that may be on their way to each follower's disk.
    pub fn limit_inflight(&mut self, bytes: usize) {
        self.raft.set_max_inflight_bytes(bytes);
    }

    /// Reserves the memory with which a write pads strings, or returns the error if it does not fit.
    #[inline]
    pub(super) fn reserve_padding(
        &self,
        call: &Call,
        prepared: &Prepared,
        now: Time,
        outbox: &mut Outbox,
    ) -> Result<(), Refusal> {
        let length_of =
            |key: &[u8]| self.state.table().get(key).map_or(0, |entry| entry.value.bytes() as u64);
        let Some(bytes) = padding_bytes(call, prepared, length_of) else { return Ok(()) };
        outbox.memory.padding_refusal(self.options.node, bytes, now).map_or(Ok(()), Err)?;
        outbox.memory.reserve(bytes, now);
        Ok(())
    }

    /// The usage of the fullest replica, if a call's scripts should get `OOM` errors from their commands.
    /// They must not if the call will wait for eviction, or if its reply would be stored for retries.
    #[inline]
    pub(super) fn usage_for_scripts(&self, call: &Call, now: Time, outbox: &Outbox) -> Option<MemoryUsage> {
        let (_, usage) = self.memory_pressure(outbox)?;
        (usage.is_full() && call.token().is_none() && !self.awaits_eviction(now, outbox)).then_some(usage)
    }

    /// The error for writes that grow data, if a replica of this group is full.
    #[inline]
    pub(super) fn oom_refusal(&self, outbox: &Outbox) -> Option<Refusal> {
        oom_refusal(self.memory_pressure(outbox))
    }
}
