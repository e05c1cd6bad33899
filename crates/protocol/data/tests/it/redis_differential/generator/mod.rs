//! Generates random commands, both valid and invalid.

use bytes::Bytes;

use super::ours::command;

mod streams;

/// SplitMix64.
pub struct Random {
    source: consort_types::Random,
    /// Milliseconds part of the latest stream id.
    last_id: u64,
}

impl Random {
    pub fn new(seed: u64) -> Random {
        Random { source: consort_types::Random::new(seed), last_id: 1 }
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += self.next() % 2;
        self.last_id
    }

    pub fn next(&mut self) -> u64 {
        self.source.draw()
    }

    pub fn below(&mut self, end: usize) -> usize {
        (self.next() % end as u64) as usize
    }

    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())]
    }
}

pub const KEYS: &[&str] = &["a", "b", "c", "{a}x", "{a}y", "long", ""];

/// Keys that mostly hold collections. Each type has two keys in one slot and a third elsewhere.
pub const HASHES: &[&str] = &["{c}h", "{c}h2", "h3"];
pub const LISTS: &[&str] = &["{c}l", "{c}l2", "l3"];
pub const SETS: &[&str] = &["{c}s", "{c}s2", "s3"];
pub const SORTED_SETS: &[&str] = &["{c}z", "{c}z2", "z3"];
/// Sorted sets whose members all have the same score, for lexicographic ranges.
pub const EQUAL_SCORES: &[&str] = &["{c}e", "e2"];

pub const STREAMS: &[&str] = &["{c}x", "{c}x2", "x3"];
pub const GROUPS: &[&str] = &["g", "g", "g", "h", ""];
pub const CONSUMERS: &[&str] = &["one", "two", "three"];

pub const BITMAPS: &[&str] = &["{b}m", "{b}m2", "m3"];
pub const WIDTHS: &[&str] =
    &["i8", "u8", "i16", "u1", "i1", "u63", "i64", "u5", "i13", "u64", "i65", "u0", "x", "I8", ""];
pub const OFFSETS: &[&str] =
    &["0", "1", "7", "8", "#0", "#1", "#3", "100", "-1", "#-1", "4294967296", "#x", "x", ""];

pub const GEO_SETS: &[&str] = &["{g}g", "{g}g2", "g3"];

/// Destinations of geospatial searches, sometimes with distances as scores.
pub const DISTANCES: &[&str] = &["{g}d"];

pub const ALL_KEYS: &[&[&str]] =
    &[KEYS, BITMAPS, HASHES, LISTS, SETS, SORTED_SETS, EQUAL_SCORES, GEO_SETS, DISTANCES, STREAMS];

/// HyperLogLogs. Their raw strings differ, because Redis caches the last count in them.
pub const HYPERLOGLOGS: &[&str] = &["{p}p", "{p}p2", "{p}p3"];
/// Short strings for `LCS`.
pub const TEXTS: &[&str] = &["{t}a", "{t}b", "{t}none"];
/// A list of numbers, followed by the weight keys to sort it by.
pub const NUMBERED: &[&str] = &["{w}l"];
pub const WEIGHTS: &[&str] = &["{w}1", "{w}2", "{w}3", "{w}-1.5"];
pub const UNITS: &[&str] = &["m", "km", "KM", "mi", "ft", "km", "km", "x"];
pub const ORDERS: &[&str] = &["ASC", "DESC", "asc"];

pub const SCORES: &[&str] = &[
    "0", "1", "-1", "2", "2", "3", "1.5", "-2.25", "100", "1e3", "inf", "-inf", "+inf", "nan", "abc", "",
    "0.1",
];

pub const BOUNDS: &[&str] =
    &["-inf", "+inf", "0", "1", "(1", "2", "(2", "-1", "(-1", "100", "(100", "1.5", "x", "(x", "(inf", "-5"];

pub const MEMBER_BOUNDS: &[&str] =
    &["-", "+", "[m", "(m", "[m1", "(m1", "[m3", "(m5", "[", "(", "x", "[zzz", "(b"];

pub const INDICES: &[&str] = &["0", "1", "2", "3", "-1", "-2", "-3", "5", "10", "-10", "100", "-100", "x"];

pub const NUMBERS: &[&str] = &[
    "0",
    "1",
    "-1",
    "2",
    "3",
    "7",
    "8",
    "9",
    "10",
    "-2",
    "-7",
    "15",
    "63",
    "100",
    "-100",
    "1000",
    "5000",
    "9223372036854775807",
    "-9223372036854775808",
    "9223372036854775808",
    "9223372036854775",
    "9223372036854775806",
    "4294967296",
    "1.5",
    "abc",
    "",
    " 1",
    "+1",
    "01",
    "-0",
];

pub const FLOATS: &[&str] = &[
    "0.1", "-0.1", "0.2", "1.5", "3", "-3", "5.0e1", "abc", "inf", "-inf", "nan", "1e5000", "", "0.001",
    "12.75", " 1", "1 ",
];

