//! Runs several jobs as one transaction: those of a pipeline, or those that have gathered in a
//! [queue](crate::transaction_queues). If that is refused, each runs by itself and gets its own answer.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use consort_cluster::admission::OVERLOADED;
use consort_cluster::model::request::{Call, Reply, RequestOptions};
use consort_cluster::model::run::separate;
use consort_data::KeyLocator;
use consort_data::script::is_script_command;
use consort_resp::Value;
use consort_types::planted;

use super::{Coordinator, MIN_HOLD_MS, TIMED_OUT, Turn};
use crate::bug::Bug;
use crate::job::Job;
use crate::node::{Node, unless};
use crate::transaction_queues::{Member, Outcome};

/// The part of the request timeout in which a batch is retried. The failing group may concern only one job.
const TIMEOUT_DIVISOR: u64 = 4;

pub(super) fn join<'j>(jobs: impl Iterator<Item = &'j Job> + Clone) -> Job {
    let commands = jobs.clone().flat_map(|job| job.call.commands());
    let commands = commands.map(|(command, arguments)| (command, arguments.to_vec())).collect();
    let parts = jobs.clone().flat_map(|job| job.parts.iter().cloned()).collect();
    let author = jobs.into_iter().find_map(|job| job.options.as_ref()?.author);
    let options = RequestOptions { author, ..RequestOptions::default() }.boxed();
    Job {
        call: Call::Transaction { commands, watches: Vec::new() },
        options,
        was_refused: false,
        is_batch: true,
        parts,
    }
}

/// Divides the reply to [joined](join) jobs. Returns `None` if they have had no effect.
fn divide<'j>(jobs: impl Iterator<Item = &'j Job>, reply: Reply) -> Option<Vec<Reply>> {
    let mut replies = match reply {
        Reply::Done(Value::Array(replies)) => replies.into_iter(),
        Reply::Unknown(_) => return Some(jobs.map(|_| reply.clone()).collect()),
        _ => return None,
    };
    let reply_to = |job: &Job| match &job.call {
        Call::Transaction { commands, .. } => Value::Array(replies.by_ref().take(commands.len()).collect()),
        _ => replies.next().expect("every command has a reply"),
    };
    Some(jobs.map(reply_to).map(Reply::Done).collect())
}

/// The reply to a run whose commands have run separately.
pub(super) fn join_replies(mut replies: Vec<Reply>) -> Reply {
    // After a refusal, the rest of the pipeline gets no more time.
    let are_refused = replies.iter().all(|reply| matches!(reply, Reply::Refused(_)));
    match are_refused || replies.iter().all(|reply| matches!(reply, Reply::Unknown(_))) {
        true => replies.swap_remove(0),
        false => Reply::Done(Value::Array(replies.into_iter().map(Reply::into_value).collect())),
    }
}

impl<N: Node> Coordinator<N> {
    pub(super) fn batch_deadline_ms(&self) -> u64 {
        self.node.now_ms() + self.node.request_timeout_ms() / TIMEOUT_DIVISOR
    }

    /// Runs a connection's jobs as one, and passes on each reply.
    pub(super) async fn run_joined(
        &self,
        jobs: Vec<Job>,
        mut until_ms: u64,
        mut complete: impl FnMut(Reply),
    ) {
        if (jobs.len() > 1 || jobs[0].is_coalesced()) && self.node.now_ms() < until_ms {
            let reply = self.run(join(jobs.iter()), self.batch_deadline_ms(), self.until_withdrawn()).await;
            if reply == Reply::Refused(OVERLOADED) {
                return jobs.iter().for_each(|_| complete(reply.clone()));
            }
            if let Some(replies) = divide(jobs.iter(), reply) {
                return replies.into_iter().for_each(complete);
            }
            until_ms = self.node.now_ms() + self.node.request_timeout_ms();
        }
        let mut is_overloaded = false;
        let mut run = async |job| {
            if is_overloaded {
                return Reply::Refused(OVERLOADED);
            }
            let reply = self.run(job, until_ms, self.until_withdrawn()).await;
            is_overloaded = reply == Reply::Refused(OVERLOADED);
            if matches!(reply, Reply::Done(_)) {
                until_ms = self.node.now_ms() + self.node.request_timeout_ms();
            }
            reply
        };
        for job in jobs {
            if !job.is_coalesced() {
                complete(run(job).await);
                continue;
            }
            let mut replies = Vec::new();
            for call in separate(&job.call) {
                replies.push(run(Job { was_refused: job.was_refused, ..Job::new(call, None) }).await);
            }
            complete(join_replies(replies));
        }
    }

