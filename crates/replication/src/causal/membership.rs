//! The conditions under which a replica may join, leave, be excluded or be reactivated.

use std::time::Duration;

use consort_core::{NodeId, Now};
use consort_data::crdt::VersionVector;

use super::{Causal, Peer, REACHABLE_FOR};

impl Causal {
    /// Whether this replica durably holds everything reported by `needed` of the peers that `counts` accepts.
    /// If no peer counts and all reports are empty, a majority of `member_count`, including itself, must have
    /// reported instead.
    pub fn has_caught_up_with(
        &self,
        needed: usize,
        counts: impl Fn(NodeId) -> bool,
        member_count: usize,
    ) -> bool {
        let nothing = VersionVector::new();
        let mut reported = self.peers.iter().filter(|(_, peer)| peer.has_reported);
        let none_counts = !self.peers.keys().any(|node| counts(*node));
        if none_counts && reported.clone().all(|(_, peer)| peer.durable == nothing) {
            return 2 * (reported.count() + 1) > member_count;
        }
        let has_all_of =
            |(node, peer): &(&NodeId, &Peer)| counts(**node) && self.durable.includes(&peer.durable);
        reported.by_ref().filter(has_all_of).count() >= needed
    }

    pub fn set_applied_version(&mut self, version: u64) {
        self.applied_version = version;
    }

    /// A restarted node may first read an old catalogue that lacks some members.
    pub fn set_knows_all_members(&mut self, is_complete: bool) {
        self.knows_all_members = is_complete;
    }

    /// Whether all `members` have applied at least `version`, and each holds all that any of them held then.
    pub fn is_version_confirmed(&mut self, members: &[NodeId], version: u64) -> bool {
        self.awaited_version = version;
        let peers: Option<Vec<&Peer>> = members.iter().map(|node| self.peers.get(node)).collect();
        let Some(peers) = peers
            .filter(|peers| peers.iter().all(|peer| peer.has_reported && peer.applied_version >= version))
        else {
            self.held_by_any = None;
            return false;
        };
        if self.held_by_any.as_ref().is_none_or(|(known, _)| *known != version) {
            let mut all = self.vector.clone();
            peers.iter().for_each(|peer| all.merge(&peer.durable));
            self.held_by_any = Some((version, all));
        }
        let Some((_, all)) = &self.held_by_any else { return false };
        self.durable.includes(all) && peers.iter().all(|peer| peer.durable.includes(all))
    }

    /// Whether this replica has applied everything that some non-empty peer reported. If all reports are
    /// empty, the reporting peers and this replica must be a majority, which shows that the group is empty.
    pub fn has_caught_up(&self, member_count: usize) -> bool {
        let nothing = VersionVector::new();
        let reported = self.peers.values().filter(|peer| peer.has_reported);
        let (empty, filled): (Vec<&Peer>, Vec<&Peer>) = reported.partition(|peer| peer.durable == nothing);
        match filled.is_empty() {
            true => 2 * (empty.len() + 1) > member_count,
            false => filled.iter().any(|peer| self.vector.includes(&peer.durable)),
        }
    }

    pub fn is_blank(&self) -> bool {
        self.last_index == 0
    }

    /// Whether all peers that `counts` accepts are known to hold everything applied here.
    pub fn is_held_by_others(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let mut counted = self.peers.iter().filter(|(node, _)| counts(**node)).peekable();
        counted.peek().is_some()
            && self.durable == self.vector
            && counted.all(|(_, peer)| peer.has_reported && peer.durable.includes(&self.durable))
    }

    /// How many counted peers are known to hold everything applied here; 0 until it is locally durable.
    pub fn copies_held(&self, counts: impl Fn(NodeId) -> bool) -> usize {
        if self.durable != self.vector {
            return 0;
        }
        let holds = |peer: &Peer| peer.has_reported && peer.durable.includes(&self.durable);
        self.peers.iter().filter(|(node, peer)| counts(**node) && holds(peer)).count()
    }

    /// Whether the retained log of every reachable active peer suffices, so that no exclusion is needed.
    pub fn can_catch_up_from_logs(&self, now: Now) -> bool {
        let is_reachable = |peer: &&Peer| peer.has_reported && peer.is_live(REACHABLE_FOR, now);
        let mut present = self.peers.values().filter(|peer| !peer.excluded).filter(is_reachable).peekable();
        present.peek().is_some()
            && self.incoming.is_none()
            && present.all(|peer| self.durable.includes(&peer.base))
    }

    pub fn is_behind(&self) -> bool {
        self.peers.values().any(|peer| !self.vector.includes(&peer.durable))
    }

    /// Returns a silent or stalled peer for which more than `max_bytes` bytes are retained.
    pub fn exclusion_candidate(&self, silent: Duration, max_bytes: u64, now: Now) -> Option<NodeId> {
        if (self.retained.bytes() as u64) <= max_bytes {
            return None;
        }
        let lacks = |peer: &Peer| !peer.durable.includes(&self.retained.compacted);
        let is_gone = |node, peer: &Peer| !peer.is_live(silent, now) || self.is_stalled(node, peer, now);
        let peer =
            self.peers.iter().find(|(node, peer)| !peer.excluded && is_gone(**node, peer) && lacks(peer));
        peer.map(|(node, _)| *node)
    }
}
