//! The encoding of forwarded calls and their replies, and of the replies stored with idempotency tokens.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use consort_data::{Command, Kind};
use consort_raft::group::Acknowledgement;
use consort_resp::{Limits, Protocol, Value, ValueDecoder};
use consort_types::{NodeId, Watch};

use crate::model::command_list::ForwardedReads;
use crate::model::consistency::{Consistency, SessionPosition};
use crate::model::cross_group::{TransactionRequest, Verb};
use crate::model::export::{ExportRequest, LogPosition};
use crate::model::feed;
use crate::model::keyspace_move::MoveRequest;
use crate::model::replica_set::{Level, Quorum};
use crate::model::request::{Admin, Call, Connections, RequestOptions, WaitListUpdate, Waiter};
use crate::model::tap::TapRequest;
use crate::model::unchanged_reads::UnchangedReads;
use crate::model::version::Version;

// Early releases used 10 and 18.
const COMMAND: u8 = 0;
const COMMAND_WITH_TOKEN: u8 = 1;
const TRANSACTION: u8 = 2;
const FINGERPRINT: u8 = 3;
const TRANSFER: u8 = 4;
const LOST: u8 = 5;
const FORGET_LOST: u8 = 6;
const ACK_LEVEL: u8 = 7;
const WAIT: u8 = 8;
const WAIT_DURABLY: u8 = 9;
const POSITION: u8 = 11;
const SESSION_POSITION: u8 = 12;
const QUORUM: u8 = 13;
const CONSISTENCY: u8 = 14;
const EPOCH: u8 = 15;
const IS_COMPLETE: u8 = 16;
const LIVE_NODES: u8 = 17;
const EXPORT: u8 = 19;
const TAP: u8 = 20;
const MOVE: u8 = 30;
const AUTHOR: u8 = 40;
const TERM: u8 = 41;
const COALESCED: u8 = 42;
const WAITER: u8 = 50;
const WAIT_LIST: u8 = 51;
const SCRIPTS: u8 = 52;
const FEED: u8 = 61;
const CROSS_GROUP: u8 = 62;
const CROSS_GROUP_WITH_TIME: u8 = 63;
const READS: u8 = 77;
const SCRIPT_BATCH: u8 = 92;
/// From cluster version 6 on.
const CROSS_GROUP_WITH_SCRIPT_TIME: u8 = 104;
/// From cluster version 6 on.
const KEEPS_VALUES: u8 = 105;
/// From cluster version 6 on.
const UNCHANGED_READS: u8 = 106;
/// From cluster version 6 on.
const DROPPED_STEPS: u8 = 107;
/// From cluster version 6 on.
const CONNECTIONS: u8 = 108;

/// The most common reply, which needs no allocation in either direction.
const ENCODED_OK: &[u8] = b"+OK\r\n";
/// A script's reply may nest 100 deep, within its messages, its report and a transaction.
const MAX_NESTING: usize = 128;

