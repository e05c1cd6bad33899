//! The alarms of nodes before release 0.3.0, which report only counters.

pub mod clocks;
pub mod shortage;

use std::collections::BTreeSet;

use consort_client::status::{Alarm, Status};

use super::alarm;

pub(super) fn alarms(status: &Status) -> Vec<Alarm> {
    let node = &status.node;
    let by_counter = [
        ("disk_full", "DiskFull", "the disk is full"),
        ("memory_full", "OutOfMemory", "memory is full (maxmemory)"),
    ];
    let raised = by_counter.into_iter().filter(|(counter, ..)| status.counter(counter) != 0);
    let mut alarms =
        Vec::from_iter(raised.map(|(_, name, text)| alarm(name, format!("node {node}: {text}"))));
    let is_alive = |id: &String| status.nodes.iter().any(|node| node.id == *id && node.alive);
    let held = status.partitions.iter().filter(|partition| partition.replica.is_some());
    for partition in held.filter(|partition| !partition.leader.as_ref().is_some_and(is_alive)) {
        alarms.push(alarm("NoLeader", format!("partition {} has no reachable leader", partition.partition)));
    }
    let moves = status.moves.iter().flatten();
    let copies = moves.flat_map(|pending| pending.incomplete.iter().map(|node| (node, pending.of.as_str())));
    let copies = BTreeSet::from_iter(copies.chain(status.moves.is_none().then_some((node, "the catalogue"))));
    // A restarted node lists its replicas until a leader confirms them, whatever their data.
    let incomplete = |(holder, of)| match holder == node && status.counter("without_quorum") != 0 {
        true => format!("node {holder} needs a majority to confirm that it is up to date in {of}"),
        false => format!("node {holder} has an incomplete copy of {of}"),
    };
    alarms.extend(copies.into_iter().map(|copy| alarm("IncompleteCopies", incomplete(copy))));
    alarms
}

/// Such a node cannot judge a stop, so any of its alarms and any other missing member is an objection.
pub fn objections_to_stopping(node: &str, status: &Status) -> Vec<String> {
    let missing = status.nodes.iter().filter(|member| !member.alive && member.name != node);
    let missing = missing.map(|member| format!("node {} cannot reach {}", status.node, member.name));
    let others = (status.nodes.len() < 3).then(|| "the other nodes are no majority".to_owned());
    missing.chain(others).chain(alarms(status).into_iter().map(|alarm| alarm.text)).collect()
}
