//! Routes requests and emits their replies.
//!
//! A request goes to the local replica, if there is one. If that cannot serve it, for example because it is
//! not the leader, the request is forwarded or waits until a node can.

use std::num::NonZeroU64;

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::Output;
use consort_cluster::contract::in_place::ReadsInPlace;
use consort_cluster::contract::options::SWEEP_INTERVAL;
use consort_cluster::contract::outbox::{Requester, Work, has_reads, is_read};
use consort_cluster::contract::wire::call::take_scripts;
use consort_cluster::model::consistency::{Consistency, SessionPosition};
use consort_cluster::model::cross_group::Verb;
use consort_cluster::model::export::LogPosition;
use consort_cluster::model::placement::{Family, Placement};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Admin, Call, Reply, Request};
use consort_cluster::model::version::Version;
use consort_ordered::split::{Destination, destination_of};
use consort_resp::ErrorCode;
use consort_types::{CATALOGUE, NodeId, Now, PartitionId, Time, planted};

use super::acknowledged::may_write;
use super::reads::UNAVAILABLE_WAIT;
use super::replica::Replica;
use super::{Shard, forward};

#[derive(Debug)]
pub(super) struct Router {
    /// Requests routed with this keyspace count or a later one have the current routes.
    routes_since: u16,
    /// The number of the latest request.
    arrivals: u64,
    /// Before this time no node can have been silent long enough for its requests to be abandoned.
    earliest_peer_timeout: Time,
    /// The time of the next check for such nodes, if any may exist.
    next_peer_timeout_check: Time,
}

impl Router {
    pub fn new(placement: &Placement) -> Router {
        Router {
            routes_since: placement.keyspaces_numbered,
            arrivals: 0,
            earliest_peer_timeout: Time::default(),
            next_peer_timeout_check: Time::default(),
        }
    }

    pub fn follow(&mut self, former: &Placement, next: &Placement) {
        if (&next.prefixes, next.switched_at) != (&former.prefixes, former.switched_at) {
            self.routes_since = next.keyspaces_numbered;
        }
    }

    pub fn has_current_routes(&self, work: &Work) -> bool {
        work.keyspace_count >= self.routes_since
    }

    /// Whether some node may have been silent long enough for its requests to be abandoned. `earliest`
    /// computes the first time at which one can be, and is called at most once per sweep interval.
    #[inline]
    pub fn may_have_lost_peer(&mut self, now: Time, earliest: impl FnOnce() -> Time) -> bool {
        if now < self.earliest_peer_timeout {
            return false;
        }
        if now >= self.next_peer_timeout_check {
            self.earliest_peer_timeout = earliest();
            self.next_peer_timeout_check = now + SWEEP_INTERVAL;
        }
        true
    }
}

impl Shard {
    pub(super) fn on_request(&mut self, request: Request, now: Now) {
        let Request {
            id,
            connection,
            partition,
            partition_count,
            keyspaces,
            call,
            options,
            deadline,
            keeps_order,
        } = request;
        let arrival = self.next_arrival();
        let request_options = options.map(|options| *options).unwrap_or_default();
        if let Some(refusal) = self.consistency_refusal(partition, &call, &request_options) {
            let reply = Reply::Refused(refusal);
            return self.outbox.answers.push((Requester::Local { id, position_group: None }, reply));
        }
        let deadline = match request_options.consistency {
            Some(Consistency::Bounded(bound)) if is_read(&call) => {
                deadline.min(now.time + self.bounded_wait(partition, bound, now.time))
            }
            _ => self.effective_deadline(partition, deadline, now.time),
        };
        let requester =
            Requester::Local { id, position_group: request_options.wants_position.then_some(partition) };
        let mut work = Work {
            requester,
            connection,
            call,
            options: request_options,
            deadline,
            keeps_order,
            partition_count,
            keyspace_count: keyspaces,
            arrival,
        };
        self.tracer.on_run(requester, connection);
        self.note_own_write(id, partition, &mut work);
        // Coalesced commands need a number each if they are separated.
        self.router.arrivals += u64::from(work.commands()) - 1;
        match keeps_order {
            _ if self.parted.has(connection) => self.dispatch_rerouted(partition, work, now),
            true => self.dispatch(partition, work, now),
            false => self.dispatch_lone(partition, work, now),
        }
    }

    pub(super) fn next_arrival(&mut self) -> u64 {
        self.router.arrivals += 1;
        self.router.arrivals
    }

