//! An ordered replica under [memory pressure](consort_cluster::model::memory). `OOM` is decided before a
//! write is proposed, so every replica applies every entry.

use consort_cluster::bug::Bug;
use consort_cluster::contract::options::Options;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::memory::{MemoryUsage, oom_refusal, padding_bytes};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::Call;
use consort_data::{Prepared, Table};
use consort_raft::Raft;
use consort_types::{CATALOGUE, NodeId, PartitionId, Time, planted};

use super::detour::Detour;

#[derive(Clone, Copy)]
pub(super) struct GroupMemory<'a> {
    partition: PartitionId,
    options: &'a Options,
    raft: &'a Raft,
}

impl<'a> GroupMemory<'a> {
    #[inline]
    pub fn new(partition: PartitionId, options: &'a Options, raft: &'a Raft) -> Self {
        GroupMemory { partition, options, raft }
    }

    /// The replica of this group that is shortest of memory, if any is near its limit. The catalogue is
    /// exempt: an operator needs it to add nodes and to drop keyspaces.
    #[inline]
    pub fn pressure(self, outbox: &Outbox) -> Option<(NodeId, MemoryUsage)> {
        if outbox.memory.is_empty() || self.partition == CATALOGUE {
            return None;
        }
        outbox.memory.highest(|node| self.has_replica_on(node))
    }

    #[inline]
    pub fn is_full(self, outbox: &Outbox) -> bool {
        self.pressure(outbox).is_some_and(|(_, usage)| usage.is_full())
    }

    fn has_replica_on(self, node: NodeId) -> bool {
        let ignores_followers = planted!(self.options.raft, Bug::FollowerPressureIgnored);
        node == self.options.node || (!ignores_followers && self.raft.membership().contains(node))
    }

    /// Whether a replica of this group is full, but writes should wait for eviction instead of being refused.
    pub fn awaits_eviction(self, now: Time, outbox: &Outbox) -> bool {
        self.partition != CATALOGUE
            && !planted!(self.options.raft, Bug::EvictionNotAwaited)
            && outbox.memory.awaits_eviction(|node| self.has_replica_on(node), now)
    }

    /// Handles a write that would grow a full replica. Later writes queue behind a waiting one, which keeps
    /// pipelines in order.
    pub fn delay_or_refuse(self, now: Time, outbox: &Outbox) -> Detour {
        match self.awaits_eviction(now, outbox) {
            true => Detour::Park,
            false => self.oom_refusal(outbox).expect("a replica is full").into(),
        }
    }

    /// Reserves the memory with which a write pads strings, or returns the error if it does not fit.
    #[inline]
    pub fn reserve_padding(
        self,
        call: &Call,
        prepared: &Prepared,
        table: &Table,
        now: Time,
        outbox: &mut Outbox,
    ) -> Result<(), Refusal> {
        let length_of = |key: &[u8]| table.get(key).map_or(0, |entry| entry.value.bytes() as u64);
        let Some(bytes) = padding_bytes(call, prepared, length_of) else { return Ok(()) };
        outbox.memory.padding_refusal(self.options.node, bytes, now).map_or(Ok(()), Err)?;
        outbox.memory.reserve(bytes, now);
        Ok(())
    }

    /// The usage of the fullest replica, if a call's scripts should get `OOM` errors from their commands.
    /// They must not if the call will wait for eviction, or if its reply would be stored for retries.
    #[inline]
    pub fn usage_for_scripts(self, call: &Call, now: Time, outbox: &Outbox) -> Option<MemoryUsage> {
        let (_, usage) = self.pressure(outbox)?;
        (usage.is_full() && call.token().is_none() && !self.awaits_eviction(now, outbox)).then_some(usage)
    }

    /// The error for writes that grow data, if a replica of this group is full.
    #[inline]
    pub fn oom_refusal(self, outbox: &Outbox) -> Option<Refusal> {
        oom_refusal(self.pressure(outbox))
    }
}
