//! Chooses the lane of each message in one worker's batch, without a lock on the [`Sender`](super::Sender).

use consort_cluster::contract::wire::Message;

use super::MIN_PIECE_BYTES;
use crate::stream::{Priority, Stream};

/// Client traffic up to this size does not wait for the window.
pub const SMALL_BYTES: usize = 64 << 10;

/// The state of a link at the start of a batch.
#[derive(Clone, Copy, Debug)]
pub struct Batch {
    /// Whether heartbeats, votes and acknowledgements take the control lane.
    pub separates_control: bool,
    /// A bit for each stream that has a backlog.
    pub(super) backlogs: u128,
    /// By priority.
    pub(super) room_bytes: [usize; 2],
}

impl Batch {
    /// Takes apart the coalesced messages of several groups if they may go different ways.
    #[inline]
    pub fn divide(&self, message: &Message) -> Option<Vec<Message>> {
        let Message::Many(messages) = message else { return None };
        if !(self.separates_control || self.backlogs != 0) || message.is_control() {
            return None;
        }
        let (control, data): (Vec<_>, Vec<_>) = messages.iter().cloned().partition(|(_, it)| it.is_control());
        let data = data.into_iter().map(|(partition, message)| Message::Raft { partition, message });
        Some(data.chain((!control.is_empty()).then_some(Message::Many(control))).collect())
    }

    #[inline]
    pub fn takes_control_lane(&self, message: &Message) -> bool {
        self.separates_control && message.is_control()
    }

    /// Where a message for the data lane must wait; `None` if it is sent at once.
    #[inline]
    pub fn backlog_for(&mut self, message: &Message, bytes: usize) -> Option<(Stream, Priority)> {
        if self.backlogs == 0 && bytes <= MIN_PIECE_BYTES {
            return None;
        }
        let (stream, priority) = Stream::of(message)?;
        let small_bytes = if priority == Priority::Client { SMALL_BYTES } else { MIN_PIECE_BYTES };
        let is_behind = self.backlogs & stream.bit() != 0 && !matches!(message, Message::Forwarded { .. });
        if is_behind || bytes > small_bytes.max(self.room_bytes[priority as usize]) {
            self.backlogs |= stream.bit();
            return Some((stream, priority));
        }
        self.room_bytes = self.room_bytes.map(|room| room.saturating_sub(bytes));
        None
    }
}
