//! Planted bugs, selected one at a time by the environment variable `CONSORT_PLANTED`. They include the
//! core's ([`consort_raft::Bug`], [`Bug`], [`causal::Bug`]) and those that need a whole node. A normal
//! build ignores the variable.

use std::sync::OnceLock;

use consort_causal as causal;
use consort_cluster::bug::Bug;
use consort_types::BugId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// A starting node serves keys before it has loaded the catalogue.
    KeysBeforeCatalogue,
    /// Peer messages are accepted regardless of their checksum.
    ChecksumIgnored,
    /// `KEYSPACE CREATE`, `ALTER` and `DROP` reply before the other nodes have applied the change.
    RepliesBeforeApplied,
    /// Dropping a keyspace that shares its groups with others leaves its keys behind.
    DroppedKeysStay,
    /// See [`consort_cluster::health::Bug`].
    StatusHidesFaults,
    AlarmNeverEnds,
}

const MUTANTS: [Mutant; 6] = [
    Mutant::KeysBeforeCatalogue,
    Mutant::ChecksumIgnored,
    Mutant::RepliesBeforeApplied,
    Mutant::DroppedKeysStay,
    Mutant::StatusHidesFaults,
    Mutant::AlarmNeverEnds,
];

fn name() -> &'static str {
    static NAME: OnceLock<String> = OnceLock::new();
    if !cfg!(feature = "planted-bugs") {
        return "";
    }
    NAME.get_or_init(|| std::env::var("CONSORT_PLANTED").unwrap_or_default())
}

pub fn bug() -> Option<BugId> {
    consort_raft::Bug::ids().chain(Bug::ids()).find(|bug| bug.0 == name())
}

pub fn merged_bug() -> Option<causal::Bug> {
    causal::Bug::ALL.into_iter().find(|bug| format!("{bug:?}") == name())
}

pub fn has(mutant: Mutant) -> bool {
    cfg!(feature = "planted-bugs") && format!("{mutant:?}") == name()
}

pub fn is_known() -> bool {
    name().is_empty() || bug().is_some() || merged_bug().is_some() || MUTANTS.into_iter().any(has)
}
