//! What a key holds as bytes that Redis and Valkey understand: what `DUMP` gives and `RESTORE` takes. It is the encoding of their snapshots (RDB), with
//! the version of that and a checksum behind it.
//!
//! Written is the plainest form, which all of them read from Redis 4 on (streams: from 7 on); read is every form up to Redis 8.8 and Valkey 9.1. What is read may come from
//! anybody: it is looked through to its end, and counts only as a whole.
//!
//! Where to read next: `packed` (short collections), `stream`, `snapshot` (all keys in one file). The server reads whole snapshots by the same rules.

pub mod packed;
mod snapshot;
mod stream;

use std::borrow::Cow;

use bytes::Bytes;
use consort_resp::Value;
use crc::{CRC_64_REDIS, Crc};

use self::packed::{Rest, Wrong};
pub use self::snapshot::Snapshot;
use crate::collection::{Element, Kind, score};
use crate::context::MOST_BYTES;
use crate::errors;
use crate::number::Decimal;
use crate::table::Table;
use crate::view::{Found, View};

static CRC64: Crc<u64, crc::Table<16>> = Crc::<u64, crc::Table<16>>::new(&CRC_64_REDIS);

/// That of the last bytes of what `DUMP` and `FUNCTION DUMP` give.
pub fn checksum(bytes: &[u8]) -> u64 {
    CRC64.checksum(bytes)
}

/// That which brought scores of eight bytes.
const VERSION: u16 = 8;
/// That of Redis 7.0, in which streams know how many entries they ever had.
const STREAM_VERSION: u16 = 10;
/// The latest of Redis that is known, and that of Valkey.
const LATEST_VERSION: u16 = 14;
const VALKEY_VERSION: u16 = 80;
/// Version and checksum.
const TAIL_BYTES: usize = 2 + 8;

const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const OLD_SORTED_SET: u8 = 3;
const HASH: u8 = 4;
const SORTED_SET: u8 = 5;
const LIST_OF_PACKS: u8 = 18;
const STREAM: u8 = 19;

/// An element counts as so many bytes more, for what is needed to look it through.
const ELEMENT_BYTES: usize = 48;
const TOO_LARGE: Wrong = "a collection that is too large";

/// The type that is written so, if it is one that there is here and not a string.
pub fn kind_of(code: u8) -> Option<Kind> {
    match code {
        LIST | 10 | 14 | LIST_OF_PACKS => Some(Kind::List),
        SET | 11 | 20 => Some(Kind::Set),
        OLD_SORTED_SET | SORTED_SET | 12 | 17 => Some(Kind::SortedSet),
        HASH | 13 | 16 => Some(Kind::Hash),
        15 | 19 | 21 | 26 | 27 => Some(Kind::Stream),
        _ => None,
    }
}

/// Is the number of its elements, pairs or packed pieces before them?
pub fn is_counted(code: u8) -> bool {
    matches!(code, LIST..=SORTED_SET | 14 | 15 | LIST_OF_PACKS | 19 | 21 | 26 | 27)
}

/// What was read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Restored {
    String(Vec<u8>),
    /// The elements, packed as [`collection`](crate::collection) has them.
    Collection(Kind, Vec<u8>),
}

/// What a key holds, as `RESTORE ... ABSTTL` takes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dumped {
    /// What `DUMP` gives.
    pub payload: Bytes,
    /// When the key ends, in milliseconds since 1970.
    pub expire_at_ms: Option<u64>,
}

impl Dumped {
    /// Of a key that is in the table, though its time may be over.
    pub fn of(table: &Table, key: &[u8]) -> Option<Dumped> {
        let expire_at_ms = table.get(key)?.expire_at_ms;
        let payload = write(&View::new(table, None, 0).find(None, key)?).into();
        Some(Dumped { payload, expire_at_ms })
    }
}

/// The bytes for what a key holds.
pub(crate) fn write(found: &Found<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    match found {
        Found::String(string) => {
            out.push(STRING);
            put_string(&mut out, &string.bytes());
        }
        Found::Collection(collection) => {
            out.push(match collection.kind {
                Kind::List => LIST,
                Kind::Set => SET,
                Kind::SortedSet => SORTED_SET,
                Kind::Hash => HASH,
                Kind::Stream => {
                    out.push(STREAM);
                    stream::write(collection, &mut out);
                    return close(out, STREAM_VERSION);
                }
            });
            put_length(&mut out, collection.len());
            for Element { name, value } in collection.elements() {
                if collection.kind != Kind::List {
                    put_string(&mut out, name);
                }
                match collection.kind {
                    Kind::List | Kind::Hash => put_string(&mut out, value),
                    Kind::SortedSet => out.extend_from_slice(&score::decode(value).to_le_bytes()),
                    Kind::Set | Kind::Stream => {}
                }
            }
        }
    }
    close(out, VERSION)
}

