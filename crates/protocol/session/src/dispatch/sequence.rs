//! Keeps a connection's requests in order across `raft` groups.
//!
//! Each group keeps the order of the requests that it receives. A request therefore waits here only if it
//! needs a [coordinator](crate::coordinator), follows one that may, or goes to another group than those in
//! flight while the pipeline is [ordered](Host::orders_pipelines). Waiting for a commit at every change of
//! group would be slow, so the requests that have gathered run as one transaction. Those behind a script of
//! an unordered pipeline run as a batch that each group commits by itself.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use consort_cluster::admission::OVERLOADED;
use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::request::{Call, Reply, RequestOptions};
use consort_data::KeyLocator;
use consort_data::registry::Spread;
use consort_data::route::keys_read;
use consort_data::script::{is_script_command, may_compute_keys};
use consort_types::{PartitionId, Time, planted};

use super::{Dispatch, Host};
use crate::bug::Bug;
use crate::client::Client;
use crate::coordinator::Coordinator;
use crate::job::{Job, MAX_BATCH_COMMANDS, MAX_PART_COMMANDS, weight_of};
use crate::node::{Node, ReplyTarget, Routed};
use crate::replies::{Repeatable, ReplySlot};

const MAX_UNBATCHED_SCRIPTS: usize = 8;

#[derive(Debug)]
pub(super) struct Outgoing<N: Node> {
    /// `None` if it spans groups.
    pub group: Option<PartitionId>,
    pub routed: Routed,
    pub call: Call,
    pub options: Option<Box<RequestOptions>>,
    pub deadline: Time,
    pub keeps_order: bool,
    /// Whether it is the only request of its command.
    pub is_whole: bool,
    pub target: ReplyTarget<N::Sink>,
}

#[derive(Debug)]
pub(super) struct Sequence<N: Node> {
    /// Set once the cluster has had several `raft` groups. Until then requests pass by.
    pub is_active: bool,
    /// Until the turn ends, a script waits for the commands that have arrived with it.
    pub is_in_turn: bool,
    /// With the time of their arrival.
    queue: VecDeque<(Outgoing<N>, u64)>,
    in_flight: InFlight,
    last_slot: Option<ReplySlot>,
    /// A script that was sent alone has needed other groups.
    has_left_slots: bool,
    coordinator: Option<Rc<Coordinator<N>>>,
}

/// The requests in flight whose order matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InFlight {
    Nothing,
    To(PartitionId),
    ToSeveral,
    /// A transaction across groups, or a request that may become one.
    Barrier,
}

impl<N: Node> Sequence<N> {
    pub fn new() -> Self {
        let in_flight = InFlight::To(PartitionId(0));
        Sequence {
            is_active: false,
            is_in_turn: false,
            queue: VecDeque::new(),
            in_flight,
            last_slot: None,
            has_left_slots: false,
            coordinator: None,
        }
    }
}

impl<N: Node> Outgoing<N> {
    /// Weak reads may be behind anyway, and a restore loads each key once.
    fn has_order(&self, node: &N) -> bool {
        let level = self.options.as_ref().and_then(|options| options.consistency);
        self.group.is_none_or(|group| node.borrow_placement().elects(group))
            && level.is_none_or(|level| level == Consistency::Strong)
            && !matches!(&self.call, Call::Admin(_))
            && !matches!(&self.call, Call::Command { command, .. } if matches!(command.spread, Spread::Batch))
    }

    fn suits_coordinator(&self, node: &N) -> bool {
        let has_keys = || matches!(self.call, Call::Transaction { .. }) || self.call.keys().next().is_some();
        self.group.is_none() || (self.is_whole && self.has_order(node) && has_keys())
    }

    fn suits_batch(&self, node: &N) -> bool {
        let wants_position = self.options.as_ref().is_some_and(|options| options.wants_position);
        self.suits_coordinator(node)
            && self.call.token().is_none()
            && self.call.watched_keys().next().is_none()
            && !wants_position
    }

    fn suits_script_batch(&self, node: &N) -> bool {
        self.group.is_some()
            && self.suits_coordinator(node)
            && (self.call.token().is_none() || matches!(self.call, Call::Command { .. }))
            && self.call.watched_keys().next().is_none()
    }