/// Encodes the options that are set, each behind its tag and in a fixed order, followed by the call.
pub fn encode_call(call: &Call, options: &RequestOptions) -> Bytes {
    let argument_bytes = match call {
        Call::Command { arguments, .. } => arguments.iter().map(|argument| 4 + argument.len()).sum(),
        _ => 96 + call.argument_bytes().unwrap_or(0),
    };
    let mut out = BytesMut::with_capacity(32 + argument_bytes);
    put_options(options, &mut out);
    match call {
        Call::Command { arguments, token: None, .. } => {
            out.put_u8(COMMAND);
            put_strings(arguments, &mut out);
        }
        Call::Command { arguments, token: Some(token), .. } => {
            out.put_u8(COMMAND_WITH_TOKEN);
            put_string(token, &mut out);
            put_strings(arguments, &mut out);
        }
        Call::Transaction { commands, watches } => {
            out.put_u8(TRANSACTION);
            out.put_u32_le(watches.len() as u32);
            for watch in watches {
                put_string(&watch.key, &mut out);
                out.put_u128_le(watch.fingerprint);
            }
            put_commands(commands, &mut out);
        }
        Call::Admin(Admin::UnchangedReads(reads)) => {
            out.put_u8(UNCHANGED_READS);
            out.put_u64_le(reads.since.term);
            out.put_u64_le(reads.since.index);
            put_commands(&reads.commands, &mut out);
            put_string(&feed::encode(&reads.operands), &mut out);
        }
        Call::Fingerprint { keys } => {
            out.put_u8(FINGERPRINT);
            put_strings(keys, &mut out);
        }
        Call::Admin(Admin::Transfer { to }) => {
            out.put_u8(TRANSFER);
            out.put_u64_le(to.0);
        }
        Call::Admin(Admin::SessionPosition) => out.put_u8(SESSION_POSITION),
        Call::Admin(Admin::Export(request)) => {
            out.put_u8(EXPORT);
            put_string(&request.encode(), &mut out);
        }
        Call::Admin(Admin::Move(request)) => {
            out.put_u8(MOVE);
            put_string(&request.encode(), &mut out);
        }
        Call::Admin(Admin::Feed(request)) => {
            out.put_u8(FEED);
            put_string(&feed::encode(request), &mut out);
        }
        Call::Admin(Admin::Transaction(request)) => {
            if !request.dropped.is_empty() {
                out.put_u8(DROPPED_STEPS);
                put_string(&feed::encode(&request.dropped), &mut out);
            }
            out.put_u8(match request.verb {
                _ if request.script_us.is_some() => CROSS_GROUP_WITH_SCRIPT_TIME,
                _ if request.time_ms.is_some() => CROSS_GROUP_WITH_TIME,
                Verb::RunBatch(_) | Verb::PinBatch | Verb::CommitBatch(_) => SCRIPT_BATCH,
                _ => CROSS_GROUP,
            });
            request.time_ms.into_iter().chain(request.script_us).for_each(|time| out.put_u64_le(time));
            put_string(&feed::encode(request), &mut out);
        }
        Call::Admin(Admin::Tap(request)) => {
            out.put_u8(TAP);
            put_string(&request.encode(), &mut out);
        }
        Call::Admin(Admin::Wait { term, copies, milliseconds, durably }) => {
            out.put_u8(if *durably { WAIT_DURABLY } else { WAIT });
            out.put_u64_le(*term);
            out.put_u32_le(*copies);
            out.put_u32_le(*milliseconds);
        }
        Call::Admin(Admin::Reads(reads)) => {
            out.put_u8(READS);
            out.put_u16_le(reads.database);
            out.put_u8((reads.protocol == Protocol::Resp3).into());
            put_strings(&reads.segments, &mut out);
        }
        Call::Admin(Admin::WaitList(update)) => put_wait_list(update, &mut out),
        Call::Admin(Admin::Lost { node }) => {
            out.put_u8(LOST);
            out.put_u64_le(node.0);
        }
        Call::Admin(Admin::Epoch { node }) => {
            out.put_u8(EPOCH);
            out.put_u64_le(node.0);
        }
        Call::Admin(Admin::IsComplete { node }) => {
            out.put_u8(IS_COMPLETE);
            out.put_u64_le(node.0);
        }
        Call::Admin(Admin::LiveNodes { node }) => {
            out.put_u8(LIVE_NODES);
            out.put_u64_le(node.0);
        }
        Call::Admin(Admin::ForgetLost { node, entries }) => {
            out.put_u8(FORGET_LOST);
            out.put_u64_le(node.0);
            for (index, term) in entries {
                out.put_u64_le(*index);
                out.put_u64_le(*term);
            }
        }
    }
    out.freeze()
}

