//! Sans-I/O Raft: a [`Raft`] is one replica's part in the consensus of one partition (Ongaro, "Consensus:
//! Bridging Theory and Practice", 2014; section numbers in comments refer to it).
//!
//! Inputs enter through the methods of [`Raft`], with the time on this node's monotonic clock, and
//! [`Raft::finish`] returns their effects. Persistence is asynchronous: the leader may send appends before
//! its own write is durable, but nothing is *claimed* before it is durable. Votes and acknowledgements wait
//! in [`Effects::send_after_persist`], and the replica's own vote and copy count once their batch's token
//! returns ([`Raft::persisted`]).
//!
//! Invariants, asserted in release builds too: committed entries are never dropped or changed, the commit
//! index never decreases, `applied <= commit <= last`, and a term has at most one leader.
//!
//! Start reading at `message`, then by operation: `elect` (votes, timeouts), `lead` (heartbeats, rounds,
//! check-quorum), `write` (append, commit), `read` (lease, read index), `repair` (probe, fetch, snapshot),
//! `membership`, `transfer` and `quiescence`. They build on `log`, `progress` and `persist`.

mod admission;
mod batching;
mod bug;
mod busy;
pub mod distance;
mod elect;
mod finish;
mod force;
pub mod group;
mod lead;
mod log;
mod membership;
mod message;
mod persist;
mod primary;
mod progress;
mod quiescence;
pub mod quorum;
mod read;
pub mod regions;
mod repair;
#[cfg(test)]
mod tests;
pub mod throttle;
mod transfer;
mod types;
mod write;

use std::sync::Arc;
use std::time::Duration;

use batching::Batching;
pub use batching::{Backlog, Deferral};
pub use bug::Bug;
use consort_core::{Entry, EntryKind, NodeId, PartitionId, PersistToken, Random, Role, Time, planted};
use finish::Outbox;
pub use force::ForcedEntry;
use lead::LeaderState;
use log::Log;
use membership::Memberships;
pub use message::Message;
use persist::{Ballot, Persistence};
pub use primary::Lag;
use read::Reads;
pub use types::{
    Effects, Fetch, HardState, Initial, Membership, Options, ProposeRefused, ReadRefused, SnapshotMeta,
};

use crate::throttle::Throttle;

/// One replica of one group.
#[derive(Debug)]
pub struct Raft {
    id: NodeId,
    partition: PartitionId,
    options: Options,
    random: Random,

    ballot: Ballot,
    /// Never `Learner`, which is a follower without a vote; see [`Raft::role`].
    role: Role,
    leader: Option<NodeId>,
    /// `Some` exactly while `role` is `Leader`.
    leading: Option<Box<LeaderState>>,
    /// The nodes that granted the current vote or pre-vote.
    granted: Vec<NodeId>,
    /// Until this time, only the last known leader can get this replica's vote.
    promise_until: Time,
    election_deadline: Time,
    /// Until this time, an unsuccessful pre-vote is retried quickly.
    early_until: Time,
    /// Until this time the leader is known to be busy.
    leader_busy_until: Time,
    /// Whether the leader may be dead; cleared by its next message.
    suspected: bool,
    /// The latest round received from the current leader.
    round_seen: u64,
    /// The membership at this committed index excludes this replica, which may not have that entry yet.
    removed_at: u64,
    /// See [`Raft::set_grace_period`].
    grace_period: Duration,
    distances: Arc<distance::Distances>,
    inflight_limit: usize,
    quiesced: bool,
    disk_full: bool,
    batching: Batching,
    /// Whether pending work prevents the group from quiescing.
    busy: bool,
    /// The rate limit for sending old entries to new members, and whether a send is waiting for it.
    copy_throttle: Throttle,
    copy_throttled: bool,
    /// Whether this replica has joined but may not vote yet, because it lacks entries committed before it
    /// joined.
    unadmitted: bool,
    /// The highest `admitted` value of the appends accepted since the start.
    admission: Option<u64>,
    /// Whether the hard state on disk still marks this replica as unadmitted.
    unadmitted_on_disk: bool,
    /// The batch that makes this replica's recent admission durable.
    admitting: Option<PersistToken>,

