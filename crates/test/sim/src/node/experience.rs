//! The outcomes of the commands that one process has served.

use std::collections::BTreeMap;

use consort_cluster::Request;
use consort_cluster::health::{Activity, Outcomes};
use consort_cluster::model::request::Call;
use consort_types::CATALOGUE;

use crate::clock::TrueTime;

/// Keyspaces are given by number.
#[derive(Debug, Default)]
pub struct Experience {
    pub pending: BTreeMap<u64, (u16, Activity)>,
    /// The first and the latest failure since the last success.
    pub failing: BTreeMap<(u16, Activity), (TrueTime, TrueTime)>,
    /// What the node itself has concluded.
    pub outcomes: Outcomes,
}

impl Experience {
    pub fn on_request(&mut self, request: &Request) {
        let activity = match &request.call {
            _ if request.partition == CATALOGUE => return,
            Call::Command { command, .. } if command.is_read() => Activity::Reads,
            Call::Command { .. } | Call::Transaction { .. } => Activity::Writes,
            _ => return,
        };
        self.pending.insert(request.id.0, (request.partition.keyspace(), activity));
    }
}
