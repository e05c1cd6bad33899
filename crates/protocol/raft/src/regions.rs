//! Counts the regions that hold a write, for groups whose acknowledgements need several.
//!
//! An elected group has its [`RegionRule`] in its membership, so every later leader and every child of a
//! split obeys it. The rule only delays commits and changes no majority, so a leader may change it at any
//! time. Learners count too, so that a group can replace its only voter in a region.
//! `docs/design/two-sites.md` has the argument.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consort_types::{NodeId, Time, planted};

use crate::{Bug, Membership, ProposeRefused, Raft};

/// Writes are refused once a needed region has been silent for this many times as long as a leader may be.
const SILENCES_BEFORE_REFUSAL: u32 = 3;

/// An entry commits only once members in enough regions hold it durably.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionRule {
    pub quorum: RegionQuorum,
    /// The catalogue epoch that asked for it. A leader with an older catalogue leaves it alone.
    pub epoch: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionQuorum {
    /// The number of regions required; 0 for no requirement.
    pub needed: u32,
    /// The region number of each node. A node without a region counts for nothing.
    pub region_of: Arc<BTreeMap<NodeId, u16>>,
}

impl RegionQuorum {
    /// The number of distinct regions of these nodes.
    pub fn count(&self, nodes: impl Iterator<Item = NodeId>) -> u32 {
        nodes.filter_map(|node| self.region_of.get(&node)).collect::<BTreeSet<_>>().len() as u32
    }

    /// The number of regions that these nodes span, if that is too few.
    pub fn shortfall(&self, nodes: impl Iterator<Item = NodeId>) -> Option<u32> {
        (self.needed > 0).then(|| self.count(nodes)).filter(|regions| *regions < self.needed)
    }

    /// The highest log index that enough regions hold, given the index of each node.
    pub fn held(&self, indexes: impl Iterator<Item = (NodeId, u64)>) -> u64 {
        let Some(rank) = self.needed.checked_sub(1) else { return u64::MAX };
        let mut by_region: BTreeMap<u16, u64> = BTreeMap::new();
        for (node, index) in indexes {
            if let Some(region) = self.region_of.get(&node) {
                let highest = by_region.entry(*region).or_default();
                *highest = index.max(*highest);
            }
        }
        let mut held: Vec<u64> = by_region.into_values().collect();
        held.sort_unstable_by(|a, b| b.cmp(a));
        held.get(rank as usize).copied().unwrap_or(0)
    }

    /// The same requirement, with the regions of only these nodes.
    pub fn among<'a>(&self, nodes: impl Iterator<Item = &'a NodeId>) -> RegionQuorum {
        let region_of = nodes.filter_map(|node| Some((*node, *self.region_of.get(node)?))).collect();
        RegionQuorum { needed: self.needed, region_of: Arc::new(region_of) }
    }

    /// The requirement of a planted bug, for which every node is a region of its own.
    pub fn counting_nodes(&self) -> RegionQuorum {
        let region_of = Arc::new(self.region_of.keys().copied().zip(0..).collect());
        RegionQuorum { needed: self.needed, region_of }
    }
}

impl Raft {
    /// On the leader: logs another rule, which takes effect at once. Unlike other changes of membership it
    /// waits for no commit, since the present rule may be what prevents those.
    pub fn set_region_rule(&mut self, regions: Option<RegionRule>, now: Time) {
        if self.is_leader() && !self.is_appointed() && self.membership().regions != regions {
            self.append_membership(Membership { regions, ..self.membership().clone() }, now);
            self.review_regions(None, now);
        }
    }

    /// On the leader: adds these nodes as learners if too few regions answer. Like a change of the rule, that
    /// waits for no commit, since the group may commit again only with their help.
    pub fn add_learners_for_rule(&mut self, nodes: &[NodeId], now: Time) {
        let present = self.membership();
        let new = Vec::from_iter(nodes.iter().copied().filter(|node| !present.contains(*node)));
        if !new.is_empty() && present.regions.is_some() && self.has_regions().is_err() {
            let mut next = present.clone();
            next.learners.extend(new);
            next.learners.sort_unstable();
            consort_types::reached!("raft.learner_added_for_rule");
            self.append_membership(next, now);
        }
    }

