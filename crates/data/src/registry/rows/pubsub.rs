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
    Command::server(name, arity).flags(flags, "pubsub").docs("pubsub", since, complexity, summary)
}

pub(crate) const ROWS: &[Command] = &[
    row("subscribe", -2, SUBSCRIBE_FLAGS, "2.0.0", "O(N) with N channels", "Listens to channels.")
        .arguments(&[CHANNEL.multiple()]),
    row(
        "unsubscribe",
        -1,
        SUBSCRIBE_FLAGS,
        "2.0.0",
        "O(N) with N channels",
        "Listens to channels no more, or to none.",
    )
    .arguments(&[CHANNEL.optional().multiple()]),
    row(
        "psubscribe",
        -2,
        SUBSCRIBE_FLAGS,
        "2.0.0",
        "O(N) with N patterns",
        "Listens to all channels that fit a pattern.",
    )
    .arguments(&[PATTERN.multiple()]),
    row(
        "punsubscribe",
        -1,
        SUBSCRIBE_FLAGS,
        "2.0.0",
        "O(N) with N patterns",
        "Listens to patterns no more, or to none.",
    )
    .arguments(&[PATTERN.optional().multiple()]),
    row("ssubscribe", -2, SUBSCRIBE_FLAGS, "7.0.0", "O(N) with N channels", "Listens to shard channels.")
        .keys(1, -1, 1)
        .arguments(&[SHARD_CHANNEL.multiple()]),
    row(
        "sunsubscribe",
        -1,
        SUBSCRIBE_FLAGS,
        "7.0.0",
        "O(N) with N channels",
        "Listens to shard channels no more, or to none.",
    )
    .keys(1, -1, 1)
    .arguments(&[SHARD_CHANNEL.optional().multiple()]),
    row(
        "publish",
        3,
        PUBLISH_FLAGS,
        "2.0.0",
        "O(N+M) with N subscribers and M patterns",
        "Says something to all who listen to a channel.",
    )
    .arguments(&[CHANNEL, MESSAGE]),
    row(
        "spublish",
        3,
        PUBLISH_FLAGS,
        "7.0.0",
        "O(N) with N subscribers",
        "Says something to all who listen to a shard channel.",
    )
    .key()
    .arguments(&[SHARD_CHANNEL, MESSAGE]),
    Command::server("pubsub", -2)
        .docs("pubsub", "2.8.0", "Depends on subcommand.", "Who listens at this node.")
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
        "Lists the channels that somebody listens to.",
    )
    .arguments(&[PATTERN.optional()]),
    Command::server("pubsub|help", 2).flags("loading stale", "").docs(
        "pubsub",
        "6.2.0",
        "O(1)",
        "Lists the subcommands.",
    ),
    row("pubsub|numpat", 2, QUERY_FLAGS, "2.8.0", "O(1)", "Gives the number of patterns."),
    row("pubsub|numsub", -2, QUERY_FLAGS, "2.8.0", PER_CHANNEL, "Says how many listen to each channel.")
        .arguments(&[CHANNEL.optional().multiple()]),
    row(
        "pubsub|shardchannels",
        -2,
        QUERY_FLAGS,
        "7.0.0",
        PER_CHANNEL,
        "Lists the shard channels that somebody listens to.",
    )
    .arguments(&[PATTERN.optional()]),
    row(
        "pubsub|shardnumsub",
        -2,
        QUERY_FLAGS,
        "7.0.0",
        PER_CHANNEL,
        "Says how many listen to each shard channel.",
    )
    .arguments(&[SHARD_CHANNEL.optional().multiple()]),
];
