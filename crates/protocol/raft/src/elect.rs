//! Elections: pre-vote (9.6), voting (3.4), timeouts, and the promise that leases rely on (6.4.1, 4.2.3).
//!
//! The promise: after receiving a leader's message, a replica votes for no other for a time (`promise`) on
//! its own clock. Vote requests with the transfer flag are exempt, because the leader has released its lease
//! first. The promise survives a restart because a starting replica, unless it is brand new, behaves as if a
//! leader had just contacted it.
//!
//! Vote requests and votes both wait until the term, the vote *and the log* are durable. A candidate that
//! lost the end of its log in a crash must not win with votes granted to the longer log.

use std::time::Duration;

use consort_types::{NodeId, Random, Role, Time, planted};

use crate::force::Forced;
use crate::quorum::joint_agrees;
use crate::{Ballot, Bug, Message, Raft};

/// The election timer, the promise and the votes of the current campaign.
#[derive(Debug)]
pub(super) struct Election {
    deadline: Time,
    random: Random,
    /// Until this time, an unsuccessful pre-vote is retried quickly.
    early_until: Time,
    /// See [`Raft::set_grace_period`].
    grace_period: Duration,
    /// Until this time, only the last known leader can get this replica's vote.
    promise_until: Time,
    /// The nodes that granted the current vote or pre-vote.
    granted: Vec<NodeId>,
    forced: Option<Box<Forced>>,
}

impl Election {
    pub fn new(promise_until: Time, seed: u64) -> Election {
        Election {
            deadline: Time::NEVER,
            random: Random::new(seed),
            early_until: Time(0),
            grace_period: Duration::ZERO,
            promise_until,
            granted: Vec::new(),
            forced: None,
        }
    }

    pub fn deadline(&self) -> Time {
        self.deadline
    }

    pub fn set_deadline(&mut self, deadline: Time) {
        self.deadline = deadline;
    }

    /// Sets the timer to a random time between one and two `timeout`s from now.
    fn arm(&mut self, timeout: Duration, now: Time) {
        self.deadline = now + timeout + self.random.duration_below(timeout);
    }

    pub fn postpone(&mut self, pause: Duration) {
        self.deadline = self.deadline + pause;
    }

    /// Draws a number from the timer's generator, whose seed differs on every start.
    pub fn draw_nonce(&mut self) -> u64 {
        self.random.draw() >> 8
    }

    pub fn promise(&mut self, until: Time) {
        self.promise_until = self.promise_until.max(until);
    }

    pub fn promise_until(&self) -> Time {
        self.promise_until
    }

    pub fn is_promised(&self, now: Time) -> bool {
        now < self.promise_until
    }

    fn add_vote(&mut self, from: NodeId) {
        if !self.has_vote_of(from) {
            self.granted.push(from);
        }
    }

    pub fn has_vote_of(&self, node: NodeId) -> bool {
        self.granted.contains(&node)
    }

    pub fn clear_votes(&mut self) {
        self.granted.clear();
    }

    /// Ends the campaign and stops the timer.
    pub fn end(&mut self) {
        self.deadline = Time::NEVER;
        self.clear_votes();
    }

    /// Replaces the campaign by a term that needs no votes.
    pub fn force(&mut self, forced: Forced) {
        self.end();
        self.forced = Some(Box::new(forced));
    }

    pub fn forced(&self) -> Option<&Forced> {
        self.forced.as_deref()
    }

    pub fn take_forced(&mut self) -> Option<Box<Forced>> {
        self.forced.take()
    }
}

impl Raft {
    /// Campaigns now, if allowed. Used by the preferred leader on its first start.
    pub fn campaign(&mut self, now: Time) {
        if self.role == Role::Candidate && !self.round_trip().is_zero() {
            // The votes are still on their way.
            return;
        }
        if !self.is_leader() && !self.is_appointed() && self.may_campaign() && !self.election.is_promised(now)
        {
            self.start_pre_vote(now);
        }
    }

