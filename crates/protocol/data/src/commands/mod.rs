//! Command implementations, grouped by topic. Each is a [`Handler`](crate::context::Handler): it reads keys,
//! resolves everything that depends on time, randomness or the previous value, records absolute changes and
//! returns the reply.
//!
//! Intentional differences from Redis:
//! - `INCRBYFLOAT` uses exact decimal arithmetic, whereas Redis rounds in 80-bit floating point. It refuses
//!   numbers outside the range of `f64`.
//! - `OBJECT ENCODING` reports the encoding that Redis would choose for a newly set value; in Redis it also
//!   depends on the value's history. `OBJECT REFCOUNT` is 1 and `OBJECT IDLETIME` is 0: neither is tracked.
//! - A key expires exactly at its expiry time, whereas Redis keeps it for the rest of that millisecond. `SET`
//!   with an expiry in the past deletes the key immediately.
//! - Error messages echo at most 128 bytes of client input.
//! - Glob patterns that cannot be matched in linear time are refused (`glob::Pattern`).
//! - `SCAN` cursors differ.
//! - Scores are printed with the fewest digits that round-trip, as in Redis 7.2; -0 is 0. An empty score
//!   bound (`(`) is an error, whereas Redis treats it as 0. `ZRANGEBYLEX` over members with different scores
//!   compares members only.
//! - Hashes, sets and sorted sets return elements in a different order where Redis guarantees none.
//! - `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER` refuse to return more than 2^20 elements with repetition.
//! - `PFCOUNT` never writes, whereas Redis caches the count in the string. `PFADD` rejects every corrupt
//!   string, whereas Redis checks only part of it.
//! - `SORT ... ALPHA` compares bytes regardless of locale; elements with equal `BY` values keep their order.
//! - `RESTORE` rejects a payload with trailing bytes and a hash with a duplicate field.
//! - The strings in a reply, or in all replies of a transaction, are limited to 512 MB; larger requests are
//!   refused.

pub(crate) mod bit;
pub(crate) mod bitfield;
pub(crate) mod bitop;
pub(crate) mod blocking;
pub(crate) mod compare;
pub(crate) mod conflict;
pub(crate) mod counter;
pub(crate) mod dump;
mod edit;
pub(crate) mod expire;
pub(crate) mod expiring;
pub(crate) mod geo;
pub(crate) mod hash;
pub(crate) mod hash_expiry;
pub(crate) mod hyperloglog;
pub(crate) mod increx;
pub(crate) mod inspect;
pub(crate) mod keyspace;
pub(crate) mod lcs;
pub(crate) mod list;
pub(crate) mod listing;
pub(crate) mod migrate;
pub(crate) mod multi_key;
mod random;
mod repeated_keys;
pub(crate) mod scan;
pub(crate) mod set;
pub(crate) mod sort;
pub(crate) mod sorted_set;
pub(crate) mod stream;
pub(crate) mod string;

use bytes::Bytes;
use consort_resp::Value;

use crate::errors;
use crate::number::parse_integer;
use crate::view::FoundString;

fn integer(argument: &[u8]) -> Result<i64, Value> {
    parse_integer(argument).ok_or(errors::NOT_INTEGER)
}

pub(crate) fn is_word(argument: &Bytes, word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

fn decode_hex(digits: &[u8]) -> Option<Bytes> {
    let byte = |pair: &[u8]| {
        let pair =
            std::str::from_utf8(pair).ok().filter(|pair| pair.bytes().all(|b| b.is_ascii_hexdigit()))?;
        u8::from_str_radix(pair, 16).ok()
    };
    if digits.len().is_multiple_of(2) { digits.chunks_exact(2).map(byte).collect() } else { None }
}

fn bulk_or_null(found: Option<&FoundString<'_>>) -> Value {
    found.map_or(Value::Null, |found| Value::Bulk(found.to_bytes()))
}

/// Most commands treat such a range as empty, even if both indexes fall before the first element.
fn is_inverted_range(start: i64, end: i64) -> bool {
    start < 0 && end < 0 && start > end
}

/// Inclusive; negative indexes count from the end. `None` if the range is empty.
fn clamp_range(start: i64, end: i64, length: u64) -> Option<(u64, u64)> {
    let length = length as i64;
    let from_start = |index: i64| if index < 0 { index.saturating_add(length) } else { index }.max(0);
    let (start, end) = (from_start(start), from_start(end).min(length - 1));
    (start <= end).then_some((start as u64, end as u64))
}

/// Like [`clamp_range`], for list indexes and ranks: an end before the first element makes the range empty.
fn element_range(start: i64, end: i64, length: usize) -> Option<(usize, usize)> {
    if end < 0 && end.saturating_add(length as i64) < 0 {
        return None;
    }
    clamp_range(start, end, length as u64).map(|(start, end)| (start as usize, end as usize))
}

/// Splits `numkeys key [key ...]` into the keys and the remaining arguments.
fn counted_keys(arguments: &[Bytes]) -> Result<(&[Bytes], &[Bytes]), Value> {
    let count = arguments
        .first()
        .and_then(|count| parse_integer(count))
        .and_then(|count| usize::try_from(count).ok());
    match count {
        Some(count) if count > 0 => arguments[1..].split_at_checked(count).ok_or(errors::SYNTAX),
        _ => Err(errors::NUMKEYS_POSITIVE),
    }
}

fn pop_count(options: &[Bytes]) -> Result<usize, Value> {
    match options {
        [] => Ok(1),
        [word, count, more @ ..] if is_word(word, "COUNT") => {
            let count = parse_integer(count).and_then(|count| usize::try_from(count).ok());
            let count = count.filter(|&count| count > 0).ok_or(errors::COUNT_POSITIVE)?;
            if more.is_empty() { Ok(count) } else { Err(errors::SYNTAX) }
        }
        _ => Err(errors::SYNTAX),
    }
}

#[cfg(test)]
mod tests;
