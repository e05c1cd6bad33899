//! Congestion: how long data waits on a link.
//!
//! A sender puts markers between its data, which the receiver returns on the control lane. That measures all
//! queues on the way, also those of kernels and proxies. A link is congested while markers are late although
//! bytes keep arriving, so a cut or a dead peer is not congestion. No guarantee rests on any of this.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use consort_types::NodeId;
use serde::{Deserialize, Serialize};

/// How often the [`Congestion`] is brought up to date while markers are under way.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(50);
/// A delay is reported for this long, so that senders do not speed up whenever a queue runs empty.
pub const REPORT_TTL: Duration = Duration::from_secs(1);
/// The queueing delay at which a [`Window`](consort_raft::window::Window) settles.
pub const TARGET_DELAY: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    pub delay: Duration,
    /// The rate at which it drains, once it has stood for a second. A pause of either node is no such queue.
    pub bytes_per_second: Option<u64>,
}

/// The messages that compare the rate of a node's link with that of a peer's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkTest {
    /// Time a transfer to a third node, and reply if it is fast.
    Request {
        to: NodeId,
        bytes: u64,
    },
    Transfer {
        id: u64,
        padding: Bytes,
    },
    Received {
        id: u64,
    },
    Passed {
        bytes: u64,
    },
}

/// The queue of each congested link, by sender and receiver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Congestion(pub BTreeMap<(NodeId, NodeId), Queue>);

impl Congestion {
    /// The size of the shortest standing queue. Most of a long one is a backlog that writes overtake.
    pub fn standing_bytes(&self) -> usize {
        let bytes = |queue: &Queue| {
            Some(u128::from(queue.bytes_per_second?) * queue.delay.min(TARGET_DELAY * 2).as_millis() / 1000)
        };
        self.0.values().filter_map(bytes).min().unwrap_or(0) as usize
    }

    /// The longest delay from or to either node.
    pub fn at(&self, nodes: [NodeId; 2]) -> Duration {
        let links = self.0.iter().filter(|((from, to), _)| nodes.contains(from) || nodes.contains(to));
        links.map(|(_, queue)| queue.delay).max().unwrap_or_default()
    }

    /// The longest delay between the selected nodes.
    pub fn among(&self, is_selected: impl Fn(NodeId) -> bool) -> Duration {
        let links = self.0.iter().filter(|((from, to), _)| is_selected(*from) && is_selected(*to));
        links.map(|(_, queue)| queue.delay).max().unwrap_or_default()
    }
}