    /// Whether a computed key or a split may make its group refuse it.
    fn may_span_groups(&self, node: &N) -> bool {
        let is_simple = match &self.call {
            Call::Command { command, .. } if command.has_one_key() => true,
            _ => self.options.as_ref().is_some_and(|options| options.is_coalesced),
        };
        !is_simple && self.suits_coordinator(node)
    }
}

impl<H: Host> Dispatch<H> {
    pub(super) fn coordinator(&mut self) -> Rc<Coordinator<H::Node>> {
        let new =
            || Rc::new(Coordinator::new(self.node.clone(), self.host.client().id(), self.options.planted));
        self.sequence.coordinator.get_or_insert_with(new).clone()
    }

    pub(super) fn keeps_order_across_groups(&self) -> bool {
        !planted!(self.options, Bug::PipelineOvertakesAcrossGroups)
            && (self.host.orders_pipelines() || self.pipeline.borrow().has_missed_repeat)
    }

    /// Such a script cannot run again across groups once later commands have overtaken it. The others need no
    /// batch, whose locks would make clients take turns at a shared key.
    fn may_compute_keys(&self, request: &Outgoing<H::Node>) -> bool {
        let mut scripts = request.call.commands().filter(|(command, _)| is_script_command(command));
        !self.host.is_cluster_aware()
            && !request.options.as_ref().is_some_and(|options| options.is_coalesced)
            && !planted!(self.options, Bug::ComputingScriptOvertaken)
            && scripts.any(|(command, arguments)| may_compute_keys(command, arguments))
    }

    fn begins_script_batch(&self, request: &Outgoing<H::Node>) -> bool {
        self.may_compute_keys(request) && self.batches_scripts() && request.suits_script_batch(&self.node)
    }

    fn batches_scripts(&self) -> bool {
        !self.keeps_order_across_groups()
    }

    /// Submits a request in its turn.
    #[inline(always)]
    pub(super) fn send(&mut self, request: Outgoing<H::Node>) {
        match request {
            Outgoing { group: Some(group), routed, call, options, deadline, keeps_order, target, .. }
                if !self.sequence.is_active =>
            {
                self.node.submit((group, routed), call, options, deadline, keeps_order, target);
            }
            request => self.send_in_order(request),
        }
    }

    fn send_in_order(&mut self, request: Outgoing<H::Node>) {
        if let Some(group) = request.group
            && self.sequence.queue.is_empty()
            && !(self.has_more_input && self.begins_script_batch(&request))
            && self.may_go(&request)
        {
            return self.send_directly(group, request);
        }
        self.sequence.queue.push_back((request, self.node.now_ms()));
        self.send_due();
    }

    fn may_go(&mut self, request: &Outgoing<H::Node>) -> bool {
        let (slot, pipeline) = (request.target.slot, self.pipeline.borrow());
        if pipeline.is_answered_before(slot) {
            if self.sequence.last_slot != Some(slot) {
                self.sequence.in_flight = InFlight::Nothing;
            }
            return true;
        }
        match (self.sequence.in_flight, request.group) {
            _ if pipeline.repeatable.as_ref().is_some_and(|last| last.refusal.is_some()) => false,
            (InFlight::Barrier, _) | (_, None) => false,
            (InFlight::Nothing, _) => true,
            (InFlight::To(one), Some(other)) if one == other => true,
            _ => !self.keeps_order_across_groups() || !request.has_order(&self.node),
        }
    }

    fn send_directly(&mut self, group: PartitionId, request: Outgoing<H::Node>) {
        let (slot, may_span) = (request.target.slot, request.may_span_groups(&self.node));
        self.sequence.in_flight = match self.sequence.in_flight {
            _ if may_span && (self.keeps_order_across_groups() || self.may_compute_keys(&request)) => {
                InFlight::Barrier
            }
            same if !request.has_order(&self.node) || same == InFlight::To(group) => same,
            InFlight::Nothing => InFlight::To(group),
            _ => InFlight::ToSeveral,
        };
        self.sequence.last_slot = Some(slot);
        let Outgoing { routed, call, options, deadline, keeps_order, target, .. } = request;
        let copy =
            || Box::new(Repeatable { slot, call: call.clone(), options: options.clone(), refusal: None });
        self.pipeline.borrow_mut().repeatable = may_span.then(copy);
        self.node.submit((group, routed), call, options, deadline, keeps_order, target);
    }

