//! Notices a client that holds memory while it neither sends nor reads.
//!
//! The connection judges this itself, after it has tried its socket, so that a busy worker is not mistaken
//! for a stalled client.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Sleep, sleep};

/// A client that transfers less than this within the period is stalled.
const MIN_BYTES: u64 = 64 << 10;
const PERIOD: Duration = Duration::from_secs(2);

/// The bytes transferred when the period began, and its end.
#[derive(Debug, Default)]
pub struct StallTimer(Option<(u64, Pin<Box<Sleep>>)>);

impl StallTimer {
    /// `is_awaited` is whether memory waits for the client. Wakes the task when the answer may change.
    #[inline]
    pub fn is_stalled(&mut self, cx: &mut Context<'_>, is_awaited: bool, transferred_bytes: u64) -> bool {
        self.0.take_if(|(before, _)| !is_awaited || transferred_bytes >= *before + MIN_BYTES);
        let start = || (transferred_bytes, Box::pin(sleep(PERIOD)));
        is_awaited && self.0.get_or_insert_with(start).1.as_mut().poll(cx).is_ready()
    }
}
