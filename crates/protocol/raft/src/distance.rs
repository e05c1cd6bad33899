//! Timeouts, windows and the choice of a leader for members that are far apart.
//!
//! Promises and leases never depend on a distance, so a wrong measurement can delay an election but cannot
//! make a read unsafe.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use consort_types::{NodeId, planted};

use crate::{Bug, Raft};

/// Enough for TCP to recover a lost segment whose retransmission is lost too.
const ALLOWED_ROUND_TRIPS: u32 = 5;
const MAX_ALLOWANCE: Duration = Duration::from_secs(3);
/// The rate that a window sustains over one round trip.
const WINDOW_BYTES_PER_MS: usize = 100 << 10;
const MAX_WINDOW_BYTES: usize = 32 << 20;
/// How long a copy waits for a new node to name its region, in which it may have a donor.
pub const REGISTRATION_WAIT: Duration = Duration::from_secs(5);
/// A leader is slow if its commits take this much more than twice as long as another voter's would.
pub const SLOW_MARGIN: Duration = Duration::from_millis(50);

/// The round trips from each node to its peers. A local link is zero, and an unmeasured one is absent. So is
/// a node whose links are all local.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Distances(pub BTreeMap<NodeId, BTreeMap<NodeId, Duration>>);

impl Distances {
    #[inline]
    pub fn farthest(&self, from: NodeId, is_counted: impl Fn(NodeId) -> bool) -> Duration {
        let Some(links) = self.0.get(&from) else { return Duration::ZERO };
        links.iter().filter(|(to, _)| is_counted(**to)).map(|(_, time)| *time).max().unwrap_or_default()
    }

    /// The time in which `leader` reaches a majority of `voters`, if it is known to reach one.
    fn to_majority(
        &self,
        leader: NodeId,
        voters: &[NodeId],
        is_up: &dyn Fn(NodeId) -> bool,
    ) -> Option<Duration> {
        let links = self.0.get(&leader).filter(|_| is_up(leader))?;
        let others = voters.iter().filter(|node| is_up(**node)).filter_map(|node| links.get(node).copied());
        let mut times: Vec<Duration> = others.chain([Duration::ZERO]).collect();
        times.sort_unstable();
        times.get(voters.len() / 2).copied()
    }

    /// The voters that would commit much faster than `node`.
    fn faster_than(
        &self,
        node: NodeId,
        margin: Duration,
        voters: &[NodeId],
        is_up: &dyn Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        let Some(own) = self.to_majority(node, voters, is_up) else { return Vec::new() };
        let is_faster = |other: &NodeId| {
            self.to_majority(*other, voters, is_up).is_some_and(|time| time * 2 + margin < own)
        };
        voters.iter().copied().filter(is_faster).collect()
    }
}

/// The time added to a timeout that detects silence.
#[inline]
pub fn allowance(round_trip: Duration) -> Duration {
    round_trip.saturating_mul(ALLOWED_ROUND_TRIPS).min(MAX_ALLOWANCE)
}

/// The bytes added to a window: the bandwidth-delay product of a fast link.
pub fn extra_window_bytes(round_trip: Duration) -> usize {
    (round_trip.as_millis() as usize).saturating_mul(WINDOW_BYTES_PER_MS).min(MAX_WINDOW_BYTES)
}

impl Raft {
    pub fn set_distances(&mut self, distances: &Arc<Distances>) {
        if !Arc::ptr_eq(&self.distances, distances) && !planted!(self.options, Bug::DistanceIgnored) {
            self.distances = distances.clone();
        }
    }

    #[inline]
    pub fn round_trip_to(&self, node: NodeId) -> Duration {
        self.distances.farthest(self.id, |other| other == node)
    }

    /// For a follower the round trip to its leader, so that a nearby leader is replaced as fast as ever.
    /// Otherwise that to the farthest member.
    #[inline]
    pub fn round_trip(&self) -> Duration {
        match self.leader.id() {
            Some(leader) if leader != self.id => self.round_trip_to(leader),
            _ => self.farthest_member(),
        }
    }

    #[inline]
    pub(super) fn farthest_member(&self) -> Duration {
        self.distances.farthest(self.id, |node| self.membership().contains(node))
    }

    /// The election timeout, extended for distance.
    pub(super) fn reply_timeout(&self) -> Duration {
        self.options.election_timeout + allowance(self.round_trip())
    }

    /// The maximum unacknowledged payload bytes for a member.
    pub fn window_bytes(&self, node: NodeId) -> usize {
        let extra = extra_window_bytes(self.round_trip_to(node));
        self.options.max_inflight_bytes.saturating_add(extra).min(self.repair.inflight_limit())
    }

    /// Whether this replica is so far from a member that it could be a slow leader.
    pub fn may_be_slow(&self) -> bool {
        !self.is_pinned() && self.farthest_member() > SLOW_MARGIN
    }

    /// Whether the operator has chosen the group's primary.
    fn is_pinned(&self) -> bool {
        self.group().is_some_and(|group| group.configuration.pinned.is_some())
    }

    /// A voter that should lead instead of `node`, because `node` is far from a majority.
    pub fn faster_leader(&self, node: NodeId, alive: &dyn Fn(NodeId) -> bool) -> Option<NodeId> {
        // A leader that fills its links looks distant, and so would the next.
        if self.is_pinned() || (self.fitness.is_congested && node == self.id) {
            return None;
        }
        // Regaining a leadership takes more than keeping it, so that it does not flap.
        let margin = if node == self.id { SLOW_MARGIN } else { SLOW_MARGIN / 2 };
        let is_up = |node| node == self.id || alive(node);
        let faster = self.distances.faster_than(node, margin, &self.membership().voters, &is_up);
        faster.get((self.partition.0 as usize).checked_rem(faster.len())?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The nodes that are faster than node 0, given each node's position on a line in milliseconds.
    fn faster(positions: &[u64], down: Option<u64>) -> Vec<u64> {
        let nodes = || (0..).map(NodeId).zip(positions.iter().copied());
        let row = |(from, here): (NodeId, u64)| {
            let others = nodes().filter(|(to, _)| *to != from);
            (from, others.map(|(to, there)| (to, Duration::from_millis(here.abs_diff(there)))).collect())
        };
        let voters: Vec<NodeId> = nodes().map(|(node, _)| node).collect();
        let distances = Distances(nodes().map(row).collect());
        let found = distances.faster_than(NodeId(0), SLOW_MARGIN, &voters, &|node| Some(node.0) != down);
        found.into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn only_a_leader_far_from_a_majority_is_slow() {
        assert_eq!(faster(&[150, 0, 0], None), [1, 2]);
        assert_eq!(faster(&[80, 80, 0, 0, 0], None), [2, 3, 4]);
        for positions in [[0, 0, 150], [40, 0, 0], [0, 200, 400]] {
            assert!(faster(&positions, None).is_empty(), "{positions:?}");
        }
        assert!(faster(&[150, 0, 0], Some(2)).is_empty(), "every majority includes the slow node");
    }
}
