//! Describes whether a cluster of one partition will split by itself, and what a split would break.

use bytes::Bytes;
use consort_cluster::catalogue::{Catalogue, Growth};
use consort_cluster::model::cross_slot::survives_split;
use consort_cluster::model::policy::Policy;
use consort_resp::Value;

use super::{bulk, map};

/// For `CONSORT CATALOGUE`. Nil unless the cluster was founded small and is still unsplit.
pub(super) fn of_cluster(catalogue: &Catalogue) -> Value {
    describe(catalogue, &|_| true)
}

/// For `KEYSPACE EXPLAIN`. Nil also for a keyspace that a split does not affect.
pub(super) fn of_keyspace(catalogue: &Catalogue, keyspace: &[u8]) -> Value {
    let is_affected = |policy: &Policy| {
        matches!(policy, Policy::Raft | Policy::PrimaryReplica { .. }) && policy.groups() == 0
    };
    if !catalogue.keyspaces.get(keyspace).is_some_and(|keyspace| is_affected(&keyspace.policy)) {
        return Value::Null;
    }
    // A recorded prefix may be shorter than the keyspace's, and then stands for its keys too.
    let is_within = |prefix: &[u8]| {
        keyspace.starts_with(prefix)
            || catalogue.keyspace_of(prefix).is_some_and(|(owner, _)| owner == keyspace)
    };
    describe(catalogue, &is_within)
}

/// The fields that mark a keyspace which growth has made, and the keyspace which it took its keys from.
pub(super) fn marks(catalogue: &Catalogue, prefix: &[u8]) -> Vec<(&'static str, Value)> {
    let is_taken = |other: &&Bytes| {
        let enclosing = || catalogue.keyspace_of(other.split_last()?.1);
        catalogue.is_made_by_growth(other) && enclosing().is_some_and(|(owner, _)| owner == prefix)
    };
    let later = catalogue.keyspaces.range(Bytes::copy_from_slice(prefix)..).map(|(other, _)| other);
    let nested = later.take_while(|other| other.starts_with(prefix));
    let taken = Vec::from_iter(nested.filter(is_taken).cloned().map(Value::Bulk));
    let origin = catalogue.is_made_by_growth(prefix).then(|| ("origin", bulk("growth")));
    origin
        .into_iter()
        .chain((!taken.is_empty()).then_some(("excluded_by_growth", Value::Array(taken))))
        .collect()
}

fn describe(catalogue: &Catalogue, is_shown: &dyn Fn(&[u8]) -> bool) -> Value {
    let Some(growth) = catalogue.growth.as_ref().filter(|_| catalogue.is_unsplit()) else {
        return Value::Null;
    };
    let uses = growth.uses.iter().filter_map(|(command, prefixes)| {
        let shown = prefixes.listed.iter().filter(|prefix| is_shown(prefix));
        let shown: Vec<Value> = shown.map(|prefix| Value::Bulk(Bytes::copy_from_slice(prefix))).collect();
        let effect = match survives_split(command) {
            _ if catalogue.runs_across_groups(command) => "is slower",
            true => "is no longer atomic",
            false => "fails",
        };
        (!shown.is_empty() || prefixes.has_more).then(|| {
            map([
                ("command", bulk(command.to_ascii_uppercase())),
                ("prefixes", Value::Array(shown)),
                ("more_prefixes", Value::Boolean(prefixes.has_more)),
                ("after_split", bulk(effect)),
            ])
        })
    });
    map([
        ("automatic", Value::Boolean(catalogue.splits_automatically())),
        ("outgrown", Value::Boolean(catalogue.has_outgrown_one_partition())),
        ("summary", bulk(summary(catalogue, growth))),
        ("cross_slot_uses", Value::Array(uses.collect())),
    ])
}

fn summary(catalogue: &Catalogue, growth: &Growth) -> String {
    if catalogue.splits_automatically() {
        let when = match catalogue.has_outgrown_one_partition() {
            true => "once its members have stayed for membership.split_after, or on NODE SETTING partitions",
            false => "when members join and stay",
        };
        return format!("one partition, which splits {when}: no command has combined slots");
    }
    let reason = match growth.uses.is_empty() {
        true => "its automatic split is turned off",
        false => "commands have combined slots",
    };
    let idle = if catalogue.has_outgrown_one_partition() {
        ". Until then, some members hold none of it"
    } else {
        ""
    };
    format!("one partition, which splits only on NODE SETTING partitions: {reason}{idle}")
}
