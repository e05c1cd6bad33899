//! Reads the snapshot that Redis (RDB, versions 2 to 14) and Valkey (its version 80) send to a replica, as it comes in.
//!
//! Of one database the strings, hashes, lists, sets, sorted sets and streams in keys with a prefix are taken, with their expiry; long collections in parts,
//! so that none has to fit into memory. Whatever else there is is read past and not kept, for which its layout has to be known: a layout
//! that is not ends the reading with an error, since nothing behind it could be found.

use bytes::Bytes;
use consort_data::Kind;
use consort_data::rdb::{is_counted, kind_of, packed};
use tokio::io::{AsyncRead, AsyncReadExt};

mod streams;

/// The longest string that is taken or read past.
const STRING_BYTES: u64 = 512 << 20;
/// A string is read in pieces of this size, so that a wrong length takes no more memory than there are bytes.
const PIECE_BYTES: usize = 1 << 20;
/// So many parts of a collection, or so many bytes of them, are given at once; packed ones come with their neighbours.
const PARTS: usize = 10_000;
const PARTS_BYTES: usize = 1 << 20;
/// What a hash is called that cannot be taken.
pub const ENDING_HASH: &str = "a hash with fields that end";

/// What stands in a snapshot.
#[derive(Debug, PartialEq, Eq)]
pub enum Item {
    /// What the source does after its snapshot is done in this database, until it says another one.
    StreamDatabase(u64),
    /// A key that holds a string; when it expires, in wall clock milliseconds.
    String { key: Bytes, value: Bytes, expires_at_ms: Option<u64> },
    /// A key that holds a collection, and its first parts. Of a hash: fields and values in turn; of a sorted set: members and scores; of a stream: names and
    /// values of its elements.
    Collection { key: Bytes, kind: Kind, parts: Vec<Bytes>, expires_at_ms: Option<u64> },
    /// The next parts of the last collection.
    More { key: Bytes, kind: Kind, parts: Vec<Bytes> },
    /// A key that holds something else, and what.
    Other { key: Bytes, kind: &'static str },
    /// A key of another database, or without the prefix.
    Elsewhere,
}

/// Reads one snapshot.
pub struct Reader<R> {
    input: R,
    /// Valkey and Redis give some numbers different meanings since they went apart.
    is_valkey: bool,
    /// Of which keys are taken, and their prefix.
    wanted_database: u64,
    prefix: Bytes,
    /// Of which the next keys are.
    database: u64,
    /// A collection of which there is more.
    rest: Option<Rest>,
}

/// What is still to be read of a collection.
struct Rest {
    key: Bytes,
    kind: Kind,
    /// How it is written.
    code: u8,
    /// So many elements, pairs, or packed pieces.
    count: u64,
}

/// The snapshot is not one, or is of a kind that is not known; or the connection broke.
#[derive(Debug)]
pub enum Error {
    /// The connection.
    Broken(std::io::Error),
    /// What is wrong with the bytes.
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

/// A length, or how a string is encoded in its place.
enum Length {
    Of(u64),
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

impl<R: AsyncRead + Unpin> Reader<R> {
    /// Begins to read: the header. Keys of this database with this prefix are taken.
    ///
    /// # Errors
    /// It is not one.
    pub async fn begin(mut input: R, database: u64, prefix: Bytes) -> Result<Reader<R>, Error> {
        let mut header = [0; 9];
        input.read_exact(&mut header).await?;
        let is_valkey = header.starts_with(b"VALKEY");
        let version = header.strip_prefix(if is_valkey { &b"VALKEY"[..] } else { b"REDIS" });
        let version = version.and_then(|digits| std::str::from_utf8(digits).ok()?.parse::<u32>().ok());
        match (is_valkey, version) {
            (false, Some(2..=14)) | (true, Some(80)) => {
                Ok(Reader { input, is_valkey, wanted_database: database, prefix, database: 0, rest: None })
            }
            _ => malformed(format!("no version that is known, but '{}'", header.escape_ascii())),
        }
    }

