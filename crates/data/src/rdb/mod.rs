//! The `DUMP` and `RESTORE` payload format of Redis and Valkey: a value in RDB encoding, followed by the RDB
//! version and a checksum.
//!
//! Values are written in the simplest encoding, which Redis 4 and later can read (streams: Redis 7). All
//! encodings up to Redis 8.8 and Valkey 9.1 can be read. Input is untrusted: it is validated completely
//! before any of it is used.
//!
//! Submodules: `packed` (compact collections), `stream`, `snapshot` (whole RDB files). The server parses
//! whole RDB files with the same code.

pub mod packed;
mod snapshot;
mod stream;

use std::borrow::Cow;

use bytes::Bytes;
use consort_resp::Value;
use crc::{CRC_64_REDIS, Crc};

use self::packed::{DecodeError, Input};
pub use self::snapshot::Snapshot;
use crate::collection::{Element, Kind, score};
use crate::context::MAX_BYTES;
use crate::errors;
use crate::number::Decimal;
use crate::table::Table;
use crate::view::{Found, View};

static CRC64: Crc<u64, crc::Table<16>> = Crc::<u64, crc::Table<16>>::new(&CRC_64_REDIS);

/// The checksum that ends the output of `DUMP` and `FUNCTION DUMP`.
pub fn checksum(bytes: &[u8]) -> u64 {
    CRC64.checksum(bytes)
}

/// The RDB version that introduced binary scores.
const VERSION: u16 = 8;
/// The RDB version of Redis 7.0, which added the entries-added counter to streams.
const STREAM_VERSION: u16 = 10;
const LATEST_VERSION: u16 = 14;
const VALKEY_VERSION: u16 = 80;
/// Version and checksum.
const FOOTER_BYTES: usize = 2 + 8;

const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const OLD_SORTED_SET: u8 = 3;
const HASH: u8 = 4;
const SORTED_SET: u8 = 5;
const QUICKLIST_2: u8 = 18;
const STREAM: u8 = 19;

/// The per-element overhead counted towards the size limit, for the memory that validation needs.
const ELEMENT_BYTES: usize = 48;
const TOO_LARGE: DecodeError = "a collection that is too large";

pub fn kind_of(code: u8) -> Option<Kind> {
    match code {
        LIST | 10 | 14 | QUICKLIST_2 => Some(Kind::List),
        SET | 11 | 20 => Some(Kind::Set),
        OLD_SORTED_SET | SORTED_SET | 12 | 17 => Some(Kind::SortedSet),
        HASH | 13 | 16 => Some(Kind::Hash),
        15 | 19 | 21 | 26 | 27 => Some(Kind::Stream),
        _ => None,
    }
}

/// Whether the value starts with a count of its elements, pairs or packed nodes.
pub fn is_counted(code: u8) -> bool {
    matches!(code, LIST..=SORTED_SET | 14 | 15 | QUICKLIST_2 | 19 | 21 | 26 | 27)
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Restored {
    String(Vec<u8>),
    /// The elements in the packed format of [`collection`](crate::collection).
    Collection(Kind, Vec<u8>),
}

/// A key's value and expiry, as `RESTORE ... ABSTTL` takes them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dumped {
    pub payload: Bytes,
    /// Since the Unix epoch.
    pub expire_at_ms: Option<u64>,
}

impl Dumped {
    /// Dumps the key even if it has expired.
    pub fn from_table(table: &Table, key: &[u8]) -> Option<Dumped> {
        let expire_at_ms = table.get(key)?.expire_at_ms;
        let payload = write(&View::new(table, None, 0).find(None, key)?).into();
        Some(Dumped { payload, expire_at_ms })
    }
}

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
                    return append_footer(out, STREAM_VERSION);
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
    append_footer(out, VERSION)
}

fn append_footer(mut out: Vec<u8>, version: u16) -> Vec<u8> {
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

/// List elements take their positions from `positions`.
pub(crate) fn read(bytes: &[u8], positions: &mut dyn Iterator<Item = Vec<u8>>) -> Result<Restored, Value> {
    let (value, tail) =
        bytes.len().checked_sub(FOOTER_BYTES).map(|end| bytes.split_at(end)).ok_or(errors::DUMP_CHECKSUM)?;
    let (version, checksum) = tail.split_at(2);
    let version = u16::from_le_bytes([version[0], version[1]]);
    let expected = self::checksum(&bytes[..value.len() + 2]).to_le_bytes();
    if checksum != expected || version > LATEST_VERSION && version != VALKEY_VERSION {
        return Err(errors::DUMP_CHECKSUM);
    }
    let (&code, content) = value.split_first().ok_or(errors::DUMP_FORMAT)?;
    if let Some(other) = unsupported_type(code) {
        return Err(Value::error(format!("ERR Bad data format: it is {other}, which is not supported")));
    }
    read_value(code, content, positions).map_err(|error| match error {
        TOO_LARGE => errors::COLLECTION_TOO_LARGE,
        _ => errors::DUMP_FORMAT,
    })
}

fn unsupported_type(code: u8) -> Option<&'static str> {
    match code {
        6 | 7 => Some("a module value"),
        15 | 19 | 21 | 26 | 27 => Some("a stream"),
        22 | 24 | 25 => Some("a hash with field expiry"),
        28 => Some("an array"),
        _ => None,
    }
}

