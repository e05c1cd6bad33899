//! Merges a node's configuration with the cluster's parameters, and applies the result to its settings.
//!
//! The catalogue records what each node's configuration said last. A value that differs from that record was
//! changed by the operator, and is applied to the cluster once. An unchanged value never undoes `CONFIG SET`.
//! Nor does a node that returns repeat a change that others made in its absence: it might undo a later one.
//! While the cluster has no value, each node uses its own, and one on which all agree becomes the cluster's.
//!
//! The fields that only a restart changes are merged too, but reach a node only at its start, and only if it
//! does not set them itself ([`inherited`]).

use std::collections::{BTreeMap, BTreeSet};

use consort_cluster::catalogue::{Catalogue, Configured, ParameterValue, Parameters};
use consort_config::parameter::{self, MAXMEMORY, Parameter, Values};
use consort_config::{Config, MaxMemory};
use consort_process::sync::Mutex;
use consort_types::NodeId;

use crate::Context;
use crate::users::passwords;

#[derive(Debug)]
pub struct NodeParameters {
    defaults: Values,
    /// From the configuration, with the fields that it has inherited.
    pub initial: Values,
    /// The cluster's values that the settings have received. Only a change replaces a local value.
    applied: Mutex<BTreeMap<String, ParameterValue>>,
}

impl NodeParameters {
    pub fn new(config: &Config) -> NodeParameters {
        let (defaults, initial) = (parameter::default_values(), config.observable_values());
        NodeParameters { defaults, initial, applied: Mutex::default() }
    }
}

/// The catalogue's parameters once this node has recorded its configuration. The node follows these, so a
/// changed file takes effect on it even without a majority.
pub fn wanted(context: &Context, catalogue: &Catalogue) -> Parameters {
    let (NodeParameters { defaults, initial, .. }, accepted) =
        (&*context.parameters, context.config.password.accepted());
    let changed = initial.iter().filter(|(name, text)| {
        defaults.get(*name) != Some(*text) && !context.config.inherited.contains(name.as_str())
    });
    let mut file = Values::from_iter(changed.map(|(name, text)| (name.clone(), text.clone())));
    if !accepted.is_empty() {
        file.insert(passwords::PARAMETER.into(), passwords::to_rules(&accepted));
    }
    merge(catalogue, context.cluster.state().myself, file, defaults)
}

fn merge(catalogue: &Catalogue, me: NodeId, file: Values, defaults: &Values) -> Parameters {
    let (before, mut after) = (&catalogue.parameters, catalogue.parameters.clone());
    let earlier = before.files.get(&me);
    if let Some(own) = after.files.get_mut(&me).filter(|own| own.values == file) {
        own.set_by_others.clear();
        return after;
    }
    let mut set = |name: &str, text: &String| {
        let change = (name.to_owned(), text.clone());
        if !earlier.is_some_and(|earlier| earlier.set_by_others.contains(&change)) {
            after.set(name, text);
            after.files.values_mut().for_each(|other| other.set_by_others.extend([change.clone()]));
        }
    };
    let value_at = |node: &NodeId, name: &str| before.files.get(node)?.values.get(name);
    let others = || catalogue.members.keys().filter(|node| **node != me);
    for (name, default) in defaults {
        let (name, is_restart_field) = (name.as_str(), parameter::is_restart_field(name));
        let (old, new, shared) = (value_at(&me, name), file.get(name), before.get(name));
        let is_unanimous = || others().all(|node| value_at(node, name) == new);
        let is_applied = match new {
            _ if old == new => false,
            // Nodes that restart before the last file has lost a restart field must not inherit it.
            None => old == shared && (is_restart_field || others().all(|node| value_at(node, name) != old)),
            Some(_) if earlier.is_none() => shared.is_none() && is_unanimous(),
            // One machine's limit may be wrong for the others, and its field would reach them much later.
            Some(_) if name == MAXMEMORY || is_restart_field => {
                (old.is_some() && old == shared) || is_unanimous()
            }
            Some(_) => true,
        };
        if is_applied {
            set(name, new.unwrap_or(default));
        }
    }
    // Until a command sets the cluster's password, each node has its own.
    let name = passwords::PARAMETER;
    if let (Some(new), Some(shared)) = (file.get(name), before.get(name)) {
        let is_known = before.files.values().any(|other| other.values.get(name) == Some(new));
        let is_changed = earlier.is_some_and(|earlier| earlier.values.get(name) != Some(new));
        // A new node may protect an open cluster, but not with the password that was removed.
        if is_changed || (shared == passwords::NO_PASSWORD && !is_known) {
            set(name, new);
        }
    }
    // A copy of a file whose limit `CONFIG SET` has replaced must not bring that limit back.
    let is_same = |other: &Configured| other.values.get(MAXMEMORY) == file.get(MAXMEMORY);
    let is_replaced = |other: &Configured| is_same(other) && !other.has_own_limit;
    let has_own_limit = file.contains_key(MAXMEMORY)
        && earlier.map_or_else(|| !before.files.values().any(is_replaced), |earlier| !is_replaced(earlier));
    after.files.retain(|node, _| catalogue.members.contains_key(node));
    after.files.insert(me, Configured { values: file, has_own_limit, set_by_others: BTreeSet::new() });
    after
}

