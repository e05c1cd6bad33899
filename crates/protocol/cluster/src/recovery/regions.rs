//! Keeps a recovery within the `REGIONS` of each keyspace, and tells where a region rule prevents losses.

use std::collections::BTreeSet;

use consort_raft::regions::RegionRule;
use consort_resp::Escaped;
use consort_types::{PartitionId, planted};

use super::survivors::Survivors;
use crate::bug::Bug;

impl Survivors<'_> {
    pub fn is_any_in_regions(&self, keyspace: u16) -> bool {
        self.surveys.iter().any(|survey| self.catalogue.is_in_regions(keyspace, survey.node))
    }

    /// Whether the best log of an elected group has every committed entry, unless its rule was lifted later.
    pub fn is_protected(&self, group: PartitionId) -> bool {
        let Some((_, log)) = self.best(group).filter(|(_, log)| log.is_exact) else { return false };
        let Some(RegionRule { quorum, epoch }) = &log.membership.regions else { return false };
        // Another leader may have replaced a rule that was never committed.
        let is_committed = log.membership_index <= log.commit
            || self
                .placement
                .regions
                .wanted_rule(group)
                .is_some_and(|(_, setting)| setting.is_in_force && (1..=*epoch).contains(&setting.since));
        // The voters may have changed since, to any of the dead members.
        let dead = self.catalogue.members.keys().filter(|node| !self.includes(**node));
        let dead_regions = BTreeSet::from_iter(dead.filter_map(|node| self.catalogue.region_of(*node)));
        let dead_voters = log.membership.members().into_iter().filter(|node| !self.includes(*node));
        is_committed && dead_regions.len() < quorum.needed as usize && quorum.shortfall(dead_voters).is_some()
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
