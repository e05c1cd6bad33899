//! The setting `ack-regions`: its conditions, and when it comes into force.
//!
//! Each group's leader logs the [rule](consort_raft::regions) once another region has caught up, and reports
//! when that is committed.

use std::collections::BTreeSet;

use consort_raft::group::Reconfiguration;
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
    /// The number of regions that hold each acknowledged write of a keyspace, or 0 for no requirement.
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
                 is down: keep five copies, two of them there".into(),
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
    if is_on {
        catalogue.version.require(Version::V5, "ack-regions")?;
    }
    let new = AckRegions { since: catalogue.epoch + 1, is_in_force: false };
    catalogue.ack_regions = is_on.then_some(catalogue.ack_regions.unwrap_or(new));
    touched.insert(Record::AckRegions);
    Ok(())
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

/// The controller's decision that the setting is in force.
pub(super) fn next(input: &ControllerInput<'_>) -> Option<Change> {
    let catalogue = input.catalogue;
    // The child of a split may have left its parent before that had the rule.
    let since = catalogue.ack_regions.filter(|it| !it.is_in_force && catalogue.split.is_none())?.since;
    let reports = input.requests.iter().filter(|request| {
        request.reconfiguration == Reconfiguration::SpansRegions && request.version == since
    });
    let reported = BTreeSet::from_iter(reports.map(|request| request.partition));
    let groups = catalogue.raft_records().map(|(group, _)| group).chain([CATALOGUE]);
    let mut covered = groups.filter(|group| !catalogue.region_policies.contains_key(&group.keyspace()));
    covered.all(|group| reported.contains(&group)).then_some(Change::AckRegionsInForce)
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
