//! The writes that this replica has proposed and whose outcome is not decided.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use consort_cluster::contract::outbox::{Outbox, Requester};
use consort_cluster::contract::wire::call::encode_value;
use consort_cluster::contract::wire::{Message, READ_VALUES, REPLIES_IF_UNKNOWN};
use consort_cluster::model::payload::Payload;
use consort_cluster::model::refusal::{Refusal, Uncertainty};
use consort_cluster::model::request::Reply;
use consort_cluster::model::run::spare_reads;
use consort_cluster::model::token;
use consort_data::events::KeyspaceEvent;
use consort_data::reply_memory::HeldReply;
use consort_data::{Mutation, Pending, Table};
use consort_raft::Raft;
use consort_raft::group::{Acknowledgement, Group, PrimaryReplica};
use consort_resp::Value;
use consort_types::Time;

#[derive(Debug)]
pub(super) struct Proposal {
    pub index: u64,
    pub term: u64,
    /// `None` if no client is waiting.
    pub requester: Option<Requester>,
    pub deadline: Time,
    pub reply: HeldReply,
    pub ack_level: Option<Acknowledgement>,
    /// Keyspace events to emit once the write is stable.
    pub events: Vec<KeyspaceEvent>,
    /// A write that begins before `index` may take effect in part.
    pub earlier_entries: u32,
    /// The reads of a run that need no commit, only a leader that was current at `proposed_at`.
    pub independent_reads: u32,
    /// The values that a run's sender reads itself. It needs them if the entry does not commit in time.
    pub left_values: Option<HeldReply>,
    pub proposed_at: Time,
    pub had_lease: bool,
}

#[derive(Debug, Default)]
pub(super) struct Proposals {
    /// In log order. They outlive leadership: the outcome is known once an entry at the same index is
    /// applied.
    queue: VecDeque<Proposal>,
    /// Their mutations, on top of which later writes are prepared (leader only).
    pending: Pending,
    /// Their idempotency tokens, each with its index and the size of its reply (leader only).
    tokens: BTreeMap<Bytes, (u64, usize)>,
    token_bytes: usize,
    buffer: BytesMut,
    /// The last applied term, and the first index that was applied in it.
    term_start: (u64, u64),
}

impl Proposals {
    pub fn pending(&self) -> &Pending {
        &self.pending
    }

    pub fn last_index(&self) -> Option<u64> {
        self.queue.back().map(|proposal| proposal.index)
    }

    pub fn encode(&mut self, payload: &Payload) -> (Bytes, Option<Mutation>) {
        payload.encode_into(&mut self.buffer)
    }

    pub fn encode_each(&mut self, payload: &Payload) -> impl Iterator<Item = Bytes> {
        payload.encode_each(&mut self.buffer)
    }

    /// Records a proposed mutation, and the size of the data that it removes, which a primary's undo log
    /// briefly retains.
    pub fn record_mutation(&mut self, index: u64, mutation: &Mutation, table: &Table, group: Option<&Group>) {
        self.pending.record(index, mutation);
        let is_ahead = |policy: &&PrimaryReplica| policy.acknowledgement != Acknowledgement::Sync;
        // A table within the limit can be removed entirely without exceeding it.
        if let Some(policy) = group.map(|group| &group.policy).filter(is_ahead)
            && table.bytes() > policy.max_lag_bytes
        {
            self.pending.record_displaced(index, table.displaced_bytes(mutation));
        }
    }

    pub fn record_token(&mut self, (token, reply): (Bytes, Bytes), index: u64) {
        self.forget_token(&token);
        self.token_bytes += reply.len();
        self.tokens.insert(token, (index, reply.len()));
    }

    pub fn forget_token(&mut self, token: &Bytes) {
        self.token_bytes -= self.tokens.remove(token).map_or(0, |(_, bytes)| bytes);
    }

    pub fn token_bytes(&self) -> usize {
        self.token_bytes
    }

    pub fn check_caller(&self, token: &[u8]) -> Result<(), Refusal> {
        token::check_caller(&self.tokens, token)
    }

    pub fn with_token(&self, token: &Bytes) -> Option<&Proposal> {
        let (index, _) = *token::find(&self.tokens, token)?.1;
        Some(&self.queue[self.queue.partition_point(|proposal| proposal.index < index)])
    }

    pub fn push(&mut self, proposal: Proposal) {
        self.queue.push_back(proposal);
    }