    pub(super) fn dispatch(&mut self, partition: PartitionId, mut work: Work, now: Now) {
        if let Some(node) = Shard::target_node(&work.call) {
            return self.on_request_for_node(partition, work, node, now);
        }
        if let Some(refusal) = self.recovery_refusal(partition, &work.call) {
            return self.outbox.answers.push((work.requester, refusal));
        }
        if self.diversions.concerns(partition) {
            let Some(kept) = self.divert(partition, work, now) else { return };
            work = kept;
        }
        self.require_acknowledged(partition, &mut work, now.time);
        if work.weak_level().is_some()
            && let Some(to) = self.forwards.flow(partition, work.connection)
        {
            // A reply from another replica could be older than those of the connection's pending requests.
            return match to {
                Some(to) => self.outbox.redirected.push((partition, work, Some(to))),
                None => self.forwards.wait(partition, work, now.time),
            };
        }
        let replica = self.replicas.get(partition);
        // Usually the connection has nothing forwarded, which takes one lookup to establish.
        if self.forwards.must_wait(partition, work.connection, None)
            && (self.forwards.has_waiting(partition, work.connection) || replica.is_some_and(Replica::leads))
        {
            return self.forwards.wait(partition, work, now.time);
        }
        if replica.is_some_and(|replica| replica.accepts_requests(self.options.node)) {
            return self.serve_own(partition, work, now);
        }
        if let Some(family) = self.placement.family(partition) {
            let to = match work.weak_level() {
                _ if family == Family::Merged && self.has_lost_replicas(partition, now.time) => {
                    work.deadline = work.deadline.min(now.time + UNAVAILABLE_WAIT);
                    None
                }
                // Had others been in flight it would have followed them, so an ordered read here has waited.
                Some(_) => self.pick_for_weak_read(partition, work.keeps_order, now),
                None if family == Family::Merged => self
                    .tapped_replica(&work.call)
                    .or_else(|| self.pick_merged_replica(partition, &work, now)),
                None => self.pick_member(partition, now),
            };
            return self.outbox.redirected.push((partition, work, to));
        }
        // Keyspace numbers are sequential and never reused.
        if (1..=self.placement.keyspaces_numbered).contains(&partition.keyspace()) {
            let refusal = Refusal::try_again("the keyspace was dropped meanwhile, nothing was done");
            return self.outbox.answers.push((work.requester, Reply::Refused(refusal)));
        }
        if work.partition_count > self.placement.partition_count() || !partition.is_raft() {
            // Another shard of this node has a newer catalogue.
            return self.forwards.wait(partition, work, now.time);
        }
        let refusal = Refusal::generic(format!("there is no partition {}", partition.0));
        self.outbox.answers.push((work.requester, Reply::Refused(refusal)));
    }

    /// Refuses a request for a group that is not converted yet, or lacks its keys or its regions. Copies that
    /// are left outside the regions can be read and flushed.
    #[inline]
    fn recovery_refusal(&self, partition: PartitionId, call: &Call) -> Option<Reply> {
        let placement = &*self.placement;
        // Only the converted catalogue says which quorums hold the earlier writes.
        if placement.version.needs_conversion()
            && partition != CATALOGUE
            && !planted!(self.options.raft, Bug::ServesBeforeConversion)
        {
            let refusal = Refusal::try_again("the cluster's data is being converted, nothing was done");
            return Some(Reply::Refused(refusal));
        }
        // The loading waits for a split, which waits for open intents.
        let unblocks_split = || {
            placement.split.is_some()
                && matches!(call.transaction_verb(), Some(Verb::Status | Verb::Resolve { .. }))
        };
        consort_types::reached!(
            "recovery.intent_blocks_split",
            placement.awaits_salvage(partition) && unblocks_split()
        );
        if placement.awaits_salvage(partition)
            && !matches!(call, Call::Admin(Admin::Move(_)))
            && !unblocks_split()
        {
            return Some(Reply::Refused(Refusal::try_again(
                "a forced recovery is loading the keys, nothing was done",
            )));
        }
        let reason = placement.regions.refusals.get(&partition.keyspace())?;
        let writes_keys = !is_read(call)
            && (call.keys().next().is_some()
                || matches!(destination_of(call, placement), Destination::Group(_)));
        let prepares = matches!(
            call.transaction_verb(),
            Some(
                Verb::Prepare { .. }
                    | Verb::Commit { .. }
                    | Verb::Stage { .. }
                    | Verb::RunBatch(_)
                    | Verb::RunIndependent(_)
            )
        );
        (writes_keys || prepares || !placement.has(partition)).then(|| {
            Reply::Refused(Refusal::new(ErrorCode::ClusterDown, format!("{reason}; nothing was done")))
        })
    }

    /// The merged replica that holds the changes for a tap's reader, if it is reachable.
    fn tapped_replica(&self, call: &Call) -> Option<NodeId> {
        let Call::Admin(Admin::Tap(request)) = call else { return None };
        request.replica.filter(|node| *node != self.options.node && self.peers.reachable(*node).is_some())
    }

