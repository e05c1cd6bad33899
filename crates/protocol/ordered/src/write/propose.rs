//! Appends a write to the log, and keeps its reply and its mutation until the entry is applied.

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::outbox::{Outbox, Requester, Work};
use consort_cluster::contract::wire::call::encode_value;
use consort_cluster::model::cross_group::Verb;
use consort_cluster::model::payload::{LoggedReply, Payload, process_id};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Call, Reply};
use consort_cluster::model::token::reply_for_retries;
use consort_data::events::KeyspaceEvent;
use consort_data::{Counts, Mutation, Prepared, View};
use consort_resp::Value;
use consort_types::{Now, Time, planted};

use super::prepare::Draft;
use crate::Replica;
use crate::proposals::Proposal;
use crate::unapplied::{keys_used, needs_all_entries};

/// For each command.
pub(super) const MAX_LOGGED_REPLY_BYTES: usize = 256 << 10;

impl Replica {
    #[inline(always)]
    pub(super) fn propose(
        &mut self,
        work: Work,
        draft: Draft,
        parts: &[Mutation],
        now: Now,
        outbox: &mut Outbox,
    ) {
        // A retry must not get the same refusal from the token.
        let token = work
            .call
            .token()
            .filter(|_| draft.prepared.reply != consort_data::errors::BEING_RESTORED)
            .cloned();
        if draft.prepared.mutation.is_none() && token.is_none() {
            // Nothing changes, so nothing is logged, but the reply must be confirmed like a read.
            let shown = if needs_all_entries(&work, &self.options) { self.raft.visible_index() } else { 0 };
            let min_index = self.last_pending_seen_by(&work.call).max(shown);
            outbox.count(self.partition, draft.prepared.counts);
            self.wake_blocked(&work, None, now);
            if draft.hides_expired {
                return self.confirm_undeleted(work, draft.prepared.reply, min_index, now, outbox);
            }
            return self.confirm(work, draft.prepared.reply, min_index, now, outbox);
        }
        let index = self.raft.last_index() + 1;
        if !draft.growth.is_empty() {
            self.record_restores(index, &work.call);
        }
        self.propose_entries(work, draft.prepared, token, (draft.stamp.time_ms, parts), now, outbox);
        if !draft.growth.is_empty() && self.raft.last_index() >= index {
            self.record_growth(index, draft.growth, outbox);
        }
    }

    /// The last pending write on which a reply may depend. Finding it pays only where commits take long.
    fn last_pending_seen_by(&self, call: &Call) -> u64 {
        let pending = self.proposals.pending();
        if pending.is_empty() {
            return 0;
        }
        let is_distant = !self.raft.is_appointed() && !self.raft.round_trip().is_zero();
        match is_distant.then(|| keys_used(call)).flatten() {
            Some(keys) => keys.into_iter().filter_map(|key| pending.position_of(key)).max().unwrap_or(0),
            None => self.raft.last_index(),
        }
    }

    pub(crate) fn propose_entry(
        &mut self,
        work: Work,
        prepared: Prepared,
        token: Option<Bytes>,
        time_ms: u64,
        now: Now,
        outbox: &mut Outbox,
    ) {
        self.propose_entries(work, prepared, token, (time_ms, &[]), now, outbox);
    }

    /// `parts` divides the mutation of a primary's run by command.
    fn propose_entries(
        &mut self,
        work: Work,
        Prepared { reply, mutation, events, feed_entries, counts, .. }: Prepared,
        token: Option<Bytes>,
        (time_ms, parts): (u64, &[Mutation]),
        now: Now,
        outbox: &mut Outbox,
    ) {
        let token_and_reply = token.map(|token| (token, encode_value(&reply_for_retries(&reply))));
        let author = work.options.author;
        // The `TIME` of a batch's last scripts may lie in a later millisecond, which a new leader must know.
        let time_ms = time_ms.max(self.script_us.get() / 1000);
        let payload = Payload {
            time_ms,
            author,
            reply: logged_reply(&work, &reply, self.options.max_payload_bytes),
            token: token_and_reply,
            mutation,
            split_record: None,
            seal: None,
        };
        let (bytes, mutation) = self.proposals.encode(&payload);
        if bytes.len() > self.options.max_payload_bytes
            && let removal_bytes = mutation.as_ref().map_or(0, Mutation::removal_bytes)
            && let limit = self.options.entry_limit(removal_bytes, self.state.table().bytes())
            && bytes.len() > limit
            && !matches!(work.call.transaction_verb(), Some(Verb::Resolve { .. }))
        {
            let sizes =
                format!("{} bytes in the log, but the limit is {limit}, nothing was done", bytes.len());
            return outbox.answers.push((work.requester, Reply::Refused(Refusal::WriteTooLarge(sizes))));
        }
        // A primary's lost writes are listed and replayed by entry, so the commands of a run get one each.
        // That would separate them from their feed entries.
        let has_several_entries =
            work.options.is_coalesced && self.raft.is_appointed() && feed_entries.is_empty();
        let (first_index, has_parts) = (self.raft.last_index() + 1, has_several_entries && !parts.is_empty());
        let proposed = match has_several_entries {
            true if has_parts => {
                let payload = |part: &Mutation| Payload {
                    time_ms,
                    author,
                    mutation: Some(part.clone()),
                    ..Payload::default()
                };
                self.raft
                    .propose_all(parts.iter().map(|part| self.proposals.encode(&payload(part)).0), now.time)
            }
            true => self.raft.propose_all(self.proposals.encode_each(&payload), now.time),
            false => self.raft.propose(bytes, now.time),
        };
        let index = match proposed {
            Ok(index) => index,
            Err(refused) => return self.divert(work, refused.into(), now, outbox),
        };
        if self.options.announce_applied {
            self.announce_proposal(index, &work, outbox);
        }
        if let (Some(_), Requester::Remote { node, .. }) = (&payload.reply, work.requester) {
            self.raft.on_forwarded_write(node, index);
        }
        let independent_reads = if work.is_run() { self.independent_reads(&work.call, time_ms) } else { 0 };
        outbox.writers.extend(work.connections());
        let writes = counts.writes * if work.is_run() { 1 } else { work.commands() };
        outbox.count(self.partition, Counts { writes, ..counts });
        if has_parts {
            // Unlike a `SET`, most writes would show twice while they were both applied and pending.
            (first_index..).zip(parts).for_each(|(index, part)| self.record_proposed(index, part, time_ms));
        } else if let Some(mutation) = &mutation {
            self.record_proposed(index, mutation, time_ms);
        }
        self.wake_blocked(&work, mutation.as_ref().map(|mutation| (index, mutation)), now);
        if let Some(token) = payload.token {
            self.proposals.record_token(token, index);
        }
        // Later entries must not be prepared with an earlier time than this one.
        self.state.observe(time_ms, now.time);
        let (requester, deadline, ack_level) = (Some(work.requester), work.deadline, work.options.ack_level);
        if ack_level.is_some() {
            self.raft.request_sync();
        }
        self.proposals.push(Proposal {
            index,
            term: self.raft.term(),
            requester,
            deadline,
            reply: reply.into(),
            ack_level,
            events,
            earlier_entries: if planted!(self.options.raft, Bug::PartialRunRefused) {
                0
            } else {
                (index - first_index) as u32
            },
            independent_reads,
            left_values: None,
            had_lease: independent_reads != 0 && self.raft.has_lease(now.time),
            proposed_at: now.time,
        });
    }

