//! The shard's part in [runs](consort_cluster::model::run) of commands.
//!
//! It answers runs of reads *in place*: straight from a local replica, between batches and without a request.
//! As a leader, it answers the runs of reads that other nodes forward.

use bytes::Bytes;
use consort_cluster::contract::Input;
use consort_cluster::contract::in_place::ReadsInPlace;
use consort_cluster::contract::outbox::Work;
use consort_cluster::model::command_list::Fallback;
use consort_cluster::model::consistency::SessionPosition;
use consort_cluster::model::placement::Placement;
use consort_cluster::model::request::{Admin, Call, Request, RequestOptions};
use consort_data::Table;
use consort_data::read_run::{Member, Output};
use consort_raft::group::Acknowledgement;
use consort_types::{Now, PartitionId, Time};

use super::Shard;
use super::reconcile::nodes_of;
use super::replica::Replica;

impl ReadsInPlace for Shard {
    fn read_in_place(
        &mut self,
        (partition, routed, options): (PartitionId, &Placement, Option<&RequestOptions>),
        reads: (&[Member], &[Bytes]),
        (arrived, now): (Time, Now),
        output: Output<'_>,
    ) -> usize {
        let now = self.cluster_time(now);
        if routed.keyspaces_numbered < self.placement.keyspaces_numbered
            || self.placement.awaits_salvage(partition)
            || options.is_some_and(|options| !self.may_read_here(partition, routed, options))
        {
            return 0;
        }
        match (self.replicas.get_mut(partition), options) {
            (Some(Replica::Ordered(replica)), _) => {
                let route = (routed.partition_count(), options);
                let answered = replica.read_in_place(reads, route, (arrived, now), &mut self.outbox, output);
                if let Some(at) = replica.share_reads_at() {
                    self.schedule.set_timer(partition, at);
                }
                if replica.has_weak_reads() && self.options.read_replica_threshold > 0 {
                    self.read_load.arm(now.time);
                }
                answered
            }
            (Some(Replica::Merged(replica)), Some(options)) => {
                replica.read_in_place(reads, options, now, &mut self.outbox, output)
            }
            _ => 0,
        }
    }

    fn served_position(&self, partition: PartitionId) -> Option<SessionPosition> {
        self.replicas.get(partition)?.position()
    }

    fn leads(&self, partition: PartitionId) -> bool {
        self.leader(partition) == Some(self.options.node)
    }

    fn read_fallback(&self, partition: PartitionId, now: Time) -> Fallback {
        if self.replicas.ordered(partition).is_some_and(|replica| replica.reads_after_index(now)) {
            return Fallback::ReadIndex;
        }
        let (me, distances) = (self.options.node, self.peers.distances());
        let round_trip = match self.replicas.ordered(partition) {
            Some(replica) => (replica.leader())
                .filter(|leader| *leader != me)
                .map(|leader| distances.farthest(me, |node| node == leader)),
            None => Some(distances.farthest(me, |node| nodes_of(&self.placement, partition).contains(&node))),
        };
        // Forwarding a whole run pays only on a local link, because the connection's later commands wait for
        // the reply, and reads that the other node declines must be sent a second time.
        let is_promising = round_trip.is_some_and(|time| time.is_zero())
            && match self.placement.replica_sets.get(&partition) {
                Some(set) => set.leaderless.is_some(),
                None => self.expects_lease(partition),
            }
            && !self.lacks_replicas(partition, now)
            && self.admission.is_calm(now);
        if is_promising { Fallback::Forward } else { Fallback::Requests }
    }
}

impl Shard {
    /// Whether the group's leader usually has a lease, without which it declines forwarded reads.
    fn expects_lease(&self, partition: PartitionId) -> bool {
        let group = self.placement.groups.get(&partition);
        self.options.raft.lease_reads
            || self.placement.copies_of(partition) == 1
            || group.is_some_and(|group| group.policy.acknowledgement == Acknowledgement::Async)
    }

    /// Answers a forwarded run of reads for an ordered group, or redirects it if this node is not the leader.
    pub(super) fn serve_reads(&mut self, partition: PartitionId, work: Work, now: Now) {
        let (Call::Admin(Admin::Reads(reads)), true) = (&work.call, self.leads(partition)) else {
            let leader = self.leader(partition);
            return self.outbox.redirected.push((partition, work, leader));
        };
        let is_routed = work.keyspace_count == self.placement.keyspaces_numbered;
        let mut replica = self.replicas.ordered_mut(partition).filter(|_| is_routed);
        let (route, times) = ((work.partition_count, None), (now.time, now));
        let reply = reads.answer(|reads, output| {
            replica.as_mut().map_or(0, |it| it.read_in_place(reads, route, times, &mut self.outbox, output))
        });
        if let Some(at) = replica.and_then(|replica| replica.share_reads_at()) {
            self.schedule.set_timer(partition, at);
        }
        self.outbox.answers.push((work.requester, reply));
    }

    /// Whether reads with these options may be answered in place. A request for them must go straight to the
    /// local replica, and that replica must not lack writes that this node has made through other replicas.
    fn may_read_here(&self, partition: PartitionId, routed: &Placement, options: &RequestOptions) -> bool {
        routed.keyspaces_numbered == self.placement.keyspaces_numbered
            && !self.diversions.concerns(partition)
            && options.consistency.is_none_or(|level| self.placement.refusal(partition, level).is_none())
            && self.replicas.get(partition).is_some_and(|it| it.accepts_requests(self.options.node))
            && self.has_acknowledged_writes(partition, options)
    }

    /// Loads the keys of the next [`Table::PREFETCH_BATCH`] inputs into the processor's cache, so that their
    /// cache misses overlap. It has no other effect.
    pub fn prefetch<'i>(&self, inputs: impl Iterator<Item = &'i Input>) {
        let key_of = |input: &'i Input| match input {
            Input::Request(Request { partition, call: Call::Command { command, arguments, .. }, .. }) => {
                let index = if command.keys.first > 0 { command.keys.first } else { command.numkeys + 1 };
                Some((*partition, &arguments.get(index as usize)?[..]))
            }
            _ => None,
        };
        let mut keys = inputs.take(Table::PREFETCH_BATCH).filter_map(key_of).peekable();
        let Some(&(first, _)) = keys.peek() else { return };
        if let Some(table) = self.table(first).filter(|_| self.leader(first) == Some(self.options.node)) {
            table.prefetch(keys.filter(|(partition, _)| *partition == first).map(|(_, key)| key));
        }
    }
}
