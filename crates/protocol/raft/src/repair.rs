//! Log replication to followers: finds the match point (probe), pipelines appends (replicate), reads old
//! entries from disk (fetch), and requests a snapshot when the entries have been trimmed.
//!
//! A lost append or reply is detected when the follower answers a later heartbeat without having acknowledged
//! the append. An empty append then asks for its position.

use consort_types::{Entry, NodeId, Packed, Time, planted};

use crate::finish::TableProgress;
use crate::log::ReadResult;
use crate::progress::{Mode, Progress};
use crate::throttle::Throttle;
use crate::{Bug, Fetch, Message, Raft, SnapshotMeta};

/// A new member that lacks at most this many entries is not throttled.
const THROTTLE_LAG_ENTRIES: u64 = 256;
/// The maximum payload of a throttled append, since the member's node and disk also serve other groups.
const THROTTLED_APPEND_BYTES: usize = 64 << 10;
/// The maximum payload of a probe, to a near and a distant member. Each heartbeat that overtakes it repeats
/// it.
const PROBE_BYTES: usize = 64 << 10;
const DISTANT_PROBE_BYTES: usize = 4 << 10;

/// The limits on sending entries, and the read from disk that is in progress.
#[derive(Debug)]
pub(super) struct Repair {
    inflight_limit: usize,
    /// The rate limit for sending old entries to new members, and whether a send is waiting for it.
    copy_throttle: Throttle,
    copy_throttled: bool,
    /// The first index of the entries being read back from disk.
    fetching: Option<u64>,
}

impl Repair {
    pub fn new() -> Repair {
        Repair {
            inflight_limit: usize::MAX,
            copy_throttle: Throttle::default(),
            copy_throttled: false,
            fetching: None,
        }
    }

    pub fn inflight_limit(&self) -> usize {
        self.inflight_limit
    }

    /// See [`Throttle::credit_growth`].
    pub fn credit_growth(&mut self, bytes: usize) {
        self.copy_throttle.credit_growth(bytes);
    }

    pub fn is_fetching(&self) -> bool {
        self.fetching.is_some()
    }

    /// When a throttled send may go on. Only meaningful on a leader, since it may be left over from an
    /// earlier leadership.
    pub fn wake_at(&self) -> Time {
        if self.copy_throttled { self.copy_throttle.ready_at() } else { Time::NEVER }
    }
}

impl Raft {
    /// Limits the rate at which old entries are sent to new members; 0 is unlimited.
    pub fn set_copy_rate(&mut self, bytes_per_second: u64) {
        self.repair.copy_throttle.bytes_per_second = bytes_per_second;
    }

    /// Caps [`Raft::window_bytes`].
    pub fn set_max_inflight_bytes(&mut self, bytes: usize) {
        self.repair.inflight_limit = bytes;
    }

    /// Sends each member its missing entries, within the window, and the commit index.
    pub(super) fn replicate(&mut self, now: Time) {
        let Some(mut leading) = self.leading.take() else { return };
        let mut waits_for_disk = Vec::new();
        self.repair.copy_throttled = false;
        self.batching.unnotified = 0;
        for (&node, progress) in &mut leading.progress {
            let mut round = || leading.rounds.open(now);
            match progress.mode {
                Mode::Snapshot => {}
                _ if progress.paused => {}
                Mode::Probe if progress.waiting => {}
                Mode::Probe => self.send_probe(node, progress, &mut round),
                Mode::Replicate => {
                    if let Some(max_bytes) = self.send_pipelined(node, progress, now, &mut round) {
                        let (from, to) = (progress.next_index, self.log.last_on_disk_only());
                        waits_for_disk.push((node, Fetch { from, to, max_bytes }));
                    }
                }
            }
            if std::mem::take(&mut progress.ping) && progress.is_replicating() {
                self.send_append(node, progress, &mut round, Vec::new());
            }
            self.announce_commit(node, progress);
        }
        self.start_next_fetch(&mut leading.served_from_disk, &waits_for_disk);
        self.leading = Some(leading);
    }

