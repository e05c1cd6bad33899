//! The queries of Sentinel clients. Unlike in Redis they are not administrative, because applications send
//! them as their own user.

use crate::registry::{Argument as A, ArgumentKind, Command};

const NAME: &[A] = &[A::new("master-name", ArgumentKind::String)];

pub(crate) const ROWS: &[Command] = &[Command::server("sentinel", -2)
    .docs("2.8.4", "Depends on subcommand.", "Tells Sentinel clients where to connect.")
    .subcommands(SENTINEL)];

const SENTINEL: &[Command] = &[
    row("sentinel|ckquorum", 3, "2.8.4", "Checks that this node reaches a majority.").arguments(NAME),
    row("sentinel|get-master-addr-by-name", 3, "2.8.4", "Returns the master's address.").arguments(NAME),
    row("sentinel|get-primary-addr-by-name", 3, "8.0.0", "Returns the master's address.").arguments(NAME),
    row("sentinel|help", 2, "6.2.0", "Lists the subcommands."),
    row("sentinel|master", 3, "2.8.4", "Describes the master.").arguments(NAME),
    row("sentinel|masters", 2, "2.8.4", "Describes the master of each service."),
    row("sentinel|myid", 2, "6.2.0", "Returns the node id."),
    row("sentinel|primaries", 2, "8.0.0", "Describes the master of each service."),
    row("sentinel|primary", 3, "8.0.0", "Describes the master.").arguments(NAME),
    row("sentinel|replicas", 3, "5.0.0", "Describes the nodes other than the master.").arguments(NAME),
    row("sentinel|sentinels", 3, "2.8.4", "Describes the nodes other than this one.").arguments(NAME),
    row("sentinel|slaves", 3, "2.8.0", "The old name of SENTINEL REPLICAS.").arguments(NAME),
];

const fn row(name: &'static str, arity: i32, since: &'static str, summary: &'static str) -> Command {
    Command::server(name, arity).flags("noscript loading stale", "connection").group("sentinel").docs(
        since,
        "O(N) with N nodes",
        summary,
    )
}
