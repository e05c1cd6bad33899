//! String and counter commands.

use crate::commands::{compare, counter, expiring, increx, lcs, multi_key, string};
use crate::registry::argument::*;
use crate::registry::{Argument as A, ArgumentKind, Command, Join, Spread};

const COMPARISONS: [A; 4] = [
    A::new("ifeq-value", ArgumentKind::String).token("IFEQ"),
    A::new("ifne-value", ArgumentKind::String).token("IFNE"),
    A::new("ifdeq-digest", ArgumentKind::Integer).token("IFDEQ"),
    A::new("ifdne-digest", ArgumentKind::Integer).token("IFDNE"),
];
const CONDITION: A = A::one_of("condition", &[A::word("nx", "NX"), A::word("xx", "XX")]).optional();
const EXPIRY: A = A::one_of(
    "expiration",
    &[
        SECONDS.token("EX"),
        MILLISECONDS.token("PX"),
        AT_SECONDS.token("EXAT"),
        AT_MILLISECONDS.token("PXAT"),
        A::word("keepttl", "KEEPTTL"),
    ],
)
.optional();
const SET_OPTIONS: &[A] = &[
    KEY,
    VALUE,
    A::one_of(
        "condition",
        &[
            A::word("nx", "NX"),
            A::word("xx", "XX"),
            COMPARISONS[0],
            COMPARISONS[1],
            COMPARISONS[2],
            COMPARISONS[3],
        ],
    )
    .optional(),
    A::word("get", "GET").optional(),
    EXPIRY,
];

const EXPIRY_OR_NONE: A = A::one_of(
    "expiration",
    &[
        SECONDS.token("EX"),
        MILLISECONDS.token("PX"),
        AT_SECONDS.token("EXAT"),
        AT_MILLISECONDS.token("PXAT"),
        A::word("persist", "PERSIST"),
    ],
)
.optional();

