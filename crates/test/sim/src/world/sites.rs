//! Reports the distances between sites to the nodes, and checks that distance alone causes no elections.

use std::sync::Arc;
use std::time::Duration;

use consort_cluster::contract::Input;
use consort_raft::distance::Distances;
use consort_types::PartitionId;

use super::{Stage, World};
use crate::clock::{SECOND, TrueTime};
use crate::network::Profile;
use crate::oracle::Violation;

/// By this time leaderships have moved to where they stay.
const SETTLED_AT: TrueTime = 12 * SECOND;

impl World {
    /// Stands in for the server's pings. As there, a restarted node knows no distances at first.
    pub(super) fn report_distances(&mut self) {
        let Some(sites) = &self.scenario.sites else { return };
        let distance = |link| Duration::from_nanos(if sites.are_apart(link) { sites.round_trip } else { 0 });
        let nodes = 0..self.nodes.len();
        let row = |from: usize| {
            let others = nodes.clone().filter(|to| *to != from);
            (self.nodes[from].id, others.map(|to| (self.nodes[to].id, distance((from, to)))).collect())
        };
        let distances = Arc::new(Distances(nodes.clone().map(row).collect()));
        for node in nodes {
            self.enqueue(node, self.nodes[node].generation, Input::Distances(distances.clone()));
        }
    }

    pub(super) fn check_distant_leaders(&mut self) -> Result<(), Violation> {
        let scenario = &self.scenario;
        let is_calm = scenario.faults.is_empty() && scenario.network == Profile::reliable();
        if scenario.sites.is_none() || !is_calm || self.at < SETTLED_AT || self.stages.current != Stage::Break
        {
            return Ok(());
        }
        let terms = (0..scenario.partitions)
            .map(|number| self.oracles.leaders.latest_term(PartitionId(number)))
            .sum();
        match *self.oracles.settled_terms.get_or_insert(terms) == terms {
            true => Ok(()),
            false => {
                Err(Violation::new("distance", "a leader was elected although nothing failed".to_owned()))
            }
        }
    }
}