    fn send_probe(&mut self, node: NodeId, progress: &mut Progress, round: &mut impl FnMut() -> u64) {
        let max_bytes = if self.round_trip_to(node).is_zero() && !self.fitness.is_congested {
            PROBE_BYTES
        } else {
            DISTANT_PROBE_BYTES
        };
        let entries = match self.log.read(progress.next_index, self.options.max_append_bytes) {
            ReadResult::Entries(entries) if entries.iter().map(Entry::size).sum::<usize>() > max_bytes => {
                Vec::new()
            }
            ReadResult::Entries(entries) => entries,
            ReadResult::OnDisk => Vec::new(),
            ReadResult::Trimmed => return self.request_snapshot(node, progress),
        };
        if self.log.term_at(progress.next_index - 1).is_none() {
            return self.request_snapshot(node, progress);
        }
        let next_index = progress.next_index;
        self.send_append(node, progress, round, entries);
        progress.next_index = next_index;
        progress.waiting = true;
    }

    /// Sends unsent entries within the window. Returns the number of bytes to fetch if the next ones are on
    /// disk.
    fn send_pipelined(
        &mut self,
        node: NodeId,
        progress: &mut Progress,
        now: Time,
        round: &mut impl FnMut() -> u64,
    ) -> Option<usize> {
        let is_new = !self.membership().is_voter(node);
        if self.defers_entries(progress) {
            return None;
        }
        while progress.is_replicating()
            && progress.next_index <= self.log.released()
            && progress.has_capacity(self.window_bytes(node))
        {
            let is_throttled = is_new && self.log.released() - progress.next_index > THROTTLE_LAG_ENTRIES;
            if is_throttled && !self.repair.copy_throttle.allows(now) {
                self.repair.copy_throttled = true;
                return None;
            }
            let limit = if is_throttled { THROTTLED_APPEND_BYTES } else { usize::MAX };
            let max_bytes = self.options.max_append_bytes.min(limit);
            match self.log.read(progress.next_index, max_bytes) {
                ReadResult::Entries(entries) => {
                    if is_throttled {
                        self.repair.copy_throttle.spend(entries.iter().map(Entry::size).sum(), now);
                    }
                    self.send_append(node, progress, round, entries);
                }
                ReadResult::OnDisk if progress.held == 0 && self.state_covers_disk_entries() => {
                    if self.log.applied() < progress.snapshot_after {
                        // Retry later; probing again would only lead back here.
                        return None;
                    }
                    self.request_snapshot(node, progress);
                }
                // Fetch only one append's worth, since a fetch for another member may replace it before the
                // next.
                ReadResult::OnDisk => return Some(max_bytes),
                ReadResult::Trimmed => self.request_snapshot(node, progress),
            }
        }
        None
    }

    /// Whether the applied state covers all entries that are only on disk. An empty member then gets a
    /// snapshot: the state is in memory and rarely larger than its log, whose records on disk are interleaved
    /// with those of all other partitions.
    fn state_covers_disk_entries(&self) -> bool {
        let on_disk_only = self.log.last_on_disk_only();
        on_disk_only > 0 && self.log.applied().min(self.stable()) >= on_disk_only
    }

    /// Sends an append starting at `next_index`. Falls back to a snapshot if the preceding entry was trimmed
    /// after `entries` were fetched.
    fn send_append(
        &mut self,
        node: NodeId,
        progress: &mut Progress,
        round: &mut impl FnMut() -> u64,
        entries: Vec<Entry>,
    ) {
        let prev_index = progress.next_index - 1;
        let Some(prev_term) = self.log.term_at(prev_index) else {
            return self.request_snapshot(node, progress);
        };
        let last_index = prev_index + entries.len() as u64;
        if progress.is_replicating() {
            progress.sent(last_index, entries.iter().map(Entry::size).sum());
        }
        progress.append_round = round();
        progress.commit_sent = progress.commit_sent.max(self.stable().min(last_index));
        let append = Message::Append {
            term: self.term(),
            round: progress.append_round,
            prev_index,
            prev_term,
            commit: self.stable(),
            admitted: progress.admitted,
            entries,
        };
        self.outbox.send.push((node, append));
    }

