//! Applies committed entries and answers the requests that wait for them.

use consort_core::{Entry, EntryKind, Now, planted};
use consort_data::table::Hint;
use consort_data::{Digest, Table};
use consort_raft::Bug;

use super::Replica;
use crate::contract::event::Event;
use crate::contract::outbox::Outbox;
use crate::model::payload::Payload;
use crate::model::request::Reply;

/// The approximate size of a log entry, excluding its payload.
pub(super) const ENTRY_OVERHEAD_BYTES: u64 = 40;

/// The hash by which oracles identify an entry.
pub(super) fn hash_of(term: u64, payload: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(payload, term)
}

impl Replica {
    /// Applies and drains `entries`. Returns true if resumed requests may have caused proposals.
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

    /// Prefetches the keys of the next entries into the CPU cache, if there are several.
    fn prefetch(&self, entries: &[Entry]) -> Option<[Hint; Table::PREFETCH_BATCH]> {
        let keys = entries.iter().map(|entry| Payload::first_key(&entry.payload).unwrap_or_default());
        (entries.len() > 1).then(|| self.table.prefetch(keys))
    }

    /// Applies the next committed entry.
    ///
    /// # Panics
    /// If the entry is out of order or cannot be decoded, since continuing would let replicas diverge.
    fn apply(&mut self, mut entry: Entry, hint: Option<Hint>, now: Now, outbox: &mut Outbox) {
        assert_eq!(entry.index, self.applied + 1, "entries are applied in order, each once");
        self.log_bytes += entry.payload.len() as u64 + ENTRY_OVERHEAD_BYTES;
        let hash = if self.options.announce_applied { hash_of(entry.term, &entry.payload) } else { 0 };
        let payload = (entry.kind == EntryKind::Normal).then(|| self.take_payload(&mut entry));
        if !self.pending_lost.is_empty() {
            self.fingerprint_lost(now, outbox);
        }
        if !self.undo_log.is_empty() {
            self.release_stable(outbox);
        }
        if !self.record_undo(&entry, hash, payload.as_ref()) {
            self.announce(entry.index, entry.term, hash, outbox);
        }
        if let Some(payload) = payload {
            self.apply_payload(&entry, payload, hint, now, outbox);
        }
        self.applied = entry.index;
        self.applied_term = entry.term;
        self.pending.applied(entry.index);
        self.resolve_proposals(entry.index, entry.term, outbox);
        if self.applied >= self.exact_at && self.digests.wants(entry.index) {
            self.check_digest(entry.index, self.table.digest(), outbox);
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
        self.clock.observe(payload.time_ms, now.time);
        if let Some(mutation) = &payload.mutation
            && let Err(malformed) = self.table.apply_with(mutation, hint)
        {
            panic!(
                "entry {} of partition {} is not a mutation: {}",
                entry.index, self.partition.0, malformed.0
            );
        }
        if let Some(mutation) = &payload.mutation {
            self.wake_blocked(mutation, outbox);
            if let Some(changes) = &mut self.changes {
                changes.record(entry.index, mutation, now.time);
            }
            if self.options.notification_filter.reports_changes() {
                outbox.event(Event::Changed(mutation.clone()));
            }
        }
        if let Some(split_record) = payload.split_record {
            self.apply_split_record(split_record, entry.index, now, outbox);
        }
        if let Some((token, reply)) = payload.token {
            self.pending_tokens.remove(&token);
            if planted!(self.options.raft, Bug::TokenLost) && !self.raft.is_leader() {
                return;
            }
            let (retention_ms, limit) = (self.options.token_retention_ms, self.options.token_limit);
            self.tokens.insert(&token, &reply, payload.time_ms, retention_ms, limit);
        }
    }

    /// Answers the proposals up to `index`, where an entry of `term` is now committed.
    fn resolve_proposals(&mut self, index: u64, term: u64, outbox: &mut Outbox) {
        while let Some(proposal) = self.proposals.pop_front_if(|proposal| proposal.index <= index) {
            let is_done = proposal.index == index && proposal.term == term;
            if is_done && !proposal.events.is_empty() {
                self.pending_events.push_back((index, proposal.events));
            }
            let Some(requester) = proposal.requester else { continue };
            if is_done {
                let (ack_level, to) = (proposal.ack_level, (requester, proposal.deadline));
                self.answer_write((index, term), ack_level, to, proposal.reply, outbox);
            } else {
                outbox.answers.push((requester, leader_changed()));
            }
        }
        // Once an entry of this leader's term is committed, earlier terms' proposals that do not precede it
        // were truncated and can never commit.
        if term == self.raft.term() && self.raft.is_leader() {
            // Terms increase along the queue, so earlier terms are at the front.
            while let Some(proposal) = self.proposals.pop_front_if(|proposal| proposal.term < term) {
                if let Some(requester) = proposal.requester {
                    outbox.answers.push((requester, leader_changed()));
                }
            }
        }
    }

    fn check_digest(&mut self, index: u64, digest: Digest, outbox: &mut Outbox) {
        if let Some(mismatch) = self.digests.record(index, digest) {
            self.report_mismatch(mismatch, outbox);
        }
        if self.raft.is_leader() {
            // An unstable state may be rolled back, and peers would then compare a different state with it.
            match index <= self.raft.stable() {
                true => self.send_digest(index, digest, outbox),
                false => self.unsent_digests.push_back((index, digest)),
            }
        }
    }

    pub(super) fn send_digest(&self, index: u64, digest: u128, outbox: &mut Outbox) {
        for node in self.others() {
            outbox.send(
                node,
                crate::contract::wire::Message::Digest { partition: self.partition, index, digest },
            );
        }
    }

    /// Compares digests when the group quiesces, since no other comparison will happen for a while.
    pub(super) fn compare_on_quiesce(&mut self, outbox: &mut Outbox) {
        let quiesced = self.raft.is_quiesced();
        if quiesced && !self.was_quiesced && self.raft.is_leader() && self.applied >= self.exact_at {
            self.send_digest(self.applied, self.table.digest(), outbox);
        }
        self.was_quiesced = quiesced;
    }

    /// Handles the leader's digest.
    pub fn on_digest(&mut self, from: consort_core::NodeId, index: u64, digest: u128, outbox: &mut Outbox) {
        if self.applied < self.exact_at || !self.raft.matches_leader_up_to(index) {
            return;
        }
        let present = (self.applied, self.table.digest());
        let stable = if self.raft.is_appointed() { self.raft.stable() } else { u64::MAX };
        if let Some(mismatch) = self.digests.on_peer_digest(index, digest, from, present, stable) {
            self.report_mismatch(mismatch, outbox);
        }
    }

    fn report_mismatch(&mut self, mismatch: super::digests::Mismatch, outbox: &mut Outbox) {
        let super::digests::Mismatch { index, ours, theirs, peer } = mismatch;
        outbox.event(Event::DigestMismatch { partition: self.partition, index, ours, theirs, peer });
    }
}

fn leader_changed() -> Reply {
    let text = "TRYAGAIN the leader changed before the write was committed: it did not happen and never will";
    Reply::Refused(text.into())
}
