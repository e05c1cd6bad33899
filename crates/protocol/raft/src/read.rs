//! Linearizable reads: leases and read index (6.4).
//!
//! - A leader with a lease answers at once. The lease runs from the *start* of the latest round confirmed by
//!   a majority, for as long as the members promise not to vote for another, minus the allowed clock drift.
//! - Without a lease, a majority must confirm a round that started after the read arrived. This proves that
//!   the replica still led at that point.
//! - A follower sends the leader one request for all reads since the last `finish`, and retries if no reply
//!   comes. The request shows that its sender was still in the term after the reads arrived, so it needs no
//!   round if the two are a majority.
//!
//! In every case the leader must first commit an entry of its own term, since only then is its commit index
//! current. Any index at or above [`Raft::visible_index`] at the read's arrival is correct.
//!
//! A lease assumes that clock *rates* differ by at most `clock_drift_ppm`. A clock that stops breaks that, so
//! strong reads use leases only on request ([`Raft::reads_trust_clock`]), and otherwise take a round.

use std::collections::VecDeque;
use std::time::Duration;

use consort_types::{NodeId, Time, planted};

use crate::quorum::joint_agrees;
use crate::{Bug, Message, Raft, ReadRefused};

#[derive(Clone, Copy, Debug)]
enum ReadSource {
    Ticket(u64),
    Batch { node: NodeId, batch: u64 },
}

#[derive(Debug)]
struct PendingRead {
    source: ReadSource,
    /// The round that must be confirmed, or `None` if the next `finish` starts it. Round 0 always is.
    round: Option<u64>,
    deadline: Time,
}

/// A follower's reads for which a read index has been requested.
#[derive(Debug)]
struct Batch {
    number: u64,
    tickets: Vec<u64>,
    retry_at: Time,
    deadline: Time,
}

#[derive(Debug)]
pub(super) struct Reads {
    /// Reads that arrived since the last `finish` or are waiting for a known leader.
    fresh: Vec<u64>,
    fresh_deadline: Time,
    requested: VecDeque<Batch>,
    next_batch: u64,
    waiting: VecDeque<PendingRead>,
}

impl Reads {
    /// Batch numbers start at a value unique to this process; see [`Raft::new`].
    pub fn new(seed: u64) -> Reads {
        Reads {
            fresh: Vec::new(),
            fresh_deadline: Time::NEVER,
            requested: VecDeque::new(),
            next_batch: consort_types::Random::new(!seed).draw() >> 8,
            waiting: VecDeque::new(),
        }
    }

    /// A number that ties a reply to its request and to this process.
    pub fn next_number(&mut self) -> u64 {
        self.next_batch += 1;
        self.next_batch - 1
    }

    pub fn has_pending(&self) -> bool {
        !(self.fresh.is_empty() && self.requested.is_empty() && self.waiting.is_empty())
    }

    pub fn postpone_deadlines(&mut self, by: Duration) {
        let requested = self.requested.iter_mut().map(|batch| &mut batch.deadline);
        let waiting = self.waiting.iter_mut().map(|read| &mut read.deadline);
        requested.chain(waiting).for_each(|deadline| *deadline = *deadline + by);
    }

    pub fn wake_at(&self, leader_known: bool) -> Time {
        let fresh = if leader_known || self.fresh.is_empty() { Time::NEVER } else { self.fresh_deadline };
        let requested = self.requested.iter().map(|batch| batch.retry_at.min(batch.deadline)).min();
        let waiting = self.waiting.front().map_or(Time::NEVER, |waiting| waiting.deadline);
        fresh.min(waiting).min(requested.unwrap_or(Time::NEVER))
    }
}

impl Raft {
    /// Requests a read index for a linearizable read, on a leader or a follower. The result arrives in
    /// [`Effects::reads`](super::Effects::reads). Many tickets share one round.
    pub fn read(&mut self, ticket: u64, now: Time) {
        if self.reads.fresh.is_empty() {
            self.reads.fresh_deadline = now + self.read_timeout();
        }
        self.reads.fresh.push(ticket);
        if self.is_leader() {
            self.wake_up(now);
        } else if self.is_quiesced() {
            self.quiescence.end();
            self.arm_election_timer(now);
        }
    }

    fn read_timeout(&self) -> Duration {
        self.options.election_timeout * 2 + crate::distance::allowance(self.farthest_member())
    }

    /// Whether the leader has a lease at `now` and has committed an entry of its term, so that reads at
    /// [`Raft::visible_index`] are linearizable.
    pub fn has_lease(&self, now: Time) -> bool {
        now < self.lease_until()
    }

    /// Whether a round that began after `time` has confirmed this leader.
    pub fn is_confirmed_after(&self, time: Time) -> bool {
        self.leading.as_ref().is_some_and(|leading| leading.rounds.confirmed_start() > Some(time))
    }

