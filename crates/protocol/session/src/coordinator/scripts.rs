//! Runs a pipeline with scripts that needs its order only within each group.
//!
//! Any run of a script may compute a key of another group, so no later request may take effect before the
//! script has run. Each leader therefore runs its requests in memory first. Those before the first script
//! that has left its slots then commit, in each group by itself.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::atomic::Ordering;

use consort_cluster::admission::OVERLOADED;
use consort_cluster::contract::wire::encode_value;
use consort_cluster::model::cross_group::{
    AttemptId, BatchMode, CommitBatch, RunBatch, TransactionRequest, Verb,
};
use consort_cluster::model::request::{Call, Reply};
use consort_cluster::model::token::reply_for_retries;
use consort_data::cross_group::{Obstacle, Requests};
use consort_resp::Value;
use consort_types::{PartitionId, planted};

use super::batch::join;
use super::{Coordinator, MIN_HOLD_MS, TIMED_OUT, join_all, outcome, values_of};
use crate::bug::Bug;
use crate::job::{Job, MAX_BATCH_COMMANDS, Part, PartState, weight_of};
use crate::node::Node;

/// If a script leaves its slots after fewer requests, the next ones likely do too, and share its transaction.
const MIN_REQUESTS_BETWEEN: usize = 16;

/// The unanswered requests, each with its index in the pipeline.
type Unanswered = VecDeque<(usize, Rc<Part>)>;
/// The requests that a group has run, with their replies.
type Ran<'p> = Vec<(&'p Part, Value)>;

impl<N: Node> Coordinator<N> {
    /// Passes on each reply with the index of its job.
    pub(crate) async fn run_scripts(
        &self,
        jobs: Vec<Job>,
        mut until_ms: u64,
        mut complete: impl FnMut(usize, Reply),
    ) {
        let mut parts = Unanswered::from_iter(jobs.into_iter().map(Part::new).enumerate());
        let (mut max_count, mut stayed) = (parts.len(), 0);
        while let Some((_, first)) = parts.front() {
            let suits_batch = |part: &&Rc<Part>| {
                part.state.get() == PartState::Waiting
                    && self.group_of(part).is_some_and(|group| !self.may_be_down(group))
            };
            let next = parts.iter().take(max_count).map(|(_, part)| part);
            let batch = Vec::from_iter(next.take_while(suits_batch).cloned());
            let is_batch = batch.len() > 1
                && self.node.now_ms() < until_ms
                && !self.is_withdrawn.load(Ordering::Relaxed);
            let made_progress = if is_batch {
                self.run_batch(batch).await;
                true
            } else if first.leaves_slots() && std::mem::take(&mut stayed) < MIN_REQUESTS_BETWEEN {
                self.run_together(&parts, until_ms).await
            } else {
                self.run_first(&parts, until_ms).await
            };
            if made_progress {
                until_ms = self.node.now_ms() + self.node.request_timeout_ms();
            }
            let before = parts.len();
            parts.retain(|(index, part)| part.take_reply().map(|reply| complete(*index, reply)).is_none());
            if is_batch {
                stayed += before - parts.len();
                // What the leaders run beyond the first request that does not commit is wasted.
                if !parts.front().is_some_and(|(_, next)| next.leaves_slots()) {
                    max_count = 2 * (before - parts.len()).max(1);
                }
            }
        }
    }

    fn group_of(&self, part: &Part) -> Option<PartitionId> {
        let placement = self.node.borrow_placement();
        placement.only_group(&part.job.call).filter(|group| placement.elects(*group))
    }

