//! Submits a command's requests to partitions in the connection's order, with the options that the
//! [session router](crate::router) chooses.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_cluster::Placement;
use consort_cluster::model::refusal::WEAKER_ACK;
use consort_cluster::model::request::{Call, RequestOptions};
use consort_cluster::model::run::{is_script, may_join};
use consort_data::script::ScriptEnvelope;
use consort_data::{Command, KeyLocation, KeyLocator, script};
use consort_raft::group::Acknowledgement;
use consort_resp::Value;
use consort_types::{PartitionId, planted};

use super::sequence::Outgoing;
use super::{BUSY, Deferred, Dispatch, Host};
use crate::bug::Bug;
use crate::client::Client;
use crate::node::{Node, ReplyTarget, Routed};
use crate::replies::{Finisher, ReplyStyle};
use crate::router::SessionSettings;
use crate::tracking;
use crate::tracking::TrackingState;

/// After this many lone requests, a client counts as one that waits for each reply. Its writes may then share
/// a run with those of others, which would delay a request that followed before the reply.
const WAITS_FOR_REPLIES_AFTER: u8 = 16;

#[derive(Debug)]
pub(super) struct Submission {
    calls: Vec<(PartitionId, Call)>,
    /// The placement used for routing. Partitions may be split, and keyspaces created, before the requests
    /// are submitted.
    routed: Routed,
    finish: Finisher,
    is_write: bool,
    bytes: usize,
}

/// Also requests each partition's key count, which `RANDOMKEY` uses to weight the replies.
fn add_key_counts(calls: &mut Vec<(PartitionId, Call)>) {
    let command = Command::lookup(b"dbsize").expect("known command");
    let mut arguments = vec![Bytes::from_static(b"DBSIZE")];
    if let Some((_, Call::Command { arguments: drawing, .. })) = calls.first() {
        consort_data::database::Selection::of(drawing).qualify(command, &mut arguments);
    }
    let count = || Call::Command { command, arguments: arguments.clone(), token: None };
    let counts: Vec<_> = calls.iter().map(|(partition, _)| (*partition, count())).collect();
    calls.extend(counts);
}

/// A `raft` write requests no level, and is refused if `level` needs more than its guaranteed `followers`.
fn check_majority(level: Acknowledgement, followers: i64) -> Result<Option<Acknowledgement>, Value> {
    if level.copies(usize::MAX) > followers.max(0) as usize {
        return Err(Value::error(
            "NOREPLICAS a raft keyspace acknowledges a write once a majority holds it, which is fewer than \
             CLIENT ACK asks for; nothing was written",
        ));
    }
    Ok(None)
}

/// Refuses a write for several groups if one is set up to refuse `level`, since the others would apply it.
fn check_groups(
    level: Acknowledgement,
    calls: &[(PartitionId, Call)],
    placement: &Placement,
) -> Result<(), Value> {
    for (partition, _) in calls {
        let members = match (placement.groups.get(partition), placement.replica_sets.get(partition)) {
            (Some(group), _) if level.rank() < group.policy.acknowledgement.rank() => {
                return Err(Value::error(WEAKER_ACK.to_string()));
            }
            (Some(group), _) => group.configuration.replicas.len().max(group.configuration.in_sync.len()),
            (None, Some(set)) => set.members.len(),
            (None, None) => continue,
        };
        let others = members.saturating_sub(1);
        let needed = level.copies(others);
        if needed > others {
            return Err(Value::error(format!(
                "NOREPLICAS there are {others} other replicas, and {needed} are required; nothing was written"
            )));
        }
    }
    Ok(())
}

impl<H: Host> Dispatch<H> {
    /// Whether the command must stay ordered with others of this connection. A lone read may be served by any
    /// replica, and no other command is accepted until it is answered.
    fn must_keep_order(&mut self, is_write: bool) -> bool {
        let has_others = self.has_more_input || self.pipeline.borrow().in_flight() > 0;
        self.lone_requests = if has_others { 0 } else { self.lone_requests.saturating_add(1) };
        let keeps_order = is_write || has_others;
        self.exclusive = !keeps_order;
        keeps_order
    }

