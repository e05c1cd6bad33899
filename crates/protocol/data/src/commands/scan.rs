//! Iteration over the keys of a partition: `SCAN`, `KEYS`, `RANDOMKEY`.
//!
//! A `SCAN` cursor is a table position without its low bits, so that it fits in 53 bits: some clients store
//! it in a signed or floating-point number. Keys whose positions differ only in the dropped bits are returned
//! together, so every key before a cursor has been returned. The lowest bits hold a [`ScanGeneration`].

use bytes::Bytes;
use consort_resp::Value;

use super::{integer, is_word};
use crate::collection::{Element, Kind};
use crate::context::{Context, Key};
use crate::database::{self, Selection, name_of};
use crate::errors;
use crate::glob::Pattern;
use crate::location::KeyLocation;
use crate::number::{parse_integer, splitmix64};
use crate::slot::SLOTS;
use crate::table::{HASH_BITS, Position, first_position, slot_of};

const DROPPED_BITS: u32 = 11;

/// The first cursor for keyspaces with their own groups. Such a cursor holds the keyspace number, the slot,
/// some hash bits and a trailing zero bit, which keeps its 54 bits exact in floating point.
const KEYSPACE_CURSOR_BASE: u64 = 1 << 53;
const KEYSPACE_HASH_BITS: u32 = 22;
const SLOT_BITS: u32 = 14;
const GENERATION_MASK: u64 = 0b1_1110;

/// The number of keys of other databases that one `SCAN` passes over, unless its `COUNT` is larger.
const MAX_SKIPPED_KEYS: usize = 10_000;

/// The number of random draws before `RANDOMKEY` falls back to reading the keys in order.
pub(super) const MAX_DRAWS: u64 = 100;

/// Changes when keys move to groups that come earlier in a scan. A scan in progress may have passed their new
/// place, so it starts again. The default matches any other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanGeneration(u64);

impl ScanGeneration {
    pub fn after(moves: u16) -> ScanGeneration {
        ScanGeneration((1 + u64::from(moves) % (GENERATION_MASK >> 1)) << 1)
    }

    /// Adds the generation to a cursor from a table.
    pub fn mark(self, cursor: Bytes) -> Bytes {
        match parse_integer(&cursor) {
            Some(number @ 1..) if self.0 != 0 => {
                (number as u64 & !GENERATION_MASK | self.0).to_string().into()
            }
            _ => cursor,
        }
    }

    /// Where a client's scan continues.
    pub fn resume(self, cursor: &Bytes) -> Bytes {
        let marked = parse_integer(cursor).map_or(0, |number| number as u64 & GENERATION_MASK);
        let is_outdated = self.0 != 0 && marked != 0 && marked != self.0 && parse_cursor(cursor).is_ok();
        if is_outdated { "0".into() } else { cursor.clone() }
    }
}

pub(crate) fn cursor_of_location(location: KeyLocation) -> u64 {
    cursor_of(location.keyspace, first_position(location.slot))
}

pub(crate) fn parse_cursor(argument: &[u8]) -> Result<(KeyLocation, Position), Value> {
    let digits = std::str::from_utf8(argument).ok().filter(|text| text.bytes().all(|b| b.is_ascii_digit()));
    let cursor: u64 = digits.and_then(|text| text.parse().ok()).ok_or(errors::INVALID_CURSOR)?;
    let cursor = cursor & !GENERATION_MASK;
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
    omits_values: bool,
}