pub const VALUES: &[&str] = &[
    "",
    "x",
    "hello",
    "12",
    "-5",
    "0",
    "3.5",
    "9223372036854775807",
    "-9223372036854775808",
    "hello world, this is a longer string",
    "\u{0}\u{1}\u{7f}",
    "\u{ff}\u{ff}",
    " 1",
];

/// Long past, far in the future, or invalid. [`draw`] adds widely spread numbers, so that a clock tick cannot
/// reorder two relative expiries.
pub const TIMES: &[&str] = &[
    "-1",
    "0",
    "33177117420",
    "33177117420000",
    "9223372036854775807",
    "-9223372036854775808",
    "9223372036854775",
    "9223372036854776",
    "abc",
    "",
];

pub const OPTIONS: &[&str] = &[
    "NX", "XX", "GT", "LT", "GET", "EX", "PX", "EXAT", "PXAT", "KEEPTTL", "PERSIST", "nx", "get", "BIT",
    "BYTE", "bit", "REPLACE", "DB", "what",
];

#[derive(Clone, Copy)]
pub enum ArgSpec {
    Key,
    Number,
    Float,
    Value,
    Time,
    Word(&'static str),
    /// One of the options, or nothing.
    Choice,
    /// An expiry option and its time.
    Expiry,
    Bit,
    /// A collection key, usually of the given type.
    KeyOf(&'static [&'static str]),
    /// Usually one of the two keys that share a slot.
    Pair(&'static [&'static str]),
    /// A field, member or list value from a small set.
    Member,
    /// Up to 300 repetitions, so that some collections become long.
    Many(&'static [ArgSpec]),
    Score,
    Bound,
    MemberBound,
    Index,
    /// Longitude, latitude and member. No two members coincide: equidistant results have no fixed order.
    GeoMember,
    Maybe(&'static [&'static str]),
    OneOf(&'static [&'static str]),
    /// A new stream id, usually greater than all earlier ones.
    NewId,
    /// A recent stream id, or one close to it.
    Id,
    IdBound,
    /// A database index, excluding those that only Redis has.
    Database,
}

use ArgSpec::*;

