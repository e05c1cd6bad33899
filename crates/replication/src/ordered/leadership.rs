//! Steers leadership to the preferred node, and away from a node that is shutting down.

use std::time::Duration;

use consort_core::{NodeId, Time};
use consort_raft::{Message, Raft};

/// How often a leader that is not the preferred one tries to transfer leadership.
const TRANSFER_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The preferred leader of a new partition campaigns at this interval and for this long, because the other
/// replicas may start slightly later.
const EAGER_CAMPAIGN_INTERVAL: Duration = Duration::from_millis(20);
const EAGER_CAMPAIGN_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Leadership {
    node: NodeId,
    preferred: Option<NodeId>,
    /// While this replica leads: when it took over or last tried a transfer.
    checked_at: Option<Time>,
    /// Until this time the replica keeps campaigning while there is no leader.
    eager_until: Time,
    /// Set when the node is shutting down, so that it accepts no leadership transfer.
    retiring: bool,
}

impl Leadership {
    pub fn new(node: NodeId, preferred: Option<NodeId>) -> Leadership {
        Leadership { node, preferred, checked_at: None, eager_until: Time::default(), retiring: false }
    }

    /// With `at_once`, a change takes effect without delay.
    pub fn prefer(&mut self, preferred: Option<NodeId>, at_once: bool) {
        if at_once && self.preferred != preferred {
            self.checked_at = self.checked_at.and(Some(Time::default()));
        }
        self.preferred = preferred;
    }

    pub fn take_over(&mut self, now: Time) {
        self.checked_at = Some(now);
    }

    pub fn step_down(&mut self) {
        self.checked_at = None;
    }

    pub fn declines(&self, message: &Message) -> bool {
        self.retiring && matches!(message, Message::TimeoutNow { .. })
    }

    pub fn campaign_eagerly(&mut self, raft: &mut Raft, now: Time) {
        self.eager_until = now + EAGER_CAMPAIGN_PERIOD;
        raft.campaign(now);
    }

    /// Transfers leadership to the preferred node once it is up and nearly caught up.
    pub fn wake(&mut self, raft: &mut Raft, now: Time, alive: &dyn Fn(NodeId) -> bool) {
        if let Some(preferred) = self.preferred.filter(|_| now >= self.transfer_at()) {
            self.checked_at = Some(now);
            let caught_up =
                raft.match_index(preferred).is_some_and(|matched| matched + 256 >= raft.last_index());
            if alive(preferred) && caught_up && raft.membership().voters.contains(&preferred) {
                let _ = raft.transfer(preferred, now);
            }
        }
        if now < self.eager_until && raft.leader().is_none() {
            raft.campaign(now);
        }
    }

    pub fn wake_at(&self, raft: &Raft, now: Time) -> Time {
        match now < self.eager_until && raft.leader().is_none() {
            true => self.transfer_at().min(now + EAGER_CAMPAIGN_INTERVAL),
            false => self.transfer_at(),
        }
    }

    fn transfer_at(&self) -> Time {
        let prefers_other = self.preferred.is_some_and(|preferred| preferred != self.node);
        self.checked_at.filter(|_| prefers_other).map_or(Time::NEVER, |at| at + TRANSFER_CHECK_INTERVAL)
    }

    /// Transfers leadership to the most up-to-date live voter and declines it from now on.
    pub fn retire(&mut self, raft: &mut Raft, now: Time, alive: &dyn Fn(NodeId) -> bool) {
        self.retiring = true;
        if !raft.is_leader() {
            return;
        }
        let others =
            raft.membership().voters.iter().copied().filter(|&node| node != self.node && alive(node));
        if let Some(best) = others.max_by_key(|&node| raft.match_index(node)) {
            let _ = raft.transfer(best, now);
        }
    }
}
