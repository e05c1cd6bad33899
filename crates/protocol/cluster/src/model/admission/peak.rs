//! A bound on the bytes in flight of a flooded line: the most that have recently completed within one span.
//!
//! The smallest window can hold seconds of costly requests, and a latency that was first measured during an
//! overload includes its queue. This bound assumes neither. Requests that only wait for other traffic
//! complete together, so it does not shrink their window.

use std::time::Duration;

use consort_types::Time;

#[derive(Debug, Default)]
pub(super) struct Peak {
    /// By span, the latest first. A span begins with a completion.
    bytes: [usize; 4],
    began: Time,
    /// From the start of the previous span to that of the latest.
    period: Duration,
}

impl Peak {
    pub fn add(
        &mut self,
        bytes: usize,
        span: Duration,
        is_disk_saturated: bool,
        is_flooded: bool,
        now: Time,
    ) {
        if now >= self.began + span {
            self.bytes.rotate_right(1);
            (self.bytes[0], self.period, self.began) = (0, now.since(self.began), now);
        }
        let needed = match () {
            // The writes of one sync also complete together, but a saturated disk needed the whole period.
            () if is_disk_saturated => self.period.clamp(span, span * 2),
            // Nodes whose requests are served in alternation would each measure the whole rate.
            () if is_flooded && now >= self.began + span / 4 => self.period.clamp(span, span * 4),
            () => span,
        };
        consort_types::reached!("admission.peak_of_long_sync", is_disk_saturated && needed > span);
        self.bytes[0] += (bytes as u64 * span.as_millis() as u64 / needed.as_millis() as u64) as usize;
    }

    pub fn bytes(&self) -> usize {
        self.bytes.into_iter().max().unwrap_or(0)
    }

    /// The extra quarter lets the window grow.
    pub fn allows(&self, in_flight_bytes: usize) -> bool {
        in_flight_bytes <= self.bytes() + self.bytes() / 4
    }
}