/// The cluster's values of the restart fields, for the next start of `node`. Those in its own file are left
/// out, so that removing one from there brings back the default.
pub fn inherited(parameters: &Parameters, node: NodeId) -> Values {
    let own = |name: &str| parameters.files.get(&node)?.values.get(name);
    let values = parameters.values.iter().map(|(name, value)| (name.clone(), value.text.clone()));
    values.filter(|(name, text)| parameter::is_restart_field(name) && own(name) != Some(text)).collect()
}

/// Applies the values of `parameters` that have changed since the last call.
pub(crate) fn follow(context: &Context, catalogue: &Catalogue, mut parameters: Parameters) {
    let own = parameters.files.get(&context.cluster.state().myself);
    let limit = parameters.get(MAXMEMORY).and_then(|text| MaxMemory::parse(text)).map_or(0, MaxMemory::bytes);
    // Such a limit was meant for larger machines.
    let is_too_high =
        catalogue.members.len() > 1 && (1..limit).contains(&context.memory.available_bytes.get());
    if is_too_high || own.is_some_and(|own| own.has_own_limit) {
        parameters.values.remove(MAXMEMORY);
    }
    let mut applied = context.parameters.applied.lock();
    if *applied == parameters.values {
        return;
    }
    for parameter in Parameter::all() {
        let (name, value) = (parameter.name(), parameters.values.get(parameter.name()));
        if value != applied.get(name) {
            let text = value.map_or(&context.parameters.initial[name], |value| &value.text);
            parameter.apply(text, &context.settings);
        }
    }
    *applied = parameters.values;
    context.check_client_memory();
}

