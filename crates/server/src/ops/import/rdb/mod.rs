//! A streaming reader for the snapshots that Redis (RDB versions 2 to 14) and Valkey (version 80) send to a
//! replica.
//!
//! It yields the strings, hashes, lists, sets, sorted sets and streams of one database and prefix, with their
//! expiry. Long collections come in parts, so none has to fit in memory. Everything else is skipped, which
//! requires knowing its encoding: an unknown one is an error, because the next item could not be located.

use bytes::Bytes;
use consort_data::Kind;
use consort_data::rdb::{is_counted, kind_of, packed};
use tokio::io::{AsyncRead, AsyncReadExt};

mod streams;

const MAX_STRING_BYTES: u64 = 512 << 20;
/// Strings are read in chunks of this size, so that a corrupt length cannot allocate much more than the input
/// provides.
const CHUNK_BYTES: usize = 1 << 20;
/// The limits on the parts and bytes of a collection in one item. A packed node is never split.
const MAX_PARTS: usize = 10_000;
const MAX_PARTS_BYTES: usize = 1 << 20;
pub const EXPIRING_HASH: &str = "a hash with field expiry";

#[derive(Debug, PartialEq, Eq)]
pub enum Item {
    /// The database that the command stream starts in.
    StreamDatabase(u64),
    String {
        key: Bytes,
        value: Bytes,
        expires_at_ms: Option<u64>,
    },
    /// A collection key and its first parts. These alternate between fields and values for a hash, members
    /// and scores for a sorted set, and element names and values for a stream.
    Collection {
        key: Bytes,
        kind: Kind,
        parts: Vec<Bytes>,
        expires_at_ms: Option<u64>,
    },
    /// Further parts of the last collection.
    More {
        key: Bytes,
        kind: Kind,
        parts: Vec<Bytes>,
    },
    /// A key of an unsupported type, with a description of the type.
    Unsupported {
        key: Bytes,
        kind: &'static str,
    },
    /// A key of another database, or without the prefix.
    Ignored,
}

pub struct RdbReader<R> {
    input: R,
    /// Valkey and Redis have assigned some type codes differently since the fork.
    is_valkey: bool,
    wanted_database: u64,
    prefix: Bytes,
    /// The database of the next keys.
    database: u64,
    /// The collection being read, if parts remain.
    rest: Option<Remainder>,
}

struct Remainder {
    key: Bytes,
    kind: Kind,
    /// The RDB type code.
    code: u8,
    /// The remaining elements, pairs or packed nodes.
    count: u64,
}

#[derive(Debug)]
pub enum Error {
    Broken(std::io::Error),
    Malformed(String),
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Error {
        Error::Broken(error)
    }
}

fn malformed<T>(text: impl Into<String>) -> Result<T, Error> {
    Err(Error::Malformed(text.into()))
}

/// A length, or the special string encoding that replaces it.
enum Length {
    Plain(u64),
    Encoded(u8),
}

mod opcode {
    pub const KEY_METADATA: u8 = 0xf3;
    pub const SLOT_INFO: u8 = 0xf4;
    pub const FUNCTION: u8 = 0xf5;
    pub const MODULE: u8 = 0xf7;
    pub const IDLE: u8 = 0xf8;
    pub const FREQUENCY: u8 = 0xf9;
    pub const AUXILIARY: u8 = 0xfa;
    pub const SIZES: u8 = 0xfb;
    pub const EXPIRE_MS: u8 = 0xfc;
    pub const EXPIRE_S: u8 = 0xfd;
    pub const DATABASE: u8 = 0xfe;
    pub const END: u8 = 0xff;
}

impl<R: AsyncRead + Unpin> RdbReader<R> {
    /// Reads the header. Only keys in `database` with `prefix` are yielded.
    pub async fn begin(mut input: R, database: u64, prefix: Bytes) -> Result<RdbReader<R>, Error> {
        let mut header = [0; 9];
        input.read_exact(&mut header).await?;
        let is_valkey = header.starts_with(b"VALKEY");
        let version = header.strip_prefix(if is_valkey { &b"VALKEY"[..] } else { b"REDIS" });
        let version = version.and_then(|digits| std::str::from_utf8(digits).ok()?.parse::<u32>().ok());
        match (is_valkey, version) {
            (false, Some(2..=14)) | (true, Some(80)) => {
                Ok(RdbReader { input, is_valkey, wanted_database: database, prefix, database: 0, rest: None })
            }
            _ => malformed(format!("unknown version '{}'", header.escape_ascii())),
        }
    }

