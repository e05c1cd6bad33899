//! Finds the nodes that hold each acknowledged write. There must be as many as `KEYSPACE INFO` promises, and
//! `KEYSPACE EXPLAIN` must admit a loss if exactly those fail. This tries the worst loss of disks for every
//! write, where destroying disks could try only one per run.

use std::collections::{BTreeMap, BTreeSet};

use consort_cluster::catalogue::{Catalogue, Fault, Loss};
use consort_data::crdt::{Dot, VersionVector};
use consort_types::{Batch, NodeId, PartitionId, Write};

use super::{explained, promised};
use crate::oracle::Violation;
use crate::oracle::copies::EntryId;
use crate::world::World;

#[derive(Debug, Default)]
pub(super) struct Holders {
    logged: BTreeMap<EntryId, BTreeSet<NodeId>>,
    /// The durable mutations and the hints that a node had when it crashed.
    disks: BTreeMap<(NodeId, PartitionId), (VersionVector, Vec<Dot>)>,
    /// The index of the last acknowledged write, by group and by term or replica id.
    latest: BTreeMap<(PartitionId, u64), u64>,
}

impl World {
    pub(in crate::world) fn record_holder(&mut self, node: usize, batch: &Batch) {
        if self.scenario.promises.is_none() || self.scenario.merged {
            return;
        }
        for write in &batch.writes {
            if let Write::Append { partition, entry } = write {
                let holders = self.oracles.printed.copies.logged.entry((*partition, entry.index, entry.term));
                holders.or_default().insert(self.nodes[node].id);
            }
        }
    }

    pub(super) fn record_disk(&mut self, node: usize) {
        let Some(process) = &self.nodes[node].process else { return };
        for &group in self.oracles.printed.keys.keys() {
            let durable = process.shard.causal(group).map(|replica| replica.durable().clone());
            let disk = (durable.unwrap_or_default(), process.shard.hinted(group));
            self.oracles.printed.copies.disks.insert((self.nodes[node].id, group), disk);
        }
    }

    fn holders(&self, write @ (group, index, term): EntryId) -> BTreeSet<NodeId> {
        let (Holders { logged, disks, .. }, dot) =
            (&self.oracles.printed.copies, Dot { origin: term, counter: index });
        let holders = self.nodes.iter().filter(|node| {
            let shard = node.process.as_ref().map(|process| &process.shard);
            if !self.scenario.merged {
                // An entry may also arrive within a snapshot.
                return logged.get(&write).is_some_and(|nodes| nodes.contains(&node.id))
                    || (self.oracles.logs.term_at(group, index) == Some(term)
                        && shard.and_then(|shard| shard.applied(group)) >= Some(index));
            }
            disks
                .get(&(node.id, group))
                .is_some_and(|(durable, hints)| durable.covers(dot) || hints.contains(&dot))
                || shard.is_some_and(|shard| {
                    shard.causal(group).is_some_and(|replica| replica.durable().covers(dot))
                        || shard.hinted(group).contains(&dot)
                })
        });
        holders.map(|node| node.id).collect()
    }

    /// Checks a write at its acknowledgement, against what the acknowledging node prints.
    pub(in crate::world) fn check_printed_copies(
        &mut self,
        node: usize,
        write @ (group, index, term): EntryId,
    ) -> Result<(), Violation> {
        if !self.oracles.printed.keys.contains_key(&group) {
            return Ok(());
        }
        self.oracles.printed.copies.latest.insert((group, term), index);
        let known = self.nodes[node].process.as_ref().and_then(|process| process.shard.catalogue().cloned());
        known.map_or(Ok(()), |catalogue| self.check_holders(&catalogue, write))
    }

    /// A newer catalogue's promise covers the earlier writes too. Reads show those lost in a failover.
    pub(super) fn recheck_printed_copies(&mut self) -> Result<(), Violation> {
        let newest = self.operator.newest().clone();
        for ((group, term), index) in self.oracles.printed.copies.latest.clone() {
            if self.scenario.merged || self.oracles.leaders.latest_term(group) == term {
                self.check_holders(&newest, (group, index, term))?;
            }
        }
        Ok(())
    }

    fn check_holders(&mut self, catalogue: &Catalogue, write: EntryId) -> Result<(), Violation> {
        let holders = self.holders(write);
        self.counters.add(if holders.len() == 1 { "printed.one_copy" } else { "printed.copies" });
        let explanation = explained(catalogue, &Fault::Down(holders.clone()));
        if holders.len() >= explanation.min_copies && explanation.loss != Loss::None {
            return Ok(());
        }
        let text = format!(
            "{write:?} is only on {holders:?}, whose failure is said to lose {:?}; {:?}; {:?}",
            explanation.lost,
            promised(catalogue),
            catalogue.groups.get(write.0)
        );
        Err(Violation::new("printed copies", text))
    }
}
