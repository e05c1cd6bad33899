//! Merges a node's configuration with the cluster's parameters.
//!
//! The catalogue records what each node's configuration said last. A value that differs from that record was
//! changed by the operator, and is applied to the cluster once. An unchanged value never undoes `CONFIG SET`.

use std::collections::BTreeMap;

use consort_cluster::catalogue::{Catalogue, Configured, Parameters};
use consort_types::NodeId;

use crate::Context;
use crate::users::passwords;

type Values = BTreeMap<String, String>;

/// The catalogue's parameters once this node has recorded its configuration. The node follows these, so a
/// changed file takes effect on it even without a majority.
pub fn wanted(context: &Context, catalogue: &Catalogue) -> Parameters {
    let (mut file, accepted) = (Values::new(), context.config.password.accepted());
    if !accepted.is_empty() {
        file.insert(passwords::PARAMETER.into(), passwords::to_rules(&accepted));
    }
    merge(catalogue, context.cluster.state().myself, file)
}

fn merge(catalogue: &Catalogue, me: NodeId, file: Values) -> Parameters {
    let (before, mut after) = (&catalogue.parameters, catalogue.parameters.clone());
    let earlier = before.files.get(&me);
    if earlier.is_some_and(|earlier| earlier.values == file) {
        return after;
    }
    // Until a command sets the cluster's password, each node has its own.
    let name = passwords::PARAMETER;
    if let (Some(new), Some(shared)) = (file.get(name), before.get(name)) {
        let is_known = before.files.values().any(|other| other.values.get(name) == Some(new));
        let is_changed = earlier.is_some_and(|earlier| earlier.values.get(name) != Some(new));
        // A new node may protect an open cluster, but not with the password that was removed.
        if is_changed || (shared == passwords::NO_PASSWORD && !is_known) {
            after.set(name, new);
        }
    }
    after.files.retain(|node, _| catalogue.members.contains_key(node));
    after.files.insert(me, Configured { values: file, has_own_limit: false });
    after
}
