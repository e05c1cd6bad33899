//! Quiescence: an idle group costs nothing.
//!
//! When nothing has been proposed or read for `quiesce_after` and every member is known to hold and have
//! committed the whole log, the leader announces this in a final heartbeat and stops. A follower that agrees
//! stops its election timer. One that disagrees, misses the heartbeat or restarts wakes the group with a
//! `PreVote`, a `Wake` or a non-quiesced reply. So does any real activity.
//!
//! A quiesced leader has no lease, and check-quorum is suspended. If its node dies, the caller must invoke
//! [`Raft::suspect`] on the followers, which cannot notice by themselves.

use consort_types::{NodeId, Time};

use crate::progress::Progress;
use crate::{Message, Raft};

#[derive(Debug, Default)]
pub(super) struct Quiescence {
    quiesced: bool,
    /// Whether pending work prevents the group from quiescing.
    kept_awake: bool,
}

impl Quiescence {
    pub fn is_quiesced(&self) -> bool {
        self.quiesced
    }

    pub fn end(&mut self) {
        self.quiesced = false;
    }
}

impl Raft {
    pub fn is_quiesced(&self) -> bool {
        self.quiescence.quiesced
    }

    pub fn keep_awake(&mut self, busy: bool) {
        self.quiescence.kept_awake = busy;
    }

    /// Records activity on the leader and wakes the group if it is quiesced.
    #[inline]
    pub(super) fn wake_up(&mut self, now: Time) {
        let next_heartbeat = self.next_heartbeat(now);
        let Some(leading) = &mut self.leading else { return };
        leading.active_at = now;
        if !self.quiescence.quiesced {
            return;
        }
        self.quiescence.end();
        leading.woken_after_round = leading.rounds.latest();
        leading.heartbeat_due = true;
        leading.heartbeat_at = next_heartbeat;
        for progress in leading.progress.values_mut() {
            progress.last_reply_at = now;
        }
    }

    /// Called on each heartbeat of the leader.
    pub(super) fn quiesce_if_idle(&mut self, now: Time) {
        let last = self.log.last_index();
        let Some(leading) = &self.leading else { return };
        let is_caught_up = |progress: &Progress| {
            progress.forget_at.is_none()
                && !progress.paused
                && progress.match_index == last
                && progress.commit_known == last
        };
        let idle = now >= leading.active_at + self.options.quiesce_after
            && self.commit == last
            && self.log.durable() == last
            && leading.transfer.is_none()
            && leading.region_shortfall.is_none()
            && leading.grants.last_end().is_none()
            && !self.memberships.current().is_joint()
            && !self.reads.has_pending()
            && !self.quiescence.kept_awake
            && self.is_fully_in_sync()
            && !leading.progress.keys().any(|&node| self.lacks_version_confirmation(node))
            && leading.progress.values().all(is_caught_up);
        self.quiescence.quiesced = idle;
    }

    pub(super) fn quiesce_at(&mut self, commit: u64) {
        if self.commit != commit || self.log.last_index() != commit || self.reads.has_pending() {
            return;
        }
        self.quiescence.quiesced = true;
        self.election.set_deadline(Time::NEVER);
    }

    /// On the leader: handles a sign that `from` has lost contact with it.
    pub(super) fn on_lost_contact(&mut self, from: NodeId, now: Time) {
        if self.membership().contains(from) {
            if self.quiescence.quiesced {
                self.wake_up(now);
            }
        } else {
            self.notify_removed(from);
        }
    }

    /// Wakes a quiesced follower. It does not vote yet: the leader may be healthy and is given time to
    /// respond.
    pub(super) fn wake_as_follower(&mut self, from: NodeId, now: Time) {
        if !self.membership().contains(from) {
            return;
        }
        self.quiescence.end();
        self.election.promise(now + self.options.election_timeout);
        self.expect_leader(now);
        if let Some(leader) = self.leader.id() {
            self.send(leader, Message::Wake { term: self.term() });
        }
    }

    /// Asks all voters whether they lead. Non-voters do this instead of a pre-vote.
    pub(super) fn look_for_leader(&mut self) {
        for voter in self.other_voters() {
            self.send(voter, Message::Wake { term: self.term() });
        }
    }

    pub(super) fn on_wake(&mut self, from: NodeId, term: u64, now: Time) {
        self.advance_term(term, now);
        if self.is_leader() {
            self.on_lost_contact(from, now);
        } else if self.quiescence.quiesced {
            self.wake_as_follower(from, now);
        } else if self.leader.is(from) && self.is_async() {
            // The primary is requesting an immediate sync.
            self.outbox.sync_requested |= self.log.durable() < self.log.last_index();
        }
    }
}
