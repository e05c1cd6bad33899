//! Runs reads across groups [without locks](consort_cluster::model::unchanged_reads), unless they keep
//! meeting writes.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_cluster::Placement;
use consort_cluster::contract::outbox::is_read_only;
use consort_cluster::model::cross_group::Joined;
use consort_cluster::model::request::{Admin, Call, Reply};
use consort_cluster::model::unchanged_reads::{Finding, MAX_KEYS, ReadReport, reads_named_keys};
use consort_cluster::model::version::Version;
use consort_data::cross_group::{Execution, Progress, Step, StepReply, Validity};
use consort_data::{KeyLocator, Stamp};
use consort_resp::Value;
use consort_types::{PartitionId, planted};

use super::Coordinator;
use super::plan::{GroupCommand, Plan};
use crate::bug::Bug;
use crate::job::Job;
use crate::node::{Node, Routed, unless};
use crate::read_queues::{Positions, Read};

/// The first attempt may only learn the groups' positions. Keys that change during two more are written too
/// often to be read without locks.
const ATTEMPTS: usize = 3;
/// A script whose calls depend on each other for longer is likely to meet a write.
const MAX_ROUND_TRIPS: usize = 4;
const MAX_JOB_KEYS: usize = 4 * MAX_KEYS;

enum Failure {
    /// Another attempt may succeed.
    MetWrite,
    NeedsLocks,
}

fn read_of(step: Step) -> Option<Read> {
    match (step.command().map(|(command, _)| command), step) {
        (Some(command), Step::Run(arguments)) => {
            reads_named_keys(command, &arguments).then_some(Read::Command(command, arguments))
        }
        (_, step) => step.operand().is_some().then_some(Read::Operand(step)),
    }
}

impl<N: Node> Coordinator<N> {
    /// Returns `None` if the job must run as a transaction with locks.
    pub(super) async fn read_unlocked(&self, job: &Job, placement: &Placement) -> Option<Value> {
        let is_plain = job.options.as_ref().is_none_or(|options| !options.wants_position)
            && job.call.token().is_none()
            && job.call.watched_keys().next().is_none();
        // Only its run shows whether a script writes. One that computes its keys nearly always does.
        let may_read =
            is_read_only(&job.call) || (job.call.has_script() && !job.was_refused && !job.is_batch);
        (is_plain && may_read && placement.version >= Version::V6 && placement.moving.is_none())
            .then_some(())?;
        self.node.transaction_queues().reads.forget_dropped_groups(placement);
        for _ in 0..ATTEMPTS {
            let attempt = match Plan::of(&job.call, placement) {
                Some(plan) => self.read_planned(plan, &job.call, placement).await,
                None => self.read_in_rounds(job, placement).await,
            };
            match attempt {
                Ok(reply) => {
                    consort_types::reached!("transaction.read_unlocked");
                    if placement.raft_groups.is_empty()
                        || job.call.keys().all(|key| placement.keyspace_of(key) == 0)
                    {
                        self.node.count_spanning(&job.call);
                    }
                    return Some(reply);
                }
                Err(Failure::MetWrite) => consort_types::reached!("transaction.unlocked_read_met_write"),
                Err(Failure::NeedsLocks) => break,
            }
        }
        None
    }

    async fn read_planned(
        &self,
        mut plan: Plan,
        call: &Call,
        placement: &Placement,
    ) -> Result<Value, Failure> {
        let read = |step: &mut GroupCommand| {
            (step.group, Read::Command(step.command, std::mem::take(&mut step.arguments)))
        };
        let (replies, validity) =
            self.read(plan.steps.iter_mut().map(read).collect(), None, placement).await?;
        // Otherwise one group might show a key, while another has expired one with that deadline.
        if validity.from_ms > validity.until_ms && !planted!(self, Bug::UnlockedReadIgnoresTime) {
            return Err(Failure::NeedsLocks);
        }
        Ok(plan.reply_to(call, replies.into_iter()))
    }

