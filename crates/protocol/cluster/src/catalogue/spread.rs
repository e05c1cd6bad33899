//! The desired nodes of groups that are placed independently of the partitions: those of `raft` keyspaces,
//! and of other keyspaces with `REGIONS`, or with `GROUPS` above 1.
//!
//! Rendezvous hashing proposes each group's nodes, and the planner corrects them for zones, weights and
//! balance. The result depends only on the members, so it holds still while the groups move towards it.

use std::collections::BTreeMap;

use consort_types::{NodeId, PartitionId};

use super::{Catalogue, plan};
use crate::model::policy::Policy;
use crate::model::replica_set::Replicas;

impl Catalogue {
    /// The desired nodes of all such groups, preferred leader first.
    pub fn spread_groups(&self) -> BTreeMap<PartitionId, Vec<NodeId>> {
        let of_policy = |(_, policy): (_, &Policy)| {
            let ids = || self.group_ids(policy.number());
            ids().zip(self.spread(policy, ids().count()))
        };
        let is_placed = |policy: &Policy| self.region_policies.contains_key(&policy.number());
        self.policies()
            .filter(|(_, policy)| is_spread(policy) || is_placed(policy))
            .flat_map(of_policy)
            .collect()
    }

    /// The desired nodes of each of a policy's groups. Empty if they are not placed this way.
    pub(super) fn spread(&self, policy: &Policy, groups: usize) -> Vec<Vec<NodeId>> {
        let ordered =
            |replicas| if replicas == 0 { self.settings.replication_factor } else { replicas } as usize;
        // A merged group shrinks rather than keep a replica on a node that is not active.
        let merged = |replicas| plan::multi_primary_nodes(self, replicas, &[]).len();
        let copies = match policy {
            _ if !is_spread(policy) => 0,
            Policy::Raft => 0,
            Policy::RaftGroups { options, .. } => ordered(options.replicas),
            Policy::PrimaryReplica { options, .. } => ordered(options.replicas),
            Policy::MultiPrimary { options, .. } => merged(options.replicas),
            Policy::Leaderless { options, .. } => merged(Replicas::Count(options.replicas)),
        };
        // A rebuilt node keeps its name, and therefore its groups.
        let rank = |position: usize, node: NodeId| {
            let group = PartitionId::of_keyspace(policy.number(), position as u16);
            xxhash_rust::xxh3::xxh3_64_with_seed(self.members[&node].name.as_bytes(), group.0.into())
        };
        match self.region_policies.get(&policy.number()) {
            Some(regions) => self.spread_in_regions((policy.number(), regions), groups, &rank),
            None if matches!(policy, Policy::RaftGroups { .. } | Policy::PrimaryReplica { .. }) => {
                plan::by_site(self, copies, &|copies, is_here| {
                    plan::by_rank(self, (groups, copies), is_here, &rank)
                })
            }
            None => plan::by_rank(self, (groups, copies), &|_| true, &rank),
        }
    }
}

fn is_spread(policy: &Policy) -> bool {
    policy.groups() > 1 || matches!(policy, Policy::RaftGroups { .. })
}
