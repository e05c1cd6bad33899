//! What an empty pipeline knows from its earlier commands.

use super::{Pipeline, ReplySlot, Sink};

#[derive(Debug)]
pub(crate) struct ReplyHistory {
    /// Blocked commands and their wait lists are named after slots, which therefore must not repeat.
    first: ReplySlot,
    recent_max_reply: Option<usize>,
    last_keys: Vec<u64>,
    has_missed_repeat: bool,
    has_failed_last: bool,
}

impl<S: Sink> Pipeline<S> {
    pub(crate) fn take_history(&mut self) -> ReplyHistory {
        let Pipeline { first, recent_max_reply, has_missed_repeat, has_failed_last, .. } = *self;
        let last_keys = std::mem::take(&mut self.last_keys);
        ReplyHistory { first, recent_max_reply, last_keys, has_missed_repeat, has_failed_last }
    }

    pub(crate) fn set_history(&mut self, history: ReplyHistory) {
        (self.first, self.recent_max_reply, self.last_keys) =
            (history.first, history.recent_max_reply, history.last_keys);
        (self.has_missed_repeat, self.has_failed_last) = (history.has_missed_repeat, history.has_failed_last);
    }
}