    /// The next item; `None` at the end.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn next(&mut self) -> Result<Option<Item>, Error> {
        if let Some(rest) = self.rest.take() {
            let (key, kind) = (rest.key.clone(), rest.kind);
            return Ok(Some(Item::More { key, kind, parts: self.parts(rest).await? }));
        }
        let mut expires_at_ms = None;
        loop {
            match self.input.read_u8().await? {
                opcode::END => {
                    // A checksum, or zeros. The connection has checksums of its own.
                    self.input.read_u64_le().await?;
                    return Ok(None);
                }
                opcode::DATABASE => self.database = self.length().await?,
                opcode::EXPIRE_MS => expires_at_ms = Some(self.input.read_u64_le().await?),
                opcode::EXPIRE_S => {
                    expires_at_ms = Some(u64::from(self.input.read_u32_le().await?).saturating_mul(1000));
                }
                opcode::SIZES => self.lengths(2).await?,
                opcode::SLOT_INFO => self.lengths(3).await?,
                opcode::IDLE => self.lengths(1).await?,
                opcode::FREQUENCY => self.skip(1).await?,
                opcode::AUXILIARY => {
                    let (name, value) = (self.string().await?, self.string().await?);
                    let number = std::str::from_utf8(&value).ok().and_then(|value| value.parse().ok());
                    if let (b"repl-stream-db", Some(number)) = (&name[..], number) {
                        return Ok(Some(Item::StreamDatabase(number)));
                    }
                }
                opcode::FUNCTION => self.strings(1).await?,
                opcode::MODULE => self.module().await?,
                opcode::KEY_METADATA => {
                    for _ in 0..self.length().await? {
                        self.skip(4).await?;
                        self.module_parts().await?;
                    }
                }
                code => {
                    let key = self.string().await?;
                    if self.database != self.wanted_database || !key.starts_with(&self.prefix) {
                        match code == 0 || kind_of(code).is_some() {
                            true => self.pass(code).await?,
                            false => drop(self.read_past(code, &key).await?),
                        }
                        return Ok(Some(Item::Elsewhere));
                    }
                    if code == 0 {
                        return Ok(Some(Item::String { key, value: self.string().await?, expires_at_ms }));
                    }
                    let Some(kind) = kind_of(code) else {
                        let kind = self.read_past(code, &key).await?;
                        return Ok(Some(Item::Other { key, kind }));
                    };
                    let count = if is_counted(code) { self.length().await? } else { 1 };
                    // A stream has something behind its nodes.
                    let count = count.saturating_add((kind == Kind::Stream).into());
                    let parts = self.parts(Rest { key: key.clone(), kind, code, count }).await?;
                    return Ok(Some(Item::Collection { key, kind, parts, expires_at_ms }));
                }
            }
        }
    }

    /// The next parts of a collection. If there are more, they are what comes next.
    async fn parts(&mut self, mut rest: Rest) -> Result<Vec<Bytes>, Error> {
        let (mut parts, mut bytes) = (Vec::new(), 0);
        while rest.count > 0 && parts.len() < PARTS && bytes < PARTS_BYTES {
            rest.count -= 1;
            let known = parts.len();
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
                    (2, node) => parts.extend(unpacked(packed::listpack, &node)?),
                    (form, _) => return malformed(format!("a part of a list in the unknown form {form}")),
                },
                11 => parts.extend(unpacked(packed::intset, &self.string().await?)?),
                10 | 12 | 13 | 14 => parts.extend(unpacked(packed::ziplist, &self.string().await?)?),
                _ => parts.extend(unpacked(packed::listpack, &self.string().await?)?),
            }
            bytes += parts[known..].iter().map(Bytes::len).sum::<usize>();
        }
        if matches!(rest.kind, Kind::Hash | Kind::SortedSet) && parts.len() % 2 == 1 {
            return malformed("a collection of pairs with half a pair");
        }
        self.rest = Some(rest).filter(|rest| rest.count > 0);
        Ok(parts)
    }