/// Decodes a call and its options; `None` if they are invalid or name a command unknown to this build.
pub fn decode_call(mut bytes: Bytes) -> Option<(Call, RequestOptions)> {
    let options = get_options(&mut bytes)?;
    let call = match bytes.try_get_u8().ok()? {
        COMMAND => {
            let (command, arguments) = get_command(&mut bytes)?;
            Call::Command { command, arguments, token: None }
        }
        COMMAND_WITH_TOKEN => {
            let token = Some(get_string(&mut bytes)?);
            let (command, arguments) = get_command(&mut bytes)?;
            Call::Command { command, arguments, token }
        }
        TRANSACTION => {
            let mut watches = Vec::new();
            for _ in 0..bytes.try_get_u32_le().ok()? {
                let key = get_string(&mut bytes)?;
                watches.push(Watch { key, fingerprint: bytes.try_get_u128_le().ok()? });
            }
            Call::Transaction { commands: get_commands(&mut bytes)?, watches }
        }
        UNCHANGED_READS => {
            let since =
                LogPosition { term: bytes.try_get_u64_le().ok()?, index: bytes.try_get_u64_le().ok()? };
            let (commands, operands) = (get_commands(&mut bytes)?, feed::decode(&get_string(&mut bytes)?)?);
            let reads =
                Some(UnchangedReads { since, commands, operands }).filter(UnchangedReads::is_valid)?;
            Call::Admin(Admin::UnchangedReads(Box::new(reads)))
        }
        FINGERPRINT => Call::Fingerprint { keys: get_strings(&mut bytes)? },
        TRANSFER => Call::Admin(Admin::Transfer { to: get_node(&mut bytes)? }),
        SESSION_POSITION => Call::Admin(Admin::SessionPosition),
        EXPORT => Call::Admin(Admin::Export(Box::new(ExportRequest::decode(&get_string(&mut bytes)?)?))),
        DROPPED_STEPS => {
            let dropped = feed::decode(&get_string(&mut bytes)?)?;
            TransactionRequest { dropped, ..get_transaction(bytes.try_get_u8().ok()?, &mut bytes)? }
                .into_call()
        }
        FEED => Call::Admin(Admin::Feed(feed::decode(&get_string(&mut bytes)?)?)),
        MOVE => Call::Admin(Admin::Move(Box::new(MoveRequest::decode(&get_string(&mut bytes)?)?))),
        TAP => Call::Admin(Admin::Tap(Box::new(TapRequest::decode(&get_string(&mut bytes)?)?))),
        kind @ (WAIT | WAIT_DURABLY) => Call::Admin(Admin::Wait {
            term: bytes.try_get_u64_le().ok()?,
            copies: bytes.try_get_u32_le().ok()?,
            milliseconds: bytes.try_get_u32_le().ok()?,
            durably: kind == WAIT_DURABLY,
        }),
        READS => Call::Admin(Admin::Reads(Box::new(ForwardedReads {
            database: bytes.try_get_u16_le().ok()?,
            protocol: *[Protocol::Resp2, Protocol::Resp3].get(usize::from(bytes.try_get_u8().ok()?))?,
            segments: get_strings(&mut bytes)?,
        }))),
        WAIT_LIST => Call::Admin(Admin::WaitList(Box::new(get_wait_list(&mut bytes)?))),
        LOST => Call::Admin(Admin::Lost { node: get_node(&mut bytes)? }),
        EPOCH => Call::Admin(Admin::Epoch { node: get_node(&mut bytes)? }),
        IS_COMPLETE => Call::Admin(Admin::IsComplete { node: get_node(&mut bytes)? }),
        LIVE_NODES => Call::Admin(Admin::LiveNodes { node: get_node(&mut bytes)? }),
        FORGET_LOST => {
            let node = get_node(&mut bytes)?;
            let mut entries = Vec::new();
            while !bytes.is_empty() {
                entries.push((bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?));
            }
            Call::Admin(Admin::ForgetLost { node, entries })
        }
        tag => get_transaction(tag, &mut bytes)?.into_call(),
    };
    bytes.is_empty().then_some((call, options))
}

fn get_transaction(tag: u8, bytes: &mut Bytes) -> Option<TransactionRequest> {
    let mut time = || bytes.try_get_u64_le().ok().map(Some);
    let (time_ms, script_us) = match tag {
        CROSS_GROUP | SCRIPT_BATCH => (None, None),
        CROSS_GROUP_WITH_TIME => (time()?, None),
        CROSS_GROUP_WITH_SCRIPT_TIME => (time()?, time()?),
        _ => return None,
    };
    Some(TransactionRequest { time_ms, script_us, ..feed::decode(&get_string(bytes)?)? })
}

pub type NumberedScript = (u64, Bytes);

/// Marks an encoded call as having numbers in place of its scripts, and adds those that the receiver lacks.
pub fn prepend_scripts(new: &[NumberedScript], call: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(5 + call.len());
    out.put_u8(SCRIPTS);
    out.put_u32_le(new.len() as u32);
    for (number, source) in new {
        out.put_u64_le(*number);
        put_string(source, &mut out);
    }
    out.put_slice(call);
    out.freeze()
}