    pub async fn next(&mut self) -> Result<Option<Item>, Error> {
        if let Some(rest) = self.rest.take() {
            let (key, kind) = (rest.key.clone(), rest.kind);
            return Ok(Some(Item::More { key, kind, parts: self.parts(rest).await? }));
        }
        let mut expires_at_ms = None;
        loop {
            match self.input.read_u8().await? {
                opcode::END => {
                    // Ignore the checksum, which may be zero; TCP has its own.
                    self.input.read_u64_le().await?;
                    return Ok(None);
                }
                opcode::DATABASE => self.database = self.length().await?,
                opcode::EXPIRE_MS => expires_at_ms = Some(self.input.read_u64_le().await?),
                opcode::EXPIRE_S => {
                    expires_at_ms = Some(u64::from(self.input.read_u32_le().await?).saturating_mul(1000));
                }
                opcode::SIZES => self.skip_lengths(2).await?,
                opcode::SLOT_INFO => self.skip_lengths(3).await?,
                opcode::IDLE => self.skip_lengths(1).await?,
                opcode::FREQUENCY => self.skip(1).await?,
                opcode::AUXILIARY => {
                    let (name, value) = (self.string().await?, self.string().await?);
                    let number = std::str::from_utf8(&value).ok().and_then(|value| value.parse().ok());
                    if let (b"repl-stream-db", Some(number)) = (&name[..], number) {
                        return Ok(Some(Item::StreamDatabase(number)));
                    }
                }
                opcode::FUNCTION => self.skip_strings(1).await?,
                opcode::MODULE => self.skip_module().await?,
                opcode::KEY_METADATA => {
                    for _ in 0..self.length().await? {
                        self.skip(4).await?;
                        self.skip_module_data().await?;
                    }
                }
                code => {
                    let key = self.string().await?;
                    if self.database != self.wanted_database || !key.starts_with(&self.prefix) {
                        match code == 0 || kind_of(code).is_some() {
                            true => self.skip_value(code).await?,
                            false => drop(self.skip_unsupported(code, &key).await?),
                        }
                        return Ok(Some(Item::Ignored));
                    }
                    if code == 0 {
                        return Ok(Some(Item::String { key, value: self.string().await?, expires_at_ms }));
                    }
                    let Some(kind) = kind_of(code) else {
                        let kind = self.skip_unsupported(code, &key).await?;
                        return Ok(Some(Item::Unsupported { key, kind }));
                    };
                    let count = if is_counted(code) { self.length().await? } else { 1 };
                    // A stream has a trailer after its nodes.
                    let count = count.saturating_add((kind == Kind::Stream).into());
                    let parts = self.parts(Remainder { key: key.clone(), kind, code, count }).await?;
                    return Ok(Some(Item::Collection { key, kind, parts, expires_at_ms }));
                }
            }
        }
    }

    /// Reads the next parts of a collection, saving any remainder for the next item.
    async fn parts(&mut self, mut rest: Remainder) -> Result<Vec<Bytes>, Error> {
        let (mut parts, mut bytes) = (Vec::new(), 0);
        while rest.count > 0 && parts.len() < MAX_PARTS && bytes < MAX_PARTS_BYTES {
            rest.count -= 1;
            let start = parts.len();
            match rest.code {
                _ if rest.kind == Kind::Stream && rest.count > 0 => parts.extend(self.stream_node().await?),
                code if rest.kind == Kind::Stream => parts.extend(self.stream_tail(code).await?),
                1 | 2 => parts.push(self.string().await?),
                4 => parts.extend([self.string().await?, self.string().await?]),
                3 => parts.extend([self.string().await?, self.old_score().await?]),
                5 => {
                    let member = self.string().await?;
                    parts.extend([member, score(f64::from_bits(self.input.read_u64_le().await?))?]);
                }
                18 => match (self.length().await?, self.string().await?) {
                    (1, node) => parts.push(node),
                    (2, node) => parts.extend(unpack_parts(packed::listpack, &node)?),
                    (form, _) => return malformed(format!("a list node in the unknown format {form}")),
                },
                11 => parts.extend(unpack_parts(packed::intset, &self.string().await?)?),
                10 | 12 | 13 | 14 => parts.extend(unpack_parts(packed::ziplist, &self.string().await?)?),
                _ => parts.extend(unpack_parts(packed::listpack, &self.string().await?)?),
            }
            bytes += parts[start..].iter().map(Bytes::len).sum::<usize>();
        }
        if matches!(rest.kind, Kind::Hash | Kind::SortedSet) && parts.len() % 2 == 1 {
            return malformed("a collection of pairs with an odd number of elements");
        }
        self.rest = Some(rest).filter(|rest| rest.count > 0);
        Ok(parts)
    }

