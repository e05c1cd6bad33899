//! The streaming reader for RDB files (Redis' versions 1 to 17, Valkey's 80 and 81) and `DUMP` payloads.
//!
//! [`Reader::next`] yields a key without its value. The caller then reads the value, whole or in parts so
//! that it need not fit in memory, or leaves it to be skipped. Skipping requires knowing the encoding: an
//! unknown one is an error, because the next item could not be located.
//!
//! Submodules: `stream` (the parts of a stream), `template` (hashes that share field names), `value`
//! (whole values).

mod stream;
mod template;
mod value;

use bytes::Bytes;
use consort_resp::Escaped;
pub use value::Restored;

use super::input::{Error, Input, Source, complete, malformed};
use super::packed::{self, DecodeError};
use super::{FOOTER_BYTES, LATEST_VERSION, VALKEY_VERSIONS, checksum, code, opcode};
use crate::collection::Kind;
use crate::collection::stream::Id;

/// The first RDB version that ends with a checksum.
const CHECKSUM_VERSION: u16 = 5;
/// From this version on, Redis omits the checksum of payloads in slot migrations, and later for `HIMPORT`.
const OPTIONAL_CHECKSUM_VERSION: u16 = 12;
/// The first version that may have the codes of Redis 8.12.
const REDIS_8_12_VERSION: u16 = 16;

#[derive(Debug, PartialEq, Eq)]
pub enum Item {
    /// A property of the file, such as `ctime`.
    Auxiliary {
        name: Bytes,
        value: Bytes,
    },
    /// The source of a function library.
    Library(Bytes),
    /// A description of module state outside of values, which has been skipped.
    ModuleData(String),
    Key(Key),
}

#[derive(Debug, PartialEq, Eq)]
pub struct Key {
    pub database: u64,
    pub name: Bytes,
    pub expire_at_ms: Option<u64>,
    pub value_type: Type,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Type {
    String,
    Collection(Kind),
    /// A hash whose fields may have a [`Part::Expiry`].
    ExpiringHash,
    /// A description of a type that Consort lacks. The value has been skipped.
    Other(String),
}

/// A piece of a value. Parts alternate between fields and values for a hash, members and scores for a sorted
/// set, and the names and values of [elements](crate::collection::stream) for a stream.
#[derive(Debug)]
pub enum Part {
    /// May share the memory of a whole chunk of input.
    Text(Bytes),
    /// A binary score. Other encodings store scores as text.
    Score(f64),
    /// The expiry of the preceding hash field, in milliseconds since the Unix epoch.
    Expiry(u64),
}

/// An `Err` stops reading.
pub trait Visitor: FnMut(Part) -> Result<(), DecodeError> {}

impl<F: FnMut(Part) -> Result<(), DecodeError>> Visitor for F {}

pub struct Reader<S> {
    input: Input<S>,
    /// Valkey and Redis have assigned some codes differently since the fork.
    version: u16,
    database: u64,
    /// The expiry of the next key.
    expire_at_ms: Option<u64>,
    /// The type code of the current value.
    code: u8,
    /// Its unread strings, pairs or packed nodes.
    remaining: u64,
    /// The time that its field expiries count from.
    first_expiry_ms: u64,
    /// The id of the first entry of the stream being read.
    first_entry: Option<Id>,
    producer_streams: u64,
    templates: template::Templates,
}

fn kind_of(code: u8) -> Option<Kind> {
    use code::*;
    match code {
        LIST | LIST_ZIPLIST | QUICKLIST | QUICKLIST_2 => Some(Kind::List),
        SET | INTSET | SET_LISTPACK => Some(Kind::Set),
        OLD_SORTED_SET | SORTED_SET | SORTED_SET_ZIPLIST | SORTED_SET_LISTPACK => Some(Kind::SortedSet),
        HASH | ZIPMAP | HASH_ZIPLIST | HASH_LISTPACK => Some(Kind::Hash),
        EXPIRING_HASH_RC..=EXPIRING_LISTPACK | TEMPLATE_LISTPACK..=TEMPLATE_STRINGS_BY_ID => Some(Kind::Hash),
        OLD_STREAM | STREAM | STREAM_ACTIVE_TIMES | STREAM_PRODUCERS | STREAM_RETURNED => Some(Kind::Stream),
        _ => None,
    }
}

impl Reader<Bytes> {
    /// Checks the footer of a `DUMP` payload, and returns a reader for its value.
    pub fn for_payload(payload: &Bytes) -> Result<(Reader<Bytes>, Type), Error> {
        let end = payload.len().checked_sub(FOOTER_BYTES).ok_or(Error::BadFooter)?;
        let version = u16::from_le_bytes([payload[end], payload[end + 1]]);
        let (summed, stored) = payload.split_at(end + 2);
        let is_omitted = stored == [0; 8] && (OPTIONAL_CHECKSUM_VERSION..=LATEST_VERSION).contains(&version);
        if !is_omitted && stored != checksum(summed).to_le_bytes()
            || version > LATEST_VERSION && !VALKEY_VERSIONS.contains(&version)
        {
            return Err(Error::BadFooter);
        }
        let mut reader = Reader::new(Input::new(payload.slice(..end)), version);
        let code = complete(reader.input.byte())?;
        let value_type = match reader.unreadable_type(code) {
            // No item follows, so the value need not be skipped.
            Some(description) => Type::Other(description.into()),
            None => complete(reader.begin_value(code))?,
        };
        Ok((reader, value_type))
    }
}

impl<S: Source> Reader<S> {
    fn new(input: Input<S>, version: u16) -> Reader<S> {
        let (database, code, remaining, first_expiry_ms, producer_streams) = (0, 0, 0, 0, 0);
        Reader {
            input,
            version,
            database,
            expire_at_ms: None,
            code,
            remaining,
            first_expiry_ms,
            first_entry: None,
            producer_streams,
            templates: template::Templates::default(),
        }
    }

