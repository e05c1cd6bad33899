//! Flow control for repairs: limits the number of pieces in flight to a peer.
//!
//! All other messages to that peer queue behind them, and link speeds differ by a factor of a thousand. The
//! window therefore admits only as much as will arrive soon. A piece is resent only once it can no longer be
//! in flight, because a duplicate takes as long as the original and would itself be requested again.

use std::collections::VecDeque;
use std::time::Duration;

use consort_types::Time;

/// Queueing delay on top of the fastest round trip, because a high-latency link need not be slow.
const TARGET_DELAY: Duration = Duration::from_millis(250);
/// The loss timeout for an unmeasured link, followed by its lower and upper bounds.
const INITIAL_TIMEOUT: Duration = Duration::from_secs(1);
const MIN_TIMEOUT: Duration = Duration::from_millis(150);
const MAX_TIMEOUT: Duration = Duration::from_secs(10);
const INITIAL_WINDOW: usize = 2;
/// Fills a fast network. More would only allocate memory, which is slow on first touch.
pub(super) const MAX_WINDOW: usize = 32;
/// A link of 200 Mbit/s needs three times as long for a slice of the usual size.
const ROUND_TRIP_PER_SLICE: Duration = Duration::from_millis(14);

#[derive(Debug)]
pub(super) struct FlowControl {
    /// How long data now waits on the link. It rises sharply when clients take their share.
    pub queue_delay: Duration,
    window: usize,
    in_flight: VecDeque<SentPiece>,
    /// The end of the last piece presumed lost.
    lost_up_to: u64,
    timeout: Duration,
    min_round_trip: Duration,
}

#[derive(Debug)]
struct SentPiece {
    end: u64,
    sent_at: Time,
    /// Gives no round-trip sample, because its acknowledgement is ambiguous (Karn and Partridge 1987).
    is_retransmission: bool,
    /// If so, its round trip shows whether the window can grow.
    filled_window: bool,
}

impl Default for FlowControl {
    fn default() -> FlowControl {
        let (timeout, min_round_trip) = (INITIAL_TIMEOUT, Duration::MAX);
        FlowControl {
            queue_delay: Duration::ZERO,
            window: INITIAL_WINDOW,
            in_flight: VecDeque::new(),
            lost_up_to: 0,
            timeout,
            min_round_trip,
        }
    }
}

impl FlowControl {
    /// Starts a new sequence of positions, after all pieces of the previous one have arrived.
    pub fn begin(&mut self, now: Time) {
        self.on_ack(u64::MAX, now);
        self.lost_up_to = 0;
    }

    pub fn has_room(&self) -> bool {
        self.in_flight.len() < self.window
    }

    /// How many times the usual size a slice should have. The link idles for a round trip after each, which
    /// matters if it is both distant and fast. `farthest` is zero if all members are local.
    pub fn slice_factor(&self, farthest: Duration) -> usize {
        let by_distance = self.min_round_trip.min(farthest).as_millis() / ROUND_TRIP_PER_SLICE.as_millis();
        (by_distance as usize).min(self.window / 4).max(1)
    }

    pub fn on_send(&mut self, end: u64, now: Time) {
        let filled_window = self.in_flight.len() + 1 >= self.window;
        self.in_flight.push_back(SentPiece {
            end,
            sent_at: now,
            is_retransmission: end <= self.lost_up_to,
            filled_window,
        });
    }

