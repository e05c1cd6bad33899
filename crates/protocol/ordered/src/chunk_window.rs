//! The window of a snapshot transfer. Over a distant link it is twice the measured bandwidth-delay product.

use std::collections::VecDeque;
use std::time::Duration;

use consort_data::Cursor;
use consort_types::Time;

/// Fills a local network.
const MIN_CHUNKS: usize = 4;

#[derive(Debug, Default)]
pub(super) struct ChunkWindow {
    /// The start of each unacknowledged chunk, when it was sent and how many were then in flight.
    in_flight: VecDeque<(Cursor, Time, usize)>,
    chunks: usize,
}

impl ChunkWindow {
    pub fn has_room(&self) -> bool {
        self.in_flight.len() < self.chunks.max(MIN_CHUNKS)
    }

    pub fn first(&self) -> Option<&Cursor> {
        self.in_flight.front().map(|(from, ..)| from)
    }

    pub fn clear(&mut self) {
        *self = ChunkWindow::default();
    }

    pub fn on_send(&mut self, from: Cursor, now: Time) {
        self.in_flight.push_back((from, now, self.in_flight.len() + 1));
    }

    /// Acknowledges the chunks before `next`. `round_trip` is zero for a local link.
    pub fn on_ack(&mut self, next: &Cursor, round_trip: Duration, max_chunks: usize, now: Time) {
        while let Some((_, sent_at, delivered)) = self.in_flight.pop_front_if(|(from, ..)| *from < *next) {
            let twice_the_product =
                2 * delivered as u128 * round_trip.as_nanos() / now.since(sent_at).as_nanos().max(1);
            self.chunks = (twice_the_product as usize).min(max_chunks);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends 1000 chunks over a serial link. Returns the milliseconds taken and the most chunks in flight.
    fn send(transmit_ms: u64, round_trip_ms: u64) -> (u128, usize) {
        let [transmit, round_trip] = [transmit_ms, round_trip_ms].map(Duration::from_millis);
        let cursor = |position| Cursor { position, within: None };
        let (mut window, mut acks) = (ChunkWindow::default(), VecDeque::new());
        let (mut now, mut free_at, mut sent, mut most) = (Time(0), Time(0), 0, 0);
        for next in 1..=1000 {
            while window.has_room() {
                window.on_send(cursor(sent), now);
                (sent, free_at) = (sent + 1, free_at.max(now) + transmit);
                acks.push_back(free_at + round_trip);
            }
            most = most.max(acks.len());
            now = acks.pop_front().unwrap();
            window.on_ack(&cursor(next), round_trip, 112, now);
        }
        (now.since(Time(0)).as_millis(), most)
    }

    #[test]
    fn window_fills_a_distant_link_without_flooding_a_slow_one() {
        assert_eq!(send(1, 0), (1000, MIN_CHUNKS));
        assert!(matches!(send(5, 200), (..6250, _)), "{:?}", send(5, 200));
        assert!(matches!(send(40, 200), (..44_000, ..=20)), "{:?}", send(40, 200));
    }
}