    /// Like [`Shard::serve`], for a client of this node, whose reads a follower's lease may cover.
    #[inline]
    fn serve_own(&mut self, partition: PartitionId, work: Work, now: Now) {
        let is_covered = is_read(&work.call)
            && !matches!(work.requester, Requester::Remote { .. })
            && self.replicas.ordered_mut(partition).is_some_and(|it| it.lease_covers(&work, now.time, &self.outbox))
            // It must not overtake its connection's requests to the leader.
            && self.forwards.flow(partition, work.connection).is_none()
            && self.outbox.redirected.iter().all(|(_, other, _)| other.connection != work.connection);
        if !is_covered {
            return self.serve(partition, work, now);
        }
        if self.check_keyspace_routing(partition, &work).is_some() {
            self.with_ordered(partition, |replica, outbox| replica.read_under_lease(work, now, outbox));
        }
    }

    #[inline]
    fn serve(&mut self, partition: PartitionId, work: Work, now: Now) {
        if matches!(work.call, Call::Admin(Admin::Reads(_))) && !self.placement.is_merged(partition) {
            return self.serve_reads(partition, work, now);
        }
        if self.check_keyspace_routing(partition, &work).is_some() {
            self.with(partition, |replica, outbox| replica.handle(work, now, outbox));
        }
    }

    fn send_to_leader(&mut self, partition: PartitionId, work: Work, leader: Option<NodeId>, now: Now) {
        if work.requester == Requester::Internal {
            return;
        }
        if let Requester::Remote { node, incarnation, sequence, generation, .. } = work.requester {
            self.peers.record_bounce(node, incarnation, sequence, partition, generation, work.connection);
            return forward::answer_not_leader(node, incarnation, sequence, leader, &mut self.outbox);
        }
        let mut work = self.with_local_position(partition, work);
        if work.weak_level().is_some() {
            // The connection's earlier reads may have been answered while this one waited here.
            self.require_acknowledged(partition, &mut work, now.time);
        }
        match leader {
            Some(leader) if leader != self.options.node => {
                let mut work = self.fenced(partition, work, leader);
                work.options.wants_position |= may_write(partition, &work.call);
                let position = self.deciding_position(partition, &mut work, leader);
                work.options.term = position.and_then(|position| NonZeroU64::new(position.term));
                work.options.keeps_values = work.is_run()
                    && work.options.term.is_some()
                    && self.placement.version >= Version::V6
                    && self.replicas.ordered(partition).is_some_and(|replica| replica.has_usable_state())
                    && has_reads(&work.call);
                let applied = position.map_or(0, |position| position.index);
                self.forwards.forward_after(
                    applied,
                    partition,
                    work,
                    leader,
                    &self.peers,
                    now.time,
                    &mut self.outbox,
                );
            }
            _ => self.forwards.wait(partition, work, now.time),
        }
    }

    /// The leader's term and an applied index, if the log will show the request's outcome. A write with a
    /// token is left out, because its absence says nothing about earlier attempts.
    fn deciding_position(
        &self,
        partition: PartitionId,
        work: &mut Work,
        leader: NodeId,
    ) -> Option<LogPosition> {
        let is_eligible = self.placement.elects(partition)
            && partition != CATALOGUE
            && (!matches!(work.call, Call::Admin(_)) || work.call.commits_batch())
            && work.call.token().is_none()
            && work.weak_level().is_none();
        match self.replicas.ordered(partition) {
            Some(replica) if is_eligible && replica.leader() == Some(leader) => {
                Some(LogPosition { term: replica.term(), index: replica.applied() })
            }
            None if is_eligible => {
                work.options.wants_position |= !is_read(&work.call);
                self.forwards.position_at(partition, leader)
            }
            _ => None,
        }
    }

    /// Fences a write sent to a node that is not the known primary by attaching the required term. That node
    /// may be deposed without knowing it: a write acknowledged in its old term could be lost, while `WAIT`
    /// would count it as one of the new term.
    fn fenced(&self, partition: PartitionId, mut work: Work, to: NodeId) -> Work {
        if let Some(group) = self.placement.groups.get(&partition)
            && group.configuration.primary != to
            && !is_read(&work.call)
        {
            work.options.position = Some(SessionPosition::Log { term: group.configuration.term, index: 0 });
        }
        work
    }