    /// Reads the header. Nothing may have been consumed from `input`.
    pub async fn begin(mut input: Input<S>) -> Result<Reader<S>, Error> {
        let header: [u8; 9] = input.array().await?;
        let number = |digits: &[u8]| std::str::from_utf8(digits).ok()?.parse::<u16>().ok();
        let version = |magic: &[u8]| header.strip_prefix(magic).and_then(number);
        match (version(b"REDIS"), version(b"VALKEY")) {
            (Some(version @ 1..=LATEST_VERSION), _) => Ok(Reader::new(input, version)),
            (_, Some(version)) if VALKEY_VERSIONS.contains(&version) => Ok(Reader::new(input, version)),
            _ if header.starts_with(b"VCS") => {
                malformed("Valkey's compression of whole files: save it again with rdbcompression no")
            }
            _ => malformed(format!(
                "unknown version '{}': the latest known are {LATEST_VERSION} of Redis and {} of Valkey",
                Escaped(&header),
                VALKEY_VERSIONS.end()
            )),
        }
    }

    /// After the last item, the input is at the first byte behind the RDB data.
    pub fn input(&mut self) -> &mut Input<S> {
        &mut self.input
    }

    /// The number of streams so far whose state for idempotent producers was skipped.
    pub fn producer_streams(&self) -> u64 {
        self.producer_streams
    }

    /// `None` at the end, once the checksum has matched.
    pub async fn next(&mut self) -> Result<Option<Item>, Error> {
        if self.code == code::STRING && self.remaining > 0 {
            self.remaining = 0;
            self.input.skip_string().await?;
        }
        while self.has_parts() {
            self.parts(&mut |_| Ok(())).await?;
        }
        loop {
            match self.input.byte().await? {
                opcode::END => return self.end().await.map(|()| None),
                opcode::DATABASE => self.database = self.input.length().await?,
                opcode::EXPIRE_MS => self.expire_at_ms = expiry(self.input.u64_le().await? as i64),
                opcode::EXPIRE_S => {
                    self.expire_at_ms =
                        expiry(i64::from(i32::from_le_bytes(self.input.array().await?)) * 1000);
                }
                opcode::SIZES => self.input.skip_lengths(2).await?,
                opcode::SLOT_INFO => self.input.skip_lengths(3).await?,
                opcode::IDLE => self.input.skip_lengths(1).await?,
                opcode::FREQUENCY => self.input.skip(1).await?,
                opcode::NO_EVICTION if self.has_redis_8_12_codes() => {}
                opcode::AUXILIARY => {
                    let (name, value) = (self.input.string().await?, self.input.string().await?);
                    return Ok(Some(Item::Auxiliary { name, value }));
                }
                opcode::FUNCTION => return Ok(Some(Item::Library(self.input.string().await?))),
                opcode::MODULE => {
                    let name = self.skip_module().await?;
                    return Ok(Some(Item::ModuleData(format!("data of the module type '{name}'"))));
                }
                // Valkey uses this code for slots that it has received only in part.
                opcode::KEY_METADATA if self.is_valkey() => {
                    return Err(Error::UnfinishedMigration);
                }
                opcode::KEY_METADATA => {
                    for _ in 0..self.input.length().await? {
                        self.input.skip(4).await?;
                        self.skip_module_data().await?;
                    }
                    return Ok(Some(Item::ModuleData("a module's metadata of keys".into())));
                }
                opcode::HASH_TEMPLATE if !self.is_valkey() => self.define_template().await?,
                code @ opcode::LOWEST.. => return Err(unknown(code)),
                code => {
                    let name = self.input.string().await.map_err(|error| match error {
                        // A key need not follow an unknown code.
                        Error::Truncated | Error::TooLarge | Error::Malformed(_) if !self.is_type(code) => {
                            unknown(code)
                        }
                        other => other,
                    })?;
                    let value_type = self.begin_value(code).await.map_err(|error| in_key(&name, error))?;
                    let (database, expire_at_ms) = (self.database, self.expire_at_ms.take());
                    return Ok(Some(Item::Key(Key { database, name, expire_at_ms, value_type })));
                }
            }
        }
    }