    /// Submits the waiting requests whose turn has come.
    pub(super) fn send_due(&mut self) {
        let refused = self.pipeline.borrow_mut().take_refused();
        if let Some(Repeatable { slot, call, options, refusal }) = refused.map(|boxed| *boxed) {
            let was_refused = refusal.is_some_and(|it| it.needs_transaction());
            self.sequence.has_left_slots |= was_refused;
            self.coordinate(
                vec![(slot, Job { was_refused, ..Job::new(call, options) })],
                self.node.now_ms(),
                false,
            );
        }
        while let Some((first, since_ms)) = self.sequence.queue.pop_front() {
            if self.is_refusing() {
                let (slot, part) = (first.target.slot, first.target.part);
                self.pipeline.borrow_mut().complete(slot, part, Reply::Refused(OVERLOADED));
                continue;
            }
            if !self.may_go(&first) || (self.sequence.is_in_turn && self.begins_script_batch(&first)) {
                self.sequence.queue.push_front((first, since_ms));
                break;
            }
            // A long pipeline that makes progress does not time out.
            let has_stalled = self.pipeline.borrow().has_failed_last;
            let since_ms = if has_stalled { since_ms } else { self.node.now_ms() };
            let job = |it: Outgoing<_>| (it.target.slot, Job::new(it.call, it.options));
            if let count @ 1.. = self.script_batch_behind(&first) {
                if let Some(group) = first.group.filter(|_| self.avoids_locks(&first, count)) {
                    self.send_queued(group, first);
                    continue;
                }
                let mut jobs = vec![job(first)];
                for (next, _) in Vec::from_iter(self.sequence.queue.drain(..count)) {
                    match next.group.filter(|_| !next.has_order(&self.node)) {
                        Some(group) => self.send_queued(group, next),
                        None => jobs.push(job(next)),
                    }
                }
                self.coordinate(jobs, since_ms, true);
                continue;
            }
            let count = self.batch_behind(&first);
            if let (Some(group), 0) = (first.group, count) {
                self.send_queued(group, first);
                continue;
            }
            let batch =
                std::iter::once(first).chain(self.sequence.queue.drain(..count).map(|(next, _)| next));
            let jobs = batch.map(job).collect();
            self.coordinate(jobs, since_ms, false);
        }
        self.pipeline.borrow_mut().has_queued = !self.sequence.queue.is_empty();
    }

    /// A few scripts on shared keys are faster one after another than as batches that take turns.
    fn avoids_locks(&self, first: &Outgoing<H::Node>, count: usize) -> bool {
        let batch =
            || [first].into_iter().chain(self.sequence.queue.iter().take(count).map(|(next, _)| next));
        let keys = batch().flat_map(|it| it.call.keys());
        !self.sequence.has_left_slots
            && self.node.transaction_queues().is_any_contended(keys, self.node.now_ms())
            && batch().any(|it| it.group != first.group)
            && batch().filter(|it| self.may_compute_keys(it)).nth(MAX_UNBATCHED_SCRIPTS).is_none()
    }

    /// Whether the next request would wait here, and might then join a batch.
    pub(super) fn gathers_requests(&self) -> bool {
        !self.sequence.queue.is_empty()
            || (self.sequence.in_flight == InFlight::Barrier && self.pipeline.borrow().in_flight() > 0)
    }

    fn send_queued(&mut self, group: PartitionId, mut request: Outgoing<H::Node>) {
        self.track_call(&request.call);
        if !self.pipeline.borrow().has_failed_last {
            request.deadline = self.node.deadline();
        }
        self.send_directly(group, request);
    }

    /// Whether a script waits for the end of the turn.
    pub fn gathers_scripts(&self) -> bool {
        self.sequence.queue.front().is_some_and(|(first, _)| self.begins_script_batch(first))
    }

    /// Submits the commands that have waited for the end of the turn.
    pub(super) fn send_gathered(&mut self) {
        self.sequence.is_in_turn = false;
        if !self.sequence.queue.is_empty() && self.node.busy_error().is_none() {
            self.send_due();
        }
    }

