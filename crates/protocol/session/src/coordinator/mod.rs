//! Coordinates a connection's [transactions across groups](consort_cluster::model::cross_group).
//!
//! A coordinator stores nothing. `pipeline` chooses how requests run. Most reads do without locks
//! (`unlocked`), and most writes never wait for one (`independent`). For the others, `batch` joins
//! transactions and `attempt` runs their commands under locks. `commit` ends both kinds of writes, and
//! `outcome` finishes a transaction whose reply or coordinator was lost. `scripts` runs pipelines whose
//! scripts may need a transaction.

mod admission;
mod attempt;
mod batch;
mod commit;
mod independent;
mod outcome;
mod pipeline;
mod plan;
mod scripts;
mod unlocked;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::admission::OVERLOADED;
use consort_cluster::model::cross_group::{AttemptId, Joined, TransactionRequest, Verb};
use consort_cluster::model::refusal::{Refusal, Uncertainty};
use consort_cluster::model::request::{Call, Reply};
use consort_data::KeyLocator;
use consort_data::cross_group::{Execution, Progress};
use consort_data::reply_memory::memory_of;
use consort_resp::{ErrorCode, Value};
use consort_types::PartitionId;

use self::attempt::{Attempt, Retries};
pub use self::outcome::finish_orphan;
use crate::bug::Bug;
use crate::job::Job;
use crate::node::{Node, Routed, unless};

/// A silent coordinator keeps its locks for about as long as a failover takes. A slow transaction gets longer
/// when it is retried.
const MIN_HOLD_MS: u64 = 500;
const MAX_HOLD_MS: u64 = 2000;
const MAX_RETRY_DELAY_MS: u64 = 32;
const TIMED_OUT: Refusal =
    Refusal::constant(ErrorCode::Timeout, "the time ran out while earlier commands waited, nothing was done");
const OTHER_STRATEGY: Refusal =
    Refusal::constant(ErrorCode::TryAgain, "the keys moved to another strategy meanwhile, nothing was done");

#[derive(Debug)]
pub struct Coordinator<N> {
    node: Rc<N>,
    client: u64,
    /// Set when the node closes the client's connection.
    pub(crate) is_withdrawn: Arc<AtomicBool>,
    planted: Option<Bug>,
}

/// A transaction's ties to its [queue](crate::transaction_queues).
struct Turn<'a> {
    hot_key: Option<Bytes>,
    /// The groups for whose locks or leaders it waits, and since when.
    awaited: RefCell<BTreeMap<PartitionId, u64>>,
    is_wanted: &'a dyn Fn() -> bool,
    /// Called when the request leaves that releases the first locks.
    on_commit: &'a dyn Fn(),
}

impl<N: Node> Coordinator<N> {
    pub fn new(node: Rc<N>, client: u64, planted: Option<Bug>) -> Self {
        Coordinator { node, client, is_withdrawn: Arc::default(), planted }
    }

    fn until_withdrawn(&self) -> Box<dyn Fn() -> bool> {
        let is_withdrawn = self.is_withdrawn.clone();
        Box::new(move || !is_withdrawn.load(Ordering::Relaxed))
    }

    /// Runs the job in its only group, or else across groups. Failures are retried until `until_ms`.
    pub(crate) async fn run(&self, mut job: Job, until_ms: u64, is_wanted: Box<dyn Fn() -> bool>) -> Reply {
        let (node, mut reason, mut delay_ms) = (&*self.node, TIMED_OUT, 0);
        while node.now_ms() < until_ms {
            node.await_keys(&job.call).await;
            if self.is_withdrawn.load(Ordering::Relaxed) {
                // This refusal covers the rest of the pipeline.
                return Reply::Refused(OVERLOADED);
            }
            let placement = node.placement();
            let only = placement.only_group(&job.call).filter(|group| placement.elects(*group));
            let reply = match (&job.call, only.filter(|_| !job.was_refused || !placement.joins_groups())) {
                (call, Some(group)) => {
                    node.request((group, Routed::by(&placement)), call.clone(), job.options.clone()).await
                }
                (call, None) if self.has_left(call) => return Reply::Refused(OTHER_STRATEGY),
                (Call::Fingerprint { keys }, None) => self.watch(keys).await,
                (call, None) => {
                    let mut groups: BTreeSet<_> =
                        call.keys().map(|key| placement.group_at(placement.location_of(key))).collect();
                    groups.retain(|group| self.may_be_down(*group));
                    if groups.is_empty()
                        && let Some(reply) = self.read_unlocked(&job, &placement).await
                    {
                        return Reply::Done(reply);
                    }
                    match self.await_groups(&groups, &job, until_ms).await {
                        Ok(()) => return self.run_in_turn(job, until_ms, is_wanted).await,
                        Err(reply) => reply,
                    }
                }
            };
            match reply {
                Reply::Refused(refusal) if refusal.invites_retry() || refusal.needs_transaction() => {
                    reason = refusal
                }
                reply => return reply,
            }
            job.was_refused |= reason.needs_transaction();
            self.back_off(&mut delay_ms).await;
        }
        Reply::Refused(reason)
    }

