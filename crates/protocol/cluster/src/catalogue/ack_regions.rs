//! The setting `ack-regions`: its conditions, and when it comes into force.
//!
//! Each group's leader logs the [rule](consort_raft::regions) once another region has caught up, and reports
//! when that is committed.
//!
//! A keyspace's raised `ACK-REGIONS` binds new writes at once. Its groups report likewise when their earlier
//! writes meet it too, and only then does anything predict that the keyspace survives the loss of a region.

use std::collections::BTreeSet;

use consort_raft::group::{Reconfiguration, ReconfigurationRequest};
use consort_resp::Escaped;
use consort_types::CATALOGUE;

use super::change::{Refusal, refuse};
use super::{Catalogue, Change, ControllerInput, MemberState, Record, read_epoch};
use crate::model::policy::Policy;
use crate::model::regions::AckRegions;
use crate::model::request::Call;
use crate::model::version::Version;

/// A majority at home, and one copy elsewhere.
const MIN_COPIES: usize = 3;

impl Catalogue {
    /// The number of regions that a keyspace's writes wait for, or 0 for no requirement.
    pub fn acknowledging_regions(&self, keyspace: u16) -> u32 {
        match self.region_policies.get(&keyspace) {
            Some(regions) => regions.acknowledging,
            None if self.ack_regions.is_some_and(|setting| setting.is_in_force)
                && self.raft_records_of(keyspace).next().is_some() =>
            {
                AckRegions::NEEDED
            }
            None => 0,
        }
    }

    /// The number of regions that hold every acknowledged write of a keyspace, or 0 if that is not known.
    pub fn regions_holding_writes(&self, keyspace: u16) -> u32 {
        let have_caught_up = self.raised_ack_regions.get(&keyspace).is_none_or(|rise| rise.is_in_force)
            && self.replica_sets_of(keyspace).all(|(_, set)| set.unsettled_version == 0);
        if have_caught_up { self.acknowledging_regions(keyspace) } else { 0 }
    }

    /// Whether a group's report that it spans its regions may still be of use.
    pub fn awaits_region_report(&self, report: &ReconfigurationRequest) -> bool {
        let settings =
            self.ack_regions.iter().chain(self.raised_ack_regions.get(&report.partition.keyspace()));
        settings.clone().any(|it| !it.is_in_force) && settings.clone().any(|it| it.since == report.version)
    }

    /// Why some group could never have copies in two regions.
    fn obstacle_to_ack_regions(&self) -> Option<String> {
        if self.home_region().is_none() {
            return Some("a home region: see NODE SETTING home-region".into());
        }
        let staying = self.members.iter().filter(|(node, member)| {
            let stays = matches!(member.state, MemberState::Active | MemberState::Silent);
            stays && member.weight > 0 && self.region_of(**node).is_some()
        });
        if BTreeSet::from_iter(staying.map(|(node, _)| self.is_at_home(*node))).len() < 2 {
            return Some("a node at home and one in another region".into());
        }
        if (self.settings.replication_factor as usize) < MIN_COPIES {
            return Some(format!("a replication factor of at least {MIN_COPIES}"));
        }
        let (prefix, _) = self.policies().find(|(_, policy)| {
            matches!(policy, Policy::RaftGroups { .. })
                && !self.region_policies.contains_key(&policy.number())
                && self.configured_copies(policy) < MIN_COPIES
        })?;
        Some(format!("{MIN_COPIES} REPLICAS, or REGIONS, in the keyspace '{}'", Escaped(prefix)))
    }

    pub(super) fn suspend_ack_regions(&mut self) {
        self.is_ack_regions_suspended |= self.ack_regions.take().is_some() && self.version >= Version::V6;
    }

    /// Whether the setting was lowered for a fault, and the cluster has the nodes to raise it again.
    pub fn can_resume_ack_regions(&self) -> bool {
        self.is_ack_regions_suspended && self.obstacle_to_ack_regions().is_none()
    }

    /// What an operator who has set `ack-regions 2` could wrongly assume.
    pub fn ack_regions_warnings(&self) -> Vec<String> {
        let Some(setting) = self.ack_regions else { return Vec::new() };
        if !setting.is_in_force {
            return vec![
                "ack-regions 2 is not in force until every group has caught up in a second region".into(),
            ];
        }
        let mut warnings = Vec::new();
        let covered =
            self.raft_records().filter(|(id, _)| !self.region_policies.contains_key(&id.keyspace()));
        let mut away =
            covered.map(|(_, it)| it.wanted().iter().filter(|node| !self.is_at_home(**node)).count());
        if away.any(|copies| copies < 2) {
            warnings.push(
                "with ack-regions 2 and one copy outside the home region, writes stop while that copy's node \
                 is down, until it is replaced: keep five copies, two of them there".into(),
            );
        }
        let others =
            self.keyspaces.iter().filter(|(_, it)| self.acknowledging_regions(it.policy.number()) == 0);
        let names = Vec::from_iter(others.map(|(prefix, _)| format!("'{}'", Escaped(prefix))));
        if !names.is_empty() {
            let names = names.join(", ");
            warnings
                .push(format!("ack-regions 2 does not cover {names}, which need REGIONS and ACK-REGIONS"));
        }
        warnings
    }
}

