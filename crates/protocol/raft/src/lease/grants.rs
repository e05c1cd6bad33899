//! The leases that a leader has granted in its term.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_types::timing::ELECTION_TIMEOUT;
use consort_types::{NodeId, Time, planted};

use super::delay::{Delay, Reached};
use crate::lead::LeaderState;
use crate::quorum::joint_reached;
use crate::{Bug, Message, Raft};

/// A failed holder delays writes for its lease, which a longer election timeout therefore does not extend.
const FOLLOWER_LEASE: Duration = ELECTION_TIMEOUT;

#[derive(Debug, Default)]
pub(crate) struct Grants {
    /// Kept apart from the members' progress, since a lease may outlast its holder's membership.
    followers: BTreeMap<NodeId, Follower>,
    last_number: u64,
    heartbeat_round: u64,
}

#[derive(Debug, Default)]
struct Follower {
    grant: Option<Grant>,
    /// It may have lost these entries in a restart, but then it has lost its lease too.
    received: u64,
    /// The request that has arrived since the last `finish`.
    request: Option<u64>,
    requested_at: Time,
    delay: Delay,
}

#[derive(Clone, Copy, Debug)]
struct Grant {
    number: u64,
    until: Time,
    is_revoked: bool,
}

impl Grants {
    fn ends(&self) -> impl Iterator<Item = Time> {
        self.followers.values().filter_map(|follower| Some(follower.grant?.until))
    }

    pub fn last_end(&self) -> Option<Time> {
        self.ends().max()
    }

    pub fn wake_at(&self) -> Time {
        self.ends().min().unwrap_or(Time::NEVER)
    }

    /// The highest index that all holders but `except` have received.
    pub fn received_by_all(&self, except: NodeId) -> u64 {
        let holders = self.followers.iter().filter(|(node, it)| **node != except && it.grant.is_some());
        holders.map(|(_, holder)| holder.received).min().unwrap_or(u64::MAX)
    }

    pub fn on_heartbeat_sent(&mut self, round: u64) {
        self.heartbeat_round = round;
    }

    pub fn on_request(&mut self, from: NodeId, request: u64, now: Time) {
        let follower = self.followers.entry(from).or_default();
        (follower.request, follower.requested_at) = (Some(request), now);
    }

    pub fn on_received(&mut self, from: NodeId, index: u64) {
        if let Some(follower) = self.followers.get_mut(&from) {
            follower.received = follower.received.max(index);
        }
    }

    pub fn on_release(&mut self, from: NodeId, number: u64) {
        if let Some(follower) = self.followers.get_mut(&from)
            && follower.grant.take_if(|grant| grant.number == number).is_some_and(|grant| !grant.is_revoked)
        {
            (follower.request, follower.requested_at) = (None, Time(0));
        }
    }

    pub fn on_own_pause(&mut self, pause: Duration) {
        self.followers.values_mut().for_each(|follower| follower.delay.postpone(pause));
    }
}

impl Raft {
    /// `None` unless this replica leads `term`.
    pub(crate) fn grants_in(&mut self, term: u64) -> Option<&mut Grants> {
        Some(&mut self.leading.as_mut().filter(|_| term == self.ballot.term)?.grants)
    }

    /// Ends, revokes and grants leases, and commits what no holder lacks any more.
    pub(crate) fn maintain_grants(&mut self, now: Time) {
        let Some(leading) = self.leading.as_mut().filter(|it| !it.grants.followers.is_empty()) else {
            return;
        };
        let mut grants = std::mem::take(&mut leading.grants);
        let heartbeat =
            if leading.rounds.confirmed() >= grants.heartbeat_round { grants.heartbeat_round } else { 0 };
        let (term, majority) = (self.term(), self.majority_index(None).max(self.commit));
        for (&node, follower) in &mut grants.followers {
            let (round_trip, has_lease) = (self.round_trip_to(node), follower.grant.is_some());
            let leading = self.leading.as_deref().expect("it leads");
            let acked_round = leading.progress.get(&node).map_or(0, |progress| progress.acked_round);
            let entries = Reached { majority, follower: follower.received };
            let heartbeats = Reached { majority: heartbeat, follower: acked_round };
            match has_lease || now < follower.requested_at + self.options.election_timeout {
                true => follower.delay.observe((entries, heartbeats), round_trip * 3 / 2, has_lease, now),
                false => follower.delay.suspend(),
            }
            follower.grant.take_if(|grant| grant.until <= now);
            let request = follower.request.take();
            if !follower.delay.is_acceptable(now) || !self.may_grant(leading, node) {
                // A further request may mean that the revocation was lost.
                if let Some(grant) = follower.grant.as_mut().filter(|it| !it.is_revoked || request.is_some())
                {
                    grant.is_revoked = true;
                    self.send(node, Message::LeaseRevoke { term, grant: grant.number });
                }
            } else if let Some(request) = request
                && let until =
                    self.no_successor_until(leading, node, now).min(now + FOLLOWER_LEASE + round_trip)
                && let lasts = self.less_drift(until.since(now))
                && lasts > round_trip
            {
                grants.last_number += 1;
                let (grant, until) =
                    (grants.last_number, follower.grant.map_or(until, |it| it.until.max(until)));
                follower.grant = Some(Grant { number: grant, until, is_revoked: false });
                let index = match planted!(self.options, Bug::ReceiptSurvivesRestart) {
                    true if follower.received >= self.visible_index() => 0,
                    _ => self.log.released(),
                };
                let duration_us = lasts.as_micros() as u64;
                self.send(node, Message::LeaseGrant { term, request, grant, index, duration_us });
            }
        }
        self.leading.as_mut().expect("it leads").grants = grants;
        self.advance_commit();
    }

    /// The outgoing voters are needed until then, because the new ones may promise less than they did.
    pub(crate) fn new_promises_outlast_grants(&self, now: Time) -> bool {
        let last_end = self.leading.as_ref().and_then(|leading| leading.grants.last_end());
        last_end.is_none_or(|end| end <= now + self.implicit_lease())
    }

    /// New voters thus make their first promises after the last grant.
    fn may_grant(&self, leading: &LeaderState, node: NodeId) -> bool {
        let hands_over = leading.lease_released || leading.transfer.is_some();
        self.options.lease_reads
            && self.has_committed_in_term()
            && (!hands_over || planted!(self.options, Bug::TransferWithoutRevocation))
            && self.membership_is_committed()
            && self.membership().is_voter(self.id)
            && self.membership().contains(node)
            && leading
                .progress
                .get(&node)
                .is_some_and(|progress| progress.is_replicating() && !progress.paused)
            && !self.fitness.unfit_members.contains(&node)
    }

    /// Until this time no other leader can be elected without the vote of `holder`.
    fn no_successor_until(&self, leading: &LeaderState, holder: NodeId, now: Time) -> Time {
        let (incoming, outgoing) = self.voter_sets();
        let round = joint_reached(incoming, outgoing, |node| match node == self.id || node == holder {
            true => u64::MAX,
            false => leading.progress.get(&node).map_or(0, |progress| progress.acked_round),
        });
        let start = if round == u64::MAX { Some(now) } else { leading.rounds.start_of(round) };
        let own = now + self.less_drift(self.durable_promise());
        let explicit = self.explicit_lease_until(leading, holder).min(own);
        start.map_or(Time(0), |start| start + self.implicit_lease()).max(explicit)
    }
}
