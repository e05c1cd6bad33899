//! Group commit: which writes share a log batch and the frames to the peers.
//!
//! A write that finds nothing under way, and nobody expected, goes out at once. While others are under way (sent, not committed), writes are
//! gathered, for all partitions of the shard together, and go out when there are as many as are under way, when those are
//! committed, or when the oldest has waited for [`Options::gather`](super::Options::gather). So a lone client waits for
//! nobody, and the more clients there are the larger are the batches: each costs a sync, a frame to each peer and an answer
//! from each, whatever it holds. It is Nagle's algorithm with a threshold that follows the load (compare RFC 896, and group
//! commit in DeWitt et al., "Implementation Techniques for Main Memory Database Systems", 1984, section 5.2).
//!
//! Beyond that a batch waits for clients that are about to write again ([`super::anticipation`]). Meanwhile followers are not told what is
//! committed, unless they ask: the appends that are about to go out say so, too.
//!
//! Where the primary acknowledges alone, nobody waits for what it sends to its members: that is gathered in the same way, while
//! earlier writes are under way to them, and until [`Options::ship_interval`](super::Options::ship_interval) has passed since those were sent.
//!
//! No promise depends on it. Gathered writes are an uncommitted suffix of a leader's log like any other. Shipments that wait are part of the
//! members' lag, which is what a failover may lose there.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consort_core::{PartitionId, Time};
use consort_raft::{Backlog, Hold};

use super::Options;
use super::commit_delay::Anticipation;
use super::replica::Strategy;

/// What the leaders of a shard hold back.
#[derive(Debug)]
pub(super) struct Gather {
    /// Writes on their way to being committed.
    writes: Stage,
    anticipation: Anticipation,
    /// Writes on their way to members that nobody waits for.
    shipments: Stage,
    ship_interval: Duration,
    ships_at: Time,
}

impl Gather {
    pub fn new(options: &Options) -> Gather {
        Gather {
            writes: Stage::new(options.gather),
            anticipation: Anticipation::new(options.commit_delay),
            shipments: Stage::new(options.gather),
            ship_interval: options.ship_interval,
            ships_at: Time(0),
        }
    }

    /// A write of this connection was proposed.
    pub fn on_write(&mut self, origin: u64) {
        self.anticipation.on_write(origin);
    }

    /// Something has happened to the replica of a partition, or there is none.
    pub fn note(&mut self, partition: PartitionId, replica: Option<&Strategy>) {
        self.writes.note(partition, replica.map(Strategy::to_commit).unwrap_or_default());
        self.shipments.note(partition, replica.map(Strategy::to_ship).unwrap_or_default());
    }

    /// A batch of inputs ends: what is held back on, of writes and of shipments? Partitions that have something to let go are touched.
    pub fn begin(&mut self, touched: &mut BTreeSet<PartitionId>, now: Time) -> (Hold, Hold) {
        let writes = self.writes.decide(self.anticipation.until(now), touched, now);
        if writes == Hold::Nothing && self.writes.all.gathered > 0 {
            self.anticipation.on_release();
        }
        (writes, self.shipments.decide(Some(self.ships_at), touched, now))
    }

    /// Replicas have done as [`Gather::begin`] said.
    pub fn end(&mut self, now: Time) {
        self.anticipation.observe(self.writes.all, self.writes.waits_for_earlier(now), now);
        self.writes.set_due(self.anticipation.until(now), now);
        if self.shipments.let_go_with.is_some_and(|before| self.shipments.all.under_way > before) {
            self.ships_at = now + self.ship_interval;
        }
        self.shipments.set_due(Some(self.ships_at), now);
    }

    /// See [`Anticipation::delays_writes`].
    pub fn delays_writes(&self) -> bool {
        self.anticipation.delays_writes()
    }

    /// When what is held back goes out at the latest.
    pub fn wake_at(&self) -> Time {
        self.writes.due.min(self.shipments.due)
    }
}

/// A place where writes are gathered.
#[derive(Debug)]
struct Stage {
    patience: Duration,
    /// Partitions that have a backlog, and the sum of them.
    backlogs: BTreeMap<PartitionId, Backlog>,
    all: Backlog,
    /// If the last decision was to let go: what was under way before it.
    let_go_with: Option<u64>,
    /// When the first of the writes came that are gathered.
    since: Option<Time>,
    due: Time,
}

impl Stage {
    fn new(patience: Duration) -> Stage {
        let (backlogs, all) = Default::default();
        Stage { patience, backlogs, all, let_go_with: None, since: None, due: Time::NEVER }
    }

    fn note(&mut self, partition: PartitionId, backlog: Backlog) {
        let before = match backlog == Backlog::default() {
            true => self.backlogs.remove(&partition),
            false => self.backlogs.insert(partition, backlog),
        };
        let (before, all) = (before.unwrap_or_default(), &mut self.all);
        all.under_way = all.under_way - before.under_way + backlog.under_way;
        all.gathered = all.gathered - before.gathered + backlog.gathered;
        all.untold = all.untold - before.untold + backlog.untold;
    }

    fn patient_until(&self, now: Time) -> Time {
        self.since.unwrap_or(now) + self.patience
    }

    fn waits_for_earlier(&self, now: Time) -> bool {
        self.all.gathered < self.all.under_way && now < self.patient_until(now)
    }

    /// Before `pauses_until` nothing goes out at all.
    fn decide(&mut self, pauses_until: Option<Time>, touched: &mut BTreeSet<PartitionId>, now: Time) -> Hold {
        self.let_go_with = None;
        if pauses_until.is_some_and(|until| now < until) {
            return Hold::EntriesAndCommit;
        }
        let waits = self.waits_for_earlier(now);
        let lets_go = |backlog: &Backlog| backlog.untold > 0 || (backlog.gathered > 0 && !waits);
        touched.extend(
            self.backlogs.iter().filter(|(_, backlog)| lets_go(backlog)).map(|(partition, _)| *partition),
        );
        if waits {
            return Hold::Entries;
        }
        (self.since, self.let_go_with) = (None, Some(self.all.under_way));
        Hold::Nothing
    }

    fn set_due(&mut self, pauses_until: Option<Time>, now: Time) {
        self.since = (self.all.gathered > 0).then(|| self.since.unwrap_or(now));
        let was_held = self.let_go_with.is_none();
        self.due = match pauses_until.filter(|until| now < *until) {
            _ if !self.all.holds_any() => Time::NEVER,
            Some(until) => until,
            // A primary learns only as its batch ends that what was waited for is committed.
            None if was_held && (self.all.untold > 0 || !self.waits_for_earlier(now)) => now,
            None => self.patient_until(now),
        };
    }
}

#[cfg(test)]
mod tests;
