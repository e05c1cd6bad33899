//! Describes whether a cluster of one partition will split by itself, and what a split would break.

use bytes::Bytes;
use consort_replication::catalogue::{Catalogue, Growth};
use consort_replication::model::cross_slot::survives_split;
use consort_replication::model::policy::Policy;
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

fn describe(catalogue: &Catalogue, is_shown: &dyn Fn(&[u8]) -> bool) -> Value {
    let Some(growth) = catalogue.growth.as_ref().filter(|_| catalogue.is_unsplit()) else {
        return Value::Null;
    };
    let uses = growth.uses.iter().filter_map(|(command, prefixes)| {
        let shown = prefixes.listed.iter().filter(|prefix| is_shown(prefix));
        let shown: Vec<Value> = shown.map(|prefix| Value::Bulk(Bytes::copy_from_slice(prefix))).collect();
        let effect = match survives_split(command) {
            _ if catalogue.works_after_split(command) => "works",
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
        let uses = match growth.uses.is_empty() {
            true => "no command has combined slots",
            false => "prefixes whose keys are used together get a group each first",
        };
        return format!("one partition, which splits {when}: {uses}");
    }
    let reason = match growth.uses.iter().all(|(command, _)| catalogue.works_after_split(command)) {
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
