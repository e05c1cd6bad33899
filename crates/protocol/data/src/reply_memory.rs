//! Lets the host measure and limit the replies that a thread builds, which are client memory and not data.
//!
//! One step of a replica can answer thousands of reads, so the host could not stop it in time from outside.
//! Without a host, nothing is limited.

use std::cell::Cell;

use consort_resp::Value;

use crate::errors;

/// A reply up to this size is never refused. The limit on requests in flight bounds their total.
const SMALL_BYTES: usize = 4 << 10;

thread_local! {
    static MAX_REPLY_BYTES: Cell<usize> = const { Cell::new(usize::MAX) };
    static ROOM_BYTES: Cell<usize> = const { Cell::new(usize::MAX) };
    static BUILT_BYTES: Cell<usize> = const { Cell::new(0) };
    static HELD_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Sets the size of the largest reply, and the room for further replies to reads. The last may exceed it.
#[inline]
pub fn set_limits(max_reply_bytes: usize, room_bytes: usize) {
    MAX_REPLY_BYTES.set(max_reply_bytes);
    ROOM_BYTES.set(room_bytes);
}

/// The size of the replies that were built or released since the last call, and are not held.
#[inline]
pub fn take_built_bytes() -> usize {
    BUILT_BYTES.take()
}

/// The size of this thread's [`HeldReply`]s.
#[inline]
pub fn held_bytes() -> usize {
    HELD_BYTES.get()
}

#[inline]
pub(crate) fn max_reply_bytes() -> usize {
    MAX_REPLY_BYTES.get()
}

/// Restores the size of the largest reply when it is dropped.
pub(crate) struct LoweredLimit(usize);

pub(crate) fn lower_max_reply_bytes(bytes: usize) -> LoweredLimit {
    LoweredLimit(MAX_REPLY_BYTES.replace(bytes.min(max_reply_bytes())))
}

impl Drop for LoweredLimit {
    fn drop(&mut self) {
        MAX_REPLY_BYTES.set(self.0);
    }
}

/// Counts a reply. If there is no room and its command changes nothing, it becomes an error.
#[inline]
pub fn admit(reply: &mut Value, has_mutation: bool) {
    let (bytes, room) = (memory_of(reply), ROOM_BYTES.get());
    if room == 0 && bytes > SMALL_BYTES && !has_mutation {
        *reply = errors::NO_ROOM_FOR_REPLY;
        return;
    }
    ROOM_BYTES.set(room.saturating_sub(bytes));
    BUILT_BYTES.set(BUILT_BYTES.get().saturating_add(bytes));
}

/// A reply that waits in a replica, as for a commit. It counts on [its thread](held_bytes).
#[derive(Debug)]
pub struct HeldReply {
    value: Value,
    bytes: usize,
}

impl From<Value> for HeldReply {
    #[inline]
    fn from(value: Value) -> HeldReply {
        let bytes = memory_of(&value);
        BUILT_BYTES.set(BUILT_BYTES.get().saturating_sub(bytes));
        HELD_BYTES.set(HELD_BYTES.get() + bytes);
        HeldReply { value, bytes }
    }
}

impl HeldReply {
    pub fn value(&self) -> &Value {
        &self.value
    }

    #[inline]
    pub fn release(mut self) -> Value {
        BUILT_BYTES.set(BUILT_BYTES.get().saturating_add(self.bytes));
        std::mem::replace(&mut self.value, Value::Null)
    }
}

impl Drop for HeldReply {
    #[inline]
    fn drop(&mut self) {
        HELD_BYTES.set(HELD_BYTES.get().saturating_sub(self.bytes));
    }
}

/// Includes per-value overhead.
#[inline]
pub fn memory_of(reply: &Value) -> usize {
    size_of::<Value>()
        + match reply {
            Value::Bulk(bytes) => bytes.len(),
            Value::Integer(_) | Value::Null => 0,
            _ => memory_within(reply),
        }
}

/// Apart from [`memory_of`], so that most elements of an array need no call.
#[inline(never)]
fn memory_within(reply: &Value) -> usize {
    match reply {
        Value::Verbatim(_, bytes) => bytes.len(),
        Value::Simple(text) | Value::Error(text) => text.len(),
        Value::Array(values) | Value::Set(values) | Value::Push(values) => values.iter().map(memory_of).sum(),
        Value::Map(pairs) | Value::Pairs(pairs) | Value::Keyed(pairs) => {
            pairs.iter().map(|(one, other)| memory_of(one) + memory_of(other)).sum()
        }
        _ => 0,
    }
}