/// The inverse of [`prepend_scripts`]. Leaves any other call, and a malformed one, unchanged.
#[inline]
pub fn take_scripts(call: &mut Bytes) -> Option<Vec<NumberedScript>> {
    let mut rest = (call.first() == Some(&SCRIPTS)).then(|| call.slice(1..))?;
    let count = rest.try_get_u32_le().ok()?;
    let new = (0..count)
        .map(|_| Some((rest.try_get_u64_le().ok()?, get_string(&mut rest)?)))
        .collect::<Option<_>>()?;
    *call = rest;
    Some(new)
}

fn put_options(options: &RequestOptions, out: &mut BytesMut) {
    if let Some(ack_level) = options.ack_level {
        out.put_u8(ACK_LEVEL);
        out.put_u32_le(ack_level.rank());
    }
    if let Some(quorum) = options.quorum {
        out.put_u8(QUORUM);
        for level in [quorum.read, quorum.write] {
            out.put_u32_le(level.map_or(0, Level::rank));
        }
    }
    if options.wants_position {
        let consistency = if options.strict { Some(Consistency::Strong) } else { options.consistency };
        out.put_u8(CONSISTENCY);
        out.put_u32_le(consistency.map_or(0, Consistency::rank));
    }
    if let Some(position) = options.required_position() {
        out.put_u8(POSITION);
        put_string(&position.encode(), out);
    }
    if let Some(author) = options.author {
        out.put_u8(AUTHOR);
        out.put_u64_le(author);
    }
    if let Some(term) = options.term {
        out.put_u8(TERM);
        out.put_u64_le(term.get());
    }
    if options.is_coalesced {
        out.put_u8(COALESCED);
    }
    if options.keeps_values {
        out.put_u8(KEEPS_VALUES);
    }
    if let Some(waiter) = options.waiter {
        out.put_u8(WAITER);
        out.put_u64_le(waiter.get());
    }
    if let Some(connections) = &options.connections {
        out.put_slice(&[CONNECTIONS, connections.0.len() as u8]);
        connections.0.iter().for_each(|connection| out.put_u64_le(*connection));
    }
}

/// The version that must be active before this encoded call is sent.
pub(super) fn since(call: &Bytes) -> Version {
    let mut rest = call.clone();
    let has_new_option = get_options(&mut rest).is_some_and(|it| it.keeps_values || it.connections.is_some());
    if has_new_option
        || matches!(rest.first(), Some(&(CROSS_GROUP_WITH_SCRIPT_TIME | UNCHANGED_READS | DROPPED_STEPS)))
    {
        Version::V6
    } else {
        Version::OLDEST
    }
}

/// Leaves a repeated or misplaced option unread, so that its tag is then rejected as a call.
fn get_options(bytes: &mut Bytes) -> Option<RequestOptions> {
    let take_tag = |bytes: &mut Bytes, tag| bytes.first() == Some(&tag) && bytes.try_get_u8().is_ok();
    let get_rank = |bytes: &mut Bytes| bytes.try_get_u32_le().ok().map(|rank| (rank > 0).then_some(rank));
    let mut options = RequestOptions::default();
    if take_tag(bytes, ACK_LEVEL) {
        options.ack_level = Some(Acknowledgement::from_rank(bytes.try_get_u32_le().ok()?));
    }
    if take_tag(bytes, QUORUM) {
        let mut level = || Some(get_rank(bytes)?.map(Level::from_rank));
        options.quorum = Some(Quorum { read: level()?, write: level()? });
    }
    if take_tag(bytes, CONSISTENCY) {
        options.wants_position = true;
        options.consistency = get_rank(bytes)?.map(Consistency::from_rank);
    }
    if take_tag(bytes, POSITION) {
        options.position = Some(SessionPosition::decode(&get_string(bytes)?)?);
    }
    if take_tag(bytes, AUTHOR) {
        options.author = Some(bytes.try_get_u64_le().ok()?);
    }
    if take_tag(bytes, TERM) {
        options.term = Some(bytes.try_get_u64_le().ok()?.try_into().ok()?);
    }
    options.is_coalesced = take_tag(bytes, COALESCED);
    options.keeps_values = take_tag(bytes, KEEPS_VALUES);
    if take_tag(bytes, WAITER) {
        options.waiter = Some(bytes.try_get_u64_le().ok()?.try_into().ok()?);
    }
    if take_tag(bytes, CONNECTIONS) {
        let connections = (0..bytes.try_get_u8().ok()?).map(|_| bytes.try_get_u64_le().ok());
        options.connections = Some(Box::new(Connections(connections.collect::<Option<_>>()?)));
    }
    Some(options)
}

