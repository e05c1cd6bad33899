//! Checks that the replicas of each group have the same state once writes have stopped.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::finding::Finding;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaState {
    pub group: String,
    pub replica: String,
    pub digest: String,
}

pub fn convergent(replicas: &[ReplicaState]) -> Finding {
    let mut groups: BTreeMap<&str, Vec<&ReplicaState>> = BTreeMap::new();
    for state in replicas {
        groups.entry(&state.group).or_default().push(state);
    }
    let different =
        |members: &&Vec<&ReplicaState>| members.iter().any(|state| state.digest != members[0].digest);
    let Some(members) = groups.values().find(different) else { return Finding::Valid };
    let lines: Vec<String> = members
        .iter()
        .map(|state| format!("  {} holds {}", state.replica.escape_debug(), state.digest.escape_debug()))
        .collect();
    let text = format!("the replicas of {} differ:\n{}", members[0].group.escape_debug(), lines.join("\n"));
    Finding::invalid("replicas differ", Vec::new(), text)
}
