//! Connection commands, which the server answers itself.

use crate::registry::{Argument as A, ArgumentKind, Command};

const PRE_AUTH_FLAGS: &str = "noscript loading stale fast no_auth allow_busy";
const CLIENT_FLAGS: &str = "noscript loading stale";
const ADMIN_FLAGS: &str = "admin noscript loading stale";
const STRING: ArgumentKind = ArgumentKind::String;

pub(crate) const ROWS: &[Command] = &[
    Command::server("hello", -1)
        .flags(PRE_AUTH_FLAGS, "connection")
        .docs(
            "6.0.0",
            "O(1)",
            "Negotiates the protocol, and optionally authenticates and names the connection.",
        )
        .arguments(&[
            A::new("protover", ArgumentKind::Integer).optional(),
            A::block("auth", &[A::new("username", STRING), A::new("password", STRING)])
                .token("AUTH")
                .optional(),
            A::new("clientname", STRING).token("SETNAME").optional(),
        ]),
    Command::server("auth", -2)
        .flags(PRE_AUTH_FLAGS, "connection")
        .docs("1.0.0", "O(1)", "Authenticates the connection.")
        .arguments(&[A::new("username", STRING).optional(), A::new("password", STRING)]),
    Command::server("ping", -1)
        .flags("fast", "connection")
        .docs("1.0.0", "O(1)", "Returns PONG, or the given message.")
        .arguments(&[A::new("message", STRING).optional()]),
    Command::server("echo", 2)
        .flags("loading stale fast", "connection")
        .docs("1.0.0", "O(1)", "Returns the given message.")
        .arguments(&[A::new("message", STRING)]),
    Command::server("quit", -1).flags(PRE_AUTH_FLAGS, "connection").docs(
        "1.0.0",
        "O(1)",
        "Closes the connection.",
    ),
    Command::server("reset", 1).flags(PRE_AUTH_FLAGS, "connection").docs(
        "6.2.0",
        "O(1)",
        "Resets the connection to its initial state.",
    ),
    Command::server("select", 2)
        .flags("loading stale fast", "connection")
        .docs("1.0.0", "O(1)", "Selects a database.")
        .arguments(&[A::new("index", ArgumentKind::Integer)]),
    Command::server("client", -2)
        .docs("2.4.0", "O(1)", "A container for client connection commands.")
        .subcommands(CLIENT),
    Command::server("readonly", 1).flags("loading stale fast", "connection").group("cluster").docs(
        "3.0.0",
        "O(1)",
        "Allows a cluster client to read from replicas.",
    ),
    Command::server("readwrite", 1).flags("loading stale fast", "connection").group("cluster").docs(
        "3.0.0",
        "O(1)",
        "Disables READONLY.",
    ),
    Command::server("asking", 1).flags("fast", "connection").group("cluster").docs(
        "3.0.0",
        "O(1)",
        "Accepted for compatibility: ASK redirections are never sent.",
    ),
];

const CLIENT: &[Command] = &[
    client_row("client|ack", -3, CLIENT_FLAGS, "0.1.0", "Sets the connection's write acknowledgement level."),
    client_row(
        "client|quorum",
        -3,
        CLIENT_FLAGS,
        "0.1.0",
        "Sets the connection's read and write quorums for leaderless keyspaces.",
    ),
    client_row(
        "client|consistency",
        -2,
        CLIENT_FLAGS,
        "0.1.0",
        "Gets or sets the connection's read consistency level.",
    ),
    client_row(
        "client|caching",
        3,
        CLIENT_FLAGS,
        "6.0.0",
        "Sets whether the next command's keys are tracked.",
    ),
    client_row("client|session", -3, CLIENT_FLAGS, "0.1.0", "Exports or resumes a session token."),
    client_row("client|getname", 2, CLIENT_FLAGS, "2.6.9", "Returns the connection's name."),
    client_row(
        "client|getredir",
        2,
        CLIENT_FLAGS,
        "6.0.0",
        "Returns the id of the connection that receives this one's invalidations.",
    ),
    client_row("client|help", 2, "loading stale", "5.0.0", "Lists the subcommands."),
    client_row("client|id", 2, CLIENT_FLAGS, "5.0.0", "Returns the connection's id."),
    client_row("client|info", 2, CLIENT_FLAGS, "6.2.0", "Returns information about the connection."),
    client_row("client|kill", -3, ADMIN_FLAGS, "2.4.0", "Closes connections."),
    client_row("client|list", -2, ADMIN_FLAGS, "2.4.0", "Lists open connections.").audited(false),
    client_row("client|no-evict", 3, ADMIN_FLAGS, "7.0.0", "Exempts the connection from eviction.")
        .audited(false),
    client_row(
        "client|no-touch",
        3,
        CLIENT_FLAGS,
        "7.2.0",
        "Accepted for compatibility: access times are not tracked.",
    ),
    client_row("client|pause", -3, ADMIN_FLAGS, "3.0.0", "Holds back writes or all commands for a time."),
    client_row("client|unpause", 2, ADMIN_FLAGS, "6.2.0", "Ends a pause."),
    client_row("client|reply", 3, CLIENT_FLAGS, "3.2.0", "Turns replies on or off."),
    client_row("client|setinfo", 4, CLIENT_FLAGS, "7.2.0", "Sets the client library's name or version."),
    client_row("client|setname", 3, CLIENT_FLAGS, "2.6.9", "Sets the connection's name."),
    client_row(
        "client|tracking",
        -3,
        CLIENT_FLAGS,
        "6.0.0",
        "Enables or disables invalidation messages for client-side caching.",
    ),
    client_row(
        "client|trackinginfo",
        2,
        CLIENT_FLAGS,
        "6.2.0",
        "Returns the connection's tracking settings.",
    ),
    client_row(
        "client|unblock",
        -3,
        ADMIN_FLAGS,
        "5.0.0",
        "Unblocks a client that is waiting in a blocking command.",
    ),
];

const fn client_row(
    name: &'static str,
    arity: i32,
    flags: &'static str,
    since: &'static str,
    summary: &'static str,
) -> Command {
    Command::server(name, arity).flags(flags, "connection").group("connection").docs(since, "O(1)", summary)
}
