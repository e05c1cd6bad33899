//! The progress that the other members have reported to this replica.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_data::crdt::{DeltaEntry, Dot, VersionVector};
use consort_types::NodeId;

use super::Causal;

impl Causal {
    /// `None` until the member's first report.
    pub fn held_by(&self, node: NodeId) -> Option<&VersionVector> {
        self.peers.get(&node).filter(|peer| peer.has_reported).map(|peer| &peer.durable)
    }

    /// What each member has reported as durable.
    pub fn reports(&self) -> impl Iterator<Item = (NodeId, &VersionVector)> {
        self.peers.iter().map(|(node, peer)| (*node, &peer.durable))
    }

    /// The retained changes that a member with this vector lacks.
    pub fn retained_after(&self, vector: &VersionVector) -> Vec<DeltaEntry> {
        self.retained.all_entries(u64::MAX).into_iter().filter(|entry| !vector.covers(entry.dot())).collect()
    }

    /// If the retained log was truncated: the keys that a member with this vector lacks, each with its last
    /// write. For truncated mutations, the table shows the keys that still exist.
    pub fn truncated_keys_after(&self, vector: &VersionVector) -> Option<BTreeMap<Bytes, Dot>> {
        let stored = self.is_truncated().then(|| self.table.all_keys_from(0))?;
        let stored = stored
            .filter_map(|(_, key)| Some((Bytes::copy_from_slice(key), self.table.write_after(key, vector)?)));
        let retained = self.retained_after(vector).into_iter();
        Some(stored.chain(retained.map(|entry| (entry.change().key().clone(), entry.dot()))).collect())
    }

    /// Returns the number of local writes, and how many of them a peer is known to hold.
    pub fn own_writes(&self) -> (u64, u64) {
        let origin = self.options.origin;
        let written = self.vector.get(origin);
        let reported = self.peers.values().map(|peer| peer.durable.get(origin));
        (written, reported.fold(self.retained.replicated_base().get(origin), u64::max).min(written))
    }
}
