//! Counts the node failures that a cluster can take, without trying every combination.

use std::collections::BTreeMap;

use consort_core::{CATALOGUE, NodeId, PartitionId};
use consort_raft::group::Acknowledgement;
use consort_raft::quorum::majority;

use super::regions_needed;
use crate::catalogue::Catalogue;
use crate::model::policy::Policy;
use crate::model::replica_set::Level;

/// The most nodes that may fail, whichever they are, while the catalogue and every group accept writes.
/// `works` says whether a replica counts. With `is_restored`, all replicas are assumed to be in sync.
pub fn spare_nodes(
    catalogue: &Catalogue,
    is_restored: bool,
    works: &dyn Fn(PartitionId, NodeId) -> bool,
) -> usize {
    let spare = |group: PartitionId, members: &[NodeId], needed: usize| {
        let working = Vec::from_iter(members.iter().copied().filter(|node| works(group, *node)));
        let regions = if group == CATALOGUE { 0 } else { regions_needed(catalogue, group.keyspace()) };
        working.len().saturating_sub(needed).min(spare_in_regions(catalogue, &working, regions))
    };
    let elected = catalogue.raft_records().map(|(group, record)| (group, &record.replicas));
    let elected = elected.chain([(CATALOGUE, &catalogue.voters)]);
    let mut all = Vec::from_iter(elected.map(|(group, voters)| spare(group, voters, majority(voters.len()))));
    for (_, policy) in catalogue.policies() {
        if let Policy::PrimaryReplica { number, options } = policy {
            for (id, group) in catalogue.groups_of(*number) {
                let members = if is_restored { &group.replicas } else { &group.in_sync };
                // A new primary must also consult a member that holds each acknowledged write.
                let needed = match options.acknowledgement {
                    Acknowledgement::SemiSync(copies) => {
                        (copies as usize + 1).max(members.len().saturating_sub(copies as usize))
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
            let needed = |level| if level == Level::LocalQuorum { 1 } else { set.needed(level) };
            let quorum =
                set.effective_options().map(|options| needed(options.read).max(needed(options.write)));
            all.push(spare(id, &members, quorum.unwrap_or(1)));
        }
    }
    all.into_iter().min().unwrap_or(0)
}

/// The worst failures empty the regions with the fewest nodes.
fn spare_in_regions(catalogue: &Catalogue, nodes: &[NodeId], needed: usize) -> usize {
    if needed == 0 {
        return usize::MAX;
    }
    let mut by_region: BTreeMap<&str, usize> = BTreeMap::new();
    nodes
        .iter()
        .filter_map(|node| catalogue.region_of(*node))
        .for_each(|region| *by_region.entry(region).or_default() += 1);
    let mut counts = Vec::from_iter(by_region.into_values());
    counts.sort_unstable();
    let too_many = (counts.len() + 1).saturating_sub(needed);
    counts[..too_many].iter().sum::<usize>().saturating_sub(1)
}
