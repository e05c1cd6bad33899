//! Joins the outcome of a forwarded [run](consort_cluster::model::run) with the values that it has read.
//! Either may arrive first, since the log and the replies travel in different streams.

use bytes::Bytes;
use consort_cluster::contract::outbox::{Outbox, has_reads};
use consort_cluster::contract::wire::call::decode_value;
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
    /// Keeps a run's outcome if the values are missing and may still arrive.
    pub(super) fn awaits_values(&mut self, outcome: u8, (reply, position): (&Bytes, &Bytes)) -> bool {
        if self.received.is_none()
            && outcome == DONE
            && !self.is_lost
            && has_reads(&self.work.call)
            && decode_value(reply).is_some_and(|reply| lacks_read_values(&reply))
        {
            self.received =
                Some(Box::new(Received::Outcome { reply: reply.clone(), position: position.clone() }));
            // A new term must not make it run again.
            self.work.options.term = None;
        }
        self.has_outcome()
    }

    fn has_outcome(&self) -> bool {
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

    /// Answers a run whose outcome is known without its values. Has no effect on other requests.
    pub(super) fn give_up_values(&mut self, sequence: u64, now: Time, outbox: &mut Outbox) {
        if self.sent.get(&sequence).is_some_and(Sent::has_outcome) {
            self.on_read_values(sequence, Bytes::new(), now, outbox);
        }
    }
}
