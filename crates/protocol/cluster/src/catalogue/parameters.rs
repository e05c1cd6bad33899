//! The values of `CONFIG SET`, and what each node's configuration said last. Only the server interprets them.

use std::collections::{BTreeMap, BTreeSet};

use consort_types::NodeId;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parameters {
    pub values: BTreeMap<String, ParameterValue>,
    /// A former member stays until another node's entry changes.
    pub files: BTreeMap<NodeId, Configured>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParameterValue {
    pub text: String,
    /// How often it has been set. Setting the same text again must reach a node that has a local value.
    pub changes: u64,
}

/// One node's configuration, from which it can tell what the operator has changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configured {
    /// Only those that are not the default.
    pub values: BTreeMap<String, String>,
    /// Whether its `maxmemory` applies instead of the cluster's.
    pub has_own_limit: bool,
    /// The names and values that other nodes' files have set since this node last reached a majority.
    pub set_by_others: BTreeSet<(String, String)>,
}

impl Parameters {
    pub fn get(&self, name: &str) -> Option<&String> {
        self.values.get(name).map(|value| &value.text)
    }

    pub fn set(&mut self, name: &str, text: &str) {
        let value = self.values.entry(name.into()).or_default();
        *value = ParameterValue { text: text.into(), changes: value.changes + 1 };
    }
}
