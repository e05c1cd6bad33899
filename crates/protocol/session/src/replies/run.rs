//! Gives each command of a [run](crate::run) its own reply.

use consort_cluster::model::request::Reply;
use consort_cluster::model::run::{READ_UNANSWERED, reply_at};
use consort_resp::{ErrorCode, Value};

use super::{Outcome, Pipeline, Sink};
use crate::run::ALONE;

impl<S: Sink> Pipeline<S> {
    /// Whether a write outside any run is queued.
    pub(crate) fn has_single_write(&self) -> bool {
        self.entries.iter().rev().any(|entry| entry.is_write && entry.commands == 1)
    }
}

/// The replies to a slot's `count` commands.
#[inline]
pub(super) fn replies_of(reply: &Value, count: usize) -> impl Iterator<Item = &Value> {
    (0..count).map(move |index| if count > 1 { reply_at(reply, index) } else { reply })
}

pub(super) fn join_parts(order: &[(u32, u32)], replies: Vec<(Value, Outcome)>) -> Value {
    let reply_to = |&(part, index): &(u32, u32)| match &replies[part as usize].0 {
        whole if index == ALONE => whole.clone(),
        joined => reply_at(joined, index as usize).clone(),
    };
    match replies.iter().all(|(reply, _)| *reply == Value::OK) {
        true => Value::OK,
        false => Value::Array(order.iter().map(reply_to).collect()),
    }
}

/// `reads` has a bit for each read, whose outcome is never unknown.
pub(super) fn finish_errors(reply: &mut Value, count: u32, reads: u32) {
    let is_unknown = |reply: &Value| reply.error_code() == Some(ErrorCode::Unknown);
    if reads != 0 && is_unknown(reply) {
        *reply = Value::Array(vec![reply.clone(); count as usize]);
    }
    let Value::Array(replies) = reply else { return };
    for (index, reply) in (0..).zip(replies).filter(|(_, reply)| reply.is_error()) {
        if reads.unbounded_shr(index) & 1 == 1 && is_unknown(reply) {
            *reply = Reply::Refused(READ_UNANSWERED).into_value();
        }
        reply.escape_error();
    }
}