pub const SHAPES: &[(&str, &[ArgSpec])] = &[
    ("get", &[Key]),
    ("set", &[Key, Value]),
    ("set", &[Key, Number]),
    ("set", &[Key, Value, Choice]),
    ("set", &[Key, Value, Choice, Choice]),
    ("set", &[Key, Value, Expiry]),
    ("set", &[Key, Value, Choice, Expiry]),
    ("set", &[Key, Value, Expiry, Choice, Choice]),
    ("setnx", &[Key, Value]),
    ("setex", &[Key, Time, Value]),
    ("psetex", &[Key, Time, Value]),
    ("getset", &[Key, Value]),
    ("getdel", &[Key]),
    ("getex", &[Key]),
    ("getex", &[Key, Expiry]),
    ("getex", &[Key, Choice]),
    ("mget", &[Key, Key, Key]),
    ("mset", &[Key, Value, Key, Number]),
    ("msetnx", &[Key, Value, Key, Value]),
    ("append", &[Key, Value]),
    ("strlen", &[Key]),
    ("getrange", &[Key, Number, Number]),
    ("substr", &[Key, Number, Number]),
    ("setrange", &[Key, Number, Value]),
    ("incr", &[Key]),
    ("decr", &[Key]),
    ("incrby", &[Key, Number]),
    ("decrby", &[Key, Number]),
    ("incrbyfloat", &[Key, Float]),
    ("setbit", &[Key, Number, Bit]),
    ("getbit", &[Key, Number]),
    ("bitcount", &[Key]),
    ("bitcount", &[Key, Number, Number]),
    ("bitcount", &[Key, Number, Number, Choice]),
    ("bitcount", &[Key, Number, Number, Word("BIT")]),
    ("bitpos", &[Key, Bit]),
    ("bitop", &[OneOf(&["AND", "or", "XOR", "xor", "nope"]), Pair(BITMAPS), Pair(BITMAPS), Pair(BITMAPS)]),
    ("bitop", &[OneOf(&["NOT", "and"]), Pair(BITMAPS), Pair(BITMAPS)]),
    ("bitop", &[Word("NOT"), Pair(BITMAPS), Pair(BITMAPS), Pair(BITMAPS)]),
    ("bitfield", &[KeyOf(BITMAPS), Word("SET"), OneOf(WIDTHS), OneOf(OFFSETS), Number]),
    (
        "bitfield",
        &[
            KeyOf(BITMAPS),
            Word("INCRBY"),
            OneOf(WIDTHS),
            OneOf(OFFSETS),
            Number,
            Word("get"),
            OneOf(WIDTHS),
            OneOf(OFFSETS),
        ],
    ),
    (
        "bitfield",
        &[
            KeyOf(BITMAPS),
            Word("OVERFLOW"),
            OneOf(&["WRAP", "sat", "FAIL", "x"]),
            OneOf(&["INCRBY", "SET"]),
            OneOf(WIDTHS),
            OneOf(OFFSETS),
            Number,
            Word("INCRBY"),
            OneOf(WIDTHS),
            OneOf(OFFSETS),
            Number,
        ],
    ),
    ("bitfield", &[Key, OneOf(&["GET", "SET", "OVERFLOW", "x"]), OneOf(WIDTHS), OneOf(OFFSETS)]),
    ("bitfield_ro", &[KeyOf(BITMAPS), Word("GET"), OneOf(WIDTHS), OneOf(OFFSETS)]),
    ("bitfield_ro", &[KeyOf(BITMAPS), OneOf(&["GET", "SET"]), OneOf(WIDTHS), OneOf(OFFSETS), Number]),
    ("bitpos", &[Key, Bit, Number]),
    ("bitpos", &[Key, Bit, Number, Number]),
    ("bitpos", &[Key, Bit, Number, Number, Choice]),
    ("bitpos", &[Key, Bit, Number, Number, Word("BIT")]),
    ("del", &[Key]),
    ("del", &[Key, Key]),
    ("unlink", &[Key, Key]),
    ("exists", &[Key, Key, Key]),
    ("touch", &[Key, Key]),
    ("type", &[Key]),
    ("expire", &[Key, Time]),
    ("expire", &[Key, Time, Choice]),
    ("pexpire", &[Key, Time, Choice]),
    ("expireat", &[Key, Time, Choice, Choice]),
    ("pexpireat", &[Key, Time, Choice]),
    ("ttl", &[Key]),
    ("pttl", &[Key]),
    ("expiretime", &[Key]),
    ("pexpiretime", &[Key]),
    ("persist", &[Key]),
    ("rename", &[Key, Key]),
    ("renamenx", &[Key, Key]),
    ("copy", &[Key, Key]),
    ("copy", &[Key, Key, Choice]),
    ("copy", &[Key, Key, Word("DB"), Database, Choice]),
    ("object", &[Word("refcount"), Word("absent")]),
    ("object", &[Word("freq"), Key]),
    ("object", &[Word("nonsense"), Key]),
    ("object", &[Word("encoding"), Key, Key]),
    ("memory", &[Word("usage"), Word("absent")]),
    ("memory", &[Word("usage"), Key, Word("SAMPLES"), Word("x")]),
    ("flushall", &[Word("nonsense")]),
    ("scan", &[Word("x")]),
    ("scan", &[Word("0"), Word("COUNT"), Word("0")]),
    ("scan", &[Word("0"), Word("COUNT"), Word("x")]),
    ("scan", &[Word("0"), Word("WHAT"), Word("1")]),
    ("scan", &[Word("0"), Word("COUNT")]),
    ("hset", &[KeyOf(HASHES), Member, Value]),
    ("hset", &[KeyOf(HASHES), Many(&[Member, Member])]),
    ("hset", &[KeyOf(HASHES), Member, Value, Member]),
    ("hset", &[KeyOf(HASHES), Member, Number]),
    ("hmset", &[KeyOf(HASHES), Member, Value, Member, Value]),
    ("hsetnx", &[KeyOf(HASHES), Member, Value]),
    ("hget", &[KeyOf(HASHES), Member]),
    ("hmget", &[KeyOf(HASHES), Member, Member, Member]),
    ("hdel", &[KeyOf(HASHES), Many(&[Member])]),
    ("hdel", &[KeyOf(HASHES), Member]),
    ("hexists", &[KeyOf(HASHES), Member]),
    ("hlen", &[KeyOf(HASHES)]),
    ("hstrlen", &[KeyOf(HASHES), Member]),
    ("hgetall", &[KeyOf(HASHES)]),
    ("hkeys", &[KeyOf(HASHES)]),
    ("hvals", &[KeyOf(HASHES)]),
    ("hincrby", &[KeyOf(HASHES), Member, Number]),
    ("hincrbyfloat", &[KeyOf(HASHES), Member, Float]),
    ("hrandfield", &[KeyOf(HASHES)]),
    ("hrandfield", &[KeyOf(HASHES), Index]),
    ("hrandfield", &[KeyOf(HASHES), Index, Maybe(&["WITHVALUES", "what"])]),
    ("hscan", &[KeyOf(HASHES), OneOf(&["0"]), Word("COUNT"), Word("100000")]),
    (
        "hscan",
        &[KeyOf(HASHES), OneOf(&["0", "x"]), Word("MATCH"), Word("m1*"), Word("COUNT"), Word("100000")],
    ),
    ("hscan", &[KeyOf(HASHES), Word("0"), Word("COUNT"), OneOf(&["0", "x"])]),
    ("lpush", &[KeyOf(LISTS), Member]),
    ("rpush", &[KeyOf(LISTS), Member, Member]),
    ("lpush", &[KeyOf(LISTS), Many(&[Member])]),
    ("rpush", &[KeyOf(LISTS), Many(&[Value])]),
    ("lpushx", &[KeyOf(LISTS), Member]),
    ("rpushx", &[KeyOf(LISTS), Member, Value]),
    ("lpop", &[KeyOf(LISTS)]),
    ("rpop", &[KeyOf(LISTS)]),
    ("lpop", &[KeyOf(LISTS), Index]),
    ("rpop", &[KeyOf(LISTS), Index]),
    ("llen", &[KeyOf(LISTS)]),
    ("lindex", &[KeyOf(LISTS), Index]),
    ("lrange", &[KeyOf(LISTS), Index, Index]),
    ("lrange", &[KeyOf(LISTS), Word("0"), Word("-1")]),
    ("lset", &[KeyOf(LISTS), Index, Value]),
    ("lrem", &[KeyOf(LISTS), Index, Member]),
    ("ltrim", &[KeyOf(LISTS), Index, Index]),
    ("linsert", &[KeyOf(LISTS), OneOf(&["BEFORE", "AFTER", "after", "what"]), Member, Value]),
    ("lpos", &[KeyOf(LISTS), Member]),
    ("lpos", &[KeyOf(LISTS), Member, Word("RANK"), Index]),
    ("lpos", &[KeyOf(LISTS), Member, Word("COUNT"), Index, Word("RANK"), Index]),
    ("lpos", &[KeyOf(LISTS), Member, Word("MAXLEN"), Index, Word("COUNT"), Index]),
    ("lmove", &[Pair(LISTS), Pair(LISTS), OneOf(&["LEFT", "RIGHT", "left", "x"]), OneOf(&["LEFT", "RIGHT"])]),
    ("rpoplpush", &[Pair(LISTS), Pair(LISTS)]),
    ("lmpop", &[OneOf(&["2", "2", "1", "0", "x", "5"]), Pair(LISTS), Pair(LISTS), OneOf(&["LEFT", "RIGHT"])]),
    ("lmpop", &[Word("1"), KeyOf(LISTS), OneOf(&["LEFT", "RIGHT"]), Word("COUNT"), Index]),
    ("sadd", &[KeyOf(SETS), Member]),
    ("sadd", &[KeyOf(SETS), Many(&[Member])]),
    ("sadd", &[KeyOf(SETS), Value]),
    ("srem", &[KeyOf(SETS), Member, Member]),
    ("srem", &[KeyOf(SETS), Many(&[Member])]),
    ("sismember", &[KeyOf(SETS), Member]),
    ("smismember", &[KeyOf(SETS), Member, Member]),
    ("scard", &[KeyOf(SETS)]),
    ("smembers", &[KeyOf(SETS)]),
    ("spop", &[KeyOf(SETS), OneOf(&["100000", "0", "-1", "x"])]),
    ("srandmember", &[KeyOf(SETS)]),
    ("srandmember", &[KeyOf(SETS), Index]),
    ("smove", &[Pair(SETS), Pair(SETS), Member]),
    ("sunion", &[Pair(SETS), Pair(SETS), Pair(SETS)]),
    ("sinter", &[Pair(SETS), Pair(SETS)]),
    ("sdiff", &[Pair(SETS), Pair(SETS)]),
    ("sunionstore", &[Pair(SETS), Pair(SETS), Pair(SETS)]),
    ("sinterstore", &[Pair(SETS), Pair(SETS), Pair(SETS)]),
    ("sdiffstore", &[Pair(SETS), Pair(SETS), Pair(SETS)]),
    ("sintercard", &[OneOf(&["2", "0", "x", "9"]), Pair(SETS), Pair(SETS)]),
    ("sintercard", &[Word("2"), Pair(SETS), Pair(SETS), Word("LIMIT"), Index]),
    ("sscan", &[KeyOf(SETS), Word("0"), Word("COUNT"), Word("100000")]),
    ("zadd", &[KeyOf(SORTED_SETS), Score, Member]),
    ("zadd", &[KeyOf(SORTED_SETS), Many(&[Score, Member])]),
    (
        "zadd",
        &[
            KeyOf(SORTED_SETS),
            Maybe(&["NX", "XX", "GT", "LT", "CH"]),
            Maybe(&["CH", "GT", "LT", "NX"]),
            Score,
            Member,
            Score,
            Member,
        ],
    ),
    ("zadd", &[KeyOf(SORTED_SETS), Maybe(&["NX", "XX", "GT", "LT"]), Word("INCR"), Score, Member]),
    ("zadd", &[KeyOf(SORTED_SETS), Word("INCR"), Score, Member, Score]),
    ("zadd", &[KeyOf(EQUAL_SCORES), Word("7"), Member, Word("7"), Member]),
    ("zincrby", &[KeyOf(SORTED_SETS), Score, Member]),
    ("zrem", &[KeyOf(SORTED_SETS), Member, Member]),
    ("zrem", &[KeyOf(SORTED_SETS), Many(&[Member])]),
    ("zscore", &[KeyOf(SORTED_SETS), Member]),
    ("zmscore", &[KeyOf(SORTED_SETS), Member, Member]),
    ("zcard", &[KeyOf(SORTED_SETS)]),
    ("zcount", &[KeyOf(SORTED_SETS), Bound, Bound]),
    ("zlexcount", &[KeyOf(EQUAL_SCORES), MemberBound, MemberBound]),
    ("zrank", &[KeyOf(SORTED_SETS), Member]),
    ("zrevrank", &[KeyOf(SORTED_SETS), Member]),
    ("zrange", &[KeyOf(SORTED_SETS), Index, Index, Maybe(&["WITHSCORES", "REV", "rev", "what"])]),
    ("zrange", &[KeyOf(SORTED_SETS), Word("0"), Word("-1"), Word("WITHSCORES")]),
    ("zrange", &[KeyOf(SORTED_SETS), Bound, Bound, Word("BYSCORE"), Maybe(&["REV"]), Maybe(&["WITHSCORES"])]),
    (
        "zrange",
        &[
            KeyOf(SORTED_SETS),
            Bound,
            Bound,
            Word("BYSCORE"),
            Maybe(&["REV"]),
            OneOf(&["REV", "BYSCORE", "BYLEX"]),
        ],
    ),
    (
        "zrange",
        &[KeyOf(SORTED_SETS), Bound, Bound, Word("BYSCORE"), Maybe(&["REV"]), Word("LIMIT"), Index, Index],
    ),
    (
        "zrange",
        &[KeyOf(EQUAL_SCORES), MemberBound, MemberBound, Word("BYLEX"), Maybe(&["REV", "WITHSCORES"])],
    ),
    ("zrange", &[KeyOf(SORTED_SETS), Index, Index, Word("LIMIT"), Index, Index]),
    ("zrevrange", &[KeyOf(SORTED_SETS), Index, Index, Maybe(&["WITHSCORES", "REV"])]),
    ("zrangebyscore", &[KeyOf(SORTED_SETS), Bound, Bound, Maybe(&["WITHSCORES", "REV"])]),
    ("zrangebyscore", &[KeyOf(SORTED_SETS), Bound, Bound, Word("LIMIT"), Index, Index]),
    (
        "zrevrangebyscore",
        &[KeyOf(SORTED_SETS), Bound, Bound, Word("LIMIT"), Index, Index, Word("WITHSCORES")],
    ),
    ("zrangebylex", &[KeyOf(EQUAL_SCORES), MemberBound, MemberBound]),
    ("zrangebylex", &[KeyOf(EQUAL_SCORES), MemberBound, MemberBound, Word("LIMIT"), Index, Index]),
    ("zrevrangebylex", &[KeyOf(EQUAL_SCORES), MemberBound, MemberBound]),
    ("zrangestore", &[Pair(SORTED_SETS), Pair(SORTED_SETS), Index, Index]),
    (
        "zrangestore",
        &[Pair(SORTED_SETS), Pair(SORTED_SETS), Bound, Bound, Word("BYSCORE"), Word("LIMIT"), Index, Index],
    ),
    ("zremrangebyrank", &[KeyOf(SORTED_SETS), Index, Index]),
    ("zremrangebyscore", &[KeyOf(SORTED_SETS), Bound, Bound]),
    ("zremrangebylex", &[KeyOf(EQUAL_SCORES), MemberBound, MemberBound]),
    ("zpopmin", &[KeyOf(SORTED_SETS)]),
    ("zpopmax", &[KeyOf(SORTED_SETS), Index]),
    ("zmpop", &[OneOf(&["2", "2", "0", "x"]), Pair(SORTED_SETS), Pair(SORTED_SETS), OneOf(&["MIN", "MAX"])]),
    ("zmpop", &[Word("1"), KeyOf(SORTED_SETS), OneOf(&["MIN", "MAX", "x"]), Word("COUNT"), Index]),
    ("zrandmember", &[KeyOf(SORTED_SETS)]),
    ("zrandmember", &[KeyOf(SORTED_SETS), Index, Maybe(&["WITHSCORES"])]),
    ("zunion", &[Word("2"), Pair(SORTED_SETS), Pair(SETS), Maybe(&["WITHSCORES"])]),
    (
        "zunion",
        &[OneOf(&["2", "0", "x", "7"]), Pair(SORTED_SETS), Pair(SORTED_SETS), Word("WEIGHTS"), Score, Score],
    ),
    (
        "zinter",
        &[
            Word("2"),
            Pair(SORTED_SETS),
            Pair(SORTED_SETS),
            Word("AGGREGATE"),
            OneOf(&["SUM", "MIN", "MAX", "x"]),
            Word("WITHSCORES"),
        ],
    ),
    ("zdiff", &[Word("2"), Pair(SORTED_SETS), Pair(SORTED_SETS), Maybe(&["WITHSCORES", "WEIGHTS"])]),
    (
        "zunionstore",
        &[Pair(SORTED_SETS), Word("2"), Pair(SORTED_SETS), Pair(SETS), Word("WEIGHTS"), Score, Score],
    ),
    ("zinterstore", &[Pair(SORTED_SETS), Word("2"), Pair(SORTED_SETS), Pair(SORTED_SETS)]),
    (
        "zinterstore",
        &[Pair(SORTED_SETS), Word("2"), Pair(SORTED_SETS), Pair(SORTED_SETS), Word("WEIGHTS"), Score, Score],
    ),
    ("zdiffstore", &[Pair(SORTED_SETS), Word("2"), Pair(SORTED_SETS), Pair(SORTED_SETS)]),
    ("zintercard", &[Word("2"), Pair(SORTED_SETS), Pair(SORTED_SETS), Word("LIMIT"), Index]),
    ("zscan", &[KeyOf(SORTED_SETS), Word("0"), Word("COUNT"), Word("100000")]),
    ("pfadd", &[OneOf(HYPERLOGLOGS)]),
    ("pfadd", &[OneOf(HYPERLOGLOGS), Member]),
    ("pfadd", &[OneOf(HYPERLOGLOGS), Many(&[Number, Member])]),
    ("pfcount", &[OneOf(HYPERLOGLOGS)]),
    ("pfcount", &[OneOf(HYPERLOGLOGS), OneOf(HYPERLOGLOGS), KeyOf(SETS)]),
    ("pfmerge", &[OneOf(HYPERLOGLOGS), OneOf(HYPERLOGLOGS), OneOf(HYPERLOGLOGS)]),
    ("pfmerge", &[OneOf(HYPERLOGLOGS), KeyOf(LISTS)]),
    ("geoadd", &[KeyOf(GEO_SETS), GeoMember]),
    ("geoadd", &[KeyOf(GEO_SETS), Maybe(&["NX", "XX", "ch"]), Maybe(&["CH", "XX"]), Many(&[GeoMember])]),
    ("geoadd", &[KeyOf(GEO_SETS), OneOf(&["181", "x", "nan", "-inf"]), Score, Member]),
    ("geopos", &[KeyOf(GEO_SETS), OneOf(&["g1", "g2", "none"]), OneOf(&["g3", "g30"])]),
    ("geohash", &[KeyOf(GEO_SETS), OneOf(&["g1", "g2", "none"]), OneOf(&["g3", "g30"])]),
    ("geodist", &[KeyOf(GEO_SETS), OneOf(&["g1", "g2", "g3"]), OneOf(&["g4", "g5", "none"]), OneOf(UNITS)]),
    (
        "geosearch",
        &[
            KeyOf(GEO_SETS),
            Word("FROMLONLAT"),
            OneOf(&["0", "10.5", "-179", "x"]),
            OneOf(&["0", "45.25", "-80"]),
            Word("BYRADIUS"),
            OneOf(&["0", "100", "3000", "20000", "-1", "x"]),
            OneOf(UNITS),
            Maybe(ORDERS),
            Maybe(&["WITHDIST"]),
        ],
    ),
    (
        "geosearch",
        &[
            KeyOf(GEO_SETS),
            Word("FROMMEMBER"),
            OneOf(&["g1", "g2", "g3", "none"]),
            Word("BYBOX"),
            OneOf(&["100", "3000", "20000", "-1", "x"]),
            OneOf(&["100", "5000", "x"]),
            OneOf(UNITS),
            OneOf(ORDERS),
            Maybe(&["WITHCOORD"]),
            Maybe(&["WITHHASH", "WITHDIST"]),
            Word("COUNT"),
            OneOf(&["1", "3", "0", "x"]),
        ],
    ),
    (
        "geosearch",
        &[KeyOf(GEO_SETS), OneOf(&["BYRADIUS", "ASC"]), Word("100"), Word("km"), Word("ASC"), Word("ASC")],
    ),
    (
        "geosearchstore",
        &[
            OneOf(DISTANCES),
            Pair(GEO_SETS),
            Word("FROMMEMBER"),
            OneOf(&["g1", "g2", "g3", "none"]),
            Word("BYRADIUS"),
            OneOf(&["100", "9000"]),
            Word("km"),
            Maybe(&["STOREDIST", "WITHDIST", "ASC"]),
        ],
    ),
    (
        "georadius",
        &[
            Pair(GEO_SETS),
            OneOf(&["0", "10.5", "-179"]),
            OneOf(&["0", "45.25", "-80", "91"]),
            OneOf(&["100", "9000"]),
            OneOf(UNITS),
            Word("WITHDIST"),
            OneOf(ORDERS),
        ],
    ),
    (
        "georadius",
        &[
            Pair(GEO_SETS),
            Word("10.5"),
            Word("45.25"),
            OneOf(&["100", "9000"]),
            OneOf(UNITS),
            OneOf(&["STORE", "STOREDIST", "store"]),
            OneOf(DISTANCES),
            Maybe(&["WITHDIST"]),
        ],
    ),
    (
        "georadiusbymember",
        &[KeyOf(GEO_SETS), OneOf(&["g1", "none"]), Word("9000"), Word("km"), OneOf(ORDERS)],
    ),
    ("georadius_ro", &[KeyOf(GEO_SETS), Word("1"), Word("1"), Word("9000"), Word("km"), Maybe(ORDERS)]),
    (
        "georadiusbymember_ro",
        &[KeyOf(GEO_SETS), Word("g2"), Word("9000"), Word("km"), Maybe(&["ASC", "STORE"])],
    ),
    ("sort", &[KeyOf(EQUAL_SCORES), Word("ALPHA"), Maybe(ORDERS), Maybe(&["what"])]),
    ("sort_ro", &[KeyOf(EQUAL_SCORES), Word("ALPHA"), Word("LIMIT"), Index, Index]),
    ("sort", &[KeyOf(EQUAL_SCORES), Word("BY"), Word("nosort"), Maybe(ORDERS), Word("GET"), Word("#")]),
    ("sort", &[Pair(LISTS), Word("ALPHA"), Word("STORE"), Pair(LISTS), Maybe(ORDERS)]),
    ("set", &[OneOf(WEIGHTS), OneOf(&["1", "2.5", "-3", "0", ""])]),
    ("rpush", &[OneOf(NUMBERED), OneOf(&["1", "2", "3", "-1.5", "1.0", "inf"])]),
    ("sort", &[OneOf(NUMBERED), Maybe(ORDERS)]),
    ("sort", &[OneOf(NUMBERED), Word("BY"), Word("{w}*"), Maybe(ORDERS), Word("GET"), Word("{w}*")]),
    (
        "sort_ro",
        &[
            OneOf(NUMBERED),
            Word("GET"),
            OneOf(&["#", "{w}*", "none", "{w}*->f"]),
            Word("LIMIT"),
            Index,
            Index,
        ],
    ),
    ("set", &[OneOf(TEXTS), OneOf(&["ohmytext", "mynewtext", "abcabcabcabba", "", "text"])]),
    ("lcs", &[OneOf(TEXTS), OneOf(TEXTS)]),
    ("lcs", &[OneOf(TEXTS), OneOf(TEXTS), OneOf(&["LEN", "IDX", "what"]), Maybe(&["WITHMATCHLEN", "IDX"])]),
    ("lcs", &[OneOf(TEXTS), OneOf(TEXTS), Word("IDX"), Word("MINMATCHLEN"), Index]),
    ("lcs", &[Pair(HASHES), OneOf(TEXTS)]),
    ("restore", &[Key, Time, Value, Choice]),
    ("dump", &[Word("none")]),
    ("del", &[KeyOf(SORTED_SETS), KeyOf(HASHES)]),
    ("type", &[KeyOf(LISTS)]),
    ("rename", &[Pair(LISTS), Pair(LISTS)]),
    ("copy", &[Pair(SORTED_SETS), Pair(SORTED_SETS), Word("REPLACE")]),
    ("copy", &[Pair(HASHES), Pair(HASHES), Word("REPLACE")]),
    ("rename", &[Pair(SETS), Pair(HASHES)]),
    ("expire", &[KeyOf(HASHES), Time]),
    ("persist", &[KeyOf(HASHES)]),
    ("pexpiretime", &[KeyOf(HASHES)]),
    ("expire", &[KeyOf(LISTS), Time]),
    ("pexpiretime", &[KeyOf(LISTS)]),
    ("set", &[KeyOf(LISTS), Value]),
    ("set", &[KeyOf(LISTS), Value, Word("GET")]),
    ("get", &[KeyOf(LISTS)]),
    ("mget", &[KeyOf(LISTS), Key]),
];

