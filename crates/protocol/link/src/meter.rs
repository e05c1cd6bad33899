//! Measures the [congestion](consort_cluster::model::congestion) of one connection with markers.

use std::collections::VecDeque;
use std::time::Duration;

use consort_cluster::model::congestion::{Queue, REPORT_TTL, TARGET_DELAY};
use consort_types::Time;

/// Well below the target, so that a link that windows keep full stays congested.
const CONGESTED_FROM: Duration = Duration::from_millis(80);
/// Below the heartbeat interval, so that at most one heartbeat waits behind a large message.
const BYPASSED_FROM: Duration = Duration::from_millis(25);
/// A window that is acknowledged as a whole lets the queue run empty, briefly compared with its delay.
const MAX_GAP: Duration = Duration::from_millis(50);
const DELIVERS_FOR: Duration = Duration::from_millis(500);
/// A marker follows this many bytes, but within the interval only eight times as many.
const MARKER_BYTES: usize = 8 << 10;
const MARKER_INTERVAL: Duration = Duration::from_millis(10);
const MAX_MARKERS: usize = 1024;

/// A marker is named by the time at which it was sent.
#[derive(Debug)]
struct Marker {
    sent_at: Time,
    /// The bytes since the previous marker.
    bytes: usize,
    /// All bytes that were in flight before it.
    ahead_bytes: usize,
}

#[derive(Debug, Default)]
pub(crate) struct QueueMeter {
    /// The part of a marker's time that is distance.
    pub round_trip: Duration,
    markers: VecDeque<Marker>,
    in_flight_bytes: usize,
    returned_at: Time,
    /// When the last late marker returned.
    late_at: Time,
    /// The late bytes since the rate was last measured, and the time that the link spent on them.
    drained: (usize, Duration),
    /// The last two measurements, if the queue has stood since.
    rates: [Option<u64>; 2],
    marked_at: Time,
    unmarked_bytes: usize,
    delivers_until: Time,
    /// The longest recent delay, and when it was seen.
    peak: (Duration, Time),
}

impl QueueMeter {
    /// Returns the marker that must follow these bytes, if one is due.
    pub fn on_send(&mut self, bytes: usize, max_unmarked_bytes: usize, now: Time) -> Option<Time> {
        self.unmarked_bytes += bytes;
        let due_bytes = match now.since(self.marked_at) {
            elapsed if elapsed < MARKER_INTERVAL => 8 * MARKER_BYTES,
            // The last marker may have been dropped from a full queue.
            elapsed if elapsed >= TARGET_DELAY && !self.markers.is_empty() => 0,
            _ => MARKER_BYTES,
        };
        (self.unmarked_bytes >= due_bytes.min(max_unmarked_bytes)).then(|| {
            self.marked_at = now.max(Time(self.marked_at.0 + 1));
            let mut bytes = std::mem::take(&mut self.unmarked_bytes);
            self.in_flight_bytes += bytes;
            if self.markers.len() > MAX_MARKERS {
                bytes += self.markers.pop_back().map_or(0, |last| last.bytes);
            }
            self.markers.push_back(Marker {
                sent_at: self.marked_at,
                bytes,
                ahead_bytes: self.in_flight_bytes,
            });
            self.marked_at
        })
    }