pub(super) fn set(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    is_on: bool,
) -> Result<(), Refusal> {
    let new = AckRegions { since: catalogue.epoch + 1, is_in_force: false };
    catalogue.ack_regions = is_on.then_some(catalogue.ack_regions.unwrap_or(new));
    catalogue.is_ack_regions_suspended = false;
    touched.extend([Record::AckRegions, Record::AckRegionsSuspended]);
    Ok(())
}

/// Notes the keyspaces whose earlier writes may be in fewer regions than their new ones wait for.
pub(super) fn follow_change(before: &Catalogue, after: &mut Catalogue, touched: &mut BTreeSet<Record>) {
    let altered = touched.iter().filter_map(|record| match record {
        Record::RegionPolicy(keyspace) => Some(*keyspace),
        _ => None,
    });
    for keyspace in Vec::from_iter(altered) {
        let is_raised = after.acknowledging_regions(keyspace) > before.acknowledging_regions(keyspace);
        if !is_raised || before.group_ids(keyspace).next().is_none() {
            continue;
        }
        if after.replica_sets_of(keyspace).next().is_some() {
            // The replicas confirm this as they do new quorums, once each holds what any of them held.
            for (group, set) in after.groups.all_merged_mut().filter(|(id, _)| id.keyspace() == keyspace) {
                set.version += 1;
                set.unsettled_version = set.version;
                touched.insert(Record::ReplicaSet(group));
            }
        } else if after.version >= Version::V6 {
            let rise = AckRegions { since: before.epoch + 1, is_in_force: false };
            after.raised_ack_regions.insert(keyspace, rise);
        }
    }
    let mut raised = std::mem::take(&mut after.raised_ack_regions);
    raised.retain(|keyspace, _| {
        after.acknowledging_regions(*keyspace) > 0 && after.group_ids(*keyspace).next().is_some()
    });
    after.raised_ack_regions = raised;
    touched.insert(Record::RaisedAckRegions);
}

/// Refuses a change that the setting rules out. Nodes may still rejoin and name their regions.
pub(super) fn check_change(change: &Change, before: &Catalogue, after: &Catalogue) -> Result<(), Refusal> {
    fn is_of_node(change: &Change) -> bool {
        matches!(change, Change::Join { .. } | Change::Region { .. })
            || matches!(change, Change::Sequence(changes) if changes.iter().any(is_of_node))
    }
    let obstacle =
        |catalogue: &Catalogue| catalogue.ack_regions.and_then(|_| catalogue.obstacle_to_ack_regions());
    match obstacle(after) {
        Some(needed) if obstacle(before).is_none() && !is_of_node(change) => {
            refuse(format!("ack-regions 2 needs {needed}"))
        }
        _ => Ok(()),
    }
}

/// The controller's decision that the setting is in force, or that a keyspace has caught up.
pub(super) fn next(input: &ControllerInput<'_>) -> Option<Change> {
    let catalogue = input.catalogue;
    // The child of a split may have left its parent before that had the rule.
    let is_pending = catalogue.ack_regions.is_some_and(|it| !it.is_in_force) && catalogue.split.is_none();
    let raised = catalogue.raised_ack_regions.iter().filter(|(_, rise)| !rise.is_in_force);
    if !is_pending && raised.clone().next().is_none() {
        return None;
    }
    let regions = catalogue.numbered_regions();
    let reports = input.requests.iter().filter(|request| {
        request.reconfiguration == Reconfiguration::SpansRegions
            && regions.wanted_rule(request.partition).is_some_and(|rule| rule.since == request.version)
    });
    let reported = BTreeSet::from_iter(reports.map(|request| request.partition));
    let groups = catalogue.raft_records().map(|(group, _)| group).chain([CATALOGUE]);
    let mut covered = groups.filter(|group| !catalogue.region_policies.contains_key(&group.keyspace()));
    if is_pending && covered.all(|group| reported.contains(&group)) {
        return Some(Change::AckRegionsInForce);
    }
    let has_caught_up =
        |keyspace: &u16| catalogue.group_ids(*keyspace).all(|group| reported.contains(&group));
    raised.map(|(keyspace, _)| *keyspace).find(has_caught_up).map(Change::RegionsCaughtUp)
}

/// Whether a call to the catalogue ends the setting, and builds on `epoch` or a later one.
pub fn ends_ack_regions(call: &Call, epoch: u64) -> bool {
    let Call::Transaction { commands, .. } = call else { return false };
    let arguments_for = |record: Record| {
        let found = commands.iter().find(|(_, arguments)| arguments.get(1) == Some(&record.key()));
        found.map(|(_, arguments)| &arguments[2..])
    };
    matches!(
        (arguments_for(Record::AckRegions), arguments_for(Record::Epoch)),
        (Some([]), Some([next])) if read_epoch(next).is_ok_and(|next| next > epoch)
    )
}
