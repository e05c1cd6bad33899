//! A leader's view of another member: how far its log matches, which appends are in flight, and when it last
//! replied.
//!
//! | mode | meaning | exit |
//! |---|---|---|
//! | `Probe` | the match point is unknown; one append at a time | an append is accepted -> `Replicate` |
//! | `Replicate` | appends are pipelined within the window | an append is rejected -> `Probe` |
//! | `Snapshot` | the needed entries have been trimmed | the snapshot is delivered or fails -> `Probe` |
//!
//! Invariant: `match_index < next_index`. Within a term `match_index` never decreases, except for a learner
//! that restarted empty.

use std::collections::VecDeque;

use consort_types::Time;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Probe,
    Replicate,
    Snapshot,
}

#[derive(Debug)]
pub(super) struct Progress {
    pub mode: Mode,
    /// The member's log durably matches the leader's up to this index.
    pub match_index: u64,
    /// Like `match_index`, and at least as high, but may be lost in a machine crash.
    pub held: u64,
    /// The configuration version that the member has persisted, and the highest index acknowledged with that
    /// version.
    version_confirmed: (u64, u64),
    pub next_index: u64,
    /// The last index and size of each append in flight.
    in_flight: VecDeque<(u64, usize)>,
    in_flight_bytes: usize,
    /// `waiting`: a probe is in flight. `ping`: an empty append is due, to learn the member's position.
    pub waiting: bool,
    pub ping: bool,
    pub append_round: u64,
    pub acked_round: u64,
    /// The end of its explicit promises, on the leader's clock.
    pub promised_until: Time,
    /// The time of the last reply in this term; initially, the time when tracking began.
    pub last_reply_at: Time,
    pub commit_sent: u64,
    /// The member has reads waiting for this index to be applied.
    pub read_index: u64,
    pub commit_known: u64,
    /// The link to the member broke, and it has not replied since.
    pub unreachable: bool,
    /// The member cannot accept entries, and is sent none until it replies to a heartbeat.
    pub paused: bool,
    /// For a removed member: the time until which it is still replicated to, so that it learns of its
    /// removal.
    pub forget_at: Option<Time>,
    /// The member joined at or before this index; 0 once it has acknowledged that entry.
    pub admitted: u64,
    /// The index of the entry that added the member, or a later one.
    pub joined_index: u64,
    /// A snapshot for the member must include this index.
    pub snapshot_after: u64,
    /// Replies to this round and earlier ones predate the member's joining.
    pub since_round: u64,
}

impl Progress {
    /// Starts tracking a member when the log ends before `next_index`. It joined at or before index
    /// `admitted`, and after round `since_round`.
    pub fn new(next_index: u64, admitted: u64, since_round: u64, now: Time) -> Progress {
        Progress {
            mode: Mode::Probe,
            match_index: 0,
            held: 0,
            version_confirmed: (0, 0),
            next_index,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            waiting: false,
            ping: false,
            append_round: 0,
            acked_round: 0,
            promised_until: Time(0),
            last_reply_at: now,
            commit_sent: 0,
            read_index: 0,
            commit_known: 0,
            unreachable: false,
            paused: false,
            forget_at: None,
            admitted,
            joined_index: admitted,
            snapshot_after: 0,
            since_round,
        }
    }

    pub fn probe(&mut self, next_index: u64) {
        self.mode = Mode::Probe;
        self.next_index = next_index.max(self.match_index + 1);
        self.waiting = false;
        self.ping = false;
        self.clear_in_flight();
    }

    /// Resends everything. An unadmitted replica may drop entries that it acknowledged if its catalogue
    /// predates its joining.
    pub fn restart(&mut self) {
        self.match_index = 0;
        self.held = 0;
        self.commit_known = 0;
        self.commit_sent = 0;
        self.admitted = self.joined_index;
    }

    /// Records that the member acknowledged `index` while knowing configuration `version`.
    pub fn confirm_version(&mut self, version: u64, index: u64) {
        self.version_confirmed = match self.version_confirmed {
            (known, before) if known == version => (version, before.max(index)),
            (known, _) if known < version => (version, index),
            later => later,
        };
    }

    /// Whether all acknowledged entries were confirmed with configuration `version` or a later one.
    pub fn has_confirmed_version(&self, version: u64) -> bool {
        self.version_confirmed.0 >= version && self.version_confirmed.1 >= self.held
    }

    pub fn await_snapshot(&mut self) {
        self.mode = Mode::Snapshot;
        self.waiting = false;
        self.ping = false;
        self.clear_in_flight();
    }

    /// Records that the member's log is durable up to `index`. Returns true if the match index advanced.
    pub fn acknowledge(&mut self, index: u64) -> bool {
        self.record_held(index);
        let advanced = index > self.match_index;
        self.match_index = self.match_index.max(index);
        advanced
    }

    /// Records that the member holds the log up to `index`, synced or not.
    pub fn record_held(&mut self, index: u64) {
        while self.in_flight.front().is_some_and(|&(last, _)| last <= index) {
            let (_, bytes) = self.in_flight.pop_front().unwrap_or_default();
            self.in_flight_bytes -= bytes;
        }
        self.held = self.held.max(index);
        self.next_index = self.next_index.max(index + 1);
    }

    pub fn sent(&mut self, last_index: u64, bytes: usize) {
        self.next_index = last_index + 1;
        if bytes > 0 {
            self.in_flight.push_back((last_index, bytes));
            self.in_flight_bytes += bytes;
        }
    }

    /// Leaves probe mode after an accepted append. Has no effect while a snapshot is pending.
    pub fn replicate(&mut self) {
        if self.mode == Mode::Probe {
            self.mode = Mode::Replicate;
            self.next_index = self.held + 1;
            self.waiting = false;
            self.clear_in_flight();
        }
    }

    pub fn is_replicating(&self) -> bool {
        self.mode == Mode::Replicate
    }

    pub fn has_capacity(&self, max_in_flight_bytes: usize) -> bool {
        self.in_flight_bytes < max_in_flight_bytes
    }

    fn clear_in_flight(&mut self) {
        self.in_flight.clear();
        self.in_flight_bytes = 0;
    }
}