fn put_commands(commands: &[(&Command, Vec<Bytes>)], out: &mut BytesMut) {
    out.put_u32_le(commands.len() as u32);
    commands.iter().for_each(|(_, arguments)| put_strings(arguments, out));
}

fn get_commands(bytes: &mut Bytes) -> Option<Vec<(&'static Command, Vec<Bytes>)>> {
    (0..bytes.try_get_u32_le().ok()?).map(|_| get_command(bytes)).collect()
}

fn put_wait_list(update: &WaitListUpdate, out: &mut BytesMut) {
    out.put_u8(WAIT_LIST);
    out.put_u64_le(update.list);
    out.put_u64_le(update.sequence);
    out.put_u8(update.is_first.into());
    out.put_u32_le(update.timeout_ms);
    out.put_u32_le(update.added.len() as u32);
    for waiter in &update.added {
        out.put_u64_le(waiter.id);
        out.put_u8(waiter.kind as u8);
        put_strings(&waiter.keys, out);
        put_strings(&waiter.known, out);
        out.put_u32_le(waiter.waited_ms);
    }
    out.put_u32_le(update.removed.len() as u32);
    update.removed.iter().for_each(|id| out.put_u64_le(*id));
}

fn get_wait_list(bytes: &mut Bytes) -> Option<WaitListUpdate> {
    let get_waiter = |bytes: &mut Bytes| {
        Some(Waiter {
            id: bytes.try_get_u64_le().ok()?,
            kind: Kind::from_number(bytes.try_get_u8().ok()?).ok()?,
            keys: get_strings(bytes)?,
            known: get_strings(bytes)?,
            waited_ms: bytes.try_get_u32_le().ok()?,
        })
    };
    Some(WaitListUpdate {
        list: bytes.try_get_u64_le().ok()?,
        sequence: bytes.try_get_u64_le().ok()?,
        is_first: bytes.try_get_u8().ok()? != 0,
        timeout_ms: bytes.try_get_u32_le().ok()?,
        added: (0..bytes.try_get_u32_le().ok()?).map(|_| get_waiter(bytes)).collect::<Option<_>>()?,
        removed: (0..bytes.try_get_u32_le().ok()?)
            .map(|_| bytes.try_get_u64_le().ok())
            .collect::<Option<_>>()?,
    })
}

fn get_command(bytes: &mut Bytes) -> Option<(&'static Command, Vec<Bytes>)> {
    let arguments = get_strings(bytes)?;
    let command = Command::lookup(consort_data::database::command_name(arguments.first()?))?;
    command.check_arity(&arguments).ok()?;
    Some((command, arguments))
}

fn get_node(bytes: &mut Bytes) -> Option<NodeId> {
    bytes.try_get_u64_le().ok().map(NodeId)
}

fn put_string(string: &Bytes, out: &mut BytesMut) {
    out.put_u32_le(string.len() as u32);
    out.put_slice(string);
}

fn put_strings(strings: &[Bytes], out: &mut BytesMut) {
    out.put_u32_le(strings.len() as u32);
    for string in strings {
        put_string(string, out);
    }
}

fn get_string(bytes: &mut Bytes) -> Option<Bytes> {
    let length = bytes.try_get_u32_le().ok()? as usize;
    (length <= bytes.len()).then(|| bytes.split_to(length))
}

fn get_strings(bytes: &mut Bytes) -> Option<Vec<Bytes>> {
    let count = bytes.try_get_u32_le().ok()? as usize;
    // Each string takes at least four bytes, so a bogus count cannot reserve more than the input allows.
    let mut strings = Vec::with_capacity(count.min(bytes.len() / 4));
    for _ in 0..count {
        strings.push(get_string(bytes)?);
    }
    Some(strings)
}

