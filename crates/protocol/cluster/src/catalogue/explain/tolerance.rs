//! Counts the node failures that a cluster can take, without trying every combination.

use std::collections::BTreeMap;

use consort_raft::group::Acknowledgement;
use consort_raft::quorum::majority;
use consort_types::{CATALOGUE, NodeId, PartitionId};

use super::regions_needed;
use crate::catalogue::{CATALOGUE_VOTERS, Catalogue};
use crate::model::locality::Scope;
use crate::model::policy::Policy;
use crate::model::replica_set::Replicas;

impl Catalogue {
    /// The copies that each group of a keyspace should have, however few nodes are left.
    pub fn configured_copies(&self, policy: &Policy) -> usize {
        let replicas = match (self.region_policies.get(&policy.number()), policy) {
            (Some(regions), _) if regions.is_set() => regions.total_copies(),
            (_, Policy::Raft) => 0,
            (_, Policy::RaftGroups { options, .. }) => options.replicas,
            (_, Policy::PrimaryReplica { options, .. }) => options.replicas,
            (_, Policy::Leaderless { options, .. }) => options.replicas,
            (_, Policy::MultiPrimary { options, .. }) => match options.replicas {
                Replicas::Count(count) => count,
                Replicas::AllZones => 0,
            },
        };
        (if replicas == 0 { self.settings.replication_factor } else { replicas }) as usize
    }

    /// The copies, complete or not, of the keyspace's smallest group. `None` if it has no group.
    pub fn fewest_copies(&self, policy: &Policy) -> Option<usize> {
        match policy.number() {
            0 => self.partitions.iter().map(|record| record.wanted().len()).min(),
            number => self.group_ids(number).map(|group| self.present_nodes(group).len()).min(),
        }
    }
}

/// The most nodes that may fail, whichever they are, while the catalogue and every group accept writes.
/// `works` says whether a replica counts. With `is_restored`, all configured replicas are assumed to exist
/// and to be in sync.
pub fn spare_nodes(
    catalogue: &Catalogue,
    is_restored: bool,
    works: &dyn Fn(PartitionId, NodeId) -> bool,
) -> usize {
    let factor = catalogue.settings.replication_factor as usize;
    let configured =
        catalogue.policies().map(|(_, policy)| (policy.number(), catalogue.configured_copies(policy)));
    let configured = BTreeMap::from_iter(configured);
    let size = |group: PartitionId, members: &[NodeId]| match is_restored {
        true if group == CATALOGUE => members.len().max(factor.min(CATALOGUE_VOTERS)),
        true => members.len().max(configured.get(&group.keyspace()).copied().unwrap_or(factor)),
        false => members.len(),
    };
    let spare = |group: PartitionId, members: &[NodeId], needed: usize| {
        let working = Vec::from_iter(members.iter().copied().filter(|node| works(group, *node)));
        let regions = regions_needed(catalogue, group.keyspace());
        let missing = size(group, members) - members.len();
        let by_region = match catalogue.region_policies.get(&group.keyspace()).filter(|_| missing > 0) {
            Some(policy) => policy.copies.values().map(|copies| *copies as usize).collect(),
            None => count_by_region(catalogue, &working),
        };
        (working.len() + missing).saturating_sub(needed).min(spare_in_regions(by_region, regions))
    };
    let elected = catalogue.raft_records().map(|(group, record)| (group, &record.replicas));
    let elected = elected.chain([(CATALOGUE, &catalogue.voters)]);
    let mut all =
        Vec::from_iter(elected.map(|(group, voters)| spare(group, voters, majority(size(group, voters)))));
    let localities = catalogue.localities();
    for (_, policy) in catalogue.policies() {
        if let Policy::PrimaryReplica { number, options } = policy {
            for (id, group) in catalogue.groups_of(*number) {
                let members = if is_restored { &group.replicas } else { &group.in_sync };
                // A new primary must also consult a member that holds each acknowledged write.
                let needed = match options.acknowledgement {
                    Acknowledgement::SemiSync(copies) => {
                        (copies as usize + 1).max(size(id, members).saturating_sub(copies as usize))
                    }
                    Acknowledgement::Sync | Acknowledgement::Async => 1,
                };
                all.push(spare(id, members, needed.max(options.min_in_sync as usize)));
            }
        }
        for (id, set) in catalogue.replica_sets_of(policy.number()) {
            let members: Vec<NodeId> = match (is_restored, policy) {
                (true, _) => set.members.keys().copied().collect(),
                (false, Policy::Leaderless { .. }) => set.counted().collect(),
                (false, _) => set.origins().map(|(node, _)| node).collect(),
            };
            all.push(spare(id, &members, 1));
            let working = || members.iter().copied().filter(|node| works(id, *node));
            for level in set.effective_options().into_iter().flat_map(|options| [options.read, options.write])
            {
                // If a local quorum is one replica, other regions serve its clients after it has failed.
                let quorums = working().flat_map(|node| localities.quorums(set, node, level));
                all.extend(quorums.filter(|quorum| quorum.replicas > 1).map(|quorum| {
                    if quorum.scope == Scope::Cluster {
                        return spare(id, &members, quorum.replicas);
                    }
                    let inside = working().filter(|node| localities.includes(quorum.scope, *node));
                    inside.count().saturating_sub(quorum.replicas)
                }));
            }
        }
    }
    all.into_iter().min().unwrap_or(0)
}

fn count_by_region(catalogue: &Catalogue, nodes: &[NodeId]) -> Vec<usize> {
    let mut by_region: BTreeMap<&str, usize> = BTreeMap::new();
    nodes
        .iter()
        .filter_map(|node| catalogue.region_of(*node))
        .for_each(|region| *by_region.entry(region).or_default() += 1);
    by_region.into_values().collect()
}

/// The worst failures empty the regions with the fewest nodes.
fn spare_in_regions(mut counts: Vec<usize>, needed: usize) -> usize {
    if needed == 0 {
        return usize::MAX;
    }
    counts.sort_unstable();
    let too_many = (counts.len() + 1).saturating_sub(needed);
    counts[..too_many].iter().sum::<usize>().saturating_sub(1)
}
