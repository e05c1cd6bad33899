//! Patience with nodes that are alive but busy with a long command.
//!
//! Everything here only postpones suspicion. Promises and leases still come from real rounds alone, so a
//! false or late report can delay an election but never makes one unsafe.

use std::time::Duration;

use consort_types::{NodeId, Time, planted};

use crate::{Bug, Raft};

impl Raft {
    /// Reports that `node` is busy. Its followers wait for it, and an elected leader counts it towards its
    /// quorum. A primary still removes it from the in-sync set, so that writes continue.
    pub fn on_peer_busy(&mut self, node: NodeId, now: Time) {
        if planted!(self.options, Bug::BusyLeaderDeposed) {
            return;
        }
        let checks_quorum = self.checks_quorum();
        if let Some(leading) = &mut self.leading {
            if let (true, Some(progress)) = (checks_quorum, leading.progress.get_mut(&node)) {
                progress.last_reply_at = now;
            }
        } else if self.leader.is(node) {
            self.leader.mark_busy(now + self.options.election_timeout);
            if self.election.deadline() != Time::NEVER {
                self.expect_leader(now);
            }
        }
    }

    /// Reports that this node was too busy to receive messages for `pause`, which therefore does not count as
    /// the silence or the lag of other members.
    pub fn on_own_pause(&mut self, pause: Duration, now: Time) {
        if planted!(self.options, Bug::OwnPauseCountsAsSilence) {
            return;
        }
        self.reads.postpone_deadlines(pause);
        let Some(leading) = &mut self.leading else {
            self.election.postpone(pause);
            return;
        };
        leading.postpone_silence(pause, now);
        if planted!(self.options, Bug::PauseExtendsLease) {
            leading.rounds.postpone_confirmed(pause);
        }
        self.postpone_lag(pause, now);
    }

    /// Whether a pre-vote from `candidate` would depose a leader that is only busy.
    pub(super) fn waits_for_busy_leader(&self, candidate: NodeId, now: Time) -> bool {
        self.leader.is_busy(now) && !self.leader.is(candidate)
    }
}
