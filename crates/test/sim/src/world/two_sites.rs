//! Checks that the home region has the majorities and the leaders, and that with `ack-regions 2` its
//! destruction loses nothing that any replica has applied.

use std::collections::BTreeMap;

use consort_cluster::catalogue::{Change, Home, MemberState};
use consort_raft::quorum::majority;
use consort_types::{CATALOGUE, NodeId, PartitionId, Role};

use super::{Stage, World};
use crate::clock::SECOND;
use crate::oracle::Violation;
use crate::scenario::Fault;

#[derive(Debug, Default)]
pub(super) struct TwoSites {
    /// The newest epoch when the operator last asked to lower the setting.
    lowered_at: Option<u64>,
    /// Whether a survivor had learned of that when home was lost.
    is_lowering_known: bool,
    /// The highest applied index and its term in each group: at that time, or when home was lost.
    applied: BTreeMap<PartitionId, (u64, Option<u64>)>,
    /// Whether all writes were protected when home was lost.
    pub is_promised: bool,
}

impl World {
    pub(super) fn switch_home(&mut self) {
        let other = if self.operator.newest().home_region() == Some("r0") { "r1" } else { "r0" };
        self.counters.add("home.switched");
        self.operator.request([Change::Home(Home::Region(other.into()))]);
    }

    fn voters_by_group(&self) -> Vec<(PartitionId, Vec<NodeId>)> {
        let catalogue = self.operator.newest();
        let groups = catalogue.raft_records().map(|(group, record)| (group, record.replicas.clone()));
        groups.chain([(CATALOGUE, catalogue.voters.clone())]).collect()
    }

    fn is_led_from_home(&self, group: PartitionId) -> bool {
        let at_home = self.nodes.iter().filter(|node| self.operator.newest().is_at_home(node.id));
        let mut statuses = at_home.flat_map(|node| &node.process).flat_map(|process| process.shard.status());
        statuses.any(|status| status.partition == group && status.role == Role::Leader)
    }

    /// Describes a group that has yet to follow the home region, if both regions have enough nodes.
    pub(super) fn group_away_from_home(&self) -> Option<String> {
        let catalogue = self.scenario.two_sites.map(|_| self.operator.newest())?;
        let active =
            catalogue.members.iter().filter(|(_, it)| it.state == MemberState::Active && it.weight > 0);
        let (home, away): (Vec<_>, Vec<_>) = active.partition(|(node, _)| catalogue.is_at_home(**node));
        if catalogue.home_region().is_none() {
            return Some("the cluster has no home".into());
        }
        if home.len() < majority(catalogue.settings.replication_factor as usize) || away.is_empty() {
            return None;
        }
        self.voters_by_group().into_iter().find_map(|(group, voters)| {
            let at_home = voters.iter().filter(|node| catalogue.is_at_home(**node)).count();
            let is_placed = (majority(voters.len())..voters.len()).contains(&at_home);
            let has_regions = catalogue.region_policies.contains_key(&group.keyspace());
            (!has_regions && (!is_placed || !self.is_led_from_home(group)))
                .then(|| format!("group {:x} on {voters:?} does not follow {:?}", group.0, catalogue.home))
        })
    }

    /// If a cut is the only fault, home must lead every group throughout.
    pub(super) fn check_home_during_cut(&mut self) -> Result<(), Violation> {
        let [cut] = self.scenario.faults[..] else { return Ok(()) };
        let is_due = self.scenario.two_sites.is_some()
            && cut.fault == Fault::CutRegion
            && self.stages.current == Stage::Break
            && self.at > cut.at + SECOND;
        if !is_due {
            return Ok(());
        }
        self.counters.add("check.home_during_cut");
        match self.voters_by_group().into_iter().find(|(group, _)| !self.is_led_from_home(*group)) {
            Some((group, _)) => Err(Violation::new("home", format!("home does not lead {:x}", group.0))),
            None => Ok(()),
        }
    }