    log: Log,
    persistence: Persistence,
    memberships: Memberships,
    commit: u64,
    /// The commit index last emitted for persistence.
    commit_written: u64,
    /// The last index emitted for application.
    handed_out: u64,
    /// The first index of the entries being read back from disk.
    fetching: Option<u64>,
    reads: Reads,
    /// See [`HardState::version`].
    version_at_start: u64,
    /// See [`HardState::loss_count`].
    loss_count_at_start: Option<u64>,
    /// Writes found on disk that the primary does not have.
    diverged: Vec<Entry>,
    /// The snapshot from which the state was loaded.
    loaded: SnapshotMeta,
    /// `Some` if leaders are appointed rather than elected.
    appointed: Option<Box<primary::Appointed>>,
    forced: Option<Box<force::Forced>>,
    /// The last index that the table has applied.
    applied_by_table: u64,
    outbox: Outbox,
}

impl Raft {
    /// Starts a replica. It grants no vote for one election timeout, since it may have promised a lease
    /// before a crash. `seed` must differ on every start, so that late replies to reads from before a restart
    /// are not mistaken for current ones.
    ///
    /// Panics if the log has a gap or an undecodable membership, which storage's own checks rule out.
    pub fn new(
        id: NodeId,
        partition: PartitionId,
        options: Options,
        initial: Initial,
        seed: u64,
        now: Time,
    ) -> Raft {
        let commit = initial.committed().end - 1;
        let Initial { hard_state, snapshot, entries, applied } = initial;
        let applied = applied.max(snapshot.index);
        assert!(applied <= commit, "applied index {applied} exceeds commit index {commit}");
        // A replica that has never persisted anything has made no promise.
        let is_new = hard_state == HardState::default() && entries.is_empty();
        let diverged = primary::divergence::divergent_entries(&snapshot, &entries);
        let diverged = diverged.filter(|entry| entry.kind == EntryKind::Normal).collect();
        let (entries, reset) = repair::entries_after(&snapshot, entries);
        let memberships = Memberships::new(&snapshot, &entries);
        let mut log = Log::new(snapshot.index, snapshot.term, options.memory_tail_bytes);
        log.recover(&entries, applied);
        log.prepend_terms(&snapshot.terms);
        let term = hard_state.term.max(log.last_term());
        let term = if planted!(options, Bug::VoteNotPersisted) { hard_state.term } else { term };
        let vote = hard_state.vote.filter(|_| term == hard_state.term);
        let mut raft = Raft {
            id,
            partition,
            random: Random::new(seed),
            ballot: Ballot { term, vote },
            role: Role::Follower,
            leader: None,
            leading: None,
            granted: Vec::new(),
            promise_until: if is_new { Time(0) } else { now + options.election_timeout },
            election_deadline: Time::NEVER,
            early_until: Time(0),
            leader_busy_until: Time(0),
            suspected: false,
            round_seen: 0,
            removed_at: 0,
            grace_period: Duration::ZERO,
            distances: Arc::default(),
            inflight_limit: usize::MAX,
            quiesced: false,
            disk_full: false,
            batching: Batching::default(),
            busy: false,
            copy_throttle: Throttle::default(),
            copy_throttled: false,
            unadmitted: hard_state.unadmitted,
            admission: None,
            unadmitted_on_disk: hard_state.unadmitted,
            admitting: None,
            log,
            persistence: Persistence::new(
                Ballot { term: hard_state.term, vote: hard_state.vote },
                hard_state.loss_count,
                hard_state.version,
            ),
            memberships,
            commit,
            commit_written: hard_state.commit,
            handed_out: applied,
            fetching: None,
            reads: Reads::new(seed),
            version_at_start: hard_state.version,
            loss_count_at_start: hard_state.loss_count,
            diverged,
            appointed: None,
            forced: None,
            applied_by_table: applied,
            loaded: snapshot,
            outbox: Outbox { reset, role_changed: true, ..Outbox::default() },
            options,
        };
        raft.arm_election_timer(now);
        raft.plant_no_promise(now);
        raft
    }

    /// Returns the role, with a non-voting follower reported as a learner.
    pub fn role(&self) -> Role {
        if self.role == Role::Follower && !self.membership().is_voter(self.id) {
            return Role::Learner;
        }
        self.role
    }