    /// Runs a job across groups once the worker's earlier ones on its keys are committing.
    pub(super) async fn run_in_turn(
        &self,
        job: Job,
        until_ms: u64,
        is_wanted: Box<dyn Fn() -> bool>,
    ) -> Reply {
        let (node, placement) = (&*self.node, self.node.placement());
        let is_special = |options: &RequestOptions| options.author.is_some() || options.wants_position;
        let runs_alone = job.call.token().is_some()
            || job.call.watched_keys().next().is_some()
            || job.options.as_deref().is_some_and(is_special);
        // Scripts, and the groups of other keyspaces, may be much slower.
        let is_plain_pipeline = job.is_batch
            && job.call.commands().all(|(command, _)| command.has_keys() && !is_script_command(command))
            && (placement.raft_groups.is_empty()
                || job.call.keys().all(|key| placement.keyspace_of(key) == 0));
        let member = Rc::new(Member {
            job,
            client: self.client,
            queued_ms: Cell::new(0),
            timeout_ms: until_ms.saturating_sub(node.now_ms()),
            is_wanted,
            runs_alone: Cell::new(runs_alone),
            outcome: Cell::new(None),
            waker: Cell::new(None),
        });
        loop {
            member.queued_ms.set(node.now_ms());
            let joins_pipelines = is_plain_pipeline && !member.runs_alone.get();
            if let Some(queue) = node.transaction_queues().enter(member.clone(), joins_pipelines) {
                self.spawn_batch(queue, false);
            }
            let outcome = poll_fn(|cx| {
                member.waker.set(Some(cx.waker().clone()));
                member.outcome.take().map_or(Poll::Pending, Poll::Ready)
            });
            match outcome.await {
                Outcome::Answered(reply) => return reply,
                Outcome::RunsAlone => member.runs_alone.set(true),
            }
        }
    }

    /// If `is_late`, the batches behind the queue's next one do not wait for it either.
    fn spawn_batch(&self, queue: u64, is_late: bool) {
        let (node, planted) = (self.node.clone(), self.planted);
        self.node.spawn(async move {
            let Some((mut members, hot_key)) = node.transaction_queues().take_batch(queue) else { return };
            let coordinator = Coordinator::new(node, members[0].client, planted);
            for unwanted in members.extract_if(.., |member| !(member.is_wanted)()) {
                unwanted.finish(Outcome::Answered(Reply::Refused(TIMED_OUT)));
            }
            if hot_key.is_some() {
                members.iter().for_each(|it| coordinator.count_lock_wait(&it.job, it.queued_ms.get()));
            }
            let next = Cell::new(Some(queue));
            let pass_on =
                |is_late| next.take().into_iter().for_each(|it| coordinator.spawn_batch(it, is_late));
            let turn = Turn {
                hot_key,
                awaited: Default::default(),
                is_wanted: &|| members.iter().all(|member| (member.is_wanted)()),
                on_commit: &|| pass_on(false),
            };
            let unblock = async {
                if !is_late {
                    coordinator.await_obstacle(queue, &turn).await;
                }
                pass_on(true);
                pending::<()>().await;
            };
            let began_ms = coordinator.node.now_ms();
            let is_done = unless(coordinator.run_members(&members, &turn), unblock).await == Err(true);
            // Otherwise the batches would time out one after another.
            pass_on(!is_done && coordinator.node.now_ms() > began_ms + MIN_HOLD_MS);
        });
    }

    /// Ends once the batch has long waited for something that the later ones may not need. If they began
    /// whenever a batch is slow, the batches would become smaller, and so slower still.
    async fn await_obstacle(&self, queue: u64, turn: &Turn<'_>) {
        loop {
            self.node.sleep(Duration::from_millis(MIN_HOLD_MS / 4)).await;
            let Some(key) = self.node.transaction_queues().awaited_key(queue) else { continue };
            let (placement, awaited) = (self.node.placement(), turn.awaited.borrow());
            if !awaited.contains_key(&placement.group_at(placement.location_of(&key)))
                && awaited.values().any(|since_ms| since_ms + MIN_HOLD_MS <= self.node.now_ms())
            {
                return;
            }
        }
    }

    /// Returns false if the batch has failed.
    async fn run_members(&self, members: &[Rc<Member>], turn: &Turn<'_>) -> bool {
        let jobs = members.iter().map(|member| &member.job);
        let reply = match members {
            [] => return true,
            [only] => self.run_across(&only.job, self.node.now_ms() + only.timeout_ms, turn).await,
            _ => self.run_across(&join(jobs.clone()), self.batch_deadline_ms(), turn).await,
        };
        let is_done = matches!(reply, Reply::Done(_));
        match members {
            [only] => only.finish(Outcome::Answered(reply)),
            [first, ..] if is_done && !first.job.parts.is_empty() => {
                members.iter().for_each(|member| member.finish(Outcome::Answered(reply.clone())));
            }
            _ => self.answer(members, divide(jobs, reply)),
        }
        is_done
    }

    fn answer(&self, members: &[Rc<Member>], replies: Option<Vec<Reply>>) {
        let Some(mut replies) = replies else {
            return members.iter().for_each(|member| member.finish(Outcome::RunsAlone));
        };
        if planted!(self, Bug::BatchRepliesShifted) {
            replies.rotate_left(1);
        }
        for (member, reply) in members.iter().zip(replies) {
            let Job { call, options, .. } = &member.job;
            let runs_again = match &reply {
                // Only its own request makes a leader list a woken client again.
                Reply::Done(Value::Null | Value::NullArray | Value::Error(_)) => {
                    options.as_ref().is_some_and(|options| options.waiter.is_some())
                }
                Reply::Unknown(_) => {
                    call.commands().all(|(command, _)| command.is_read())
                        || planted!(self, Bug::UnknownBatchRepeated)
                }
                _ => false,
            };
            member.finish(if runs_again { Outcome::RunsAlone } else { Outcome::Answered(reply) });
        }
    }
}