    async fn skip_value(&mut self, code: u8) -> Result<(), Error> {
        let count = if is_counted(code) { self.length().await? } else { 1 };
        if kind_of(code) == Some(Kind::Stream) {
            self.skip_strings(count.saturating_mul(2)).await?;
            return self.stream_tail(code).await.map(drop);
        }
        for _ in 0..count {
            if code == 18 {
                self.length().await?;
            }
            self.skip_strings(if code == 4 { 2 } else { 1 }).await?;
            match code {
                3 => drop(self.old_score().await?),
                5 => self.skip(8).await?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Skips a value of an unsupported type and returns a description of the type.
    async fn skip_unsupported(&mut self, code: u8, key: &Bytes) -> Result<&'static str, Error> {
        match code {
            7 => {
                self.skip_module().await?;
                Ok("a module value")
            }
            22 if self.is_valkey => {
                for _ in 0..self.length().await? {
                    self.skip_strings(2).await?;
                    self.skip(8).await?;
                }
                Ok(EXPIRING_HASH)
            }
            // The earliest expiry, then each field with its own.
            24 => {
                self.skip(8).await?;
                for _ in 0..self.length().await? {
                    self.length().await?;
                    self.skip_strings(2).await?;
                }
                Ok(EXPIRING_HASH)
            }
            25 => {
                self.skip(8).await?;
                self.skip_strings(1).await?;
                Ok(EXPIRING_HASH)
            }
            28 => {
                self.skip_array().await?;
                Ok("an array")
            }
            _ => {
                let key = key.escape_ascii();
                malformed(format!("the key '{key}' has the unknown type {code}"))
            }
        }
    }

    async fn old_score(&mut self) -> Result<Bytes, Error> {
        match self.input.read_u8().await? {
            253 => malformed("a score that is not a number"),
            254 => Ok(Bytes::from_static(b"inf")),
            255 => Ok(Bytes::from_static(b"-inf")),
            length => self.raw(u64::from(length)).await,
        }
    }

    async fn skip_array(&mut self) -> Result<(), Error> {
        let count = self.length().await?;
        if self.length().await? == 1 {
            self.length().await?;
        }
        for _ in 0..count {
            self.length().await?;
            match self.length().await? {
                0 | 3 => self.skip_strings(1).await?,
                1 | 2 => self.skip(8).await?,
                other => return malformed(format!("an array element in the unknown format {other}")),
            }
        }
        Ok(())
    }

    async fn skip_module(&mut self) -> Result<(), Error> {
        self.length().await?;
        self.skip_module_data().await
    }

    /// Module data is self-describing, so this needs no knowledge of the module.
    async fn skip_module_data(&mut self) -> Result<(), Error> {
        loop {
            match self.length().await? {
                0 => return Ok(()),
                1 | 2 => self.skip_lengths(1).await?,
                3 => self.skip(4).await?,
                4 => self.skip(8).await?,
                5 => self.skip_strings(1).await?,
                other => return malformed(format!("module data in the unknown format {other}")),
            }
        }
    }

    async fn length(&mut self) -> Result<u64, Error> {
        match self.length_or_encoding().await? {
            Length::Plain(length) => Ok(length),
            Length::Encoded(_) => malformed("an encoded string where a length was expected"),
        }
    }

    async fn length_or_encoding(&mut self) -> Result<Length, Error> {
        let first = self.input.read_u8().await?;
        Ok(match (first >> 6, first) {
            (0, _) => Length::Plain(u64::from(first)),
            (1, _) => Length::Plain(u64::from(first & 0x3f) << 8 | u64::from(self.input.read_u8().await?)),
            (2, 0x80) => Length::Plain(u64::from(self.input.read_u32().await?)),
            (2, 0x81) => Length::Plain(self.input.read_u64().await?),
            (3, _) => Length::Encoded(first & 0x3f),
            _ => return malformed(format!("a length that begins with {first:#x}")),
        })
    }

    async fn skip_lengths(&mut self, count: u64) -> Result<(), Error> {
        for _ in 0..count {
            self.length().await?;
        }
        Ok(())
    }

    async fn skip_strings(&mut self, count: u64) -> Result<(), Error> {
        for _ in 0..count {
            let bytes = match self.length_or_encoding().await? {
                Length::Plain(length) => length,
                Length::Encoded(integer @ 0..=2) => 1 << integer,
                Length::Encoded(3) => {
                    let packed = self.length().await?;
                    self.length().await?;
                    packed
                }
                Length::Encoded(other) => return unknown_encoding(other),
            };
            self.skip(bytes).await?;
        }
        Ok(())
    }

    async fn string(&mut self) -> Result<Bytes, Error> {
        let number = |number: i64| Ok(Bytes::from(number.to_string()));
        match self.length_or_encoding().await? {
            Length::Plain(length) => self.raw(length).await,
            Length::Encoded(0) => number(i64::from(self.input.read_i8().await?)),
            Length::Encoded(1) => number(i64::from(self.input.read_i16_le().await?)),
            Length::Encoded(2) => number(i64::from(self.input.read_i32_le().await?)),
            Length::Encoded(3) => {
                let (packed, length) = (self.length().await?, self.length().await?);
                let packed = self.raw(packed).await?;
                decompress(&packed, length)
            }
            Length::Encoded(other) => unknown_encoding(other),
        }
    }

    async fn raw(&mut self, length: u64) -> Result<Bytes, Error> {
        if length > MAX_STRING_BYTES {
            return malformed(format!("a string of {length} bytes"));
        }
        let (length, mut bytes) = (length as usize, Vec::new());
        while bytes.len() < length {
            let from = bytes.len();
            bytes.resize(length.min(from + CHUNK_BYTES), 0);
            self.input.read_exact(&mut bytes[from..]).await?;
        }
        Ok(bytes.into())
    }

    async fn skip(&mut self, mut bytes: u64) -> Result<(), Error> {
        let mut piece = [0; 4096];
        while bytes > 0 {
            let count = bytes.min(piece.len() as u64) as usize;
            self.input.read_exact(&mut piece[..count]).await?;
            bytes -= count as u64;
        }
        Ok(())
    }
}

fn unknown_encoding<T>(encoding: u8) -> Result<T, Error> {
    malformed(format!("a string of the unknown encoding {encoding}"))
}

fn unpack_parts(
    form: fn(&[u8], packed::EntryVisitor<'_>) -> Result<(), packed::DecodeError>,
    bytes: &[u8],
) -> Result<Vec<Bytes>, Error> {
    let mut parts = Vec::new();
    let read = form(bytes, &mut |part| {
        parts.push(part);
        Ok(())
    });
    read.map(|()| parts).or_else(malformed)
}

fn score(score: f64) -> Result<Bytes, Error> {
    let mut text = [0; consort_resp::DOUBLE_BYTES];
    match score.is_nan() {
        true => malformed("a score that is not a number"),
        false => Ok(Bytes::copy_from_slice(consort_resp::format_double(score, &mut text).as_bytes())),
    }
}

fn decompress(packed: &[u8], length: u64) -> Result<Bytes, Error> {
    if length > MAX_STRING_BYTES {
        return malformed(format!("a packed string of {length} bytes"));
    }
    packed::lzf(packed, length as usize).map(Bytes::from).or_else(malformed)
}

#[cfg(test)]
mod tests {
    use consort_data::collection::stream;
    use consort_data::collection::stream::{Consumer, Delivery, Group, Id, StreamMetadata, VarintFields};

    use super::*;

    async fn read(bytes: &[u8]) -> Result<Vec<Item>, Error> {
        read_with_prefix(bytes, "").await
    }

    async fn read_with_prefix(bytes: &[u8], prefix: &'static str) -> Result<Vec<Item>, Error> {
        let mut reader = RdbReader::begin(bytes, 0, prefix.into()).await?;
        let mut items = Vec::new();
        while let Some(item) = reader.next().await? {
            items.push(item);
        }
        Ok(items)
    }

    fn block_on<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
    }

    fn snapshot(body: &[u8]) -> Vec<u8> {
        [b"REDIS0011", body, &[0xff], &[0; 8]].concat()
    }

    fn string(key: &str, value: &str, expires_at_ms: Option<u64>) -> Item {
        Item::String { key: key.to_owned().into(), value: value.to_owned().into(), expires_at_ms }
    }

    #[test]
    fn reads_all_string_encodings_and_collection_types() {
        let body = [
            &b"\xfa\x03ver\x057.2.4"[..],
            b"\xfe\x00\xfb\x03\x01",
            b"\x00\x01a\x05hello",
            b"\xfc\x01\x00\x00\x00\x00\x00\x00\x00\x00\x01b\xc0\xff",
            b"\xfd\x02\x00\x00\x00\x00\x01c\xc1\x00\x01",
            b"\xf8\x07\x00\x01d\xc2\xff\xff\xff\x7f",
            // LZF: "a", then a back-reference of length ten at distance one.
            b"\x00\x01e\xc3\x05\x0b\x00a\xe0\x01\x00",
            b"\x01\x01l\x02\x01x\x01y",
            b"\x12\x01q\x02\x01\x03abc\x02\x0b\0\0\0\0\0\0\x82hi\x03\xff",
            b"\x15\x01s\x00\x00\x05\x01\x00\x00\x00\x00\x02\x00",
            b"\x0b\x01i\x0a\x02\0\0\0\x01\0\0\0\x07\0",
            b"\x04\x01h\x01\x01f\x01v",
            b"\x05\x01z\x01\x01m\x00\x00\x00\x00\x00\x00\xf0\x3f",
            b"\x03\x01o\x01\x01m\x031.5",
            b"\x0e\x01p\x01\x0f\0\0\0\0\0\0\0\0\0\0\x00\x02hi\xff",
            b"\xfe\x02\x00\x40\x01f\x80\x00\x00\x00\x01g",
        ]
        .concat();
        let whole = snapshot(&body);
        let collection = |key: &'static str, kind, parts: &[&'static str]| Item::Collection {
            key: key.into(),
            kind,
            parts: parts.iter().map(|part| Bytes::from(*part)).collect(),
            expires_at_ms: None,
        };
        let expected = [
            string("a", "hello", None),
            string("b", "-1", Some(1)),
            string("c", "256", Some(2000)),
            string("d", "2147483647", None),
            string("e", "aaaaaaaaaaa", None),
            collection("l", Kind::List, &["x", "y"]),
            collection("q", Kind::List, &["abc", "hi"]),
            collection("s", Kind::Stream, &["\0", "\x05\x01\0\0\0\x02\0"]),
            collection("i", Kind::Set, &["7"]),
            collection("h", Kind::Hash, &["f", "v"]),
            collection("z", Kind::SortedSet, &["m", "1"]),
            collection("o", Kind::SortedSet, &["m", "1.5"]),
            collection("p", Kind::List, &["hi"]),
            Item::Ignored,
        ];
        assert_eq!(block_on(read(&whole)).unwrap(), expected);
        let mut ignored = expected.map(|_| Item::Ignored);
        assert_eq!(block_on(read_with_prefix(&whole, "none")).unwrap(), ignored);
        ignored[12] = collection("p", Kind::List, &["hi"]);
        assert_eq!(block_on(read_with_prefix(&whole, "p")).unwrap(), ignored);
    }

    #[test]
    fn long_collection_comes_in_parts_and_other_keys_are_skipped() {
        let list = [b"\x01\x01l\x80\x00\x00\x61\xa8".as_slice(), &b"\x01x".repeat(25_000)].concat();
        // Over the string limit. If it is skipped, only the end of the input reveals the truncation.
        let string = b"\x00\x01s\x80\xff\xff\xff\xffabc";
        let whole = snapshot(&[&list, &b"\x00\x01l\x01v"[..]].concat());
        let parts = |items: Vec<Item>| -> Vec<usize> {
            let count = |item| match item {
                Item::Collection { parts, .. } | Item::More { parts, .. } => parts.len(),
                _ => 0,
            };
            items.into_iter().map(count).collect()
        };
        assert_eq!(parts(block_on(read(&whole)).unwrap()), [MAX_PARTS, MAX_PARTS, 5000, 0]);
        assert_eq!(block_on(read_with_prefix(&whole, "k")).unwrap(), [Item::Ignored, Item::Ignored]);
        assert!(matches!(block_on(read_with_prefix(&snapshot(string), "k")), Err(Error::Broken(_))));
        assert!(matches!(block_on(read(&snapshot(string))), Err(Error::Malformed(_))));
    }

    fn redis(value: &[u8]) -> Vec<u8> {
        [b"REDIS0014\xfe\x00", value, b"\x00\x01k\x01v\xff", &[0; 8]].concat()
    }

    /// Turns a hexadecimal `DUMP` payload without its checksum, from Redis 8.8 or Valkey 9.1, into the entry
    /// for key `o`.
    fn entry_from_dump(dump: &str) -> Vec<u8> {
        let hex = |index: usize| u8::from_str_radix(&dump[index..index + 2], 16).unwrap();
        let dump: Vec<u8> = (0..dump.len()).step_by(2).map(hex).collect();
        [&dump[..1], b"\x01o", &dump[1..]].concat()
    }

    #[test]
    fn streams_include_groups_and_pending_entries() {
        let stream_with_group = concat!(
            "1b01100000000000000001000000000000000128280000000f00020100010101816102000102010001000181620204010201",
            "010100018162020401ff02020101010000020101670201020200000000000000010000000000000001000000000000000001",
            "000000000000000200000000000000013d7c859fa2010000010101633d7c859fa20100003d7c859fa2010000010000000000",
            "0000020000000000000001010000000000000001000000000000000140644064000000",
        );
        let stream_with_producers = concat!(
            "1b0110000001a29f857c3e0000000000000000c3293311330000001400030100010101816b02000102200a05000181760204",
            "600a2015c00a0002600a0101ff0381000001a29f857c3e0281000001a29f857c3e0000000300406440640202703102026931",
            "81000001a29f857c3e0002693281000001a29f857c3e01037032320102693381000001a29f857c3e020300",
        );
        let entry = |id: Id, field: &'static str, value: &'static str| {
            [stream::entry(id).into(), stream::fields(&[field, value].map(Bytes::from))]
        };
        let (first, second, at_ms) = (Id::new(1, 1), Id::new(2, 1), 0x01a2_9f85_7c3d);
        let delivery = |consumer: u64, at_ms: u64| Delivery { consumer, at_ms, count: 1 }.pack();
        let consumer = Consumer { number: 1, seen_ms: at_ms, active_ms: at_ms };
        let metadata =
            StreamMetadata { last: second, length: 2, added: 2, next_number: 3, ..StreamMetadata::default() };
        let group_parts = [
            entry(first, "a", "b"),
            entry(second, "a", "b"),
            [stream::group(b"g").into(), Group { number: 0, last: second, read: Some(2) }.pack()],
            [stream::consumer(0, b"c").into(), consumer.pack()],
            [stream::pending(0, second).into(), delivery(1, at_ms)],
            [stream::consumer_pending(1, second).into(), Bytes::new()],
            [stream::consumer(0, b"(returned)").into(), Consumer { number: 2, ..Consumer::default() }.pack()],
            [stream::pending(0, first).into(), delivery(2, 0)],
            [stream::consumer_pending(2, first).into(), Bytes::new()],
            [Bytes::from_static(stream::METADATA), metadata.pack()],
        ];
        let ids = [0, 1, 2].map(|number| Id::new(0x01a2_9f85_7c3e, number));
        let metadata = StreamMetadata { last: ids[2], length: 3, added: 3, ..StreamMetadata::default() };
        let [one, two, three] = ids.map(|id| entry(id, "k", "v"));
        let producer_parts = [one, two, three, [Bytes::from_static(stream::METADATA), metadata.pack()]];
        for (dump, parts) in
            [(stream_with_group, group_parts.concat()), (stream_with_producers, producer_parts.concat())]
        {
            let (key, kind) = (Bytes::from("o"), Kind::Stream);
            let expected =
                [Item::Collection { key, kind, parts, expires_at_ms: None }, string("k", "v", None)];
            assert_eq!(block_on(read(&redis(&entry_from_dump(dump)))).unwrap(), expected);
        }
    }

    #[test]
    fn types_of_newer_servers_are_skipped() {
        let valkey = |value: &[u8]| [b"VALKEY080\xfe\x00", value, b"\x00\x01k\x01v\xff", &[0; 8]].concat();
        let array = "1c06000003017801030179020105000000000000000302000000000000f83f80000186a001fbffffffffffffff\
                     8005f5e0ff03027a7a";
        let vectors = concat!(
            "0781bde72da2bb1eb4000202020202500102020502653205077b2261223a317d05023f7f0207020202800100000002010220",
            "020102813d5c64800000000002813f64f92e3f8f1bbd05026531050005027f7f020702010280010000000201022002020281",
            "3d5c64800000000002813f3504f33fb504f300",
        );
        let expiring_fields =
            "1900204aa9d10100001d1d00000006008161020101f400204aa9d10100000981620202010001ff";
        for (whole, kind) in [
            (redis(&entry_from_dump(array)), "an array"),
            (redis(&entry_from_dump(vectors)), "a module value"),
            (redis(&entry_from_dump(expiring_fields)), "a hash with field expiry"),
            (
                valkey(&entry_from_dump("16020161c00100204aa9d10100000162c002ffffffffffffffff")),
                "a hash with field expiry",
            ),
        ] {
            let expected = [Item::Unsupported { key: "o".into(), kind }, string("k", "v", None)];
            assert_eq!(block_on(read(&whole)).unwrap(), expected);
        }
        // Module data, both standalone and as key metadata.
        let module_data = b"\xf7\x07\x02\x01\x05\x01x\x00\xf3\x01abcd\x04\0\0\0\0\0\0\0\0\x03\0\0\0\0\x00";
        assert_eq!(block_on(read(&redis(module_data))).unwrap(), [string("k", "v", None)]);
    }

    #[test]
    fn invalid_snapshots_are_errors() {
        let packed = |bytes: &[u8]| [&b"\x00\x01e\xc3"[..], bytes].concat();
        for wrong in [
            b"REDIS9999".to_vec(),
            b"REDIS0015".to_vec(),
            b"VALKEY081".to_vec(),
            snapshot(b"\xf7\x01\x06\x00"),
            snapshot(b"\x16\x01h\x01\x01f\x01v\0\0\0\0\0\0\0\0"),
            snapshot(b"\x63\x01k"),
            snapshot(b"\x00\x81\xff\xff\xff\xff\xff\xff\xff\xff"),
            snapshot(b"\x00\x01k\xc9"),
            snapshot(&packed(b"\x03\x09\x20\x05\x00")),
            snapshot(&packed(b"\x01\x09\x05")),
            snapshot(&packed(b"\x02\x00\x00a\x00")),
        ] {
            assert!(block_on(read(&wrong)).is_err(), "{}", wrong.escape_ascii());
        }
        let whole = snapshot(b"\x00\x01a\x05hello");
        for length in 0..whole.len() {
            assert!(matches!(block_on(read(&whole[..length])), Err(Error::Broken(_))), "cut at {length}");
        }
    }

    #[test]
    fn damaged_snapshots_do_not_panic() {
        let body = [
            &b"\xfa\x03ver\x057.2.4\xfe\x00\xfb\x03\x01\x00\x01a\x05hello\xfc\x01\x00\x00\x00\x00\x00\x00\x00"[..],
            b"\x00\x01b\xc0\xff\x00\x01e\xc3\x05\x0b\x00a\xe0\x01\x00\x01\x01l\x02\x01x\x01y\x12\x01q\x01\x01\x03abc",
            b"\x13\x01s\x00\x00\x01\x01\x00\x00\x00\x00\x01\x01\x01g\x01\x01\x01\x00\x00",
            b"\x18\x01h\x00\x00\x00\x00\x00\x00\x00\x00\x01\x05\x01f\x01v",
        ]
        .concat();
        let whole = snapshot(&body);
        assert_eq!(block_on(read(&whole)).unwrap().len(), 7);
        let mut state = 1u64;
        let mut draw = |below: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % below
        };
        let (mut good, mut bad) = (0, 0);
        for _ in 0..20_000 {
            let mut damaged = whole.clone();
            for _ in 0..=draw(3) {
                let index = draw(damaged.len());
                damaged[index] = draw(256) as u8;
            }
            match block_on(read(&damaged)) {
                Ok(_) => good += 1,
                Err(_) => bad += 1,
            }
        }
        assert!(good > 100 && bad > 100, "{good} were readable, {bad} were not");
    }
}
