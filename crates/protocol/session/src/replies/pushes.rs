//! Places pub/sub messages and cache invalidations among a connection's replies.
//!
//! An invalidation follows the pending replies, which may carry the old value. It also precedes them, because
//! a client that gets a job or the reply to its write goes on to use its cache.

use bytes::Bytes;
use consort_data::database::name_of;
use consort_resp::{Protocol, Value};
use consort_types::planted;
use xxhash_rust::xxh3::xxh3_64;

use super::{Pipeline, ReplyStyle, Sink};
use crate::bug::Bug;

/// The invalidation of a further key is merely sent twice.
const MAX_KEYS: usize = 256;

impl<S: Sink> Pipeline<S> {
    /// Queues a pub/sub message, or a cache invalidation if `is_invalidation` is set. Returns whether the
    /// worker must now send to this connection at the end of its batch.
    pub fn push_message(
        &mut self,
        protocol: Protocol,
        message: Value,
        is_invalidation: bool,
        has_room: bool,
    ) -> bool {
        // A blocking command may wait forever, and RESP3 clients can tell pushes from replies, so a push may
        // overtake. Nothing that such a command returns stays cached.
        let is_push = protocol == Protocol::Resp3 && matches!(message, Value::Push(_));
        let overtakes = !is_invalidation
            || planted!(self, Bug::InvalidationOvertakesReply)
            || self.entries.front().is_none_or(|entry| entry.is_waiting)
            || (self.blocking_slot == Some(self.first) && !self.may_be_own(&message));
        if is_push && overtakes && self.in_flight == self.entries.len() {
            self.output.encode(message, protocol);
        } else {
            if is_push
                && is_invalidation
                && self.in_flight > 0
                && !self.may_be_own(&message)
                && !planted!(self, Bug::InvalidationAwaitsPipeline)
            {
                self.output.encode(message.clone(), protocol);
            }
            self.ready(ReplyStyle { protocol, silent: false }, message);
        }
        if self.worker_sends {
            return false;
        }
        self.worker_sends = self.awaits_input && has_room;
        if !self.worker_sends {
            self.wake();
        }
        self.worker_sends
    }

    /// Whether the only command in flight may have caused the invalidation. As in Redis, its reply comes
    /// first then.
    fn may_be_own(&self, invalidation: &Value) -> bool {
        let Value::Push(words) = invalidation else { return false };
        let is_named =
            |key: &Value| matches!(key, Value::Bulk(key) if self.last_keys.contains(&xxh3_64(key)));
        self.in_flight == 1
            && match words.last() {
                Some(Value::Array(keys)) => keys.iter().all(is_named),
                _ => self.last_keys.is_empty(),
            }
    }

    /// Records the stored keys that a tracking connection's latest command names.
    pub(crate) fn set_last_keys<'k>(&mut self, keys: impl Iterator<Item = &'k Bytes>) {
        self.last_keys.clear();
        self.last_keys.extend(keys.take(MAX_KEYS).map(|key| xxh3_64(name_of(key))));
    }
}
