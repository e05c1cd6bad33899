//! Joins the outcome of a forwarded [run](consort_cluster::model::run) with the values that it has read.
//! Either may arrive first, since the log and the replies travel in different streams. If the values are
//! lost with their leader, the reads behind the last write run again, as they would have by themselves.

use bytes::Bytes;
use consort_cluster::contract::outbox::{Outbox, Requester, has_reads};
use consort_cluster::contract::wire::call::decode_value;
use consort_cluster::model::consistency::SessionPosition;
use consort_cluster::model::refusal::Uncertainty;
use consort_cluster::model::request::{Call, Reply, RequestId};
use consort_cluster::model::run::ReadValues;
use consort_resp::Value;
use consort_types::{PartitionId, Time};

use super::{DONE, Forwards, Sent};

#[derive(Debug, Default)]
pub(super) struct Received {
    pub values: ReadValues,
    /// The encoded reply and position of a run that is done, while values are missing.
    outcome: Option<(Bytes, Bytes)>,
    is_given_up: bool,
    pub replies_if_unknown: Option<Value>,
}

/// The reply to a request whose outcome is unknown.
pub(super) fn unknown(reason: Uncertainty, received: Option<Box<Received>>) -> Reply {
    let spared = received.and_then(|it| Some(it.values.restore(it.replies_if_unknown?)));
    consort_types::reached!("forward.reads_spared", spared.is_some());
    Reply::Unknown(spared.map_or(reason, |replies| Uncertainty::Run(Box::new(replies))))
}

impl Sent {
    /// Keeps a run's outcome if values are missing, and may still arrive or be read again.
    pub(super) fn awaits_values(&mut self, outcome: u8, (reply, position): (&Bytes, &Bytes)) -> bool {
        if outcome == DONE
            && (!self.is_lost || self.work.options.term.is_some())
            && has_reads(&self.work.call)
            && let received = self.received.get_or_insert_default()
            && !received.is_given_up
            && decode_value(reply).is_some_and(|reply| !received.values.suffice_for(&reply))
        {
            received.outcome = Some((reply.clone(), position.clone()));
        }
        self.has_outcome()
    }

    pub(super) fn has_outcome(&self) -> bool {
        self.received.as_ref().is_some_and(|received| received.outcome.is_some())
    }
}

impl Forwards {
    /// With `None`, a run whose outcome is known is answered without the missing values.
    pub(super) fn on_read_values(
        &mut self,
        sequence: u64,
        values: Option<Value>,
        now: Time,
        outbox: &mut Outbox,
    ) {
        let Some(sent) = self.sent.get_mut(&sequence).filter(|sent| sent.work.is_run()) else { return };
        let (from, received) = (sent.to, sent.received.get_or_insert_default());
        match values {
            Some(values) => received.values.add(values),
            None => received.is_given_up = true,
        }
        if let Some((reply, position)) = received.outcome.take() {
            self.on_forwarded(from, sequence, DONE, (&reply, &position), now, outbox);
        }
    }

    /// What the leader had applied when it answered a run that still waits for the local replica.
    #[inline]
    pub fn position_of_waiting_run(&self, sequence: u64) -> Option<(PartitionId, SessionPosition)> {
        let sent = self.sent.get(&sequence).filter(|sent| sent.work.options.keeps_values)?;
        let (_, position) = sent.received.as_ref()?.outcome.as_ref()?;
        Some((sent.partition, SessionPosition::decode(position)?))
    }

    /// Requeues the last reads of a run that is done. Returns the run if it has none.
    pub(super) fn retry_last_reads(&mut self, mut sent: Sent, now: Time) -> Option<Sent> {
        let writes = sent.work.call.commands().zip(1..).filter(|((command, _), _)| !command.is_read());
        let first_read = writes.last().map(|(_, next)| next).filter(|next| *next < sent.work.commands());
        if let (Some(first_read), Requester::Local { id, .. }) = (first_read, sent.work.requester)
            && let Some(Received { values, outcome: Some((reply, position)), .. }) =
                sent.received.as_deref_mut()
            && let Some(Value::Array(replies)) =
                decode_value(reply).map(|it| std::mem::take(values).restore(it))
        {
            if let Some(position) = SessionPosition::decode(position) {
                self.acknowledged.on_reply(sent.partition, &sent.work, &position, now);
            }
            if let Call::Transaction { commands, .. } = &mut sent.work.call {
                commands.drain(..first_read as usize);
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
}
