//! Rules for when two replies count as equal.

use bytes::{Bytes, BytesMut};
use consort_resp::{Limits, Value, ValueDecoder};

use super::generator::EQUAL_SCORES;
use super::ours::command;

/// The connection to Redis uses RESP2.
pub fn via_resp2(value: &Value) -> Value {
    round_trip(value, consort_resp::Protocol::Resp2)
}

pub fn round_trip(value: &Value, protocol: consort_resp::Protocol) -> Value {
    let mut bytes = BytesMut::new();
    consort_resp::encode(value, protocol, &mut bytes);
    let decoded = ValueDecoder::new(Limits::default()).decode(&mut bytes).expect("reply was just encoded");
    decoded.expect("reply is complete")
}

/// `step` is 2 for hashes and 1 for sets.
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

/// Ignores float formatting: Redis 7.0 prints 17 digits and we print the shortest form.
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

fn normalize_numbers(value: &Value) -> Value {
    match (value, number(value)) {
        (Value::Array(values), _) => Value::Array(values.iter().map(normalize_numbers).collect()),
        // Adding zero turns -0 into 0.
        (_, Some(number)) => Value::bulk((number + 0.0).to_string()),
        _ => value.clone(),
    }
}

/// Fields that Redis 7.0 lacks, or that depend on its memory layout or the current time.
const IGNORED_FIELDS: &[&[u8]] =
    &[b"radix-tree-keys", b"radix-tree-nodes", b"lag", b"idle", b"inactive", b"seen-time", b"active-time"];

/// Fields that we omit while they have these values, for the sake of clients that predate them.
const OMITTED_DEFAULTS: [(&str, i64); 7] = [
    ("idmp-duration", 100),
    ("idmp-maxsize", 100),
    ("pids-tracked", 0),
    ("iids-tracked", 0),
    ("iids-added", 0),
    ("iids-duplicates", 0),
    ("nacked-count", 0),
];

pub fn same_streams(one: &Value, other: &Value) -> bool {
    let comparable = |value: &Value| -> Option<Vec<Value>> {
        let Value::Array(elements) = value else { return None };
        let is_ignored = |pair: &&[Value]| match pair {
            [Value::Bulk(name), ..] if IGNORED_FIELDS.contains(&&name[..]) => true,
            [Value::Bulk(name), Value::Integer(value)] => {
                OMITTED_DEFAULTS.iter().any(|(omitted, default)| name == omitted && value == default)
            }
            _ => false,
        };
        Some(elements.chunks(2).filter(|pair| !is_ignored(pair)).flatten().cloned().collect())
    };
    // A pending entry: id, consumer, time and delivery count. Even a small time needs a tolerance.
    if let (Value::Array(one), Value::Array(other)) = (one, other)
        && let [Value::Bulk(_), Value::Bulk(_), Value::Integer(ours), Value::Integer(_)] = &one[..]
        && let [_, _, Value::Integer(theirs), _] = &other[..]
    {
        return one[..2] == other[..2] && one[3] == other[3] && ours.abs_diff(*theirs) < 5000;
    }
    match (one, other) {
        // Only wall-clock timestamps in milliseconds are this large.
        (Value::Integer(one), Value::Integer(other)) => {
            one == other || one.abs_diff(*other) < 5000 && *one > 1 << 40
        }
        _ => match (comparable(one), comparable(other)) {
            (Some(one), Some(other)) => {
                one.len() == other.len()
                    && one.iter().zip(&other).all(|(one, other)| same_streams(one, other))
            }
            _ => one == other,
        },
    }
}

