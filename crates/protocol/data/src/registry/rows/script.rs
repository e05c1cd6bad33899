//! Scripting commands. The receiving node resolves `EVALSHA` and `FCALL` to their source and runs them like
//! `EVAL`.

use crate::registry::argument::KEY;
use crate::registry::{Argument as A, ArgumentKind, Command, Kind};

const SCRIPT_TEXT: A = A::new("script", ArgumentKind::String);
const SHA1: A = A::new("sha1", ArgumentKind::String);
const FUNCTION: A = A::new("function", ArgumentKind::String);
const NUMKEYS: A = A::new("numkeys", ArgumentKind::Integer);
const KEYS: A = KEY.optional().multiple();
const ARGUMENTS: A = A::new("arg", ArgumentKind::String).optional().multiple();
const COST: &str = "Depends on the script that is executed.";

const fn eval_row(
    name: &'static str,
    since: &'static str,
    flags: &'static str,
    summary: &'static str,
) -> Command {
    Command::new(name, -3, Kind::Write, None)
        .flags(flags, "scripting")
        .numkeys(2)
        .names_databases()
        .group("scripting")
        .docs(since, COST, summary)
}

const EVAL_FLAGS: &str = "noscript stale skip_monitor no_mandatory_keys movablekeys";
const EVAL_RO_FLAGS: &str = "readonly noscript stale skip_monitor no_mandatory_keys movablekeys";

pub(crate) const ROWS: &[Command] = &[
    eval_row("eval", "2.6.0", EVAL_FLAGS, "Runs a Lua script atomically.").arguments(&[
        SCRIPT_TEXT,
        NUMKEYS,
        KEYS,
        ARGUMENTS,
    ]),
    eval_row("eval_ro", "7.0.0", EVAL_RO_FLAGS, "Runs a read-only Lua script.").arguments(&[
        SCRIPT_TEXT,
        NUMKEYS,
        KEYS,
        ARGUMENTS,
    ]),
    eval_row("evalsha", "2.6.0", EVAL_FLAGS, "Runs a cached Lua script by its SHA1.")
        .arguments(&[SHA1, NUMKEYS, KEYS, ARGUMENTS]),
    eval_row("evalsha_ro", "7.0.0", EVAL_RO_FLAGS, "Runs a cached, read-only Lua script by its SHA1.")
        .arguments(&[SHA1, NUMKEYS, KEYS, ARGUMENTS]),
    eval_row("fcall", "7.0.0", EVAL_FLAGS, "Calls a library function.")
        .arguments(&[FUNCTION, NUMKEYS, KEYS, ARGUMENTS]),
    eval_row("fcall_ro", "7.0.0", EVAL_RO_FLAGS, "Calls a read-only library function.")
        .arguments(&[FUNCTION, NUMKEYS, KEYS, ARGUMENTS]),
    Command::server("function", -2)
        .docs(
            "7.0.0",
            "Depends on subcommand.",
            "A container for commands on the cluster's function libraries.",
        )
        .subcommands(LIBRARIES),
    Command::server("script", -2)
        .docs("2.6.0", "Depends on subcommand.", "A container for script cache commands.")
        .subcommands(SCRIPT),
];

const fn row(
    name: &'static str,
    arity: i32,
    flags: &'static str,
    since: &'static str,
    summary: &'static str,
) -> Command {
    Command::server(name, arity).flags(flags, "scripting").group("scripting").docs(
        since,
        "O(N) with N scripts",
        summary,
    )
}

const SCRIPT: &[Command] = &[
    row("script|exists", -3, "noscript", "2.6.0", "Returns whether each script is cached.")
        .arguments(&[SHA1.multiple()]),
    row("script|flush", -2, "noscript", "2.6.0", "Empties the script cache.").audited(true),
    row("script|help", 2, "loading stale", "5.0.0", "Lists the subcommands."),
    row("script|kill", 2, "noscript allow_busy", "2.6.0", "Kills a long-running script, on any node.")
        .audited(true),
    row("script|load", 3, "noscript stale", "2.6.0", "Caches a script and returns its SHA1.")
        .arguments(&[SCRIPT_TEXT]),
    row("script|show", 3, "noscript", "8.0.0", "Returns the text of a cached script.").arguments(&[SHA1]),
];

const LIBRARY: A = A::new("library-name", ArgumentKind::String);
const FLUSH_TYPE: A =
    A::one_of("flush-type", &[A::word("async", "ASYNC"), A::word("sync", "SYNC")]).optional();
const POLICY: A = A::one_of(
    "policy",
    &[A::word("flush", "FLUSH"), A::word("append", "APPEND"), A::word("replace", "REPLACE")],
)
.optional();
const LIST_ARGUMENTS: &[A] = &[
    A::new("library-name-pattern", ArgumentKind::String).token("LIBRARYNAME").optional(),
    A::word("withcode", "WITHCODE").optional(),
];

const LIBRARIES: &[Command] = &[
    row("function|delete", 3, "write noscript", "7.0.0", "Deletes a library.").arguments(&[LIBRARY]),
    row("function|dump", 2, "noscript", "7.0.0", "Returns all libraries serialized for FUNCTION RESTORE."),
    row("function|flush", -2, "write noscript", "7.0.0", "Deletes all libraries.").arguments(&[FLUSH_TYPE]),
    row("function|help", 2, "loading stale", "7.0.0", "Lists the subcommands."),
    row("function|kill", 2, "noscript allow_busy", "7.0.0", "Kills a long-running function, on any node.")
        .audited(true),
    row("function|list", -2, "noscript", "7.0.0", "Lists the libraries and their functions.")
        .arguments(LIST_ARGUMENTS),
    row("function|load", -3, "write denyoom noscript", "7.0.0", "Creates a library.").arguments(&[
        A::word("replace", "REPLACE").optional(),
        A::new("function-code", ArgumentKind::String),
    ]),
    row("function|restore", -3, "write denyoom noscript", "7.0.0", "Restores libraries from a dump.")
        .arguments(&[A::new("serialized-value", ArgumentKind::String), POLICY]),
    row(
        "function|stats",
        2,
        "noscript allow_busy",
        "7.0.0",
        "Returns the running function and the number of libraries and functions.",
    ),
];
