//! Set commands.

use crate::commands::set;
use crate::registry::argument::*;
use crate::registry::{Argument as A, ArgumentKind, Command};

const MEMBERS: A = A::new("member", ArgumentKind::String).multiple();
const COUNT: A = A::new("count", ArgumentKind::Integer).optional();

pub(crate) const ROWS: &[Command] = &[
    Command::write("sadd", -3, set::sadd)
        .flags("write denyoom fast", "set")
        .key()
        .docs("1.0.0", "O(N) with N members", "Adds members to a set and returns the number added.")
        .arguments(&[KEY, MEMBERS]),
    Command::write("srem", -3, set::srem)
        .flags("write fast", "set")
        .key()
        .docs("1.0.0", "O(N) with N members", "Removes members from a set and returns the number removed.")
        .arguments(&[KEY, MEMBERS]),
    Command::read("sismember", 3, set::sismember)
        .flags("readonly fast", "set")
        .key()
        .docs("1.0.0", "O(1)", "Checks whether a set contains a member.")
        .arguments(&[KEY, A::new("member", ArgumentKind::String)]),
    Command::read("smismember", -3, set::smismember)
        .flags("readonly fast", "set")
        .key()
        .docs("6.2.0", "O(N) with N members", "Checks whether a set contains each of several members.")
        .arguments(&[KEY, MEMBERS]),
    Command::read("scard", 2, set::scard)
        .flags("readonly fast", "set")
        .key()
        .docs("1.0.0", "O(1)", "Returns the number of members in a set.")
        .arguments(&[KEY]),
    Command::read("smembers", 2, set::smembers)
        .flags("readonly", "set")
        .key()
        .docs("1.0.0", "O(N) with N members", "Returns all members of a set.")
        .arguments(&[KEY]),
    Command::write("spop", -2, set::spop)
        .flags("write fast", "set")
        .key()
        .docs("1.0.0", "O(N) with N members returned", "Removes and returns random members of a set.")
        .arguments(&[KEY, COUNT]),
    Command::read("srandmember", -2, set::srandmember)
        .flags("readonly", "set")
        .key()
        .docs("1.0.0", "O(N) with N members returned", "Returns random members of a set.")
        .arguments(&[KEY, COUNT]),
    Command::write("smove", 4, set::smove)
        .flags("write fast", "set")
        .keys(1, 2, 1)
        .docs("1.0.0", "O(1)", "Moves a member from one set to another.")
        .arguments(&[
            A::new("source", ArgumentKind::Key),
            A::new("destination", ArgumentKind::Key),
            A::new("member", ArgumentKind::String),
        ]),
    Command::read("sunion", -2, set::sunion)
        .flags("readonly", "set")
        .keys(1, -1, 1)
        .docs("1.0.0", "O(N) with N members in all sets", "Returns the union of several sets.")
        .arguments(&[KEY.multiple()]),
    Command::read("sinter", -2, set::sinter)
        .flags("readonly", "set")
        .keys(1, -1, 1)
        .docs(
            "1.0.0",
            "O(N*M) with N members in the smallest of M sets",
            "Returns the intersection of several sets.",
        )
        .arguments(&[KEY.multiple()]),
    Command::read("sdiff", -2, set::sdiff)
        .flags("readonly", "set")
        .keys(1, -1, 1)
        .docs(
            "1.0.0",
            "O(N*M) with N members in the first of M sets",
            "Returns the difference between the first set and the others.",
        )
        .arguments(&[KEY.multiple()]),
    Command::write("sunionstore", -3, set::sunionstore)
        .flags("write denyoom", "set")
        .keys(1, -1, 1)
        .docs("1.0.0", "O(N) with N members in all sets", "Stores the union of several sets in a key.")
        .arguments(&[A::new("destination", ArgumentKind::Key), KEY.multiple()]),
    Command::write("sinterstore", -3, set::sinterstore)
        .flags("write denyoom", "set")
        .keys(1, -1, 1)
        .docs(
            "1.0.0",
            "O(N*M) with N members in the smallest of M sets",
            "Stores the intersection of several sets in a key.",
        )
        .arguments(&[A::new("destination", ArgumentKind::Key), KEY.multiple()]),
    Command::write("sdiffstore", -3, set::sdiffstore)
        .flags("write denyoom", "set")
        .keys(1, -1, 1)
        .docs(
            "1.0.0",
            "O(N*M) with N members in the first of M sets",
            "Stores the difference between the first set and the others in a key.",
        )
        .arguments(&[A::new("destination", ArgumentKind::Key), KEY.multiple()]),
    Command::read("sintercard", -3, set::sintercard)
        .flags("readonly movablekeys", "set")
        .numkeys(1)
        .docs(
            "7.0.0",
            "O(N*M) with N members in the smallest of M sets",
            "Returns the size of the intersection of several sets.",
        )
        .arguments(&[
            A::new("numkeys", ArgumentKind::Integer),
            KEY.multiple(),
            A::new("limit", ArgumentKind::Integer).token("LIMIT").optional(),
        ]),
    Command::read("sscan", -3, set::sscan)
        .flags("readonly", "set")
        .key()
        .docs("2.8.0", "O(N) with N members returned", "Iterates incrementally over the members of a set.")
        .arguments(&[
            KEY,
            A::new("cursor", ArgumentKind::Integer),
            A::new("pattern", ArgumentKind::Pattern).token("MATCH").optional(),
            A::new("count", ArgumentKind::Integer).token("COUNT").optional(),
        ]),
];
