//! The relay's work for one source group: learn its cursor, then read and append in turn.

use std::time::Duration;

use bytes::Bytes;
use consort_types::{NodeId, PartitionId, Time};

use super::Cluster;
use crate::model::feed::{FeedBatch, FeedReply, FeedState, FeedVerb};

/// How long a read waits for a change.
const WAIT_MS: u32 = 500;
const URGENT_WAIT_MS: u32 = 20;
/// A request is repeated after this time, which doubles while no reply comes.
const MIN_TIMEOUT: Duration = Duration::from_millis(1500);
const MAX_TIMEOUT: Duration = Duration::from_secs(6);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) struct Source {
    /// The number of the request in flight, or 0.
    pub awaited: u64,
    pub send_at: Time,
    timeout: Duration,
    /// `None` until the stream has named it.
    cursor: Option<Bytes>,
    /// Read, and not yet appended.
    batch: Option<FeedBatch>,
    /// The merged replica to read from, and the one before it.
    replica: Option<NodeId>,
    previous_replica: Option<NodeId>,
    /// The failed requests since the last delivery, and how many of them could not continue at the cursor.
    failures: u32,
    dead_ends: usize,
    /// How far this source lets the feed advance.
    pub state: FeedState,
    /// The stream has all entries from before the splits that led to this partition count.
    pub delivered_splits: u32,
    pub backlog_bytes: u64,
    caught_up_at: Time,
}

impl Source {
    pub fn new(now: Time) -> Source {
        Source {
            awaited: 0,
            send_at: now,
            timeout: MIN_TIMEOUT,
            cursor: None,
            batch: None,
            replica: None,
            previous_replica: None,
            failures: 0,
            dead_ends: 0,
            state: FeedState::Starting,
            delivered_splits: 0,
            backlog_bytes: 0,
            caught_up_at: now,
        }
    }

    /// Whether the stream is known to have nothing of this source.
    pub fn is_unstarted(&self) -> bool {
        self.cursor.as_ref().is_some_and(Bytes::is_empty)
    }

    pub fn lag(&self, now: Time) -> Duration {
        let is_idle = self.backlog_bytes == 0 && self.failures == 0 && self.state != FeedState::Starting;
        if is_idle { Duration::ZERO } else { now.since(self.caught_up_at) }
    }

    pub fn next_request(
        &mut self,
        group: PartitionId,
        cluster: Cluster<'_>,
        is_urgent: bool,
        now: Time,
    ) -> Option<(Option<NodeId>, FeedVerb)> {
        if now < self.send_at {
            return None;
        }
        if self.awaited != 0 {
            self.timeout = (self.timeout * 2).min(MAX_TIMEOUT);
            self.on_failure(now);
        }
        self.send_at = now + self.timeout;
        let cursor = self.cursor.clone().unwrap_or_default();
        if self.cursor.is_none() || self.batch.is_some() {
            return Some((
                None,
                FeedVerb::Append { source: group, after: cursor, batch: self.batch.clone() },
            ));
        }
        let members = cluster.placement.replica_sets.get(&group).into_iter().flat_map(|set| set.origins());
        let live: Vec<NodeId> =
            members.map(|(node, _)| node).filter(|node| (cluster.is_alive)(*node)).collect();
        // A move asks every replica how far the stream is, which each learns from a read.
        let is_moving =
            cluster.placement.moving.as_ref().is_some_and(|moving| moving.source == group.keyspace());
        let takes_turns = is_moving && self.replica.is_some() && self.backlog_bytes == 0;
        if takes_turns {
            self.previous_replica = self.replica.take();
        }
        let is_next = |node: &&NodeId| {
            self.previous_replica.map_or(**node == cluster.node, |previous| **node > previous)
        };
        self.replica = self.replica.filter(|node| live.contains(node)).or(live
            .iter()
            .find(is_next)
            .or(live.first())
            .copied());
        let wait_ms = if is_urgent || is_moving || self.state == FeedState::Starting {
            URGENT_WAIT_MS
        } else {
            WAIT_MS
        };
        Some((self.replica, FeedVerb::Read { cursor, wait_ms, may_resync: self.dead_ends >= live.len() }))
    }

    pub fn on_reply(&mut self, reply: FeedReply, now: Time) {
        (self.awaited, self.send_at) = (0, now);
        match reply {
            FeedReply::Batch(batch) if self.cursor.as_ref() == Some(&batch.cursor) => {
                self.timeout = MIN_TIMEOUT;
                self.on_delivered(&batch, now);
            }
            FeedReply::Batch(batch) => {
                if self.lag(now).is_zero() {
                    self.caught_up_at = now;
                }
                self.backlog_bytes = batch.entries.len() as u64 + batch.remaining_bytes;
                self.batch = Some(batch);
            }
            FeedReply::Cursor(cursor) => {
                match self.batch.take() {
                    Some(batch) if batch.cursor == cursor => self.on_delivered(&batch, now),
                    Some(_) => self.on_failure(now),
                    None => {}
                }
                self.cursor = Some(cursor);
            }
            FeedReply::CannotContinue => {
                self.dead_ends += 1;
                self.on_failure(now);
            }
            FeedReply::NotYet | FeedReply::Status(_) => {
                self.on_failure(now);
                // Reading again keeps the size of the backlog current.
                self.batch = None;
            }
        }
    }

    fn on_failure(&mut self, now: Time) {
        self.failures = self.failures.saturating_add(1);
        self.send_at = now + (Duration::from_millis(2) * self.failures).min(MAX_RETRY_DELAY);
        if self.batch.is_none() {
            self.previous_replica = self.replica.take().or(self.previous_replica);
        }
    }

    fn on_delivered(&mut self, batch: &FeedBatch, now: Time) {
        (self.failures, self.dead_ends, self.backlog_bytes) = (0, 0, batch.remaining_bytes);
        self.state = self.state.max(FeedState::Initial);
        if batch.remaining_bytes == 0 {
            (self.caught_up_at, self.delivered_splits) =
                (now, self.delivered_splits.max(batch.partition_count));
            if !batch.is_scanning {
                self.state = FeedState::Running;
            }
        }
    }
}
