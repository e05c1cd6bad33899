//! A replica's knowledge of the current leader: who it is, and whether it seems dead or only busy.

use consort_types::{NodeId, Time, planted};

use crate::{Bug, Options};

#[derive(Debug, Default)]
pub(super) struct KnownLeader {
    id: Option<NodeId>,
    /// Until this time the leader is known to be busy.
    busy_until: Time,
    /// Whether the leader may be dead; cleared by its next message.
    suspected: bool,
    /// The latest round received from the leader.
    round_seen: u64,
    /// The highest index that it has [announced](crate::announce).
    announced: u64,
}

impl KnownLeader {
    pub fn id(&self) -> Option<NodeId> {
        self.id
    }

    pub fn is(&self, node: NodeId) -> bool {
        self.id == Some(node)
    }

    pub fn replace(&mut self, id: Option<NodeId>, options: &Options) {
        (self.id, self.announced) = (id, 0);
        self.busy_until = Time(0);
        // Each leader numbers its own rounds.
        if !planted!(options, Bug::RoundsOfFormerLeader) {
            self.round_seen = 0;
        }
    }

    pub fn announced(&self) -> u64 {
        self.announced
    }

    pub fn on_announced(&mut self, index: u64) {
        self.announced = self.announced.max(index);
    }

    pub fn is_busy(&self, now: Time) -> bool {
        now < self.busy_until
    }

    pub fn mark_busy(&mut self, until: Time) {
        self.busy_until = until;
    }

    pub fn is_suspected(&self) -> bool {
        self.suspected
    }

    pub fn suspect(&mut self) {
        self.suspected = true;
        self.busy_until = Time(0);
    }

    pub fn clear_suspicion(&mut self) {
        self.suspected = false;
    }

    /// Returns true if the follower may quiesce on this heartbeat. A heartbeat that quiesces the group does
    /// not end an earlier suspicion.
    pub fn record_heartbeat(&mut self, round: u64, quiesced: bool, was_suspected: bool) -> bool {
        let may_quiesce = quiesced && round >= self.round_seen && !was_suspected;
        self.suspected = was_suspected && quiesced;
        self.round_seen = self.round_seen.max(round);
        may_quiesce
    }
}
