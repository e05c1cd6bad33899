//! Committed entries become state, and those who waited for them are answered.

use consort_core::{Entry, EntryKind, Now};
use consort_data::table::Hint;
use consort_data::{Digest, Table};
#[cfg(any(test, feature = "planted-bugs"))]
use consort_raft::Bug;

use super::Replica;
use super::payload::Payload;
use crate::contract::event::Event;
use crate::contract::outbox::Outbox;
use crate::model::request::Reply;

/// What an entry costs in the log beside its payload, about.
pub(super) const ENTRY_OVERHEAD_BYTES: u64 = 40;

/// What oracles tell entries apart by.
pub(super) fn hash_of(term: u64, payload: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(payload, term)
}

impl Replica {
    /// Applies the next committed entries and takes them out of `entries`. Returns whether requests went on that may have led to proposals.
    pub(super) fn apply_all(&mut self, entries: &mut Vec<Entry>, now: Now, outbox: &mut Outbox) -> bool {
        let mut more = false;
        let mut hints = None;
        let mut entries = entries.drain(..);
        for turn in (0..Table::TOUCHED_AT_ONCE).cycle() {
            if turn == 0 {
                hints = self.touch(entries.as_slice());
            }
            let Some(entry) = entries.next() else { break };
            self.apply(entry, hints.as_ref().map(|hints| hints[turn]), now, outbox);
            // After each entry: a read must not see the writes that came after it.
            more |= self.wake_applied(now, outbox);
        }
        more
    }

    /// Has what the next of these entries will change fetched into the cache, if there are several.
    fn touch(&self, entries: &[Entry]) -> Option<[Hint; Table::TOUCHED_AT_ONCE]> {
        let keys = entries.iter().map(|entry| Payload::first_key(&entry.payload).unwrap_or_default());
        (entries.len() > 1).then(|| self.table.touch(keys))
    }

    /// Applies the next committed entry.
    ///
    /// # Panics
    /// If entries do not come in order, or the entry is not readable: going on would let replicas differ.
    fn apply(&mut self, mut entry: Entry, hint: Option<Hint>, now: Now, outbox: &mut Outbox) {
        assert_eq!(entry.index, self.applied + 1, "entries are applied in order, each once");
        self.log_bytes += entry.payload.len() as u64 + ENTRY_OVERHEAD_BYTES;
        let hash = if self.options.announce_applied { hash_of(entry.term, &entry.payload) } else { 0 };
        let payload = (entry.kind == EntryKind::Normal).then(|| self.take_payload(&mut entry));
        if !self.lost_here.is_empty() {
            self.print_lost(now, outbox);
        }
        if !self.unstable.is_empty() {
            self.keep_stable(outbox);
        }
        if !self.note_unstable(&entry, hash, payload.as_ref()) {
            self.announce(entry.index, entry.term, hash, outbox);
        }
        if let Some(payload) = payload {
            self.apply_payload(&entry, payload, hint, now, outbox);
        }
        self.applied = entry.index;
        self.applied_term = entry.term;
        self.pending.applied(entry.index);
        self.settle(entry.index, entry.term, outbox);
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
        self.clock.saw(payload.time_ms, now.time);
        if let Some(mutation) = &payload.mutation
            && let Err(malformed) = self.table.apply_with(mutation, hint)
        {
            panic!(
                "entry {} of partition {} is not a mutation: {}",
                entry.index, self.partition.0, malformed.0
            );
        }
        if let Some(mutation) = &payload.mutation {
            self.tell_awaiting(mutation, outbox);
            if let Some(changes) = &mut self.changes {
                changes.note(entry.index, mutation, now.time);
            }
            if self.options.telling.has_changes() {
                outbox.event(Event::Changed(mutation.clone()));
            }
        }
        if let Some(division) = payload.division {
            self.divide(division, entry.index, now, outbox);
        }
        if let Some((token, reply)) = payload.token {
            self.pending_tokens.remove(&token);
            #[cfg(any(test, feature = "planted-bugs"))]
            if self.raft.has_bug(Bug::TokenLost) && !self.raft.is_leader() {
                return;
            }
            let (retention_ms, limit) = (self.options.token_retention_ms, self.options.token_limit);
            self.tokens.insert(&token, &reply, payload.time_ms, retention_ms, limit);
        }
    }

    /// Answers the proposals up to `index`, where an entry of `term` now stands for good.
    fn settle(&mut self, index: u64, term: u64, outbox: &mut Outbox) {
        while let Some(proposal) = self.proposals.pop_front_if(|proposal| proposal.index <= index) {
            let is_done = proposal.index == index && proposal.term == term;
            if is_done && !proposal.happened.is_empty() {
                self.happened.push_back((index, proposal.happened));
            }
            let Some(requester) = proposal.requester else { continue };
            if is_done {
                let (demand, to) = (proposal.demand, (requester, proposal.deadline));
                self.answer_write((index, term), demand, to, proposal.reply, outbox);
            } else {
                outbox.answers.push((requester, lost()));
            }
        }
        // The first entry of our own new term stands for good: what was proposed in an earlier term and is not in the
        // log before it was cut off and can never come back.
        if term == self.raft.term() && self.raft.is_leader() {
            // Terms rise along the queue, so those of former terms stand in front.
            while let Some(proposal) = self.proposals.pop_front_if(|proposal| proposal.term < term) {
                if let Some(requester) = proposal.requester {
                    outbox.answers.push((requester, lost()));
                }
            }
        }
    }

    fn check_digest(&mut self, index: u64, digest: Digest, outbox: &mut Outbox) {
        if let Some(mismatch) = self.digests.record(index, digest) {
            self.raise(mismatch, outbox);
        }
        if self.raft.is_leader() {
            // Others would compare another state with one that is taken back.
            match index <= self.raft.stable() {
                true => self.tell_digest(index, digest, outbox),
                false => self.untold_digests.push_back((index, digest)),
            }
        }
    }

    pub(super) fn tell_digest(&self, index: u64, digest: u128, outbox: &mut Outbox) {
        for node in self.others() {
            outbox.send(
                node,
                crate::contract::wire::Message::Digest { partition: self.partition, index, digest },
            );
        }
    }

    /// A group that falls quiet has its states compared once more, since nothing will for a while.
    pub(super) fn compare_when_quiet(&mut self, outbox: &mut Outbox) {
        let quiet = self.raft.is_quiet();
        if quiet && !self.was_quiet && self.raft.is_leader() && self.applied >= self.exact_at {
            self.tell_digest(self.applied, self.table.digest(), outbox);
        }
        self.was_quiet = quiet;
    }

    /// The leader tells the digest of its state.
    pub fn on_digest(&mut self, from: consort_core::NodeId, index: u64, digest: u128, outbox: &mut Outbox) {
        if self.applied < self.exact_at || !self.raft.agrees_up_to(index) {
            return;
        }
        let present = (self.applied, self.table.digest());
        let stable = if self.raft.is_appointed() { self.raft.stable() } else { u64::MAX };
        if let Some(mismatch) = self.digests.hear(index, digest, from, present, stable) {
            self.raise(mismatch, outbox);
        }
    }

    fn raise(&mut self, mismatch: super::digests::Mismatch, outbox: &mut Outbox) {
        let super::digests::Mismatch { index, ours, theirs, peer } = mismatch;
        outbox.event(Event::DigestMismatch { partition: self.partition, index, ours, theirs, peer });
    }
}

fn lost() -> Reply {
    let text = "TRYAGAIN the leader changed before the write was committed: it did not happen and never will";
    Reply::Refused(text.into())
}
