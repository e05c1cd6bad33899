//! Pipelined reads that only the leader can answer travel there as one request.

use bytes::BytesMut;
use consort_core::{Now, PartitionId, Time};
use consort_data::reply_memory;
use consort_resp::{Limits, Value};

use super::Shard;
use super::reconcile::nodes_of;
use crate::contract::outbox::Work;
use crate::model::read_list::{Fallback, MAX_RUN_REPLY_BYTES, MAX_SEGMENT_READS, ReadList};
use crate::model::request::{Admin, Call, Reply};
use crate::model::version::Version;

impl Shard {
    pub fn leads(&self, partition: PartitionId) -> bool {
        self.leader(partition) == Some(self.options.node)
    }

    /// For reads that [`Shard::read_in_place`] has declined.
    pub fn read_fallback(&self, partition: PartitionId, now: Time) -> Fallback {
        if self.reads_in_place_as_follower(partition) {
            return Fallback::ReadIndex;
        }
        let (me, distances) = (self.options.node, self.peers.distances());
        let round_trip = match self.replicas.ordered(partition) {
            Some(replica) => (replica.leader())
                .filter(|leader| *leader != me && !replica.table().is_accounted())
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

    pub(super) fn serve_reads(&mut self, partition: PartitionId, work: Work, now: Now) {
        if !self.leads(partition) {
            let leader = self.leader(partition);
            return self.outbox.redirected.push((partition, work, leader));
        }
        let mut reply = Value::Array(self.answer_segments(partition, &work, now).unwrap_or_default());
        reply_memory::admit(&mut reply, false);
        self.outbox.answers.push((work.requester, Reply::Done(reply)));
    }

    fn answer_segments(&mut self, partition: PartitionId, work: &Work, now: Now) -> Option<Vec<Value>> {
        let Call::Admin(Admin::Reads(reads)) = &work.call else { return None };
        let is_routed = work.keyspace_count == self.placement.keyspaces_numbered;
        let replica = self.replicas.ordered_mut(partition).filter(|_| is_routed)?;
        let (mut list, mut replies, mut bytes) = (ReadList::default(), Vec::new(), 0);
        list.reserve(MAX_SEGMENT_READS);
        for requests in &reads.segments {
            let mut end = 0;
            while end < requests.len() && list.reads.len() < MAX_SEGMENT_READS {
                end = list.push((requests, end), reads.database, &Limits::default(), |_| true)?;
            }
            let mut output = BytesMut::with_capacity(list.reads.len() * 128);
            let answered = replica.read_in_place(
                (&list.reads, &list.arguments),
                work.partition_count,
                (now.time, now),
                &mut self.outbox,
                (&mut output, reads.protocol),
            );
            bytes += output.len();
            replies.extend([Value::Integer(answered as i64), Value::Bulk(output.freeze())]);
            if answered < list.reads.len() || end < requests.len() || bytes >= MAX_RUN_REPLY_BYTES {
                break;
            }
            list.clear();
        }
        Some(replies)
    }
}
