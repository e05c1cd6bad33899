//! Which copies are incomplete, and whether the cluster can do without those of a node.
//!
//! | strategy | a copy is complete when its node is |
//! |---|---|
//! | `raft` | among the partition's settled replicas |
//! | `primary-replica` | in sync |
//! | `multi-primary`, `leaderless` | a member that has joined and is not away |
//!
//! A move drops the old copy only after the new one is complete; the group itself sees to that. A rebuild and
//! the removal of a dead node discard a copy without the group's consent, so they are checked here.

use std::collections::BTreeSet;

use consort_core::{CATALOGUE, NodeId, PartitionId};
use consort_raft::Membership;

use super::{Catalogue, Change, MemberState, Record, Refusal, plan};
use crate::model::placement::PartitionPlacement;
use crate::model::policy::Policy;
use crate::model::replica_set::{Primaries, Seat};
use crate::model::version::Version;

/// A partition or group whose copies are not all complete and in their place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The partition or group.
    pub partition: PartitionId,
    /// The nodes with a complete copy, as far as the catalogue knows. A replaced node may be among them.
    pub from: Vec<NodeId>,
    /// The nodes that are to hold a copy.
    pub to: Vec<NodeId>,
}

impl Move {
    /// The nodes that are to hold a copy and have no complete one.
    pub fn incomplete(&self) -> impl Iterator<Item = NodeId> {
        self.to.iter().copied().filter(|node| !self.from.contains(node))
    }
}

impl Catalogue {
    /// Every partition and group with an incomplete copy, or with a copy that is still to be handed over.
    ///
    /// Before [`Version::V2`] a `multi-primary` replica does not report that it is complete. Until that
    /// version is active, only the nodes that `is_upgraded` names are expected to.
    pub fn pending_moves(&self, is_upgraded: &dyn Fn(NodeId) -> bool) -> Vec<Move> {
        let partitions = (0..).map(PartitionId).zip(&self.partitions);
        let moving = partitions.filter(|(_, record)| !record.moving_to.is_empty());
        let mut moves: Vec<Move> = moving
            .map(|(partition, record)| Move {
                partition,
                from: record.replicas.clone(),
                to: record.moving_to.clone(),
            })
            .collect();
        // A node that was given up hands nothing over, so it is not waited for.
        let is_silent = |node| self.members.get(node).is_some_and(|of| of.state == MemberState::Silent);
        for keyspace in self.keyspaces.values() {
            if let Policy::PrimaryReplica { number, options } = keyspace.policy {
                for (partition, group) in self.groups_of(number) {
                    let slots = (group.first_slot, group.last_slot);
                    let to = self.home_of_group(partition, slots, options.replicas);
                    if to.len() != group.in_sync.len() || to.iter().any(|node| !group.in_sync.contains(node))
                    {
                        moves.push(Move { partition, from: group.in_sync.clone(), to });
                    }
                }
            }
            for (partition, group) in self.primaries_of(keyspace.policy.number()) {
                let present: Vec<NodeId> = group.seats.keys().copied().collect();
                let to = match keyspace.policy {
                    Policy::MultiPrimary { options, .. } => plan::primaries(self, options.replicas, &present),
                    Policy::Leaderless { options, .. } => plan::peers(self, group.slots.0, options.replicas),
                    Policy::Raft | Policy::PrimaryReplica { .. } => continue,
                };
                let reports =
                    |node| group.leaderless.is_some() || self.version >= Version::V2 || is_upgraded(node);
                let complete = group.seats.iter().filter(|(node, seat)| match reports(**node) {
                    true => seat.is_complete(),
                    false => seat.origin != 0 && !seat.away,
                });
                let pending = Move { partition, from: complete.map(|(node, _)| *node).collect(), to };
                let hands_over =
                    group.seats.keys().any(|node| !pending.to.contains(node) && !is_silent(node));
                if hands_over || pending.incomplete().next().is_some() {
                    moves.push(pending);
                }
            }
        }
        moves
    }

    /// Names a partition or group that has too few complete, reachable copies without this node's.
    pub(super) fn needs_copies_of(
        &self,
        node: NodeId,
        is_reachable: &dyn Fn(NodeId) -> bool,
    ) -> Option<String> {
        let counts =
            |other: NodeId| other != node && self.members.contains_key(&other) && is_reachable(other);
        let partitions = (0..).map(PartitionId).zip(&self.partitions);
        let partitions = partitions.filter(|(_, record)| !keeps_majority(record, node, &counts));
        let groups = self.groups.iter().filter(|(_, group)| {
            let (holders, enough) = group.holders();
            holders.contains(&node) && holders.iter().filter(|other| counts(**other)).count() < enough
        });
        let merged = self.primaries.iter().filter(|(_, group)| match group.leaderless {
            Some(_) => !self.can_drop_member(group, node, is_reachable),
            None => !self.can_rebuild_primary(group, node, &counts),
        });
        let mut short = partitions
            .map(|(partition, _)| partition)
            .chain(groups.map(|(partition, _)| *partition))
            .chain(merged.map(|(partition, _)| *partition));
        short.next().map(|partition| self.describe(partition))
    }

