//! Group commit: decides which writes share a log batch and a frame to each peer.
//!
//! A write is sent at once if nothing is in flight and no other client is expected. While writes are in
//! flight (sent but not committed), new ones are batched across all partitions of the shard. The batch is
//! released when it is as large as the number in flight, when those commit, or when its oldest write has
//! waited for [`Options::group_commit_delay`]. A lone client therefore
//! never waits, and batches grow with the number of clients. Each batch costs one fsync and one round trip
//! per peer, whatever its size. This is Nagle's algorithm with a threshold that follows the load (compare RFC
//! 896, and group commit in DeWitt et al., "Implementation Techniques for Main Memory Database Systems",
//! 1984, section 5.2).
//!
//! A batch may also wait for clients that are about to write again ([`super::commit_delay`]). During that
//! delay followers get no commit updates unless they request one, since the coming appends carry the commit
//! index.
//!
//! When a primary acknowledges alone, no client waits for shipments to its members. They are batched in the
//! same way while earlier ones are in flight, and until
//! [`Options::ship_interval`] has passed since those were sent.
//!
//! No guarantee depends on this module. Batched writes are an ordinary uncommitted suffix of the leader's
//! log. Delayed shipments add to the members' lag, which a failover may lose.

use std::time::Duration;

use consort_cluster::contract::options::Options;
use consort_ordered::Replica;
use consort_raft::{Backlog, Deferral};
use consort_types::{PartitionId, Time};

use super::commit_delay::CommitDelay;
use super::schedule::Touched;

/// Batching state shared by all leaders of a shard.
#[derive(Debug)]
pub(super) struct GroupCommit {
    /// Writes awaiting commit.
    writes: Stage,
    commit_delay: CommitDelay,
    /// Writes being shipped asynchronously to members.
    shipments: Stage,
    ship_interval: Duration,
    next_ship_at: Time,
}

impl GroupCommit {
    pub fn new(options: &Options) -> GroupCommit {
        GroupCommit {
            writes: Stage::new(options.group_commit_delay),
            commit_delay: CommitDelay::new(options.commit_delay),
            shipments: Stage::new(options.group_commit_delay),
            ship_interval: options.ship_interval,
            next_ship_at: Time(0),
        }
    }

    pub fn on_write(&mut self, connection: u64) {
        self.commit_delay.on_write(connection);
    }

    /// `None` means that the replica is gone.
    #[inline]
    pub fn update_backlog(&mut self, partition: PartitionId, replica: Option<&Replica>) {
        self.writes.update_backlog(partition, replica.map(Replica::commit_backlog).unwrap_or_default());
        self.shipments.update_backlog(partition, replica.map(Replica::shipping_backlog).unwrap_or_default());
    }

    /// Called at the end of an input batch. Returns the deferrals for writes and for shipments, and adds
    /// partitions with something to release to `touched`.
    pub fn begin(&mut self, touched: &mut Touched, now: Time) -> (Deferral, Deferral) {
        let writes = self.writes.decide(self.commit_delay.until(now), touched, now);
        if writes == Deferral::Nothing && self.writes.total.unsent > 0 {
            self.commit_delay.on_release();
        }
        (writes, self.shipments.decide(Some(self.next_ship_at), touched, now))
    }

    /// Called after the replicas have acted on the result of [`GroupCommit::begin`].
    pub fn end(&mut self, now: Time) {
        self.commit_delay.observe(self.writes.total, self.writes.waits_for_earlier(now), now);
        self.writes.set_due(self.commit_delay.until(now), now);
        if self.shipments.in_flight_at_release.is_some_and(|before| self.shipments.total.in_flight > before) {
            self.next_ship_at = now + self.ship_interval;
        }
        self.shipments.set_due(Some(self.next_ship_at), now);
    }

    pub fn delays_writes(&self) -> bool {
        self.commit_delay.delays_writes()
    }

    /// The latest time at which held writes are released.
    pub fn wake_at(&self) -> Time {
        self.writes.due.min(self.shipments.due)
    }
}

#[derive(Debug)]
struct Stage {
    max_delay: Duration,
    /// The non-empty backlogs, sorted by partition; `total` is their sum.
    backlogs: Vec<(PartitionId, Backlog)>,
    total: Backlog,
    /// If the last decision was to release, the number of writes in flight before it.
    in_flight_at_release: Option<u64>,
    /// When the oldest batched write arrived.
    since: Option<Time>,
    due: Time,
}

impl Stage {
    fn new(max_delay: Duration) -> Stage {
        let (backlogs, total) = Default::default();
        Stage { max_delay, backlogs, total, in_flight_at_release: None, since: None, due: Time::NEVER }
    }

    fn update_backlog(&mut self, partition: PartitionId, backlog: Backlog) {
        let found = self.backlogs.binary_search_by_key(&partition, |(own, _)| *own);
        let before = match (found, backlog == Backlog::default()) {
            (Ok(at), true) => self.backlogs.remove(at).1,
            (Ok(at), false) => std::mem::replace(&mut self.backlogs[at].1, backlog),
            (Err(_), true) => return,
            (Err(at), false) => {
                self.backlogs.insert(at, (partition, backlog));
                Backlog::default()
            }
        };
        let total = &mut self.total;
        total.in_flight = total.in_flight - before.in_flight + backlog.in_flight;
        total.unsent = total.unsent - before.unsent + backlog.unsent;
        total.unnotified = total.unnotified - before.unnotified + backlog.unnotified;
    }

    fn deadline(&self, now: Time) -> Time {
        self.since.unwrap_or(now) + self.max_delay
    }

    fn waits_for_earlier(&self, now: Time) -> bool {
        self.total.unsent < self.total.in_flight && now < self.deadline(now)
    }

    /// Nothing is released before `paused_until`.
    fn decide(&mut self, paused_until: Option<Time>, touched: &mut Touched, now: Time) -> Deferral {
        self.in_flight_at_release = None;
        if paused_until.is_some_and(|until| now < until) {
            return Deferral::EntriesAndCommit;
        }
        let waits = self.waits_for_earlier(now);
        let should_release = |backlog: &Backlog| backlog.unnotified > 0 || (backlog.unsent > 0 && !waits);
        for (partition, _) in self.backlogs.iter().filter(|(_, backlog)| should_release(backlog)) {
            touched.insert(*partition);
        }
        if waits {
            return Deferral::Entries;
        }
        (self.since, self.in_flight_at_release) = (None, Some(self.total.in_flight));
        Deferral::Nothing
    }

    fn set_due(&mut self, paused_until: Option<Time>, now: Time) {
        self.since = (self.total.unsent > 0).then(|| self.since.unwrap_or(now));
        let was_held = self.in_flight_at_release.is_none();
        self.due = match paused_until.filter(|until| now < *until) {
            _ if !self.total.has_unsent() => Time::NEVER,
            Some(until) => until,
            // A primary learns only at the end of its batch that the awaited writes are committed.
            None if was_held && (self.total.unnotified > 0 || !self.waits_for_earlier(now)) => now,
            None => self.deadline(now),
        };
    }
}

#[cfg(test)]
mod tests;