    /// How many of the waiting requests should leave together with `first`, because some are scripts.
    fn script_batch_behind(&self, first: &Outgoing<H::Node>) -> usize {
        let (node, mut commands) = (&*self.node, weight_of(&first.call));
        if !self.batches_scripts()
            || !first.suits_script_batch(node)
            || !self.pipeline.borrow().is_answered_before(first.target.slot)
        {
            return 0;
        }
        let behind = || self.sequence.queue.iter().map(|(next, _)| next);
        let fits = |next: &&Outgoing<H::Node>| {
            // No script of the batch can reach the keys of another strategy.
            let is_apart = next.group.is_some_and(|group| !node.borrow_placement().elects(group))
                && next.routed.keyspaces == first.routed.keyspaces
                && !matches!(next.call, Call::Admin(_));
            commands += weight_of(&next.call);
            commands <= MAX_PART_COMMANDS && (is_apart || next.suits_script_batch(node))
        };
        let count = behind().take_while(fits).count();
        let is_followed =
            [first].into_iter().chain(behind()).take(count).any(|it| self.begins_script_batch(it));
        if is_followed { count } else { 0 }
    }

    /// Gives up the transactions across groups that have not reached their commit.
    pub fn withdraw_transactions(&self) {
        self.sequence
            .coordinator
            .iter()
            .for_each(|coordinator| coordinator.is_withdrawn.store(true, Ordering::Relaxed));
    }

    /// How many of the waiting requests should share a transaction with `first`.
    fn batch_behind(&self, first: &Outgoing<H::Node>) -> usize {
        let (node, is_sequential) = (&*self.node, self.keeps_order_across_groups());
        let mut commands = 0;
        let mut fits = |next: &Outgoing<H::Node>| {
            commands += weight_of(&next.call);
            commands <= MAX_BATCH_COMMANDS && next.suits_batch(node)
        };
        let is_awaited =
            |next: &Outgoing<H::Node>| is_sequential || next.group.is_none() || self.may_compute_keys(next);
        if !self.pipeline.borrow().is_answered_before(first.target.slot) || !fits(first) {
            return 0;
        }
        let behind = || self.sequence.queue.iter().map(|(next, _)| next);
        let count = behind().take_while(|next| fits(next)).count();
        // If `first` left alone, so would the script behind it, and then each of the next.
        if !is_awaited(first) && !behind().take(count).any(|next| self.may_compute_keys(next)) {
            return 0;
        }
        let count = behind().take(count).rposition(is_awaited).map_or(0, |last| last + 1);
        let is_plain = |next: &Outgoing<H::Node>| next.group == first.group && !next.may_span_groups(node);
        if behind().take(count).chain([first]).all(is_plain) { 0 } else { count }
    }

    fn coordinate(&mut self, jobs: Vec<(ReplySlot, Job)>, since_ms: u64, is_per_group: bool) {
        jobs.iter().for_each(|(_, job)| self.track_call(&job.call));
        // No reply carries a session position.
        let (placement, router) = (self.node.placement(), &mut self.host.state_mut().router);
        router.record_task(&placement);
        for (command, arguments) in jobs.iter().flat_map(|(_, job)| job.call.commands()) {
            let Some(keys) = keys_read(command, arguments) else {
                placement.raft_records().for_each(|(group, _)| router.record_untracked(group));
                break;
            };
            keys.into_iter().for_each(|at| {
                router.record_untracked(placement.group_at(placement.location_of(&arguments[at])))
            });
        }
        (self.sequence.in_flight, self.sequence.last_slot) = (InFlight::Barrier, None);
        let (coordinator, until_ms) = (self.coordinator(), since_ms + self.node.request_timeout_ms());
        let (mut slots, jobs): (VecDeque<_>, Vec<_>) = jobs.into_iter().unzip();
        let pipeline = self.pipeline.clone();
        if is_per_group {
            let complete = move |index: usize, reply| pipeline.borrow_mut().complete(slots[index], 0, reply);
            return self.node.spawn(async move { coordinator.run_scripts(jobs, until_ms, complete).await });
        }
        let complete = move |reply| {
            pipeline.borrow_mut().complete(slots.pop_front().expect("each job has one reply"), 0, reply);
        };
        self.node.spawn(async move { coordinator.run_pipeline(jobs, until_ms, complete).await });
    }
}