    #[cold]
    fn announce_proposal(&self, index: u64, work: &Work, outbox: &mut Outbox) {
        let incarnation = match work.requester {
            Requester::Remote { incarnation, .. } => incarnation,
            _ => self.options.incarnation,
        };
        let (partition, term) = (self.partition, self.raft.term());
        for connection in work.connections().map(|it| it ^ work.requester.connection_mask()) {
            outbox.event(Event::Proposed { partition, index, term, incarnation, connection });
        }
    }

    /// Proposes a mutation that no client requested (expiry, eviction). Returns its index, unless it was
    /// refused.
    pub(crate) fn propose_own(
        &mut self,
        mutation: Mutation,
        events: Vec<KeyspaceEvent>,
        now: Now,
    ) -> Option<u64> {
        self.propose_own_payload(Payload { mutation: Some(mutation), ..Payload::default() }, events, now)
    }

    pub(crate) fn propose_own_payload(
        &mut self,
        payload: Payload,
        events: Vec<KeyspaceEvent>,
        now: Now,
    ) -> Option<u64> {
        let time_ms = self.clock_ms(now);
        self.state.observe(time_ms, now.time);
        let payload = Payload { time_ms, ..payload };
        let (bytes, mutation) = self.proposals.encode(&payload);
        // A forced recovery may leave fewer members than the keyspace requires.
        let index = match self.former.salvage {
            Some(_) => self.raft.propose_unacknowledged(bytes, now.time).ok()?,
            None => self.raft.propose(bytes, now.time).ok()?,
        };
        if let Some(mutation) = &mutation {
            self.record_proposed(index, mutation, time_ms);
            if !events.is_empty() {
                self.proposals.push(Proposal {
                    index,
                    term: self.raft.term(),
                    requester: None,
                    deadline: Time::NEVER,
                    reply: Value::Null.into(),
                    ack_level: None,
                    events,
                    earlier_entries: 0,
                    independent_reads: 0,
                    left_values: None,
                    had_lease: false,
                    proposed_at: now.time,
                });
            }
        }
        Some(index)
    }

    /// Records a proposed mutation, so that later writes are prepared on top of it.
    fn record_proposed(&mut self, index: u64, mutation: &Mutation, time_ms: u64) {
        self.transactions.record_write(mutation, time_ms);
        self.watched.record(index, mutation);
        self.proposals.record_mutation(index, mutation, self.state.table(), self.raft.group());
    }

    #[inline]
    pub(crate) fn wake_blocked(&mut self, work: &Work, proposed: Option<(u64, &Mutation)>, now: Now) {
        if !self.blocked.is_empty() {
            let view = View::new(self.state.table(), Some(self.proposals.pending()), 0);
            self.blocked.on_write(
                (work.requester, &work.call, work.options.waiter),
                proposed,
                &view,
                now.time,
            );
        }
    }
}

#[inline]
fn logged_reply(work: &Work, reply: &Value, max_payload_bytes: usize) -> Option<LoggedReply<Bytes>> {
    work.options.term?;
    let Requester::Remote { node, incarnation, sequence, .. } = work.requester else { return None };
    let for_run = (MAX_LOGGED_REPLY_BYTES * work.commands() as usize).min(max_payload_bytes / 2);
    let value = Some(encode_value(reply)).filter(|value| value.len() <= MAX_LOGGED_REPLY_BYTES.max(for_run));
    Some(LoggedReply { process: process_id(node, incarnation), sequence, value: value.unwrap_or_default() })
}
