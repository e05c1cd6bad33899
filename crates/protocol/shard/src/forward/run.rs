//! Joins the outcome of a forwarded [run](consort_cluster::model::run) with the values that it has read.
//! Either may arrive first, since the log and the replies travel in different streams. If the values are
//! lost with their leader, the reads behind the last write run again, as they would have by themselves.

use bytes::Bytes;
use consort_cluster::contract::outbox::{Outbox, Requester, has_reads};
use consort_cluster::contract::wire::call::decode_value;
use consort_cluster::model::consistency::SessionPosition;
use consort_cluster::model::request::{Call, Reply, RequestId};
use consort_cluster::model::run::{lacks_read_values, restore_read_values};
use consort_resp::Value;
use consort_types::Time;

use super::{DONE, Forwards, Sent};

#[derive(Debug)]
pub(super) enum Received {
    Values(Bytes),
    Outcome { reply: Bytes, position: Bytes },
}

impl Sent {
    /// Keeps a run's outcome if the values are missing, and may still arrive or be read again.
    pub(super) fn awaits_values(&mut self, outcome: u8, (reply, position): (&Bytes, &Bytes)) -> bool {
        if self.received.is_none()
            && outcome == DONE
            && (!self.is_lost || self.work.options.term.is_some())
            && has_reads(&self.work.call)
            && decode_value(reply).is_some_and(|reply| lacks_read_values(&reply))
        {
            self.received =
                Some(Box::new(Received::Outcome { reply: reply.clone(), position: position.clone() }));
        }
        self.has_outcome()
    }

    pub(super) fn has_outcome(&self) -> bool {
        matches!(self.received.as_deref(), Some(Received::Outcome { .. }))
    }
}

pub(super) fn with_values(mut reply: Value, received: Option<&Received>) -> Value {
    let values = if let Some(Received::Values(values)) = received { decode_value(values) } else { None };
    restore_read_values(&mut reply, values);
    reply
}

impl Forwards {
    pub(super) fn on_read_values(&mut self, sequence: u64, values: Bytes, now: Time, outbox: &mut Outbox) {
        let Some(sent) = self.sent.get_mut(&sequence) else { return };
        let (from, earlier) = (sent.to, sent.received.replace(Box::new(Received::Values(values))));
        if let Some(Received::Outcome { reply, position }) = earlier.as_deref() {
            self.on_forwarded(from, sequence, DONE, (reply, position), now, outbox);
        }
    }

    /// Requeues the last reads of a run that is done. Returns the run if it has none.
    pub(super) fn retry_last_reads(&mut self, mut sent: Sent, now: Time) -> Option<Sent> {
        let last_write = sent.work.call.commands().enumerate().filter(|(_, (it, _))| !it.is_read()).last();
        let first = last_write.map_or(0, |(index, _)| index + 1);
        if first < sent.work.commands() as usize
            && let Requester::Local { id, .. } = sent.work.requester
            && let Some(Received::Outcome { reply, position }) = sent.received.as_deref()
            && let Some(Value::Array(replies)) = decode_value(reply).map(|reply| with_values(reply, None))
        {
            if let Some(position) = SessionPosition::decode(position) {
                self.acknowledged.on_reply(sent.partition, &sent.work, &position, now);
            }
            if let Call::Transaction { commands, .. } = &mut sent.work.call {
                commands.drain(..first);
            }
            self.retried_runs.insert(id, replies);
            self.loads.abandoned(sent.to);
            self.requeue(sent.partition, sent.work, now);
            return None;
        }
        Some(sent)
    }

    /// Turns the reply to such reads into that of their run.
    #[inline]
    pub fn complete_run(&mut self, id: RequestId, reply: &mut Reply) {
        let Some(mut replies) = self.retried_runs.remove(&id) else { return };
        if let Reply::Done(Value::Array(reads)) = reply {
            replies.truncate(replies.len().saturating_sub(reads.len()));
            replies.append(reads);
        }
        *reply = Reply::Done(Value::Array(replies));
    }

    /// Answers a run whose outcome is known without its values. Has no effect on other requests.
    pub(super) fn give_up_values(&mut self, sequence: u64, now: Time, outbox: &mut Outbox) {
        if self.sent.get(&sequence).is_some_and(Sent::has_outcome) {
            self.on_read_values(sequence, Bytes::new(), now, outbox);
        }
    }
}
