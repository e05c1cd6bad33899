//! Iteration over the keys of a partition: `SCAN`, `KEYS`, `RANDOMKEY`.
//!
//! A `SCAN` cursor is a table position without its low bits, so that it fits in 53 bits: some clients store
//! it in a signed or floating-point number. Keys whose positions differ only in the dropped bits are returned
//! together, so every key before a cursor has been returned.

use bytes::Bytes;
use consort_resp::Value;

use super::{integer, is_word};
use crate::collection::{Element, Kind};
use crate::context::{Context, Key};
use crate::errors;
use crate::glob::Pattern;
use crate::route::KeyLocation;
use crate::slot::SLOTS;
use crate::table::{HASH_BITS, Position, first_position, slot_of};

const DROPPED_BITS: u32 = 11;

/// The first cursor for keyspaces with their own groups. Such a cursor holds the keyspace number, the slot,
/// some hash bits and a trailing zero bit, which keeps its 54 bits exact in floating point.
const KEYSPACE_CURSOR_BASE: u64 = 1 << 53;
const KEYSPACE_HASH_BITS: u32 = 22;
const SLOT_BITS: u32 = 14;

/// The number of random draws before `RANDOMKEY` falls back to the first live key.
const MAX_DRAWS: u64 = 100;

pub(crate) fn cursor_of_location(location: KeyLocation) -> u64 {
    cursor_of(location.keyspace, first_position(location.slot))
}

pub(crate) fn parse_cursor(argument: &[u8]) -> Result<(KeyLocation, Position), Value> {
    let digits = std::str::from_utf8(argument).ok().filter(|text| text.bytes().all(|b| b.is_ascii_digit()));
    let cursor: u64 = digits.and_then(|text| text.parse().ok()).ok_or(errors::INVALID_CURSOR)?;
    if cursor >= KEYSPACE_CURSOR_BASE {
        let packed = (cursor - KEYSPACE_CURSOR_BASE) >> 1;
        let keyspace =
            u16::try_from(packed >> (KEYSPACE_HASH_BITS + SLOT_BITS)).map_err(|_| errors::INVALID_CURSOR)?;
        if keyspace == 0 || cursor & 1 == 1 {
            return Err(errors::INVALID_CURSOR);
        }
        let position =
            (packed & ((1 << (KEYSPACE_HASH_BITS + SLOT_BITS)) - 1)) << (HASH_BITS - KEYSPACE_HASH_BITS);
        return Ok((KeyLocation { keyspace, slot: slot_of(position) }, position));
    }
    let slot = cursor >> (HASH_BITS - DROPPED_BITS);
    if slot >= u64::from(SLOTS) {
        return Err(errors::INVALID_CURSOR);
    }
    Ok((KeyLocation { keyspace: 0, slot: slot as u16 }, cursor << DROPPED_BITS))
}

struct Options<'a> {
    pattern: Option<Pattern>,
    count: usize,
    type_name: Option<&'a Bytes>,
}

impl<'a> Options<'a> {
    fn parse(arguments: &'a [Bytes]) -> Result<Self, Value> {
        let mut options = Options { pattern: None, count: 10, type_name: None };
        for pair in arguments.chunks(2) {
            let [word, value] = pair else { return Err(errors::SYNTAX) };
            match () {
                () if is_word(word, "MATCH") => options.pattern = Some(Pattern::parse(value)?),
                () if is_word(word, "TYPE") => options.type_name = Some(value),
                () if is_word(word, "COUNT") => {
                    let count = integer(value)?;
                    options.count =
                        usize::try_from(count).ok().filter(|&count| count > 0).ok_or(errors::SYNTAX)?;
                }
                () => return Err(errors::SYNTAX),
            }
        }
        Ok(options)
    }

    fn accepts(&self, key: Key<'_>, context: &Context<'_>) -> bool {
        let is_type = |name| context.type_name(key.key).is_some_and(|actual| is_word(name, actual));
        self.pattern.as_ref().is_none_or(|pattern| pattern.matches(key.key))
            && self.type_name.is_none_or(is_type)
    }
}

