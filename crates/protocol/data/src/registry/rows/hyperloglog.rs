//! HyperLogLog commands.

use crate::commands::hyperloglog;
use crate::registry::argument::*;
use crate::registry::{Argument as A, ArgumentKind, Command};

pub(crate) const ROWS: &[Command] = &[
    Command::write("pfadd", -2, hyperloglog::pfadd)
        .flags("write denyoom fast", "hyperloglog")
        .key()
        .docs("2.8.9", "O(1) for each element", "Adds elements to a HyperLogLog.")
        .arguments(&[KEY, A::new("element", ArgumentKind::String).optional().multiple()]),
    Command::read("pfcount", -2, hyperloglog::pfcount)
        .flags("readonly", "hyperloglog")
        .keys(1, -1, 1)
        .docs(
            "2.8.9",
            "O(N) with N keys",
            "Returns the approximate cardinality of a HyperLogLog, or of the union of several.",
        )
        .arguments(&[KEY.multiple()]),
    Command::write("pfmerge", -2, hyperloglog::pfmerge)
        .flags("write denyoom", "hyperloglog")
        .keys(1, -1, 1)
        .docs("2.8.9", "O(N) with N keys", "Merges HyperLogLogs into the first key.")
        .arguments(&[
            A::new("destkey", ArgumentKind::Key),
            A::new("sourcekey", ArgumentKind::Key).optional().multiple(),
        ]),
];
