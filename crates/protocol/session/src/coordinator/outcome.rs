//! Learns a transaction's outcome from its home group, and passes it on. Any node may do that at any time.

use std::rc::Rc;
use std::time::Duration;

use consort_cluster::model::cross_group::{AttemptId, Orphan, TransactionRequest, Verb};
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

/// Whether the group had a record; `None` if the request failed.
async fn ask(node: &impl Node, group: PartitionId, id: AttemptId, verb: Verb) -> Option<bool> {
    let placement = node.placement();
    // A group is dropped only once it has no records, or has lost its majority.
    if (1..=placement.keyspaces_numbered).contains(&group.keyspace()) && !placement.has(group) {
        return Some(false);
    }
    match request(node, (group, node.routed()), TransactionRequest::new(id, verb), None).await {
        Reply::Done(Value::Integer(found)) => Some(found == 1),
        _ => None,
    }
}

/// If the request is lost, the group's timeout takes its place.
pub(super) fn notify(node: &Rc<impl Node>, group: PartitionId, id: AttemptId, verb: Verb) {
    let sender = node.clone();
    node.spawn(async move { _ = ask(&*sender, group, id, verb).await });
}

/// Whether an attempt has committed, if that can be found out by `until_ms`.
pub(super) async fn learn(
    node: &impl Node,
    id: AttemptId,
    (home, others): (PartitionId, &[PartitionId]),
    until_ms: u64,
) -> Option<bool> {
    while !others.is_empty() && node.now_ms() < until_ms {
        match ask(node, home, id, Verb::Status).await {
            Some(true) => return Some(true),
            // A decision is forgotten only after its last intent, so an intent shows that there never was
            // one.
            Some(false) => {
                let aborts =
                    others.iter().map(|group| ask(node, *group, id, Verb::Resolve { commits: false }));
                return join_all(aborts).await.contains(&Some(true)).then_some(false);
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
            if let Some(commits) = ask(node, home, id, Verb::Status).await {
                ask(node, group, id, Verb::Resolve { commits }).await;
            }
        }
        Orphan::Decision { id, home, others } => {
            let resolve = |group: &PartitionId| ask(node, *group, id, Verb::Resolve { commits: true });
            // The decision may only have been proposed.
            if ask(node, home, id, Verb::Status).await == Some(true)
                && join_all(others.iter().map(resolve)).await.iter().all(Option::is_some)
            {
                ask(node, home, id, Verb::Forget).await;
            }
        }
    }
}