/// Names each setting in which this node differs from the cluster, or else from another member.
pub fn differences(context: &Context, catalogue: &Catalogue) -> Vec<String> {
    let (NodeParameters { defaults, initial, .. }, me) =
        (&*context.parameters, context.cluster.state().myself);
    let (parameters, mut warnings) = (&catalogue.parameters, Vec::new());
    let others = || catalogue.members.iter().filter(|(node, _)| **node != me);
    for (name, initial) in initial.iter().filter(|_| catalogue.members.len() > 1) {
        let parameter = Parameter::find(name);
        let own = parameter.map_or_else(|| initial.clone(), |parameter| parameter.stored(&context.settings));
        let other = match parameters.get(name) {
            Some(shared) => (*shared != own).then(|| (shared, "in the cluster".to_owned())),
            None => others().find_map(|(node, member)| {
                let theirs = parameters.files.get(node)?.values.get(name).unwrap_or(&defaults[name]);
                (*theirs != own).then(|| (theirs, format!("on node {}", member.name)))
            }),
        };
        if let Some((theirs, place)) = other {
            let [own, theirs] = [&own, theirs].map(|text| parameter.map_or(text.clone(), |it| it.show(text)));
            let is_unset = *initial == defaults[name] || context.config.inherited.contains(name.as_str());
            let remedy = if parameter.is_some() {
                "CONFIG SET changes it on all nodes"
            } else if is_unset && parameters.get(name).is_some() {
                "restart this node"
            } else {
                "configure all alike"
            };
            warnings.push(format!("{name} is {own} here, but {theirs} {place}; {remedy}"));
        }
    }
    let passwords = context.users.passwords();
    if passwords.own.is_some() && passwords.shared.is_none() && !context.users.has_default_record() {
        let is_refused = |hash: &[u8; 32]| ![passwords.own, passwords.second].contains(&Some(*hash));
        let other = others().find(|(node, _)| catalogue.passwords.get(*node).is_some_and(is_refused));
        warnings.extend(
            other.map(|(_, member)| format!("the password differs from that of node {}", member.name)),
        );
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It has three members. Higher ids stand for new nodes.
    struct Cluster(Catalogue);

    impl Cluster {
        fn new(files: &[&str]) -> Cluster {
            let mut cluster = Cluster((*crate::cluster_view::testing::catalogue(1)).clone());
            (1..).zip(files).for_each(|(node, file)| cluster.start(node, file));
            cluster
        }

        fn start(&mut self, node: u64, file: &str) {
            let pairs = file.split(' ').filter_map(|pair| pair.split_once('='));
            let file = pairs.map(|(name, text)| (name.into(), text.into())).collect();
            self.0.parameters = merge(&self.0, NodeId(node), file, &parameter::default_values());
        }

        fn get(&self, name: &str) -> Option<&str> {
            self.0.parameters.get(name).map(String::as_str)
        }

        fn has_own_limit(&self, node: u64) -> bool {
            self.0.parameters.files[&NodeId(node)].has_own_limit
        }
    }

    #[test]
    fn first_values_become_the_clusters_only_if_all_members_agree() {
        let cluster = Cluster::new(&["timeout=5 maxmemory=1", "timeout=5", "timeout=5 maxmemory=1"]);
        assert_eq!([cluster.get("timeout"), cluster.get(MAXMEMORY)], [Some("5"), None]);
    }

    #[test]
    fn a_changed_value_is_applied_once_and_undone_when_it_has_left_all_files() {
        let mut cluster = Cluster::new(&["timeout=5"; 3]);
        cluster.0.parameters.set("timeout", "6");
        for (node, file, expected) in [
            (1, "timeout=5 hz=1", "6"),
            (4, "timeout=9", "6"),
            (3, "", "6"),
            (1, "timeout=7", "7"),
            (2, "timeout=5", "7"),
            (2, "timeout=7", "7"),
            (1, "", "7"),
            (2, "", "0"),
        ] {
            cluster.start(node, file);
            assert_eq!(cluster.get("timeout"), Some(expected), "{node}: {file}");
        }
    }

    #[test]
    fn a_restart_field_follows_the_files_that_have_the_clusters_value() {
        assert_eq!(Cluster::new(&["databases=32", "databases=32", ""]).get("databases"), None);
        let mut cluster = Cluster::new(&["databases=32"; 3]);
        for (node, file, shared, at_next_start) in [
            (3, "databases=64", "64", None),
            (1, "databases=64", "64", None),
            (2, "", "64", Some("64")),
            (2, "databases=8", "64", Some("64")),
            (2, "", "64", Some("64")),
            (1, "", "16", Some("16")),
            (3, "", "16", Some("16")),
            (1, "databases=8", "16", Some("16")),
            (2, "databases=8", "16", Some("16")),
            (3, "databases=8", "8", None),
            (4, "databases=9", "8", Some("8")),
        ] {
            cluster.start(node, file);
            assert_eq!(cluster.get("databases"), Some(shared), "{node}: {file}");
            let values = inherited(&cluster.0.parameters, NodeId(node));
            assert_eq!(values.get("databases").map(String::as_str), at_next_start, "{node}: {file}");
        }
    }

    #[test]
    fn a_node_that_returns_with_an_older_change_does_not_undo_a_later_one() {
        for name in ["timeout", passwords::PARAMETER] {
            let mut cluster = Cluster::new(&[format!("{name}=5").as_str(); 3]);
            cluster.0.parameters.set(name, "5");
            for (node, value, expected) in [(1, 6, "6"), (1, 7, "7"), (2, 6, "7"), (3, 5, "7"), (3, 6, "6")] {
                cluster.start(node, &format!("{name}={value}"));
                assert_eq!(cluster.get(name), Some(expected), "{node}: {name}={value}");
            }
        }
    }

    #[test]
    fn a_machine_keeps_its_own_limit_unless_a_command_has_replaced_it() {
        let mut cluster = Cluster::new(&["maxmemory=8", "", ""]);
        cluster.start(1, "maxmemory=9");
        assert!(cluster.has_own_limit(1) && cluster.get(MAXMEMORY).is_none());
        cluster.0.parameters.set(MAXMEMORY, "20");
        cluster.0.parameters.files.values_mut().for_each(|file| file.has_own_limit = false);
        for (node, file, has_own_limit) in [
            (1, "maxmemory=9 hz=1", false),
            (4, "maxmemory=9", false),
            (5, "maxmemory=3", true),
            (1, "maxmemory=7", true),
        ] {
            cluster.start(node, file);
            assert_eq!(
                (cluster.has_own_limit(node), cluster.get(MAXMEMORY)),
                (has_own_limit, Some("20")),
                "{file}"
            );
        }
    }

    #[test]
    fn a_new_node_protects_an_open_cluster_only_with_a_new_password() {
        let mut cluster = Cluster::new(&["requirepass=old"; 3]);
        assert_eq!(cluster.get(passwords::PARAMETER), None);
        cluster.0.parameters.set(passwords::PARAMETER, passwords::NO_PASSWORD);
        for (node, file, expected) in [
            (4, "requirepass=old", "nopass"),
            (5, "requirepass=new", "new"),
            (6, "requirepass=other", "new"),
            (1, "", "new"),
        ] {
            cluster.start(node, file);
            assert_eq!(cluster.get(passwords::PARAMETER), Some(expected), "{file}");
        }
    }
}