    /// Runs the first request by itself. Returns whether the others get a new timeout.
    async fn run_first(&self, parts: &Unanswered, until_ms: u64) -> bool {
        let (node, first) = (&*self.node, &parts[0].1);
        let (job, group) =
            (Job { was_refused: first.leaves_slots(), ..first.job.clone() }, self.group_of(first));
        let mut reply = Reply::Refused(TIMED_OUT);
        match group.filter(|_| first.is_overtaken.get() && job.call.has_script()) {
            // Across groups it could see the later requests.
            Some(_) => {
                let mut delay_ms = 0;
                while let Some(group) = self.group_of(first).filter(|_| node.now_ms() < until_ms) {
                    reply = node.request((group, node.routed()), job.call.clone(), job.options.clone()).await;
                    if !matches!(&reply, Reply::Refused(it) if it.invites_retry() && !it.needs_transaction())
                    {
                        break;
                    }
                    self.back_off(&mut delay_ms).await;
                }
            }
            _ => self.run_pipeline(vec![job], until_ms, |own| reply = own).await,
        }
        let is_done = matches!(reply, Reply::Done(_));
        // A group that is down costs the requests for the others one timeout, and fails none of them.
        let is_down = !is_done && group.is_some_and(|group| self.may_be_down(group));
        let is_covered =
            |part: &Part| reply == Reply::Refused(OVERLOADED) || (is_down && self.group_of(part) == group);
        for (_, part) in parts.iter().filter(|(_, part)| is_covered(part)) {
            part.answer(if let Reply::Refused(_) = reply {
                reply.clone()
            } else {
                Reply::Refused(TIMED_OUT)
            });
        }
        first.answer(reply);
        is_done || is_down
    }

    /// Runs the first requests as one transaction across groups. Returns whether the last is done.
    async fn run_together(&self, parts: &Unanswered, until_ms: u64) -> bool {
        let (mut weight, mut is_done) = (0, false);
        let fitting = parts.iter().take_while(|(_, part)| {
            weight += weight_of(&part.job.call);
            weight <= MAX_BATCH_COMMANDS && !part.is_overtaken.get() && part.job.call.token().is_none()
        });
        let jobs = Vec::from_iter(
            fitting.map(|(_, part)| Job { was_refused: part.leaves_slots(), ..part.job.clone() }),
        );
        if jobs.is_empty() {
            return self.run_first(parts, until_ms).await;
        }
        let mut parts = parts.iter();
        let complete = |reply| {
            is_done = matches!(reply, Reply::Done(_));
            parts.next().expect("each job has one reply").1.answer(reply);
        };
        self.run_pipeline(jobs, until_ms, complete).await;
        is_done
    }

    /// Afterwards the first request no longer waits for a batch.
    async fn run_batch(&self, parts: Vec<Rc<Part>>) {
        let (node, first, group) = (&*self.node, parts[0].clone(), self.group_of(&parts[0]));
        let joined = join(parts.iter().map(|part| &part.job));
        let job = Job { parts, ..joined };
        if job.parts.iter().all(|part| self.group_of(part) == group && part.job.call.token().is_none()) {
            // It holds no locks, and so needs no queue.
            _ = self
                .attempt_batch(self.attempt_id(node.cluster_ms()), &job, (false, MIN_HOLD_MS), &|| ())
                .await;
        } else {
            self.run_in_turn(job, self.batch_deadline_ms(), self.until_withdrawn()).await;
        }
        if first.state.get() == PartState::Waiting {
            first.state.set(PartState::RunsAlone);
        }
    }