pub(crate) const ROWS: &[Command] = &[
    Command::read("get", 2, string::get)
        .flags("readonly fast", "string")
        .key()
        .docs("1.0.0", "O(1)", "Returns the string value of a key.")
        .arguments(&[KEY]),
    Command::write("set", -3, expiring::set)
        .flags("write denyoom", "string")
        .key()
        .docs("1.0.0", "O(1)", "Sets a key to a string, whatever its type, subject to optional conditions.")
        .arguments(SET_OPTIONS),
    Command::write("setnx", 3, string::setnx)
        .flags("write denyoom fast", "string")
        .key()
        .docs("1.0.0", "O(1)", "Sets a key to a string if the key does not exist.")
        .arguments(&[KEY, VALUE]),
    Command::write("setex", 4, expiring::setex)
        .flags("write denyoom", "string")
        .key()
        .docs("2.0.0", "O(1)", "Sets a key to a string with an expiry in seconds.")
        .arguments(&[KEY, SECONDS, VALUE]),
    Command::write("psetex", 4, expiring::psetex)
        .flags("write denyoom", "string")
        .key()
        .docs("2.6.0", "O(1)", "Sets a key to a string with an expiry in milliseconds.")
        .arguments(&[KEY, MILLISECONDS, VALUE]),
    Command::write("getset", 3, string::getset)
        .flags("write denyoom fast", "string")
        .key()
        .docs("1.0.0", "O(1)", "Sets a key to a string and returns the previous value.")
        .arguments(&[KEY, VALUE]),
    Command::write("getdel", 2, string::getdel)
        .flags("write fast", "string")
        .key()
        .docs("6.2.0", "O(1)", "Returns the string value of a key and deletes the key.")
        .arguments(&[KEY]),
    Command::write("getex", -2, expiring::getex)
        .flags("write fast", "string")
        .key()
        .docs("6.2.0", "O(1)", "Returns the string value of a key and sets or removes its expiry.")
        .arguments(&[KEY, EXPIRY_OR_NONE]),
    Command::read("mget", -2, multi_key::mget)
        .flags("readonly fast", "string")
        .keys(1, -1, 1)
        .spread(Spread::Parts(Join::Interleave))
        .docs("1.0.0", "O(N) with N keys", "Returns the string values of several keys.")
        .arguments(&[KEY.multiple()]),
    Command::write("mset", -3, multi_key::mset)
        .flags("write denyoom", "string")
        .keys(1, -1, 2)
        .spread(Spread::Parts(Join::AllOk))
        .docs("1.0.1", "O(N) with N keys", "Sets several keys to strings; atomic within a partition.")
        .arguments(&[KEY_VALUE]),
    Command::write("msetnx", -3, multi_key::msetnx)
        .flags("write denyoom", "string")
        .keys(1, -1, 2)
        .docs("1.0.1", "O(N) with N keys", "Sets several keys to strings if none of them exists.")
        .arguments(&[KEY_VALUE]),
    Command::write("msetex", -4, expiring::msetex)
        .flags("write denyoom movablekeys", "string")
        .numpairs(1)
        .docs(
            "8.4.0",
            "O(N) with N keys",
            "Sets several keys with a shared expiry, optionally only if all or none of them exist.",
        )
        .arguments(&[A::new("numkeys", ArgumentKind::Integer), KEY_VALUE, CONDITION, EXPIRY]),
    Command::write("delex", -2, compare::delex)
        .flags("write fast", "string")
        .key()
        .docs(
            "8.4.0",
            "O(1), O(N) with a digest of N bytes",
            "Deletes a key, optionally depending on its value or digest.",
        )
        .arguments(&[KEY, A::one_of("condition", &COMPARISONS).optional()]),
    Command::write("delifeq", 3, compare::delifeq)
        .flags("write fast", "string")
        .key()
        .docs("9.0.0", "O(1)", "Deletes a key if its value equals the given string.")
        .arguments(&[KEY, VALUE]),
    Command::read("digest", 2, compare::digest)
        .flags("readonly fast", "string")
        .key()
        .docs("8.4.0", "O(N) with N bytes", "Returns the XXH3 hash of a string value.")
        .arguments(&[KEY]),
    Command::read("lcs", -3, lcs::lcs)
        .flags("readonly", "string")
        .keys(1, 2, 1)
        .docs(
            "7.0.0",
            "O(N*M) with N and M bytes",
            "Returns the longest common subsequence of two string values.",
        )
        .arguments(&[
            A::new("key1", ArgumentKind::Key),
            A::new("key2", ArgumentKind::Key),
            A::word("len", "LEN").optional(),
            A::word("idx", "IDX").optional(),
            A::new("min-match-len", ArgumentKind::Integer).token("MINMATCHLEN").optional(),
            A::word("withmatchlen", "WITHMATCHLEN").optional(),
        ]),
    Command::write("append", 3, string::append)
        .flags("write denyoom fast", "string")
        .key()
        .docs("2.0.0", "O(N) with N bytes appended", "Appends bytes to a string value.")
        .arguments(&[KEY, VALUE]),
    Command::read("strlen", 2, string::strlen)
        .flags("readonly fast", "string")
        .key()
        .docs("2.2.0", "O(1)", "Returns the length of a string value, in bytes.")
        .arguments(&[KEY]),
    Command::read("getrange", 4, string::getrange)
        .flags("readonly", "string")
        .key()
        .docs("2.4.0", "O(N) with N bytes returned", "Returns a substring of a string value.")
        .arguments(&[KEY, START, END]),
    Command::read("substr", 4, string::getrange)
        .flags("readonly", "string")
        .key()
        .docs("1.0.0", "O(N) with N bytes given", "The old name of GETRANGE.")
        .arguments(&[KEY, START, END]),
    Command::write("setrange", 4, string::setrange)
        .flags("write denyoom", "string")
        .key()
        .docs("2.2.0", "O(N) with N bytes written", "Overwrites part of a string value.")
        .arguments(&[KEY, OFFSET, VALUE]),
    Command::write("incr", 2, counter::incr)
        .flags("write denyoom fast", "string")
        .key()
        .docs("1.0.0", "O(1)", "Increments an integer value by one.")
        .arguments(&[KEY]),
    Command::write("decr", 2, counter::decr)
        .flags("write denyoom fast", "string")
        .key()
        .docs("1.0.0", "O(1)", "Decrements an integer value by one.")
        .arguments(&[KEY]),
    Command::write("incrby", 3, counter::incrby)
        .flags("write denyoom fast", "string")
        .key()
        .docs("1.0.0", "O(1)", "Increments an integer value by a given amount.")
        .arguments(&[KEY, INCREMENT]),
    Command::write("decrby", 3, counter::decrby)
        .flags("write denyoom fast", "string")
        .key()
        .docs("1.0.0", "O(1)", "Decrements an integer value by a given amount.")
        .arguments(&[KEY, DECREMENT]),
    Command::write("increx", -2, increx::increx)
        .flags("write denyoom fast", "string")
        .key()
        .docs("8.8.0", "O(1)", "Increments a number within bounds and sets the key's expiry.")
        .arguments(&[
            KEY,
            CONDITION,
            A::one_of(
                "increment",
                &[
                    A::new("float", ArgumentKind::Double).token("BYFLOAT"),
                    A::new("integer", ArgumentKind::Integer).token("BYINT"),
                ],
            )
            .optional(),
            A::word("saturate", "SATURATE").optional(),
            A::new("lowerbound", ArgumentKind::String).token("LBOUND").optional(),
            A::new("upperbound", ArgumentKind::String).token("UBOUND").optional(),
            EXPIRY_OR_NONE,
            A::word("enx", "ENX").optional(),
        ]),
    Command::write("incrbyfloat", 3, counter::incrbyfloat)
        .flags("write denyoom fast", "string")
        .key()
        .docs("2.6.0", "O(1)", "Increments a number by a decimal amount.")
        .arguments(&[KEY, A::new("increment", ArgumentKind::Double)]),
];
