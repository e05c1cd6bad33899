//! Decides when a new replica is a complete copy, and replicates its last writes before its node stops.
//!
//! A write may be on only two replicas, one of which this replica replaces. It is therefore complete only
//! once it holds everything in the first report of *every* other member. It then asks the catalogue to mark
//! it as joined, which admits the next rebuild ([`consort_cluster::catalogue`]).

use std::collections::BTreeMap;

use consort_data::crdt::VersionVector;
use consort_types::timing::REPLICA_SILENT_AFTER;
use consort_types::{NodeId, Now, Time, planted};

use super::Replica;

#[derive(Debug, Default)]
pub(super) struct Completion {
    /// The first report of each member, by replica id. Later ones would be a moving target under load.
    targets: BTreeMap<u64, VersionVector>,
    /// When the replica began to listen for reports.
    since: Option<Time>,
    /// The nodes that are not draining, leaving or marked silent.
    active: Vec<NodeId>,
    /// The node is stopping, and other replicas take the requests.
    stopping: bool,
}

impl Completion {
    pub fn set_active(&mut self, nodes: &[NodeId]) {
        nodes.clone_into(&mut self.active);
    }

    pub fn is_active(&self, node: NodeId) -> bool {
        self.active.contains(&node)
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping
    }
}

impl Replica {
    /// Returns true if this replica durably holds everything that the other members held when it was added.
    pub(super) fn is_complete_copy(&mut self, now: Now) -> bool {
        if planted!(self.options, super::causal::Bug::CompleteWhileEmpty) {
            return true;
        }
        let Some(causal) = &self.causal else { return false };
        let Completion { targets, since, active, .. } = &mut self.completion;
        let has_listened = *since.get_or_insert(now.time) + REPLICA_SILENT_AFTER <= now.time;
        let is_leaderless = self.replica_set.leaderless.is_some();
        let (mut covered, mut skipped, mut pending, mut has_source) = (1, 0, false, false);
        for (node, origin) in self.replica_set.origins().filter(|(node, _)| *node != self.options.node) {
            let member = self.replica_set.members[&node];
            let target =
                causal.held_by(node).map(|held| targets.entry(origin).or_insert_with(|| held.clone()));
            // A dead member that is being replaced must not block its replacement.
            let is_dispensable = !active.contains(&node) || (is_leaderless && !member.joined);
            if target.is_some_and(|target| causal.durable().includes(target)) {
                covered += 1;
                has_source |= member.is_complete();
            } else if is_dispensable && has_listened && !causal.is_peer_live(node, REPLICA_SILENT_AFTER, now)
            {
                skipped += 1;
            } else {
                pending = true;
            }
        }
        // No member has joined in a new group, or in one that the first release ran.
        let is_first = self.replica_set.counted().next().is_none() && covered > skipped;
        !pending && (skipped == 0 || has_source || is_first)
    }

    /// Prepares for the node to stop. If another replica can take requests, this one accepts no more, so that
    /// its last writes can be replicated.
    pub fn hand_over(&mut self, now: Now) {
        let Some(causal) = &self.causal else { return };
        let mut others = self.replica_set.staying(self.options.node);
        self.completion.stopping |= others.any(|node| causal.is_peer_live(node, REPLICA_SILENT_AFTER, now));
    }

    /// Returns true if the node is stopping with writes that no other replica holds yet.
    pub fn is_handing_over(&self) -> bool {
        let writes =
            self.causal.as_ref().filter(|_| self.completion.stopping).map(|causal| causal.own_writes());
        writes.is_some_and(|(written, replicated)| replicated < written)
    }
}