    /// Returns true if no piece remains in flight.
    pub fn on_ack(&mut self, up_to: u64, now: Time) -> bool {
        let mut last = None;
        while let Some(piece) = self.in_flight.pop_front_if(|piece| piece.end <= up_to) {
            last = Some(piece);
        }
        if let Some(piece) = last.filter(|piece| !piece.is_retransmission) {
            let round_trip = now.since(piece.sent_at);
            self.min_round_trip = self.min_round_trip.min(round_trip);
            match round_trip <= self.min_round_trip + TARGET_DELAY {
                true if piece.filled_window => self.window = (self.window * 2).min(MAX_WINDOW),
                true => {}
                false => self.window = (self.window / 2).max(1),
            }
            self.timeout = (round_trip * 3).clamp(MIN_TIMEOUT, MAX_TIMEOUT);
        }
        if self
            .in_flight
            .front()
            .is_some_and(|piece| piece.sent_at + self.timeout + self.queue_delay * 2 <= now)
        {
            let last = self.in_flight.drain(..).next_back().map_or(0, |piece| piece.end);
            self.lost_up_to = self.lost_up_to.max(last);
            self.timeout = (self.timeout * 2).min(MAX_TIMEOUT);
            self.window = (self.window / 2).max(1);
        }
        self.in_flight.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND: u64 = 1_000_000;

    /// Sends 100 pieces over a serial link whose receiver acknowledges every 300 ms and on each arrival.
    /// Returns the number of pieces sent, the most in flight, and the total time.
    fn send(transmit_time: Duration, latency: Duration) -> (usize, usize, Duration) {
        let (mut flow, mut now) = (FlowControl::default(), Time(0));
        let (mut sent, mut received, mut transmissions, mut max_in_flight) = (0, 0, 0, 0);
        let mut link: VecDeque<(Time, u64)> = VecDeque::new();
        let (mut free_at, mut ack_at) = (now, now);
        while received < 100 {
            while let Some((_, piece)) = link.pop_front_if(|(at, _)| *at <= now) {
                received += u64::from(piece == received + 1);
                ack_at = now;
            }
            if ack_at <= now {
                ack_at = now + Duration::from_millis(300);
                if flow.on_ack(received, now) {
                    sent = received;
                }
                while sent < 100 && flow.has_room() {
                    sent += 1;
                    transmissions += 1;
                    flow.on_send(sent, now);
                    free_at = free_at.max(now) + transmit_time;
                    link.push_back((free_at + latency, sent));
                }
            }
            max_in_flight = max_in_flight.max(link.len());
            now = Time(now.0 + MILLISECOND);
        }
        (transmissions, max_in_flight, now.since(Time(0)))
    }

    #[test]
    fn few_pieces_are_resent_on_slow_links() {
        let transmit_time = [1, 5, 40, 200, 400, 1000, 3000];
        let sent = transmit_time.map(|ms| send(Duration::from_millis(ms), Duration::ZERO));
        assert!(sent.iter().all(|(transmissions, ..)| *transmissions <= 130), "{sent:?}");
        assert!(
            sent[0].1 > 20 && sent[4].1 <= 20,
            "a large window on a fast link and a small one on a slow link: {sent:?}"
        );
    }

    #[test]
    fn slices_grow_only_on_a_distant_and_fast_link() {
        let factor = |window, round_trip_ms, farthest_ms| {
            let min_round_trip = Duration::from_millis(round_trip_ms);
            let flow = FlowControl { window, min_round_trip, ..FlowControl::default() };
            flow.slice_factor(Duration::from_millis(farthest_ms))
        };
        assert_eq!([factor(MAX_WINDOW, 60, 60), factor(MAX_WINDOW, 120, 120)], [4, 8]);
        assert_eq!(factor(MAX_WINDOW, 600, 600), 8);
        assert_eq!([factor(2, 600, 600), factor(MAX_WINDOW, 1, 120), factor(MAX_WINDOW, 120, 0)], [1; 3]);
    }

    #[test]
    fn high_latency_link_is_fully_used() {
        for latency_ms in [0, 100, 300, 600] {
            let (transmissions, _, took) = send(Duration::from_millis(1), Duration::from_millis(latency_ms));
            let limit = Duration::from_millis(500 + 10 * latency_ms);
            assert!(
                transmissions <= 130 && took <= limit,
                "{latency_ms} ms latency: {transmissions} pieces, {took:?}"
            );
        }
    }
}
