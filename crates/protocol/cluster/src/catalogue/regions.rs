//! The regions of members and keyspaces: checks a keyspace's [`RegionPolicy`], and places its groups.
//!
//! Each region's copies are planned among that region's nodes alone. A region that lacks nodes therefore has
//! fewer copies, and no other region makes up for them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use consort_raft::group::Acknowledgement;
use consort_resp::Escaped;
use consort_types::{NodeId, PartitionId};

use super::change::{Refusal, refuse};
use super::{Catalogue, MemberState, Record, plan};
use crate::model::policy::Policy;
use crate::model::regions::{KeyspaceRegions, RegionPolicy, Regions};
use crate::model::replica_set::Replicas;

impl Catalogue {
    pub fn region_of(&self, node: NodeId) -> Option<&str> {
        self.regions.get(&node).filter(|_| self.members.contains_key(&node)).map(String::as_str)
    }

    /// The members of each region.
    pub fn nodes_by_region(&self) -> BTreeMap<&str, Vec<NodeId>> {
        let mut by_region: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
        for (node, region) in self.regions.iter().filter(|(node, _)| self.members.contains_key(node)) {
            by_region.entry(region).or_default().push(*node);
        }
        by_region
    }

    /// Names the members that have no region although others have one, and regions that look mistyped.
    pub fn region_warnings(&self) -> impl Iterator<Item = String> {
        let is_needed = self.members.keys().any(|node| self.region_of(*node).is_some());
        let lacking =
            self.members.iter().filter(move |(node, _)| is_needed && self.region_of(**node).is_none());
        let lacking = lacking.map(|(_, member)| {
            let name = Escaped(member.name.as_bytes());
            format!("node {name} has no region, so it counts for no site: restart it with the setting region")
        });
        let regions = Vec::from_iter(self.nodes_by_region().into_keys());
        let twins = regions.iter().enumerate().filter_map(|(index, region)| {
            let twin = regions[..index].iter().find(|other| other.eq_ignore_ascii_case(region))?;
            Some(format!(
                "the regions {twin} and {region} differ only in letter case, but count as two sites: restart \
                 their nodes with one spelling"
            ))
        });
        lacking.chain(Vec::from_iter(twins))
    }

    /// For each group of a keyspace, whether no other nodes than these hold it.
    pub fn are_only_on(&self, keyspace: u16, nodes: &[NodeId]) -> Vec<bool> {
        let raft = self.raft_records_of(keyspace).map(|(_, it)| it.replicas.clone());
        let primary = self.groups_of(keyspace).map(|(_, it)| [&it.replicas[..], &it.in_sync].concat());
        let merged = self.replica_sets_of(keyspace).map(|(_, set)| {
            Vec::from_iter(set.members.iter().filter(|(_, member)| member.joined).map(|(node, _)| *node))
        });
        let is_inside =
            |holders: Vec<NodeId>| !holders.is_empty() && holders.iter().all(|it| nodes.contains(it));
        raft.chain(primary).chain(merged).map(is_inside).collect()
    }

    /// Whether some group has all its copies in one region, although its keyspace is not confined to that.
    pub fn lacks_second_region(&self) -> bool {
        let is_confined =
            |number: &u16| self.region_policies.get(number).is_some_and(|it| it.copies.len() == 1);
        let numbers = BTreeSet::from_iter(self.policies().map(|(_, policy)| policy.number()));
        self.nodes_by_region().values().any(|nodes| {
            numbers
                .iter()
                .any(|number| !is_confined(number) && self.are_only_on(*number, nodes).contains(&true))
        })
    }

    /// The regions of the keyspace with this policy.
    pub fn region_policy(&self, policy: &Policy) -> RegionPolicy {
        self.region_policies.get(&policy.number()).cloned().unwrap_or_default()
    }

    /// Whether a node may hold data of the keyspace with this number.
    pub fn is_in_regions(&self, keyspace: u16, node: NodeId) -> bool {
        self.region_policies.get(&keyspace).is_none_or(|regions| {
            self.region_of(node).is_some_and(|region| regions.copies.contains_key(region))
        })
    }

    /// The members outside a keyspace's regions that hold a copy, as they do until a change of regions is
    /// complete.
    pub fn holders_outside_regions(&self, keyspace: u16) -> Vec<NodeId> {
        let holds = |node: NodeId| {
            let mut moves = self.former_copies.moves.iter();
            self.group_ids(keyspace).any(|group| self.involves(group, node))
                || moves.any(|past| {
                    past.keepers.contains(&node)
                        && self.successors(past).iter().any(|owner| owner.keyspace == keyspace)
                })
        };
        let nodes = self.members.keys().copied();
        nodes.filter(|node| !self.is_in_regions(keyspace, *node) && holds(*node)).collect()
    }

    /// Whether a node holds or is assigned any kind of replica of a group.
    pub fn involves(&self, group: PartitionId, node: NodeId) -> bool {
        self.raft_record(group).is_some_and(|record| record.includes(node))
            || self.groups.get(group).is_some_and(|group| group.involves(node))
            || self.read_replicas.get(&group).into_iter().flatten().any(|reader| reader.node == node)
    }