impl<'a> Options<'a> {
    /// `kind` is `None` for keys.
    fn parse(arguments: &'a [Bytes], kind: Option<Kind>) -> Result<Self, Value> {
        let mut options = Options { pattern: None, count: 10, type_name: None, omits_values: false };
        let mut rest = arguments.iter();
        while let Some(word) = rest.next() {
            if is_word(word, "NOVALUES") {
                options.omits_values =
                    if kind == Some(Kind::Hash) { true } else { return Err(errors::NO_VALUES) };
                continue;
            }
            if is_word(word, "NOSCORES") {
                options.omits_values =
                    if kind == Some(Kind::SortedSet) { true } else { return Err(errors::NO_SCORES) };
                continue;
            }
            let value = rest.next().ok_or(errors::SYNTAX)?;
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
        self.pattern.as_ref().is_none_or(|pattern| pattern.matches(name_of(key.key)))
            && self.type_name.is_none_or(is_type)
    }
}

pub(crate) fn count_of(arguments: &[Bytes]) -> Result<usize, Value> {
    Ok(Options::parse(&arguments[2..], None)?.count)
}

pub(crate) fn scan(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let (KeyLocation { keyspace, .. }, from) = parse_cursor(&arguments[1])?;
    let options = Options::parse(&arguments[2..], None)?;
    let mut keys = Vec::new();
    let mut next = cursor_after(keyspace, context.slots().1);
    let mut last = None;
    let selected = Selection::of(arguments).database;
    let (mut visited, mut skipped, total) = (0, 0, context.key_count(selected));
    for (position, key) in context.keys_from(from) {
        if visited == total {
            break;
        }
        let here = cursor_of(keyspace, position);
        let is_enough = visited >= options.count || skipped >= options.count.max(MAX_SKIPPED_KEYS);
        if is_enough && last != Some(here) {
            next = here;
            break;
        }
        last = Some(here);
        if selected != database::ALL && database::number_of(key.key) != selected {
            skipped += 1;
            continue;
        }
        visited += 1;
        if options.accepts(key, context) && is_live(context, key) {
            keys.push(if selected == database::ALL { Value::Bulk(key.to_bytes()) } else { name(key) });
        }
    }
    Ok(Value::Array(vec![Value::bulk(next.to_string()), Value::Array(keys)]))
}

pub(crate) fn keys(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let (pattern, mut keys) = (Pattern::parse(&arguments[1])?, Vec::new());
    for key in context.keys_in(Selection::of(arguments).database) {
        if pattern.matches(name_of(key.key)) && is_live(context, key) {
            keys.push(name(key));
        }
    }
    Ok(Value::Array(keys))
}

pub(crate) fn randomkey(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let (selected, seed) = (Selection::of(arguments).database, splitmix64(context.seed));
    let Some(rank) = seed.checked_rem(context.key_count(selected) as u64) else { return Ok(Value::Null) };
    let mut drawn =
        (0..MAX_DRAWS).filter_map(|draw| context.key_at_rank(splitmix64(seed.wrapping_add(draw))));
    let found = drawn.find(|key| {
        database::number_of(key.key) == selected
            && !key.is_expired(context.now_ms())
            && !context.is_hidden(key.key)
    });
    // Nearly all keys are in other databases or have expired. An empty result is valid only once the expired
    // keys are deleted.
    let found = found.or_else(|| {
        let mut keys = context.keys_in(selected).skip(rank as usize).chain(context.keys_in(selected));
        keys.find(|key| is_live(context, *key))
    });
    Ok(found.map_or(Value::Null, name))
}

/// Records an expired key for deletion.
fn is_live(context: &mut Context<'_>, key: Key<'_>) -> bool {
    if context.is_hidden(key.key) {
        return false;
    }
    let is_expired = key.is_expired(context.now_ms());
    if is_expired {
        context.found_expired(key.to_bytes());
    }
    !is_expired
}

fn name(key: Key<'_>) -> Value {
    Value::Bulk(Bytes::copy_from_slice(name_of(key.key)))
}

pub(super) fn cursor_of(keyspace: u16, position: Position) -> u64 {
    let cursor = match keyspace {
        0 => position >> DROPPED_BITS,
        _ => {
            let high_bits = position >> (HASH_BITS - KEYSPACE_HASH_BITS);
            KEYSPACE_CURSOR_BASE
                + ((u64::from(keyspace) << (KEYSPACE_HASH_BITS + SLOT_BITS) | high_bits) << 1)
        }
    };
    cursor & !(GENERATION_MASK | 1)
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
    let options = Options::parse(&arguments[3..], Some(kind))?;
    if options.type_name.is_some() {
        return Err(errors::SYNTAX);
    }
    let (mut elements, next) = found.scan(cursor, options.count);
    elements.retain(|element| options.pattern.as_ref().is_none_or(|pattern| pattern.matches(element.name)));
    let size = |one: &Element<'_>| one.name.len() + if options.omits_values { 0 } else { one.value.len() };
    context.reserve_from(&found, || elements.iter().map(size))?;
    let mut out = Vec::new();
    for element in elements {
        match options.omits_values {
            true => out.push(Value::Bulk(Bytes::copy_from_slice(element.name))),
            false => put(element, &mut out),
        }
    }
    Ok(Value::Array(vec![Value::bulk(next.to_string()), Value::Array(out)]))
}