    /// Reports that `node` may be dead. A primary soon removes it from the in-sync set. Its followers, even
    /// quiesced ones, start an election as soon as their promise expires.
    pub fn suspect(&mut self, node: NodeId, now: Time) {
        if self.is_leader() {
            if self.is_quiesced() && self.membership().regions.is_some() {
                // Its first write is then refused rather than left unknown.
                self.wake_up(now);
            }
            return self.suspect_member(node, now);
        }
        if !self.leader.is(node) {
            return;
        }
        self.leader.suspect();
        let spread =
            self.election.random.duration_below(self.options.election_timeout / 4 + self.round_trip());
        let soon = now.max(self.election.promise_until) + spread;
        if self.is_quiesced() || soon < self.election.deadline {
            self.election.deadline = soon;
        }
        self.quiescence.end();
    }

    /// Sets how long a peer may be silent before it is suspected, for times when live nodes have recently
    /// stalled. Values below the election timeout have no effect. Promises and leases are unaffected.
    pub fn set_grace_period(&mut self, grace_period: Duration) {
        self.election.grace_period = grace_period;
    }

    pub(super) fn silence_timeout(&self) -> Duration {
        self.reply_timeout().max(self.election.grace_period)
    }

    /// Resets the election timer after a message from the leader.
    pub(super) fn expect_leader(&mut self, now: Time) {
        let timeout = self.silence_timeout();
        self.election.arm(timeout, now);
    }

    /// Resets the election timer, which also paces retries.
    pub(super) fn arm_election_timer(&mut self, now: Time) {
        let timeout = self.options.election_timeout + self.round_trip() * 2;
        self.election.arm(timeout, now);
    }

    /// After a start, campaigns as soon as others may grant votes unless a leader appears, ahead of their
    /// randomized timeouts. Peers may still be starting and miss the request, so it is retried without
    /// waiting for another timeout.
    pub fn campaign_early(&mut self, now: Time) {
        self.election.early_until = now + self.options.election_timeout * self.options.early_timeouts;
        self.election.deadline = now + self.options.election_timeout + self.options.heartbeat_interval;
        self.plant_no_promise(now);
    }

    /// Handles a silent leader, or a campaign that found no majority.
    pub(super) fn on_election_timeout(&mut self, now: Time) {
        if self.is_appointed() {
            return self.on_appointed_timeout(now);
        }
        if self.election.is_promised(now) {
            let spread = self.election.random.duration_below(self.options.election_timeout);
            self.election.deadline = self.election.promise_until + spread;
            return;
        }
        if self.may_campaign() && !self.delays_campaign(now) {
            self.start_pre_vote(now);
            return;
        }
        self.set_leader(None);
        if self.membership().contains(self.id) && !self.is_removed() {
            self.arm_election_timer(now);
            self.look_for_leader();
        } else {
            self.election.deadline = Time::NEVER;
        }
    }

    /// Voters may campaign. So may a replica that loses its vote in a membership not known to be committed,
    /// because only such replicas may hold that entry (4.2.2).
    pub fn may_campaign(&self) -> bool {
        self.memberships.is_voter_since(self.id, self.commit)
            && !self.is_removed()
            && !self.persistence.is_disk_full()
            && !self.admission.is_pending()
    }

    /// Whether a committed entry removed this replica, at or after the index of the latest membership in its
    /// log. That membership is either the same entry or will never commit.
    pub fn is_removed(&self) -> bool {
        self.memberships.is_removed()
    }

    fn start_pre_vote(&mut self, now: Time) {
        if self.awaits_forced_term() {
            return;
        }
        self.set_role(Role::PreCandidate);
        self.set_leader(None);
        self.quiescence.end();
        self.arm_election_timer(now);
        if now < self.election.early_until {
            // Retrying is harmless: a pre-vote binds no replica and raises no term.
            self.election.deadline = now + self.options.heartbeat_interval;
        }
        self.election.clear_votes();
        let request = Message::PreVote {
            term: self.term() + 1,
            last_index: self.log.last_index(),
            last_term: self.log.last_term(),
        };
        for voter in self.other_voters() {
            self.send(voter, request.clone());
        }
        self.count_pre_vote(self.id, now);
    }

