//! Congestion: how long data waits on a link.
//!
//! A sender puts markers between its data, which the receiver returns on the control lane. That measures all
//! queues on the way, also those of kernels and proxies. A link is congested while markers are late although
//! bytes keep arriving, so a cut or a dead peer is not congestion. No guarantee rests on any of this.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use consort_core::{NodeId, Time};
use serde::{Deserialize, Serialize};

/// How often the [`Congestion`] is brought up to date while markers are under way.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(50);
/// A delay is reported for this long, so that senders do not speed up whenever a queue runs empty.
pub const REPORT_TTL: Duration = Duration::from_secs(1);
/// The queueing delay at which a [`Window`](consort_raft::window::Window) settles.
pub const TARGET_DELAY: Duration = Duration::from_millis(250);
/// Well below the target, so that a link that windows keep full stays congested.
const CONGESTED_FROM: Duration = Duration::from_millis(80);
/// Below the heartbeat interval, so that at most one heartbeat waits behind a large message.
const BYPASSED_FROM: Duration = Duration::from_millis(25);
const DELIVERS_FOR: Duration = Duration::from_millis(500);
/// A marker follows this many bytes, but within the interval only eight times as many.
const MARKER_BYTES: usize = 8 << 10;
const MARKER_INTERVAL: Duration = Duration::from_millis(10);
const MAX_MARKERS: usize = 1024;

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
    /// The size of the shortest standing queue.
    pub fn standing_bytes(&self) -> usize {
        let bytes =
            |queue: &Queue| Some(u128::from(queue.bytes_per_second?) * queue.delay.as_millis() / 1000);
        self.0.values().filter_map(bytes).min().unwrap_or(0) as usize
    }

    /// The longest delay between the selected nodes.
    pub fn among(&self, is_selected: impl Fn(NodeId) -> bool) -> Duration {
        let links = self.0.iter().filter(|((from, to), _)| is_selected(*from) && is_selected(*to));
        links.map(|(_, queue)| queue.delay).max().unwrap_or_default()
    }
}

/// Measures the data lane of one connection. A marker is the time at which it was sent.
#[derive(Debug, Default)]
pub struct QueueMeter {
    /// The part of a marker's time that is distance.
    pub round_trip: Duration,
    /// With the bytes before each.
    markers: VecDeque<(Time, usize)>,
    returned_at: Time,
    /// The late bytes since the rate was last measured, and the time that the link spent on them.
    drained: (usize, Duration),
    /// The last two measurements, if no marker has been on time since.
    rates: [Option<u64>; 2],
    marked_at: Time,
    unmarked_bytes: usize,
    delivers_until: Time,
    /// The longest recent delay, and when it was seen.
    peak: (Duration, Time),
}

impl QueueMeter {
    /// Returns the marker that must follow these bytes, if one is due.
    pub fn on_send(&mut self, bytes: usize, now: Time) -> Option<Time> {
        self.unmarked_bytes += bytes;
        let due_bytes = match now.since(self.marked_at) {
            elapsed if elapsed < MARKER_INTERVAL => 8 * MARKER_BYTES,
            // The last marker may have been dropped from a full queue.
            elapsed if elapsed >= TARGET_DELAY && !self.markers.is_empty() => 0,
            _ => MARKER_BYTES,
        };
        (self.unmarked_bytes >= due_bytes).then(|| {
            self.marked_at = now;
            self.markers.truncate(MAX_MARKERS);
            self.markers.push_back((now, std::mem::take(&mut self.unmarked_bytes)));
            now
        })
    }

    /// The peer has just received some bytes.
    pub fn on_delivery(&mut self, now: Time) {
        self.delivers_until = now + DELIVERS_FOR + self.round_trip * 2;
    }

    pub fn on_returned(&mut self, marker: Time, now: Time) {
        while let Some((sent_at, bytes)) = self.markers.pop_front_if(|(sent_at, _)| *sent_at <= marker) {
            let began = std::mem::replace(&mut self.returned_at, now).max(sent_at);
            match now.since(sent_at) >= BYPASSED_FROM + self.round_trip {
                true => self.drained = (self.drained.0 + bytes, self.drained.1 + now.since(began)),
                false => (self.drained, self.rates) = Default::default(),
            }
        }
        if self.drained.1 >= TARGET_DELAY * 2 {
            let (bytes, took) = std::mem::take(&mut self.drained);
            self.rates = [Some(bytes as u64 * 1000 / took.as_millis() as u64), self.rates[0]];
        }
        self.on_delivery(now);
    }

    fn delay(&self, now: Time) -> Duration {
        let oldest = self.markers.front().filter(|_| now < self.delivers_until);
        oldest.map_or(Duration::ZERO, |(sent_at, _)| now.since(*sent_at).saturating_sub(self.round_trip))
    }

    /// Whether heartbeats, votes and acknowledgements should take the control lane.
    pub fn is_bypassed(&self, now: Time) -> bool {
        self.delay(now) >= BYPASSED_FROM
    }

    pub fn is_measuring(&self) -> bool {
        !self.markers.is_empty()
    }

    /// `None` unless the link is congested.
    pub fn report(&mut self, now: Time) -> Option<Queue> {
        let delay = self.delay(now);
        if delay >= CONGESTED_FROM {
            self.peak = (delay.max(self.peak.0.saturating_sub(now.since(self.peak.1))), now);
        }
        let is_congested = !self.peak.0.is_zero() && now < self.peak.1 + REPORT_TTL;
        if !is_congested {
            self.rates = [None; 2];
        }
        is_congested.then_some(Queue {
            delay: self.peak.0,
            bytes_per_second: self.rates[1].and(self.rates[0].max(self.rates[1])),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time(0) + Duration::from_millis(ms)
    }

    #[test]
    fn only_a_link_that_delivers_late_is_congested() {
        for (round_trip_ms, heard_ms, expected) in [(0, 900, Some(1000)), (0, 0, None), (990, 900, None)] {
            let round_trip = Duration::from_millis(round_trip_ms);
            let mut meter = QueueMeter { round_trip, ..QueueMeter::default() };
            let marker = meter.on_send(1 << 20, at(0)).unwrap();
            meter.on_delivery(at(heard_ms));
            assert_eq!(meter.report(at(1000)).map(|queue| queue.delay), expected.map(Duration::from_millis));
            assert_eq!(meter.is_bypassed(at(1000)), expected.is_some());
            meter.on_returned(marker, at(1000));
            assert!(!meter.is_bypassed(at(1000)));
            assert_eq!(meter.report(at(1000) + REPORT_TTL), None);
        }
    }

    #[test]
    fn only_a_standing_queue_has_a_rate() {
        let (narrow, paused): (fn(u64) -> u64, _) = (|sent| 200 + sent * 2, |sent: u64| sent.max(1900));
        for (returned_at, expected) in [(narrow, Some(500_000)), (paused, None)] {
            let mut meter = QueueMeter::default();
            let sent = (0..1000).step_by(100);
            sent.clone().for_each(|ms| assert!(meter.on_send(100_000, at(ms)).is_some()));
            sent.take(9).for_each(|ms| meter.on_returned(at(ms), at(returned_at(ms))));
            assert_eq!(meter.report(at(1900)).unwrap().bytes_per_second, expected);
        }
    }

    #[test]
    fn lost_marker_is_made_up_for() {
        let mut meter = QueueMeter::default();
        meter.on_send(1 << 20, at(0)).unwrap();
        let next = meter.on_send(1, at(300)).unwrap();
        meter.on_returned(next, at(301));
        assert!(!meter.is_measuring() && meter.on_send(1, at(900)).is_none());
    }
}