    /// Makes attempts. Neither a conflict, a finished split nor a long run counts against `until_ms`.
    async fn run_across(&self, job: &Job, until_ms: u64, turn: &Turn<'_>) -> Reply {
        let (node, timeout_ms) = (&*self.node, until_ms.saturating_sub(self.node.now_ms()));
        // Dividing a batch would add to the load for which it waits.
        let admitted_by_ms = if job.is_batch { node.now_ms() + node.request_timeout_ms() } else { until_ms };
        let (mut permit, mut until_ms) =
            match admission::admit(self, [&job.call].into_iter(), admitted_by_ms).await {
                Ok(admitted) => admitted,
                Err(refusal) => return Reply::Refused(refusal),
            };
        if job.is_batch {
            until_ms = node.now_ms() + timeout_ms;
        }
        // With the age of its arrival it would end the attempts that were admitted before it.
        let began_ms = node.cluster_ms();
        let last_ms = until_ms.max(node.now_ms() + node.script_timeout_ms());
        let mut retries = Retries { hold_ms: MIN_HOLD_MS, last_ms, ..Retries::default() };
        let (mut reason, mut delay_ms) = (TIMED_OUT, 0);
        while node.now_ms() < until_ms {
            turn.awaited.replace(retries.down.iter().map(|group| (*group, node.now_ms())).collect());
            let awaited = self.await_groups(&retries.down, job, until_ms).await;
            node.await_keys(&job.call).await;
            let (placement, started_ms) = (node.placement(), node.now_ms());
            let reply = match awaited {
                _ if self.has_left(&job.call) => return Reply::Refused(OTHER_STRATEGY),
                Err(reply) => reply,
                Ok(()) if !job.parts.is_empty() => {
                    let locking = (reason == Refusal::LocksLost, retries.hold_ms);
                    if locking.0 || turn.hot_key.is_some() {
                        node.transaction_queues().note_contention(&job.call, started_ms);
                    }
                    let attempt = self.attempt_batch(self.attempt_id(began_ms), job, locking, turn.on_commit);
                    attempt.await.err().unwrap_or(Reply::Done(Value::OK))
                }
                Ok(()) => {
                    retries.up.append(&mut retries.down);
                    let id = self.attempt_id(began_ms);
                    Attempt::new(self, &placement, id, (job, turn), &mut retries).run().await
                }
            };
            if let Reply::Done(value) = &reply {
                permit.reply_bytes = Some(memory_of(value));
            }
            match reply {
                Reply::Refused(refusal) if refusal.invites_retry() => reason = refusal,
                reply => return reply,
            }
            // A longer attempt may have lost its locks to a slow disk, and not to another transaction.
            if reason == Refusal::LocksLost && node.now_ms() < started_ms + retries.hold_ms {
                self.count_lock_wait(job, started_ms);
            }
            let has_split = node.routed().partition_count > placement.partition_count();
            if reason == Refusal::LocksLost || has_split || retries.answered_ms > started_ms + timeout_ms / 2
            {
                until_ms = last_ms.min(node.now_ms() + timeout_ms);
            }
            retries.hold_ms = retries.hold_ms.max(MAX_HOLD_MS.min(2 * (node.now_ms() - started_ms)));
            self.back_off(&mut delay_ms).await;
        }
        Reply::Refused(reason)
    }

    fn attempt_id(&self, began_ms: u64) -> AttemptId {
        let (node, number) = (&*self.node, self.node.transaction_queues().next_number());
        AttemptId { began_ms, node: node.id().0, connection: node.author_of(self.client), number }
    }