    /// Serves a forwarded request or sends it back. It is never forwarded again.
    pub(super) fn on_forward(
        &mut self,
        partition: PartitionId,
        requester: Requester,
        routing: (u64, u32, u32),
        mut call: Bytes,
        now: Now,
    ) {
        let Requester::Remote { node, incarnation, sequence, .. } = requester else { return };
        let arrival = self.next_arrival();
        let scripts = take_scripts(&mut call);
        let work = forward::decode_forward(requester, partition, routing, call, arrival, now.time);
        let Some(mut work) = work else {
            let refusal = Refusal::generic("the node that leads the partition does not know this command");
            let reply = Reply::Refused(refusal);
            return forward::answer(node, (incarnation, sequence), &reply, None, &mut self.outbox);
        };
        let sender = if planted!(self.options.raft, Bug::ScriptOfOtherNodeRun) {
            Default::default()
        } else {
            (node, incarnation)
        };
        if scripts.is_some_and(|new| !self.forwards.received_scripts.restore(sender, new, &mut work.call)) {
            return self.send_to_leader(partition, work, self.leader(partition), now);
        }
        self.admit_forward(partition, work, now);
    }

    pub(super) fn serve_forward(&mut self, partition: PartitionId, mut work: Work, now: Now) {
        self.tracer.on_run(work.requester, work.connection);
        let Requester::Remote { node, incarnation, sequence, generation, .. } = work.requester else {
            return;
        };
        if let Some(node) = Shard::target_node(&work.call) {
            return self.on_request_for_node(partition, work, node, now);
        }
        if let Some(refusal) = self.recovery_refusal(partition, &work.call) {
            return self.outbox.answers.push((work.requester, refusal));
        }
        let weak_reader = work.weak_level().map(|_| work.connection);
        if self.peers.was_bounced(node, incarnation, sequence, partition, generation, weak_reader)
            || !self
                .replicas
                .get(partition)
                .is_some_and(|replica| replica.accepts_requests(self.options.node))
        {
            let leader = self.leader(partition);
            return self.send_to_leader(partition, work, leader, now);
        }
        if self.diversions.concerns(partition) {
            let Some(kept) = self.divert(partition, work, now) else { return };
            work = kept;
        }
        self.serve(partition, work, now);
    }

    /// Another replica has shown this position to a local session.
    pub(super) fn on_relayed(&mut self, partition: PartitionId, position: &SessionPosition) {
        match (self.replicas.get_mut(partition), position) {
            (Some(Replica::Merged(replica)), _) => replica.on_relayed(position),
            // The next read then need not wait for the leader's commit notice.
            (Some(Replica::Ordered(replica)), &SessionPosition::Log { term, index })
                if replica.applied() < index =>
            {
                replica.on_applied_elsewhere(index, term);
                self.schedule.touch(partition);
            }
            _ => {}
        }
    }

    /// Emits replies and reroutes unserved requests, in arrival order.
    pub(super) fn settle(&mut self, now: Now, outputs: &mut Vec<Output>) {
        // Most inputs produce none of these.
        if self.outbox.answers.is_empty()
            && self.outbox.redirected.is_empty()
            && self.outbox.timed_out.is_empty()
        {
            return;
        }
        let mut redirected = std::mem::take(&mut self.outbox.redirected);
        redirected.sort_by_key(|(_, work, _)| work.arrival);
        for (partition, work, leader) in redirected {
            self.send_to_leader(partition, work, leader, now);
        }
        for (partition, work) in std::mem::take(&mut self.outbox.timed_out) {
            let refusal = Refusal::new(
                ErrorCode::Timeout,
                format!("{}, nothing was done", self.unavailability_reason(partition, now.time)),
            );
            self.outbox.answers.push((work.requester, work.timeout_reply(refusal)));
        }
        self.divide_answers(now.time);
        let mut answers = std::mem::take(&mut self.outbox.answers);
        self.tracer.on_answers(&answers);
        for (requester, reply) in answers.drain(..) {
            self.parted.on_returned(requester, now.time);
            match requester {
                Requester::Internal => {}
                Requester::Local { id, position_group } => {
                    let reported = self.outbox.positions.remove(&id);
                    self.diversions.on_reply(id, &reply);
                    if let (Some(partition), Some(position)) = (position_group, &reported) {
                        self.on_relayed(partition, position);
                    }
                    let position =
                        position_group.filter(|_| matches!(reply, Reply::Done(_))).and_then(|partition| {
                            Some((partition, reported.clone().or_else(|| self.served_position(partition))?))
                        });
                    self.emit_reply(
                        Output::Reply { id, reply, position },
                        reported.as_ref(),
                        now.time,
                        outputs,
                    );
                }
                Requester::Remote { node, incarnation, sequence, position_group, .. } => {
                    let position = position_group.filter(|_| matches!(reply, Reply::Done(_)));
                    let position = position.and_then(|partition| self.served_position(partition));
                    forward::answer(node, (incarnation, sequence), &reply, position, &mut self.outbox);
                }
            }
        }
        if self.outbox.answers.is_empty() {
            // Reuse the allocation for the next batch.
            self.outbox.answers = answers;
        }
    }
}
