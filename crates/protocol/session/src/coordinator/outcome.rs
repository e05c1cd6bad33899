//! Learns a transaction's outcome from its home group, and passes it on. Any node may do that at any time.

use std::rc::Rc;
use std::time::Duration;

use consort_cluster::model::cross_group::{AttemptId, Orphan, TransactionRequest, Verb};
use consort_cluster::model::feed::decode;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Reply, RequestOptions};
use consort_resp::{ErrorCode, Value};
use consort_types::PartitionId;

use super::{MAX_RETRY_DELAY_MS, join_all};
use crate::node::{Node, Routed};

const MAX_RESENDS: usize = 16;

pub(super) const NO_ANSWER: Refusal = Refusal::constant(
    ErrorCode::TryAgain,
    "a leader of the transaction's keys did not answer, nothing was done",
);

/// The requests to several groups of one node need no order, so one that is overtaken is sent again.
pub(super) async fn request(
    node: &impl Node,
    route: (PartitionId, Routed),
    request: TransactionRequest,
    options: Option<Box<RequestOptions>>,
) -> Reply {
    for _ in 0..MAX_RESENDS {
        match node.request(route, request.clone().into_call(), options.clone()).await {
            Reply::Refused(Refusal::Overtaken) => {}
            reply => {
                let silent = &mut *node.transaction_queues().silent_groups.borrow_mut();
                match &reply {
                    Reply::Done(_) => silent.remove(&route.0),
                    Reply::Refused(it)
                        if !matches!(it.code(), Some(ErrorCode::Timeout | ErrorCode::ClusterDown)) =>
                    {
                        false
                    }
                    _ => silent.insert(route.0),
                };
                return reply;
            }
        }
    }
    Reply::Refused(Refusal::Overtaken)
}

/// `None` if the request failed.
async fn ask(node: &impl Node, group: PartitionId, question: TransactionRequest) -> Option<Value> {
    let placement = node.placement();
    // A group is dropped only once it has no records, or has lost its majority.
    if (1..=placement.keyspaces_numbered).contains(&group.keyspace()) && !placement.has(group) {
        return Some(Value::Integer(0));
    }
    match request(node, (group, node.routed()), question, None).await {
        Reply::Done(value) if !value.is_error() => Some(value),
        _ => None,
    }
}

/// The request that resolves an attempt's intents as its home group has decided.
async fn resolution(node: &impl Node, id: AttemptId, home: PartitionId) -> Option<TransactionRequest> {
    let (commits, dropped) = match ask(node, home, TransactionRequest::new(id, Verb::Status)).await? {
        Value::Integer(found) => (found == 1, Vec::new()),
        Value::Bulk(dropped) => (true, decode(&dropped)?),
        _ => return None,
    };
    Some(TransactionRequest { dropped, ..TransactionRequest::new(id, Verb::Resolve { commits }) })
}

fn commits(resolution: &TransactionRequest) -> bool {
    resolution.verb == Verb::Resolve { commits: true }
}

/// If the request is lost, the group's timeout takes its place.
pub(super) fn notify(node: &Rc<impl Node>, group: PartitionId, id: AttemptId, verb: Verb) {
    let sender = node.clone();
    node.spawn(async move { _ = ask(&*sender, group, TransactionRequest::new(id, verb)).await });
}

/// Tells a group that nothing of its share commits.
pub(super) fn discard(node: &Rc<impl Node>, group: PartitionId, id: AttemptId) {
    notify(node, group, id, Verb::Resolve { commits: false });
}

/// Whether an attempt has committed, if that can be found out by `until_ms`.
pub(super) async fn learn(
    node: &impl Node,
    id: AttemptId,
    (home, others): (PartitionId, &[PartitionId]),
    until_ms: u64,
) -> Option<bool> {
    while !others.is_empty() && node.now_ms() < until_ms {
        match resolution(node, id, home).await {
            Some(resolution) if commits(&resolution) => return Some(true),
            // A decision is forgotten only after its last intent, so an intent shows that there never was
            // one.
            Some(abort) => {
                let aborts = others.iter().map(|group| ask(node, *group, abort.clone()));
                return join_all(aborts).await.contains(&Some(Value::Integer(1))).then_some(false);
            }
            None => node.sleep(Duration::from_millis(MAX_RETRY_DELAY_MS)).await,
        }
    }
    None
}

/// After a failure, the group reports the orphan again.
pub async fn finish_orphan(node: Rc<impl Node>, orphan: Orphan) {
    let node = &*node;
    match orphan {
        Orphan::Intent { id, group, home } => {
            if let Some(resolution) = resolution(node, id, home).await {
                ask(node, group, resolution).await;
            }
        }
        Orphan::Decision { id, home, others } => {
            // The decision may only have been proposed.
            let Some(commit) = resolution(node, id, home).await.filter(commits) else { return };
            let resolve = |group: &PartitionId| ask(node, *group, commit.clone());
            if join_all(others.iter().map(resolve)).await.iter().all(Option::is_some) {
                ask(node, home, TransactionRequest::new(id, Verb::Forget)).await;
            }
        }
    }
}
