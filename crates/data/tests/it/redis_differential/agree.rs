//! When two replies are the same.

use bytes::{Bytes, BytesMut};
use consort_resp::{Limits, Value, ValueDecoder};

use super::generator::EVEN;
use super::ours::command;

/// A reply of ours as it comes from a connection that speaks RESP2, as the one to Redis does.
pub fn as_sent(value: &Value) -> Value {
    sent_in(value, consort_resp::Protocol::Resp2)
}

/// A reply as a client receives it.
pub fn sent_in(value: &Value, protocol: consort_resp::Protocol) -> Value {
    let mut bytes = BytesMut::new();
    consort_resp::encode(value, protocol, &mut bytes);
    let decoded = ValueDecoder::new(Limits::default()).decode(&mut bytes).expect("it was encoded just now");
    decoded.expect("it is whole")
}

/// A reply whose order means nothing in an order that does: pairs for hashes, elements for sets.
pub fn sorted_reply(value: &Value, step: usize) -> Vec<String> {
    let elements = match value {
        Value::Array(elements) => match &elements[..] {
            // Cursor and elements of a scan.
            [Value::Bulk(_), Value::Array(inner)] => &inner[..],
            elements => elements,
        },
        other => std::slice::from_ref(other),
    };
    let mut sorted: Vec<_> = elements.chunks(step).map(|chunk| format!("{chunk:?}")).collect();
    sorted.sort();
    sorted
}

/// The same but for how floating point numbers are written: with 17 digits by Redis 7.0, as short as possible by ours.
pub fn same_numbers(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| same_numbers(one, other))
        }
        _ if one == other => true,
        _ => match (number(one), number(other)) {
            (Some(one), Some(other)) => one == other,
            _ => false,
        },
    }
}

/// The reply with each number written in one way.
fn with_plain_numbers(value: &Value) -> Value {
    match (value, number(value)) {
        (Value::Array(values), _) => Value::Array(values.iter().map(with_plain_numbers).collect()),
        // Adding zero turns -0 into 0.
        (_, Some(number)) => Value::bulk((number + 0.0).to_string()),
        _ => value.clone(),
    }
}

/// Does it say in which order it wants what it finds?
fn is_ordered(arguments: &[Bytes]) -> bool {
    let orders = ["asc", "desc", "count"];
    arguments.iter().any(|word| orders.iter().any(|order| word.eq_ignore_ascii_case(order.as_bytes())))
}

/// What Redis 7.0 does not say, or says of its own memory or of the moment.
const UNLIKE: &[&[u8]] =
    &[b"radix-tree-keys", b"radix-tree-nodes", b"lag", b"idle", b"inactive", b"seen-time", b"active-time"];

/// The same of a stream, but for what is [`UNLIKE`] and for times, which are those of either side.
pub fn same_streams(one: &Value, other: &Value) -> bool {
    let told = |value: &Value| -> Option<Vec<Value>> {
        let Value::Array(elements) = value else { return None };
        let is_unlike =
            |pair: &&[Value]| matches!(&pair[0], Value::Bulk(name) if UNLIKE.contains(&&name[..]));
        Some(elements.chunks(2).filter(|pair| !is_unlike(pair)).flatten().cloned().collect())
    };
    // Entry, consumer, time and deliveries: a time that is short is a time all the same.
    if let (Value::Array(one), Value::Array(other)) = (one, other)
        && let [Value::Bulk(_), Value::Bulk(_), Value::Integer(ours), Value::Integer(_)] = &one[..]
        && let [_, _, Value::Integer(theirs), _] = &other[..]
    {
        return one[..2] == other[..2] && one[3] == other[3] && ours.abs_diff(*theirs) < 5000;
    }
    match (one, other) {
        // Only a wall clock in milliseconds is so large.
        (Value::Integer(one), Value::Integer(other)) => {
            one == other || one.abs_diff(*other) < 5000 && *one > 1 << 40
        }
        _ => match (told(one), told(other)) {
            (Some(one), Some(other)) => {
                one.len() == other.len()
                    && one.iter().zip(&other).all(|(one, other)| same_streams(one, other))
            }
            _ => one == other,
        },
    }
}

