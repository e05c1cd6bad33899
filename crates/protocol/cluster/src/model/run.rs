//! A *run* is a sequence of consecutive commands of one connection that travel as one request, which costs
//! much less than a request for each. Such a request has the option `is_coalesced`.
//!
//! A run of plain `SET`s has the form of an `MSET`, and any other run has the form of a transaction. A run
//! keeps its commands in order, but is not atomic. Its reply is either one value that applies to all
//! commands, or an array in which any command may have its own refusal.
//!
//! A *shared* run has the lone writes of several connections instead, and names them in the option
//! `connections`.
//!
//! The reply to a forwarded write is logged, but values that a run has only read must not fill the log. The
//! leader therefore logs a placeholder for each. If the run changes none of a read's keys, the follower
//! that has sent it finds the same value in its own table when it applies the entry. The leader sends the
//! other values [in a separate message](crate::contract::wire::READ_VALUES).

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use consort_data::registry::{Kind, returns_values};
use consort_data::reply_memory::{HeldReply, memory_of};
use consort_data::route::longest_prefix;
use consort_data::{Command, Table};
use consort_resp::{ErrorCode, Value};

use super::placement::Placement;
use super::refusal::{Refusal, Uncertainty};
use super::request::{Call, Reply};

pub const MAX_COMMANDS: usize = Table::PREFETCH_BATCH;
/// The largest size of a run. Its commands are checked against a memory or lag limit together, so a run must
/// be small compared with such a limit.
pub const MAX_BYTES: usize = 16 << 10;
/// A keyspace with a lower memory limit than this gets no runs.
const MIN_LIMIT_BYTES: u64 = 256 * MAX_BYTES as u64;

pub const READ_UNANSWERED: Refusal =
    Refusal::constant(ErrorCode::TryAgain, "the leader did not answer this read, nothing was done");
const PLACEHOLDER: Value = Value::Error(Cow::Borrowed(""));
/// The placeholder of a value that the follower reads itself.
const KEPT: Value = Value::Error(Cow::Borrowed("="));

/// Whether a command may be part of a run. A run cannot be interrupted, so this allows only commands whose
/// cost is bounded by the size of their arguments and of their keys' values. The leader checks
/// that of a script [as it runs](consort_data::prepare_run).
#[inline]
pub fn may_join(command: &Command) -> bool {
    if command.kind != Kind::Write {
        return command.is_simple_read();
    }
    match command.name {
        "set" | "setex" | "psetex" | "del" | "unlink" | "linsert" | "lrem" | "lset" | "ltrim" | "geoadd"
        | "xtrim" | "zremrangebylex" | "zremrangebyrank" | "zremrangebyscore" => true,
        "mset" | "msetnx" | "rename" | "renamenx" | "smove" | "lmove" | "rpoplpush" => true,
        "eval" | "evalsha" => true,
        _ => command.is_fast && command.has_one_key() && !command.names_databases,
    }
}

/// Whether a write that [may join](may_join) is cheap even on a long value.
#[inline]
pub fn is_cheap_write(command: &Command) -> bool {
    matches!(command.name, "set" | "setex" | "psetex" | "del" | "unlink" | "mset" | "msetnx")
        || (command.is_fast && command.has_one_key() && !returns_values(command, &[]))
}

/// Whether the cost or the reply of a command that [may join](may_join) grows with its keys' values.
#[inline]
pub fn depends_on_size(command: &Command, arguments: &[Bytes]) -> bool {
    !is_cheap_write(command) || returns_values(command, arguments)
}

/// The keys of a command that [may join](may_join) and has a valid arity.
#[inline]
pub fn keys_in<'a>(
    command: &Command,
    arguments: &'a [Bytes],
) -> impl Iterator<Item = &'a Bytes> + Clone + use<'a> {
    let keys = match is_script(command) {
        true => 3..=2 + str::from_utf8(&arguments[2]).map_or(0, |count| count.parse().unwrap_or(0)),
        false => 1..=usize::try_from(command.keys.last).unwrap_or(arguments.len() - 1),
    };
    arguments.get(keys).unwrap_or_default().iter().step_by(command.keys.step.max(1) as usize)
}

/// Whether a command that [may join](may_join) a run is a script.
#[inline]
pub fn is_script(command: &Command) -> bool {
    command.numkeys > 0
}