/// Puts version and checksum behind a value.
fn close(mut out: Vec<u8>, version: u16) -> Vec<u8> {
    out.extend_from_slice(&version.to_le_bytes());
    let checksum = checksum(&out);
    out.extend_from_slice(&checksum.to_le_bytes());
    out
}

fn put_string(out: &mut Vec<u8>, bytes: &[u8]) {
    put_length(out, bytes.len());
    out.extend_from_slice(bytes);
}

fn put_length(out: &mut Vec<u8>, length: usize) {
    put_number(out, length as u64);
}

/// Numbers are written like lengths.
fn put_number(out: &mut Vec<u8>, length: u64) {
    match length {
        0..0x40 => out.push(length as u8),
        0x40..0x4000 => out.extend_from_slice(&(0x4000 | length as u16).to_be_bytes()),
        _ => match u32::try_from(length) {
            Ok(length) => {
                out.push(0x80);
                out.extend_from_slice(&length.to_be_bytes());
            }
            Err(_) => {
                out.push(0x81);
                out.extend_from_slice(&length.to_be_bytes());
            }
        },
    }
}

/// Reads such bytes. The elements of a list come to stand at these positions.
///
/// # Errors
/// The reply that says what is wrong with them.
pub(crate) fn read(bytes: &[u8], positions: &mut dyn Iterator<Item = Vec<u8>>) -> Result<Restored, Value> {
    let (value, tail) =
        bytes.len().checked_sub(TAIL_BYTES).map(|end| bytes.split_at(end)).ok_or(errors::DUMP_CHECKSUM)?;
    let (version, checksum) = tail.split_at(2);
    let version = u16::from_le_bytes([version[0], version[1]]);
    let whole = self::checksum(&bytes[..value.len() + 2]).to_le_bytes();
    if checksum != whole || version > LATEST_VERSION && version != VALKEY_VERSION {
        return Err(errors::DUMP_CHECKSUM);
    }
    let (&code, content) = value.split_first().ok_or(errors::DUMP_FORMAT)?;
    if let Some(other) = other_type(code) {
        return Err(Value::error(format!("ERR Bad data format: it is {other}, which there is not here")));
    }
    read_value(code, content, positions).map_err(|wrong| match wrong {
        TOO_LARGE => errors::COLLECTION_TOO_LARGE,
        _ => errors::DUMP_FORMAT,
    })
}

/// What is written so that cannot be taken.
fn other_type(code: u8) -> Option<&'static str> {
    match code {
        6 | 7 => Some("something of a module"),
        15 | 19 | 21 | 26 | 27 => Some("a stream"),
        22 | 24 | 25 => Some("a hash with fields that end"),
        28 => Some("an array"),
        _ => None,
    }
}

fn read_value(
    code: u8,
    content: &[u8],
    positions: &mut dyn Iterator<Item = Vec<u8>>,
) -> Result<Restored, Wrong> {
    let mut rest = Rest(content);
    let restored = if code == STRING {
        Restored::String(string(&mut rest)?.into_owned())
    } else {
        let kind = kind_of(code).ok_or("a value of an unknown type")?;
        let mut elements = Elements { kind, content: Vec::new(), name: None, bytes: 0, positions };
        let count = if is_counted(code) { length(&mut rest)? } else { 1 };
        for _ in 0..count {
            read_part(code, &mut rest, &mut elements)?;
        }
        let Elements { content, name: None, .. } = elements else { return Err("half a pair") };
        // That each name is there once.
        kind.check_content(&content).map_err(|_| "elements that there cannot be")?;
        if content.is_empty() {
            return Err("a collection without elements");
        }
        Restored::Collection(kind, content)
    };
    if rest.0.is_empty() { Ok(restored) } else { Err("more than a value") }
}

/// An element, a pair, or a packed piece with many.
fn read_part(code: u8, rest: &mut Rest<'_>, elements: &mut Elements<'_>) -> Result<(), Wrong> {
    if code == LIST_OF_PACKS && length(rest)? == 1 {
        return elements.add(&string(rest)?);
    }
    let first = string(rest)?;
    let each: packed::Each<'_> = &mut |part| elements.add(&part);
    match code {
        LIST | SET => each(first.into_owned().into()),
        HASH => {
            each(first.into_owned().into())?;
            each(string(rest)?.into_owned().into())
        }
        OLD_SORTED_SET => {
            let score = match rest.byte()? {
                253 => return Err("a score that is not a number"),
                254 => &b"inf"[..],
                255 => b"-inf",
                length => rest.take(length.into())?,
            };
            elements.add(&first)?;
            elements.add(score)
        }
        SORTED_SET => {
            let score = rest.number(8)? as u64;
            elements.add_scored(&first, f64::from_bits(score))
        }
        11 => packed::intset(&first, each),
        10 | 12 | 13 | 14 => packed::ziplist(&first, each),
        _ => packed::listpack(&first, each),
    }
}