/// A command for Redis that must precede this one. Its reply is 1 if a key is a hash table or skip list,
/// whose order differs from run to run. So does that of a small set of strings that was computed from a hash
/// table, which its encoding does not show. The module `order` compares the order of such sets.
pub fn order_probe(arguments: &[Bytes]) -> Vec<Bytes> {
    const SCRIPT: &str = "for _, key in ipairs(KEYS) do local encoding = redis.call('OBJECT', 'ENCODING', key) \
        if encoding == 'hashtable' or encoding == 'skiplist' then return 1 end \
        if encoding == 'listpack' and redis.call('TYPE', key).ok == 'set' then return 1 end end";
    let spec = command(arguments);
    let keys = spec
        .check_arity(arguments)
        .and_then(|()| consort_data::route::keys_of(spec, arguments))
        .unwrap_or_default();
    let head = ["EVAL".into(), SCRIPT.into(), keys.len().to_string().into()];
    head.into_iter().chain(keys.iter().map(|index| arguments[*index].clone())).collect()
}

/// Whether this RESP2 reply is a random choice. One with fewer elements than requested has all of them.
pub fn is_random(arguments: &[Bytes], reply: &Value) -> bool {
    let count = arguments.get(2).and_then(|count| std::str::from_utf8(count).ok()?.parse::<usize>().ok());
    let is_whole =
        |count: usize| matches!(reply, Value::Array(all) if all.len() / (arguments.len() - 2) < count);
    matches!(command(arguments).name, "hrandfield" | "srandmember" | "zrandmember" | "randomkey")
        && !count.is_some_and(is_whole)
}

/// Allows for elapsed time and intended differences. `probed` is the reply to the [`order_probe`].
pub fn agree(arguments: &[Bytes], ours: &Value, theirs: &Value, probed: &Value) -> bool {
    let is_unordered = *probed == Value::Integer(1);
    let ours = &via_resp2(ours);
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
    let same_in_any_order =
        |step| sorted_reply(&normalize_numbers(ours), step) == sorted_reply(&normalize_numbers(theirs), step);
    match command(arguments).name {
        "hgetall" | "hscan" if is_unordered => return sorted_reply(ours, 2) == sorted_reply(theirs, 2),
        "hkeys" | "hvals" | "smembers" | "spop" | "sunion" | "sinter" | "sdiff" | "sscan" if is_unordered => {
            return sorted_reply(ours, 1) == sorted_reply(theirs, 1);
        }
        "zscan" if is_unordered => return same_in_any_order(2),
        // The choice of elements is compared in `distributions`.
        "hrandfield" | "srandmember" | "zrandmember" if is_unordered || is_random(arguments, theirs) => {
            return !ours.is_error() && length(ours) == length(theirs);
        }
        "sort"
            if is_unordered
                && arguments.iter().any(|word| word == "nosort")
                && !EQUAL_SCORES.iter().any(|key| arguments[1] == key) =>
        {
            return sorted_reply(ours, 1) == sorted_reply(theirs, 1);
        }
        // Redis 7.0 treats any number as out of range if an earlier command just had a range error. Redis 8.8
        // refuses the empty string, which we have to accept in imports.
        "sort" | "sort_ro" if matches!(theirs, Value::Error(text) if text.starts_with("ERR One or more scores")) =>
        {
            return true;
        }
        name if name.starts_with('z') || name.starts_with("geo") => return same_numbers(ours, theirs),
        // Redis 7.2 added the command name to this error, and 7.4 added `+`.
        "xread" | "xreadgroup" if starts_with(theirs, "ERR Unbalanced") => {
            return starts_with(ours, "ERR Unbalanced");
        }
        "xread" | "xreadgroup" if starts_with(theirs, "ERR Invalid stream ID") => {
            return arguments.iter().any(|argument| argument == "+");
        }
        name if name.starts_with('x') && !ours.is_error() => return same_streams(ours, theirs),
        _ => {}
    }
    // We truncate a long unknown option in the error message.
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
        // These may succeed if the generator drops an argument. `compare_state` and `examples` check replies.
        "scan" | "memory" | "object" => !ours.is_error() && !theirs.is_error(),
        // Only Redis has multiple databases.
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
