//! A limit on the bytes in flight that follows the rate at which they complete.

use std::collections::VecDeque;
use std::time::Duration;

use consort_types::Time;

const RESOLUTION: Duration = Duration::from_millis(10);

/// Allows as many bytes in flight as have completed in the last `span`. By Little's law they then take that
/// long. While they take less, the window grows exponentially.
#[derive(Debug, Default)]
pub struct Window {
    in_flight_bytes: usize,
    completions: VecDeque<(Time, usize)>,
    completed_bytes: usize,
}

impl Window {
    /// The bytes that may be sent now. The last message may exceed them.
    pub fn room(&mut self, min_bytes: usize, span: Duration, now: Time) -> usize {
        while let Some((_, bytes)) = self.completions.pop_front_if(|(at, _)| *at + span < now) {
            self.completed_bytes -= bytes;
        }
        self.completed_bytes.max(min_bytes).saturating_sub(self.in_flight_bytes)
    }

    pub fn on_send(&mut self, bytes: usize) {
        self.in_flight_bytes += bytes;
    }

    pub fn on_completed(&mut self, bytes: usize, now: Time) {
        self.in_flight_bytes -= bytes;
        self.completed_bytes += bytes;
        match self.completions.back_mut() {
            Some((at, sum)) if now < *at + RESOLUTION => *sum += bytes,
            _ => self.completions.push_back((now, bytes)),
        }
    }

    pub fn on_failed(&mut self, bytes: usize) {
        self.in_flight_bytes -= bytes;
    }

    pub fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes
    }

    pub fn is_idle(&self) -> bool {
        self.in_flight_bytes == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_fills_any_link_without_a_long_queue() {
        for bytes_per_ms in [100, 10_000, 1_000_000] {
            let (mut window, mut queued) = (Window::default(), 0);
            for now in (0..3000).map(|ms| Time(ms * 1_000_000)) {
                let room = window.room(1000, Duration::from_millis(250), now);
                window.on_send(room);
                let carried = bytes_per_ms.min(queued + room);
                window.on_completed(carried, now);
                queued = queued + room - carried;
            }
            assert!((200..=260).contains(&(queued / bytes_per_ms)), "{queued} at {bytes_per_ms}");
        }
    }
}