/// The opposite of [`separate`]. An `MSET` sends just one notification for a repeated key, so it is used only
/// with `joins_sets`.
pub fn join<'c>(calls: impl ExactSizeIterator<Item = &'c Call> + Clone, joins_sets: bool) -> Call {
    let (count, commands) = (calls.len(), calls.filter_map(Call::as_command));
    if joins_sets
        && commands.clone().all(|(command, arguments)| arguments.len() == 3 && command.name == "set")
    {
        let mut arguments = Vec::with_capacity(1 + 2 * count);
        arguments.push(Bytes::from_static(b"MSET"));
        commands.for_each(|(_, set)| arguments.extend_from_slice(&set[1..]));
        return Call::Command {
            command: Command::lookup(b"mset").expect("known command"),
            arguments,
            token: None,
        };
    }
    let commands = commands.map(|(command, arguments)| (command, arguments.to_vec())).collect();
    Call::Transaction { commands, watches: Vec::new() }
}

/// Takes a run apart into one call for each of its commands.
pub fn separate(run: &Call) -> Vec<Call> {
    let call = |command, arguments| Call::Command { command, arguments, token: None };
    let Call::Command { arguments, .. } = run else {
        return run.commands().map(|(command, arguments)| call(command, arguments.to_vec())).collect();
    };
    let set = Command::lookup(b"set").expect("known command");
    arguments[1..]
        .chunks_exact(2)
        .map(|pair| call(set, [&[Bytes::from_static(b"SET")], pair].concat()))
        .collect()
}

/// The reply to one command of a run.
#[inline]
pub fn reply_at(reply: &Value, index: usize) -> &Value {
    if let Value::Array(replies) = reply { replies.get(index).unwrap_or(reply) } else { reply }
}

/// The prefix of the memory limit that applies to a key, or `Some(None)` if no limit applies. All commands of
/// a run must have the same one, because a full keyspace must not refuse the writes to another.
///
/// Returns `None` if the key cannot be in a run, because its limit is too small or it is being imported.
#[inline]
pub fn shared_limit<'p>(placement: &'p Placement, key: &[u8]) -> Option<Option<&'p Bytes>> {
    placement.check_not_imported(Some(key)).ok()?;
    match longest_prefix(&placement.memory_limits, key).filter(|(_, limit)| limit.max_bytes > 0) {
        Some((prefix, limit)) => (limit.max_bytes >= MIN_LIMIT_BYTES).then_some(Some(prefix)),
        None => Some(None),
    }
}

/// Turns the reply to one command of a run back into a [`Reply`], which undoes [`Reply::into_value`]. The
/// error's code is enough for that, because only a script can return such a code as its own result.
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

/// A bit mask of the commands in a run that are reads.
pub fn reads_in(run: &Call) -> u32 {
    let commands = (0..).zip(run.commands());
    commands.fold(0, |bits, (index, (command, _))| bits | u32::from(command.is_read()).unbounded_shl(index))
}

/// A bit mask of the reads in a run whose results depend on no uncommitted write. Such a read follows no
/// script and no write to its keys in the run, and `is_pending` is false for its keys.
pub fn independent_reads(run: &Call, is_pending: impl Fn(&[u8]) -> bool) -> u32 {
    let Call::Transaction { commands, .. } = run else { return 0 };
    let is_written = |before: usize, key: &Bytes| {
        let mut writes = commands[..before].iter().filter(|(command, _)| !command.is_read());
        writes.any(|(command, arguments)| {
            is_script(command) || keys_in(command, arguments).any(|written| written == key)
        })
    };
    let reads = commands.iter().enumerate().take(MAX_COMMANDS).filter(|(index, (command, arguments))| {
        command.is_read()
            && !keys_in(command, arguments).any(|key| is_pending(key) || is_written(*index, key))
    });
    reads.fold(0, |bits, (index, _)| bits | 1 << index)
}

/// Applies a run's `failure` only to the commands that have no bit in the mask `reads`. The commands in the
/// mask keep their part of `reply`.
#[cold]
pub fn spare_reads(failure: Reply, reply: &Value, reads: u32) -> Reply {
    let (Value::Array(replies), 1..) = (reply, reads) else { return failure };
    let error = failure.into_value();
    let pick = |(index, reply)| if reads.unbounded_shr(index) & 1 == 1 { reply } else { &error };
    Reply::Unknown(Uncertainty::Run(Box::new(Value::Array((0..).zip(replies).map(pick).cloned().collect()))))
}