    /// Runs scripts, and commands that combine the values of several groups. The reads of all round trips
    /// have the same positions, and so are one snapshot.
    async fn read_in_rounds(&self, job: &Job, placement: &Placement) -> Result<Value, Failure> {
        let (node, commands) = (&*self.node, Vec::from_iter(job.call.commands()));
        let (id, mut positions) =
            (self.attempt_id(node.cluster_ms()), node.transaction_queues().reads.positions());
        let stamp = Stamp { time_ms: id.began_ms, seed: id.hash(0), ..Stamp::default() };
        let mut execution = Execution::new(&commands, &[], stamp);
        execution.is_batch = job.is_batch;
        for _ in 0..=MAX_ROUND_TRIPS {
            let steps = match self.advance(&mut execution, &job.call, &Joined(placement)).0 {
                // The groups keep the `TIME`s of scripts in order only under locks.
                Progress::Done(_) | Progress::Steps(_) if execution.script_us() > 0 => break,
                Progress::Done(mut replies) if matches!(job.call, Call::Command { .. }) => {
                    return Ok(replies.remove(0));
                }
                Progress::Done(replies) => return Ok(Value::Array(replies)),
                Progress::Steps(steps) => steps,
                Progress::Restarted => continue,
                Progress::Failed(_) => break,
            };
            let counts = Vec::from_iter(steps.iter().map(|(group, steps)| (*group, steps.len())));
            let steps =
                steps.into_iter().flat_map(|(group, steps)| steps.into_iter().map(move |it| (group, it)));
            let reads: Option<_> =
                steps.map(|(group, step)| Some((PartitionId(group), read_of(step)?))).collect();
            if planted!(self, Bug::PositionsRenewedEachRound) {
                positions = node.transaction_queues().reads.positions();
            }
            let (replies, validity) =
                self.read(reads.ok_or(Failure::NeedsLocks)?, Some(&positions), placement).await?;
            consort_types::reached!("transaction.unlocked_round");
            let mut replies = replies.into_iter().map(|value| StepReply { value, has_written: false });
            let by_group =
                counts.into_iter().map(|(group, count)| (group, replies.by_ref().take(count).collect()));
            execution.on_replies(BTreeMap::from_iter(by_group));
            execution.on_validity(validity);
        }
        Err(Failure::NeedsLocks)
    }

    /// One round trip. Returns a reply for each read, and the times at which all of them hold.
    async fn read(
        &self,
        reads: Vec<(PartitionId, Read)>,
        earlier: Option<&Positions>,
        placement: &Placement,
    ) -> Result<(Vec<Value>, Validity), Failure> {
        if reads.iter().map(|(_, read)| read.weight()).sum::<usize>() > MAX_JOB_KEYS {
            return Err(Failure::NeedsLocks);
        }
        let counts = (placement.partition_count(), placement.keyspaces_numbered);
        let spawn = |group| {
            self.node.spawn(send_reads(Coordinator::new(self.node.clone(), self.client, self.planted), group))
        };
        let snapshot = self.node.transaction_queues().reads.begin(reads, (counts, earlier), spawn);
        let (findings, from_ms) = snapshot.complete().await;
        let (mut replies, count, mut valid_until_ms) =
            (Vec::with_capacity(findings.len()), findings.len(), u64::MAX);
        for finding in findings {
            match finding {
                Finding::Unchanged { reply, until_ms } => {
                    replies.push(reply);
                    valid_until_ms = valid_until_ms.min(until_ms);
                }
                Finding::Changed => {}
                Finding::Declined => return Err(Failure::NeedsLocks),
            }
        }
        match replies.len() == count {
            true => Ok((replies, Validity { from_ms, until_ms: valid_until_ms })),
            false => Err(Failure::MetWrite),
        }
    }
}

/// Sends the queued reads for a group until none is left.
async fn send_reads<N: Node>(coordinator: Coordinator<N>, group: PartitionId) {
    let node = &*coordinator.node;
    let queues = &node.transaction_queues().reads;
    while let Some((mut reads, (partition_count, keyspaces), targets)) = queues.take(group) {
        let routed = Routed { partition_count, keyspaces };
        let ask = async |reads| {
            let timeout = node.sleep(Duration::from_millis(coordinator.group_timeout_ms()));
            let request =
                node.request((group, routed), Call::Admin(Admin::UnchangedReads(Box::new(reads))), None);
            let Ok(Reply::Done(report)) = unless(timeout, request).await else { return None };
            ReadReport::from_value(report)
        };
        if planted!(coordinator, Bug::PositionLearnedTooLate) {
            reads.since = ask(reads.clone()).await.map_or(reads.since, |report| report.position);
        }
        queues.complete(group, targets, ask(reads).await);
    }
}
