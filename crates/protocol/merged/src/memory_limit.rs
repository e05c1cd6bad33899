//! A merged replica's part in memory limits: it measures its group and refuses writes when the keyspace is
//! full. It never evicts.

use bytes::Bytes;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::memory::keyspace_margin;
use consort_cluster::model::memory_limit::Share;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::Call;
use consort_data::Prepared;
use consort_data::route::longest_prefix;
use consort_data::table::{KEY_OVERHEAD_BYTES, Usage};

use super::Replica;

impl Replica {
    /// `prefix` is that of its keyspace. The size includes the metadata for merging.
    pub fn share(&self, prefix: &Bytes) -> Option<Share> {
        let table = self.merged_table().filter(|_| self.is_serving())?;
        let keys = table.len() as u64;
        Some(Share {
            prefix: prefix.clone(),
            partition: self.partition,
            slots: self.replica_set.slots,
            usage: Usage { bytes: table.bytes() + keys * KEY_OVERHEAD_BYTES, keys, evictable_bytes: 0 },
            ..Share::default()
        })
    }
}

/// Returns the refusal of a write that may grow a full keyspace, or else deducts its size from the headroom.
pub(super) fn admit(call: &Call, prepared: &Prepared, outbox: &mut Outbox) -> Option<Refusal> {
    let mutation = prepared.mutation.as_ref().filter(|_| prepared.grows && !outbox.headroom.is_empty())?;
    let key = mutation.operations().find_map(|operation| operation.ok()?.key())?;
    let (prefix, limit) = longest_prefix(&outbox.locations.memory_limits, key)?;
    let refusal = outbox.headroom.refusal(prefix, || keyspace_margin(call, prepared, limit.max_bytes));
    if refusal.is_none() {
        outbox.headroom.deduct(prefix, mutation.0.len() as u64);
    }
    refusal
}

/// Whether the key's keyspace has used nine tenths of its limit.
pub(super) fn is_nearly_full(key: &[u8], outbox: &Outbox) -> bool {
    longest_prefix(&outbox.locations.memory_limits, key)
        .is_some_and(|(prefix, limit)| outbox.headroom.is_below(prefix, limit.max_bytes / 10))
}
