//! After a command is refused for overload, so are those that the connection has sent behind it. They would
//! otherwise take effect before the client can send the refused one again.

use consort_cluster::admission::OVERLOADED;
use consort_resp::Value;

use super::{Pipeline, ReplySlot, Sink, State};

/// The limit on one connection's in-flight commands and their expected replies. The last command accepted may
/// exceed it.
pub(crate) const MAX_IN_FLIGHT_BYTES: usize = 4 << 20;

impl<S: Sink> Pipeline<S> {
    pub fn is_refusing(&self) -> bool {
        self.max_in_flight_bytes == 0
    }

    pub(crate) fn start_refusing(&mut self) {
        (self.max_in_flight_bytes, self.awaits_input) = (0, false);
    }

    /// Call it once the connection has no more input.
    pub fn stop_refusing(&mut self) {
        self.max_in_flight_bytes = MAX_IN_FLIGHT_BYTES;
    }

    #[cold]
    pub(super) fn refuse_behind(&mut self, slot: ReplySlot) {
        self.start_refusing();
        for entry in self.entries.iter_mut().skip(slot.saturating_sub(self.first) as usize) {
            let may_be_publish = entry.parts == 0 && matches!(entry.state, State::Ready(Value::Integer(_)));
            if entry.deferred.take_if(|_| may_be_publish).is_some() {
                entry.state = State::Ready(Value::error(OVERLOADED.to_string()));
            }
        }
        self.wake();
    }
}