    async fn end(&mut self) -> Result<(), Error> {
        let expected = self.input.finish_checksum();
        if self.version < CHECKSUM_VERSION {
            return Ok(());
        }
        match self.input.u64_le().await? {
            // Redis writes zero if checksums are disabled.
            stored if stored == 0 || Some(stored) == expected => Ok(()),
            _ => malformed("the checksum does not match the bytes before it"),
        }
    }

    fn is_valkey(&self) -> bool {
        VALKEY_VERSIONS.contains(&self.version)
    }

    fn has_redis_8_12_codes(&self) -> bool {
        (REDIS_8_12_VERSION..=LATEST_VERSION).contains(&self.version)
    }

    /// Describes a type that Consort lacks and cannot skip.
    fn unreadable_type(&self, code: u8) -> Option<&'static str> {
        match code {
            23 if self.version > *VALKEY_VERSIONS.start() => Some("a path hash"),
            _ if !self.has_redis_8_12_codes() => None,
            33 => Some("a Roaring bitmap"),
            34 | 35 => Some("a set with expiring members"),
            36 => Some("a GCRA rate limiter"),
            _ => None,
        }
    }

    fn is_type(&self, code: u8) -> bool {
        // Valkey's later codes are not those of Redis.
        let is_foreign = self.is_valkey() && code > code::EXPIRING_HASH_RC;
        !is_foreign && (kind_of(code).is_some() || matches!(code, code::STRING | code::MODULE | code::ARRAY))
    }

    async fn begin_value(&mut self, code: u8) -> Result<Type, Error> {
        use code::*;
        if let Some(description) = self.unreadable_type(code) {
            return malformed(format!(
                "the type {code} ({description}), which can be neither read nor skipped"
            ));
        }
        let value_type = match (code, kind_of(code)) {
            _ if !self.is_type(code) => return Err(unknown(code)),
            (MODULE, _) => {
                return Ok(Type::Other(format!(
                    "a value of the module type '{}'",
                    self.skip_module().await?
                )));
            }
            (ARRAY, _) => return self.skip_array().await.map(|()| Type::Other("an array".into())),
            (EXPIRING_HASH_RC..=EXPIRING_LISTPACK, _) => Type::ExpiringHash,
            (_, Some(kind)) => Type::Collection(kind),
            (_, None) => Type::String,
        };
        if matches!(code, EXPIRING_HASH | EXPIRING_LISTPACK) {
            self.first_expiry_ms = self.input.u64_le().await?;
        }
        self.code = code;
        self.remaining = match code {
            LIST..=SORTED_SET | QUICKLIST | QUICKLIST_2 | EXPIRING_HASH_RC | EXPIRING_HASH => {
                self.input.length().await?
            }
            TEMPLATE_LISTPACK..=TEMPLATE_STRINGS_BY_ID => self.begin_template_hash().await?,
            // A stream has a trailer after its nodes.
            _ if kind_of(code) == Some(Kind::Stream) => self.input.length().await?.saturating_add(1),
            _ => 1,
        };
        Ok(value_type)
    }

    /// Whether the last key's value has unread parts.
    pub fn has_parts(&self) -> bool {
        self.remaining > 0
    }

    /// Reads the next string, pair or packed node of the last key's value.
    pub async fn parts(&mut self, visit: &mut impl Visitor) -> Result<(), Error> {
        use code::*;
        self.remaining = self.remaining.checked_sub(1).ok_or("a key without a value")?;
        let input = &mut self.input;
        let unpack = match self.code {
            code if kind_of(code) == Some(Kind::Stream) => return self.stream_parts(visit).await,
            STRING | LIST | SET => return Ok(visit(Part::Text(input.string().await?))?),
            HASH | OLD_SORTED_SET | SORTED_SET => {
                visit(Part::Text(input.string().await?))?;
                return Ok(visit(match self.code {
                    HASH => Part::Text(input.string().await?),
                    SORTED_SET => Part::Score(f64::from_bits(input.u64_le().await?)),
                    _ => match input.byte().await? {
                        253 => Part::Score(f64::NAN),
                        254 => Part::Score(f64::INFINITY),
                        255 => Part::Score(f64::NEG_INFINITY),
                        length => Part::Text(input.take(length.into()).await?),
                    },
                })?);
            }
            EXPIRING_HASH_RC | EXPIRING_HASH => return self.expiring_field(visit).await,
            EXPIRING_LISTPACK_RC | EXPIRING_LISTPACK => {
                return Ok(expiring_listpack(&input.string().await?, visit)?);
            }
            TEMPLATE_LISTPACK | TEMPLATE_LISTPACK_BY_ID => return self.template_listpack(visit).await,
            TEMPLATE_STRINGS | TEMPLATE_STRINGS_BY_ID => return self.template_field(visit).await,
            QUICKLIST_2 => match input.length().await? {
                1 => return Ok(visit(Part::Text(input.string().await?))?),
                2 => packed::listpack,
                form => return malformed(format!("a list node in the unknown format {form}")),
            },
            ZIPMAP => packed::zipmap,
            INTSET => packed::intset,
            LIST_ZIPLIST | SORTED_SET_ZIPLIST | HASH_ZIPLIST | QUICKLIST => packed::ziplist,
            _ => packed::listpack,
        };
        let node = input.string().await?;
        Ok(unpack(&node, &mut |text| visit(Part::Text(text)))?)
    }

