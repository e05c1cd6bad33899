//! An ordered replica under [memory pressure](crate::model::memory).

use consort_core::{CATALOGUE, NodeId, Time, planted};
use consort_data::Prepared;
use consort_raft::Bug;

use super::Replica;
use crate::contract::outbox::Outbox;
use crate::model::memory::{MemoryUsage, oom_refusal, padding_bytes};
use crate::model::request::Call;

impl Replica {
    /// The replica of this group that is shortest of memory, if any is near its limit. The catalogue is
    /// exempt: an operator needs it to add nodes and to drop keyspaces.
    #[inline]
    pub(super) fn memory_pressure(&self, outbox: &Outbox) -> Option<(NodeId, MemoryUsage)> {
        if outbox.memory.is_empty() || self.partition == CATALOGUE {
            return None;
        }
        let ignores_followers = planted!(self.options.raft, Bug::FollowerPressureIgnored);
        let holds =
            |node| node == self.options.node || (!ignores_followers && self.membership().contains(node));
        outbox.memory.highest(holds)
    }

    /// Reserves the memory with which a write pads strings, or returns the error if it does not fit.
    #[inline]
    pub(super) fn reserve_padding(
        &self,
        call: &Call,
        prepared: &Prepared,
        now: Time,
        outbox: &mut Outbox,
    ) -> Result<(), String> {
        let length_of =
            |key: &[u8]| self.state.table().get(key).map_or(0, |entry| entry.value.bytes() as u64);
        let Some(bytes) = padding_bytes(call, prepared, length_of) else { return Ok(()) };
        outbox.memory.padding_refusal(self.options.node, bytes, now).map_or(Ok(()), Err)?;
        outbox.memory.reserve(bytes, now);
        Ok(())
    }

    /// The error for writes that grow data, if a replica of this group is full.
    #[inline]
    pub(super) fn oom_refusal(&self, outbox: &Outbox) -> Option<String> {
        oom_refusal(self.memory_pressure(outbox))
    }
}