/// Replaces the values that a run has read with placeholders, and passes the values to `send` in arrays of
/// alternating indexes and values. An array ends once it exceeds [`MAX_BYTES`], which limits how much is
/// copied at a time.
pub fn send_read_values(call: &Call, reply: &mut Value, mut send: impl FnMut(Value)) {
    let Value::Array(replies) = reply else { return };
    let (count, mut values, mut bytes) = (replies.len(), Vec::new(), 0);
    for (index, ((command, _), reply)) in call.commands().zip(replies).enumerate() {
        if command.is_read() && is_value(reply) {
            bytes += memory_of(reply);
            values.extend([Value::Integer(index as i64), std::mem::replace(reply, PLACEHOLDER)]);
        }
        if bytes > MAX_BYTES || (bytes > 0 && index + 1 == count) {
            send(Value::Array(std::mem::take(&mut values)));
            bytes = 0;
        }
    }
}

fn is_value(reply: &Value) -> bool {
    !matches!(reply, Value::Integer(_) | Value::Null) && *reply != KEPT
}

fn is_placeholder(reply: &Value) -> bool {
    *reply == PLACEHOLDER || *reply == KEPT
}

/// Leaves the values of the reads to the follower, unless `is_changed` holds for one of their keys. Returns
/// them in the form of [`send_read_values`].
pub fn leave_read_values(call: &Call, reply: &mut Value, is_changed: impl Fn(&[u8]) -> bool) -> Vec<Value> {
    let (Value::Array(replies), mut values) = (reply, Vec::new()) else { return Vec::new() };
    for (index, ((command, arguments), reply)) in (0..).zip(call.commands().zip(replies)) {
        if command.is_read()
            && is_value(reply)
            && !reply.is_error()
            && !keys_in(command, arguments).any(|key| is_changed(key))
        {
            values.extend([Value::Integer(index), std::mem::replace(reply, KEPT)]);
        }
    }
    values
}

/// The reads of a forwarded run, each with its index.
#[derive(Debug)]
pub struct KeptReads(Vec<(usize, &'static Command, Vec<Bytes>)>);

impl KeptReads {
    pub fn of(run: &Call) -> KeptReads {
        let reads = run.commands().enumerate().filter(|(_, (command, _))| command.is_read());
        KeptReads(reads.map(|(index, (command, arguments))| (index, command, arguments.to_vec())).collect())
    }

    /// The reads that the leader's reply leaves to this node.
    pub fn left_by<'a>(
        &'a self,
        reply: &'a Value,
    ) -> impl Iterator<Item = (usize, &'a Command, &'a [Bytes])> {
        let left = self.0.iter().filter(|(index, ..)| *reply_at(reply, *index) == KEPT);
        left.map(|(index, command, arguments)| (*index, *command, &arguments[..]))
    }
}

/// The values of a run's reads that are known so far, by the index of their command.
#[derive(Debug, Default)]
pub struct ReadValues(BTreeMap<i64, HeldReply>);

impl ReadValues {
    pub fn add(&mut self, message: Value) {
        let Value::Array(mut values) = message else { return };
        while let (Some(value), Some(Value::Integer(index))) = (values.pop(), values.pop()) {
            self.0.insert(index, value.into());
        }
    }

    pub fn suffice_for(&self, reply: &Value) -> bool {
        let Value::Array(replies) = reply else { return true };
        replies.iter().filter(|reply| is_placeholder(reply)).count() <= self.0.len()
    }

    /// Puts the values back in place of the placeholders. A read whose value has not arrived is refused, and
    /// the writes keep their replies.
    pub fn restore(mut self, mut reply: Value) -> Value {
        let Value::Array(replies) = &mut reply else { return reply };
        for (index, reply) in (0..).zip(replies).filter(|(_, reply)| is_placeholder(reply)) {
            let refused = || Reply::Refused(READ_UNANSWERED).into_value();
            *reply = self.0.remove(&index).map_or_else(refused, HeldReply::release);
        }
        reply
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_values_travel_one_by_one_and_may_arrive_in_any_order() {
        let get = (Command::lookup(b"get").unwrap(), vec!["GET".into(), "k".into()]);
        let call = Call::Transaction { commands: vec![get; 4], watches: Vec::new() };
        let whole =
            Value::Array([1, MAX_BYTES, 2 * MAX_BYTES, 2].map(|len| Value::bulk("x".repeat(len))).into());
        let (mut reply, mut messages, mut values) = (whole.clone(), Vec::new(), ReadValues::default());
        send_read_values(&call, &mut reply, |message| messages.push(message));
        assert_eq!(messages.len(), 3);
        for index in [2, 0, 2, 1] {
            assert!(!values.suffice_for(&reply));
            values.add(messages[index].clone());
        }
        assert!(values.suffice_for(&reply) && values.restore(reply) == whole);
    }
}