    /// Records a write for `WAIT` and returns the acknowledgement level to request. Fails if a `raft`
    /// partition cannot provide the session's level.
    fn record_write(&mut self, partition: PartitionId) -> Result<Option<Acknowledgement>, Value> {
        let ack_level = self.host.acknowledgement();
        if !partition.is_raft()
            && let Some(placed) = self.node.placement().get(partition)
        {
            // During a move, either membership may commit the write.
            let followers = placed.replicas.len().min(placed.wanted().len()) as i64 / 2;
            self.group_followers = Some(self.group_followers.map_or(followers, |least| least.min(followers)));
            return ack_level.map_or(Ok(None), |level| check_majority(level, followers));
        }
        if !partition.is_raft() {
            // Merged groups have no terms.
            let term =
                self.node.placement().groups.get(&partition).map_or(0, |group| group.configuration.term);
            self.written.record(partition, term);
            return Ok(ack_level);
        }
        self.wrote_partitions = true;
        ack_level.map_or(Ok(None), |level| check_majority(level, self.guaranteed_replicas()))
    }

    /// Records a request that an ordered group's leader serves without session positions.
    pub fn route_to_leader(
        &mut self,
        partition: PartitionId,
        writes_keys: bool,
    ) -> Result<Option<Box<RequestOptions>>, Value> {
        let ack_level = if writes_keys { self.record_write(partition)? } else { None };
        self.host.state_mut().router.record_untracked(partition);
        let author = self.author().filter(|_| writes_keys);
        let options = || Box::new(RequestOptions { ack_level, author, ..RequestOptions::default() });
        Ok((ack_level.is_some() || author.is_some()).then(options))
    }

    /// With `NOLOOP`, writes carry the connection's id, so that this node can tell them from those of others.
    pub(super) fn author(&self) -> Option<u64> {
        let is_needed = self.host.state().tracking.as_ref().is_some_and(|tracking| tracking.no_loop);
        is_needed.then(|| self.node.author_of(self.host.client().id()))
    }

    /// Registers the keys that this command reads for `CLIENT TRACKING`.
    pub(super) fn track_keys(&self, command: &Command, arguments: &[Bytes]) {
        // A script's report lists the keys that it has read.
        let reads = || match script::is_script_command(command) {
            true => ScriptEnvelope::decode(&arguments[1]).report.is_none(),
            false => command.is_read(),
        };
        if !self.host.state().tracking.as_ref().is_some_and(TrackingState::tracks_reads) || !reads() {
            return;
        }
        let (placement, state) = (self.node.placement(), self.node.replicas());
        for index in consort_data::route::keys_of(command, arguments).unwrap_or_default() {
            let key = &arguments[index];
            let is_observed = tracking::observes(&*state, placement.group_at(placement.location_of(key)));
            let deliveries = self.node.tracking().track(self.host.client().id(), key, is_observed);
            self.node.push(deliveries);
        }
    }

