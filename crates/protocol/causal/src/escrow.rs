//! Escrow transfer for bounded counters ([`consort_data::crdt::bounded`]). A replica that lacks escrow
//! requests it, and a holder grants it with an ordinary write, so grants arrive in order and exactly once.
//! Requests may be lost or duplicated.

use std::time::Duration;

use bytes::Bytes;
use consort_data::crdt::bounded::{ALL, escrow, grant};
use consort_types::{NodeId, Now};

use super::{Causal, Message};

impl Causal {
    /// The holders that were reachable in the last `within`, largest share first.
    pub fn escrow_holders(&self, key: &[u8], within: Duration, now: Now) -> Vec<(NodeId, i128)> {
        let rights = escrow(key, &self.table);
        let of = |origin: u64| rights.iter().find(|(of, rights)| *of == origin && *rights > 0);
        let reachable = self.peers.iter().filter(|(_, peer)| peer.has_reported && peer.is_live(within, now));
        let mut escrow_holders: Vec<(NodeId, i128)> =
            reachable.filter_map(|(&node, peer)| Some((node, of(peer.origin)?.1))).collect();
        escrow_holders.sort_by_key(|(_, rights)| std::cmp::Reverse(*rights));
        escrow_holders
    }

    pub fn request_escrow(&mut self, from: NodeId, key: Bytes, amount: i128) {
        self.effects.send.push((from, Message::EscrowRequest { key, amount }));
    }

    pub(super) fn on_escrow_request(&mut self, from: NodeId, key: &Bytes, amount: i128, now: Now) {
        let Some(peer) = self.peers.get(&from) else { return };
        let Some(change) = grant(key, peer.origin, amount, &self.table, self.next_dot()) else { return };
        // A grant is too small to need a size limit.
        let _ = self.write(vec![change], usize::MAX, now);
    }

    /// Transfers all escrow of up to `limit` counters. Returns their number: 0 once none are left.
    pub fn hand_over_escrow(&mut self, to: u64, limit: usize, now: Now) -> usize {
        let dot = self.next_dot();
        let keys = self.table.keys_from(0).map(|(_, key)| Bytes::copy_from_slice(key));
        let changes: Vec<_> =
            keys.filter_map(|key| grant(&key, to, ALL, &self.table, dot)).take(limit).collect();
        let count = changes.len();
        if count > 0 {
            let _ = self.write(changes, usize::MAX, now);
        }
        count
    }
}
