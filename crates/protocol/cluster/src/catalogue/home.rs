//! The home region, which holds the majority and the leader of the catalogue and of every ordered group
//! without `REGIONS`. When two sites are apart, one of them then serves all keys rather than each a part.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use consort_raft::quorum::majority;
use consort_resp::Escaped;
use consort_types::NodeId;
use serde::{Deserialize, Serialize};

use super::change::{Refusal, refuse};
use super::{Catalogue, Change, Record};

/// The order is part of the stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Home {
    #[default]
    Unset,
    /// In a new cluster, until all founders have named their regions.
    Undecided,
    /// The controller's choice, which lapses when a third region can break the tie.
    Automatic(String),
    Region(String),
    /// An operator wants none.
    Declined,
}

impl Catalogue {
    /// For a new cluster whose founders have regions.
    #[must_use]
    pub fn with_automatic_home(self) -> Catalogue {
        Catalogue { home: Home::Undecided, ..self }
    }

    pub fn home_region(&self) -> Option<&str> {
        match &self.home {
            Home::Automatic(region) | Home::Region(region) => Some(region),
            Home::Unset | Home::Undecided | Home::Declined => None,
        }
    }

    pub fn is_at_home(&self, node: NodeId) -> bool {
        self.home_region().is_some_and(|home| self.region_of(node) == Some(home))
    }

    fn all_have_regions(&self) -> bool {
        self.members.keys().all(|node| self.region_of(*node).is_some())
    }

    /// Why a region cannot hold the majorities and leaders, if it cannot.
    fn obstacle_to_home(&self, region: &str) -> Option<String> {
        let is_inside = |node: &NodeId| self.region_of(*node) == Some(region);
        let may_lead = self.eligible_members().filter(is_inside).any(|it| !self.witness_nodes.contains(&it));
        let needed = majority(self.settings.replication_factor as usize) as u32;
        let only_witnesses = || format!("region {} has only witnesses", Escaped(region.as_bytes()));
        self.unknown_region(region)
            .or_else(|| self.shortage_in(region, needed))
            .or_else(|| (!may_lead).then(only_witnesses))
    }

    /// Of exactly two regions, the one with more nodes, or else that of the first node by name.
    fn best_home(&self) -> Option<&str> {
        let regions = Some(self.nodes_by_region()).filter(|regions| regions.len() == 2)?;
        let possible = regions.into_iter().filter(|(region, _)| self.obstacle_to_home(region).is_none());
        let first_name = |nodes: &[NodeId]| nodes.iter().map(|node| &self.members[node].name).min();
        possible.min_by_key(|(_, nodes)| (Reverse(nodes.len()), first_name(nodes))).map(|(region, _)| region)
    }

    /// Says what to do if a cut between the regions could leave neither with all keys.
    pub fn home_warning(&self) -> Option<String> {
        if let Some(home) = self.home_region() {
            let obstacle = self.obstacle_to_home(home)?;
            return Some(format!(
                "the home region cannot hold the majorities, since {obstacle}: add a node there, or change \
                 NODE SETTING home-region"
            ));
        }
        // The choice could be wrong while some nodes have yet to name their region.
        let best = self.best_home().filter(|_| self.home == Home::Unset && self.all_have_regions())?;
        Some(format!(
            "the cluster has two regions and no home, so a cut between them can leave each with only some \
             keys writable: run NODE SETTING home-region {}",
            Escaped(best.as_bytes())
        ))
    }

    /// After a forced recovery: nodes that are rebuilt in a lost home must not take the majorities back.
    pub(super) fn replace_lost_home(&mut self) {
        let regions = self.nodes_by_region();
        if self.home_region().is_some_and(|home| !regions.contains_key(home)) {
            let largest = regions.into_iter().max_by_key(|(_, nodes)| nodes.len());
            self.home = largest.map_or(Home::Unset, |(region, _)| Home::Region(region.into()));
        }
    }
}

pub(super) fn set(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    home: &Home,
) -> Result<(), Refusal> {
    catalogue.home.clone_from(home);
    touched.insert(Record::Home);
    catalogue.home_region().and_then(|region| catalogue.obstacle_to_home(region)).map_or(Ok(()), refuse)
}

/// The controller's decision to choose a home, or to give up its choice.
pub(super) fn next(catalogue: &Catalogue) -> Option<Change> {
    match catalogue.home {
        Home::Undecided if catalogue.members.values().all(|member| member.format != 0) => {
            let best = catalogue.best_home().filter(|_| catalogue.all_have_regions());
            Some(Change::Home(best.map_or(Home::Unset, |region| Home::Automatic(region.into()))))
        }
        Home::Automatic(_) if catalogue.nodes_by_region().len() > 2 && catalogue.all_have_regions() => {
            Some(Change::Home(Home::Unset))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::growth::tests::{after, member};
    use crate::catalogue::{Member, Settings};

    fn registration(id: u64, region: &str) -> Change {
        let (node, Member { client, peer, zone, .. }) = (NodeId(id), member(id));
        let region = Change::Region { node, region: region.into(), is_witness: false };
        Change::Sequence(vec![Change::Introduce { node, client, peer, zone, format: id }, region])
    }

    fn founded(regions: &[&str]) -> Catalogue {
        let settings = Settings { replication_factor: 3, concurrent_moves: 1, ..Settings::default() };
        let members = (1..=regions.len() as u64).map(|id| (NodeId(id), Member { format: 0, ..member(id) }));
        let mut catalogue = Catalogue::genesis(members.collect(), 1, settings).with_automatic_home();
        for (id, region) in (1..).zip(regions) {
            assert_eq!(next(&catalogue), None, "a founder has yet to name its region");
            catalogue = after(&catalogue, &[registration(id, region)]);
        }
        after(&catalogue, &[next(&catalogue).unwrap()])
    }

    #[test]
    fn only_a_cluster_founded_on_two_regions_chooses_a_home_until_it_has_a_third() {
        assert_eq!(founded(&["a", "b", "b"]).home_region(), Some("b"));
        for regions in [["a", "a", "a", "a"], ["a", "a", "b", "c"], ["a", "a", "b", ""]] {
            let relabelled = after(&founded(&regions), &[registration(4, "b")]);
            assert_eq!((relabelled.home_region(), next(&relabelled)), (None, None));
        }
        let even = founded(&["b", "a", "b", "a"]);
        assert_eq!((even.home_region(), next(&even)), (Some("b"), None));
        let three = after(&even, &[registration(4, "c")]);
        assert_eq!(next(&three), Some(Change::Home(Home::Unset)));
        assert_eq!(next(&after(&three, &[Change::Home(Home::Region("b".into()))])), None);
    }
}
