//! Measures for how long each local replica has lacked writes that a reachable replica is known to hold.
//!
//! It needs only the local monotonic clock. A replica that is cut off has no known lag.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consort_cluster::contract::status::{LAG_ALARM_AFTER, Lagging, PartitionStatus};
use consort_cluster::model::consistency::SessionPosition;
use consort_data::crdt::VersionVector;
use consort_types::{CATALOGUE, NodeId, Now, PartitionId, Time};

use super::Shard;
use super::reconcile::nodes_of;
use super::replica::Replica;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// A merged replica is fresher only if it lacks nothing that was known here this long ago.
const MAX_PEER_LAG: Duration = Duration::from_secs(3);
/// From this lag or queueing delay on, a follower polls its leader, because appends bring old news.
const POLL_FROM: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Lags {
    /// Only the replicas that are behind.
    groups: BTreeMap<PartitionId, Lag>,
    sampled_at: Time,
}

#[derive(Debug, Default)]
pub(super) struct Lag {
    /// The positions that are not reached yet, with the time at which each became known. Oldest first.
    samples: VecDeque<(Time, SessionPosition)>,
    /// It stops growing soon after [`LAG_ALARM_AFTER`].
    pub age: Duration,
    /// The reachable replicas that do not lag themselves.
    pub fresher: Vec<NodeId>,
}

impl Lags {
    pub fn all(&self) -> &BTreeMap<PartitionId, Lag> {
        &self.groups
    }

    pub fn add_to(&self, status: PartitionStatus) -> PartitionStatus {
        let lag = self.groups.get(&status.partition).filter(|lag| lag.age >= LAG_ALARM_AFTER);
        PartitionStatus { lagging: lag.map(|lag| Lagging { has_fresher: !lag.fresher.is_empty() }), ..status }
    }
}

impl Shard {
    /// Runs with each round of heartbeats.
    pub(super) fn review_lag(&mut self, now: Now) {
        let elapsed = now.time.since(self.lags.sampled_at);
        if elapsed < SAMPLE_INTERVAL {
            return;
        }
        let mut before = std::mem::take(&mut self.lags.groups);
        for (partition, _) in before.iter().filter(|(_, lag)| lag.age >= LAG_ALARM_AFTER) {
            self.schedule.mark_changed(*partition);
        }
        // After a pause of this node, the missing writes may be among its next inputs.
        if elapsed >= MAX_PEER_LAG {
            before.clear();
        }
        for (&partition, replica) in self.replicas.all().filter(|(partition, _)| **partition != CATALOGUE) {
            let Some(newest) = self.position_ahead(replica, now.time) else { continue };
            let mut samples = before.remove(&partition).unwrap_or_default().samples;
            samples.retain(|(_, position)| !replica.has_reached(position, now));
            samples.push_back((now.time, newest));
            let overdue = samples.partition_point(|(at, _)| now.time.since(*at) >= LAG_ALARM_AFTER);
            samples.drain(..overdue.saturating_sub(1));
            let settled = samples.iter().rfind(|(at, _)| now.time.since(*at) >= MAX_PEER_LAG);
            let fresher = settled.map(|(_, position)| self.holders_of(partition, position, now.time));
            let age = now.time.since(samples[0].0);
            if age >= LAG_ALARM_AFTER {
                self.schedule.mark_changed(partition);
            }
            self.lags.groups.insert(partition, Lag { samples, age, fresher: fresher.unwrap_or_default() });
        }
        self.lags.sampled_at = now.time;
        self.poll_leaders();
        self.review_diversions(elapsed, now);
        self.prune_acknowledged(now.time);
    }

    /// Whether requests reach a peer, and its replies return.
    pub(super) fn can_ask(&self, node: NodeId, now: Time) -> bool {
        self.peers.reachable(node).is_some() && !self.peers.is_deaf_to_us(node, now)
    }

    /// What a serving replica and its reachable peers hold together, if that is more than it holds.
    fn position_ahead(&self, replica: &Replica, now: Time) -> Option<SessionPosition> {
        match replica {
            _ if !replica.accepts_requests(self.options.node) => None,
            Replica::Ordered(replica) => {
                replica.leader().filter(|leader| self.can_ask(*leader, now)).and(replica.position_ahead())
            }
            Replica::Merged(replica) => {
                let (causal, mut all) = (replica.causal()?, None::<VersionVector>);
                for (node, held) in causal.reports() {
                    if !causal.vector().includes(held) && self.can_ask(node, now) {
                        all.get_or_insert_with(|| causal.vector().clone()).merge(held);
                    }
                }
                Some(SessionPosition::Vector(Box::new(all?)))
            }
            Replica::Hints(_) => None,
        }
    }

    fn holders_of(&self, partition: PartitionId, position: &SessionPosition, now: Time) -> Vec<NodeId> {
        let (SessionPosition::Vector(vector), Some(causal)) = (position, self.causal(partition)) else {
            return Vec::from_iter(self.leader(partition));
        };
        let mut nodes = nodes_of(&self.placement, partition);
        nodes.retain(|node| {
            self.can_ask(*node, now) && causal.held_by(*node).is_some_and(|held| held.includes(vector))
        });
        nodes
    }

    fn poll_leaders(&mut self) {
        for (partition, replica) in self.replicas.all_ordered_mut() {
            let queue =
                replica.leader().and_then(|it| self.outbox.congestion.0.get(&(it, self.options.node)));
            let age = self.lags.groups.get(&partition).map(|lag| lag.age);
            if age.max(queue.map(|queue| queue.delay)) >= Some(POLL_FROM) && replica.poll_leader() {
                self.schedule.touch(partition);
            }
        }
    }
}
