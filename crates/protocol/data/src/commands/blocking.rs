//! Blocking commands. Each handler makes a single non-blocking attempt; the server retries when one of the
//! keys changes, until the timeout.

use bytes::Bytes;
use consort_resp::Value;

use crate::collection::Kind;
use crate::errors;
use crate::number::Decimal;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocking {
    /// The type that one of the keys must hold.
    pub kind: Kind,
    pub keys: Vec<Bytes>,
    /// For streams: the waiter's position in each key.
    pub positions: Vec<Bytes>,
    /// `None` blocks indefinitely.
    pub timeout_ms: Option<u64>,
}

/// `None` if the command does not block or its arguments are invalid, which the handler reports.
pub fn blocking(name: &str, arguments: &[Bytes]) -> Option<Blocking> {
    // Fast path: every command passes through here, and few start with these letters.
    if !name.starts_with(['b', 'x']) {
        return None;
    }
    let last = arguments.len().checked_sub(1)?;
    let (kind, keys, timeout_at) = match name {
        "blpop" | "brpop" => (Kind::List, arguments.get(1..last)?, last),
        "blmove" => (Kind::List, arguments.get(1..2)?, 5),
        "brpoplpush" => (Kind::List, arguments.get(1..2)?, 3),
        "blmpop" => (Kind::List, super::counted_keys(arguments.get(2..)?).ok()?.0, 1),
        "bzpopmin" | "bzpopmax" => (Kind::SortedSet, arguments.get(1..last)?, last),
        "bzmpop" => (Kind::SortedSet, super::counted_keys(arguments.get(2..)?).ok()?.0, 1),
        "xread" => return super::stream::blocking_condition(arguments, false),
        "xreadgroup" => return super::stream::blocking_condition(arguments, true),
        _ => return None,
    };
    let positions = Vec::new();
    Some(Blocking {
        kind,
        keys: keys.to_vec(),
        positions,
        timeout_ms: timeout(arguments.get(timeout_at)?).ok()?,
    })
}

/// Converts seconds to milliseconds; `None` means no timeout.
pub(crate) fn timeout(argument: &Bytes) -> Result<Option<u64>, Value> {
    let seconds = Decimal::parse(argument).ok_or(errors::TIMEOUT_NOT_FLOAT)?.to_f64();
    if seconds < 0.0 {
        return Err(errors::TIMEOUT_NEGATIVE);
    }
    let milliseconds = (seconds * 1000.0).ceil();
    if !milliseconds.is_finite() || milliseconds >= i64::MAX as f64 {
        return Err(errors::TIMEOUT_RANGE);
    }
    Ok((milliseconds > 0.0).then_some(milliseconds as u64))
}
