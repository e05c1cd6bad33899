//! Transaction commands and `IDEMPOTENT`.

use crate::registry::argument::KEY;
use crate::registry::{Argument as A, ArgumentKind, Command};

const FLAGS: &str = "noscript loading stale fast allow_busy";

pub(crate) const ROWS: &[Command] = &[
    Command::server("multi", 1).flags(FLAGS, "transaction").docs(
        "1.2.0",
        "O(1)",
        "Starts a transaction: subsequent commands are queued.",
    ),
    Command::server("exec", 1).flags("noscript loading stale skip_slowlog", "transaction").docs(
        "1.2.0",
        "Depends on the queued commands",
        "Runs the queued commands atomically.",
    ),
    Command::server("discard", 1).flags(FLAGS, "transaction").docs(
        "2.0.0",
        "O(N) with N commands",
        "Discards the queued commands.",
    ),
    Command::server("watch", -2)
        .flags(FLAGS, "transaction")
        .keys(1, -1, 1)
        .docs("2.2.0", "O(N) with N keys", "Makes the next EXEC depend on these keys being unchanged.")
        .arguments(&[KEY.multiple()]),
    Command::server("unwatch", 1).flags(FLAGS, "transaction").docs(
        "2.2.0",
        "O(1)",
        "Stops watching all keys.",
    ),
    Command::server("idempotent", -3)
        .flags("write noscript", "transaction")
        // Its command names the keys, and has values that must stay out of the log.
        .audited(false)
        .docs("0.1.0", "Depends on the command", "Runs a write at most once per token.")
        .arguments(&[
            A::new("token", ArgumentKind::String),
            A::new("command", ArgumentKind::String),
            A::new("argument", ArgumentKind::String).optional().multiple(),
        ]),
];
