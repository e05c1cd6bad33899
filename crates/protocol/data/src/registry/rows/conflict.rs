//! Commands for concurrent values and bounded counters in `multi-primary` keyspaces.

use crate::commands::conflict;
use crate::registry::argument::*;
use crate::registry::{Argument as A, ArgumentKind, Command, Join, Spread};

const CONTEXT: A = A::new("context", ArgumentKind::String);
const FIELD: A = A::new("field", ArgumentKind::String).optional();

pub(crate) const ROWS: &[Command] = &[
    Command::read("siblings", -2, conflict::siblings)
        .flags("readonly fast", "keyspace")
        .key()
        .docs(
            "0.1.0",
            "O(N) with N siblings",
            "Returns all concurrently written values and their causal context.",
        )
        .arguments(&[KEY, FIELD]),
    Command::read("rights", 2, conflict::rights)
        .flags("readonly fast", "keyspace")
        .key()
        .docs(
            "0.1.0",
            "O(N) with N replicas",
            "Returns each replica's escrow: the amount it may subtract from a bounded counter.",
        )
        .arguments(&[KEY]),
    Command::write("resolve", -4, conflict::resolve)
        .flags("write denyoom fast", "keyspace")
        .key()
        .docs("0.1.0", "O(N) with N siblings", "Replaces all siblings covered by a context with one value.")
        .arguments(&[KEY, CONTEXT, VALUE, FIELD]),
    Command::write("conflicts", -2, conflict::conflicts)
        .flags("write", "keyspace")
        .docs(
            "0.1.0",
            "O(N) with N logged conflicts",
            "A container for commands on values that lost to concurrent writes.",
        )
        .subcommands(CONFLICTS),
];

const CONFLICTS: &[Command] = &[
    Command::read("conflicts|log", -2, conflict::conflicts)
        .flags("readonly", "keyspace")
        .spread(Spread::Everywhere(Join::Concatenate))
        .group("generic")
        .docs(
            "0.1.0",
            "O(N) with N logged conflicts",
            "Returns the newest values that lost to concurrent writes.",
        )
        .arguments(&[
            A::new("prefix", ArgumentKind::String).optional(),
            A::new("count", ArgumentKind::Integer).token("COUNT").optional(),
        ]),
    Command::write("conflicts|restore", 3, conflict::conflicts)
        .flags("write", "keyspace")
        .keys(2, 2, 1)
        .group("generic")
        .docs("0.1.0", "O(N) with N logged conflicts", "Restores a value that lost a conflict.")
        .arguments(&[KEY]),
];
