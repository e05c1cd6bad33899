//! The measurements of the links between nodes: round trips, and the traffic of this node's own links.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consort_types::NodeId;

/// The period over which traffic is averaged.
const RATE_WINDOW: Duration = Duration::from_secs(2);

/// A node's round trips to its peers.
pub type RoundTrips = BTreeMap<NodeId, Duration>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkBytes {
    pub sent: u64,
    pub received: u64,
}

#[derive(Debug, Default)]
pub struct Links {
    /// By the node that measured them. Peers report theirs only in a cluster with regions.
    round_trips: BTreeMap<NodeId, RoundTrips>,
    /// The recent totals of this node's links, oldest first.
    totals: VecDeque<(Duration, BTreeMap<NodeId, LinkBytes>)>,
}

impl Links {
    pub fn set_round_trips(&mut self, from: NodeId, round_trips: RoundTrips) {
        self.round_trips.insert(from, round_trips);
    }

    /// Records the totals of all current links, and forgets the reports of nodes that have none.
    pub fn sample(&mut self, now: Duration, totals: BTreeMap<NodeId, LinkBytes>) {
        self.round_trips.retain(|node, _| totals.contains_key(node));
        while self.totals.len() > 1 && self.totals[0].0 + RATE_WINDOW < now {
            self.totals.pop_front();
        }
        self.totals.push_back((now, totals));
    }

    /// The last value that `from` measured, even if the link is down now.
    pub fn round_trip(&self, from: NodeId, to: NodeId) -> Option<Duration> {
        self.round_trips.get(&from)?.get(&to).copied()
    }

    pub fn bytes_per_second(&self, peer: NodeId) -> Option<LinkBytes> {
        let mut known = self.totals.iter().filter_map(|(at, totals)| Some((*at, totals.get(&peer)?)));
        let ((from, old), (to, new)) = (known.next()?, known.next_back()?);
        let ms = (to - from).as_millis() as u64;
        let rate = |old: u64, new: u64| (new.saturating_sub(old) * 1000).checked_div(ms);
        Some(LinkBytes { sent: rate(old.sent, new.sent)?, received: rate(old.received, new.received)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_only_recent_traffic() {
        let (mut links, peer) = (Links::default(), NodeId(2));
        let mut rate_after = |second: u64, sent: u64| {
            links.sample(Duration::from_secs(second), [(peer, LinkBytes { sent, received: 0 })].into());
            links.bytes_per_second(peer).map(|rate| rate.sent)
        };
        let rates = [(0, 0), (1, 600), (2, 600), (3, 600)].map(|(second, sent)| rate_after(second, sent));
        assert_eq!(rates, [None, Some(600), Some(300), Some(0)]);
    }
}
