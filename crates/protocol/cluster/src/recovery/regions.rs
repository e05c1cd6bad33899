//! Keeps a recovery within the `REGIONS` of each keyspace, and tells where a region rule prevents losses.

use std::collections::BTreeSet;

use consort_raft::regions::RegionRule;
use consort_resp::Escaped;
use consort_types::{CATALOGUE, PartitionId, planted};

use super::survivors::Survivors;
use crate::bug::Bug;
use crate::catalogue::Catalogue;
use crate::model::regions::WantedRule;

impl Survivors<'_> {
    pub fn is_any_in_regions(&self, keyspace: u16) -> bool {
        self.surveys.iter().any(|survey| self.catalogue.is_in_regions(keyspace, survey.node))
    }

    /// The elected groups whose best log has every committed entry, unless the dead nodes lifted their rule
    /// and no survivor has any sign of that.
    pub fn protected_groups(&self) -> BTreeSet<PartitionId> {
        // A small change of the catalogue can cross a link long before the writes that it allowed.
        let mut known = Vec::new();
        for survey in &self.surveys {
            match survey.logged_catalogue() {
                None if survey.logged_records.is_empty() => {}
                Some(catalogue) if !survey.is_busy => known.push(catalogue),
                // It knows more than its survey shows.
                _ => return BTreeSet::new(),
            }
        }
        let latest = known.iter().map(|catalogue| catalogue.epoch).max().unwrap_or(0);
        // Logs may disagree about an uncommitted change.
        let known =
            Vec::from_iter(known.iter().filter(|it| it.epoch == latest).map(Catalogue::numbered_regions));
        let Some(regions) = known.first() else { return BTreeSet::new() };
        let groups = || self.electing().chain([CATALOGUE]);
        // One setting decides for all groups of a keyspace with regions, and one for all the others.
        let scope =
            |group: PartitionId| Some(group.keyspace()).filter(|it| regions.keyspaces.contains_key(it));
        // Another group's log may show the rule lifted, or renewed for a change that no survivor has.
        let shows_change = |group: &PartitionId| {
            let log = self.best(*group).map(|(_, log)| log).filter(|log| log.membership_index > 0);
            log.is_some_and(|log| log.membership.regions.as_ref().is_none_or(|rule| rule.epoch > latest))
        };
        let changed = BTreeSet::from_iter(groups().filter(shows_change).map(scope));
        let is_protected = |group: &PartitionId| {
            !changed.contains(&scope(*group))
                && known
                    .iter()
                    .all(|it| it.wanted_rule(*group).is_some_and(|rule| self.has_met(*group, rule)))
        };
        groups().filter(is_protected).collect()
    }

    /// Whether the best log has the rule that is wanted now, and the dead nodes alone could not satisfy it.
    fn has_met(&self, group: PartitionId, wanted: WantedRule) -> bool {
        let Some((_, log)) = self.best(group).filter(|(_, log)| log.is_exact) else { return false };
        let Some(RegionRule { quorum, epoch }) = &log.membership.regions else { return false };
        let is_current = wanted.is_required && *epoch >= wanted.since && quorum.needed <= wanted.needed;
        // Another leader may have replaced a rule that was never committed.
        let is_committed = log.membership_index <= log.commit || (wanted.since > 0 && !wanted.awaits_report);
        // The voters may have changed since, to any of the dead members.
        let dead = self.catalogue.members.keys().filter(|node| !self.includes(**node));
        let dead_regions = BTreeSet::from_iter(dead.filter_map(|node| self.catalogue.region_of(*node)));
        let dead_voters = log.membership.members().into_iter().filter(|node| !self.includes(*node));
        is_current
            && is_committed
            && dead_regions.len() < quorum.needed as usize
            && quorum.shortfall(dead_voters).is_some()
    }

    /// The keyspaces whose groups are removed, because no survivor holds their keys or may do so. A keyspace
    /// that was on its way into the lost regions keeps the copies that it has elsewhere.
    pub fn keyspaces_to_close(&self) -> Vec<u16> {
        let catalogue = &self.catalogue;
        let has_former_copy = |keyspace: u16| match &catalogue.former_copies.salvage {
            Some(salvage) if salvage.epoch > catalogue.epoch => {
                salvage.copies.iter().any(|copy| copy.keyspace == keyspace)
            }
            _ => self.candidates().iter().any(|found| found.is_certain && found.copy.keyspace == keyspace),
        };
        let is_lost = |keyspace: &u16| {
            !self.is_any_in_regions(*keyspace)
                && !catalogue.has_no_groups(*keyspace)
                && self.copies_of(*keyspace).next().is_none()
                && !has_former_copy(*keyspace)
                && !planted!(self, Bug::RecoveryLeavesRegions)
        };
        catalogue.keyspaces.values().map(|keyspace| keyspace.policy.number()).filter(is_lost).collect()
    }

    /// Why the running move must be rolled back, if it must. It would otherwise switch to fewer copies than
    /// were ordered.
    pub fn obstacle_to_move(&self, closed: &[u16]) -> Option<String> {
        let catalogue = &self.catalogue;
        let active = catalogue.keyspace_moves.active.as_ref().filter(|active| active.is_undecided())?;
        if closed.contains(&active.source) {
            return Some("a forced recovery has found no copy of the keys".into());
        }
        catalogue.region_policies.get(&active.target)?.copies.iter().find_map(|(region, copies)| {
            let left =
                self.surveys.iter().filter(|survey| catalogue.region_of(survey.node) == Some(region)).count();
            let region = Escaped(region.as_bytes());
            (left < *copies as usize).then(|| {
                format!("a forced recovery leaves region {region} with {left} nodes for {copies} copies")
            })
        })
    }
}
