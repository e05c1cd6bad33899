//! Measures the keys that a move would copy, and refuses what the target could not hold.

use std::time::Duration;

use consort_core::{CATALOGUE, NodeId, PartitionId};
use consort_data::KeyLocator;
use consort_data::slot::SLOTS;
use consort_data::table::KEY_OVERHEAD_BYTES;
use consort_replication::Placement;
use consort_replication::catalogue::{Catalogue, MoveOrder, Refusal};
use consort_replication::model::keyspace_move::{MoveReply, MoveRequest, MoveVerb};

use crate::worker::Worker;

const RETRY_DELAY: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, Default)]
pub struct Size {
    pub keys: u64,
    pub bytes: u64,
}

/// Fails with the prefixed error for the client.
pub async fn check(worker: &Worker, catalogue: &Catalogue, order: &MoveOrder) -> Result<Size, String> {
    let after = catalogue.after_move(order).map_err(|Refusal(reason)| format!("ERR {reason}"))?;
    let (before, placed) = (catalogue.placement(), after.placement());
    let (source, target) = (before.keyspace_of(&order.prefix), placed.keyspace_of(&order.prefix));
    let (mut size, (scope, rules)) = (Size::default(), catalogue.keys_of(order));
    // Eviction is accepted only where the command itself asks for it.
    let limit = match order.policy {
        Some(_) => order.limit.filter(|limit| !limit.eviction.may_evict(true)),
        None => after.keyspace_of(&order.prefix).map(|(enclosing, _)| after.memory_limit(enclosing)),
    };
    let limit = limit.filter(|limit| limit.max_bytes > 0);
    for group in
        before.all().filter(|group| group.keyspace() == source && (source != target || limit.is_some()))
    {
        let mut cursor = Some(0);
        while let Some(from) = cursor.take() {
            let verb = MoveVerb::Measure { scope: scope.clone(), rules, from };
            if let MoveReply::Measured { keys, bytes, next } = ask(worker, group, None, verb).await? {
                (size.keys, size.bytes, cursor) = (size.keys + keys, size.bytes + bytes, next);
            }
        }
    }
    let needed = size.bytes + size.keys * KEY_OVERHEAD_BYTES;
    if let Some(limit) = limit.filter(|limit| limit.max_bytes < needed) {
        return Err(format!(
            "ERR the keys take about {needed} bytes, more than MAXMEMORY {}; nothing was moved",
            limit.max_bytes
        ));
    }
    if source == target {
        return Ok(Size::default());
    }
    for (&node, member) in &catalogue.members {
        let needed = (u128::from(needed) * slots_on(node, &placed, target) / u128::from(SLOTS)) as u64;
        if needed > 0
            && worker.node.context.cluster.state().is_reachable(node)
            && let Ok(MoveReply::FreeMemory(Some(free))) =
                ask(worker, CATALOGUE, Some(node), MoveVerb::FreeMemory).await
            && free < needed
        {
            return Err(format!(
                "OOM node {} needs about {needed} bytes for a second copy of the keys, and has {free} left below \
                 its maxmemory; nothing was moved",
                member.name
            ));
        }
    }
    Ok(size)
}

/// The number of a keyspace's slots that a node holds.
fn slots_on(node: NodeId, placement: &Placement, keyspace: u16) -> u128 {
    let holds = |group: &PartitionId| {
        placement.includes(*group, node)
            || placement.groups.get(group).is_some_and(|group| group.involves(node))
            || placement.replica_sets.get(group).is_some_and(|set| set.members.contains_key(&node))
    };
    let held = placement.all().filter(|group| group.keyspace() == keyspace).filter(holds);
    held.filter_map(|group| placement.slots_of(group)).map(|(first, last)| u128::from(last - first) + 1).sum()
}

async fn ask(
    worker: &Worker,
    group: PartitionId,
    node: Option<NodeId>,
    verb: MoveVerb,
) -> Result<MoveReply, String> {
    let (call, deadline) = (MoveRequest::new(node, verb).into_call(), worker.deadline());
    while worker.node.clock.time() < deadline {
        match MoveReply::from_reply(&worker.request(group, call.clone(), deadline).await) {
            Some(MoveReply::Failed(reason)) => return Err(format!("ERR {reason}; nothing was moved")),
            Some(MoveReply::NotYet | MoveReply::Gone) | None => tokio::time::sleep(RETRY_DELAY).await,
            Some(reply) => return Ok(reply),
        }
    }
    Err("TRYAGAIN a group that holds the keys did not answer, nothing was moved".into())
}
