//! Per-client acknowledgement levels above the keyspace's: `CLIENT ACK` and `WAIT`.
//!
//! Such a write is applied and visible once it meets the keyspace's level, but its client is answered only
//! when the higher level is met too. If the primary is deposed before that, the outcome is unknown.

use consort_core::{Now, Time};
use consort_raft::group::Acknowledgement;
use consort_resp::Value;

use super::Replica;
use crate::contract::event::Event;
use crate::contract::outbox::{Outbox, Requester};
use crate::model::request::{Reply, TERM_CHANGED};

/// The reply to an applied write that does not yet have the requested number of copies.
#[derive(Debug)]
pub(crate) struct DeferredReply {
    index: u64,
    term: u64,
    ack_level: Acknowledgement,
    requester: Requester,
    reply: Value,
    deadline: Time,
}

/// A pending `WAIT`.
#[derive(Debug)]
pub(crate) struct AckWait {
    index: u64,
    copies: u32,
    durably: bool,
    requester: Requester,
    until: Time,
}

impl Replica {
    /// The error to return if the acknowledgement level cannot be met.
    pub(super) fn check_ack_level(&self, ack_level: Acknowledgement) -> Option<String> {
        let group = self.raft.group()?;
        let policy = group.policy.acknowledgement;
        if ack_level.rank() < policy.rank() {
            return Some(
                "ERR CLIENT ACK is weaker than the keyspace's acknowledgement level, which cannot be \
                 weakened; nothing was written"
                    .into(),
            );
        }
        let others = group.configuration.in_sync.len() - 1;
        let needed = ack_level.copies(others);
        (needed > others).then(|| {
            format!(
                "NOREPLICAS {others} replicas are in sync besides the primary, but {needed} are required; \
                 nothing was written"
            )
        })
    }

    /// Answers an applied write, or defers the reply until its acknowledgement level is met.
    pub(super) fn answer_write(
        &mut self,
        (index, term): (u64, u64),
        ack_level: Option<Acknowledgement>,
        (requester, deadline): (Requester, Time),
        reply: Value,
        outbox: &mut Outbox,
    ) {
        if let Some(ack_level) = ack_level.filter(|ack_level| self.raft.held_by(*ack_level) < index) {
            if self.raft.is_leader() && term == self.raft.term() {
                return self.deferred_replies.push(DeferredReply {
                    index,
                    term,
                    ack_level,
                    requester,
                    reply,
                    deadline,
                });
            }
            return outbox.answers.push((requester, too_few_copies()));
        }
        if self.options.announce_applied {
            outbox.event(Event::Acknowledged { partition: self.partition, index, term, ack_level });
        }
        outbox.answers.push((requester, Reply::Done(reply)));
    }

    /// Handles `WAIT` on the primary.
    pub(super) fn wait_for_copies(
        &mut self,
        requester: Requester,
        (term, copies, milliseconds, durably): (u64, u32, u32, bool),
        now: Now,
        outbox: &mut Outbox,
    ) {
        if self.raft.term() != term {
            return outbox.answers.push((requester, Reply::Done(Value::Integer(TERM_CHANGED))));
        }
        let until = now.time + std::time::Duration::from_millis(u64::from(milliseconds));
        self.ack_waits.push(AckWait { index: self.raft.last_index(), copies, durably, requester, until });
        self.answer_ack_waits(now, outbox);
        if !self.ack_waits.is_empty() {
            self.raft.request_sync();
        }
    }

    /// Answers requests whose acknowledgement level is met or whose deadline has passed.
    pub(super) fn answer_ack_waits(&mut self, now: Now, outbox: &mut Outbox) {
        if self.deferred_replies.is_empty() && self.ack_waits.is_empty() {
            return;
        }
        for deferred in std::mem::take(&mut self.deferred_replies) {
            if self.raft.held_by(deferred.ack_level) >= deferred.index {
                if self.options.announce_applied {
                    let (partition, index, term) = (self.partition, deferred.index, deferred.term);
                    let ack_level = Some(deferred.ack_level);
                    outbox.event(Event::Acknowledged { partition, index, term, ack_level });
                }
                outbox.answers.push((deferred.requester, Reply::Done(deferred.reply)));
            } else if deferred.deadline <= now.time {
                outbox.answers.push((deferred.requester, too_few_copies()));
            } else {
                self.deferred_replies.push(deferred);
            }
        }
        for wait in std::mem::take(&mut self.ack_waits) {
            let copies = self.raft.copies_of(wait.index, wait.durably);
            if copies >= wait.copies as usize || wait.until <= now.time {
                outbox.answers.push((wait.requester, Reply::Done(Value::Integer(copies as i64))));
            } else {
                self.ack_waits.push(wait);
            }
        }
    }

    /// Fails all waiting requests when this replica stops being primary.
    pub(super) fn fail_ack_waits(&mut self, outbox: &mut Outbox) {
        for deferred in self.deferred_replies.drain(..) {
            outbox.answers.push((deferred.requester, too_few_copies()));
        }
        for wait in self.ack_waits.drain(..) {
            outbox.answers.push((wait.requester, Reply::Done(Value::Integer(TERM_CHANGED))));
        }
    }

    pub(super) fn ack_waits_wake_at(&self) -> Time {
        let deferred = self.deferred_replies.iter().map(|deferred| deferred.deadline);
        deferred.chain(self.ack_waits.iter().map(|wait| wait.until)).min().unwrap_or(Time::NEVER)
    }
}

fn too_few_copies() -> Reply {
    let text =
        "the write meets the keyspace's acknowledgement level, but is not known to meet that of CLIENT ACK";
    Reply::Unknown(text.into())
}