    pub fn hold_values(&mut self, index: u64, values: Value) {
        if let Some(proposal) = self.queue.back_mut().filter(|proposal| proposal.index == index) {
            proposal.left_values = Some(values.into());
        }
    }

    /// Decides the proposals up to `index`, where an entry of `term` is now applied: passes that entry's
    /// proposal to `done` and refuses the others.
    #[inline]
    pub fn resolve(
        &mut self,
        (index, term): (u64, u64),
        outbox: &mut Outbox,
        mut done: impl FnMut(Proposal, &mut Outbox),
    ) {
        self.pending.applied(index);
        if self.term_start.0 != term {
            self.term_start = (term, index);
        }
        // Once an entry is committed, earlier terms' proposals that do not precede it can never commit.
        // Terms increase along the queue, so they are at the front.
        while let Some(proposal) =
            self.queue.pop_front_if(|proposal| proposal.index <= index || proposal.term < term)
        {
            if (proposal.index, proposal.term) == (index, term) {
                done(proposal, outbox);
            } else if let Some(requester) = proposal.requester {
                outbox.answers.push((requester, leader_changed(&proposal, self.term_start)));
            }
        }
    }

    /// The proposals remain, but no more writes are prepared on top of them.
    pub fn step_down(&mut self) {
        self.pending.clear();
        (self.tokens, self.token_bytes) = Default::default();
    }

    /// Answers the proposals up to `index`, whose outcome this replica will never learn.
    pub fn abandon(&mut self, index: u64, reason: &str, outbox: &mut Outbox) {
        self.pending.clear();
        let count = self.queue.partition_point(|proposal| proposal.index <= index);
        for requester in self.queue.drain(..count).filter_map(|proposal| proposal.requester) {
            outbox.answers.push((requester, Reply::Unknown(reason.into())));
        }
    }

    pub fn deadlines(&mut self) -> impl Iterator<Item = &mut Time> {
        self.queue.iter_mut().map(|proposal| &mut proposal.deadline)
    }

    pub fn keep_waiting(&mut self, now: Time, outbox: &mut Outbox) {
        for Proposal { requester, deadline, .. } in &mut self.queue {
            requester.iter().for_each(|requester| outbox.keep_waiting(*requester, deadline, now));
        }
    }

    /// Returns true if other clients are still waiting.
    pub fn time_out(&mut self, raft: &Raft, now: Time, outbox: &mut Outbox) -> bool {
        for proposal in &mut self.queue {
            let Proposal { requester: Some(requester), deadline, proposed_at, .. } = *proposal else {
                continue;
            };
            let unknown = |proposal: &Proposal| {
                let text = "the write was proposed but not committed in time: it may or may not happen";
                let is_current = proposal.had_lease
                    || (proposal.term == raft.term() && raft.is_confirmed_after(proposed_at));
                let reads = if is_current { proposal.independent_reads } else { 0 };
                spare_reads(Reply::Unknown(text.into()), proposal.reply.value(), reads)
            };
            // A forwarding node gives up before this one.
            if let Requester::Remote { node, incarnation: sender_incarnation, sequence, .. } = requester
                && proposal.independent_reads != 0
                && now.since(proposed_at) >= deadline.since(now)
                && let Reply::Unknown(Uncertainty::Run(replies)) = unknown(proposal)
            {
                let left = proposal.left_values.take().map(|values| (READ_VALUES, values.release()));
                for (outcome, value) in left.into_iter().chain([(REPLIES_IF_UNKNOWN, *replies)]) {
                    let (value, position) = (encode_value(&value), Bytes::new());
                    outbox.send(
                        node,
                        Message::Forwarded { sequence, sender_incarnation, outcome, value, position },
                    );
                }
                proposal.independent_reads = 0;
            }
            if deadline <= now {
                outbox.answers.push((requester, unknown(proposal)));
                proposal.requester = None;
            }
        }
        self.is_awaited()
    }

    pub fn is_awaited(&self) -> bool {
        self.queue.iter().any(|proposal| proposal.requester.is_some())
    }
}

fn leader_changed(proposal: &Proposal, (term, first_index): (u64, u64)) -> Reply {
    let is_all_replaced =
        term > proposal.term && first_index + u64::from(proposal.earlier_entries) <= proposal.index;
    if proposal.earlier_entries > 0 && !is_all_replaced {
        return Reply::Unknown("the primary changed before all writes of the pipeline were committed".into());
    }
    let refusal = Refusal::try_again(
        "the leader changed before the write was committed: it did not happen and never will",
    );
    Reply::Refused(refusal)
}