    /// The end of the lease for strong reads on this node's clock; `Time(0)` if there is none.
    pub fn lease_until(&self) -> Time {
        // A leader that is a quorum by itself needs no clock to know that it leads.
        let is_alone = || self.leading.as_ref().is_some_and(|leading| leading.rounds.confirmed() == u64::MAX);
        if (self.reads_trust_clock() || is_alone()) && self.has_committed_in_term() {
            self.raw_lease_until()
        } else {
            Time(0)
        }
    }

    /// Like [`Raft::has_lease`], for bounded reads, which rely on the clock whatever the settings.
    pub fn leads_by_clock(&self, now: Time) -> bool {
        self.has_committed_in_term() && now < self.raw_lease_until()
    }

    /// An `async` primary already acknowledges writes under its lease. Confirming its reads would make them
    /// wait for the replicas for which its writes do not wait.
    pub(super) fn reads_trust_clock(&self) -> bool {
        self.options.lease_reads || self.is_async() || planted!(self.options, Bug::LeaseSettingIgnored)
    }

    /// The end of the lease, whether or not an entry of this term is committed.
    pub(super) fn raw_lease_until(&self) -> Time {
        let Some(leading) = &self.leading else { return Time(0) };
        let handing_over = leading.lease_released || leading.transfer.is_some();
        if (handing_over && !planted!(self.options, Bug::LeaseDuringTransfer)) || self.is_quiesced() {
            return Time(0);
        }
        if leading.rounds.confirmed() == u64::MAX {
            return Time::NEVER;
        }
        let until = leading.rounds.confirmed_start().map_or(Time(0), |begun| begun + self.implicit_lease());
        until.max(self.explicit_lease_until(leading, self.id))
    }

    /// The time that certainly passes on one clock while `duration` passes on another.
    pub(super) fn less_drift(&self, duration: Duration) -> Duration {
        let rate = 1_000_000 - u64::from(self.options.clock_drift_ppm.min(1_000_000));
        Duration::from_nanos((duration.as_nanos() * u128::from(rate) / 1_000_000) as u64)
    }

    pub(super) fn on_read_index(&mut self, from: NodeId, term: u64, batch: u64, now: Time) {
        self.advance_term(term, now);
        if term == self.term() && self.is_leader() {
            let (incoming, outgoing) = self.voter_sets();
            let is_confirmed = !self.is_appointed()
                && (joint_agrees(incoming, outgoing, |node| node == from || node == self.id)
                    || planted!(self.options, Bug::AnyFollowerConfirmsRead));
            self.wait_for_read(ReadSource::Batch { node: from, batch }, is_confirmed.then_some(0), now);
            self.wake_up(now);
        }
    }

    fn wait_for_read(&mut self, source: ReadSource, round: Option<u64>, now: Time) {
        let deadline = now + self.read_timeout();
        self.reads.waiting.push_back(PendingRead { source, round, deadline });
    }

    /// Answers confirmed reads and starts a round for the rest. Called by the leader's `finish` before
    /// anything is sent.
    pub(super) fn answer_reads(&mut self, now: Time) {
        if !self.is_leader() {
            return;
        }
        for ticket in std::mem::take(&mut self.reads.fresh) {
            self.wait_for_read(ReadSource::Ticket(ticket), None, now);
        }
        if self.reads.waiting.is_empty() {
            return;
        }
        let confirmed = self.confirmed_for_reads(now);
        if self.has_committed_in_term() {
            let waiting = std::mem::take(&mut self.reads.waiting);
            for read in waiting {
                // A new read needs a new round; even one started at the same instant is too early.
                if read.round.unwrap_or(u64::MAX) <= confirmed {
                    self.answer_read(read.source, Ok(self.visible_index()));
                } else {
                    self.reads.waiting.push_back(read);
                }
            }
        }
        self.begin_round_for_reads(now);
    }

    /// The latest round that counts as confirmed; `u64::MAX` if none is needed.
    fn confirmed_for_reads(&self, now: Time) -> u64 {
        if planted!(self.options, Bug::ReadWithoutConfirming) {
            return u64::MAX;
        }
        if self.has_lease(now) {
            return u64::MAX;
        }
        self.leading.as_ref().map_or(0, |leading| leading.rounds.confirmed())
    }

    fn begin_round_for_reads(&mut self, now: Time) {
        let Some(leading) = &mut self.leading else { return };
        if self.reads.waiting.iter().any(|read| read.round.is_none()) {
            let round = leading.rounds.open(now);
            leading.heartbeat_due = true;
            for read in &mut self.reads.waiting {
                read.round.get_or_insert(round);
            }
        }
    }

