//! A node's part in a [forced recovery](consort_cluster::recovery): `CONSORT RECOVER`, through which
//! `consort ctl recover` drives one, and `--force-new-cluster`, with which a lone survivor drives its own.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use consort_admin::operation::Recover;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::recovery::{self, Obstacle, Order, Plan, Recovery, Step, Survey};
use consort_datadir::recovery::{Force, MANUAL};
use consort_resp::Value;
use consort_state::Shared;
use consort_types::NodeId;
use tokio::sync::oneshot;

use crate::ops::error::OpError;
use crate::worker::Worker;
use crate::worker::inbox::Delivery;

/// How long a lone survivor listens for the other members before it declares them dead.
const LISTEN_PERIOD: Duration = Duration::from_secs(4);
const STEP_INTERVAL: Duration = Duration::from_millis(100);
/// A missing quorum is logged once it has lasted this long, and then at the longer interval.
const WARN_AFTER: Duration = Duration::from_secs(5);
const WARN_INTERVAL: Duration = Duration::from_secs(60);

pub async fn run(worker: &Worker, request: Recover) -> Result<Value, OpError> {
    let survey = carry_out(worker, request.orders, Some(request.plan)).await?;
    Ok(Value::bulk(recovery::encode(&survey)))
}

/// Passes the orders to every shard, and surveys the node.
async fn carry_out(worker: &Worker, orders: Vec<Order>, plan: Option<u64>) -> Result<Survey, OpError> {
    let node = &worker.node;
    if !orders.iter().all(|order| order.is_valid_for(node.identity.node())) {
        return Err(Refusal::generic("these orders are not for this node, nothing was done").into());
    }
    for order in &orders {
        if let Order::Fence(dead) = order {
            node.recovery.fence(dead, plan).map_err(|error| Refusal::generic(error.to_string()))?;
            worker.bus.peers.follow_roster(node);
            tracing::warn!(nodes = names(node, dead.iter()), "forced recovery: these nodes are fenced out");
        }
    }
    let orders: Arc<[Order]> = orders.into();
    let mut surveys = Vec::new();
    for inbox in &worker.bus.inboxes {
        let (sender, receiver) = oneshot::channel();
        inbox.push(Delivery::Recover(orders.clone(), sender));
        surveys.push(receiver.await.map_err(|_| OpError::unknown("the node is stopping"))?);
    }
    let mut survey = surveys.into_iter().reduce(Survey::merge).unwrap_or_default();
    // A shard knows its peers only once it has loaded the catalogue. A connection alone is no contact,
    // since a proxy can keep that of a lost node open.
    let state = node.context.cluster.state();
    survey.hears.extend(state.nodes.iter().map(|peer| peer.id).filter(|peer| state.is_reachable(*peer)));
    survey.plan = node.recovery.plan();
    Ok(survey)
}

fn names<'a>(node: &Shared, ids: impl Iterator<Item = &'a NodeId>) -> String {
    let state = node.context.cluster.state();
    let name =
        |id: &NodeId| state.node(*id).map_or_else(|| format!("{:016x}", id.0), |peer| peer.name.clone());
    ids.map(name).collect::<Vec<_>>().join(", ")
}

/// Makes this node the only member, if the start asks for that.
pub async fn force_new_cluster(worker: Rc<Worker>) {
    let node = &worker.node;
    if !node.recovery.forces {
        return;
    }
    tracing::warn!("--force-new-cluster: checking that no other member answers");
    // In steps, so that the time during which this worker is stalled, as by applying its log, does not count.
    for _ in 0..LISTEN_PERIOD.as_millis() / STEP_INTERVAL.as_millis() {
        tokio::time::sleep(STEP_INTERVAL).await;
    }
    if let Err(reason) =
        recover_alone(&worker).await.and_then(|()| node.recovery.set_force(Force::Used).map_err(String::from))
    {
        node.fail(format!("--force-new-cluster failed: {reason}"));
    }
}

async fn recover_alone(worker: &Worker) -> Result<(), String> {
    let node = &worker.node;
    let carry_out = async |orders| carry_out(worker, orders, None).await.map_err(|error| error.to_string());
    let (mut recovery, mut is_announced) = (Recovery::default(), false);
    loop {
        let mut surveys = [carry_out(Vec::new()).await?];
        // A member that refuses this node, as for a wrong `peer_secret`, is not dead.
        surveys[0].hears.extend(worker.bus.peers.answered());
        let catalogue = surveys[0].catalogue().unwrap_or_default();
        let listed = node.roster.content().nodes.into_values().map(|record| NodeId(record.node));
        let members: BTreeSet<NodeId> = listed.chain(catalogue.members.keys().copied()).collect();
        recovery.dead.extend(members.into_iter().filter(|member| *member != node.identity.node()));
        match recovery.next(&surveys) {
            Ok(Step::Continue(_, orders)) => {
                if !std::mem::replace(&mut is_announced, true) {
                    let plan = Plan::new(&surveys, &recovery.dead);
                    plan.notes.iter().for_each(|note| tracing::warn!("{note}"));
                    for group in plan.groups {
                        tracing::warn!(group = group.name, may_lose = group.loss, "recovering");
                    }
                }
                carry_out(orders.into_iter().map(|(_, order)| order).collect()).await?;
            }
            Ok(Step::Done) if !is_announced => {
                tracing::warn!("--force-new-cluster has nothing to do: every group has its majority");
                return Ok(());
            }
            Ok(Step::Done) => {
                recovery::shortfalls(&catalogue, &[node.identity.node()])
                    .iter()
                    .for_each(|note| tracing::warn!("{note}"));
                tracing::warn!(
                    "forced a new cluster: this node is the only member and holds the only copy of the data. \
                     Start the other nodes with --rebuild ({MANUAL})"
                );
                return Ok(());
            }
            Err(Obstacle::Answers(other)) => {
                tracing::error!(
                    peer = names(node, [other].iter()),
                    "--force-new-cluster is ignored because another member answers. Remove the flag. If \
                     several nodes survive without a majority, run consort ctl recover plan ({MANUAL})"
                );
                return Ok(());
            }
            Err(obstacle) => return Err(obstacle.describe(&|id| names(node, [id].iter()))),
        }
        tokio::time::sleep(STEP_INTERVAL).await;
    }
}

/// Names the procedure in the log while a quorum is missing or a recovery is unfinished.
pub async fn warn_without_quorum(node: Arc<Shared>) {
    let mut warn_at = Instant::now() + WARN_AFTER;
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let state = node.context.cluster.state();
        let is_unfinished = state.catalogue.as_ref().is_some_and(|known| node.recovery.is_unfinished(known));
        // The founders of a new cluster start one after another.
        let is_founding = node.is_founding() && state.catalogue.is_none();
        let lost = state.group_without_quorum().filter(|_| !is_founding);
        if lost.is_none() && !is_unfinished {
            warn_at = Instant::now() + WARN_AFTER;
        } else if Instant::now() >= warn_at {
            warn_at = Instant::now() + WARN_INTERVAL;
            match lost.filter(|_| !is_unfinished) {
                Some(group) => tracing::warn!(
                    group,
                    "no majority is reachable. If the other nodes are lost for good, run consort ctl recover \
                     plan, or restart a lone survivor with --force-new-cluster ({MANUAL})"
                ),
                None => tracing::warn!(
                    "a forced recovery is not finished. If consort ctl recover apply was interrupted, repeat it"
                ),
            }
        }
    }
}
