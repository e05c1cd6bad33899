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
//! `lease` (followers' leases), `promise`, `announce`, `membership`, `transfer` and `quiescence`. They build
//! on `log`, `progress` and `persist`. [`Raft`] composes parts that these modules define.

mod admission;
mod announce;
mod batching;
mod bug;
mod busy;
pub mod distance;
mod elect;
mod finish;
mod fitness;
mod force;
pub mod group;
mod known_leader;
mod lead;
mod lease;
mod log;
mod membership;
mod message;
mod persist;
mod primary;
mod progress;
mod promise;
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
pub mod window;
mod write;

use std::sync::Arc;
use std::time::Duration;

use admission::Admission;
use batching::Batching;
pub use batching::{Backlog, Deferral};
pub use bug::Bug;
use consort_types::{Entry, NodeId, PartitionId, PersistToken, Role, Time, planted};
use elect::Election;
use finish::{Outbox, TableProgress};
pub use fitness::Fitness;
pub use force::ForcedEntry;
use known_leader::KnownLeader;
use lead::LeaderState;
use log::Log;
use membership::Memberships;
pub use message::Message;
use persist::{Ballot, Persistence};
pub use primary::Lag;
use quiescence::Quiescence;
use read::Reads;
use repair::Repair;
pub use types::{
    Effects, Fetch, HardState, Initial, Membership, Options, ProposeRefused, ReadRefused, SnapshotMeta,
};

/// One replica of one group.
#[derive(Debug)]
pub struct Raft {
    id: NodeId,
    partition: PartitionId,
    options: Options,
    distances: Arc<distance::Distances>,
    fitness: Fitness,

    ballot: Ballot,
    /// Never `Learner`, which is a follower without a vote; see [`Raft::role`].
    role: Role,
    leader: KnownLeader,
    /// `Some` exactly while `role` is `Leader`.
    leading: Option<Box<LeaderState>>,
    election: Election,
    promises: promise::Promises,
    admission: Admission,
    quiescence: Quiescence,

    log: Log,
    persistence: Persistence,
    memberships: Memberships,
    commit: u64,
    table: TableProgress,
    batching: Batching,
    repair: Repair,
    reads: Reads,
    holder: lease::Holder,

    recovered: primary::Recovered,
    /// `Some` if leaders are appointed rather than elected.
    appointed: Option<Box<primary::Appointed>>,
    outbox: Outbox,
}

impl Raft {
    /// Starts a replica. It grants no vote for as long as a promise lasts, since it may have made one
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
        let is_new = hard_state == HardState::default() && entries.is_empty();
        let promises = promise::Promises::new(&hard_state, is_new, &options, now);
        let recovered = primary::Recovered::new(&hard_state, &snapshot, &entries);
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
            distances: Arc::default(),
            fitness: Fitness::default(),
            ballot: Ballot { term, vote },
            role: Role::Follower,
            leader: KnownLeader::default(),
            leading: None,
            election: Election::new(promises.inherited_until(), seed),
            promises,
            admission: Admission::new(hard_state.unadmitted),
            quiescence: Quiescence::default(),
            log,
            persistence: Persistence::new(&hard_state),
            memberships,
            commit,
            table: TableProgress::new(snapshot, applied),
            batching: Batching::default(),
            repair: Repair::new(),
            reads: Reads::new(seed),
            holder: lease::Holder::default(),
            recovered,
            appointed: None,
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
        self.leader.id()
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
                let suspected = self.leader.is_suspected();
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
            Message::LeaseRequest { term, request, received } => {
                if let Some(grants) = self.grants_in(term) {
                    grants.on_request(from, request, now);
                    grants.on_received(from, received);
                    self.wake_up(now);
                }
            }
            Message::Received { term, index } => {
                if let Some(grants) = self.grants_in(term) {
                    grants.on_received(from, index);
                    self.advance_commit();
                }
            }
            Message::LeaseRelease { term, grant } => {
                if let Some(grants) = self.grants_in(term) {
                    grants.on_release(from, grant);
                }
            }
            Message::Promise { term, round, asked_at_us, duration_us } => {
                if self.record_reply(from, term, round, now) {
                    self.on_promise(from, asked_at_us, Duration::from_micros(duration_us));
                }
            }
            Message::LeaseGrant { term, .. }
            | Message::PromiseRequest { term, .. }
            | Message::LeaseRevoke { term, .. }
            | Message::Announce { term, .. }
                if term != self.term() || !self.leader.is(from) => {}
            Message::LeaseGrant { request, grant, index, duration_us, .. } => {
                self.on_lease_grant((request, grant), index, Duration::from_micros(duration_us), now);
            }
            Message::PromiseRequest { round, asked_at_us, duration_us, .. } => {
                self.on_promise_request(from, (round, asked_at_us), Duration::from_micros(duration_us), now);
            }
            Message::LeaseRevoke { grant, .. } => self.release_lease(from, grant),
            Message::Announce { index, .. } => self.leader.on_announced(index),
        }
    }

    /// Records that all [`Effects::persist`] batches up to and including `token` are durable.
    pub fn persisted(&mut self, token: PersistToken, now: Time) {
        let Some(index) = self.persistence.complete(token) else { return };
        self.admission.persisted(token);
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
        self.table.set_applied(index);
        self.log.set_applied(index.min(self.stable()).max(self.log.applied()));
    }

    /// While the disk is full, the replica does not accept entries, campaign or propose.
    pub fn set_disk_full(&mut self, full: bool) {
        self.persistence.set_disk_full(full);
    }

    pub fn wake_at(&self) -> Time {
        let own = match &self.leading {
            Some(_) if self.is_quiesced() => Time::NEVER,
            Some(leading) if !self.checks_quorum() => leading.wake_at(),
            Some(leading) => leading.wake_at().min(self.quorum_deadline()),
            None => self.election.deadline().min(self.holder.wake_at()),
        };
        consort_types::reached!(
            "raft.deposed_while_copying",
            !self.is_leader() && self.repair.wake_at() < Time::NEVER
        );
        let copy_at = if self.is_leader() { self.repair.wake_at() } else { Time::NEVER };
        own.min(self.reads.wake_at(self.leader.id().is_some())).min(copy_at)
    }

    pub fn tick(&mut self, now: Time) {
        if self.is_leader() {
            self.on_leader_tick(now);
        } else if now >= self.election.deadline() {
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