    /// Why the cluster cannot hold the copies of a policy, if it cannot.
    pub fn region_shortage(&self, regions: &RegionPolicy) -> Option<String> {
        regions.copies.iter().find_map(|(region, copies)| self.shortage_in(region, *copies))
    }

    /// The reason to refuse a region that no node is in.
    pub(super) fn unknown_region(&self, region: &str) -> Option<String> {
        let regions = Some(self.nodes_by_region()).filter(|regions| !regions.contains_key(region))?;
        let known = match Vec::from_iter(regions.into_keys()).join(", ") {
            known if known.is_empty() => "no node has the setting region".into(),
            known => format!("the regions are {known}"),
        };
        Some(format!("no node is in region '{}'; {known}", Escaped(region.as_bytes())))
    }

    pub(super) fn shortage_in(&self, region: &str, copies: u32) -> Option<String> {
        let in_region = self.members.iter().filter(|(node, _)| self.region_of(**node) == Some(region));
        let active = in_region.filter(|(_, member)| member.weight > 0 && member.state == MemberState::Active);
        let (active, region) = (active.count(), Escaped(region.as_bytes()));
        (active < copies as usize)
            .then(|| format!("region {region} has {active} active nodes for {copies} copies"))
    }

    pub(crate) fn numbered_regions(&self) -> Regions {
        let by_region = self.nodes_by_region();
        let numbers: BTreeMap<&str, u16> = by_region.keys().copied().zip(0..).collect();
        let region_of = by_region
            .values()
            .zip(0..)
            .flat_map(|(nodes, number)| nodes.iter().map(move |node| (*node, number)));
        let number = |name: &String| numbers.get(name.as_str()).copied();
        let keyspaces = self.region_policies.iter().map(|(keyspace, regions)| {
            let allowed = regions.copies.keys().filter_map(number).collect();
            let leader = regions.leader.as_ref().and_then(number);
            (*keyspace, KeyspaceRegions { allowed, leader, acknowledging: regions.acknowledging })
        });
        // A member that holds a partition by now has no region.
        let is_new = |node: &NodeId| self.partitions.iter().all(|record| !record.replicas.contains(node));
        let unnamed =
            self.members.keys().filter(|node| by_region.len() > 1 && !self.regions.contains_key(node));
        Regions {
            unnamed: unnamed.copied().filter(is_new).collect(),
            region_of: Arc::new(region_of.collect()),
            witness_nodes: self.witness_nodes.clone(),
            home: self.home_region().and_then(|home| numbers.get(home).copied()),
            ack_regions: self.ack_regions,
            raised: self.raised_ack_regions.clone(),
            keyspaces: keyspaces.collect(),
            refusals: self.region_refusals(),
        }
    }

    /// The desired nodes of each group of a keyspace with `REGIONS`, preferred leader first and witnesses
    /// last. If the regions have no nodes, the groups stay where they are.
    pub(super) fn spread_in_regions(
        &self,
        (keyspace, regions): (u16, &RegionPolicy),
        groups: usize,
        rank: &dyn Fn(usize, NodeId) -> u64,
    ) -> Vec<Vec<NodeId>> {
        let planned = regions.copies.iter().map(|(region, copies)| {
            let is_inside = |node| self.region_of(node) == Some(region);
            (region, plan::by_rank(self, (groups, *copies as usize), &is_inside, rank))
        });
        let planned: Vec<_> = planned.filter(|(_, lists)| !lists.is_empty()).collect();
        let is_witness = |node: &NodeId| self.witness_nodes.contains(node);
        let nodes_of = |position: usize| {
            let mut parts: Vec<_> =
                planned.iter().map(|(region, lists)| (*region, &lists[position])).collect();
            // Without a leader region, the regions take turns.
            parts.sort_by_key(|(_, nodes)| nodes.iter().all(is_witness));
            let leading = parts.iter().filter(|(_, nodes)| !nodes.iter().all(is_witness)).count();
            parts[..leading].rotate_left((usize::from(keyspace) + position) % leading.max(1));
            parts.sort_by_key(|(region, _)| regions.leader.as_ref() != Some(*region));
            let mut nodes: Vec<NodeId> = parts.into_iter().flat_map(|(_, nodes)| nodes).copied().collect();
            nodes.sort_by_key(is_witness);
            nodes
        };
        match planned.is_empty() {
            true => self.group_ids(keyspace).map(|group| self.present_nodes(group)).collect(),
            false => (0..groups).map(nodes_of).collect(),
        }
    }

    /// The members that a group's record wants it on.
    pub fn present_nodes(&self, group: PartitionId) -> Vec<NodeId> {
        let raft = self.raft_record(group).map(|record| record.wanted().to_vec());
        let mut nodes = raft.or_else(|| Some(self.groups.get(group)?.wanted())).unwrap_or_default();
        nodes.retain(|node| self.members.contains_key(node));
        nodes
    }