fn read_value(
    code: u8,
    content: &[u8],
    positions: &mut dyn Iterator<Item = Vec<u8>>,
) -> Result<Restored, DecodeError> {
    let mut rest = Input(content);
    let restored = if code == STRING {
        Restored::String(string(&mut rest)?.into_owned())
    } else {
        let kind = kind_of(code).ok_or("a value of an unknown type")?;
        let mut elements = Elements { kind, content: Vec::new(), name: None, bytes: 0, positions };
        let count = if is_counted(code) { length(&mut rest)? } else { 1 };
        for _ in 0..count {
            read_part(code, &mut rest, &mut elements)?;
        }
        let Elements { content, name: None, .. } = elements else { return Err("an incomplete pair") };
        // Rejects duplicate names.
        kind.check_content(&content).map_err(|_| "invalid or duplicate elements")?;
        if content.is_empty() {
            return Err("an empty collection");
        }
        Restored::Collection(kind, content)
    };
    if rest.0.is_empty() { Ok(restored) } else { Err("trailing bytes after the value") }
}

/// Reads one element, pair or packed node.
fn read_part(code: u8, rest: &mut Input<'_>, elements: &mut Elements<'_>) -> Result<(), DecodeError> {
    if code == QUICKLIST_2 && length(rest)? == 1 {
        return elements.add(&string(rest)?);
    }
    let first = string(rest)?;
    let each: packed::EntryVisitor<'_> = &mut |part| elements.add(&part);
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

struct Elements<'p> {
    kind: Kind,
    content: Vec<u8>,
    /// The first half of an incomplete pair.
    name: Option<Vec<u8>>,
    bytes: usize,
    positions: &'p mut dyn Iterator<Item = Vec<u8>>,
}

impl Elements<'_> {
    fn add(&mut self, part: &[u8]) -> Result<(), DecodeError> {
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
                self.add_scored(&name, score.to_f64())
            }
        }
    }

    fn add_scored(&mut self, member: &[u8], score: f64) -> Result<(), DecodeError> {
        if score.is_nan() {
            return Err("a score that is not a number");
        }
        self.put(member, &score::encode(score))
    }

    fn put(&mut self, name: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        self.bytes += name.len() + value.len() + ELEMENT_BYTES;
        if self.bytes > MAX_BYTES {
            return Err(TOO_LARGE);
        }
        Element { name, value }.write(&mut self.content);
        Ok(())
    }
}

/// Reads a length, or the code of a special string encoding as the inner `Err`.
fn length_or_encoding(rest: &mut Input<'_>) -> Result<Result<u64, u8>, DecodeError> {
    let first = rest.byte()?;
    let number = |bytes: &[u8]| bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
    Ok(Ok(match first {
        0..0x40 => first.into(),
        0x40..0x80 => u64::from(first & 0x3f) << 8 | u64::from(rest.byte()?),
        0x80 => number(rest.take(4)?),
        0x81 => number(rest.take(8)?),
        0xc0.. => return Ok(Err(first & 0x3f)),
        _ => return Err("an invalid length"),
    }))
}

fn length(rest: &mut Input<'_>) -> Result<u64, DecodeError> {
    length_or_encoding(rest)?.map_err(|_| "a string encoding instead of a length")
}

fn string<'a>(rest: &mut Input<'a>) -> Result<Cow<'a, [u8]>, DecodeError> {
    string_up_to(rest, MAX_BYTES)
}

/// A compressed string may expand to at most `max_bytes`.
pub fn take_string<'a>(bytes: &mut &'a [u8], max_bytes: usize) -> Result<Cow<'a, [u8]>, DecodeError> {
    let mut rest = Input(bytes);
    let taken = string_up_to(&mut rest, max_bytes)?;
    *bytes = rest.0;
    Ok(taken)
}

fn string_up_to<'a>(rest: &mut Input<'a>, max_bytes: usize) -> Result<Cow<'a, [u8]>, DecodeError> {
    let digits = |number: i64| Ok(Cow::Owned(number.to_string().into_bytes()));
    match length_or_encoding(rest)? {
        // A length that overflows `usize` fails as reading past the end.
        Ok(length) => rest.take(usize::try_from(length).unwrap_or(usize::MAX)).map(Cow::Borrowed),
        Err(0) => digits(rest.number(1)?),
        Err(1) => digits(rest.number(2)?),
        Err(2) => digits(rest.number(4)?),
        Err(3) => {
            let (packed, plain) = (length(rest)?, length(rest)?);
            let plain = usize::try_from(plain).ok().filter(|plain| *plain <= max_bytes).ok_or(TOO_LARGE)?;
            let packed = rest.take(usize::try_from(packed).unwrap_or(usize::MAX))?;
            packed::lzf(packed, plain).map(Cow::Owned)
        }
        Err(_) => Err("a string with an unknown encoding"),
    }
}

#[cfg(test)]
mod tests;
