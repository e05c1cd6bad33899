//! Predicts the room that a repair would lack, cheaply enough for monitors to poll.
//!
//! Planning a repair is slow but depends only on the catalogue. Comparing the plan with the sizes is repeated
//! at most once for each of this node's reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consort_cluster::catalogue::{NodeSizes, Plan, Shortage};
use consort_types::NodeId;

use super::ClusterState;

/// Enough for every node, zone and region of a large cluster.
const MAX_PREDICTIONS: usize = 256;

#[derive(Debug, Default)]
struct Prediction {
    plan: Plan,
    own_sizes: Option<Arc<NodeSizes>>,
    shortages: Vec<Shortage>,
}

#[derive(Debug, Default)]
pub(super) struct Repairs {
    epoch: u64,
    by_lost: BTreeMap<BTreeSet<NodeId>, Prediction>,
}

impl Repairs {
    pub fn shortages(&mut self, state: &ClusterState, lost: &BTreeSet<NodeId>) -> Vec<Shortage> {
        let (Some(catalogue), Some(own_sizes)) = (&state.catalogue, state.sizes.get(&state.myself)) else {
            return Vec::new();
        };
        if self.epoch != catalogue.epoch || self.by_lost.len() > MAX_PREDICTIONS {
            *self = Repairs { epoch: catalogue.epoch, ..Repairs::default() };
        }
        let prediction = self.by_lost.entry(lost.clone()).or_default();
        if prediction.own_sizes.replace(own_sizes.clone()).is_none_or(|used| !Arc::ptr_eq(&used, own_sizes)) {
            prediction.shortages = catalogue.shortages_without(&state.sizes, lost, &prediction.plan);
        }
        prediction.shortages.clone()
    }
}