    async fn expiring_field(&mut self, visit: &mut impl Visitor) -> Result<(), Error> {
        let is_valkey = self.is_valkey();
        // Redis stores the expiry first, with zero for none.
        let stored = if is_valkey { 0 } else { self.input.length().await? };
        visit(Part::Text(self.input.string().await?))?;
        visit(Part::Text(self.input.string().await?))?;
        let at_ms = match stored {
            _ if is_valkey => expiry(self.input.u64_le().await? as i64),
            0 => None,
            _ if self.code == code::EXPIRING_HASH => Some(self.first_expiry_ms.saturating_add(stored - 1)),
            _ => Some(stored),
        };
        Ok(at_ms.map_or(Ok(()), |at_ms| visit(Part::Expiry(at_ms)))?)
    }

    async fn skip_array(&mut self) -> Result<(), Error> {
        let count = self.input.length().await?;
        if self.input.length().await? == 1 {
            self.input.length().await?;
        }
        for _ in 0..count {
            self.input.length().await?;
            match self.input.length().await? {
                0 | 3 => self.input.skip_string().await?,
                1 | 2 => self.input.skip(8).await?,
                other => return malformed(format!("an array element in the unknown format {other}")),
            }
        }
        Ok(())
    }

    /// Returns the name of the module's type: nine letters of six bits, above a version of ten bits.
    async fn skip_module(&mut self) -> Result<String, Error> {
        const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        let id = self.input.length().await?;
        self.skip_module_data().await?;
        Ok((0..9).rev().map(|index| char::from(LETTERS[(id >> (10 + 6 * index)) as usize & 63])).collect())
    }

    /// Module data is self-describing, so this needs no knowledge of the module.
    async fn skip_module_data(&mut self) -> Result<(), Error> {
        loop {
            match self.input.length().await? {
                0 => return Ok(()),
                1 | 2 => self.input.skip_lengths(1).await?,
                3 => self.input.skip(4).await?,
                4 => self.input.skip(8).await?,
                5 => self.input.skip_string().await?,
                other => return malformed(format!("module data in the unknown format {other}")),
            }
        }
    }
}

fn unknown(code: u8) -> Error {
    Error::Malformed(match code {
        opcode::LOWEST.. => format!("the unknown opcode {code} ({code:#x})").into(),
        _ => format!("the unknown type {code}").into(),
    })
}

/// Adds the key to the description of a malformed value.
pub fn in_key(key: &[u8], error: Error) -> Error {
    match error {
        Error::BadFooter | Error::TooLarge | Error::Malformed(_) => {
            // A damaged length can make a key of everything that follows.
            let shown = Escaped(&key[..key.len().min(200)]);
            Error::Malformed(format!("the key '{shown}' has {error}").into())
        }
        other => other,
    }
}

/// -1 means none, and any other negative time has passed.
fn expiry(at_ms: i64) -> Option<u64> {
    (at_ms != -1).then_some(at_ms.max(0) as u64)
}

/// Each field is followed by its value and its expiry, with zero for none.
fn expiring_listpack(node: &[u8], visit: &mut impl Visitor) -> Result<(), DecodeError> {
    const MALFORMED: DecodeError = "a hash field without a valid expiry";
    let mut count = 0;
    packed::listpack(node, &mut |text| {
        count += 1;
        if count % 3 != 0 {
            return visit(Part::Text(text));
        }
        match std::str::from_utf8(&text).ok().and_then(|digits| digits.parse().ok()).ok_or(MALFORMED)? {
            0 => Ok(()),
            at_ms => visit(Part::Expiry(at_ms)),
        }
    })?;
    if count % 3 == 0 { Ok(()) } else { Err(MALFORMED) }
}
