//! One attempt at a transaction: two-phase locking, then two-phase commit with the decision in the log of
//! one of its groups, the *home* group.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use consort_cluster::Placement;
use consort_cluster::contract::wire::encode_value;
use consort_cluster::model::cross_group::{
    AttemptId, FinalShare, Joined, RunReply, RunSteps, TransactionRequest, Verb,
};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Call, Reply};
use consort_cluster::model::token::reply_for_retries;
use consort_cluster::model::version::Version;
use consort_data::Stamp;
use consort_data::cross_group::{Execution, Groups, Progress, Step, StepReply};
use consort_resp::{ErrorCode, Value};
use consort_types::{PartitionId, planted};

use super::commit::Commit;
use super::{Coordinator, MIN_HOLD_MS, Turn, join_all, outcome, values_of};
use crate::bug::Bug;
use crate::job::Job;
use crate::node::{Node, Routed};

/// An attempt that keeps finding newer keys in the same groups locks those groups after this many restarts.
const MAX_RESTARTS: u32 = 2;

/// A group that the steps do not concern for this long is told that the attempt still runs.
const RENEWAL_MS: u64 = MIN_HOLD_MS / 4;
/// A script's next run, in which the coordinator is silent, may take this many times as long as its last.
const RUN_GROWTH: u64 = 8;

const MALFORMED: Refusal =
    Refusal::constant(ErrorCode::Generic, "a leader's reply is malformed, nothing was done");
const TOO_SLOW: Refusal = Refusal::constant(
    ErrorCode::Timeout,
    "the transaction took too long across groups, nothing was done: a hash tag keeps keys in one",
);

/// What the attempts at one transaction share.
#[derive(Default)]
pub(super) struct Retries {
    pub hold_ms: u64,
    /// No steps are sent after this time.
    pub last_ms: u64,
    /// When steps were last answered.
    pub answered_ms: u64,
    /// The groups that must answer before the next attempt, and those that have.
    pub down: BTreeSet<PartitionId>,
    pub up: BTreeSet<PartitionId>,
    /// See [`Execution::aborted`].
    pub aborted: BTreeMap<usize, Value>,
}

pub(super) struct Attempt<'a, N> {
    coordinator: &'a Coordinator<N>,
    node: &'a Rc<N>,
    placement: &'a Placement,
    id: AttemptId,
    job: &'a Job,
    turn: &'a Turn<'a>,
    retries: &'a mut Retries,
    time_ms: u64,
    /// See [`TransactionRequest::script_us`].
    script_us: Option<u64>,
    /// The groups that may hold locks, and must be told at the end that their share is discarded.
    locked: BTreeSet<PartitionId>,
    /// When each of them last got a request.
    sent_ms: BTreeMap<PartitionId, u64>,
    /// The groups whose steps have seen uncommitted writes.
    unapplied: BTreeSet<PartitionId>,
}

