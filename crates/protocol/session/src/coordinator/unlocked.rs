//! Runs reads across groups [without locks](consort_cluster::model::unchanged_reads), unless they keep
//! meeting writes.

use std::ops::Range;
use std::time::Duration;

use consort_cluster::Placement;
use consort_cluster::model::request::{Admin, Call, Reply};
use consort_cluster::model::unchanged_reads::{Finding, MAX_KEYS, ReadReport};
use consort_cluster::model::version::Version;
use consort_data::route::Gather;
use consort_data::{KeyLocator, Route};
use consort_resp::Value;
use consort_types::{PartitionId, planted};

use super::Coordinator;
use crate::bug::Bug;
use crate::node::{Node, Routed, unless};
use crate::read_queues::GroupRead;
use crate::transaction_queues::Job;

/// The first attempt may only learn the groups' positions. Keys that change during two more are written too
/// often to be read without locks.
const ATTEMPTS: usize = 3;
/// The part of the request timeout in which a group must answer. The rest is left for locks and their errors.
const TIMEOUT_DIVISOR: u64 = 8;
const MAX_JOB_KEYS: usize = 4 * MAX_KEYS;

#[derive(Default)]
struct Plan {
    reads: Vec<GroupRead>,
    /// The commands that are divided, each with its reads.
    divided: Vec<(Range<usize>, Gather)>,
}

impl Plan {
    /// `None` unless the call has only simple reads of keys in `raft` groups.
    fn of(call: &Call, placement: &Placement) -> Option<Plan> {
        let (mut plan, mut words) = (Plan::default(), 0);
        for (command, arguments) in call.commands() {
            words += arguments.len() - 1;
            (command.is_simple_read() && words <= MAX_JOB_KEYS).then_some(())?;
            let read = |group, arguments| GroupRead { group, command, arguments };
            match consort_data::route(command, arguments, placement, 0).ok()? {
                Route::Location(location) => {
                    plan.reads.push(read(PartitionId(placement.group_of(location)), arguments.to_vec()))
                }
                Route::Scatter { parts, gather } => {
                    plan.divided.push((plan.reads.len()..plan.reads.len() + parts.len(), gather));
                    plan.reads
                        .extend(parts.into_iter().map(|part| read(PartitionId(part.group), part.arguments)));
                }
                Route::Server | Route::Every { .. } => return None,
            }
        }
        (!plan.reads.is_empty() && plan.reads.iter().all(|read| placement.elects(read.group))).then_some(plan)
    }

    /// Turns the replies to the reads into those to the commands.
    fn join(&self, replies: Vec<Value>) -> Vec<Value> {
        if self.divided.is_empty() {
            return replies;
        }
        let (mut replies, mut joined, mut next) = (replies.into_iter(), Vec::new(), 0);
        for (reads, gather) in &self.divided {
            joined.extend(replies.by_ref().take(reads.start - next));
            joined.push(gather.join(replies.by_ref().take(reads.len()).collect()));
            next = reads.end;
        }
        joined.extend(replies);
        joined
    }
}

impl<N: Node> Coordinator<N> {
    /// Returns `None` if the job must run as a transaction with locks.
    pub(super) async fn read_unlocked(&self, job: &Job, placement: &Placement) -> Option<Value> {
        let is_plain = job.options.as_ref().is_none_or(|options| !options.wants_position)
            && job.call.token().is_none()
            && job.call.watched_keys().next().is_none();
        (is_plain && placement.version >= Version::V6 && placement.moving.is_none()).then_some(())?;
        let (plan, queues) = (Plan::of(&job.call, placement)?, &self.node.transaction_queues().reads);
        queues.forget_dropped_groups(placement);
        for _ in 0..ATTEMPTS {
            let counts = (placement.partition_count(), placement.keyspaces_numbered);
            let spawn = |group| {
                self.node
                    .spawn(send_reads(Coordinator::new(self.node.clone(), self.client, self.planted), group))
            };
            let (findings, time_ms) = queues.begin(&plan.reads, counts, spawn).complete().await;
            let (mut replies, count) = (Vec::with_capacity(findings.len()), findings.len());
            for finding in findings {
                match finding {
                    // Otherwise one group might show a key, while another has expired one with that deadline.
                    Finding::Unchanged { reply, until_ms }
                        if time_ms <= until_ms || planted!(self, Bug::UnlockedReadIgnoresTime) =>
                    {
                        replies.push(reply)
                    }
                    Finding::Changed => {}
                    Finding::Unchanged { .. } | Finding::Declined => return None,
                }
            }
            if replies.len() == count {
                consort_types::reached!("transaction.read_unlocked");
                if plan.reads.iter().all(|read| read.group.is_raft()) {
                    self.node.count_spanning(&job.call);
                }
                let mut replies = plan.join(replies);
                return if matches!(job.call, Call::Command { .. }) {
                    replies.pop()
                } else {
                    Some(Value::Array(replies))
                };
            }
            consort_types::reached!("transaction.unlocked_read_met_write");
        }
        None
    }
}

/// Sends the queued reads for a group until none is left.
async fn send_reads<N: Node>(coordinator: Coordinator<N>, group: PartitionId) {
    let node = &*coordinator.node;
    let queues = &node.transaction_queues().reads;
    while let Some((mut reads, (partition_count, keyspaces), targets)) = queues.take(group) {
        let routed = Routed { partition_count, keyspaces };
        let ask = async |reads| {
            let timeout = node.sleep(Duration::from_millis(node.request_timeout_ms() / TIMEOUT_DIVISOR));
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