    /// Also returns how many milliseconds the commands have run.
    fn advance(&self, execution: &mut Execution<'_>, call: &Call, groups: &Joined<'_>) -> (Progress, u64) {
        let (before_ms, progress) = (self.node.now_ms(), execution.advance(groups));
        let ran_ms = self.node.now_ms() - before_ms;
        if ran_ms > 0 {
            self.node.count_execution(self.node.author_of(self.client), call, Duration::from_millis(ran_ms));
        }
        (progress, ran_ms)
    }

    fn count_lock_wait(&self, job: &Job, since_ms: u64) {
        let commands = if job.is_batch { job.call.commands().count() as u64 } else { 1 };
        let lost_ms = self.node.now_ms().saturating_sub(since_ms) * commands;
        self.node.count_lock_wait(&job.call, Duration::from_millis(lost_ms));
    }

    fn has_left(&self, call: &Call) -> bool {
        let placement = self.node.borrow_placement();
        !call.keys().all(|key| Joined(&placement).contains(key, false))
    }

    async fn back_off(&self, delay_ms: &mut u64) {
        if *delay_ms > 0 {
            self.node.sleep(Duration::from_millis(*delay_ms)).await;
        }
        *delay_ms = (2 * *delay_ms).clamp(1, MAX_RETRY_DELAY_MS);
    }

    /// How long a group has to answer a request that waits for no lock. The rest of the request timeout is
    /// left for a transaction that does, and that finds the reason for a failure.
    fn group_timeout_ms(&self) -> u64 {
        (self.node.request_timeout_ms() / 8).min(MAX_HOLD_MS)
    }

    fn may_be_down(&self, group: PartitionId) -> bool {
        self.node.transaction_queues().silent_groups.borrow().contains(&group)
            || self.node.lacks_leader(group)
    }

    /// Waits, without any lock, until the groups answer.
    async fn await_groups(
        &self,
        groups: &BTreeSet<PartitionId>,
        job: &Job,
        until_ms: u64,
    ) -> Result<(), Reply> {
        let node = &*self.node;
        let replies =
            join_all(groups.iter().filter(|group| node.borrow_placement().has(**group)).map(|group| {
                let request = TransactionRequest::new(AttemptId::default(), Verb::DependsOn(Vec::new()));
                outcome::request(node, (*group, node.routed()), request, None)
            }));
        if !job.is_batch || groups.is_empty() {
            return values_of(replies.await).map(drop);
        }
        let timeout = node.sleep(Duration::from_millis(until_ms.saturating_sub(node.now_ms())));
        values_of(unless(timeout, replies).await.map_err(|()| Reply::Refused(TIMED_OUT))?).map(drop)
    }

    /// The fingerprints need not be of one moment, since each is checked by itself.
    async fn watch(&self, keys: &[Bytes]) -> Reply {
        let (placement, mut groups) = (self.node.placement(), BTreeMap::<_, Vec<usize>>::new());
        for (index, key) in keys.iter().enumerate() {
            groups.entry(placement.group_at(placement.location_of(key))).or_default().push(index);
        }
        let replies = join_all(groups.iter().map(|(group, indexes)| {
            let call = Call::Fingerprint { keys: indexes.iter().map(|index| keys[*index].clone()).collect() };
            self.node.request((*group, Routed::by(&placement)), call, None)
        }));
        let mut fingerprints = vec![Value::Null; keys.len()];
        for (reply, indexes) in replies.await.into_iter().zip(groups.values()) {
            let Reply::Done(Value::Array(values)) = reply else { return reply };
            indexes.iter().zip(values).for_each(|(index, value)| fingerprints[*index] = value);
        }
        Reply::Done(Value::Array(fingerprints))
    }
}

/// The values of requests before the decision, where a lost reply only ends the attempt. Of several failures,
/// one that a retry would meet again is reported.
fn values_of(replies: Vec<Reply>) -> Result<Vec<Value>, Reply> {
    let (mut values, mut failure) = (Vec::new(), None);
    for reply in replies {
        match reply {
            Reply::Done(value) if !value.is_error() => values.push(value),
            Reply::Refused(refusal) if refusal.invites_retry() => failure = Some(refusal),
            Reply::Unknown(Uncertainty::Other(_)) => failure = Some(outcome::NO_ANSWER),
            lasting => return Err(lasting),
        }
    }
    failure.map_or(Ok(values), |refusal| Err(Reply::Refused(refusal)))
}

pub(crate) async fn join_all<T>(futures: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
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
