//! `KEYSPACE EXPLAIN` and `CLUSTER PARTITIONS`: the effect of a hypothetical or current fault on each
//! keyspace.

use std::collections::BTreeSet;

use consort_core::NodeId;
use consort_replication::catalogue::{Answer, Catalogue, Explanation, Fault, Side};
use consort_resp::Value;

use super::node::no_catalogue;
use super::{Action, Call, bulk, error, integer, lossy, map, memory_limit};
use crate::base::clock::monotonic_ms;
use crate::state::availability::{current_fault, explain, local_availability, name};
use crate::state::cluster_view::ClusterState;

const SYNTAX: &str = "ERR syntax error: KEYSPACE EXPLAIN <prefix> [IF NODE <node> [<node> ...] FAILS | IF ZONE <zone> [<zone> ...] FAILS | IF <node or zone> [...] | <node or zone> [...] PARTITIONED], with a | between the two sides";

pub(super) fn keyspace(call: &mut Call<'_>) -> Action {
    let state = call.context.cluster.state();
    let Some(catalogue) = &state.catalogue else { return no_catalogue().into() };
    let words: Vec<String> = call.arguments[3..].iter().map(|word| lossy(word)).collect();
    let prefix = &call.arguments[2];
    match parse_fault(&words, catalogue, &state) {
        Ok((fault, text)) => match explain(catalogue, &state, prefix, &fault) {
            Some(explained) => reply(catalogue, &state, prefix, &explained, text).into(),
            None => error(format!("ERR no keyspace with prefix '{}'", lossy(prefix))).into(),
        },
        Err(text) => error(text).into(),
    }
}

/// Parses the `IF` clause into a fault and its description. Without a clause, returns the current fault.
fn parse_fault(
    words: &[String],
    catalogue: &Catalogue,
    state: &ClusterState,
) -> Result<(Fault, String), String> {
    let lower: Vec<String> = words.iter().map(|word| word.to_ascii_lowercase()).collect();
    let lower: Vec<&str> = lower.iter().map(String::as_str).collect();
    match &lower[..] {
        [] => Ok(current_fault(catalogue, state)),
        ["if", kind @ ("node" | "zone"), .., "fails"] if words.len() > 3 => {
            let named = &words[2..words.len() - 1];
            let down = resolve_nodes(named, catalogue, Some(*kind == "zone"))?;
            Ok((Fault::Down(down), format!("{kind} {} fails", named.join(" "))))
        }
        ["if", .., keyword @ ("partitioned" | "parted")] => {
            let named = &words[1..words.len() - 1];
            let at = named.iter().position(|word| word == "|").ok_or(SYNTAX)?;
            let (one, other) = (&named[..at], &named[at + 1..]);
            let sides = (resolve_nodes(one, catalogue, None)?, resolve_nodes(other, catalogue, None)?);
            if sides.0.is_empty() || sides.1.is_empty() {
                return Err(SYNTAX.into());
            }
            if let Some(both) = sides.0.intersection(&sides.1).next() {
                return Err(format!("ERR {} cannot be on both sides", name(catalogue, *both)));
            }
            let text = format!("{} | {} {keyword}", one.join(" "), other.join(" "));
            Ok((Fault::Partitioned(sides.0, sides.1), text))
        }
        _ => Err(SYNTAX.into()),
    }
}

/// Resolves node and zone names to nodes. `zones` restricts the names to zones (`Some(true)`) or nodes
/// (`Some(false)`).
fn resolve_nodes(
    names: &[String],
    catalogue: &Catalogue,
    zones: Option<bool>,
) -> Result<BTreeSet<NodeId>, String> {
    let mut found = BTreeSet::new();
    for name in names.iter().flat_map(|word| word.split(',')).filter(|name| !name.is_empty()) {
        let node = catalogue.member_named(name).map(|(node, _)| node).filter(|_| zones != Some(true));
        let in_zone =
            catalogue.members.iter().filter(|(_, member)| member.zone == name && zones != Some(false));
        let before = found.len();
        match node {
            Some(node) => drop(found.insert(node)),
            None => found.extend(in_zone.map(|(node, _)| *node)),
        }
        if found.len() == before && node.is_none() {
            let mut accepted: BTreeSet<&str> = BTreeSet::new();
            for member in catalogue.members.values() {
                accepted.extend((zones != Some(true)).then_some(member.name.as_str()));
                accepted.extend(
                    (zones != Some(false)).then_some(member.zone.as_str()).filter(|zone| !zone.is_empty()),
                );
            }
            let accepted: Vec<&str> = accepted.into_iter().collect();
            let kind = match zones {
                Some(true) => "zone",
                Some(false) => "node",
                None => "node or zone",
            };
            return Err(format!("ERR no {kind} '{name}'; accepted: {}", accepted.join(", ")));
        }
    }
    Ok(found)
}