/// Encodes a value as RESP3, which preserves all but three variants. No reply is a push, so those are encoded
/// as pushes: `Pairs` as its members, `Keyed` as a null followed by its members, and `NullArray` as an empty
/// push.
pub fn encode_value(value: &Value) -> Bytes {
    if *value == Value::OK {
        return Bytes::from_static(ENCODED_OK);
    }
    // A growing buffer would need three times the size of a large reply.
    let bytes = consort_data::reply_memory::memory_of(value);
    let mut out = BytesMut::with_capacity(bytes);
    match escape(value) {
        Some(escaped) => consort_resp::encode(&escaped, Protocol::Resp3, &mut out),
        None => consort_resp::encode(value, Protocol::Resp3, &mut out),
    }
    out.freeze()
}

/// Rewrites the variants that RESP3 cannot distinguish as pushes; `None` if there are none.
fn escape(value: &Value) -> Option<Value> {
    match value {
        Value::NullArray => Some(Value::Push(Vec::new())),
        Value::Pairs(pairs) if pairs.is_empty() => Some(Value::Array(Vec::new())),
        Value::Pairs(pairs) => {
            let members = pairs.iter().flat_map(|(one, other)| [one, other]);
            Some(Value::Push(
                members.map(|member| escape(member).unwrap_or_else(|| member.clone())).collect(),
            ))
        }
        Value::Keyed(pairs) => {
            let members = pairs.iter().flat_map(|(key, value)| [key, value]);
            let members = members.map(|member| escape(member).unwrap_or_else(|| member.clone()));
            Some(Value::Push(std::iter::once(Value::Null).chain(members).collect()))
        }
        Value::Array(elements) if elements.iter().any(|element| escape(element).is_some()) => {
            let element = |element: &Value| escape(element).unwrap_or_else(|| element.clone());
            Some(Value::Array(elements.iter().map(element).collect()))
        }
        _ => None,
    }
}

fn unescape(value: Value) -> Value {
    match value {
        Value::Push(members) if members.is_empty() => Value::NullArray,
        Value::Push(members) => {
            let is_keyed = members.len() % 2 == 1;
            let mut members = members.into_iter().skip(is_keyed.into()).map(unescape);
            let pairs = std::iter::from_fn(|| Some((members.next()?, members.next()?))).collect();
            if is_keyed { Value::Keyed(pairs) } else { Value::Pairs(pairs) }
        }
        Value::Array(elements) => Value::Array(elements.into_iter().map(unescape).collect()),
        other => other,
    }
}

