//! The control lane: the reverse direction of the connection that a peer dialed.
//!
//! It carries pings and, on a distant or congested link, heartbeats, votes and acknowledgements. Being
//! another TCP stream than the data, it waits neither for bulk data nor for its retransmissions.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use consort_process::sync::Mutex;
use consort_state::cluster_view::link_faults::LinkFault;
use consort_tls::WriteHalf;

const QUEUE_BYTES: usize = 1 << 20;
/// On a narrowed link this lane borrows from the data lane, because it has no timer to wait with.
const AHEAD_OF_DATA: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub struct ControlLane {
    writer: WriteHalf,
    fault: Arc<LinkFault>,
    /// The bytes that the socket did not take. They go with the next frames, which are never far off.
    unsent: Mutex<BytesMut>,
}

impl ControlLane {
    pub fn new(writer: WriteHalf, fault: Arc<LinkFault>) -> ControlLane {
        ControlLane { writer, fault, unsent: Mutex::default() }
    }

    /// Returns false if the queue was full. The connection's reader sees any error.
    pub fn push(&self, frames: &[u8]) -> bool {
        let mut unsent = self.unsent.lock();
        let has_room = unsent.len() <= QUEUE_BYTES && !self.fault.drops_outgoing();
        if has_room {
            unsent.extend_from_slice(frames);
        }
        while !unsent.is_empty()
            && let room @ 1.. = self.fault.room(AHEAD_OF_DATA)
            && let Ok(sent @ 1..) = self.writer.write_now(&unsent[..room.min(unsent.len())])
        {
            self.fault.spend(sent);
            unsent.advance(sent);
        }
        has_room
    }
}