fn reply(
    catalogue: &Catalogue,
    state: &ClusterState,
    prefix: &[u8],
    explained: &Explanation,
    description: String,
) -> Value {
    let keyspace = &catalogue.keyspaces[prefix];
    let sides = explained.sides.iter().map(|side| side_reply(catalogue, side)).collect();
    let mut fields = vec![
        ("prefix", Value::Bulk(bytes::Bytes::copy_from_slice(prefix))),
        ("strategy", bulk(keyspace.policy.strategy().name())),
        ("pacelc", bulk(explained.pacelc.clone())),
        ("fault", bulk(description)),
        ("sides", Value::Array(sides)),
        ("could_be_lost", bulk(explained.lost.clone())),
    ];
    fields.extend(memory_limit::fields(prefix, catalogue, state));
    fields.push(("when_full", bulk(memory_limit::when_full(prefix, catalogue.memory_limit(prefix)))));
    fields.push(("growth", super::growth::of_keyspace(catalogue, prefix)));
    map(fields)
}

fn side_reply(catalogue: &Catalogue, side: &Side) -> Value {
    let names = side.nodes.iter().map(|node| bulk(name(catalogue, *node).to_owned())).collect();
    let levels = side.levels.iter().map(|(level, answers)| (bulk(*level), bulk(answers.text()))).collect();
    map([
        ("nodes", Value::Array(names)),
        ("writes", bulk(side.writes.text())),
        ("reads", bulk(side.reads.text())),
        ("reads_by_level", Value::Map(levels)),
        ("changes_of_keyspaces_and_members", bulk(if side.catalogue { "accepted" } else { "refused" })),
        ("why", Value::Array(side.reasons.iter().map(|reason| bulk(reason.clone())).collect())),
    ])
}

/// The number of keyspaces in each state of availability, on this node's side of the current fault.
pub(crate) struct AvailabilityCounts {
    /// Nothing is refused and no read can be stale.
    pub unaffected: usize,
    /// Reads may miss writes made on the other side.
    pub stale: usize,
    /// Some writes or reads are refused.
    pub refusing: usize,
}

pub(crate) fn availability_counts(state: &ClusterState) -> AvailabilityCounts {
    let mut availability_counts = AvailabilityCounts { unaffected: 0, stale: 0, refusing: 0 };
    let Some(catalogue) = &state.catalogue else { return availability_counts };
    for (_, side) in local_availability(catalogue, state) {
        match side.writes.worst().max(side.reads.worst()) {
            Some(Answer::Refused) => availability_counts.refusing += 1,
            Some(Answer::PossiblyStale) => availability_counts.stale += 1,
            _ => availability_counts.unaffected += 1,
        }
    }
    availability_counts
}

/// `CLUSTER PARTITIONS`.
pub(super) fn partitions(call: &mut Call<'_>) -> Action {
    let state = call.context.cluster.state();
    let Some(catalogue) = &state.catalogue else { return no_catalogue().into() };
    let (_, text) = current_fault(catalogue, &state);
    let unreachable = state.unreachable().map(|(node, silence)| {
        map([
            ("node", bulk(name(catalogue, node).to_owned())),
            ("for_ms", integer(silence.as_millis() as u64)),
        ])
    });
    let mut keyspaces = Vec::new();
    for (prefix, side) in local_availability(catalogue, &state) {
        let keyspace = &catalogue.keyspaces[prefix];
        let status = match side.writes.worst().max(side.reads.worst()) {
            Some(Answer::Refused) => "refusing",
            Some(Answer::PossiblyStale) => "possibly stale",
            _ => "unaffected",
        };
        let availability = call.context.availability.availability(prefix);
        let since = availability.map(|availability| monotonic_ms().saturating_sub(availability.since_ms));
        keyspaces.push(map([
            ("prefix", Value::Bulk(bytes::Bytes::copy_from_slice(prefix))),
            ("strategy", bulk(keyspace.policy.strategy().name())),
            ("is", bulk(status)),
            ("for_ms", since.map_or(Value::Null, integer)),
            ("writes", bulk(side.writes.text())),
            ("reads", bulk(side.reads.text())),
            ("why", Value::Array(side.reasons.iter().map(|reason| bulk(reason.clone())).collect())),
        ]));
    }
    let events = call.context.availability.events().into_iter().map(|event| {
        let ago = monotonic_ms().saturating_sub(event.at_ms);
        map([("ago_ms", integer(ago)), ("what", bulk(event.text))])
    });
    map([
        ("state", bulk(text)),
        ("unreachable", Value::Array(unreachable.collect())),
        ("keyspaces", Value::Array(keyspaces)),
        ("events", Value::Array(events.take(20).collect())),
    ])
    .into()
}
