//! Says what the loss of each region or zone would do, from the predictions of `KEYSPACE EXPLAIN`.

use std::collections::BTreeMap;

use consort_resp::Escaped;
use consort_types::NodeId;

use super::alarm::list;
use super::describe_keyspace;
use crate::catalogue::{Answer, Catalogue, Fault, Loss, explain};

/// If there are several: one sentence for each region, and one for all zones whose loss would do the same.
pub fn domain_losses(catalogue: &Catalogue) -> Vec<String> {
    let (regions, mut zones) = (catalogue.nodes_by_region(), BTreeMap::<&str, Vec<NodeId>>::new());
    for (node, member) in catalogue.members.iter().filter(|(_, member)| !member.zone.is_empty()) {
        zones.entry(&member.zone).or_default().push(*node);
    }
    let (name, mut lines) = (|name: &str| Escaped(name.as_bytes()).to_string(), Vec::new());
    for (region, nodes) in regions.iter().filter(|_| regions.len() > 1) {
        lines.push(format!("without region {}: {}", name(region), effect(catalogue, nodes)));
    }
    let mut by_effect = BTreeMap::<String, Vec<String>>::new();
    for (zone, nodes) in
        zones.iter().filter(|(_, nodes)| zones.len() > 1 && regions.values().all(|it| it != *nodes))
    {
        by_effect.entry(effect(catalogue, nodes)).or_default().push(name(zone));
    }
    for (effect, zones) in by_effect {
        let which = if zones.len() > 1 { "one of the zones" } else { "zone" };
        lines.extend(list(zones).map(|zones| format!("without {which} {zones}: {effect}")));
    }
    lines
}

fn effect(catalogue: &Catalogue, lost: &[NodeId]) -> String {
    let (fault, mut stopped, mut at_risk) =
        (Fault::Down(lost.iter().copied().collect()), Vec::new(), Vec::new());
    let (mut by_number, mut sole, mut is_total) = (BTreeMap::new(), Vec::new(), true);
    for (prefix, keyspace) in &catalogue.keyspaces {
        let (stops, loses) = *by_number.entry(keyspace.policy.number()).or_insert_with(|| {
            explain(catalogue, prefix, &fault).map_or((false, false), |explained| {
                let stops = explained.sides.iter().any(|side| side.writes.worst() == Some(Answer::Refused));
                (stops, explained.loss != Loss::None)
            })
        });
        stopped.extend(stops.then(|| describe_keyspace(prefix)));
        at_risk.extend(loses.then(|| describe_keyspace(prefix)));
        let are_only_here = catalogue.are_only_on(keyspace.policy.number(), lost);
        sole.extend(are_only_here.contains(&true).then(|| describe_keyspace(prefix)));
        is_total &= !are_only_here.contains(&false);
    }
    let place = |names: Vec<String>| match names.len() == catalogue.keyspaces.len() {
        true => Some("everywhere".into()),
        false => list(names).map(|names| format!("in {names}")),
    };
    let writes = place(stopped).map_or("go on".into(), |place| format!("stop {place}"));
    let loss = place(at_risk).map_or("no acknowledged write is lost".into(), |place| {
        format!("acknowledged writes can be lost {place}")
    });
    match list(sole) {
        None => format!("writes {writes}; {loss}"),
        Some(_) if is_total => format!("writes {writes}; all keys are lost with its disks"),
        Some(names) => format!("writes {writes}; {loss}; keys of {names} have no copy elsewhere"),
    }
}