/// Are the replies the same, but for clocks that ran on between them and for what is meant to differ?
pub fn agree(arguments: &[Bytes], ours: &Value, theirs: &Value) -> bool {
    let ours = &as_sent(ours);
    if ours == theirs {
        return true;
    }
    let length = |value: &Value| match value {
        Value::Array(elements) => Some(elements.len()),
        Value::Bulk(_) => Some(1),
        _ => None,
    };
    let starts_with =
        |value: &Value, text: &str| matches!(value, Value::Error(error) if error.starts_with(text));
    let same_in_any_order = |step| {
        sorted_reply(&with_plain_numbers(ours), step) == sorted_reply(&with_plain_numbers(theirs), step)
    };
    match command(arguments).name {
        "hgetall" | "hscan" => return sorted_reply(ours, 2) == sorted_reply(theirs, 2),
        "hkeys" | "hvals" | "smembers" | "spop" | "sunion" | "sinter" | "sdiff" | "sscan" => {
            return sorted_reply(ours, 1) == sorted_reply(theirs, 1);
        }
        "zscan" => return same_in_any_order(2),
        // Which elements they give is compared in `distributions`.
        "hrandfield" | "srandmember" | "zrandmember" => {
            return !ours.is_error() && length(ours) == length(theirs);
        }
        "geosearch" | "georadius" | "georadius_ro" | "georadiusbymember_ro" if !is_ordered(arguments) => {
            return same_in_any_order(1);
        }
        // Sets have an order of their own, and a key that is not one of these sorted sets may hold one.
        "sort"
            if arguments.iter().any(|word| word == "nosort")
                && !EVEN.iter().any(|key| arguments[1] == key) =>
        {
            return sorted_reply(ours, 1) == sorted_reply(theirs, 1);
        }
        // Redis 7.0 takes any number for one that is out of range if another command had one just before.
        "sort" | "sort_ro" if matches!(theirs, Value::Error(text) if text.starts_with("ERR One or more scores")) =>
        {
            return true;
        }
        name if name.starts_with('z') || name.starts_with("geo") => return same_numbers(ours, theirs),
        // 7.2 names the command, and `+` came with 7.4.
        "xread" | "xreadgroup" if starts_with(theirs, "ERR Unbalanced") => {
            return starts_with(ours, "ERR Unbalanced");
        }
        "xread" | "xreadgroup" if starts_with(theirs, "ERR Invalid stream ID") => {
            return arguments.iter().any(|argument| argument == "+");
        }
        name if name.starts_with('x') && !ours.is_error() => return same_streams(ours, theirs),
        _ => {}
    }
    // Ours says only the beginning of a long option that it does not know.
    if let (Value::Error(one), Value::Error(other)) = (ours, theirs)
        && one.len() > 128
        && other.starts_with(&**one)
    {
        return true;
    }
    let within = |tolerance: i64| match (ours, theirs) {
        (Value::Integer(one), Value::Integer(other)) => {
            *one > 0 && *other > 0 && one.abs_diff(*other) <= tolerance as u64
        }
        _ => false,
    };
    match command(arguments).name {
        // Cut short by the generator they may succeed; only their errors are compared here. Their replies
        // are in `compare_state` and `examples`.
        "scan" | "memory" | "object" => !ours.is_error() && !theirs.is_error(),
        // The databases that only Redis has.
        "copy" => matches!(ours, Value::Error(text) if text == "ERR DB index is out of range"),
        "ttl" | "expiretime" => within(2),
        "pttl" | "pexpiretime" => within(2000),
        "incrbyfloat" | "hincrbyfloat" => match (number(ours), number(theirs)) {
            (Some(one), Some(other)) => (one - other).abs() <= 1e-9 * one.abs().max(1.0),
            _ => false,
        },
        _ => false,
    }
}

pub fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Bulk(bytes) => std::str::from_utf8(bytes).ok()?.parse().ok(),
        _ => None,
    }
}
