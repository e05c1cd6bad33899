//! The regions of a keyspace, and what follows from them for shards: where copies and hints may be, which
//! nodes should lead, and how many regions acknowledge a write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consort_raft::regions::RegionQuorum;
use consort_types::{CATALOGUE, NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use crate::model::placement::Placement;

/// The options `REGIONS`, `LEADER-REGION` and `ACK-REGIONS`. The default places a keyspace anywhere.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionPolicy {
    /// The number of copies in each region.
    pub copies: BTreeMap<String, u32>,
    pub leader: Option<String>,
    /// The number of regions that must hold a write before it is acknowledged; 0 for no requirement.
    pub acknowledging: u32,
}

impl RegionPolicy {
    pub fn is_set(&self) -> bool {
        !self.copies.is_empty()
    }

    pub fn total_copies(&self) -> u32 {
        self.copies.values().fold(0, |sum, copies| sum.saturating_add(*copies))
    }

    /// The value of `REGIONS`, as written in commands.
    pub fn describe(&self) -> String {
        if !self.is_set() {
            return "any".into();
        }
        Vec::from_iter(self.copies.iter().map(|(name, copies)| format!("{name}={copies}"))).join(",")
    }
}

/// The setting `ack-regions 2`, which covers the catalogue and the `raft` keyspaces without `REGIONS`; or a
/// rise in the regions that one keyspace's writes wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AckRegions {
    /// The epoch at which it was set.
    pub since: u64,
    /// Whether all those groups hold their earlier writes in enough regions.
    pub is_in_force: bool,
}

impl AckRegions {
    pub const NEEDED: u32 = 2;
}

/// What the catalogue asks of the writes of an ordered group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WantedRule {
    /// The number of regions that a write must reach.
    pub needed: u32,
    /// The epoch from which that has been asked without interruption, or 0 if it always has.
    pub since: u64,
    /// Whether the group must refuse writes until it has the rule.
    pub is_required: bool,
    /// Whether the controller waits to hear that the group's earlier writes meet it too.
    pub awaits_report: bool,
}

/// The catalogue's regions, with numbers in place of their names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Regions {
    pub region_of: Arc<BTreeMap<NodeId, u16>>,
    /// If there are several regions: the new members that have yet to name theirs.
    pub unnamed: BTreeSet<NodeId>,
    pub witness_nodes: BTreeSet<NodeId>,
    /// The region that leads the groups without `REGIONS`.
    pub home: Option<u16>,
    pub ack_regions: Option<AckRegions>,
    /// By keyspace number, the last rise in the regions that an ordered keyspace's writes wait for.
    pub raised: BTreeMap<u16, AckRegions>,
    /// By keyspace number, for the keyspaces with `REGIONS`.
    pub keyspaces: BTreeMap<u16, KeyspaceRegions>,
    /// By keyspace number, why a keyspace without a node in its regions refuses requests.
    pub refusals: BTreeMap<u16, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceRegions {
    pub allowed: BTreeSet<u16>,
    pub leader: Option<u16>,
    pub acknowledging: u32,
}

/// Reasons why a node should not lead a group, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unsuitable {
    OutsideLeaderRegion,
    Witness,
    /// The catalogue's leader copies the keys of a move, which must not leave their regions.
    OutsideMove,
}

impl Regions {
    /// Whether a node may hold data of the keyspace with this number.
    pub fn allows(&self, keyspace: u16, node: NodeId) -> bool {
        self.keyspaces.get(&keyspace).is_none_or(|regions| {
            self.region_of.get(&node).is_some_and(|region| regions.allowed.contains(region))
        })
    }

    /// Whether a node may carry the connection between two others: it may hold whatever both of them may.
    pub fn may_relay(&self, relay: NodeId, ends: [NodeId; 2]) -> bool {
        let is_shared = |keyspace: &&u16| ends.iter().all(|end| self.allows(**keyspace, *end));
        !ends.contains(&relay)
            && self.keyspaces.keys().filter(is_shared).all(|keyspace| self.allows(*keyspace, relay))
    }

    pub fn quorum(&self, keyspace: u16) -> RegionQuorum {
        match self.keyspaces.get(&keyspace).map_or(0, |regions| regions.acknowledging) {
            0 => RegionQuorum::default(),
            needed => RegionQuorum { needed, region_of: self.region_of.clone() },
        }
    }

    /// A keyspace's own option binds new writes at once, and the cluster's setting once it is in force.
    #[inline]
    pub fn wanted_rule(&self, group: PartitionId) -> Option<WantedRule> {
        let always = AckRegions { since: 0, is_in_force: true };
        let (needed, setting) = match self.keyspaces.get(&group.keyspace()).map(|it| it.acknowledging) {
            Some(0) => return None,
            Some(needed) => (needed, always),
            None => (AckRegions::NEEDED, self.ack_regions?),
        };
        let raised = self.raised.get(&group.keyspace()).unwrap_or(&always);
        Some(WantedRule {
            needed,
            since: setting.since.max(raised.since),
            is_required: setting.is_in_force,
            awaits_report: !setting.is_in_force || !raised.is_in_force,
        })
    }
}

impl Placement {
    /// Whether the keys of the current move may pass through a node.
    pub fn may_run_move(&self, node: NodeId) -> bool {
        self.moving.as_ref().is_none_or(|moving| {
            self.regions.allows(moving.source, node) || self.regions.allows(moving.target, node)
        })
    }

    /// The members that should hand the leadership of a group on, if a more suitable voter is up.
    pub fn unsuitable_leaders(&self, group: PartitionId) -> BTreeMap<NodeId, Unsuitable> {
        let Regions { region_of, witness_nodes, keyspaces, home, .. } = &self.regions;
        let mut unsuitable = BTreeMap::new();
        if let Some(leader) = keyspaces.get(&group.keyspace()).map_or(*home, |regions| regions.leader) {
            // An operator's choice of primary overrides the region.
            let pinned = self.groups.get(&group).and_then(|group| group.configuration.pinned);
            let is_outside = |node: &&NodeId| region_of.get(node) != Some(&leader) && Some(**node) != pinned;
            let outside = self.members.iter().filter(is_outside);
            unsuitable.extend(outside.map(|node| (*node, Unsuitable::OutsideLeaderRegion)));
        }
        unsuitable.extend(witness_nodes.iter().map(|node| (*node, Unsuitable::Witness)));
        if group == CATALOGUE {
            let outside = self.catalogue.iter().filter(|node| !self.may_run_move(**node));
            unsuitable.extend(outside.map(|node| (*node, Unsuitable::OutsideMove)));
        }
        unsuitable
    }
}
