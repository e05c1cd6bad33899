//! Pub/sub commands, which access no keys.

use crate::registry::{Argument as A, ArgumentKind, Command};

const CHANNEL: A = A::new("channel", ArgumentKind::String);
const PATTERN: A = A::new("pattern", ArgumentKind::Pattern);
const SHARD_CHANNEL: A = A::new("shardchannel", ArgumentKind::String);
const MESSAGE: A = A::new("message", ArgumentKind::String);
const SUBSCRIBE_FLAGS: &str = "pubsub noscript loading stale";
const PUBLISH_FLAGS: &str = "pubsub loading stale fast";

const fn row(
    name: &'static str,
    arity: i32,
    flags: &'static str,
    since: &'static str,
    complexity: &'static str,
    summary: &'static str,
) -> Command {
    Command::server(name, arity).flags(flags, "pubsub").group("pubsub").docs(since, complexity, summary)
}

pub(crate) const ROWS: &[Command] = &[
    row("subscribe", -2, SUBSCRIBE_FLAGS, "2.0.0", "O(N) with N channels", "Subscribes to channels.")
        .arguments(&[CHANNEL.multiple()]),
    row(
        "unsubscribe",
        -1,
        SUBSCRIBE_FLAGS,
        "2.0.0",
        "O(N) with N channels",
        "Unsubscribes from the given channels, or from all.",
    )
    .arguments(&[CHANNEL.optional().multiple()]),
    row(
        "psubscribe",
        -2,
        SUBSCRIBE_FLAGS,
        "2.0.0",
        "O(N) with N patterns",
        "Subscribes to channels that match patterns.",
    )
    .arguments(&[PATTERN.multiple()]),
    row(
        "punsubscribe",
        -1,
        SUBSCRIBE_FLAGS,
        "2.0.0",
        "O(N) with N patterns",
        "Unsubscribes from the given patterns, or from all.",
    )
    .arguments(&[PATTERN.optional().multiple()]),
    row("ssubscribe", -2, SUBSCRIBE_FLAGS, "7.0.0", "O(N) with N channels", "Subscribes to shard channels.")
        .keys(1, -1, 1)
        .arguments(&[SHARD_CHANNEL.multiple()]),
    row(
        "sunsubscribe",
        -1,
        SUBSCRIBE_FLAGS,
        "7.0.0",
        "O(N) with N channels",
        "Unsubscribes from the given shard channels, or from all.",
    )
    .keys(1, -1, 1)
    .arguments(&[SHARD_CHANNEL.optional().multiple()]),
    row(
        "publish",
        3,
        PUBLISH_FLAGS,
        "2.0.0",
        "O(N+M) with N subscribers and M patterns",
        "Publishes a message to a channel.",
    )
    .arguments(&[CHANNEL, MESSAGE]),
    row(
        "spublish",
        3,
        PUBLISH_FLAGS,
        "7.0.0",
        "O(N) with N subscribers",
        "Publishes a message to a shard channel.",
    )
    .key()
    .arguments(&[SHARD_CHANNEL, MESSAGE]),
    Command::server("pubsub", -2)
        .docs(
            "2.8.0",
            "Depends on subcommand.",
            "A container for commands that inspect this node's subscriptions.",
        )
        .subcommands(PUBSUB),
];

const QUERY_FLAGS: &str = "pubsub loading stale";
const PER_CHANNEL: &str = "O(N) with N channels";

const PUBSUB: &[Command] = &[
    row(
        "pubsub|channels",
        -2,
        QUERY_FLAGS,
        "2.8.0",
        PER_CHANNEL,
        "Lists the channels that have subscribers.",
    )
    .arguments(&[PATTERN.optional()]),
    Command::server("pubsub|help", 2).flags("loading stale", "").group("pubsub").docs(
        "6.2.0",
        "O(1)",
        "Lists the subcommands.",
    ),
    row("pubsub|numpat", 2, QUERY_FLAGS, "2.8.0", "O(1)", "Returns the number of subscribed patterns."),
    row(
        "pubsub|numsub",
        -2,
        QUERY_FLAGS,
        "2.8.0",
        PER_CHANNEL,
        "Returns the number of subscribers of each channel.",
    )
    .arguments(&[CHANNEL.optional().multiple()]),
    row(
        "pubsub|shardchannels",
        -2,
        QUERY_FLAGS,
        "7.0.0",
        PER_CHANNEL,
        "Lists the shard channels that have subscribers.",
    )
    .arguments(&[PATTERN.optional()]),
    row(
        "pubsub|shardnumsub",
        -2,
        QUERY_FLAGS,
        "7.0.0",
        PER_CHANNEL,
        "Returns the number of subscribers of each shard channel.",
    )
    .arguments(&[SHARD_CHANNEL.optional().multiple()]),
];
