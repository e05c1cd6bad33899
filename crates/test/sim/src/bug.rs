//! The planted bugs of the parts of a node that the simulator models, and the names by which scenarios select
//! a bug.

use consort_types::BugId;
use serde::de::Error;
use serde::{Deserialize, Deserializer};

consort_types::planted_bugs! {
    pub enum Bug {
        /// A resumed export skips the changes that were reported but not emitted.
        ExportResumesTooLate,
        /// An upgrade is finalized although a member did not report its version.
        FinalizeIgnoresAbsent,
        /// A node restarts from an older catalogue than the one by which it has deleted groups.
        CheckpointIgnored,
        /// The repair of a damaged segment logs the terms again, but not the votes.
        RepairForgetsVote,
        /// A node that finds damage at startup is rebuilt whether or not its groups have other copies.
        DamagedCopiesAllDiscarded,
        /// A node outside a keyspace's regions relays between two of its replicas.
        RelayLeavesRegions,
    }
}

/// The bugs that a scenario's `planted` can name.
pub fn all() -> impl Iterator<Item = BugId> {
    consort_raft::Bug::ids()
        .chain(consort_cluster::bug::Bug::ids())
        .chain(consort_link::Bug::ids())
        .chain(Bug::ids())
}

pub fn named(name: &str) -> Option<BugId> {
    all().find(|bug| bug.0 == name)
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<BugId>, D::Error> {
    let name = String::deserialize(deserializer)?;
    named(&name).map(Some).ok_or_else(|| D::Error::custom(format!("no planted bug is named {name}")))
}