    /// The regions of a keyspace that is created or moved. Keys never leave their regions by omission: a
    /// move keeps them, and a new keyspace inside one with regions must name its own.
    pub(super) fn regions_for(
        &self,
        prefix: &Bytes,
        given: Option<&RegionPolicy>,
    ) -> Result<RegionPolicy, Refusal> {
        let Some((found, keyspace)) = self.keyspace_of(prefix).filter(|_| given.is_none()) else {
            return Ok(given.cloned().unwrap_or_default());
        };
        let regions = self.region_policy(&keyspace.policy);
        if regions.is_set() && found != prefix {
            return refuse(format!(
                "the enclosing keyspace '{}' has REGIONS {}: give the new one REGIONS too, or REGIONS ANY",
                Escaped(found),
                regions.describe()
            ));
        }
        Ok(regions)
    }

    /// Checks that keys may be handed from one keyspace to another without leaving their regions.
    pub(super) fn check_hand_back(&self, source: &Policy, target: &Policy) -> Result<(), Refusal> {
        let (from, to) = (self.region_policy(source), self.region_policy(target));
        if !from.is_set() || (to.is_set() && to.copies.keys().all(|region| from.copies.contains_key(region)))
        {
            return Ok(());
        }
        refuse(format!(
            "the keyspace has REGIONS {}, and the enclosing one REGIONS {}: to let the keys leave their \
             regions, alter it to REGIONS ANY first",
            from.describe(),
            to.describe()
        ))
    }

    fn check_regions(&self, policy: &Policy, regions: &RegionPolicy) -> Result<(), Refusal> {
        if !regions.is_set() {
            return match *regions == RegionPolicy::default() {
                true => Ok(()),
                false => refuse("LEADER-REGION and ACK-REGIONS need REGIONS"),
            };
        }
        check_strategy(policy, regions)?;
        let (by_region, former) = (self.nodes_by_region(), self.region_policy(policy));
        // A region that has lost nodes must not keep the other options from changing.
        for (region, copies) in regions.copies.iter().filter(|(name, n)| former.copies.get(*name) != Some(n))
        {
            if let Some(reason) = self.unknown_region(region).or_else(|| self.shortage_in(region, *copies)) {
                return refuse(reason);
            }
        }
        let Some(leader) = &regions.leader else { return Ok(()) };
        let name = Escaped(leader.as_bytes());
        if !regions.copies.contains_key(leader) {
            return refuse(format!("LEADER-REGION {name} is not one of REGIONS {}", regions.describe()));
        }
        match by_region.get(leader.as_str()) {
            Some(nodes) if nodes.iter().all(|node| self.witness_nodes.contains(node)) => {
                refuse(format!("LEADER-REGION {name} has only witnesses, which never stay leader"))
            }
            _ => Ok(()),
        }
    }
}

fn check_strategy(policy: &Policy, regions: &RegionPolicy) -> Result<(), Refusal> {
    let (replicas, has_leader) = match policy {
        Policy::Raft => return refuse("REGIONS needs GROUPS in raft: the partitions are on all nodes"),
        Policy::RaftGroups { options, .. } => (Replicas::Count(options.replicas), true),
        Policy::PrimaryReplica { options, .. } => (Replicas::Count(options.replicas), true),
        Policy::MultiPrimary { options, .. } => (options.replicas, false),
        Policy::Leaderless { options, .. } => (Replicas::Count(options.replicas), false),
    };
    let (total, listed) = (regions.total_copies(), regions.describe());
    if replicas != Replicas::Count(total) {
        return refuse(format!("REGIONS {listed} makes {total} copies, and REPLICAS disagrees: omit it"));
    }
    if regions.leader.is_some() && !has_leader {
        return refuse(format!("LEADER-REGION does not apply to {}", policy.strategy().name()));
    }
    match (regions.acknowledging, policy) {
        (0, _) => Ok(()),
        (_, Policy::PrimaryReplica { options, .. }) if options.acknowledgement == Acknowledgement::Async => {
            refuse("ACK-REGIONS needs ACK semi-sync or sync, since ACK async waits for no replica")
        }
        (needed, _) if needed as usize > regions.copies.len() => {
            refuse(format!("ACK-REGIONS {needed} exceeds the regions of REGIONS {listed}"))
        }
        _ => Ok(()),
    }
}

/// Checks and records the regions of a policy that has its number.
pub(super) fn set_policy(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    policy: &Policy,
    regions: &RegionPolicy,
) -> Result<(), Refusal> {
    catalogue.check_regions(policy, regions)?;
    match regions.is_set() {
        true => catalogue.region_policies.insert(policy.number(), regions.clone()),
        false => catalogue.region_policies.remove(&policy.number()),
    };
    touched.insert(Record::RegionPolicy(policy.number()));
    Ok(())
}

/// An empty region clears it.
pub(super) fn set_member(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    node: NodeId,
    (region, is_witness): (&str, bool),
) {
    let Catalogue { members, regions, witness_nodes, .. } = catalogue;
    regions.insert(node, region.into());
    regions.retain(|node, region| !region.is_empty() && members.contains_key(node));
    witness_nodes.insert(node);
    witness_nodes.retain(|other| members.contains_key(other) && (is_witness || *other != node));
    touched.extend([Record::Regions, Record::WitnessNodes]);
}