pub(crate) fn scan(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let (KeyLocation { keyspace, .. }, from) = parse_cursor(&arguments[1])?;
    let options = Options::parse(&arguments[2..])?;
    let mut keys = Vec::new();
    let mut next = cursor_after(keyspace, context.slots().1);
    let mut last = None;
    for (visited, (position, key)) in context.keys_from(from).enumerate() {
        let here = cursor_of(keyspace, position);
        if visited >= options.count && last != Some(here) {
            next = here;
            break;
        }
        last = Some(here);
        if options.accepts(key, context) {
            push_if_live(context, key, &mut keys);
        }
    }
    Ok(Value::Array(vec![Value::bulk(next.to_string()), Value::Array(keys)]))
}

pub(crate) fn keys(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let (pattern, mut keys) = (Pattern::parse(&arguments[1])?, Vec::new());
    for (_, key) in context.keys_from(0) {
        if pattern.matches(key.key) {
            push_if_live(context, key, &mut keys);
        }
    }
    Ok(Value::Array(keys))
}

pub(crate) fn randomkey(context: &mut Context<'_>, _: &[Bytes]) -> Result<Value, Value> {
    for draw in 0..MAX_DRAWS {
        match context.key_at_rank(splitmix64(splitmix64(context.seed).wrapping_add(draw))) {
            Some(key) if !key.is_expired(context.now_ms) => return Ok(Value::Bulk(key.to_bytes())),
            Some(_) => {}
            None => return Ok(Value::Null),
        }
    }
    // Nearly all keys have expired. An empty result is valid only once they are deleted.
    let mut found = Vec::new();
    for (_, key) in context.keys_from(0) {
        push_if_live(context, key, &mut found);
        if let Some(key) = found.pop() {
            return Ok(key);
        }
    }
    Ok(Value::Null)
}

fn push_if_live(context: &mut Context<'_>, key: Key<'_>, keys: &mut Vec<Value>) {
    if key.is_expired(context.now_ms) {
        context.found_expired(key.to_bytes());
    } else {
        keys.push(Value::Bulk(key.to_bytes()));
    }
}

fn cursor_of(keyspace: u16, position: Position) -> u64 {
    match keyspace {
        0 => position >> DROPPED_BITS,
        _ => {
            let high_bits = position >> (HASH_BITS - KEYSPACE_HASH_BITS);
            KEYSPACE_CURSOR_BASE
                + ((u64::from(keyspace) << (KEYSPACE_HASH_BITS + SLOT_BITS) | high_bits) << 1)
        }
    }
}

/// The cursor that follows a partition ending at `last_slot`; 0 ends the scan.
fn cursor_after(keyspace: u16, last_slot: u16) -> u64 {
    match last_slot + 1 {
        SLOTS => 0,
        slot => cursor_of_location(KeyLocation { keyspace, slot }),
    }
}

/// `HSCAN`, `SSCAN` and `ZSCAN`. A small collection is returned whole.
pub(super) fn element_scan(
    context: &mut Context<'_>,
    arguments: &[Bytes],
    kind: Kind,
    put: impl Fn(Element<'_>, &mut Vec<Value>),
) -> Result<Value, Value> {
    let digits =
        std::str::from_utf8(&arguments[2]).ok().filter(|text| text.bytes().all(|b| b.is_ascii_digit()));
    let cursor: u64 = digits.and_then(|text| text.parse().ok()).ok_or(errors::INVALID_CURSOR)?;
    let found = context.collection(&arguments[1], kind)?;
    // As in Redis, options are not validated if the key is missing.
    let Some(found) = found else {
        return Ok(Value::Array(vec![Value::bulk("0"), Value::Array(Vec::new())]));
    };
    let options = Options::parse(&arguments[3..])?;
    if options.type_name.is_some() {
        return Err(errors::SYNTAX);
    }
    let (elements, next) = found.scan(cursor, options.count);
    let mut out = Vec::new();
    for element in elements {
        if options.pattern.as_ref().is_none_or(|pattern| pattern.matches(element.name)) {
            put(element, &mut out);
        }
    }
    Ok(Value::Array(vec![Value::bulk(next.to_string()), Value::Array(out)]))
}

/// Decorrelates consecutive seeds.
pub(crate) fn splitmix64(seed: u64) -> u64 {
    let mixed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