    /// The bytes before the markers that are under way.
    pub fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes
    }

    /// The peer has just received some bytes.
    pub fn on_delivery(&mut self, now: Time) {
        self.delivers_until = now + DELIVERS_FOR + self.round_trip * 2;
    }

    /// Returns the bytes that were in flight before the marker.
    pub fn on_returned(&mut self, marker: Time, now: Time) -> usize {
        let mut delivered_bytes = 0;
        while let Some(Marker { sent_at, bytes, ahead_bytes }) =
            self.markers.pop_front_if(|it| it.sent_at <= marker)
        {
            (self.in_flight_bytes, delivered_bytes) = (self.in_flight_bytes - bytes, ahead_bytes);
            let began = std::mem::replace(&mut self.returned_at, now).max(sent_at);
            if now.since(sent_at) >= BYPASSED_FROM + self.round_trip {
                self.drained = (self.drained.0 + bytes, self.drained.1 + now.since(began));
                self.late_at = now;
            } else if now.since(self.late_at) >= MAX_GAP.min(self.peak.0 / 4) {
                (self.drained, self.rates) = Default::default();
            }
        }
        if self.drained.1 >= TARGET_DELAY * 2 {
            let (bytes, took) = std::mem::take(&mut self.drained);
            self.rates = [Some(bytes as u64 * 1000 / took.as_millis() as u64), self.rates[0]];
        }
        self.on_delivery(now);
        delivered_bytes
    }

    fn delay(&self, backlog_since: Option<Time>, now: Time) -> Duration {
        let oldest = self.markers.front().map(|it| it.sent_at.min(backlog_since.unwrap_or(Time::NEVER)));
        let oldest = oldest.filter(|_| now < self.delivers_until);
        oldest.map_or(Duration::ZERO, |since| now.since(since).saturating_sub(self.round_trip))
    }

    /// Whether heartbeats, votes and acknowledgements should take the control lane.
    pub fn is_bypassed(&self, now: Time) -> bool {
        self.delay(None, now) >= BYPASSED_FROM
    }

    pub fn is_measuring(&self) -> bool {
        !self.markers.is_empty()
    }

    /// `None` unless the link is congested.
    pub fn report(&mut self, backlog_since: Option<Time>, now: Time) -> Option<Queue> {
        let delay = self.delay(backlog_since, now);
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
        Time(1) + Duration::from_millis(ms)
    }

    #[test]
    fn only_a_link_that_delivers_late_is_congested() {
        for (round_trip_ms, heard_ms, expected) in [(0, 900, Some(1000)), (0, 0, None), (990, 900, None)] {
            let round_trip = Duration::from_millis(round_trip_ms);
            let mut meter = QueueMeter { round_trip, ..QueueMeter::default() };
            let marker = meter.on_send(1 << 20, usize::MAX, at(0)).unwrap();
            meter.on_delivery(at(heard_ms));
            assert_eq!(
                meter.report(None, at(1000)).map(|queue| queue.delay),
                expected.map(Duration::from_millis)
            );
            assert_eq!(meter.is_bypassed(at(1000)), expected.is_some());
            meter.on_returned(marker, at(1000));
            assert!(!meter.is_bypassed(at(1000)));
            assert_eq!(meter.report(None, at(1000) + REPORT_TTL), None);
        }
    }

    #[test]
    fn only_a_standing_queue_has_a_rate() {
        let (narrow, paused): (fn(u64) -> u64, _) = (|sent| 200 + sent * 2, |sent: u64| sent.max(1900));
        for (returned_at, expected) in [(narrow, Some(500_000)), (paused, None)] {
            let mut meter = QueueMeter::default();
            let sent = (0..1000).step_by(100);
            sent.clone().for_each(|ms| assert!(meter.on_send(100_000, usize::MAX, at(ms)).is_some()));
            sent.take(9).for_each(|ms| _ = meter.on_returned(at(ms), at(returned_at(ms))));
            assert_eq!(meter.report(None, at(1900)).unwrap().bytes_per_second, expected);
        }
    }

    #[test]
    fn bursts_have_a_rate_only_if_they_keep_the_link_busy() {
        for (period, expected) in [(210, Some(1_000_000)), (300, None)] {
            let mut meter = QueueMeter::default();
            for start in (0..8).map(|burst| burst * period) {
                let markers = Vec::from_iter((0..10).map(|_| meter.on_send(20_000, 0, at(start)).unwrap()));
                for (turn, marker) in (1..).zip(markers) {
                    meter.report(None, at(start + turn * 20));
                    meter.on_returned(marker, at(start + turn * 20));
                }
            }
            assert_eq!(meter.report(None, at(8 * period)).unwrap().bytes_per_second, expected);
        }
    }

    #[test]
    fn lost_marker_is_made_up_for() {
        let mut meter = QueueMeter::default();
        meter.on_send(1 << 20, usize::MAX, at(0)).unwrap();
        let next = meter.on_send(1, usize::MAX, at(300)).unwrap();
        meter.on_returned(next, at(301));
        assert!(!meter.is_measuring() && meter.on_send(1, usize::MAX, at(900)).is_none());
    }
}