    /// On the leader: refuses writes while the members that answer cannot satisfy the rule, or while the
    /// caller names the regions that the members have and those that they need.
    pub fn review_regions(&mut self, lacking: Option<(u32, u32)>, now: Time) {
        let Some(leading) = &self.leading else { return };
        let limit = self.silence_timeout() * SILENCES_BEFORE_REFUSAL;
        let answers = |node: &NodeId| {
            let progress = leading.progress.get(node);
            progress.is_none_or(|it| !it.paused && (self.is_quiesced() || now < it.last_reply_at + limit))
        };
        let unreachable = self.membership().regions.as_ref().and_then(|RegionRule { quorum, .. }| {
            Some((quorum.shortfall(self.counted_by_rule().filter(answers))?, quorum.needed))
        });
        if let Some(leading) = &mut self.leading {
            leading.region_shortfall = lacking.or(unreachable);
        }
    }

    /// The result of the last [`Raft::review_regions`].
    #[inline]
    pub fn has_regions(&self) -> Result<(), ProposeRefused> {
        match self.leading.as_ref().and_then(|leading| leading.region_shortfall) {
            Some((have, need)) => Err(ProposeRefused::RegionsUnreachable { have, need }),
            None => Ok(()),
        }
    }

    /// The highest index that the rule allows to commit, given the durable index of each member.
    #[inline]
    pub(super) fn held_by_rule(&self, durable: impl Fn(NodeId) -> u64) -> u64 {
        match &self.membership().regions {
            Some(_) if planted!(self.options, Bug::CommitInOneRegion) => u64::MAX,
            Some(rule) => rule.quorum.held(self.counted_by_rule().map(|node| (node, durable(node)))),
            None => u64::MAX,
        }
    }

    /// A learner counts once it has the entry that added it. Before that it could drop its copy unasked.
    fn counted_by_rule(&self) -> impl Iterator<Item = NodeId> {
        let Membership { voters, outgoing, learners, .. } = self.membership();
        let has_joined = |node: &&NodeId| {
            let progress = self.leading.as_ref().and_then(|leading| leading.progress.get(node));
            progress.is_some_and(|it| it.admitted == 0) && !planted!(self.options, Bug::RuleIgnoresLearners)
        };
        voters.iter().chain(outgoing).chain(learners.iter().filter(has_joined)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_in_one_region_count_once() {
        let region_of = Arc::new([(1, 0), (2, 0), (3, 1), (4, 1)].map(|(n, r)| (NodeId(n), r)).into());
        let quorum = |needed| RegionQuorum { needed, region_of: Arc::clone(&region_of) };
        // Node 5 has no region.
        let indexes = || [(1, 9), (2, 8), (3, 2), (4, 5), (5, 9)].map(|(n, i)| (NodeId(n), i)).into_iter();
        assert_eq!([0, 1, 2, 3].map(|needed| quorum(needed).held(indexes())), [u64::MAX, 9, 5, 0]);
        let shortfall = |needed, nodes: [u64; 3]| quorum(needed).shortfall(nodes.map(NodeId).into_iter());
        assert_eq!(shortfall(2, [1, 2, 5]), Some(1));
        assert_eq!([shortfall(2, [1, 2, 3]), shortfall(0, [5, 5, 5])], [None, None]);
    }

    #[test]
    fn rule_extends_the_stored_membership() {
        let plain = Membership {
            voters: vec![NodeId(1), NodeId(2)],
            learners: vec![NodeId(3)],
            ..Membership::default()
        };
        assert_eq!(plain.encode()[..], [1, 2, 1, 2, 0, 1, 3]);
        let quorum = RegionQuorum { needed: 2, region_of: Arc::new([(NodeId(1), 0), (NodeId(2), 1)].into()) };
        let ruled = Membership { regions: Some(RegionRule { quorum, epoch: 9 }), ..plain };
        assert_eq!(ruled.encode()[..], [1, 2, 1, 2, 0, 8, 3, 0, 9, 2, 1, 0, 2, 1]);
        assert_eq!(Membership::decode(&ruled.encode()), Some(ruled));
        assert_eq!(Membership::decode(&[1, 2, 1, 2, 0, 4, 0, 9, 2, 1]), None, "a node without its region");
    }
}
