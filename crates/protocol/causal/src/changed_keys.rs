//! Lets replicas that cannot store each other's mutations read the keys that those leave unchanged.
//!
//! A peer lists the keys that its mutations beyond this replica's vector change. For all other keys, this
//! replica is as current as that peer. Durable mutations never change, so a list stays true.

use std::collections::{BTreeMap, BTreeSet};

use consort_data::Position;
use consort_data::crdt::VersionVector;
use consort_data::table::position_of;
use consort_types::{NodeId, Now, Time};

use super::{Causal, ChangedKeys, Message};

/// Keeps a message within 1 MiB.
const MAX_KEYS: usize = 1 << 17;

#[derive(Debug, Default)]
pub(super) struct MissedChanges {
    by_peer: BTreeMap<NodeId, ChangedKeys>,
    query_at: Time,
}

impl Causal {
    /// Queries the peers that hold mutations which are neither applied nor listed here.
    pub fn query_changed_keys(&mut self, now: Now) {
        if now.time < self.missed.query_at {
            return;
        }
        for (node, peer) in self.peers.iter().filter(|(_, peer)| !self.vector.includes(&peer.durable)) {
            if !self.missed.by_peer.get(node).is_some_and(|changed| changed.up_to.includes(&peer.durable)) {
                self.effects.send.push((*node, Message::ChangedKeysQuery { after: self.vector.clone() }));
                self.missed.query_at = now.time + self.options.resend_timeout() * 2;
            }
        }
    }

    pub fn knows_changed_keys(&self) -> bool {
        !self.missed.by_peer.is_empty()
    }

    pub fn forget_changed_keys(&mut self) {
        self.missed.by_peer.clear();
    }

    /// The mutations that are applied here, or are known to change none of `keys`.
    pub fn vector_for(&self, keys: &[Position]) -> VersionVector {
        let mut vector = self.vector.clone();
        let spares_keys = |listed: &Vec<Position>| keys.iter().all(|key| listed.binary_search(key).is_err());
        for changed in self.missed.by_peer.values() {
            if self.vector.includes(&changed.after) && changed.keys.as_ref().is_some_and(spares_keys) {
                vector.merge(&changed.up_to);
            }
        }
        vector
    }

    pub(super) fn on_changed_keys_query(&mut self, from: NodeId, after: VersionVector) {
        if !self.peers.contains_key(&from) {
            return;
        }
        let keys = self.keys_changed_after(&after);
        let changed = ChangedKeys { after, up_to: self.log.durable().clone(), keys };
        self.effects.send.push((from, Message::ChangedKeys(changed)));
    }

    fn keys_changed_after(&self, after: &VersionVector) -> Option<Vec<Position>> {
        if !after.includes(&self.retained.base) {
            return None;
        }
        let mut keys = BTreeSet::new();
        self.retained.for_all(self.log.persisted(), &mut |entry| {
            if keys.len() <= MAX_KEYS && !after.covers(entry.dot()) {
                keys.insert(position_of(entry.change().key()));
            }
        });
        (keys.len() <= MAX_KEYS).then(|| Vec::from_iter(keys))
    }

    pub(super) fn on_changed_keys(&mut self, from: NodeId, changed: ChangedKeys) {
        // It may answer a query from before a crash, which has lowered the vector.
        if self.peers.contains_key(&from) && self.vector.includes(&changed.after) {
            self.missed.by_peer.insert(from, changed);
        }
    }
}