/// The elements of a collection, as they come.
struct Elements<'p> {
    kind: Kind,
    content: Vec<u8>,
    /// Of an element whose value is still to come.
    name: Option<Vec<u8>>,
    /// What was taken so far.
    bytes: usize,
    positions: &'p mut dyn Iterator<Item = Vec<u8>>,
}

impl Elements<'_> {
    /// An element, or half of a pair.
    fn add(&mut self, part: &[u8]) -> Result<(), Wrong> {
        match (self.kind, self.name.take()) {
            (Kind::Set, _) => self.put(part, &[]),
            (Kind::Stream, _) => Err("a stream"),
            (Kind::List, _) => {
                let position = self.positions.next().unwrap_or_default();
                self.put(&position, part)
            }
            (Kind::Hash | Kind::SortedSet, None) => {
                self.name = Some(part.to_vec());
                Ok(())
            }
            (Kind::Hash, Some(name)) => self.put(&name, part),
            (Kind::SortedSet, Some(name)) => {
                let score = Decimal::parse(part).ok_or("a score that is not a number")?;
                self.add_scored(&name, score.near())
            }
        }
    }

    fn add_scored(&mut self, member: &[u8], score: f64) -> Result<(), Wrong> {
        if score.is_nan() {
            return Err("a score that is not a number");
        }
        self.put(member, &score::encode(score))
    }

    fn put(&mut self, name: &[u8], value: &[u8]) -> Result<(), Wrong> {
        self.bytes += name.len() + value.len() + ELEMENT_BYTES;
        if self.bytes > MOST_BYTES {
            return Err(TOO_LARGE);
        }
        Element { name, value }.write(&mut self.content);
        Ok(())
    }
}

/// A length, or how a string is encoded in its place.
fn length_or_encoding(rest: &mut Rest<'_>) -> Result<Result<u64, u8>, Wrong> {
    let first = rest.byte()?;
    let number = |bytes: &[u8]| bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
    Ok(Ok(match first {
        0..0x40 => first.into(),
        0x40..0x80 => u64::from(first & 0x3f) << 8 | u64::from(rest.byte()?),
        0x80 => number(rest.take(4)?),
        0x81 => number(rest.take(8)?),
        0xc0.. => return Ok(Err(first & 0x3f)),
        _ => return Err("a length that is none"),
    }))
}

fn length(rest: &mut Rest<'_>) -> Result<u64, Wrong> {
    length_or_encoding(rest)?.map_err(|_| "a string in place of a length")
}

fn string<'a>(rest: &mut Rest<'a>) -> Result<Cow<'a, [u8]>, Wrong> {
    string_up_to(rest, MOST_BYTES)
}

/// Takes a string off the bytes; one that is packed has `most` bytes at the most.
///
/// # Errors
/// There is none, or a longer one.
pub fn take_string<'a>(bytes: &mut &'a [u8], most: usize) -> Result<Cow<'a, [u8]>, Wrong> {
    let mut rest = Rest(bytes);
    let taken = string_up_to(&mut rest, most)?;
    *bytes = rest.0;
    Ok(taken)
}

fn string_up_to<'a>(rest: &mut Rest<'a>, most: usize) -> Result<Cow<'a, [u8]>, Wrong> {
    let digits = |number: i64| Ok(Cow::Owned(number.to_string().into_bytes()));
    match length_or_encoding(rest)? {
        // A length that does not fit becomes one that goes past the end.
        Ok(length) => rest.take(usize::try_from(length).unwrap_or(usize::MAX)).map(Cow::Borrowed),
        Err(0) => digits(rest.number(1)?),
        Err(1) => digits(rest.number(2)?),
        Err(2) => digits(rest.number(4)?),
        Err(3) => {
            let (packed, plain) = (length(rest)?, length(rest)?);
            let plain = usize::try_from(plain).ok().filter(|plain| *plain <= most).ok_or(TOO_LARGE)?;
            let packed = rest.take(usize::try_from(packed).unwrap_or(usize::MAX))?;
            packed::lzf(packed, plain).map(Cow::Owned)
        }
        Err(_) => Err("a string of an unknown encoding"),
    }
}

#[cfg(test)]
mod tests;