pub fn draw(random: &mut Random, spec: ArgSpec, out: &mut Vec<Bytes>) {
    let mut push = |text: &str| out.push(Bytes::copy_from_slice(text.as_bytes()));
    match spec {
        Key => push(random.pick(KEYS)),
        // Large offsets are rare, because each creates a long string.
        Number => push(random.pick(NUMBERS)),
        Float => push(random.pick(FLOATS)),
        Value if random.below(20) == 0 => push(&"long value ".repeat(random.below(1000))),
        Value => push(random.pick(VALUES)),
        Time => {
            let far = (300_000 + random.below(1_000_000_000)).to_string();
            let listed = random.pick(TIMES);
            push(random.pick(&[&far, listed]));
        }
        Word(word) => push(word),
        Database => push(random.pick(&["0", "0", "0", "16", "-1", "x", "2147483648", "9223372036854775807"])),
        Choice if random.below(4) > 0 => push(random.pick(OPTIONS)),
        Choice => {}
        Expiry => {
            push(random.pick(&["EX", "PX", "EXAT", "PXAT", "px"]));
            draw(random, Time, out);
        }
        KeyOf(keys) | Pair(keys) if random.below(25) == 0 => {
            // Lexicographic ranges are defined only when all scores are equal.
            let others = if keys == EQUAL_SCORES { HASHES } else { random.pick(&ALL_KEYS[..5]) };
            let from = if random.below(2) == 0 { others } else { keys };
            push(random.pick(from));
        }
        KeyOf(keys) => push(random.pick(keys)),
        Pair(keys) => push(random.pick(&keys[..2])),
        Member if random.below(60) == 0 => push(&"a long member ".repeat(random.below(80))),
        Member => {
            let distinct = random.pick(&[8, 8, 8, 300]);
            push(&format!("m{}", random.below(distinct)));
        }
        Many(inner) => {
            let max = random.pick(&[5, 5, 5, 5, 300]);
            for _ in 0..random.below(max) + 1 {
                inner.iter().for_each(|spec| draw(random, *spec, out));
            }
        }
        // Keep most scores valid, or a `ZADD` with many members would almost never succeed.
        Score if random.below(40) > 0 => push(random.pick(&SCORES[..13])),
        Score => push(random.pick(SCORES)),
        Bound => push(random.pick(BOUNDS)),
        MemberBound => push(random.pick(MEMBER_BOUNDS)),
        Index => push(random.pick(INDICES)),
        GeoMember => {
            let (number, turn) = (random.below(40), random.below(4));
            push(&format!("{}.{number:02}", (number * 47 + turn * 91) as i64 % 360 - 180));
            push(&format!("{}.{number:02}", (number * 23 + turn * 37) as i64 % 168 - 84));
            push(&format!("g{number}"));
        }
        NewId if random.below(12) > 0 => {
            let ms = random.next_id();
            let number = random.pick(&["-*", "-1", "-2", "-3", "-7", ""]);
            push(&format!("{ms}{number}"));
        }
        NewId => push(random.pick(&["0-0", "x", "", "18446744073709551616-1", "1-x", "*1"])),
        Id if random.below(30) > 0 => {
            let ms = random.last_id.saturating_sub(random.below(12) as u64);
            push(&format!("{ms}-{}", random.below(4)));
        }
        Id => push(random.pick(&["0", "0-0", "-", "+", "x", "(5"])),
        IdBound if random.below(3) == 0 => push(random.pick(&["-", "+", "(0", "(0-0", "x", "(-"])),
        IdBound => {
            let ms = random.last_id.saturating_sub(random.below(40) as u64);
            push(&format!("{}{ms}{}", random.pick(&["", "", "("]), random.pick(&["", "-0", "-1", "-2"])));
        }
        Maybe(words) if random.below(2) == 0 => push(random.pick(words)),
        Maybe(_) => {}
        OneOf(words) => push(random.pick(words)),
        Bit => push(random.pick(&["0", "1", "0", "1", "0", "1", "2", "-1", "x"])),
    }
}

