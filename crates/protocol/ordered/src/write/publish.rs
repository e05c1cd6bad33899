//! Tells the features and the clients of an applied entry.

use consort_cluster::bug::Bug;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::outbox::{LogOutcome, Outbox};
use consort_cluster::model::consistency::SessionPosition;
use consort_cluster::model::payload::{Payload, process_id};
use consort_data::View;
use consort_types::{Entry, Now, planted};

use crate::{Replica, context};

impl Replica {
    #[inline]
    pub(super) fn publish(
        &mut self,
        entry: &Entry,
        payload: Option<&Payload>,
        is_new_term: bool,
        now: Now,
        outbox: &mut Outbox,
    ) {
        let (partition, index, term) = (self.partition, entry.index, entry.term);
        if let Some(payload) = payload {
            self.keyspace_move.on_applied(payload);
            if let Some(mutation) = &payload.mutation {
                self.readers.on_applied(index, mutation, now.time);
                if self.options.notification_filter.reports_changes() {
                    outbox.event(Event::Changed(mutation.clone(), payload.author));
                }
            }
            self.answer_forward(entry, payload, outbox);
        }
        if is_new_term && outbox.locations.elects(partition) {
            outbox.log_outcomes.push(LogOutcome::NewTerm {
                partition,
                term,
                skipped_to: self.state.skipped_to(),
            });
        }
        self.answer_proposals(index, term, outbox);
        // Until now the write was both applied and pending, so a view would have shown it twice.
        if !self.blocked.is_empty()
            && self.raft.is_leader()
            && let Some(Payload { mutation: Some(mutation), .. }) = payload
        {
            let view = View::new(self.state.table(), Some(self.proposals.pending()), 0);
            consort_types::reached!("blocking.write_meets_waiters");
            self.blocked.on_applied(mutation, &view, now.time);
        }
        if self.state.is_exact() && self.digests.wants(index) {
            self.digests.check(context!(self), index, outbox);
        }
    }

    /// The node that has forwarded a write finds the reply in the entry.
    #[inline]
    fn answer_forward(&self, entry: &Entry, payload: &Payload, outbox: &mut Outbox) {
        if let Some(reply) = &payload.reply
            && reply.process == process_id(self.options.node, self.options.incarnation)
            && !planted!(self.options.raft, Bug::LoggedReplyIgnored)
        {
            if !planted!(self.options.raft, Bug::RunReadsTooLate) {
                self.read_left_values(reply.sequence, (&reply.value, payload.time_ms), outbox);
            }
            let position = SessionPosition::Log { term: entry.term, index: entry.index };
            outbox.log_outcomes.push(LogOutcome::Applied {
                sequence: reply.sequence,
                reply: reply.value.clone(),
                position,
            });
        }
    }

    #[inline]
    fn answer_proposals(&mut self, index: u64, term: u64, outbox: &mut Outbox) {
        self.proposals.resolve((index, term), outbox, |proposal, outbox| {
            if !proposal.events.is_empty() {
                self.undo.defer_events(index, proposal.events);
            }
            if let Some(requester) = proposal.requester {
                let (ack_level, to) = (proposal.ack_level, (requester, proposal.deadline));
                self.acks.answer_write(
                    (index, term),
                    ack_level,
                    to,
                    proposal.reply.release(),
                    &self.raft,
                    outbox,
                );
            }
        });
    }
}
