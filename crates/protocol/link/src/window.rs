//! The bytes that a connection delivers in a given time. With no more than that in flight, a queue stands in
//! this process, where it can be overtaken, and not in a kernel or a proxy.

use std::time::Duration;

use consort_raft::distance::extra_window_bytes;
use consort_types::Time;

const INITIAL_BYTES: usize = 1 << 20;
const MIN_BYTES: usize = 32 << 10;

#[derive(Debug, Default)]
pub(crate) struct Window {
    measured_bytes: Option<usize>,
    shrunk_at: Time,
}

impl Window {
    pub fn bytes(&self, round_trip: Duration) -> usize {
        self.measured_bytes.unwrap_or_else(|| INITIAL_BYTES + extra_window_bytes(round_trip))
    }

    /// A marker with so many `bytes` in flight before it `took` this long, and may take `span`.
    pub fn on_delivered(
        &mut self,
        bytes: usize,
        took: Duration,
        span: Duration,
        round_trip: Duration,
        now: Time,
    ) {
        let in_span = |bytes: usize| (bytes as u128 * span.as_micros() / took.as_micros().max(1)) as usize;
        // A token bucket passes its first bytes at any speed.
        let (before, proven) = (self.bytes(round_trip), in_span(bytes).min(bytes * 2));
        if proven > before {
            self.measured_bytes = Some(proven);
        } else if took > span && bytes > MIN_BYTES && now >= self.shrunk_at + span {
            // One stall makes many markers late, and counts once.
            (self.measured_bytes, self.shrunk_at) = (Some(in_span(before).max(proven).max(MIN_BYTES)), now);
        }
    }
}