    fn answer_read(&mut self, source: ReadSource, answer: Result<u64, ReadRefused>) {
        match (source, answer) {
            (ReadSource::Ticket(ticket), answer) => self.outbox.reads.push((ticket, answer)),
            (ReadSource::Batch { node, batch }, Ok(index)) => {
                if let Some(progress) =
                    self.leading.as_mut().and_then(|leading| leading.progress.get_mut(&node))
                {
                    progress.read_index = progress.read_index.max(index);
                }
                self.send(node, Message::ReadIndexOk { term: self.term(), batch, index });
            }
            (ReadSource::Batch { .. }, Err(ReadRefused)) => {}
        }
    }

    /// Returns whether the voter `node` is about to receive the next entry. If so, it is also told of that
    /// entry's commit without delay, because reads will wait there.
    pub fn await_next_entry_at(&mut self, node: NodeId) -> bool {
        let (window_bytes, last_index) = (self.window_bytes(node), self.log.last_index());
        let is_settled = self.membership().is_voter(node) && !self.membership().is_joint();
        let released = self.log.released();
        let Some(progress) = self.leading.as_mut().and_then(|leading| leading.progress.get_mut(&node)) else {
            return false;
        };
        let is_current = progress.is_replicating() && !progress.paused && progress.next_index > released;
        let is_due = is_settled && is_current && progress.has_capacity(window_bytes / 2);
        if is_due {
            progress.read_index = last_index + 1;
        }
        is_due
    }

    pub(super) fn request_read_index(&mut self, now: Time) {
        let Some(leader) = self.leader.id().filter(|&leader| leader != self.id) else { return };
        if self.reads.fresh.is_empty() {
            return;
        }
        let tickets = std::mem::take(&mut self.reads.fresh);
        let number = self.reads.next_number();
        let retry_at = now + self.options.heartbeat_interval * 2 + self.round_trip() * 2;
        let deadline = now + self.read_timeout();
        self.reads.requested.push_back(Batch { number, tickets, retry_at, deadline });
        self.send(leader, Message::ReadIndex { term: self.term(), batch: number });
    }

    pub(super) fn on_read_index_ok(&mut self, from: NodeId, term: u64, batch: u64, index: u64) {
        if term != self.term() || !self.leader.is(from) {
            return;
        }
        if let Some(position) = self.reads.requested.iter().position(|requested| requested.number == batch)
            && let Some(answered) = self.reads.requested.remove(position)
        {
            let answer = if self.diverges_before(index) { Err(ReadRefused) } else { Ok(index) };
            self.outbox.reads.extend(answered.tickets.into_iter().map(|ticket| (ticket, answer)));
        }
    }

    /// Whether this log has diverged from the leader's. A leader that answers reads has committed an entry of
    /// its term. A log that is committed as far but lacks such an entry holds entries that a leader appointed
    /// by force lacks. Its state is discarded as soon as appends reveal the conflict.
    fn diverges_before(&self, committed: u64) -> bool {
        let diverges = self.leader_may_lack_committed()
            && committed <= self.commit
            && self.log.last_term() < self.term();
        consort_types::reached!("read.index_in_diverged_log", diverges);
        diverges
    }

    /// Refuses the reads that were waiting on the former leader, which may be this replica.
    pub(super) fn refuse_pending_reads(&mut self) {
        for batch in std::mem::take(&mut self.reads.requested) {
            self.outbox.reads.extend(batch.tickets.into_iter().map(|ticket| (ticket, Err(ReadRefused))));
        }
        for read in std::mem::take(&mut self.reads.waiting) {
            self.answer_read(read.source, Err(ReadRefused));
        }
    }

    pub(super) fn on_read_tick(&mut self, now: Time) {
        if self.leader.id().is_none() && !self.reads.fresh.is_empty() && now >= self.reads.fresh_deadline {
            let tickets = std::mem::take(&mut self.reads.fresh);
            self.outbox.reads.extend(tickets.into_iter().map(|ticket| (ticket, Err(ReadRefused))));
        }
        while self.reads.waiting.front().is_some_and(|read| now >= read.deadline) {
            let Some(read) = self.reads.waiting.pop_front() else { break };
            self.answer_read(read.source, Err(ReadRefused));
        }
        while self.reads.requested.front().is_some_and(|batch| now >= batch.deadline) {
            let Some(batch) = self.reads.requested.pop_front() else { break };
            self.outbox.reads.extend(batch.tickets.into_iter().map(|ticket| (ticket, Err(ReadRefused))));
        }
        let Some(leader) = self.leader.id() else { return };
        let term = self.ballot.term;
        for batch in self.reads.requested.iter_mut().filter(|batch| now >= batch.retry_at) {
            batch.retry_at = now + self.options.heartbeat_interval * 2;
            self.outbox.send.push((leader, Message::ReadIndex { term, batch: batch.number }));
        }
    }
}
