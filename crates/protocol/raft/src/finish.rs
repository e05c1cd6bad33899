//! Collects and emits the effects of a batch of inputs.

use consort_types::{EntryKind, NodeId, Time, Urgency, Write, planted};

use crate::types::Effects;
use crate::{Bug, Fetch, HardState, Membership, Message, Raft, ReadRefused, SnapshotMeta};

/// Effects accumulated since the last [`Raft::finish`].
#[derive(Debug, Default)]
pub(super) struct Outbox {
    pub send: Vec<(NodeId, Message)>,
    pub send_after_persist: Vec<(NodeId, Message)>,
    pub send_after_write: Vec<(NodeId, Message)>,
    pub reads: Vec<(u64, Result<u64, ReadRefused>)>,
    pub memberships: Vec<(u64, Membership, bool)>,
    pub needs_snapshot: Vec<NodeId>,
    pub fetch: Option<Fetch>,
    /// Discards the log on disk and restarts it after this index.
    pub reset: Option<u64>,
    /// Allows the log on disk to be trimmed up to this index.
    pub trim: Option<u64>,
    pub role_changed: bool,
    /// A client is waiting for a deferred sync ([`Raft::request_sync`]).
    pub sync_requested: bool,
}

/// How far the caller's table has followed the log.
#[derive(Debug)]
pub(super) struct TableProgress {
    /// The snapshot from which the table was loaded.
    loaded: SnapshotMeta,
    /// The last index emitted for application.
    handed_out: u64,
    /// The last index that the table has applied.
    applied: u64,
}

impl TableProgress {
    pub fn new(loaded: SnapshotMeta, applied: u64) -> TableProgress {
        TableProgress { loaded, handed_out: applied, applied }
    }

    pub fn loaded(&self) -> &SnapshotMeta {
        &self.loaded
    }

    pub fn applied(&self) -> u64 {
        self.applied
    }

    pub fn set_applied(&mut self, index: u64) {
        assert!(index <= self.handed_out, "applied {index}, handed out {}", self.handed_out);
        self.applied = index;
    }

    /// Takes back the entries after `index`.
    pub fn roll_back(&mut self, index: u64) {
        if self.handed_out > index {
            self.handed_out = index;
            self.applied = self.applied.min(index);
        }
    }
}

/// The number of entries by which the persisted commit index may lag.
const COMMIT_HINT_ENTRIES: u64 = 256;

impl Raft {
    /// Whether the next [`Raft::finish`] will return committed entries.
    pub fn has_more_to_apply(&self) -> bool {
        self.table.handed_out < self.commit
    }

    /// Fills `effects` with the results of all inputs since the last call.
    pub fn finish(&mut self, now: Time, effects: &mut Effects) {
        effects.clear();
        if self.is_leader() {
            self.finish_leading(now);
        } else {
            self.log.release();
            self.request_read_index(now);
            self.maintain_lease(now);
            self.commit_announced();
            self.collect_divergent();
        }
        self.update_stored_promise(now);
        self.emit_writes(effects);
        self.emit_committed(effects);
        let outbox = &mut self.outbox;
        std::mem::swap(&mut effects.send, &mut outbox.send);
        std::mem::swap(&mut effects.send_after_persist, &mut outbox.send_after_persist);
        std::mem::swap(&mut effects.send_after_write, &mut outbox.send_after_write);
        std::mem::swap(&mut effects.reads, &mut outbox.reads);
        std::mem::swap(&mut effects.memberships, &mut outbox.memberships);
        std::mem::swap(&mut effects.needs_snapshot, &mut outbox.needs_snapshot);
        effects.fetch = outbox.fetch.take();
        effects.role_changed = std::mem::take(&mut outbox.role_changed);
        self.emit_appointed(effects);
        if planted!(self.options, Bug::AnswerBeforeDurable) {
            effects.send.append(&mut effects.send_after_persist);
        }
    }

    fn finish_leading(&mut self, now: Time) {
        self.advance_appointed(now);
        self.maintain_grants(now);
        self.leave_joint_if_committed(now);
        self.release_batch();
        if planted!(self.options, Bug::OwnLogBeforeDurable) {
            self.advance_commit();
        }
        self.answer_reads(now);
        self.replicate(now);
        self.announce_to_voters();
        self.send_sync_requests();
        let heartbeat = self.leading.as_ref().is_some_and(|leading| leading.heartbeat_due);
        self.broadcast_heartbeat(now);
        self.advance_transfer(heartbeat, now);
        if let Some(leading) = &mut self.leading {
            leading.rounds.close();
        }
        self.leave_if_removed(now);
    }