    /// Names what needs this node's copies, the catalogue included; `None` if it may be rebuilt.
    ///
    /// [`Catalogue::voters`] are the wanted voters and name a rebuilt node at once, so the caller passes the
    /// membership of its own replica of the catalogue.
    pub fn blocks_rebuild_of(
        &self,
        node: NodeId,
        voting: &Membership,
        is_reachable: &dyn Fn(NodeId) -> bool,
    ) -> Option<String> {
        let counts =
            |other: NodeId| other != node && self.members.contains_key(&other) && is_reachable(other);
        let loses_majority = |voters: &Vec<NodeId>| {
            voters.contains(&node)
                && voters.iter().filter(|other| counts(**other)).count() <= voters.len() / 2
        };
        let is_needed = [&voting.voters, &voting.outgoing, &self.voters].into_iter().any(loses_majority);
        self.needs_copies_of(node, is_reachable).or_else(|| is_needed.then(|| self.describe(CATALOGUE)))
    }

    /// Names a group that has too few complete, reachable copies if this node is removed while it is down.
    /// Groups with a leader never drop such a node on their own, so they are not looked at.
    pub fn blocks_removal_of(&self, node: NodeId, is_reachable: &dyn Fn(NodeId) -> bool) -> Option<String> {
        let short = self.primaries.iter().find(|(_, group)| !self.can_drop_member(group, node, is_reachable));
        short.map(|(partition, _)| self.describe(*partition))
    }

    /// Do the other replicas of a `multi-primary` or `leaderless` group hold enough without this node's?
    pub(super) fn can_drop_member(
        &self,
        group: &Primaries,
        node: NodeId,
        is_reachable: &dyn Fn(NodeId) -> bool,
    ) -> bool {
        let Some(own) = group.seats.get(&node).filter(|seat| seat.origin != 0) else { return true };
        let counts =
            |other: NodeId| other != node && self.members.contains_key(&other) && is_reachable(other);
        let mut others = group.seats.iter().filter(|(other, _)| counts(**other)).map(|(_, seat)| seat);
        if group.leaderless.is_some() {
            return !own.joined || others.filter(|seat| seat.joined).count() >= group.needed_without_one();
        }
        let none_reports = self.version < Version::V2 && !group.seats.values().any(|seat| seat.joined);
        others.any(|seat| seat.is_complete() || (none_reports && seat.origin != 0 && !seat.away))
    }

    /// A `multi-primary` write may be on any two replicas, however many are complete. So one replica is
    /// rebuilt at a time: the new one takes what every other holds before the next may be discarded.
    fn can_rebuild_primary(&self, group: &Primaries, node: NodeId, counts: &dyn Fn(NodeId) -> bool) -> bool {
        if group.seats.get(&node).is_none_or(|seat| seat.origin == 0) {
            return true;
        }
        let others = || group.seats.iter().filter(|(other, seat)| **other != node && !seat.leaving);
        let is_settled = |(other, seat): (&NodeId, &Seat)| seat.joined && self.members.contains_key(other);
        let complete = others().filter(|(other, seat)| seat.is_complete() && counts(**other)).count();
        let staying = others().count();
        let majority = staying.div_ceil(2) + 1;
        others().all(is_settled) && complete >= majority.min(staying).max(1)
    }

    /// A partition or group, in words.
    pub fn describe(&self, partition: PartitionId) -> String {
        let number = partition.keyspace();
        let keyspace = self.keyspaces.iter().find(|(_, of)| number != 0 && of.policy.number() == number);
        match keyspace {
            Some((prefix, _)) => format!("the keyspace '{}'", prefix.escape_ascii()),
            None if partition == CATALOGUE => "the catalogue".into(),
            None => format!("partition {}", partition.0),
        }
    }
}

/// Does a partition keep a majority without this node? A move may have switched the voters before the
/// catalogue hears of it, so only nodes in both the old and the new set count, towards a majority of each.
fn keeps_majority(record: &PartitionPlacement, node: NodeId, counts: &dyn Fn(NodeId) -> bool) -> bool {
    let (old, new) = (&record.replicas[..], record.wanted());
    let in_both = old.iter().filter(|other| new.contains(other) && counts(**other)).count();
    let in_old = old.iter().filter(|other| counts(**other)).count();
    match new.contains(&node) {
        true => in_both > new.len() / 2 && (!old.contains(&node) || in_old > old.len() / 2),
        false => !old.contains(&node) || in_old > old.len() / 2,
    }
}

/// Starts the removal of a node and drops its `multi-primary` and `leaderless` replicas unchecked.
pub(super) fn abandon(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    node: NodeId,
) -> Result<(), Refusal> {
    Change::State { node, state: MemberState::Leaving }.edit(catalogue, touched)?;
    for (partition, group) in &mut catalogue.primaries {
        if group.seats.remove(&node).is_some() {
            group.version += 1;
            touched.insert(Record::Primaries(*partition));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
