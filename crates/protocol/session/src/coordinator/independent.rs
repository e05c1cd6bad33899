//! Runs the [independent](consort_cluster::model::independent) requests of several connections as one
//! transaction, which commits for each connection the requests before the first that some group has not run.
//!
//! The home group is asked first. An intent elsewhere may be aborted by asking the home group, which could
//! not refuse an attempt that reached it only afterwards.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use consort_cluster::Placement;
use consort_cluster::model::cross_group::{AttemptId, FinalShare, TransactionRequest, Verb};
use consort_cluster::model::independent::{IndependentReply, IndependentSteps, RanStep};
use consort_cluster::model::request::{Call, Reply};
use consort_data::cross_group::{is_fatal, lock_of};
use consort_data::route::keys_of;
use consort_resp::Value;
use consort_types::{PartitionId, planted};

use super::commit::Commit;
use super::plan::{GroupCommand, Plan};
use super::{Coordinator, MIN_HOLD_MS, admission, join_all, outcome};
use crate::bug::Bug;
use crate::node::{Node, Routed, unless};
use crate::write_queues::{Progress, Stop, Writer};

/// One connection's part of the transaction.
struct Member<'w> {
    writer: &'w Writer,
    /// The plan of each request that may still commit, with the number of its first step.
    requests: Vec<(Plan, usize)>,
    /// The numbers of all its steps, including those of dropped requests.
    numbers: Range<usize>,
    stop: Stop,
}

impl Member<'_> {
    fn steps(&self) -> impl Iterator<Item = (usize, &GroupCommand)> {
        self.requests.iter().flat_map(|(plan, first)| (*first..).zip(&plan.steps))
    }

    fn dropped(&self) -> Range<u32> {
        let kept = self.requests.last().map_or(self.numbers.start, |(plan, first)| first + plan.steps.len());
        kept as u32..self.numbers.end as u32
    }
}

struct Batch<'a, N> {
    coordinator: &'a Coordinator<N>,
    id: AttemptId,
    routed: Routed,
    members: Vec<Member<'a>>,
    /// By the number of a step: how it has run, and its reply.
    ran: Vec<Option<(RanStep, Value)>>,
    /// By the lock of a key: the first dropped step that has written it.
    dropped_writes: BTreeMap<u64, usize>,
    /// The time of each group that has been asked, or `None` if it has failed.
    times: BTreeMap<PartitionId, Option<u64>>,
    /// The groups that may hold locks.
    locked: BTreeSet<PartitionId>,
    time_ms: u64,
    is_followed: bool,
}

impl<N: Node> Coordinator<N> {
    /// Returns the progress of each writer.
    pub(super) async fn run_independent(&self, writers: &[Arc<Writer>]) -> Vec<Progress> {
        let node = &*self.node;
        let calls = || writers.iter().flat_map(|writer| &writer.calls);
        let until_ms = node.now_ms() + node.request_timeout_ms();
        let mut permit = match admission::admit(self, calls(), until_ms).await {
            Ok((permit, _)) => permit,
            Err(refusal) => {
                // A refusal of several connections may concern only one.
                let replies = Vec::from_iter((writers.len() == 1).then_some(Reply::Refused(refusal)));
                return writers
                    .iter()
                    .map(|_| Progress { replies: replies.clone(), stop: Stop::NeedsLocks })
                    .collect();
            }
        };
        let placement = node.placement();
        let mut batch = Batch::new(self, writers, &placement);
        let outcome = batch.run(&placement).await;
        let progress = batch.into_progress(&outcome);
        let replies = progress.iter().flat_map(|progress| &progress.replies);
        let values =
            replies.filter_map(|reply| if let Reply::Done(value) = reply { Some(value) } else { None });
        permit.reply_bytes =
            values.map(consort_data::reply_memory::memory_of).reduce(|sum, bytes| sum + bytes);
        progress
    }
}