    /// Sends the commit index so that the follower applies promptly, unless an append has carried it or soon
    /// will.
    fn announce_commit(&mut self, node: NodeId, progress: &mut Progress) {
        let commit = self.stable().min(progress.match_index);
        if commit <= progress.commit_sent {
            return;
        }
        if self.defers_commit(progress) {
            self.batching.unnotified += 1;
        } else {
            progress.commit_sent = commit;
            self.outbox.send.push((node, Message::Commit { term: self.term(), commit }));
        }
    }

    /// Requests a snapshot once the entry that added the member is applied. An earlier snapshot could be
    /// older than entries that the member once acknowledged ([`super::admission`]).
    fn request_snapshot(&mut self, node: NodeId, progress: &mut Progress) {
        if self.log.applied() < progress.snapshot_after {
            return progress.probe(progress.next_index);
        }
        progress.await_snapshot();
        self.outbox.needs_snapshot.push(node);
    }

    /// Starts one fetch at a time, serving followers round-robin. Followers at nearby indexes share the
    /// result.
    fn start_next_fetch(&mut self, served: &mut NodeId, waiting: &[(NodeId, Fetch)]) {
        if waiting.is_empty() {
            if !self.repair.copy_throttled {
                self.log.clear_fetched();
            }
            return;
        }
        if self.repair.is_fetching() {
            return;
        }
        let next = waiting.iter().find(|(node, _)| node > served).or(waiting.first());
        if let Some(&(node, fetch)) = next {
            *served = node;
            self.start_fetch(fetch);
        }
    }

    pub(super) fn start_fetch(&mut self, fetch: Fetch) {
        self.repair.fetching = Some(fetch.from);
        self.outbox.fetch = Some(fetch);
    }

    /// Delivers the entries requested by [`Effects::fetch`](super::Effects::fetch); empty if they were
    /// trimmed.
    pub fn fetched(&mut self, from: u64, entries: Vec<Entry>, _now: Time) {
        if self.repair.fetching == Some(from) {
            self.repair.fetching = None;
        }
        let Some(mut leading) = self.leading.take() else { return self.take_divergent(from, entries) };
        if entries.first().is_some_and(|entry| entry.index == from) {
            self.log.cache_fetched(entries);
        } else {
            for (&node, progress) in &mut leading.progress {
                if progress.is_replicating() && progress.next_index == from {
                    self.request_snapshot(node, progress);
                }
            }
        }
        self.leading = Some(leading);
    }

    pub(super) fn reject_append(&mut self, to: NodeId, round: u64, previous: (u64, u64), disk_full: bool) {
        let (prev_index, prev_term) = previous;
        let hint_index = self.log.last_with_term_up_to(prev_index, prev_term).unwrap_or(self.commit);
        let hint_term = self.log.term_at(hint_index).unwrap_or(0);
        let term = self.term();
        self.send_promise(
            to,
            Message::AppendReject { term, round, prev_index, hint_index, hint_term, disk_full },
        );
    }

    /// After a mismatch at `prev_index`, backs up to where the logs may match, skipping whole terms. If the
    /// follower's disk is full, pauses until a heartbeat reply reports otherwise.
    pub(super) fn on_append_reject(
        &mut self,
        from: NodeId,
        prev_index: u64,
        hint: (u64, u64),
        disk_full: bool,
        now: Time,
    ) {
        let (hint_index, hint_term) = hint;
        let match_guess = self.log.last_with_term_up_to(hint_index, hint_term).unwrap_or(0);
        let is_learner = !self.membership().is_voter(from);
        let Some(leading) = &mut self.leading else { return };
        let Some(progress) = leading.progress.get_mut(&from) else { return };
        let is_stale = match progress.mode {
            Mode::Snapshot => true,
            Mode::Probe => prev_index != progress.next_index - 1,
            Mode::Replicate => prev_index < progress.match_index,
        };
        if is_stale {
            return;
        }
        let has_forgotten = !disk_full && hint_index < progress.match_index;
        // A voter that lost acknowledged entries cannot progress and would reject every retry.
        progress.paused = disk_full || (has_forgotten && !is_learner);
        // Its unsynced entries may have been lost.
        progress.held = progress.match_index;
        if is_learner && has_forgotten {
            progress.restart();
        }
        let next_index =
            if disk_full { prev_index } else { match_guess.min(prev_index.saturating_sub(1)) } + 1;
        progress.probe(next_index);
        self.wake_up(now);
    }