    /// Writes the term and vote first, so that no entry on disk has a later term than the hard state.
    ///
    /// The commit index is occasionally written along with entries, so that a restarted replica can apply
    /// them while it waits for a leader. It is capped at the durable index: beyond that, the disk may still
    /// hold a former leader's entries, which must not appear committed.
    fn emit_writes(&mut self, effects: &mut Effects) {
        let partition = self.partition;
        let commit = self.stable().min(self.log.durable());
        let commit =
            if planted!(self.options, Bug::CommitIndexAhead) { self.log.last_index() } else { commit };
        let commit_is_stale =
            commit >= self.persistence.commit_written() + COMMIT_HINT_ENTRIES && self.log.has_unwritten();
        let admission_changed = self.admission.is_unwritten();
        let (loss_count, promise_ms) = (self.loss_count_to_write(), self.promises.stored_ms());
        // Peers rely on this state, so it is synced at once even if acknowledgements need no sync.
        let mut is_urgent = self.persistence.written() != self.ballot
            || admission_changed
            || self.has_unwritten_version()
            || self.persistence.loss_count_written() != loss_count
            || self.persistence.promise_ms_written() != promise_ms
            || self.outbox.reset.is_some();
        if is_urgent || self.outbox.trim.is_some() || commit_is_stale {
            self.persistence.set_commit_written(commit);
            let ballot = self.ballot;
            let ballot = match planted!(self.options, Bug::VoteNotPersisted) {
                true => self.persistence.durable(),
                false => ballot,
            };
            let version = self.write_version();
            let unadmitted = self.admission.write();
            let crate::Ballot { term, vote } = ballot;
            let state = HardState { term, vote, commit, unadmitted, version, loss_count, promise_ms };
            effects.persist.push(Write::State { partition, state: state.encode() });
        }
        if let Some(index) = self.outbox.reset.take() {
            effects.persist.push(Write::Reset { partition, index });
        }
        for entry in self.log.take_unwritten() {
            // Protocol entries, such as the first of a term, must be confirmed promptly.
            is_urgent |= entry.kind != EntryKind::Normal;
            effects.persist.push(Write::Append { partition, entry: entry.clone() });
        }
        if let Some(index) = self.outbox.trim.take() {
            effects.persist.push(Write::Trim { partition, index });
        }
        let sync_requested = std::mem::take(&mut self.outbox.sync_requested);
        if sync_requested || !effects.persist.is_empty() {
            effects.waits_for_write = self.is_relaxed();
            effects.urgency = match is_urgent || sync_requested {
                true => Urgency::Immediate,
                false if effects.waits_for_write => Urgency::Relaxed,
                // The primary can ask for an earlier sync ([`Raft::request_sync`]).
                false if !self.is_leader() && self.is_async() => Urgency::Soon,
                false => Urgency::Immediate,
            };
            let (index, version) = (self.log.written(), self.version_written());
            let token = self.persistence.submit(index, self.ballot, loss_count, version, promise_ms);
            effects.persist_token = Some(token);
            if admission_changed {
                self.admission.submitted(token);
            }
        }
    }

    fn emit_committed(&mut self, effects: &mut Effects) {
        let to = self.commit.min(self.table.handed_out + self.options.max_apply_entries.max(1));
        effects.committed.reserve((to - self.table.handed_out) as usize);
        while self.table.handed_out < to {
            self.table.handed_out += 1;
            let entry = self.log.get(self.table.handed_out);
            effects.committed.push(entry.expect("unapplied entries are in memory").clone());
        }
    }

    pub(super) fn send(&mut self, to: NodeId, message: Message) {
        self.outbox.send.push((to, message));
    }

    pub(super) fn send_after_persist(&mut self, to: NodeId, message: Message) {
        self.outbox.send_after_persist.push((to, message));
    }

    /// Sends a reply that counts this replica towards the term's majority. It waits until the term is
    /// durable, so that a restart cannot forget the promise.
    pub(super) fn send_promise(&mut self, to: NodeId, message: Message) {
        if self.persistence.durable().term == self.term() && !self.admission.awaits_disk() {
            self.send(to, message);
        } else {
            self.send_after_persist(to, message);
        }
    }
}