pub fn decode_value(bytes: &[u8]) -> Option<Value> {
    // An older encoding, which existing logs may contain.
    if bytes.is_empty() {
        return Some(Value::NullArray);
    }
    if bytes == ENCODED_OK {
        return Some(Value::OK);
    }
    let limits =
        Limits { bulk_bytes: usize::MAX, arguments: usize::MAX, nesting: MAX_NESTING, ..Limits::default() };
    let mut buffer = BytesMut::from(bytes);
    let value = ValueDecoder::new(limits).decode(&mut buffer).ok()??;
    buffer.is_empty().then(|| unescape(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Variants that RESP3 cannot distinguish are preserved, also inside an `EXEC` reply.
    #[test]
    fn values_round_trip() {
        let pairs =
            Value::Pairs(vec![(Value::bulk("a"), Value::Double(1.5)), (Value::bulk("b"), Value::Null)]);
        for value in [
            pairs.clone(),
            Value::NullArray,
            Value::Null,
            (0..105).fold(Value::Null, |inner, _| Value::Array(vec![inner])),
            Value::Array(vec![pairs.clone(), Value::NullArray, Value::Array(vec![pairs]), Value::Integer(1)]),
            Value::Array(vec![Value::bulk("a"), Value::Set(vec![Value::bulk("b")])]),
            Value::Map(vec![(Value::bulk("k"), Value::Double(f64::INFINITY))]),
            Value::Keyed(vec![(Value::bulk("k"), Value::Array(vec![Value::NullArray]))]),
        ] {
            assert_eq!(decode_value(&encode_value(&value)), Some(value));
        }
        let none = Value::Pairs(Vec::new());
        assert_eq!(
            decode_value(&encode_value(&none)),
            Some(Value::Array(Vec::new())),
            "clients see no difference"
        );
        assert_eq!(decode_value(b""), Some(Value::NullArray), "the older encoding");
    }

    #[test]
    fn options_precede_the_call_in_a_fixed_order() {
        let options = RequestOptions {
            ack_level: Some(Acknowledgement::Sync),
            quorum: Some(Quorum { read: None, write: Some(Level::All) }),
            consistency: Some(Consistency::Bounded(9)),
            strict: false,
            wants_position: true,
            position: Some(SessionPosition::Log { term: 2, index: 3 }),
            author: Some(5),
            term: 6.try_into().ok(),
            node_position: None,
            is_retry: false,
            is_relayed: false,
            is_coalesced: true,
            keeps_values: true,
            waiter: 8.try_into().ok(),
            connections: Some(Box::new(Connections(vec![9]))),
        };
        let parts = [
            [&[7][..], &Acknowledgement::Sync.rank().to_le_bytes()].concat(),
            [&[13, 0, 0, 0, 0][..], &Level::All.rank().to_le_bytes()].concat(),
            vec![14, 9, 0, 0, 0],
            [&[11, 17, 0, 0, 0, 0][..], &2u64.to_le_bytes(), &3u64.to_le_bytes()].concat(),
            [&[40][..], &5u64.to_le_bytes()].concat(),
            [&[41][..], &6u64.to_le_bytes()].concat(),
            vec![42],
            vec![105],
            [&[50][..], &8u64.to_le_bytes()].concat(),
            [&[108, 1][..], &9u64.to_le_bytes()].concat(),
            vec![12],
        ];
        let bytes = encode_call(&Call::Admin(Admin::SessionPosition), &options);
        assert_eq!(bytes, parts.concat());
        assert_eq!(since(&bytes), Version::V6);
        assert_eq!(decode_call(bytes).map(|(_, decoded)| decoded), Some(options));
        for (first, second) in (0..10).flat_map(|first| (0..10).map(move |second| (first, second))) {
            let bytes = [first, second, 10].map(|part| &parts[part][..]).concat();
            assert_eq!(decode_call(bytes.into()).is_some(), first < second, "{first}, {second}");
        }
    }

    #[test]
    fn admin_calls_round_trip_and_reject_truncation() {
        let keys = vec![Bytes::from("a"), Bytes::from("b")];
        let known = vec![Bytes::from("c"), Bytes::new()];
        let added = vec![Waiter { id: 3, kind: Kind::Stream, keys, known, waited_ms: 7 }];
        let list = Admin::WaitList(Box::new(WaitListUpdate {
            list: 1,
            sequence: 2,
            is_first: true,
            added,
            removed: vec![4],
            timeout_ms: 5,
        }));
        let node = NodeId(7);
        let segments = vec![Bytes::from_static(b"one"), Bytes::from_static(b"two")];
        let run = Admin::Reads(Box::new(ForwardedReads { database: 3, protocol: Protocol::Resp3, segments }));
        let commands = vec![(Command::lookup(b"get").unwrap(), vec!["GET".into(), "k".into()])];
        let operands = vec![consort_data::cross_group::Step::Head("k".into(), 9)];
        let unchanged = UnchangedReads { since: LogPosition { term: 2, index: 3 }, commands, operands };
        let dropped = vec![1..3, 7..8];
        let resolve = TransactionRequest::new(Default::default(), Verb::Resolve { commits: true });
        let resolve = Admin::Transaction(Box::new(TransactionRequest { dropped, ..resolve }));
        let unchanged = Admin::UnchangedReads(Box::new(unchanged));
        for admin in [&unchanged, &resolve] {
            assert_eq!(
                since(&encode_call(&Call::Admin(admin.clone()), &RequestOptions::default())),
                Version::V6
            );
        }
        for admin in [
            list,
            run,
            unchanged,
            resolve,
            Admin::Epoch { node },
            Admin::IsComplete { node },
            Admin::LiveNodes { node },
        ] {
            let bytes = encode_call(&Call::Admin(admin.clone()), &RequestOptions::default());
            assert!(
                matches!(decode_call(bytes.clone()), Some((Call::Admin(decoded), _)) if decoded == admin)
            );
            for length in 0..bytes.len() {
                assert!(decode_call(bytes.slice(..length)).is_none(), "cut at {length}");
            }
        }
    }
}