impl<'a, N: Node> Attempt<'a, N> {
    pub fn new(
        coordinator: &'a Coordinator<N>,
        placement: &'a Placement,
        id: AttemptId,
        (job, turn): (&'a Job, &'a Turn<'a>),
        retries: &'a mut Retries,
    ) -> Self {
        let node = &coordinator.node;
        Attempt {
            coordinator,
            node,
            placement,
            id,
            job,
            turn,
            retries,
            time_ms: node.cluster_ms(),
            script_us: (placement.version >= Version::V6).then_some(0),
            locked: BTreeSet::new(),
            sent_ms: BTreeMap::new(),
            unapplied: BTreeSet::new(),
        }
    }

    pub async fn run(mut self) -> Reply {
        let reply = self.execute().await.map_or_else(|reply| reply, Reply::Done);
        self.discard(|_| true);
        self.node.count_attempt(matches!(&reply, Reply::Refused(refusal) if refusal.invites_retry()));
        let partitions = self.sent_ms.keys().filter(|group| group.is_raft());
        if matches!(reply, Reply::Done(_)) && partitions.count() > 1 {
            self.node.count_spanning(&self.job.call);
        }
        reply
    }

    fn request(&self, verb: Verb) -> TransactionRequest {
        let request = TransactionRequest::new(self.id, verb);
        TransactionRequest { time_ms: Some(self.time_ms), script_us: self.script_us, ..request }
    }

    async fn send(&self, group: PartitionId, verb: Verb) -> Reply {
        let is_last = verb == Verb::Confirm { releases: true };
        let (route, options) =
            ((group, Routed::by(self.placement)), self.job.options.clone().filter(|_| is_last));
        let reply = outcome::request(&**self.node, route, self.request(verb), options).await;
        self.turn.awaited.borrow_mut().remove(&group);
        reply
    }

    fn discard(&mut self, is_selected: impl Fn(&PartitionId) -> bool) {
        for group in self.locked.extract_if(.., is_selected) {
            outcome::discard(self.node, group, self.id);
        }
    }

    /// The group of the first key, which inherits the token through splits and moves.
    fn token_group(&self) -> Option<u32> {
        self.job.call.token()?;
        Some(self.job.call.keys().next().map_or(0, |key| Joined(self.placement).owner_of(key)))
    }

    async fn execute(&mut self) -> Result<Value, Reply> {
        let (call, groups) = (&self.job.call, Joined(self.placement));
        let commands = Vec::from_iter(call.commands());
        let watches = if let Call::Transaction { watches, .. } = call { &watches[..] } else { &[] };
        let seed = self.id.hash(0);
        let stamp = Stamp { time_ms: self.time_ms, seed, ..Stamp::default() };
        let mut execution = Execution::new(&commands, watches, stamp);
        (execution.is_batch, execution.aborted) = (self.job.is_batch, self.retries.aborted.clone());
        if let Some(group) = self.token_group() {
            self.run_steps([(group, Default::default())].into(), &mut execution).await?;
        }
        let (mut restarts, mut group_count) = (0, 0);
        let mut replies = loop {
            let (progress, ran_ms) = self.coordinator.advance(&mut execution, call, &groups);
            self.retries.aborted.clone_from(&execution.aborted);
            let next_run_ms = (RUN_GROWTH * ran_ms).min(self.node.script_timeout_ms());
            self.retries.hold_ms = self.retries.hold_ms.max(next_run_ms);
            match progress {
                Progress::Steps(_) if self.node.now_ms() >= self.retries.last_ms => {
                    return Err(Reply::Refused(TOO_SLOW));
                }
                Progress::Steps(mut steps) => {
                    for step in steps.values_mut().flatten() {
                        if let Step::Move { arguments, staged, .. } = step {
                            *staged = self.stage(&arguments[1], &arguments[2], &mut execution).await?;
                        }
                    }
                    let replies = self.run_steps(steps, &mut execution).await?;
                    execution.on_replies(replies);
                }
                Progress::Restarted if group_count < self.locked.len() => group_count = self.locked.len(),
                Progress::Restarted if restarts < MAX_RESTARTS => restarts += 1,
                Progress::Restarted => {
                    let steps = self.locked.iter().map(|group| (group.0, vec![Step::lock_group()]));
                    self.run_steps(steps.collect(), &mut execution).await?;
                }
                Progress::Done(replies) => break replies,
                Progress::Failed(reply) => return Ok(reply),
            }
        };
        let reply =
            if matches!(call, Call::Command { .. }) { replies.remove(0) } else { Value::Array(replies) };
        self.script_us = self.script_us.map(|_| execution.script_us());
        let mut uses = execution.uses();
        let writer = uses.iter().find(|(_, used)| used.has_written).map(|(group, _)| *group);
        // The home group releases its locks first.
        let hot = self.turn.hot_key.as_ref().map(|key| groups.owner_of(key));
        let hot = hot.filter(|group| uses.get(group).is_some_and(|used| used.has_written));
        let home = self.token_group().or(hot).or(writer).inspect(|home| _ = uses.entry(*home).or_default());
        self.discard(|group| !uses.contains_key(&group.0));
        let begins_by_growing = execution.begins_by_growing();
        let share_of =
            |group: PartitionId| FinalShare { valid_steps: uses[&group.0].steps, begins_by_growing };
        match home {
            Some(_) if !(self.turn.is_wanted)() => return Err(Reply::Refused(TOO_SLOW)),
            Some(home) => self.commit(PartitionId(home), share_of, &reply).await?,
            None => self.confirm().await?,
        }
        Ok(reply)
    }

    /// Copies a large value to the group of `target`. Returns the number under which it is staged.
    async fn stage(
        &mut self,
        source: &Bytes,
        target: &Bytes,
        execution: &mut Execution<'_>,
    ) -> Result<u64, Reply> {
        let [from, to] = [source, target].map(|key| Joined(self.placement).owner_of(key));
        let (number, began_ms) =
            (self.id.hash(self.node.transaction_queues().next_number()), self.node.now_ms());
        for index in 0.. {
            let mut replies =
                self.run_steps([(from, vec![Step::Piece(source.clone(), index)])].into(), execution).await?;
            let piece = match replies.get_mut(&from).and_then(Vec::pop).map(|reply| reply.value) {
                Some(Value::Bulk(piece)) => piece,
                Some(Value::Null) => break,
                _ => return Err(Reply::Refused(MALFORMED)),
            };
            values_of(vec![self.send(PartitionId(to), Verb::Stage { number, piece }).await])?;
        }
        // On one partition the value would not have moved.
        self.retries.last_ms += self.node.now_ms() - began_ms;
        Ok(number)
    }

    async fn run_steps(
        &mut self,
        mut steps: BTreeMap<u32, Vec<Step>>,
        execution: &mut Execution<'_>,
    ) -> Result<BTreeMap<u32, Vec<StepReply>>, Reply> {
        let (Retries { down, up, .. }, now_ms) = (&mut *self.retries, self.node.now_ms());
        let new = steps.keys().map(|group| PartitionId(*group)).filter(|group| !self.locked.contains(group));
        down.extend(new.filter(|group| !up.contains(group) && self.coordinator.may_be_down(*group)));
        if !down.is_empty() {
            return Err(Reply::Refused(outcome::NO_ANSWER));
        }
        for (group, sent_ms) in &self.sent_ms {
            if now_ms >= sent_ms + RENEWAL_MS && !planted!(self.coordinator, Bug::LocksNotRenewed) {
                steps.entry(group.0).or_default();
            }
        }
        let sent = Vec::from_iter(steps.iter().map(|(group, steps)| (PartitionId(*group), steps.len())));
        self.turn.awaited.replace(sent.iter().map(|(group, _)| (*group, now_ms)).collect());
        self.sent_ms.extend(&*self.turn.awaited.borrow());
        let replies = join_all(steps.into_iter().map(|(group, steps)| {
            let valid_steps = execution.valid_steps(group);
            let token = self.job.call.token().filter(|_| self.token_group() == Some(group)).cloned();
            let (group, hold_ms) = (PartitionId(group), self.retries.hold_ms as u32);
            self.send(
                group,
                Verb::Run(RunSteps {
                    is_first: !self.locked.contains(&group),
                    valid_steps,
                    steps,
                    hold_ms,
                    token,
                }),
            )
        }))
        .await;
        self.locked.extend(sent.iter().map(|(group, _)| *group));
        let mut by_group = BTreeMap::new();
        for (value, (group, count)) in values_of(replies)?.into_iter().zip(sent) {
            match RunReply::from_value(value) {
                Some(RunReply::Repeated(reply)) => return Err(Reply::Done(reply)),
                Some(RunReply::Ran { replies, has_seen_pending, validity, earlier_us })
                    if replies.len() == count =>
                {
                    validity.into_iter().for_each(|validity| execution.on_validity(validity));
                    earlier_us.into_iter().for_each(|time_us| execution.on_earlier_script(time_us));
                    self.unapplied.extend(has_seen_pending.then_some(group));
                    by_group.insert(group.0, replies);
                }
                _ => return Err(Reply::Refused(MALFORMED)),
            }
        }
        self.retries.answered_ms = self.node.now_ms();
        self.time_ms = execution.time_ms();
        Ok(by_group)
    }

    /// Shows that there was a moment at which all locks were held and all values were committed.
    async fn confirm(&mut self) -> Result<(), Reply> {
        (self.turn.on_commit)();
        let unapplied = self.unapplied.intersection(&self.locked);
        values_of(
            join_all(unapplied.map(|group| self.send(*group, Verb::Confirm { releases: false }))).await,
        )?;
        values_of(
            join_all(self.locked.iter().map(|group| self.send(*group, Verb::Confirm { releases: true })))
                .await,
        )?;
        self.locked.clear();
        Ok(())
    }

    async fn commit(
        &mut self,
        home: PartitionId,
        share_of: impl Fn(PartitionId) -> FinalShare,
        reply: &Value,
    ) -> Result<(), Reply> {
        let others = Vec::from_iter(self.locked.iter().copied().filter(|group| *group != home));
        let prepare =
            |group: &PartitionId| self.send(*group, Verb::Prepare { share: share_of(*group), home });
        let is_followed = values_of(join_all(others.iter().map(prepare)).await)?.contains(&Value::OK);
        let token =
            self.job.call.token().map(|token| (token.clone(), encode_value(&reply_for_retries(reply))));
        (self.turn.on_commit)();
        self.locked.clear();
        let request = self.request(Verb::Commit { share: share_of(home), others, token });
        let (route, options) = ((home, Routed::by(self.placement)), self.job.options.clone());
        Commit { request, route, options, is_followed }.run(self.node).await
    }
}
