//! When a new replica is a complete copy, and what a replica does before its node stops.
//!
//! A write may be on only two replicas, one of which this replica replaces. So it is complete only once it
//! holds what *every* other member held when it first heard from that member. It then asks the catalogue to
//! mark it as joined, which is what admits the next rebuild ([`crate::catalogue`]).

use std::collections::BTreeMap;

use consort_core::{NodeId, Now, Time};
use consort_data::crdt::VersionVector;

use super::{Replica, SILENT};

/// The progress of a replica that has not joined yet.
#[derive(Debug, Default)]
pub(super) struct Completion {
    /// The first report of each member, by origin. Later ones would be a moving target under load.
    targets: BTreeMap<u64, VersionVector>,
    /// When the replica began to listen for reports.
    since: Option<Time>,
    /// The nodes that are neither drained, removed nor given up.
    pub active: Vec<NodeId>,
}

impl Replica {
    /// Does this replica durably hold what the other members held when it came?
    pub(super) fn holds_all_of_others(&mut self, now: Now) -> bool {
        #[cfg(any(test, feature = "planted-bugs"))]
        if self.options.planted == Some(super::causal::Bug::CompleteWhileEmpty) {
            return true;
        }
        let Some(causal) = &self.causal else { return false };
        let Completion { targets, since, active } = &mut self.completion;
        let has_listened = *since.get_or_insert(now.time) + SILENT <= now.time;
        let is_leaderless = self.primaries.leaderless.is_some();
        let (mut covered, mut skipped, mut pending, mut has_source) = (1, 0, false, false);
        for (node, origin) in self.primaries.members().filter(|(node, _)| *node != self.options.node) {
            let seat = self.primaries.seats[&node];
            let target =
                causal.held_by(node).map(|held| targets.entry(origin).or_insert_with(|| held.clone()));
            // A dead member that is being replaced must not block its replacement.
            let is_dispensable = !active.contains(&node) || (is_leaderless && !seat.joined);
            if target.is_some_and(|target| causal.durable().includes(target)) {
                covered += 1;
                has_source |= seat.is_complete();
            } else if is_dispensable && has_listened && !causal.is_heard(node, SILENT, now) {
                skipped += 1;
            } else {
                pending = true;
            }
        }
        // No member has joined in a new group, or in one that the previous release ran.
        let is_first = self.primaries.counted().next().is_none() && covered > skipped;
        !pending && (skipped == 0 || has_source || is_first)
    }

    /// The node is stopping. If another replica can take requests, this one takes no more, so that its last
    /// writes can be replicated.
    pub fn hand_over(&mut self, now: Now) {
        let Some(causal) = &self.causal else { return };
        let mut others = self.primaries.staying(self.options.node);
        self.stopping |= others.any(|node| causal.is_heard(node, SILENT, now));
    }

    /// Is the node stopping, with writes that no other replica holds yet?
    pub fn is_handing_over(&self) -> bool {
        let writes = self.causal.as_ref().filter(|_| self.stopping).map(|causal| causal.own_writes());
        writes.is_some_and(|(written, replicated)| replicated < written)
    }
}
