//! Applies committed entries and answers the requests that wait for them.

use consort_core::{Entry, EntryKind, Now, planted};
use consort_data::table::Hint;
use consort_data::{Table, View};

use super::Replica;
use crate::bug::Bug;
use crate::contract::event::Event;
use crate::contract::footprint::ENTRY_OVERHEAD_BYTES;
use crate::contract::outbox::{LogOutcome, Outbox};
use crate::model::consistency::SessionPosition;
use crate::model::payload::{Payload, process_id};

/// The hash by which oracles identify an entry.
pub(super) fn hash_of(term: u64, payload: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(payload, term)
}

impl Replica {
    /// Returns true if resumed requests may have caused proposals.
    pub(super) fn apply_all(&mut self, entries: &mut Vec<Entry>, now: Now, outbox: &mut Outbox) -> bool {
        let mut more = false;
        let mut hints = None;
        let mut entries = entries.drain(..);
        for turn in (0..Table::PREFETCH_BATCH).cycle() {
            if turn == 0 {
                hints = self.prefetch(entries.as_slice());
            }
            let Some(entry) = entries.next() else { break };
            self.apply(entry, hints.as_ref().map(|hints| hints[turn]), now, outbox);
            // Wake after each entry, because a read must not see writes that came after it.
            more |= self.wake_applied(now, outbox);
        }
        more
    }

    fn prefetch(&self, entries: &[Entry]) -> Option<[Hint; Table::PREFETCH_BATCH]> {
        let keys = entries.iter().map(|entry| Payload::first_key(&entry.payload).unwrap_or_default());
        (entries.len() > 1).then(|| self.state.table().prefetch(keys))
    }