    /// Lets the pipeline tell the invalidations that a command causes from those of other clients.
    pub(super) fn note_keys<'c>(&self, commands: impl IntoIterator<Item = (&'static Command, &'c [Bytes])>) {
        if self.host.state().tracking.is_some() {
            self.pipeline.borrow_mut().set_last_keys(commands.into_iter().flat_map(
                |(command, arguments)| {
                    let indexes = consort_data::route::keys_of(command, arguments).unwrap_or_default();
                    indexes.into_iter().map(|index| &arguments[index])
                },
            ));
        }
    }

    /// Submits deferred requests. Their keys are tracked again, because an invalidation may have been sent
    /// while they waited.
    pub(super) fn submit_deferred(&mut self, submission: Submission) {
        if self.is_refusing() {
            return self.fail_all(&submission.finish, &super::input::overloaded());
        }
        submission.calls.iter().for_each(|(_, call)| self.track_call(call));
        // After a split it reaches the child through the parent, whereas later commands would go straight.
        let is_stale = submission.routed != self.node.routed();
        self.submit_requests(submission);
        self.exclusive |= is_stale;
    }

    pub(super) fn track_call(&self, call: &Call) {
        call.commands().for_each(|(command, arguments)| self.track_keys(command, arguments));
    }

    pub fn collect_positions(&mut self) {
        for (partition, position) in std::mem::take(&mut self.pipeline.borrow_mut().session_positions) {
            self.host.state_mut().router.on_position(partition, position);
        }
    }

    pub fn submit_one(
        &mut self,
        partition: PartitionId,
        call: Call,
        finish: Finisher,
        is_write: bool,
        bytes: usize,
    ) {
        self.streak.record(partition);
        // The common case takes a fast path that is equivalent to `submit_parts`.
        let is_plain = self.host.state().router.is_plain(
            &self.node.borrow_placement(),
            self.host.consistency(),
            partition,
        ) && self.pipeline.borrow().session_positions.is_empty();
        if !is_plain {
            return self.submit_parts(vec![(partition, call)], finish, is_write, bytes);
        }
        if !self.node.has_room(1) {
            return self.fail_all(&finish, &BUSY);
        }
        let mut options = match self.route_to_leader(partition, is_write && !matches!(call, Call::Admin(_))) {
            Ok(options) => options,
            Err(error) => return self.fail_all(&finish, &error),
        };
        if matches!(finish, Finisher::Run { .. }) {
            options.get_or_insert_default().is_coalesced = true;
        }
        let may_share_run = self.lone_requests >= WAITS_FOR_REPLIES_AFTER
            && self.options.run_commands > 0
            && call.as_command().is_some_and(|(command, _)| may_join(command) && !is_script(command))
            && self.node.borrow_placement().elects(partition);
        let keeps_order = self.must_keep_order(is_write && !may_share_run);
        let deadline = self.deadline();
        let target = self.reserve_slot(finish, 1, is_write, bytes)(0);
        let routed = self.node.routed();
        let group = Some(partition);
        self.send(Outgoing { group, routed, call, options, deadline, keeps_order, is_whole: true, target });
    }

    /// Submits a call whose keys have this [`Joined`](consort_cluster::model::cross_group::Joined)
    /// location.
    pub(super) fn submit_joined(
        &mut self,
        location: KeyLocation,
        call: Call,
        finish: Finisher,
        is_write: bool,
        bytes: usize,
    ) {
        let placement = self.node.placement();
        let only = match placement.joins_groups() && location.keyspace == 0 {
            true => placement.only_group(&call),
            false => Some(placement.group_at(location)),
        };
        if let Some(group) = only {
            return self.submit_one(group, call, finish, is_write, bytes);
        }
        let mut options = match self.route_to_leaders(call.keys(), is_write) {
            Ok(_) if !self.node.has_room(1) => return self.fail_all(&finish, &BUSY),
            Ok(options) => options,
            Err(error) => return self.fail_all(&finish, &error),
        };
        if matches!(finish, Finisher::Run { .. }) {
            options.get_or_insert_default().is_coalesced = true;
        }
        let (routed, deadline, keeps_order) =
            (self.node.routed(), self.deadline(), self.must_keep_order(true));
        let target = self.reserve_slot(finish, 1, is_write, bytes)(0);
        self.sequence.is_active = true;
        self.host.state_mut().router.record_task(&placement);
        self.send(Outgoing {
            group: None,
            routed,
            call,
            options,
            deadline,
            keeps_order,
            is_whole: true,
            target,
        });
    }

    /// Like [`Dispatch::route_to_leader`], for keys that share a group or are all in `raft` groups.
    pub(super) fn route_to_leaders<'k>(
        &mut self,
        keys: impl Iterator<Item = &'k Bytes>,
        writes_keys: bool,
    ) -> Result<Option<Box<RequestOptions>>, Value> {
        let placement = self.node.placement();
        let mut groups = BTreeSet::from_iter(keys.map(|key| placement.group_at(placement.location_of(key))));
        groups.extend(groups.is_empty().then_some(PartitionId(0)));
        groups.into_iter().try_fold(None, |_, group| self.route_to_leader(group, writes_keys))
    }

    pub(super) fn submit_many(
        &mut self,
        command: &'static Command,
        calls: Vec<(PartitionId, Vec<Bytes>)>,
        finish: Finisher,
        is_write: bool,
        bytes: usize,
    ) {
        let to_call = |(partition, arguments)| (partition, Call::Command { command, arguments, token: None });
        let mut calls: Vec<_> = calls.into_iter().map(to_call).collect();
        if command.name == "randomkey" && calls.len() > 1 {
            add_key_counts(&mut calls);
        }
        self.submit_parts(calls, finish, is_write, bytes);
    }

    pub(super) fn submit_parts(
        &mut self,
        calls: Vec<(PartitionId, Call)>,
        finish: Finisher,
        is_write: bool,
        bytes: usize,
    ) {
        let routed = self.node.routed();
        self.submit_requests(Submission { calls, routed, finish, is_write, bytes });
    }

    pub(super) fn session_settings(&self) -> SessionSettings {
        SessionSettings {
            local_node: (!self.options.wants_local_positions).then(|| self.node.id()),
            consistency: self.host.consistency(),
            quorum: self.host.quorum(),
            is_caching: self.host.state().tracking.is_some(),
        }
    }

    fn submit_requests(&mut self, submission: Submission) {
        if !self.node.has_room(submission.calls.len()) {
            return self.fail_all(&submission.finish, &BUSY);
        }
        self.collect_positions();
        let in_flight = self.pipeline.borrow().in_flight() > 0;
        let settings = self.session_settings();
        let (placement, is_write) = (self.node.placement(), submission.is_write);
        let Some(mut plan) =
            self.host.state().router.plan(&placement, &settings, &submission.calls, is_write, in_flight)
        else {
            return self.deferred.push_back(Deferred::Submit(submission));
        };
        let Submission { calls, routed, finish, bytes, .. } = submission;
        if let Some(level) = self.host.acknowledgement().filter(|_| is_write && calls.len() > 1)
            && !planted!(self.options, Bug::WeakAckRefusedInPart)
            && let Err(error) = check_groups(level, &calls, &placement)
        {
            return self.fail_all(&finish, &error);
        }
        for ((partition, call), options) in calls.iter().zip(&mut plan.options) {
            options.is_coalesced = finish.commands() > 1
                && !matches!(call, Call::Command { command, .. } if command.name != "mset");
            if is_write && !matches!(call, Call::Admin(_)) {
                match self.record_write(*partition) {
                    Ok(ack_level) => (options.ack_level, options.author) = (ack_level, self.author()),
                    Err(error) => return self.fail_all(&finish, &error),
                }
            }
        }
        self.host.state_mut().router.record(&calls, &plan);
        let keeps_order = if plan.is_weak { in_flight } else { self.must_keep_order(is_write) };
        let deadline = self.deadline();
        let (is_whole, target) = (calls.len() == 1, self.reserve_slot(finish, calls.len(), is_write, bytes));
        for (part, ((partition, call), options)) in (0..).zip(calls.into_iter().zip(plan.options)) {
            let (group, options, target) = (Some(partition), options.boxed(), target(part));
            self.send(Outgoing { group, routed, call, options, deadline, keeps_order, is_whole, target });
        }
    }

    #[cold]
    fn fail_all(&mut self, finish: &Finisher, error: &Value) {
        (0..finish.commands()).for_each(|_| self.fail(error.clone()));
    }

    pub fn expected_reply_bytes(&self, returns_values: bool) -> usize {
        if returns_values { self.pipeline.borrow().expected_reply_bytes() } else { 0 }
    }

    /// Reserves a pipeline slot for a command that partitions answer. The returned closure creates each
    /// part's reply target.
    pub fn reserve_slot(
        &mut self,
        finish: Finisher,
        parts: usize,
        is_write: bool,
        bytes: usize,
    ) -> impl Fn(u32) -> ReplyTarget<<H::Node as Node>::Sink> + use<H> {
        let (reply_mode, finish) = match self.runs_held_command {
            true => (ReplyStyle { protocol: self.host.state().protocol, silent: true }, Finisher::Held),
            false => (self.reply_mode(), finish),
        };
        let slot = self.pipeline.borrow_mut().wait(reply_mode, finish, parts, is_write, bytes);
        let (client, pipeline) = (self.host.client().id(), self.pipeline.clone());
        move |part| {
            let bytes = if part == 0 { bytes } else { 0 };
            ReplyTarget { client, pipeline: pipeline.clone(), slot, part, bytes }
        }
    }
}
