//! Checks that the home region has the majorities and the leaders.

use consort_cluster::catalogue::{Change, Home, MemberState};
use consort_raft::quorum::majority;
use consort_types::{CATALOGUE, NodeId, PartitionId, Role};

use super::{Stage, World};
use crate::clock::SECOND;
use crate::oracle::Violation;
use crate::scenario::Fault;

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
            (!is_placed || !self.is_led_from_home(group))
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
}