impl<'a, N: Node> Batch<'a, N> {
    fn new(coordinator: &'a Coordinator<N>, writers: &'a [Arc<Writer>], placement: &Placement) -> Self {
        let (mut count, mut down) = (0, BTreeMap::new());
        let mut is_down = |group| *down.entry(group).or_insert_with(|| coordinator.may_be_down(group));
        let member = |writer: &'a Arc<Writer>| {
            let (start, mut requests, mut stop) = (count, Vec::new(), Stop::None);
            for call in &writer.calls {
                let plan = Plan::of(call, placement);
                let Some(plan) = plan.filter(|plan| !plan.steps.iter().any(|step| is_down(step.group)))
                else {
                    stop = Stop::NeedsLocks;
                    break;
                };
                let first = count;
                count += plan.steps.len();
                requests.push((plan, first));
            }
            Member { writer, requests, numbers: start..count, stop }
        };
        let (members, time_ms) = (writers.iter().map(member).collect(), coordinator.node.cluster_ms());
        Batch {
            coordinator,
            id: coordinator.attempt_id(time_ms),
            routed: Routed::by(placement),
            members,
            ran: vec![None; count],
            dropped_writes: BTreeMap::new(),
            times: BTreeMap::new(),
            locked: BTreeSet::new(),
            time_ms,
            is_followed: false,
        }
    }

    /// The groups of the requests that may still commit.
    fn groups(&self) -> BTreeSet<PartitionId> {
        self.members.iter().flat_map(Member::steps).map(|(_, step)| step.group).collect()
    }

    fn request(&self, verb: Verb) -> TransactionRequest {
        let request = TransactionRequest::new(self.id, verb);
        TransactionRequest { time_ms: Some(self.time_ms), script_us: Some(0), ..request }
    }

    async fn run(&mut self, placement: &Placement) -> Result<(), Reply> {
        let node = &self.coordinator.node;
        self.drop_failed();
        // A home group that is led here costs no round trip.
        let distance = |group: &PartitionId| {
            let leader = placement.get(*group).and_then(|placed| placed.wanted().first());
            (leader != Some(&node.id()), node.other_worker_of(*group).is_some())
        };
        let Some(home) = self.groups().into_iter().min_by_key(distance) else { return Ok(()) };
        self.ask([home].into(), home).await;
        if self.times[&home].is_some() {
            self.ask(
                self.groups().into_iter().filter(|group| !self.times.contains_key(group)).collect(),
                home,
            )
            .await;
        } else {
            for member in self.members.iter_mut().filter(|member| !member.requests.is_empty()) {
                (member.requests, member.stop) = (Vec::new(), member.stop.max(Stop::Conflict));
            }
        }
        let mut others = self.groups();
        let is_empty = others.is_empty();
        others.remove(&home);
        let unused =
            self.locked.iter().filter(|group| is_empty || (**group != home && !others.contains(group)));
        unused.for_each(|group| outcome::discard(node, *group, self.id));
        if is_empty {
            node.count_attempt(true);
            return Ok(());
        }
        let verb = Verb::Commit { share: FinalShare::WHOLE, others: Vec::from_iter(others), token: None };
        let dropped = self.members.iter().map(Member::dropped).filter(|numbers| !numbers.is_empty());
        let request = TransactionRequest { dropped: dropped.collect(), ..self.request(verb) };
        consort_types::reached!("transaction.committed_in_part", !request.dropped.is_empty());
        let commit =
            Commit { request, route: (home, self.routed), options: None, is_followed: self.is_followed };
        let outcome = commit.run(node).await;
        node.count_attempt(matches!(outcome, Err(Reply::Refused(_))));
        outcome
    }

    /// Sends these groups their steps, and drops the requests that then cannot commit.
    async fn ask(&mut self, groups: BTreeSet<PartitionId>, home: PartitionId) {
        let node = &*self.coordinator.node;
        let mut requests =
            BTreeMap::from_iter(groups.iter().map(|group| (*group, Vec::<Vec<(u32, _)>>::new())));
        for member in &self.members {
            for (number, step) in member.steps() {
                let Some(connections) = requests.get_mut(&step.group) else { continue };
                let own = (number as u32, step.arguments.clone());
                match connections.last_mut().filter(|last| member.numbers.contains(&(last[0].0 as usize))) {
                    Some(last) => last.push(own),
                    None => connections.push(vec![own]),
                }
            }
        }
        // After this time the connections that do not need a group go on without it, and the other groups
        // must still have the attempt.
        let wait_ms = self.coordinator.group_timeout_ms();
        let hold_ms = (wait_ms + MIN_HOLD_MS / 2) as u32;
        let (replies, this) = (RefCell::new(BTreeMap::new()), &*self);
        let all = join_all(requests.into_iter().map(async |(group, connections)| {
            let home = Some(home).filter(|home| *home != group);
            let verb = Verb::RunIndependent(IndependentSteps { connections, home, hold_ms });
            let reply = outcome::request(node, (group, this.routed), this.request(verb), None).await;
            replies.borrow_mut().insert(group, reply);
        }));
        _ = unless(node.sleep(Duration::from_millis(wait_ms)), all).await;
        let mut replies = replies.into_inner();
        for group in groups {
            let reply = replies.remove(&group);
            if reply.is_none() {
                node.transaction_queues().silent_groups.borrow_mut().insert(group);
                node.transaction_queues().writes.pause(node.now_ms());
            }
            self.on_reply(group, group == home, reply);
        }
        self.drop_failed();
    }

    fn on_reply(&mut self, group: PartitionId, is_home: bool, reply: Option<Reply>) {
        let is_refused = matches!(reply, Some(Reply::Refused(_)));
        let reply =
            if let Some(Reply::Done(value)) = reply { IndependentReply::from_value(value) } else { None };
        self.times.insert(group, reply.as_ref().map(|reply| reply.time_ms));
        if !is_refused && (is_home || reply.as_ref().is_none_or(|reply| !reply.steps.is_empty())) {
            self.locked.insert(group);
        }
        let Some(reply) = reply else { return };
        self.time_ms = self.time_ms.max(reply.time_ms);
        self.is_followed |= reply.is_followed && !is_home;
        for (step, value) in reply.steps.into_iter().zip(reply.replies) {
            if let Some(ran) = self.ran.get_mut(step.number as usize) {
                *ran = Some((step, value));
            }
        }
    }

    /// Ends each connection's requests at the first that cannot commit. That includes a request that has seen
    /// the write of a dropped one.
    fn drop_failed(&mut self) {
        for index in 0..self.members.len() {
            let (member, mut time_ms) = (&self.members[index], 0);
            let mut stops =
                member.requests.iter().map(|request| self.check(request, &mut time_ms)).enumerate();
            let Some((count, stop)) =
                (member.writer.is_withdrawn.load(Ordering::Relaxed).then_some((0, Stop::NeedsLocks)))
                    .or_else(|| stops.find(|(_, stop)| *stop != Stop::None))
            else {
                continue;
            };
            let dropped = self.members[index].requests.split_off(count);
            self.members[index].stop = stop;
            for (number, step) in dropped.iter().flat_map(|(plan, first)| (*first..).zip(&plan.steps)) {
                if self.ran[number].as_ref().is_some_and(|(ran, _)| ran.has_written) {
                    for lock in locks_of(step) {
                        self.dropped_writes
                            .entry(lock)
                            .and_modify(|it| *it = number.min(*it))
                            .or_insert(number);
                    }
                }
            }
        }
    }

    /// `time_ms` is the latest time of the connection's earlier requests, and is raised to that of this one.
    fn check(&self, (plan, first): &(Plan, usize), time_ms: &mut u64) -> Stop {
        let times = plan.steps.iter().filter_map(|step| *self.times.get(&step.group)?);
        *time_ms = times.fold(*time_ms, u64::max);
        let check_step = |(index, step): (usize, &GroupCommand)| {
            let (number, Some(group_ms)) = (first + index, self.times.get(&step.group)) else {
                return Stop::None;
            };
            let Some(group_ms) = group_ms else { return Stop::NeedsLocks };
            let Some((ran, reply)) = &self.ran[number] else { return Stop::Conflict };
            let is_dropped = |lock| self.dropped_writes.get(&lock).is_some_and(|earlier| *earlier < number);
            let is_outdated =
                ran.valid_ms.is_some_and(|valid_ms| group_ms.saturating_add(valid_ms) < *time_ms)
                    && !planted!(self.coordinator, Bug::IndependentStepIgnoresTime);
            match () {
                () if reply.is_error() && (plan.is_part(index) || is_fatal(reply)) => Stop::NeedsLocks,
                () if !self.dropped_writes.is_empty()
                    && locks_of(step).any(is_dropped)
                    && !planted!(self.coordinator, Bug::DroppedWriteSeen) =>
                {
                    Stop::Conflict
                }
                () if !is_outdated => Stop::None,
                // A transaction has one time, which the groups can agree on only while they hold its locks.
                () if plan.only_group().is_none() => Stop::NeedsLocks,
                // A write takes its group's time, as it would alone. But once a connection has seen a key
                // expire, no key with the same deadline may seem to live.
                () if ran.valid_ms == Some(0) && plan.has_write() => Stop::None,
                () => Stop::Conflict,
            }
        };
        plan.steps.iter().enumerate().map(check_step).max().unwrap_or(Stop::None)
    }

    fn into_progress(mut self, outcome: &Result<(), Reply>) -> Vec<Progress> {
        let node = &*self.coordinator.node;
        let progress = |Member { writer, requests, stop, .. }: Member<'_>| {
            let reply_to = |((plan, first), call): (&(Plan, usize), &Call)| {
                if plan.steps.iter().all(|step| step.group.is_raft()) {
                    node.count_spanning(call);
                }
                let ran = self.ran[*first..][..plan.steps.len()].iter_mut();
                Reply::Done(plan.reply_to(call, ran.map(|ran| ran.take().expect("it has been checked").1)))
            };
            let calls = &writer.calls;
            match outcome {
                Ok(()) => Progress { replies: requests.iter().zip(calls).map(reply_to).collect(), stop },
                Err(unknown @ Reply::Unknown(_)) if requests.iter().any(|(plan, _)| plan.has_write()) => {
                    Progress { replies: vec![unknown.clone(); requests.len()], stop }
                }
                Err(_) => Progress { replies: Vec::new(), stop: Stop::NeedsLocks },
            }
        };
        std::mem::take(&mut self.members).into_iter().map(progress).collect()
    }
}

fn locks_of(step: &GroupCommand) -> impl Iterator<Item = u64> {
    keys_of(step.command, &step.arguments)
        .unwrap_or_default()
        .into_iter()
        .map(|at| lock_of(&step.arguments[at]))
}
