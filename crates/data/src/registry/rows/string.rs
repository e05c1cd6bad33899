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
        .docs("string", "1.0.0", "O(1)", "Gives the string in a key.")
        .arguments(&[KEY]),
    Command::write("set", -3, expiring::set)
        .flags("write denyoom", "string")
        .key()
        .docs(
            "string",
            "1.0.0",
            "O(1)",
            "Puts a string into a key, whatever it held, unless a condition forbids it.",
        )
        .arguments(SET_OPTIONS),
    Command::write("setnx", 3, string::setnx)
        .flags("write denyoom fast", "string")
        .key()
        .docs("string", "1.0.0", "O(1)", "Puts a string into a key that does not exist.")
        .arguments(&[KEY, VALUE]),
    Command::write("setex", 4, expiring::setex)
        .flags("write denyoom", "string")
        .key()
        .docs("string", "2.0.0", "O(1)", "Puts a string into a key that ends after so many seconds.")
        .arguments(&[KEY, SECONDS, VALUE]),
    Command::write("psetex", 4, expiring::psetex)
        .flags("write denyoom", "string")
        .key()
        .docs("string", "2.6.0", "O(1)", "Puts a string into a key that ends after so many milliseconds.")
        .arguments(&[KEY, MILLISECONDS, VALUE]),
    Command::write("getset", 3, string::getset)
        .flags("write denyoom fast", "string")
        .key()
        .docs("string", "1.0.0", "O(1)", "Puts a string into a key and gives the one before.")
        .arguments(&[KEY, VALUE]),
    Command::write("getdel", 2, string::getdel)
        .flags("write fast", "string")
        .key()
        .docs("string", "6.2.0", "O(1)", "Gives the string in a key and deletes the key.")
        .arguments(&[KEY]),
    Command::write("getex", -2, expiring::getex)
        .flags("write fast", "string")
        .key()
        .docs("string", "6.2.0", "O(1)", "Gives the string in a key and sets or removes its expiry.")
        .arguments(&[KEY, EXPIRY_OR_NONE]),
    Command::read("mget", -2, multi_key::mget)
        .flags("readonly fast", "string")
        .keys(1, -1, 1)
        .spread(Spread::Parts(Join::Interleave))
        .docs("string", "1.0.0", "O(N) with N keys", "Gives the strings in several keys.")
        .arguments(&[KEY.multiple()]),
    Command::write("mset", -3, multi_key::mset)
        .flags("write denyoom", "string")
        .keys(1, -1, 2)
        .spread(Spread::Parts(Join::AllOk))
        .docs(
            "string",
            "1.0.1",
            "O(N) with N keys",
            "Puts strings into several keys; atomic within a partition.",
        )
        .arguments(&[KEY_VALUE]),
    Command::write("msetnx", -3, multi_key::msetnx)
        .flags("write denyoom", "string")
        .keys(1, -1, 2)
        .docs("string", "1.0.1", "O(N) with N keys", "Puts strings into several keys if none of them exists.")
        .arguments(&[KEY_VALUE]),
    Command::write("msetex", -4, expiring::msetex)
        .flags("write denyoom movablekeys", "string")
        .numpairs(1)
        .docs(
            "string",
            "8.4.0",
            "O(N) with N keys",
            "Puts strings into several keys that end together, if all of them exist, or none.",
        )
        .arguments(&[A::new("numkeys", ArgumentKind::Integer), KEY_VALUE, CONDITION, EXPIRY]),
    Command::write("delex", -2, compare::delex)
        .flags("write fast", "string")
        .key()
        .docs(
            "string",
            "8.4.0",
            "O(1), O(N) with a digest of N bytes",
            "Deletes a key if it holds this string, or another one.",
        )
        .arguments(&[KEY, A::one_of("condition", &COMPARISONS).optional()]),
    Command::write("delifeq", 3, compare::delifeq)
        .flags("write fast", "string")
        .key()
        .docs("string", "9.0.0", "O(1)", "Deletes a key if it holds this string.")
        .arguments(&[KEY, VALUE]),
    Command::read("digest", 2, compare::digest)
        .flags("readonly fast", "string")
        .key()
        .docs("string", "8.4.0", "O(N) with N bytes", "Gives the XXH3 hash of the string in a key.")
        .arguments(&[KEY]),
    Command::read("lcs", -3, lcs::lcs)
        .flags("readonly", "string")
        .keys(1, 2, 1)
        .docs(
            "string",
            "7.0.0",
            "O(N*M) with N and M bytes",
            "Gives the longest text that the strings in two keys have in common.",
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
        .docs("string", "2.0.0", "O(N) with N bytes appended", "Appends bytes to the string in a key.")
        .arguments(&[KEY, VALUE]),
    Command::read("strlen", 2, string::strlen)
        .flags("readonly fast", "string")
        .key()
        .docs("string", "2.2.0", "O(1)", "Gives the length of the string in a key, in bytes.")
        .arguments(&[KEY]),
    Command::read("getrange", 4, string::getrange)
        .flags("readonly", "string")
        .key()
        .docs("string", "2.4.0", "O(N) with N bytes given", "Gives a part of the string in a key.")
        .arguments(&[KEY, START, END]),
    Command::read("substr", 4, string::getrange)
        .flags("readonly", "string")
        .key()
        .docs("string", "1.0.0", "O(N) with N bytes given", "The old name of GETRANGE.")
        .arguments(&[KEY, START, END]),
    Command::write("setrange", 4, string::setrange)
        .flags("write denyoom", "string")
        .key()
        .docs("string", "2.2.0", "O(N) with N bytes written", "Overwrites a part of the string in a key.")
        .arguments(&[KEY, OFFSET, VALUE]),
    Command::write("incr", 2, counter::incr)
        .flags("write denyoom fast", "string")
        .key()
        .docs("string", "1.0.0", "O(1)", "Adds one to the whole number in a key.")
        .arguments(&[KEY]),
    Command::write("decr", 2, counter::decr)
        .flags("write denyoom fast", "string")
        .key()
        .docs("string", "1.0.0", "O(1)", "Takes one from the whole number in a key.")
        .arguments(&[KEY]),
    Command::write("incrby", 3, counter::incrby)
        .flags("write denyoom fast", "string")
        .key()
        .docs("string", "1.0.0", "O(1)", "Adds to the whole number in a key.")
        .arguments(&[KEY, INCREMENT]),
    Command::write("decrby", 3, counter::decrby)
        .flags("write denyoom fast", "string")
        .key()
        .docs("string", "1.0.0", "O(1)", "Takes from the whole number in a key.")
        .arguments(&[KEY, DECREMENT]),
    Command::write("increx", -2, increx::increx)
        .flags("write denyoom fast", "string")
        .key()
        .docs(
            "string",
            "8.8.0",
            "O(1)",
            "Adds to the number in a key within bounds, and says when the key ends.",
        )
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
        .docs("string", "2.6.0", "O(1)", "Adds to the number in a key.")
        .arguments(&[KEY, A::new("increment", ArgumentKind::Double)]),
];