    /// Reads past a string or a collection.
    async fn pass(&mut self, code: u8) -> Result<(), Error> {
        let count = if is_counted(code) { self.length().await? } else { 1 };
        if kind_of(code) == Some(Kind::Stream) {
            self.strings(count.saturating_mul(2)).await?;
            return self.stream_tail(code).await.map(drop);
        }
        for _ in 0..count {
            if code == 18 {
                self.length().await?;
            }
            self.strings(if code == 4 { 2 } else { 1 }).await?;
            match code {
                3 => drop(self.old_score().await?),
                5 => self.skip(8).await?,
                _ => {}
            }
        }
        Ok(())
    }

    /// The value of a key that holds no string and none of the collections that are taken. Says what it is.
    async fn read_past(&mut self, code: u8, key: &Bytes) -> Result<&'static str, Error> {
        match code {
            7 => {
                self.module().await?;
                Ok("something of a module")
            }
            22 if self.is_valkey => {
                for _ in 0..self.length().await? {
                    self.strings(2).await?;
                    self.skip(8).await?;
                }
                Ok(ENDING_HASH)
            }
            // When the first does, then a time for each.
            24 => {
                self.skip(8).await?;
                for _ in 0..self.length().await? {
                    self.length().await?;
                    self.strings(2).await?;
                }
                Ok(ENDING_HASH)
            }
            25 => {
                self.skip(8).await?;
                self.strings(1).await?;
                Ok(ENDING_HASH)
            }
            28 => {
                self.array().await?;
                Ok("an array")
            }
            _ => {
                let key = key.escape_ascii();
                malformed(format!("the key '{key}' holds something of the unknown kind {code}"))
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

    async fn array(&mut self) -> Result<(), Error> {
        let count = self.length().await?;
        if self.length().await? == 1 {
            self.length().await?;
        }
        for _ in 0..count {
            self.length().await?;
            match self.length().await? {
                0 | 3 => self.strings(1).await?,
                1 | 2 => self.skip(8).await?,
                other => return malformed(format!("an element of an array in the unknown form {other}")),
            }
        }
        Ok(())
    }

    /// The name of a module and what it wrote.
    async fn module(&mut self) -> Result<(), Error> {
        self.length().await?;
        self.module_parts().await
    }

    /// Each part says how long it is, so that nobody has to know the module.
    async fn module_parts(&mut self) -> Result<(), Error> {
        loop {
            match self.length().await? {
                0 => return Ok(()),
                1 | 2 => self.lengths(1).await?,
                3 => self.skip(4).await?,
                4 => self.skip(8).await?,
                5 => self.strings(1).await?,
                other => return malformed(format!("a part of a module's data in the unknown form {other}")),
            }
        }
    }

    async fn length(&mut self) -> Result<u64, Error> {
        match self.length_or_encoding().await? {
            Length::Of(length) => Ok(length),
            Length::Encoded(_) => malformed("an encoded string where a length ought to be"),
        }
    }

    async fn length_or_encoding(&mut self) -> Result<Length, Error> {
        let first = self.input.read_u8().await?;
        Ok(match (first >> 6, first) {
            (0, _) => Length::Of(u64::from(first)),
            (1, _) => Length::Of(u64::from(first & 0x3f) << 8 | u64::from(self.input.read_u8().await?)),
            (2, 0x80) => Length::Of(u64::from(self.input.read_u32().await?)),
            (2, 0x81) => Length::Of(self.input.read_u64().await?),
            (3, _) => Length::Encoded(first & 0x3f),
            _ => return malformed(format!("a length that begins with {first:#x}")),
        })
    }

    async fn lengths(&mut self, count: u64) -> Result<(), Error> {
        for _ in 0..count {
            self.length().await?;
        }
        Ok(())
    }

    /// Reads past so many strings.
    async fn strings(&mut self, count: u64) -> Result<(), Error> {
        for _ in 0..count {
            let bytes = match self.length_or_encoding().await? {
                Length::Of(length) => length,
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
            Length::Of(length) => self.raw(length).await,
            Length::Encoded(0) => number(i64::from(self.input.read_i8().await?)),
            Length::Encoded(1) => number(i64::from(self.input.read_i16_le().await?)),
            Length::Encoded(2) => number(i64::from(self.input.read_i32_le().await?)),
            Length::Encoded(3) => {
                let (packed, length) = (self.length().await?, self.length().await?);
                let packed = self.raw(packed).await?;
                unpack(&packed, length)
            }
            Length::Encoded(other) => unknown_encoding(other),
        }
    }

    async fn raw(&mut self, length: u64) -> Result<Bytes, Error> {
        if length > STRING_BYTES {
            return malformed(format!("a string of {length} bytes"));
        }
        let (length, mut bytes) = (length as usize, Vec::new());
        while bytes.len() < length {
            let from = bytes.len();
            bytes.resize(length.min(from + PIECE_BYTES), 0);
            self.input.read_exact(&mut bytes[from..]).await?;
        }
        Ok(bytes.into())
    }

    async fn skip(&mut self, mut bytes: u64) -> Result<(), Error> {
        let mut piece = [0; 4096];
        while bytes > 0 {
            let now = bytes.min(piece.len() as u64) as usize;
            self.input.read_exact(&mut piece[..now]).await?;
            bytes -= now as u64;
        }
        Ok(())
    }
}

fn unknown_encoding<T>(encoding: u8) -> Result<T, Error> {
    malformed(format!("a string of the unknown encoding {encoding}"))
}

fn unpacked(
    form: fn(&[u8], packed::Each<'_>) -> Result<(), packed::Wrong>,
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

/// Undoes LZF.
fn unpack(packed: &[u8], length: u64) -> Result<Bytes, Error> {
    if length > STRING_BYTES {
        return malformed(format!("a packed string of {length} bytes"));
    }
    packed::lzf(packed, length as usize).map(Bytes::from).or_else(malformed)
}

#[cfg(test)]
mod tests {
    use consort_data::collection::stream;
    use consort_data::collection::stream::{Consumer, Delivery, Facts, Group, Id, Numbers};

    use super::*;

    async fn read(bytes: &[u8]) -> Result<Vec<Item>, Error> {
        read_of(bytes, "").await
    }

    async fn read_of(bytes: &[u8], prefix: &'static str) -> Result<Vec<Item>, Error> {
        let mut reader = Reader::begin(bytes, 0, prefix.into()).await?;
        let mut items = Vec::new();
        while let Some(item) = reader.next().await? {
            items.push(item);
        }
        Ok(items)
    }

    fn block<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
    }

    fn snapshot(body: &[u8]) -> Vec<u8> {
        [b"REDIS0011", body, &[0xff], &[0; 8]].concat()
    }

    fn string(key: &str, value: &str, expires_at_ms: Option<u64>) -> Item {
        Item::String { key: key.to_owned().into(), value: value.to_owned().into(), expires_at_ms }
    }

    #[test]
    fn strings_in_all_their_forms_and_keys_of_other_kinds() {
        let body = [
            &b"\xfa\x03ver\x057.2.4"[..],
            b"\xfe\x00\xfb\x03\x01",
            b"\x00\x01a\x05hello",
            b"\xfc\x01\x00\x00\x00\x00\x00\x00\x00\x00\x01b\xc0\xff",
            b"\xfd\x02\x00\x00\x00\x00\x01c\xc1\x00\x01",
            b"\xf8\x07\x00\x01d\xc2\xff\xff\xff\x7f",
            // LZF: "a", then a copy of ten of them from one back.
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
            Item::Elsewhere,
        ];
        assert_eq!(block(read(&whole)).unwrap(), expected);
        let mut elsewhere = expected.map(|_| Item::Elsewhere);
        assert_eq!(block(read_of(&whole, "none")).unwrap(), elsewhere);
        elsewhere[12] = collection("p", Kind::List, &["hi"]);
        assert_eq!(block(read_of(&whole, "p")).unwrap(), elsewhere);
    }

    #[test]
    fn a_long_collection_comes_in_parts_and_of_keys_elsewhere_nothing_is_kept() {
        let list = [b"\x01\x01l\x80\x00\x00\x61\xa8".as_slice(), &b"\x01x".repeat(25_000)].concat();
        // Longer than any string that is taken; that it is cut is found only where it ends.
        let string = b"\x00\x01s\x80\xff\xff\xff\xffabc";
        let whole = snapshot(&[&list, &b"\x00\x01l\x01v"[..]].concat());
        let parts = |items: Vec<Item>| -> Vec<usize> {
            let count = |item| match item {
                Item::Collection { parts, .. } | Item::More { parts, .. } => parts.len(),
                _ => 0,
            };
            items.into_iter().map(count).collect()
        };
        assert_eq!(parts(block(read(&whole)).unwrap()), [PARTS, PARTS, 5000, 0]);
        assert_eq!(block(read_of(&whole, "k")).unwrap(), [Item::Elsewhere, Item::Elsewhere]);
        assert!(matches!(block(read_of(&snapshot(string), "k")), Err(Error::Broken(_))));
        assert!(matches!(block(read(&snapshot(string))), Err(Error::Malformed(_))));
    }

    fn redis(value: &[u8]) -> Vec<u8> {
        [b"REDIS0014\xfe\x00", value, b"\x00\x01k\x01v\xff", &[0; 8]].concat()
    }

    /// Bytes as `DUMP` gives them, without their checksum: as Redis 8.8 and Valkey 9.1 wrote them.
    fn of_key(dump: &str) -> Vec<u8> {
        let hex = |place: usize| u8::from_str_radix(&dump[place..place + 2], 16).unwrap();
        let dump: Vec<u8> = (0..dump.len()).step_by(2).map(hex).collect();
        [&dump[..1], b"\x01o", &dump[1..]].concat()
    }

    #[test]
    fn streams_come_with_their_groups_and_what_consumers_have() {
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
        let delivery = |consumer: u64, at_ms: u64| Delivery { consumer, at_ms, times: 1 }.pack();
        let consumer = Consumer { number: 1, seen_ms: at_ms, active_ms: at_ms };
        let facts = Facts { last: second, length: 2, added: 2, next_number: 3, ..Facts::default() };
        let of_groups = [
            entry(first, "a", "b"),
            entry(second, "a", "b"),
            [stream::group(b"g").into(), Group { number: 0, last: second, read: Some(2) }.pack()],
            [stream::consumer(0, b"c").into(), consumer.pack()],
            [stream::pending(0, second).into(), delivery(1, at_ms)],
            [stream::held(1, second).into(), Bytes::new()],
            [stream::consumer(0, b"(returned)").into(), Consumer { number: 2, ..Consumer::default() }.pack()],
            [stream::pending(0, first).into(), delivery(2, 0)],
            [stream::held(2, first).into(), Bytes::new()],
            [Bytes::from_static(stream::FACTS), facts.pack()],
        ];
        let ids = [0, 1, 2].map(|number| Id::new(0x01a2_9f85_7c3e, number));
        let facts = Facts { last: ids[2], length: 3, added: 3, ..Facts::default() };
        let [one, two, three] = ids.map(|id| entry(id, "k", "v"));
        let of_producers = [one, two, three, [Bytes::from_static(stream::FACTS), facts.pack()]];
        for (dump, parts) in
            [(stream_with_group, of_groups.concat()), (stream_with_producers, of_producers.concat())]
        {
            let (key, kind) = (Bytes::from("o"), Kind::Stream);
            let expected =
                [Item::Collection { key, kind, parts, expires_at_ms: None }, string("k", "v", None)];
            assert_eq!(block(read(&redis(&of_key(dump)))).unwrap(), expected);
        }
    }

    #[test]
    fn what_only_newer_servers_have_is_read_past() {
        let valkey = |value: &[u8]| [b"VALKEY080\xfe\x00", value, b"\x00\x01k\x01v\xff", &[0; 8]].concat();
        let array = "1c06000003017801030179020105000000000000000302000000000000f83f80000186a001fbffffffffffffff\
                     8005f5e0ff03027a7a";
        let vectors = concat!(
            "0781bde72da2bb1eb4000202020202500102020502653205077b2261223a317d05023f7f0207020202800100000002010220",
            "020102813d5c64800000000002813f64f92e3f8f1bbd05026531050005027f7f020702010280010000000201022002020281",
            "3d5c64800000000002813f3504f33fb504f300",
        );
        let fields_end = "1900204aa9d10100001d1d00000006008161020101f400204aa9d10100000981620202010001ff";
        for (whole, kind) in [
            (redis(&of_key(array)), "an array"),
            (redis(&of_key(vectors)), "something of a module"),
            (redis(&of_key(fields_end)), "a hash with fields that end"),
            (
                valkey(&of_key("16020161c00100204aa9d10100000162c002ffffffffffffffff")),
                "a hash with fields that end",
            ),
        ] {
            let expected = [Item::Other { key: "o".into(), kind }, string("k", "v", None)];
            assert_eq!(block(read(&whole)).unwrap(), expected);
        }
        // Data of modules that stands by itself, and beside a key.
        let of_modules = b"\xf7\x07\x02\x01\x05\x01x\x00\xf3\x01abcd\x04\0\0\0\0\0\0\0\0\x03\0\0\0\0\x00";
        assert_eq!(block(read(&redis(of_modules))).unwrap(), [string("k", "v", None)]);
    }

    #[test]
    fn what_is_no_snapshot_is_said_to_be_none() {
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
            assert!(block(read(&wrong)).is_err(), "{}", wrong.escape_ascii());
        }
        let whole = snapshot(b"\x00\x01a\x05hello");
        for length in 0..whole.len() {
            assert!(matches!(block(read(&whole[..length])), Err(Error::Broken(_))), "cut at {length}");
        }
    }

    #[test]
    fn damaged_snapshots_end_the_reading_and_nothing_else() {
        let body = [
            &b"\xfa\x03ver\x057.2.4\xfe\x00\xfb\x03\x01\x00\x01a\x05hello\xfc\x01\x00\x00\x00\x00\x00\x00\x00"[..],
            b"\x00\x01b\xc0\xff\x00\x01e\xc3\x05\x0b\x00a\xe0\x01\x00\x01\x01l\x02\x01x\x01y\x12\x01q\x01\x01\x03abc",
            b"\x13\x01s\x00\x00\x01\x01\x00\x00\x00\x00\x01\x01\x01g\x01\x01\x01\x00\x00",
            b"\x18\x01h\x00\x00\x00\x00\x00\x00\x00\x00\x01\x05\x01f\x01v",
        ]
        .concat();
        let whole = snapshot(&body);
        assert_eq!(block(read(&whole)).unwrap().len(), 7);
        let mut state = 1u64;
        let mut draw = |below: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % below
        };
        let (mut good, mut bad) = (0, 0);
        for _ in 0..20_000 {
            let mut damaged = whole.clone();
            for _ in 0..=draw(3) {
                let place = draw(damaged.len());
                damaged[place] = draw(256) as u8;
            }
            match block(read(&damaged)) {
                Ok(_) => good += 1,
                Err(_) => bad += 1,
            }
        }
        assert!(good > 100 && bad > 100, "{good} of them could be read, {bad} not");
    }
}
