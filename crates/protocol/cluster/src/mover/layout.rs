//! The replicas that take part in a move. An attempt lasts only while they stay the same: a new merged
//! replica has no seal, and the child of a split has no session.

use consort_raft::group::Acknowledgement;
use consort_types::{NodeId, PartitionId};

use crate::catalogue::{Catalogue, KeyspaceMove};
use crate::model::keyspace_move::Stage;
use crate::model::placement::Placement;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Group {
    pub id: PartitionId,
    pub slots: (u16, u16),
    /// A merged group's replicas with their ids; the first reads or writes. An ordered group has its leader.
    pub replicas: Vec<(Option<NodeId>, u64)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Layout {
    pub sources: Vec<Group>,
    /// The groups that receive the keys, or that are being cleaned. In slot order.
    pub targets: Vec<Group>,
}

/// One node's view of the cluster.
pub(super) struct Cluster<'a> {
    pub node: NodeId,
    pub catalogue: &'a Catalogue,
    pub placement: &'a Placement,
    pub is_alive: &'a dyn Fn(NodeId) -> bool,
}

impl Cluster<'_> {
    pub fn name_of(&self, node: NodeId) -> String {
        self.catalogue
            .members
            .get(&node)
            .map_or_else(|| format!("node {:016x}", node.0), |member| format!("node {}", member.name))
    }

    pub fn live(&self) -> impl Iterator<Item = NodeId> {
        self.catalogue.members.keys().copied().filter(|node| (self.is_alive)(*node))
    }

    pub fn spans_regions(&self) -> bool {
        let mut regions = self.catalogue.members.keys().map(|node| self.catalogue.regions.get(node));
        regions.next().is_some_and(|first| regions.any(|other| other != first))
    }

    /// An unreachable node that has opened a merged replica of the keyspace.
    pub fn absent_replica(&self, keyspace: u16) -> Option<NodeId> {
        let replicas = self.catalogue.replica_sets_of(keyspace).flat_map(|(_, set)| set.origins());
        replicas.map(|(node, _)| node).find(|node| !(self.is_alive)(*node))
    }

    /// An unreachable node without which a merged target cannot take the keys. Groups that serve other keys
    /// cannot be replaced, and their replicas would serve the moved keys before they have them.
    pub fn missing_target_replica(&self, active: &KeyspaceMove) -> Option<NodeId> {
        let without_quorum = self.catalogue.replica_sets_of(active.target).find_map(|(_, set)| {
            let (live, dead): (Vec<NodeId>, Vec<NodeId>) =
                set.members.keys().partition(|node| (self.is_alive)(**node));
            let levels = set.leaderless.into_iter().flat_map(|options| [options.read, options.write]);
            let needed = levels.map(|level| set.needed(level)).fold(set.members.len() / 2 + 1, usize::max);
            dead.first().copied().filter(|_| live.len() < needed)
        });
        without_quorum
            .or_else(|| self.absent_replica(active.target).filter(|_| active.staged_policy().is_none()))
    }

    /// Fails with what the move must wait for.
    pub fn layout(&self, active: &KeyspaceMove, is_forced: bool) -> Result<Layout, String> {
        if let Stage::Cleaning { keyspace } = active.stage {
            return Ok(Layout { sources: Vec::new(), targets: self.groups(keyspace, true)? });
        }
        // A node without a replica id holds nothing, and does not serve until it has caught up.
        let members = self.catalogue.replica_sets_of(active.target).flat_map(|(_, set)| &set.members);
        let mut opening = members
            .filter(|(node, member)| !member.joined && (member.origin != 0 || (self.is_alive)(**node)));
        if let Some(node) = self.missing_target_replica(active).or(opening.next().map(|(node, _)| *node)) {
            return Err(format!("{} to open its new replica", self.name_of(node)));
        }
        // The groups of an enclosing keyspace stay, so none of their replicas may be left unsealed.
        let skips_silent = is_forced && self.catalogue.keyspaces.contains_key(&active.order.prefix);
        Ok(Layout {
            sources: self.groups(active.source, skips_silent)?,
            targets: self.groups(active.target, false)?,
        })
    }

    fn groups(&self, keyspace: u16, skips_silent: bool) -> Result<Vec<Group>, String> {
        if keyspace == 0 && self.catalogue.split.is_some() {
            return Err("a partition to split".into());
        }
        let mut groups = Vec::new();
        for id in self.placement.all_with_staged().filter(|id| id.keyspace() == keyspace) {
            let mut replicas = vec![(None, 0)];
            if let Some(set) = self.catalogue.groups.merged(id) {
                let mut members: Vec<_> =
                    set.origins().filter(|(node, _)| !skips_silent || (self.is_alive)(*node)).collect();
                members.sort_by_key(|(node, _)| {
                    (set.members[node].leaving || !set.members[node].joined, *node != self.node)
                });
                replicas = members.into_iter().map(|(node, origin)| (Some(node), origin)).collect();
            }
            let slots = self.placement.slots_of(id).filter(|_| !replicas.is_empty());
            groups.push(Group {
                id,
                slots: slots.ok_or_else(|| format!("a replica of group {}", id.position()))?,
                replicas,
            });
        }
        groups.sort_by_key(|group| group.slots);
        Ok(groups)
    }

    /// A former primary lists the writes that a failover lost when it rejoins, which it cannot do once its
    /// group is gone.
    pub fn absent_primary_replica(&self, active: &KeyspaceMove) -> Option<NodeId> {
        let is_dropped =
            self.catalogue.keyspaces.contains_key(&active.order.prefix) && !active.order.is_forced;
        let groups = self.catalogue.groups_of(active.source).map(|(_, group)| group);
        let mut lossy = groups.filter(|group| is_dropped && group.guaranteed != Acknowledgement::Sync);
        lossy.find_map(|group| group.replicas.iter().copied().find(|node| !group.in_sync.contains(node)))
    }

    /// The nodes that may store hints for a group. A hint may be the only copy of an acknowledged write.
    pub fn hint_holders(&self, group: PartitionId, is_forced: bool) -> impl Iterator<Item = NodeId> {
        let set = self.catalogue.groups.merged(group);
        let is_sloppy =
            set.is_some_and(|set| set.awaits_hints() || set.leaderless.is_some_and(|options| options.sloppy));
        // Hints are kept until every replica has them, which a forced move does not wait for.
        self.catalogue.members.keys().copied().filter(move |_| is_sloppy && !is_forced)
    }
}
