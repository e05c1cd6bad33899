//! Coordinates a connection's [transactions across groups](consort_replication::model::cross_group).
//!
//! A coordinator stores nothing. `attempt` runs the commands under locks and commits them, and `outcome`
//! finishes a transaction whose reply or coordinator was lost.

mod admission;
mod attempt;
mod outcome;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use consort_data::KeyLocator;
use consort_data::reply_memory::memory_of;
use consort_replication::model::admission::OVERLOADED;
use consort_replication::model::cross_group::{AttemptId, Joined};
use consort_replication::model::refusal::Refusal;
use consort_replication::model::request::{Call, Reply, RequestOptions};
use consort_resp::{ErrorCode, Value};

use self::attempt::Attempt;
pub use self::outcome::finish_orphan;
use crate::node::{Node, Routed};

/// A silent coordinator keeps its locks for about as long as a failover takes. A slow transaction gets longer
/// when it is retried.
const MIN_HOLD_MS: u64 = 500;
const MAX_HOLD_MS: u64 = 2000;
const MAX_RETRY_DELAY_MS: u64 = 32;
const TIMED_OUT: Refusal =
    Refusal::constant(ErrorCode::Timeout, "the time ran out while earlier commands waited, nothing was done");

#[derive(Debug)]
pub struct Coordinator<N> {
    pub node: Rc<N>,
    client: u64,
    attempts: Cell<u64>,
}

/// A request whose keys are all in `raft` groups.
#[derive(Clone, Debug)]
pub struct Job {
    pub call: Call,
    pub options: Option<Box<RequestOptions>>,
    /// Its only group has found that it needs others.
    pub was_refused: bool,
}

impl<N: Node> Coordinator<N> {
    pub fn new(node: Rc<N>, client: u64) -> Self {
        Coordinator { node, client, attempts: Cell::new(0) }
    }

    /// Runs the job in its only group, or else across groups. It is retried until `until_ms`.
    /// A job that is no longer wanted once it has its locks is refused.
    pub async fn run(&self, job: &Job, until_ms: u64, is_wanted: &dyn Fn() -> bool) -> Reply {
        let (node, mut began_ms) = (&*self.node, self.node.cluster_ms());
        let (mut may_be_direct, mut hold_ms, mut delay_ms) = (!job.was_refused, MIN_HOLD_MS, 0);
        let (mut reason, mut permit) = (TIMED_OUT, None);
        while node.now_ms() < until_ms {
            node.await_keys(&job.call).await;
            let (placement, started_ms) = (node.placement(), node.now_ms());
            let only = placement.only_group(&job.call).filter(|group| placement.elects(*group));
            let reply = match (&job.call, only.filter(|_| may_be_direct || !placement.joins_groups())) {
                (call, Some(group)) => {
                    node.request((group, Routed::by(&placement)), call.clone(), job.options.clone()).await
                }
                (call, None) if !call.keys().all(|key| Joined(&placement).contains(key, false)) => {
                    return Reply::Refused(Refusal::try_again(
                        "the keys moved to another strategy meanwhile, nothing was done",
                    ));
                }
                (Call::Fingerprint { keys }, None) => self.watch(keys).await,
                (call, None) if permit.is_none() => {
                    permit = admission::admit(node, self.client, call, until_ms).await;
                    if permit.is_none() {
                        return Reply::Refused(OVERLOADED);
                    }
                    // With the age of its arrival it would end the attempts that were admitted before it.
                    began_ms = node.cluster_ms();
                    // The placement may have changed meanwhile.
                    continue;
                }
                (_, None) => {
                    let number = self.attempts.replace(self.attempts.get() + 1);
                    let id = AttemptId {
                        began_ms,
                        node: node.id().0,
                        connection: node.author_of(self.client),
                        number,
                    };
                    Attempt::new(&self.node, &placement, id, job, (hold_ms as u32, until_ms))
                        .run(is_wanted)
                        .await
                }
            };
            if let (Reply::Done(value), Some(permit)) = (&reply, &mut permit) {
                permit.reply_bytes = Some(memory_of(value));
            }
            match reply {
                Reply::Refused(refusal) if refusal.invites_retry() || refusal.needs_transaction() => {
                    reason = refusal
                }
                reply => return reply,
            }
            may_be_direct &= !reason.needs_transaction();
            hold_ms = (2 * (node.now_ms() - started_ms)).clamp(hold_ms, MAX_HOLD_MS);
            if delay_ms > 0 {
                node.sleep(Duration::from_millis(delay_ms)).await;
            }
            delay_ms = (2 * delay_ms).clamp(1, MAX_RETRY_DELAY_MS);
        }
        Reply::Refused(reason)
    }

    /// The fingerprints need not be of one moment, since each is checked by itself.
    async fn watch(&self, keys: &[Bytes]) -> Reply {
        let (placement, mut groups) = (self.node.placement(), BTreeMap::<_, Vec<usize>>::new());
        for (index, key) in keys.iter().enumerate() {
            groups.entry(placement.group_at(placement.location_of(key))).or_default().push(index);
        }
        let replies = join_all(groups.iter().map(|(group, indexes)| {
            let call = Call::Fingerprint { keys: indexes.iter().map(|index| keys[*index].clone()).collect() };
            self.node.request((*group, Routed::by(&placement).without_atomicity()), call, None)
        }));
        let mut fingerprints = vec![Value::Null; keys.len()];
        for (reply, indexes) in replies.await.into_iter().zip(groups.values()) {
            let Reply::Done(Value::Array(values)) = reply else { return reply };
            indexes.iter().zip(values).for_each(|(index, value)| fingerprints[*index] = value);
        }
        Reply::Done(Value::Array(fingerprints))
    }
}

async fn join_all<T>(futures: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut all: Vec<_> = futures.map(|future| (Box::pin(future), None)).collect();
    poll_fn(|cx| {
        for (future, output) in all.iter_mut().filter(|(_, output)| output.is_none()) {
            if let Poll::Ready(ready) = future.as_mut().poll(cx) {
                *output = Some(ready);
            }
        }
        if all.iter().all(|(_, output)| output.is_some()) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    all.into_iter().filter_map(|(_, output)| output).collect()
}
