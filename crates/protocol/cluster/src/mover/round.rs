//! A set of requests that are repeated until each has succeeded.

use std::time::Duration;

use consort_resp::Value;
use consort_types::{NodeId, PartitionId, Time};

use crate::model::keyspace_move::{MoveReply, MoveRequest};
use crate::model::request::{Admin, Call, Reply};

const RESEND_AFTER: Duration = Duration::from_secs(1);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(1);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A group, and one node of it or its leader.
pub(super) type Address = (PartitionId, Option<NodeId>);

/// Identifies the request that a reply belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    pub(super) round: u64,
    pub(super) index: usize,
}

#[derive(Debug)]
pub(super) struct Round {
    pub number: u64,
    pub began: Time,
    /// The epoch that a reply to [`Admin::Epoch`] must reach.
    pub epoch: u64,
    pub requests: Vec<Request>,
}

#[derive(Debug)]
pub(super) struct Request {
    pub address: Address,
    pub call: Call,
    pub send_at: Time,
    pub reply: Option<MoveReply>,
}

impl Request {
    pub fn new(group: PartitionId, request: MoveRequest, send_at: Time) -> Request {
        Request { address: (group, request.node), call: request.into_call(), send_at, reply: None }
    }
}

impl Round {
    /// The numbers of a mover's series of rounds must be far apart.
    pub fn numbered(number: u64) -> Round {
        Round { number, began: Time::default(), epoch: 0, requests: Vec::new() }
    }

    pub fn begin(&mut self, requests: Vec<Request>, now: Time) {
        (self.number, self.began, self.requests) = (self.number + 1, now, requests);
    }

    pub fn unanswered(&self) -> impl Iterator<Item = &Request> {
        self.requests.iter().filter(|request| request.reply.is_none())
    }

    pub fn replies(&self) -> impl Iterator<Item = (Address, &MoveReply)> {
        self.requests.iter().filter_map(|request| Some((request.address, request.reply.as_ref()?)))
    }

    pub fn take_due(&mut self, now: Time) -> Vec<(Ticket, PartitionId, Call)> {
        let mut due = Vec::new();
        for (index, request) in self.requests.iter_mut().enumerate() {
            if request.reply.is_none() && request.send_at <= now {
                request.send_at = now + RESEND_AFTER.max(now.since(self.began) / 2).min(4 * RESEND_AFTER);
                due.push((Ticket { round: self.number, index }, request.address.0, request.call.clone()));
            }
        }
        due
    }

    pub fn handle_reply(&mut self, ticket: Ticket, reply: &Reply, now: Time) {
        let request = self.requests.get_mut(ticket.index);
        let Some(request) = request.filter(|request| ticket.round == self.number && request.reply.is_none())
        else {
            return;
        };
        request.reply = match (&request.call, reply) {
            (Call::Admin(Admin::Epoch { .. }), Reply::Done(Value::Integer(epoch))) => {
                (*epoch as u64 >= self.epoch).then_some(MoveReply::Done)
            }
            _ => MoveReply::from_reply(reply).filter(|reply| *reply != MoveReply::NotYet),
        };
        request.send_at = now + (now.since(self.began) / 8).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    }
}