    /// Resumes replication after a snapshot at `index` became durable on `to`, or after the transfer failed
    /// (`None`).
    pub fn snapshot_delivered(&mut self, to: NodeId, index: Option<u64>, now: Time) {
        let last = self.log.last_index();
        let Some(leading) = &mut self.leading else { return };
        let Some(progress) = leading.progress.get_mut(&to) else { return };
        if let Some(index) = index {
            progress.acknowledge(index.min(last));
        }
        if progress.mode == Mode::Snapshot {
            // After a failure the replica may have caught up anyway, which a probe at the last entry reveals.
            progress.probe(if index.is_some() { progress.match_index + 1 } else { last + 1 });
        }
        self.wake_up(now);
        self.advance_commit();
    }

    /// Installs a received, durable snapshot and resets the log. A log that contains the snapshot's last
    /// entry is kept, because later entries may have been acknowledged. Returns false if the snapshot is
    /// outdated.
    pub fn restore(&mut self, meta: &SnapshotMeta, now: Time) -> bool {
        if self.is_leader() || meta.index <= self.commit {
            return false;
        }
        if self.is_quiesced() {
            self.quiescence.end();
            self.arm_election_timer(now);
        }
        self.table = TableProgress::new(meta.clone(), meta.index);
        if self.log.term_at(meta.index) == Some(meta.term)
            && !planted!(self.options, Bug::SnapshotDropsSuffix)
        {
            self.commit_up_to(meta.index);
            self.log.set_applied(meta.index);
            return true;
        }
        self.record_replaced(meta);
        self.log.reset(meta.index, meta.term, &meta.terms);
        self.persistence.reset(meta.index);
        if self.logs_membership() {
            self.memberships.restore(meta);
            self.outbox.memberships.push((meta.index, meta.membership.clone(), true));
        }
        self.outbox.reset = Some(meta.index);
        self.commit = meta.index;
        self.follow_stable();
        true
    }

    /// Trims the log up to `index`, which must be applied and covered by a durable snapshot.
    pub fn compact(&mut self, index: u64) {
        assert!(index <= self.log.applied(), "compact to {index}, applied {}", self.log.applied());
        if index <= self.log.start() {
            return;
        }
        self.log.trim(index);
        self.memberships.forget_before(self.log.start());
        self.outbox.trim = Some(index);
    }

    /// Trims the log on disk to the start of the log in memory. They differ after a crash between a snapshot
    /// and its trim.
    pub fn repeat_trim(&mut self) {
        self.outbox.trim = Some(self.log.start());
    }
}

/// Returns the entries after the snapshot and, if the log on disk may not continue it, the index at which to
/// reset the log. That happens after a crash between receiving a snapshot and resetting the log.
pub(super) fn entries_after(snapshot: &SnapshotMeta, mut entries: Packed) -> (Packed, Option<u64>) {
    if !continues_snapshot(snapshot, &entries) {
        return (Packed::default(), (snapshot.index > 0).then_some(snapshot.index));
    }
    entries.trim(snapshot.index);
    (entries, None)
}

/// Whether the log extends past the snapshot without conflicting with it.
pub(super) fn continues_snapshot(snapshot: &SnapshotMeta, entries: &Packed) -> bool {
    let first = entries.runs().first().map_or(snapshot.index + 1, |run| run.first);
    assert!(
        first <= snapshot.index + 1,
        "the log begins at {first}, after the snapshot at {}",
        snapshot.index
    );
    entries.last().is_some_and(|last| last > snapshot.index)
        && entries.term_at(snapshot.index).is_none_or(|term| term == snapshot.term)
}
