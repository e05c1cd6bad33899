//! An operator who appoints primaries by force, and what the judges make of that: whatever the appointed one lacks is lost, in every mode.

use consort_core::{NodeId, PartitionId};
use consort_replication::catalogue::{Catalogue, Change, Target};
use consort_replication::contract::Input;

use super::World;
use crate::oracle::Violation;

impl World {
    /// An order that is given once: where somebody comes back meanwhile it has to be thought over.
    pub(super) fn appoint_by_force(&mut self) {
        let running = |node: &usize| self.nodes[*node].process.is_some();
        let (up, down): (Vec<usize>, Vec<usize>) = self.inside().into_iter().partition(running);
        let dead: Vec<NodeId> = down.into_iter().map(|node| self.nodes[node].id).collect();
        let shard = |node: usize| self.nodes[node].process.as_ref().map(|process| &process.shard);
        let known = up.iter().filter_map(|&node| Some((node, shard(node)?.catalogue()?.clone())));
        let Some((asked, known)) = known.max_by_key(|(_, known)| known.epoch) else { return };
        let order = |&node: &usize| {
            // As `KEYSPACE FAILOVER ... FORCE` does, he asks the node what its copies are worth.
            let is_half = |group: &&PartitionId| !shard(node).is_some_and(|shard| shard.is_whole(**group));
            let except = known.groups.keys().filter(is_half).copied().collect();
            let target = Target::Forced { node: self.nodes[node].id, dead: dead.clone(), except };
            let order = Change::Failover { prefix: bytes::Bytes::new(), target };
            let (after, _) = order.apply(&known).ok()?;
            (!terms_raised(&known, &after).is_empty()).then_some(order)
        };
        let orders: Vec<Change> = up.iter().filter_map(order).collect();
        if orders.is_empty() {
            return;
        }
        let order = self.random.pick(&orders).clone();
        self.counters.add("fault.force");
        self.tell(|| format!("an operator wants {order:?}"));
        let (life, now) = (self.nodes[asked].life, self.nodes[asked].now(self.at));
        let Some(process) = self.process(asked, life) else { return };
        if let Ok(Some(call)) = order.call(&known) {
            let request = process.front.request(consort_core::CATALOGUE, call, now);
            self.take_in(asked, life, Input::Request(request));
        }
    }

    /// A catalogue that comes after another one: who was appointed, without all being asked who may know of more?
    pub(super) fn note_forced(&mut self, before: &Catalogue, after: &Catalogue) {
        let passes_over = |(partition, _): &(PartitionId, u64)| {
            let (former, next) = (&before.groups[partition], &after.groups[partition]);
            let holders = if former.witnesses.is_empty() { &former.in_sync } else { &former.witnesses };
            holders.iter().any(|holder| !next.witnesses.contains(holder))
        };
        self.forced.extend(terms_raised(before, after).into_iter().filter(passes_over));
    }

    /// Such a one leads now, or who came after it.
    ///
    /// # Errors
    /// It has nothing, and others had: whoever comes back throws everything away.
    pub(super) fn on_forced_leader(
        &mut self,
        node: usize,
        partition: PartitionId,
        term: u64,
        last: u64,
    ) -> Result<(), Violation> {
        self.forced.remove(&partition);
        let Some(process) = &self.nodes[node].process else { return Ok(()) };
        let log: Vec<Option<u64>> = (1..=last).map(|index| process.shard.term_at(partition, index)).collect();
        if log.iter().all(|of| *of == Some(term)) && self.logs.highest(partition) > 0 {
            let id = self.nodes[node].id.0;
            let text =
                format!("node {id} was appointed with an empty copy of {:x} in term {term}", partition.0);
            return Err(Violation::new("forced failover", text));
        }
        self.counters.add("forced.leaders");
        if let Some(first) = self.logs.on_forced(partition, term, log) {
            self.counters.add("forced.lost_applied");
            self.digests.forget(partition, first);
        }
        Ok(())
    }
}

/// The groups whose primary was appointed between the two, and the terms.
fn terms_raised(before: &Catalogue, after: &Catalogue) -> Vec<(PartitionId, u64)> {
    let is_later = |partition: &PartitionId, term: u64| {
        before.groups.get(partition).is_some_and(|former| former.term < term)
    };
    let raised = after.groups.iter().filter(|(partition, group)| is_later(partition, group.term));
    raised.map(|(partition, group)| (*partition, group.term)).collect()
}
