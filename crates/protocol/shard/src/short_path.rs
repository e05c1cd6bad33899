//! Reads outside a batch, and coalesced commands that a split separates.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_cluster::contract::Input;
use consort_cluster::contract::in_place::ReadsInPlace;
use consort_cluster::contract::outbox::{Requester, Work};
use consort_cluster::model::placement::Placement;
use consort_cluster::model::read_list::Fallback;
use consort_cluster::model::request::{Call, Reply, Request, RequestId, RequestOptions};
use consort_cluster::model::version::Version;
use consort_data::read_run::{Output, Read};
use consort_data::{KeyLocator, Table};
use consort_resp::Value;
use consort_types::{Now, PartitionId, Time};

use super::Shard;
use super::reconcile::nodes_of;

/// The replies so far of each request whose commands were separated.
#[derive(Debug, Default)]
pub(super) struct Separated(BTreeMap<RequestId, Vec<Option<Value>>>);

impl Separated {
    pub fn begin(&mut self, id: RequestId, count: usize) {
        self.0.insert(id, vec![None; count]);
    }

    /// Returns the request's reply once all its commands are answered.
    pub fn join(&mut self, id: RequestId, index: usize, reply: Reply) -> Option<Reply> {
        let replies = self.0.get_mut(&id)?;
        replies[index] = Some(reply.into_value());
        if replies.iter().rev().any(Option::is_none) {
            return None;
        }
        Some(Reply::Done(Value::Array(self.0.remove(&id)?.into_iter().flatten().collect())))
    }
}

impl ReadsInPlace for Shard {
    fn ordered_table(&self, partition: PartitionId) -> Option<&Table> {
        self.table(partition)
    }

    fn read_in_place(
        &mut self,
        (partition, routed): (PartitionId, &Placement),
        reads: (&[Read], &[Bytes]),
        (arrived, now): (Time, Now),
        output: Output<'_>,
    ) -> usize {
        let now = self.cluster_time(now);
        let is_routed = routed.keyspaces_numbered >= self.placement.keyspaces_numbered
            && !self.placement.awaits_salvage(partition);
        let Some(replica) = self.replicas.ordered_mut(partition).filter(|_| is_routed) else { return 0 };
        let answered =
            replica.read_in_place(reads, routed.partition_count(), (arrived, now), &mut self.outbox, output);
        if let Some(at) = replica.share_reads_at() {
            self.schedule.set_timer(partition, at);
        }
        answered
    }

    fn leads(&self, partition: PartitionId) -> bool {
        self.leader(partition) == Some(self.options.node)
    }

    fn read_fallback(&self, partition: PartitionId, now: Time) -> Fallback {
        if self.reads_in_place_as_follower(partition) {
            return Fallback::ReadIndex;
        }
        let (me, distances) = (self.options.node, self.peers.distances());
        let round_trip = match self.replicas.ordered(partition) {
            Some(replica) => (replica.leader())
                .filter(|leader| *leader != me)
                .map(|leader| distances.farthest(me, |node| node == leader)),
            None => Some(distances.farthest(me, |node| nodes_of(&self.placement, partition).contains(&node))),
        };
        // The link must be local: later commands wait for the reply, and declined reads travel twice.
        let is_promising = round_trip.is_some_and(|time| time.is_zero())
            && self.placement.version >= Version::V4
            && self.options.raft.reads_trust_clock()
            && self.admission.is_calm(now);
        if is_promising { Fallback::Leader } else { Fallback::Requests }
    }
}

impl Shard {
    /// Whether one strong read here would let the reads that have already arrived be answered in place.
    pub fn reads_in_place_as_follower(&self, partition: PartitionId) -> bool {
        self.replicas.ordered(partition).is_some_and(|replica| replica.reads_in_place_as_follower())
    }

    /// Overlaps the cache misses of the next [`Table::PREFETCH_BATCH`] inputs. It has no other effect.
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

    /// Dispatches coalesced commands one by one, with the arrival numbers that were reserved for them.
    pub(super) fn separate(&mut self, work: Work, now: Now) {
        let Requester::Local { id, .. } = work.requester else {
            unreachable!("only local commands wait for a route")
        };
        let calls = consort_cluster::model::run::separate(&work.call);
        self.router.await_parts(id, calls.len());
        for (index, call) in calls.into_iter().enumerate() {
            let group = self
                .placement
                .group_at(self.placement.location_of(call.keys().next().expect("it has one key")));
            let part = Work {
                requester: Requester::Part { id, index },
                call,
                options: RequestOptions { is_coalesced: false, ..work.options.clone() },
                arrival: work.arrival + index as u64,
                ..work
            };
            self.dispatch_in_turn(group, part, now);
        }
    }
}
