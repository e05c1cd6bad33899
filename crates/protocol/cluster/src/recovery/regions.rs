//! Keeps a recovery within the `REGIONS` of each keyspace.

use consort_resp::Escaped;
use consort_types::planted;

use super::survivors::Survivors;
use crate::bug::Bug;

impl Survivors<'_> {
    pub fn is_any_in_regions(&self, keyspace: u16) -> bool {
        self.surveys.iter().any(|survey| self.catalogue.is_in_regions(keyspace, survey.node))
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