    /// Panics if the entry is out of order or cannot be decoded, since continuing would let replicas diverge.
    fn apply(&mut self, mut entry: Entry, hint: Option<Hint>, now: Now, outbox: &mut Outbox) {
        assert_eq!(entry.index, self.state.applied() + 1, "entries are applied in order, each once");
        self.snapshots.grow_log(entry.payload.len() as u64 + ENTRY_OVERHEAD_BYTES);
        self.charge_readers(entry.index, entry.payload.len() as u64 + ENTRY_OVERHEAD_BYTES);
        let hash = if self.options.announce_applied { hash_of(entry.term, &entry.payload) } else { 0 };
        let payload = (entry.kind == EntryKind::Normal).then(|| self.take_payload(&mut entry));
        let (partition, index, term) = (self.partition, entry.index, entry.term);
        if self.undo.has_lost() {
            self.undo.fingerprint_lost(&self.state, partition, now, outbox);
        }
        if !self.undo.is_empty() {
            self.release_stable(outbox);
        }
        if self.raft.may_roll_back(index) {
            self.undo.record(&entry, hash, payload.as_ref(), &self.state);
        } else if self.options.announce_applied {
            outbox.event(Event::Applied { partition, index, term, hash });
        }
        let has_waiters = !self.blocked.is_empty() && self.raft.is_leader();
        let awaited = payload.as_ref().filter(|_| has_waiters).and_then(|payload| payload.mutation.clone());
        if let Some(payload) = payload {
            self.apply_payload(&entry, payload, hint, now, outbox);
        }
        if term != self.state.applied_term() && outbox.locations.elects(partition) {
            outbox.log_outcomes.push(LogOutcome::NewTerm {
                partition,
                term,
                skipped_to: self.state.skipped_to(),
            });
        }
        if term != self.state.applied_term() && term == self.raft.term() && self.raft.is_leader() {
            self.restore_transactions(now.time);
        }
        self.state.advance(index, term);
        self.state.note_renames();
        self.apply_restores(index);
        let leads = term == self.raft.term() && self.raft.is_leader();
        self.proposals.resolve((index, term), leads, outbox, |proposal, outbox| {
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
        // Until now the write was both applied and pending, so a view would have shown it twice.
        if let Some(mutation) = awaited {
            let view = View::new(self.state.table(), Some(self.proposals.pending()), 0);
            self.blocked.on_applied(&mutation, &view, now.time);
        }
        if self.state.is_exact() && self.digests.wants(index) {
            self.check_digest(index, outbox);
        }
    }

    fn take_payload(&self, entry: &mut Entry) -> Payload {
        let Some(payload) = Payload::decode(std::mem::take(&mut entry.payload)) else {
            panic!(
                "entry {} of partition {} has a payload that this version cannot read",
                entry.index, self.partition.0
            );
        };
        payload
    }

    fn apply_payload(
        &mut self,
        entry: &Entry,
        payload: Payload,
        hint: Option<Hint>,
        now: Now,
        outbox: &mut Outbox,
    ) {
        self.state.observe(payload.time_ms, now.time);
        self.keyspace_move.on_applied(&payload);
        if let Some(seal) = payload.seal {
            self.state.raise_seal(seal);
            payload.mutation.iter().for_each(|deletions| self.keep_purged(seal, deletions, now, outbox));
        }
        if outbox.is_paused && payload.mutation.is_none() {
            self.hidden_until_ms = payload.time_ms;
        }
        let author = payload.author.filter(|_| !self.changes_expired_key(&payload));
        if let Some(mutation) = &payload.mutation {
            self.save_renamed(mutation, outbox);
        }
        if let Some(mutation) = &payload.mutation
            && let Err(malformed) = self.undo.apply(mutation, hint, &mut self.state)
        {
            panic!(
                "entry {} of partition {} is not a mutation: {}",
                entry.index, self.partition.0, malformed.0
            );
        }
        if let Some(mutation) = &payload.mutation {
            self.readers.on_applied(entry.index, mutation, now.time);
            if self.options.notification_filter.reports_changes() {
                outbox.event(Event::Changed(mutation.clone(), author));
            }
        }
        if let Some(reply) = payload.reply
            && reply.process == process_id(self.options.node, self.options.incarnation)
            && !planted!(self.options.raft, Bug::LoggedReplyIgnored)
        {
            let position = SessionPosition::Log { term: entry.term, index: entry.index };
            outbox.log_outcomes.push(LogOutcome::Applied {
                sequence: reply.sequence,
                reply: reply.value,
                position,
            });
        }
        if let Some(split_record) = payload.split_record {
            self.apply_split_record(split_record, entry.index, now, outbox);
        }
        if let Some((token, reply)) = payload.token {
            self.proposals.forget_token(&token);
            if planted!(self.options.raft, Bug::TokenLost) && !self.raft.is_leader() {
                return;
            }
            self.state.record_token(&token, &reply, payload.time_ms, &self.options);
        }
    }

    /// A write also deletes the expired keys that it meets, which its author does not know of.
    fn changes_expired_key(&self, payload: &Payload) -> bool {
        let operations = payload.mutation.iter().flat_map(|mutation| mutation.operations());
        let entries = operations.filter_map(|operation| self.state.table().get(operation.ok()?.key()?));
        entries.filter_map(|entry| entry.expire_at_ms).any(|at_ms| at_ms <= payload.time_ms)
    }

    pub(super) fn release_stable(&mut self, outbox: &mut Outbox) {
        let announce = self.options.announce_applied.then_some(self.partition);
        self.undo.release(self.raft.stable(), announce, outbox);
        if self.raft.is_appointed() {
            self.release_digests(outbox);
            self.compact();
        }
    }

    /// Rolls back to the index that was stable when this replica stopped being primary.
    pub(super) fn roll_back_to(&mut self, stable: u64, outbox: &mut Outbox) {
        self.snapshots.abort(self.partition, outbox);
        if self.undo.roll_back(stable, &mut self.state) {
            // The next primary may hold the acknowledged writes that are undone here.
            self.reads.forget_freshness();
        }
        self.digests.roll_back();
        self.release_stable(outbox);
    }
}