    /// Leaves the outcomes in the job's parts. After an error none of them has had an effect.
    pub(super) async fn attempt_batch(
        &self,
        id: AttemptId,
        job: &Job,
        (may_wait, hold_ms): (bool, u64),
        on_commit: &dyn Fn(),
    ) -> Result<(), Reply> {
        let routed = self.node.routed();
        let send = |group: PartitionId, verb: Verb| {
            outcome::request(
                &*self.node,
                (group, routed),
                TransactionRequest::new(id, verb),
                job.options.clone(),
            )
        };
        let discard = |group: &PartitionId| outcome::discard(&self.node, *group, id);
        let parts = Vec::from_iter(job.parts.iter().map_while(|part| Some((self.group_of(part)?, &**part))));
        let mut requests = BTreeMap::<_, Requests>::new();
        parts
            .iter()
            .for_each(|(group, part)| requests.entry(*group).or_default().push(part.job.call.commands()));
        let groups = Vec::from_iter(requests.keys().copied());
        let mode = match groups.len() {
            1 if parts.iter().all(|(_, part)| part.job.call.token().is_none()) => BatchMode::Commit,
            _ if may_wait => BatchMode::Wait,
            _ => BatchMode::Pin,
        };
        let run = |(group, requests)| {
            send(group, Verb::RunBatch(RunBatch { requests, mode, hold_ms: hold_ms as u32 }))
        };
        let replies = join_all(requests.into_iter().map(run)).await;
        if let (BatchMode::Commit, [unknown @ Reply::Unknown(_)]) = (mode, &replies[..]) {
            parts.iter().for_each(|(_, part)| settle(part, Value::Null, unknown));
            return Ok(());
        }
        let mut values = values_of(replies);
        if mode == BatchMode::Wait && values.is_ok() {
            values = values_of(join_all(groups.iter().map(|group| send(*group, Verb::PinBatch))).await)
                .and(values);
        }
        let values = values.inspect_err(|_| groups.iter().for_each(discard))?;
        let kept = self.keep_until_obstacle(&parts, groups.iter().copied().zip(values));
        on_commit();
        groups
            .iter()
            .filter(|group| mode != BatchMode::Commit && !kept.contains_key(group))
            .for_each(discard);
        let mut commits = Vec::new();
        for (group, ran) in kept {
            for (commit, ran) in divide_at_tokens(ran) {
                commits.push(async move {
                    let outcome = match mode {
                        BatchMode::Commit => Reply::Done(Value::OK),
                        _ => send(group, Verb::CommitBatch(commit)).await,
                    };
                    if matches!(outcome, Reply::Refused(_)) {
                        discard(&group);
                    }
                    ran.into_iter().for_each(|(part, value)| settle(part, value, &outcome));
                });
            }
        }
        join_all(commits.into_iter()).await;
        Ok(())
    }

    /// The requests before the first one that its leader has not run.
    fn keep_until_obstacle<'p>(
        &self,
        parts: &[(PartitionId, &'p Part)],
        replies: impl Iterator<Item = (PartitionId, Value)>,
    ) -> BTreeMap<PartitionId, Ran<'p>> {
        let elements = |reply| if let Value::Array(values) = reply { values } else { Vec::new() };
        let mut replies =
            BTreeMap::from_iter(replies.map(|(group, reply)| (group, elements(reply).into_iter())));
        let mut kept = BTreeMap::<_, Vec<_>>::new();
        for &(group, part) in parts {
            let state = match replies.get_mut(&group).and_then(Iterator::next) {
                Some(Value::Array(mut values)) => {
                    let only = values.pop_if(|_| matches!(part.job.call, Call::Command { .. }));
                    kept.entry(group).or_default().push((part, only.unwrap_or(Value::Array(values))));
                    continue;
                }
                Some(Value::Integer(code)) if code == Obstacle::LeavesSlots as i64 => PartState::LeavesSlots,
                Some(_) => PartState::RunsAlone,
                None => PartState::Waiting,
            };
            part.state.set(state);
            if !planted!(self, Bug::BatchCommitsBeyondScript) {
                break;
            }
        }
        kept
    }
}

fn divide_at_tokens(ran: Ran<'_>) -> Vec<(CommitBatch, Ran<'_>)> {
    let (count, mut commits, mut open) = (ran.len(), Vec::new(), Vec::new());
    for (end, (part, value)) in (1..).zip(ran) {
        let token =
            part.job.call.token().map(|token| (token.clone(), encode_value(&reply_for_retries(&value))));
        open.push((part, value));
        if token.is_some() || end == count {
            let commit = CommitBatch { requests: end - open.len()..end, token, is_last: end == count };
            commits.push((commit, std::mem::take(&mut open)));
        }
    }
    commits
}

/// `outcome` is that of the commit in the request's group.
fn settle(part: &Part, value: Value, outcome: &Reply) {
    match outcome {
        Reply::Done(_) => part.answer(Reply::Done(value)),
        Reply::Unknown(_) if part.job.call.commands().all(|(command, _)| command.is_read()) => {
            part.answer(Reply::Refused(outcome::NO_ANSWER));
        }
        Reply::Unknown(_) => part.answer(outcome.clone()),
        Reply::Refused(refusal) => {
            part.is_overtaken.set(true);
            if !refusal.invites_retry() {
                part.state.set(PartState::RunsAlone);
            }
        }
    }
}