    pub(super) fn start_campaign(&mut self, transfer: bool, now: Time) {
        self.set_ballot(self.term() + 1, Some(self.id));
        self.set_role(Role::Candidate);
        self.set_leader(None);
        self.quiescence.end();
        self.arm_election_timer(now);
        self.election.clear_votes();
        let request = Message::Vote {
            term: self.term(),
            last_index: self.log.last_index(),
            last_term: self.log.last_term(),
            transfer,
        };
        for voter in self.other_voters() {
            self.send_after_persist(voter, request.clone());
        }
        if planted!(self.options, Bug::OwnVoteBeforeDurable) {
            let requests = std::mem::take(&mut self.outbox.send_after_persist);
            self.outbox.send.extend(requests);
            self.count_vote(self.id, now);
        }
    }

    pub(super) fn on_pre_vote(
        &mut self,
        from: NodeId,
        term: u64,
        last_index: u64,
        last_term: u64,
        now: Time,
    ) {
        if self.is_leader() {
            return self.on_lost_contact(from, now);
        }
        if self.is_unadmitted() {
            return;
        }
        // A removed sender may know no leader, and would otherwise retry and hold up its requests forever.
        self.notify_removed(from);
        if self.is_quiesced() {
            self.wake_as_follower(from, now);
        } else if term <= self.term() {
            self.send(from, Message::Stale { term: self.term() });
        } else if !self.election.is_promised(now)
            && !self.waits_for_busy_leader(from, now)
            && self.is_up_to_date(last_index, last_term)
        {
            self.send(from, Message::PreVoteGranted { term });
        }
    }

    pub(super) fn on_pre_vote_granted(&mut self, from: NodeId, term: u64, now: Time) {
        if self.role == Role::PreCandidate && term == self.term() + 1 {
            self.count_pre_vote(from, now);
        }
    }

    pub(super) fn on_vote(
        &mut self,
        from: NodeId,
        term: u64,
        last_index: u64,
        last_term: u64,
        transfer: bool,
        now: Time,
    ) {
        if self.is_appointed() {
            return self.on_appointed_vote(from, term, last_index, last_term, transfer, now);
        }
        if term < self.term() {
            self.send(from, Message::Stale { term: self.term() });
            return;
        }
        if !transfer && self.is_leader() {
            self.on_lost_contact(from, now);
            return;
        }
        if !transfer && self.election.is_promised(now) {
            return;
        }
        if self.is_unadmitted() {
            return;
        }
        self.advance_term(term, now);
        let free = self.ballot.vote.is_none_or(|voted| voted == from);
        let undecided = matches!(self.role, Role::Follower | Role::PreCandidate);
        if undecided && free && self.is_up_to_date(last_index, last_term) {
            self.ballot.vote = Some(from);
            self.set_role(Role::Follower);
            self.quiescence.end();
            self.arm_election_timer(now);
            self.send_after_persist(from, Message::VoteGranted { term });
        }
    }

    fn is_up_to_date(&self, last_index: u64, last_term: u64) -> bool {
        if planted!(self.options, Bug::VoteWithoutLogCheck) {
            return true;
        }
        self.log.is_up_to_date(last_index, last_term)
    }

    pub(super) fn on_vote_granted(&mut self, from: NodeId, term: u64, now: Time) {
        if self.role == Role::Candidate && term == self.term() {
            self.count_vote(from, now);
        }
    }

    fn count_pre_vote(&mut self, from: NodeId, now: Time) {
        if self.record_vote(from) {
            self.start_campaign(false, now);
        }
    }