pub fn names() -> impl Iterator<Item = &'static str> {
    SHAPES.iter().chain(streams::SHAPES).map(|(name, _)| *name)
}

pub fn name_of(arguments: &[Bytes]) -> &'static str {
    command(arguments).name
}

pub fn generate(random: &mut Random) -> Vec<Bytes> {
    let index = random.below(SHAPES.len() + streams::SHAPES.len());
    let (name, shape) = *SHAPES.get(index).unwrap_or_else(|| &streams::SHAPES[index - SHAPES.len()]);
    let name = if random.below(2) == 0 { name.to_uppercase() } else { name.to_owned() };
    let mut arguments = vec![Bytes::from(name)];
    for spec in shape {
        draw(random, *spec, &mut arguments);
    }
    // One command in thirty loses or gains an argument.
    match random.below(60) {
        0 => {
            arguments.pop();
        }
        // Since Redis 7.2, `ZRANK` and `ZREVRANK` accept one more argument.
        1 if !name_of(&arguments).ends_with("rank") => draw(random, Value, &mut arguments),
        _ => {}
    }
    // `SPOP` without a count removes a random member, so the two states would diverge.
    let is_random =
        arguments.first().is_some_and(|name| name.eq_ignore_ascii_case(b"spop")) && arguments.len() == 2;
    // If `XREADGROUP` names a stream twice, we read its initial state both times.
    let repeats_stream =
        name_of(&arguments) == "xreadgroup" && arguments.len() > 7 && arguments[5] == arguments[6];
    if arguments.is_empty() || is_random || repeats_stream { generate(random) } else { arguments }
}
