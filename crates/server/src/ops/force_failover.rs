//! `KEYSPACE FAILOVER <prefix> TO <node> FORCE`: goes on with what that node has, where nobody else does.
//!
//! That nobody does is not for one node to say, which may be cut off itself: dead is who was not heard of lately by anybody that lives. And it is said of the
//! catalogue as it is now; if that changes before the order comes into force somebody may be back, and the order is refused.
//!
//! Before the catalogue appoints it the node is asked what its copies are worth. One that was being brought up when the primary died may
//! hold half a state, with which nobody can go on, or nothing: such a group is left as it is, and the answer says what to do about it.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use consort_core::{CATALOGUE, NodeId, PartitionId};
use consort_replication::catalogue::{Catalogue, Change, Refusal, Target};
use consort_replication::model::request::{Admin, Call, Reply};
use consort_resp::Value;

use crate::worker::Worker;

/// Whoever lives says within this time whom it hears.
const HEARD_PATIENCE: Duration = Duration::from_secs(1);

/// Runs the command.
///
/// # Errors
/// Why not, or of which groups not, as a client is to be told (with its prefix).
pub async fn run(worker: &Rc<Worker>, prefix: &Bytes, node: NodeId) -> Result<(), String> {
    let catalogue = worker.confirmed().await?;
    let name = |id: &NodeId| match catalogue.members.get(id) {
        Some(member) => member.name.clone(),
        None => format!("{:016x}", id.0),
    };
    let dead = missed_by_all(worker, &catalogue).await.map_err(|mute| {
        format!(
            "ERR {} was heard of a moment ago and does not answer, nothing was done: ask again in some seconds, or ask another node",
            name(&mute)
        )
    })?;
    let to = name(&node);
    if dead.contains(&node) {
        return Err(format!("ERR {to} does not answer, nothing was done: name a node that runs"));
    }
    let order = |except: Vec<PartitionId>| {
        let target = Target::Forced { node, dead: dead.iter().copied().collect(), except };
        Change::Failover { prefix: prefix.clone(), target }
    };
    let (after, _) =
        order(Vec::new()).apply(&catalogue).map_err(|Refusal(reason)| format!("ERR {reason}"))?;
    let state = worker.node.context.cluster.state();
    let (mut halves, mut half_slots, mut led_slots) = (Vec::new(), Vec::new(), Vec::new());
    let number = catalogue.keyspaces.get(prefix).map_or(0, |keyspace| keyspace.policy.number());
    for (partition, group) in catalogue.groups_of(number) {
        let slots = state.slots_of(partition);
        if after.groups[&partition].term == group.term {
            if group.replicas.contains(&node) && !group.in_sync.contains(&node) {
                let alive = group.in_sync.iter().filter(|other| !dead.contains(other));
                led_slots.push(format!("{slots} ({})", alive.map(name).collect::<Vec<_>>().join(", ")));
            }
            continue;
        }
        let call = Call::Admin(Admin::Whole { node });
        match worker.ask_and_wait(partition, call, worker.deadline()).await {
            Reply::Done(Value::Integer(1)) => {}
            Reply::Done(_) => {
                halves.push(partition);
                half_slots.push(format!("{slots} ({})", name(&group.primary)));
            }
            Reply::Refused(reason) | Reply::Unknown(reason) => {
                return Err(format!(
                    "ERR {to} does not say what its copies hold, nothing was done; ask again: {reason}"
                ));
            }
        }
    }
    let order = order(halves);
    let changes_something = order.apply(&catalogue).is_ok_and(|(_, touched)| !touched.is_empty());
    let made_for = |present: &Catalogue| match present.epoch == catalogue.epoch {
        true => Ok(order.clone()),
        false => Err("TRYAGAIN the catalogue has changed meanwhile, nothing was done".into()),
    };
    worker.change(&made_for).await?;
    let mut left = Vec::new();
    if !half_slots.is_empty() {
        left.push(format!(
            "{to} was being brought up when the primary died, and holds nothing or only part of {}: start the former primary again (in brackets), or name another node for these",
            half_slots.join(", ")
        ));
    }
    if !led_slots.is_empty() {
        left.push(format!(
            "{to} is not in sync in {}, with which others go on that live (in brackets): if they have just died ask again in some seconds",
            led_slots.join(", ")
        ));
    }
    match left.is_empty() {
        true => Ok(()),
        false if changes_something => Err(format!("UNKNOWN {}. All else is done", left.join("; "))),
        false => Err(format!("ERR {}. Nothing was changed", left.join("; "))),
    }
}

/// The members of which nobody who lives has heard lately.
///
/// # Errors
/// One that was heard of does not say of whom it has heard.
async fn missed_by_all(worker: &Rc<Worker>, catalogue: &Catalogue) -> Result<BTreeSet<NodeId>, NodeId> {
    let myself = worker.node.identity.node();
    let heard = heard_by(worker, myself).await?;
    let mut missed: BTreeSet<NodeId> = catalogue.members.keys().copied().collect();
    missed.retain(|node| !heard.contains(node));
    for node in heard.into_iter().filter(|node| *node != myself) {
        if missed.is_empty() {
            break;
        }
        let theirs = heard_by(worker, node).await?;
        missed.retain(|node| !theirs.contains(node));
    }
    Ok(missed)
}

async fn heard_by(worker: &Rc<Worker>, node: NodeId) -> Result<BTreeSet<NodeId>, NodeId> {
    let patience = worker.node.clock.time_of(Instant::now() + HEARD_PATIENCE);
    // Of all its shards the one that holds the catalogue has just heard of whoever has confirmed that.
    match worker.ask_and_wait(CATALOGUE, Call::Admin(Admin::Heard { node }), patience).await {
        Reply::Done(Value::Array(heard)) => {
            let ids = heard.into_iter().filter_map(|id| match id {
                Value::Integer(id) => Some(NodeId(id as u64)),
                _ => None,
            });
            Ok(ids.collect())
        }
        _ => Err(node),
    }
}
