//! Follows the [markers](super::recovery) through moves and splits before a quorum is lost.
//!
//! - A node that has a replica of every group never loses a marker that it once held.
//! - If a recovery loses a marker that a move had carried, its plan has said so.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_cluster::Placement;
use consort_cluster::recovery::Plan;
use consort_data::KeyLocator;
use consort_types::NodeId;

use super::World;
use super::recovery::settled_markers;
use crate::oracle::Violation;
use crate::scenario::Fault;

/// How a plan admits that a group may lack more than its latest writes.
const ADMISSIONS: [&str; 3] = ["everything", "keys of ", "any write"];

#[derive(Debug, Default)]
pub(super) struct EarlierMarkers {
    /// Those that the designated survivor has held.
    held: BTreeMap<Bytes, NodeId>,
    /// The keyspace number that first owned each, and the holder's count of keyspace numbers then.
    first_owners: BTreeMap<Bytes, (u16, u16)>,
    /// The plan that the operator has accepted, and the placement that it refers to.
    pub plan: Option<(Plan, Placement)>,
}

impl EarlierMarkers {
    pub fn check(&self, exists: impl Fn(&Bytes) -> bool) -> Result<(), Violation> {
        if let Some((key, holder)) = self.held.iter().find(|(key, _)| !exists(key)) {
            return Err(Violation::new(
                "former copy",
                format!("node {} once held {key:?}, which is lost", holder.0),
            ));
        }
        let Some((plan, placement)) = &self.plan else { return Ok(()) };
        for (key, (owner, count)) in self.first_owners.iter().filter(|(key, _)| !exists(key)) {
            let group = placement.group_at(placement.location_of(key));
            let loss = plan.groups.iter().find(|lost| lost.partition == group).map_or("", |lost| &lost.loss);
            let has_moved = *owner != group.keyspace() && *count < placement.switched_at;
            if has_moved && !ADMISSIONS.iter().any(|words| loss.contains(words)) {
                let text =
                    format!("{key:?} had moved to {:x} and is lost, but the plan says '{loss}'", group.0);
                return Err(Violation::new("recovery plan", text));
            }
        }
        Ok(())
    }
}

impl World {
    pub(super) fn follow_markers(&mut self) {
        let scenario = &self.scenario;
        let loss = scenario.faults.iter().find(|planned| planned.fault == Fault::LoseQuorum);
        let survivor =
            loss.and_then(|planned| planned.node).filter(|_| scenario.nodes == scenario.replication_factor);
        let markers = self.live_markers();
        for (number, node) in (1..).zip(&self.nodes).filter(|_| survivor.is_some() || scenario.keyspace_moves)
        {
            let Some(process) = &node.process else { continue };
            let placement = &process.placement;
            let is_current = process.shard.catalogue().is_some_and(|known| known.epoch == placement.epoch);
            for (group, key) in settled_markers(process, &markers) {
                if is_current && placement.keyspace_of(key) == group.keyspace() {
                    let earlier = &mut self.procedures.disaster.earlier;
                    earlier
                        .first_owners
                        .entry(key.clone())
                        .or_insert((group.keyspace(), placement.keyspaces_numbered));
                    earlier.held.extend((survivor == Some(number)).then(|| (key.clone(), node.id)));
                }
            }
        }
    }
}
