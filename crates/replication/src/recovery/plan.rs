//! The plan that an operator reviews: the survivor from which each group continues, and what may be lost.

use std::collections::BTreeSet;

use consort_core::{CATALOGUE, NodeId, PartitionId};
use consort_raft::group::Acknowledgement;

use super::survey::{Survey, encode};
use super::survivors::Survivors;
use crate::catalogue::Catalogue;
use crate::model::policy::Policy;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Identifies the survivors, the dead nodes and the choices.
    pub id: u64,
    /// False if every group has a majority and no recovery is unfinished.
    pub is_needed: bool,
    pub groups: Vec<LostGroup>,
    /// Warnings for the operator, such as keyspaces that need more nodes than survive.
    pub notes: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostGroup {
    pub partition: PartitionId,
    /// The catalogue, the partition, or the group's keyspace and slots.
    pub name: String,
    /// The chosen survivor of an ordered group, or all survivors of a merged one. Empty if none has data.
    pub kept: Vec<NodeId>,
    /// A description of the writes that may be lost.
    pub loss: String,
}

const EVERYTHING: &str = "everything: no replica survives";

impl Plan {
    pub fn new(surveys: &[Survey], dead: &BTreeSet<NodeId>) -> Plan {
        let survivors = Survivors::new(surveys, None);
        let catalogue = &survivors.catalogue;
        let partitions = [CATALOGUE].into_iter().chain(survivors.electing());
        let partitions = partitions.filter(|partition| !survivors.has_majority(*partition));
        let primaries = catalogue.groups.iter().filter(|(id, group)| {
            let is_async = group.guaranteed == Acknowledgement::Async;
            survivors.has_lost_group(**id, group) || (is_async && !survivors.includes(group.primary))
        });
        let ordered = partitions.chain(primaries.map(|(partition, _)| *partition));
        let mut groups: Vec<LostGroup> = ordered.map(|partition| survivors.ordered_loss(partition)).collect();
        groups
            .extend(catalogue.replica_sets.keys().filter_map(|partition| survivors.merged_loss(*partition)));
        let mut notes = shortfalls(catalogue, surveys.len());
        if catalogue.epoch == 0 {
            notes
                .push("no survivor has loaded the catalogue, so the plan lacks the keyspaces' groups".into());
        }
        let choices: Vec<_> = groups.iter().map(|group| (group.partition, &group.kept)).collect();
        let nodes: Vec<NodeId> = survivors.surveys.iter().map(|survey| survey.node).collect();
        let id = xxhash_rust::xxh3::xxh3_64(&encode(&(nodes, dead, choices)));
        Plan { id, is_needed: survivors.needs_recovery(), groups, notes }
    }
}

impl Survivors<'_> {
    fn name(&self, partition: PartitionId) -> String {
        let catalogue = &self.catalogue;
        let record = catalogue.raft_record(partition);
        let slots = (record.map(|record| (record.first_slot, record.last_slot)))
            .or(catalogue.groups.get(&partition).map(|group| (group.first_slot, group.last_slot)))
            .or(catalogue.replica_sets.get(&partition).map(|set| set.slots));
        let slots = slots.map_or(String::new(), |(first, last)| format!(", slots {first}-{last}"));
        catalogue.describe(partition) + &slots
    }

    fn ordered_loss(&self, partition: PartitionId) -> LostGroup {
        let best = self.best(partition).filter(|(_, log)| log.last_index > 0);
        let placement = self.catalogue.placement();
        let ancestors = std::iter::successors(Some(partition), |id| placement.parent_of(*id));
        let mut splits = ancestors.filter(|_| partition.is_raft()).filter_map(|child| {
            let parent = placement.parent_of(child).filter(|_| child != CATALOGUE)?;
            let (_, log) = self.best(parent).filter(|(_, log)| log.last_index > 0)?;
            Some((parent, log.partition_count <= child.0))
        });
        let what = if partition == CATALOGUE { "changes" } else { "writes" };
        let loss = match (best, splits.next()) {
            (Some((_, log)), _) if log.is_exact => format!("{what} after log entry {}", log.last_index),
            (Some((_, log)), _) => format!(
                "{what} after log entry {}, some of them in part: the replica was being copied",
                log.last_index
            ),
            (None, Some((parent, true))) => {
                format!("writes that partition {} lacks: it survives from before the split", parent.0)
            }
            (None, _) => EVERYTHING.into(),
        };
        let kept = best.iter().map(|(node, _)| *node).collect();
        LostGroup { partition, name: self.name(partition), kept, loss }
    }

    /// `None` if a surviving replica has every acknowledged write.
    fn merged_loss(&self, partition: PartitionId) -> Option<LostGroup> {
        let set = &self.catalogue.replica_sets[&partition];
        let counted = set.counted().filter(|node| self.includes(*node)).count();
        let is_covered = set.leaderless.is_some_and(|options| !options.sloppy)
            && !self.is_stale()
            && counted >= set.needed(set.covering_quorum());
        if set.members.keys().all(|node| self.includes(*node)) || (is_covered && !self.has_lost_set(set)) {
            return None;
        }
        let kept: Vec<NodeId> = set.members.keys().copied().filter(|node| self.includes(*node)).collect();
        let loss = match kept.is_empty() {
            true => EVERYTHING,
            false if is_covered => "nothing acknowledged at the keyspace's W",
            false => "writes that reached only dead nodes",
        };
        Some(LostGroup { partition, name: self.name(partition), kept, loss: loss.into() })
    }
}

/// Names the keyspaces whose options `nodes` nodes cannot satisfy, and says what to do. A recovery changes no
/// option.
pub fn shortfalls(catalogue: &Catalogue, nodes: usize) -> Vec<String> {
    let shortfall = |(prefix, policy): (&bytes::Bytes, &Policy)| {
        let (refused, needed, lower) = match *policy {
            Policy::PrimaryReplica { options, .. } => {
                let (copies, lower) = match options.acknowledgement {
                    Acknowledgement::SemiSync(copies) => (copies + 1, "ACK sync MIN-IN-SYNC 1"),
                    _ => (1, "MIN-IN-SYNC 1"),
                };
                ("writes", copies.max(options.min_in_sync) as usize, lower)
            }
            Policy::Leaderless { options, .. } => {
                let copies = options.copies(catalogue.settings.replication_factor);
                let (read, write) = (options.read.required(copies), options.write.required(copies));
                (if read > nodes { "reads and writes" } else { "writes" }, read.max(write), "R 1 W 1")
            }
            Policy::Raft | Policy::RaftGroups { .. } | Policy::MultiPrimary { .. } => return None,
        };
        let prefix = prefix.escape_ascii();
        (needed > nodes).then(|| {
            format!(
                "the keyspace '{prefix}' refuses {refused} until it has {needed} replicas: add nodes, or \
                 weaken it with KEYSPACE ALTER \"{prefix}\" {lower}"
            )
        })
    };
    catalogue.policies().filter_map(shortfall).collect()
}