    pub(super) fn toggle_ack_regions(&mut self) {
        let newest = self.operator.newest().clone();
        if newest.ack_regions.is_some() {
            self.counters.add("home.lowered");
            self.procedures.two_sites.lowered_at = Some(newest.epoch);
            self.record_applied();
        }
        self.operator.withdraw(&Change::AckRegions(newest.ack_regions.is_some()));
        self.operator.request([Change::AckRegions(newest.ack_regions.is_none())]);
    }

    fn record_applied(&mut self) {
        let logs = &self.oracles.logs;
        let last = |(group, _)| (group, (logs.highest(group), logs.term_at(group, logs.highest(group))));
        self.procedures.two_sites.applied = self.voters_by_group().into_iter().map(last).collect();
    }

    /// Called when the faults end. After `ack-regions 1`, every group must have committed during the cut.
    pub(super) fn check_home_went_on(&mut self) -> Result<(), Violation> {
        let [.., cut, _, last] = self.scenario.faults[..] else { return Ok(()) };
        let is_due = (cut.fault, last.fault) == (Fault::CutRegion, Fault::AckRegions)
            && last.at + 8 * SECOND < self.at.min(cut.at + cut.lasts);
        if !is_due {
            return Ok(());
        }
        self.counters.add("check.home_went_on");
        let mut applied = self.procedures.two_sites.applied.iter();
        match applied.find(|(group, (index, _))| self.oracles.logs.highest(**group) <= *index) {
            Some((group, _)) => Err(Violation::new("home", format!("{:x} does not go on alone", group.0))),
            None => Ok(()),
        }
    }

    /// Records what must survive the loss of the home region, and returns the other nodes.
    pub(super) fn prepare_loss_of_home(&mut self) -> Vec<usize> {
        let catalogue = self.operator.newest().clone();
        let lowered_at = self.procedures.two_sites.lowered_at;
        // A lost disk may have held the other site's only copy, so only the plan's claims are checked.
        let is_promised =
            catalogue.ack_regions.is_some_and(|it| it.is_in_force && Some(it.since) > lowered_at)
                && self.scenario.faults.iter().all(|planned| planned.fault != Fault::Rebuild);
        self.procedures.two_sites.is_promised = is_promised;
        self.record_applied();
        match is_promised {
            true => self.counters.add("check.protected_disasters"),
            false => self.workloads.program = None,
        }
        let lost = usize::from(catalogue.home_region() == Some("r1"));
        let mut survivors = self.member_nodes();
        survivors.retain(|node| self.scenario.region_of(*node) != lost && !self.nodes[*node].disk_lost);
        let mut known =
            survivors.iter().filter_map(|node| self.nodes[*node].process.as_ref()?.shard.catalogue());
        self.procedures.two_sites.is_lowering_known =
            known.any(|known| Some(known.ack_regions.map_or(known.epoch, |it| it.since)) > lowered_at);
        survivors
    }

    /// A forced log must have every applied entry, if the setting or the plan says so.
    pub(super) fn check_forced_log(
        &mut self,
        node: usize,
        group: PartitionId,
        last_index: u64,
    ) -> Result<(), Violation> {
        let TwoSites { lowered_at, is_lowering_known, applied, is_promised } = &self.procedures.two_sites;
        let Some(&(index, term)) = applied.get(&group) else { return Ok(()) };
        let mut planned = self.procedures.disaster.earlier.plan.iter().flat_map(|(plan, _)| &plan.groups);
        let is_planned = planned.any(|lost| lost.partition == group && lost.is_protected);
        let has_own_rule = !group.is_raft() && self.scenario.has_own_rule();
        self.counters.add_many("check.protected_in_plan", is_planned.into());
        self.counters.add_many("home.protected_despite_plan", (*is_promised && !is_planned).into());
        let own = self.nodes[node].process.as_ref().and_then(|process| process.shard.term_at(group, index));
        let is_lost = last_index < index
            || own.zip(term.filter(|term| *term > 0)).is_some_and(|(own, term)| own != term);
        if is_lost
            && (*is_promised || has_own_rule || (is_planned && (lowered_at.is_none() || *is_lowering_known)))
        {
            let text =
                format!("{:x} continues from entry {last_index} without {index} of term {term:?}", group.0);
            return Err(Violation::new("second region", text));
        }
        Ok(())
    }
}
