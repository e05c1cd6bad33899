//! Pipelined reads that only the leader can answer travel there as one request.

use bytes::BytesMut;
use consort_cluster::contract::in_place::ReadsInPlace;
use consort_cluster::contract::outbox::Work;
use consort_cluster::model::command_list::{CommandList, MAX_RUN_REPLY_BYTES, MAX_SEGMENT_READS};
use consort_cluster::model::request::{Admin, Call, Reply};
use consort_data::reply_memory;
use consort_resp::{Limits, RequestDecoder, Value};
use consort_types::{Now, PartitionId};

use super::Shard;

impl Shard {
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
        let (mut list, mut replies, mut bytes) = (CommandList::default(), Vec::new(), 0);
        let mut decoder = RequestDecoder::new(Limits::default());
        for requests in &reads.segments {
            let mut requests = BytesMut::from(&requests[..]);
            while !requests.is_empty() && list.members.len() < MAX_SEGMENT_READS {
                let begin = list.arguments.len();
                decoder.decode_into(&mut requests, &mut list.arguments).ok()?;
                list.add(begin, reads.database, |command, _| command.is_read())?;
            }
            let mut output = BytesMut::with_capacity(list.members.len() * 128);
            let answered = replica.read_in_place(
                (&list.members, &list.arguments),
                (work.partition_count, None),
                (now.time, now),
                &mut self.outbox,
                (&mut output, reads.protocol),
            );
            bytes += output.len();
            replies.extend([Value::Integer(answered as i64), Value::Bulk(output.freeze())]);
            if answered < list.members.len() || !requests.is_empty() || bytes >= MAX_RUN_REPLY_BYTES {
                break;
            }
            list.clear();
        }
        if let Some(at) = replica.share_reads_at() {
            self.schedule.set_timer(partition, at);
        }
        Some(replies)
    }
}
