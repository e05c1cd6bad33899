//! The progress that the other members have reported to this replica.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_core::NodeId;
use consort_data::crdt::{Dot, VersionVector};

use super::Causal;

impl Causal {
    /// `None` until the member's first report.
    pub fn held_by(&self, node: NodeId) -> Option<&VersionVector> {
        self.peers.get(&node).filter(|peer| peer.has_reported).map(|peer| &peer.durable)
    }

    /// The keys of the retained mutations that a member with this vector lacks, each with the last of them.
    /// For mutations that were truncated, the table shows the keys that still exist.
    pub fn keys_written_after(&self, vector: &VersionVector) -> BTreeMap<Bytes, Dot> {
        let entries =
            self.retained.all_entries(u64::MAX).into_iter().filter(|entry| !vector.covers(entry.dot()));
        let stored = self.is_truncated().then(|| self.table.all_keys_from(0)).into_iter().flatten();
        let stored = stored
            .filter_map(|(_, key)| Some((Bytes::copy_from_slice(key), self.table.write_after(key, vector)?)));
        stored.chain(entries.map(|entry| (entry.change().key().clone(), entry.dot()))).collect()
    }

    /// Returns the number of local writes, and how many of them a peer is known to hold.
    pub fn own_writes(&self) -> (u64, u64) {
        let origin = self.options.origin;
        let written = self.vector.get(origin);
        let reported = self.peers.values().map(|peer| peer.durable.get(origin));
        (written, reported.fold(self.retained.replicated_base().get(origin), u64::max).min(written))
    }
}