    pub(super) fn count_vote(&mut self, from: NodeId, now: Time) {
        if self.is_appointed() {
            self.election.add_vote(from);
            self.evaluate_candidacy(now);
        } else if self.record_vote(from) {
            self.become_leader(now);
        }
    }

    /// Records a vote. Returns true if the votes form a quorum.
    fn record_vote(&mut self, from: NodeId) -> bool {
        self.election.add_vote(from);
        let (incoming, outgoing) = self.voter_sets();
        joint_agrees(incoming, outgoing, |node| self.election.has_vote_of(node))
    }

    /// Follows the leader that sent a message in `term`. Returns false if the term is stale and the message
    /// must be ignored.
    pub(super) fn follow(&mut self, from: NodeId, term: u64, now: Time) -> bool {
        if term < self.term() {
            self.send(from, Message::Stale { term: self.term() });
            return false;
        }
        self.advance_term(term, now);
        assert!(self.leading.is_none(), "{from:?} and this replica {:?} both lead in term {term}", self.id);
        assert!(
            self.leader.id().is_none_or(|leader| leader == from),
            "{from:?} and {:?} both lead in term {term}",
            self.leader.id()
        );
        self.set_role(Role::Follower);
        if self.leader.id().is_none() {
            self.set_leader(Some(from));
        }
        self.promise_to_leader(now);
        self.expect_leader(now);
        self.leader.clear_suspicion();
        self.quiescence.end();
        true
    }

    /// Called for each snapshot chunk. Returns true, and resets the election timer, if `from` is accepted as
    /// the leader of `term`.
    pub fn accept_leader(&mut self, from: NodeId, term: u64, now: Time) -> bool {
        !(self.is_leader() && term == self.term()) && self.follow(from, term, now)
    }

    pub(super) fn advance_term(&mut self, term: u64, now: Time) {
        if term <= self.term() {
            return;
        }
        self.set_ballot(term, None);
        self.become_follower(now);
    }

    /// Stops leading or campaigning and forgets the leader. The term is unchanged.
    pub(super) fn become_follower(&mut self, now: Time) {
        if self.role != Role::Follower || self.is_quiesced() {
            self.arm_election_timer(now);
        }
        self.quiescence.end();
        self.leader.clear_suspicion();
        if let Some(leading) = self.leading.take() {
            // The followers' leases count on this replica's promise.
            if let Some(end) = leading.grants.last_end()
                && !planted!(self.options, Bug::DeposedLeaderVotes)
            {
                self.election.promise(end);
            }
            self.roll_back();
        }
        self.set_role(Role::Follower);
        self.set_leader(None);
    }

    fn set_ballot(&mut self, term: u64, vote: Option<NodeId>) {
        assert!(term > self.term(), "terms must increase");
        self.ballot = Ballot { term, vote };
        self.outbox.role_changed = true;
    }

    pub(super) fn set_role(&mut self, role: Role) {
        self.outbox.role_changed |= self.role != role;
        self.role = role;
    }

    /// Changes the known leader, refuses the reads sent to the previous one, and drops its lease.
    pub(super) fn set_leader(&mut self, leader: Option<NodeId>) {
        if self.leader.id() == leader {
            return;
        }
        if self.leader.id().is_some() {
            self.refuse_pending_reads();
        }
        self.leader.replace(leader, &self.options);
        self.holder = Default::default();
        self.outbox.role_changed = true;
    }

    pub(super) fn other_voters(&self) -> Vec<NodeId> {
        let membership = self.membership();
        membership
            .members()
            .into_iter()
            .filter(|&node| node != self.id && membership.is_voter(node))
            .collect()
    }

    /// For `Bug::NoPromiseAfterRestart`: requests votes at once and retries until peers connect.
    pub(super) fn plant_no_promise(&mut self, _now: Time) {
        if planted!(self.options, Bug::NoPromiseAfterRestart) {
            (self.election.promise_until, self.election.deadline) = (Time(0), _now);
            self.election.early_until = _now + self.options.election_timeout * self.options.early_timeouts;
        }
    }
}
