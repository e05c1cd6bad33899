//! Per-client acknowledgement levels above the keyspace's: `CLIENT ACK` and `WAIT`.
//!
//! Such a write is applied and visible once it meets the keyspace's level, but its client is answered only
//! when the higher level is met too. If the primary is deposed before that, the outcome is unknown.

use consort_cluster::contract::event::Event;
use consort_cluster::contract::outbox::{Outbox, Requester};
use consort_cluster::model::refusal::{Refusal, WEAKER_ACK};
use consort_cluster::model::request::{Reply, TERM_CHANGED};
use consort_data::reply_memory::HeldReply;
use consort_raft::Raft;
use consort_raft::group::Acknowledgement;
use consort_resp::{ErrorCode, Value};
use consort_types::{PartitionId, Time};

/// The reply to an applied write that does not yet have the requested number of copies.
#[derive(Debug)]
struct DeferredReply {
    index: u64,
    term: u64,
    ack_level: Acknowledgement,
    requester: Requester,
    reply: HeldReply,
    deadline: Time,
}

#[derive(Debug)]
struct AckWait {
    index: u64,
    copies: u32,
    durably: bool,
    requester: Requester,
    until: Time,
}

pub(super) fn check_ack_level(raft: &Raft, ack_level: Acknowledgement) -> Option<Refusal> {
    let group = raft.group()?;
    let policy = group.policy.acknowledgement;
    if ack_level.rank() < policy.rank() {
        return Some(WEAKER_ACK);
    }
    let others = group.configuration.in_sync.len() - 1;
    let needed = ack_level.copies(others);
    (needed > others).then(|| {
        Refusal::new(
            ErrorCode::NoReplicas,
            format!(
                "{others} replicas are in sync besides the primary, but {needed} are required; nothing was \
                 written"
            ),
        )
    })
}

#[derive(Debug, Default)]
pub(super) struct Acks {
    deferred: Vec<DeferredReply>,
    waits: Vec<AckWait>,
    /// The partition, if acknowledgements are reported to the oracles.
    announce: Option<PartitionId>,
}

impl Acks {
    pub fn new(announce: Option<PartitionId>) -> Acks {
        Acks { announce, ..Acks::default() }
    }

    /// Answers an applied write, or defers the reply until its acknowledgement level is met.
    pub fn answer_write(
        &mut self,
        (index, term): (u64, u64),
        ack_level: Option<Acknowledgement>,
        (requester, deadline): (Requester, Time),
        reply: Value,
        raft: &Raft,
        outbox: &mut Outbox,
    ) {
        // Without a lease, only the copies of all in-sync members show that there was no failover.
        let lacks_lease = outbox.late_at.is_some_and(|time| raft.may_be_deposed_at(time));
        consort_types::reached!("primary.batch_outlasted_lease", lacks_lease);
        let ack_level = match ack_level {
            None | Some(Acknowledgement::Async) if lacks_lease => Some(Acknowledgement::Sync),
            requested => requested,
        };
        if let Some(ack_level) = ack_level.filter(|ack_level| raft.held_by(*ack_level) < index) {
            if raft.is_leader() && term == raft.term() {
                return self.deferred.push(DeferredReply {
                    index,
                    term,
                    ack_level,
                    requester,
                    reply: reply.into(),
                    deadline,
                });
            }
            return outbox.answers.push((requester, too_few_copies()));
        }
        if let Some(partition) = self.announce {
            outbox.event(Event::Acknowledged { partition, index, term, ack_level });
        }
        outbox.answers.push((requester, Reply::Done(reply)));
    }

    pub fn wait_for_copies(
        &mut self,
        requester: Requester,
        (term, copies, milliseconds, durably): (u64, u32, u32, bool),
        raft: &mut Raft,
        now: Time,
        outbox: &mut Outbox,
    ) {
        if raft.term() != term {
            return outbox.answers.push((requester, Reply::Done(Value::Integer(TERM_CHANGED))));
        }
        let until = now + std::time::Duration::from_millis(u64::from(milliseconds));
        self.waits.push(AckWait { index: raft.last_index(), copies, durably, requester, until });
        self.answer_due(raft, now, outbox);
        if !self.waits.is_empty() {
            raft.request_sync();
        }
    }

    pub fn answer_due(&mut self, raft: &Raft, now: Time, outbox: &mut Outbox) {
        if self.deferred.is_empty() && self.waits.is_empty() {
            return;
        }
        for deferred in std::mem::take(&mut self.deferred) {
            if raft.held_by(deferred.ack_level) >= deferred.index {
                if let Some(partition) = self.announce {
                    let (index, term, ack_level) = (deferred.index, deferred.term, Some(deferred.ack_level));
                    outbox.event(Event::Acknowledged { partition, index, term, ack_level });
                }
                outbox.answers.push((deferred.requester, Reply::Done(deferred.reply.release())));
            } else if deferred.deadline <= now {
                outbox.answers.push((deferred.requester, too_few_copies()));
            } else {
                self.deferred.push(deferred);
            }
        }
        for wait in std::mem::take(&mut self.waits) {
            let copies = raft.copies_of(wait.index, wait.durably);
            if copies >= wait.copies as usize || wait.until <= now {
                outbox.answers.push((wait.requester, Reply::Done(Value::Integer(copies as i64))));
            } else {
                self.waits.push(wait);
            }
        }
    }

    pub fn step_down(&mut self, outbox: &mut Outbox) {
        for deferred in self.deferred.drain(..) {
            outbox.answers.push((deferred.requester, too_few_copies()));
        }
        for wait in self.waits.drain(..) {
            outbox.answers.push((wait.requester, Reply::Done(Value::Integer(TERM_CHANGED))));
        }
    }

    pub fn deadlines(&mut self) -> impl Iterator<Item = &mut Time> {
        self.deferred.iter_mut().map(|deferred| &mut deferred.deadline)
    }

    pub fn wake_at(&self) -> Time {
        let deferred = self.deferred.iter().map(|deferred| deferred.deadline);
        deferred.chain(self.waits.iter().map(|wait| wait.until)).min().unwrap_or(Time::NEVER)
    }
}

fn too_few_copies() -> Reply {
    let text = "the write meets the keyspace's acknowledgement level, but is not known to meet that of CLIENT ACK, \
         or to precede a failover";
    Reply::Unknown(text.into())
}
