//! How long a replica promises not to vote, and how long a leader relies on that (6.4.1).
//!
//! Invariant: a lease rests only on durations that both sides know, whatever their election timeouts.
//!
//! - A reply promises [`Options::implicit_promise`](crate::Options), which is the same on all nodes.
//! - A leader with another timeout sends it in a `PromiseRequest` with each heartbeat. It leads its term only
//!   once, so it never relies on more in that term, and followers with a short timeout need not wait longer.
//! - A `Promise` states a longer duration. That is stored first, because a restart may change the timeout.

use std::time::Duration;

use consort_types::{NodeId, Time, planted};

use crate::lead::LeaderState;
use crate::quorum::joint_reached;
use crate::{Bug, HardState, Message, Options, Raft};

#[derive(Debug)]
pub(super) struct Promises {
    /// Whether all nodes can read the messages and the hard state of this module.
    are_explicit: bool,
    /// A term, and the longest promise that its leader relies on.
    requested: Option<(u64, Duration)>,
    /// The end of the promises of earlier processes.
    inherited_until: Time,
    /// The value of [`HardState::promise_ms`] that belongs on disk.
    stored_ms: u64,
}

impl Promises {
    /// A replica that has never persisted anything `is_new`, and has made no promise.
    pub fn new(state: &HardState, is_new: bool, options: &Options, now: Time) -> Promises {
        let promised = match planted!(options, Bug::RestartShortensPromise) {
            true => Duration::ZERO,
            false => Duration::from_millis(state.promise_ms).max(options.implicit_promise),
        };
        let inherited_until = if is_new { Time(0) } else { now + promised.max(options.election_timeout) };
        Promises { are_explicit: false, requested: None, inherited_until, stored_ms: state.promise_ms }
    }

    pub fn inherited_until(&self) -> Time {
        self.inherited_until
    }

    pub fn stored_ms(&self) -> u64 {
        self.stored_ms
    }
}

impl Raft {
    /// Until this is called, no promise is shorter than the implicit one, and no lease longer.
    pub fn allow_explicit_promises(&mut self) {
        self.promises.are_explicit = true;
    }

    pub(super) fn promise_to_leader(&mut self, now: Time) {
        let relied_on = match self.promises.requested {
            Some((term, requested)) if term == self.term() => requested.min(self.options.implicit_promise),
            _ => self.options.implicit_promise,
        };
        self.election.promise(now + relied_on.max(self.options.election_timeout));
    }

    /// Makes the stored duration follow the election timeout.
    #[inline]
    pub(super) fn update_stored_promise(&mut self, now: Time) {
        let Options { election_timeout, implicit_promise, .. } = self.options;
        let wanted_ms =
            if election_timeout > implicit_promise { election_timeout.as_millis() as u64 } else { 0 };
        let promises = &mut self.promises;
        if wanted_ms != promises.stored_ms
            && (wanted_ms > promises.stored_ms || now >= promises.inherited_until)
            && promises.are_explicit
            && self.ballot.term > 0
            && !self.persistence.is_disk_full()
        {
            promises.stored_ms = wanted_ms;
        }
    }

    /// The longest promise that this replica would keep through a restart.
    pub(super) fn durable_promise(&self) -> Duration {
        let stored = Duration::from_millis(self.persistence.promise_ms_durable());
        stored.max(self.options.implicit_promise).min(self.options.election_timeout)
    }

    pub(super) fn request_promises(&mut self, round: u64, now: Time) {
        let (term, timeout) = (self.term(), self.options.election_timeout);
        if let Some(leading) = &self.leading
            && self.promises.are_explicit
            && timeout != self.options.implicit_promise
        {
            let (asked_at_us, duration_us) = (now.0 / 1000, timeout.as_micros() as u64);
            let request =
                |node: &NodeId| (*node, Message::PromiseRequest { term, round, asked_at_us, duration_us });
            self.outbox.send.extend(leading.progress.keys().map(request));
        }
    }

    pub(super) fn on_promise_request(
        &mut self,
        from: NodeId,
        (round, asked_at_us): (u64, u64),
        requested: Duration,
        now: Time,
    ) {
        let (term, duration) = (self.term(), requested.min(self.durable_promise()));
        self.promises.requested = Some((term, requested));
        if duration > self.options.implicit_promise {
            self.election.promise(now + duration);
            let duration_us = duration.as_micros() as u64;
            self.send_promise(from, Message::Promise { term, round, asked_at_us, duration_us });
        }
    }

    pub(super) fn on_promise(&mut self, from: NodeId, asked_at_us: u64, duration: Duration) {
        let until = Time(asked_at_us.saturating_mul(1000)) + self.less_drift(duration);
        if let Some(progress) = self.leading.as_mut().and_then(|leading| leading.progress.get_mut(&from)) {
            progress.promised_until = progress.promised_until.max(until);
        }
    }

    /// The lease that a confirmed round gives.
    pub(super) fn implicit_lease(&self) -> Duration {
        let timeout = self.options.election_timeout;
        if planted!(self.options, Bug::LeaseTooLong) {
            return timeout * 3;
        }
        if planted!(self.options, Bug::LeaseFromOwnTimeout) {
            return self.less_drift(timeout);
        }
        self.less_drift(timeout.min(self.options.implicit_promise))
    }

    /// Until this time, explicit promises allow no other leader without the vote of this one or of `holder`.
    #[inline]
    pub(super) fn explicit_lease_until(&self, leading: &LeaderState, holder: NodeId) -> Time {
        if self.options.election_timeout <= self.options.implicit_promise {
            return Time(0);
        }
        let promised_until = |node| match node == self.id || node == holder {
            true => u64::MAX,
            false => leading.progress.get(&node).map_or(0, |progress| progress.promised_until.0),
        };
        let (incoming, outgoing) = self.voter_sets();
        Time(match self.is_appointed() {
            true => self.reached_by_all(promised_until),
            false => joint_reached(incoming, outgoing, promised_until),
        })
    }
}