    pub fn term(&self) -> u64 {
        self.ballot.term
    }

    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    pub fn is_leader(&self) -> bool {
        self.leading.is_some()
    }

    pub fn commit(&self) -> u64 {
        self.commit
    }

    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.log.term_at(index)
    }

    /// Returns the entry at `index`, if it is in memory.
    pub fn entry_at(&self, index: u64) -> Option<&Entry> {
        self.log.get(index)
    }

    /// Returns the last log index, durable or not.
    pub fn last_index(&self) -> u64 {
        self.log.last_index()
    }

    /// Returns the index after which the log on disk starts.
    pub fn log_start(&self) -> u64 {
        self.log.start()
    }

    /// Returns the membership in force: the latest in the log, committed or not.
    pub fn membership(&self) -> &Membership {
        self.memberships.current()
    }

    /// Returns snapshot metadata for `index`: the entry's term and the latest membership at or before it.
    /// Returns `None` if `index` is outside the local log.
    pub fn meta_at(&self, index: u64) -> Option<SnapshotMeta> {
        let term = self.log.term_at(index)?;
        let membership = self.memberships.at(index)?.clone();
        let membership = match planted!(self.options, Bug::SnapshotWithOldMembership) {
            true => self.memberships.first().clone(),
            false => membership,
        };
        Some(SnapshotMeta { index, term, membership, exact_at: index, terms: self.terms_up_to(index) })
    }

    /// See [`SnapshotMeta::terms`].
    pub fn terms_up_to(&self, index: u64) -> Vec<(u64, u64)> {
        if self.leader_may_lack_committed() { self.log.terms_up_to(index) } else { Vec::new() }
    }

    pub fn keep_awake(&mut self, busy: bool) {
        self.busy = busy;
    }

    /// Returns true if others may count on this replica's log, because it is in the latest membership it
    /// knows to be committed or in a later one. A later one may have been committed long ago, which a
    /// restarted replica cannot know.
    pub fn may_be_counted_on(&self) -> bool {
        !self.is_removed() && self.memberships.is_member_since(self.id, self.commit)
    }

    pub fn membership_index(&self) -> u64 {
        self.memberships.current_index()
    }

    pub fn membership_is_committed(&self) -> bool {
        self.memberships.current_index() <= self.commit && !self.membership().is_joint()
    }

    pub fn durable_index(&self) -> u64 {
        self.log.durable()
    }

    /// Returns the last index that a member is known to hold durably, or `None` if this replica is not the
    /// leader or `node` is not a member.
    pub fn match_index(&self, node: NodeId) -> Option<u64> {
        let leading = self.leading.as_ref()?;
        if node == self.id {
            return Some(self.durable_index());
        }
        leading.progress.get(&node).map(|progress| progress.match_index)
    }

    /// Panics if the message shows that safety is already violated: a second leader in one term.
    pub fn step(&mut self, from: NodeId, message: Message, now: Time) {
        match message {
            Message::PreVote { term, last_index, last_term } => {
                self.on_pre_vote(from, term, last_index, last_term, now);
            }
            Message::PreVoteGranted { term } => self.on_pre_vote_granted(from, term, now),
            Message::Vote { term, last_index, last_term, transfer } => {
                self.on_vote(from, term, last_index, last_term, transfer, now);
            }
            Message::VoteGranted { term } => self.on_vote_granted(from, term, now),
            Message::Append { term, round, prev_index, prev_term, commit, admitted, entries } => {
                if self.follow(from, term, now)
                    && self.on_append(from, round, (prev_index, prev_term), commit, entries)
                {
                    self.on_admitted(admitted);
                }
            }
            Message::Heartbeat { term, round, commit, quiesced } => {
                let suspected = self.suspected;
                if self.follow(from, term, now) {
                    self.on_heartbeat(from, round, commit, quiesced, suspected);
                }
            }
            Message::Commit { term, commit } => {
                if self.follow(from, term, now) {
                    self.on_commit(commit);
                }
            }
            Message::AppendOk { term, round, match_index, version } => {
                if self.record_reply(from, term, round, now) {
                    self.on_append_ok(from, match_index, version);
                }
            }
            Message::Held { term, round, index, version } => {
                if self.record_reply(from, term, round, now) {
                    self.on_held(from, index, version);
                }
            }
            Message::LogEnd { term, batch } => self.on_log_end(from, term, batch, now),
            Message::LogEndOk { term, batch, index } => self.on_log_end_ok(term, batch, index),
            Message::GrantedInDoubt { term } => self.on_granted_in_doubt(from, term, now),
            Message::AppendReject { term, round, prev_index, hint_index, hint_term, disk_full } => {
                if self.record_reply(from, term, round, now) {
                    self.on_append_reject(from, prev_index, (hint_index, hint_term), disk_full, now);
                }
            }
            Message::HeartbeatOk { term, round, commit, quiesced, disk_full } => {
                if self.record_reply(from, term, round, now) {
                    self.on_heartbeat_ok(from, round, commit, quiesced, disk_full, now);
                }
            }
            Message::ReadIndex { term, batch } => self.on_read_index(from, term, batch, now),
            Message::ReadIndexOk { term, batch, index } => self.on_read_index_ok(from, term, batch, index),
            Message::TimeoutNow { term } => self.on_timeout_now(from, term, now),
            Message::Stale { term } => self.advance_term(term, now),
            Message::Wake { term } => self.on_wake(from, term, now),
            Message::Removed { term, index } => self.on_removed(term, index, now),
            Message::Ahead { term, last_index, last_term } => {
                self.on_ahead(from, term, last_index, last_term, now);
            }
        }
    }

    /// Records that all [`Effects::persist`] batches up to and including `token` are durable.
    pub fn persisted(&mut self, token: PersistToken, now: Time) {
        let Some(index) = self.persistence.complete(token) else { return };
        self.admitting.take_if(|admitting| *admitting <= token);
        self.log.set_durable(index);
        self.report_durable();
        self.admit_if_caught_up();
        if self.role == Role::Candidate
            && self.persistence.durable() == self.ballot
            && !self.lead_if_forced(now)
        {
            self.count_vote(self.id, now);
        }
        self.advance_commit();
    }

    /// Records that the table has applied all entries up to `index`, so that their memory may be released.
    pub fn applied(&mut self, index: u64) {
        assert!(index <= self.handed_out, "applied {index}, handed out {}", self.handed_out);
        self.applied_by_table = index;
        self.log.set_applied(index.min(self.stable()).max(self.log.applied()));
    }

    /// While the disk is full, the replica does not accept entries, campaign or propose.
    pub fn set_disk_full(&mut self, full: bool) {
        self.disk_full = full;
    }

    /// Limits the rate at which old entries are sent to new members; 0 is unlimited.
    pub fn set_copy_rate(&mut self, bytes_per_second: u64) {
        self.copy_throttle.bytes_per_second = bytes_per_second;
    }

    /// Caps [`Raft::window_bytes`].
    pub fn set_max_inflight_bytes(&mut self, bytes: usize) {
        self.inflight_limit = bytes;
    }

    pub fn wake_at(&self) -> Time {
        let own = match &self.leading {
            Some(_) if self.quiesced => Time::NEVER,
            Some(leading) if !self.checks_quorum() => leading.wake_at(),
            Some(leading) => leading.wake_at().min(self.quorum_deadline()),
            None => self.election_deadline,
        };
        // The flag may be left over from an earlier leadership.
        let copy_throttled = self.copy_throttled && self.leading.is_some();
        let copy_at = if copy_throttled { self.copy_throttle.ready_at() } else { Time::NEVER };
        own.min(self.reads.wake_at(self.leader.is_some())).min(copy_at)
    }

    pub fn tick(&mut self, now: Time) {
        if self.is_leader() {
            self.on_leader_tick(now);
        } else if now >= self.election_deadline {
            self.on_election_timeout(now);
        }
        self.on_read_tick(now);
    }

    /// The incoming and outgoing voters.
    fn voter_sets(&self) -> (&[NodeId], &[NodeId]) {
        let membership = self.memberships.current();
        let outgoing = membership.outgoing.as_slice();
        let outgoing = if planted!(self.options, Bug::JointNeedsOneMajority) { &[] } else { outgoing };
        (&membership.voters, outgoing)
    }
}
