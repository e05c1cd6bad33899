//! A *run*: consecutive commands of a connection that travel as one request and share a log entry.
//!
//! It is a transaction with the option `is_coalesced`, for a `raft` group at cluster version 5. It promises
//! order but not atomicity: its reply is an array, in which any command may have its own refusal.
//!
//! The reply to a forwarded write is logged, but values that were only read must not fill the log. The leader
//! sends them [ahead](crate::contract::wire::READ_VALUES), and logs a placeholder for each.

use std::borrow::Cow;

use bytes::Bytes;
use consort_data::registry::Spread;
use consort_data::route::longest_prefix;
use consort_data::{Command, Table};
use consort_resp::{ErrorCode, Value};

use super::placement::Placement;
use super::refusal::Refusal;
use super::request::{Call, Reply};

pub const MAX_COMMANDS: usize = Table::PREFETCH_BATCH;
/// The commands meet a memory or lag limit together, so they must be small beside it.
pub const MAX_BYTES: usize = 16 << 10;
const MIN_LIMIT_BYTES: u64 = 256 * MAX_BYTES as u64;

pub const READ_UNANSWERED: Refusal =
    Refusal::constant(ErrorCode::TryAgain, "the leader did not answer this read, nothing was done");
const PLACEHOLDER: Value = Value::Error(Cow::Borrowed(""));

/// Whether the command has one key, and a cost that its arguments bound. A run cannot be interrupted.
#[inline]
pub fn may_join(command: &Command, arguments: &[Bytes]) -> bool {
    let is_short = match command.name {
        "set" | "setex" | "psetex" | "del" => true,
        "lpop" | "rpop" | "spop" | "zpopmin" | "zpopmax" => arguments.len() == 2,
        "move" | "xautoclaim" => false,
        _ => command.is_fast,
    };
    is_short
        && (command.has_one_key() || (arguments.len() == 2 && matches!(command.spread, Spread::Parts(_))))
}

/// The prefix of the key's memory limit, if it has one. Joined commands must agree in it, because a full
/// keyspace must not refuse the writes to another. `None` if the limit is too small for joined commands.
#[inline]
pub fn shared_limit<'p>(placement: &'p Placement, key: &[u8]) -> Option<Option<&'p Bytes>> {
    if placement.memory_limits.is_empty() {
        return Some(None);
    }
    match longest_prefix(&placement.memory_limits, key).filter(|(_, limit)| limit.max_bytes > 0) {
        Some((prefix, limit)) => (limit.max_bytes >= MIN_LIMIT_BYTES).then_some(Some(prefix)),
        None => Some(None),
    }
}

/// Undoes [`Reply::into_value`]. No command of a run has errors with these codes of its own.
#[inline]
pub fn outcome_of(reply: Value) -> Reply {
    let Value::Error(text) = &reply else { return Reply::Done(reply) };
    match ErrorCode::of(text) {
        Some(ErrorCode::Unknown) => Reply::Unknown((&**text).into()),
        Some(code) if code.is_unavailable() || code == ErrorCode::OutOfMemory => {
            Reply::Refused(Refusal::decode(text))
        }
        _ => Reply::Done(reply),
    }
}

/// Replaces the values that a run has read by placeholders, and returns them.
pub fn take_read_values(call: &Call, reply: &mut Value) -> Vec<Value> {
    let Value::Array(replies) = reply else { return Vec::new() };
    let reads = call.commands().zip(replies).filter(|((command, _), reply)| {
        command.is_read() && !matches!(reply, Value::Integer(_) | Value::Null)
    });
    reads.map(|(_, reply)| std::mem::replace(reply, PLACEHOLDER)).collect()
}

pub fn lacks_read_values(reply: &Value) -> bool {
    matches!(reply, Value::Array(replies) if replies.contains(&PLACEHOLDER))
}

/// Without the values, the reads are refused. The writes keep their replies.
pub fn restore_read_values(reply: &mut Value, values: Option<Value>) {
    let Value::Array(replies) = reply else { return };
    let mut values = if let Some(Value::Array(values)) = values { values } else { Vec::new() }.into_iter();
    for reply in replies.iter_mut().filter(|reply| **reply == PLACEHOLDER) {
        *reply = values.next().unwrap_or_else(|| Reply::Refused(READ_UNANSWERED).into_value());
    }
}
