//! Gives the nodes regions, and checks residency, region counting, leaderships and region outages.

use std::collections::{BTreeMap, BTreeSet};

use consort_cluster::catalogue::{Catalogue, Change, MemberState};
use consort_cluster::model::regions::RegionPolicy;
use consort_data::crdt::Dot;
use consort_types::{Batch, NodeId, PartitionId, Role, Write};

use super::World;
use crate::network::Profile;
use crate::oracle::Violation;
use crate::scenario::{Fault, Regions, Scenario};

/// The region that never holds a copy of the keyspace.
const OUTSIDE: usize = 2;

impl Scenario {
    pub(super) fn has_own_rule(&self) -> bool {
        self.two_sites.is_some_and(|sites| sites.has_own_rule)
    }

    pub(super) fn region_of(&self, node: usize) -> usize {
        node % self.two_sites.map_or(Regions::COUNT, |_| 2)
    }
}

/// The change with which a node registers its region.
pub(super) fn registration(scenario: &Scenario, node: usize, id: NodeId) -> Change {
    let is_witness = scenario.regions.is_some_and(|regions| regions.witness == node + 1);
    Change::Region { node: id, region: format!("r{}", scenario.region_of(node)), is_witness }
}

/// One of the placements of three copies that the operator chooses from.
pub(super) fn region_policy(scenario: &Scenario, choice: u64) -> Option<RegionPolicy> {
    let acknowledging = if scenario.has_own_rule() { 2 } else { scenario.regions?.acknowledging };
    let copies: &[u32] = match choice % 3 {
        0 => &[2, 1],
        1 if acknowledging == 0 => &[3],
        _ => &[1, 2],
    };
    let leader = (choice / 3 % 3) as usize;
    Some(RegionPolicy {
        copies: copies.iter().enumerate().map(|(region, copies)| (format!("r{region}"), *copies)).collect(),
        leader: (!scenario.merged && leader < copies.len()).then(|| format!("r{leader}")),
        acknowledging,
    })
}

impl World {
    pub(super) fn pick_region(&mut self) -> Vec<usize> {
        let picked = self.pick_node();
        let region = self.scenario.region_of(picked);
        (0..self.nodes.len()).filter(|node| self.scenario.region_of(*node) == region).collect()
    }

    pub(super) fn region_change(&mut self) -> Option<Change> {
        let policy = self.operator.newest().keyspaces.get(&b""[..])?.policy.clone();
        let regions = region_policy(&self.scenario, self.random.below(9));
        self.counters.add("regions.altered");
        Some(Change::AlterKeyspace { prefix: bytes::Bytes::new(), policy, read: None, regions })
    }

    /// The registrations of rebuilt nodes that are still due.
    pub(super) fn registrations(&self) -> Vec<Change> {
        if self.scenario.regions.is_none() && self.scenario.two_sites.is_none() {
            return Vec::new();
        }
        let newest = self.operator.newest();
        let is_due = |id| newest.members.contains_key(&id) && newest.region_of(id).is_none();
        let due = self.nodes.iter().enumerate().filter(|(_, node)| is_due(node.id));
        due.map(|(index, node)| registration(&self.scenario, index, node.id)).collect()
    }

    /// Entries and hints of the keyspace must never reach a disk outside its regions.
    pub(super) fn check_residency(&mut self, node: usize, batch: &Batch) {
        if self.scenario.regions.is_none() || self.scenario.region_of(node) != OUTSIDE {
            return;
        }
        self.counters.add("check.residency");
        let id = self.nodes[node].id.0;
        for write in &batch.writes {
            if let Write::Append { partition, .. } = write
                && !partition.is_raft()
            {
                let text = format!("node {id} stores data of {:x} outside its regions", partition.0);
                self.oracles.pending_violation.get_or_insert(Violation::new("residency", text));
            }
        }
    }

    /// Counts the nodes that have ever logged the write, since a holder may have crashed since.
    pub(super) fn check_acknowledging_regions(
        &mut self,
        partition: PartitionId,
        (index, term): (u64, u64),
    ) -> Result<(), Violation> {
        let needed = self.scenario.regions.map_or(0, |regions| regions.acknowledging as usize);
        if needed == 0 || partition.is_raft() {
            return Ok(());
        }
        self.counters.add("check.acknowledging_regions");
        let holders = self.oracles.copies.holders(&(partition, index, term));
        let holds = |(_, node): &(usize, &crate::node::Node)| match &node.process {
            _ if !self.scenario.merged => holders.contains(&node.id) || !self.operator.is_founder(node.id),
            Some(process) => (process.shard.causal(partition)).map_or(
                self.operator.was_member(partition, node.id),
                |replica| {
                    replica.vector().covers(Dot { origin: term, counter: index })
                        || !self.operator.is_founder(node.id)
                },
            ),
            None => true,
        };
        let holding =
            self.nodes.iter().enumerate().filter(holds).map(|(node, _)| self.scenario.region_of(node));
        let regions: BTreeSet<usize> = holding.filter(|region| *region != OUTSIDE).collect();
        if regions.len() >= needed {
            return Ok(());
        }
        let text =
            format!("write {index} of {:x} is acknowledged, but only in regions {regions:?}", partition.0);
        Err(Violation::new("regions", text))
    }

    pub(super) fn check_region_outage(&self, catalogue: &Catalogue) -> Result<(), Violation> {
        let scenario = &self.scenario;
        let is_only_fault = matches!(&scenario.faults[..], [only] if only.fault == Fault::CrashRegion);
        let mut silent = catalogue.members.values().filter(|member| member.state == MemberState::Silent);
        match silent.next().filter(|_| is_only_fault && scenario.network == Profile::reliable()) {
            Some(member) => Err(Violation::new(
                "outage",
                format!("{} is replaced because its region is out", member.name),
            )),
            None => Ok(()),
        }
    }

    /// Describes a leadership that has yet to leave a witness, or to reach its leader region.
    pub(super) fn unsuitable_leader(&self) -> Option<String> {
        let (regions, catalogue) = (self.scenario.regions?, self.operator.newest());
        let leader_regions: BTreeMap<u16, &String> = (catalogue.region_policies.iter())
            .filter_map(|(keyspace, policy)| Some((*keyspace, policy.leader.as_ref()?)))
            .collect();
        let is_eligible = |id: &NodeId| !catalogue.witness_nodes.contains(id);
        for (index, node) in self.nodes.iter().enumerate() {
            let statuses = node.process.iter().flat_map(|process| process.shard.status());
            for group in statuses.filter(|status| status.role == Role::Leader).map(|status| status.partition)
            {
                let configuration = catalogue.groups.primary(group);
                let voters = (catalogue.raft_record(group).map(|record| &record.replicas))
                    .or(configuration.map(|group| &group.replicas));
                let is_pinned = configuration.is_some_and(|group| group.pinned == Some(node.id));
                let is_outside = leader_regions.get(&group.keyspace()).is_some_and(|wanted| {
                    let is_inside = |id: &NodeId| catalogue.region_of(*id) == Some(wanted);
                    !is_inside(&node.id)
                        && voters.into_iter().flatten().any(|id| is_inside(id) && is_eligible(id))
                });
                if catalogue.groups.merged(group).is_none()
                    && (regions.witness == index + 1 || (is_outside && !is_pinned))
                {
                    return Some(format!("node {} still leads {:x}", node.id.0, group.0));
                }
            }
        }
        None
    }
}
