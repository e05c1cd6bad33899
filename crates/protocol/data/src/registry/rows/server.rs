//! Server, cluster and whole-database commands.

use crate::commands::{inspect, keyspace};
use crate::load;
use crate::registry::{Argument as A, ArgumentKind, Command, Join, Spread};

const FLUSH_MODE: &[A] =
    &[A::one_of("flush-type", &[A::word("async", "ASYNC"), A::word("sync", "SYNC")]).optional()];
const ALWAYS_ALLOWED: &str = "loading stale";
const ADMIN: &str = "admin noscript loading stale";
const STRING: ArgumentKind = ArgumentKind::String;

pub(crate) const ROWS: &[Command] = &[
    Command::read("dbsize", 1, keyspace::dbsize)
        .flags("readonly fast", "keyspace")
        .spread(Spread::Everywhere(Join::Sum))
        .docs("1.0.0", "O(1)", "Returns the number of keys in the selected database."),
    Command::write("flushdb", -1, keyspace::flushdb)
        .flags("write", "keyspace dangerous")
        .spread(Spread::Everywhere(Join::AllOk))
        .docs(
            "1.0.0",
            "O(N) with N keys",
            "Deletes the keys of the selected database; atomic within a partition.",
        )
        .arguments(FLUSH_MODE),
    Command::write("flushall", -1, keyspace::flushall)
        .flags("write", "keyspace dangerous")
        .spread(Spread::Everywhere(Join::AllOk))
        .docs("1.0.0", "O(N) with N keys", "Deletes every key; atomic within a partition.")
        .arguments(FLUSH_MODE),
    Command::write("swapdb", 3, keyspace::swapdb)
        .flags("write fast", "keyspace dangerous")
        .spread(Spread::Everywhere(Join::AllOk))
        .names_databases()
        .docs(
            "4.0.0",
            "O(N) with N bytes in both databases",
            "Swaps two databases; atomic within a partition.",
        )
        .arguments(&[A::new("index1", ArgumentKind::Integer), A::new("index2", ArgumentKind::Integer)]),
    Command::server("acl", -2).docs("6.0.0", "O(1)", "Manages users and their permissions.").subcommands(ACL),
    Command::server("command", -1)
        .flags(ALWAYS_ALLOWED, "connection")
        .docs("2.8.13", "O(N) with N commands", "Describes the commands.")
        .subcommands(COMMAND),
    Command::server("info", -1)
        .flags(ALWAYS_ALLOWED, "dangerous")
        .docs("1.0.0", "O(1)", "Returns server information and statistics.")
        .arguments(&[A::new("section", STRING).optional().multiple()]),
    Command::server("config", -2).docs("2.0.0", "O(1)", "Reads and changes settings.").subcommands(CONFIG),
    Command::server("cluster", -2)
        .group("cluster")
        .docs("3.0.0", "O(1)", "Reports cluster state and topology.")
        .subcommands(CLUSTER),
    Command::server("clusterscan", -2)
        .flags("readonly", "keyspace")
        .group("cluster")
        .docs("9.1.0", "O(COUNT) for each call", "Iterates over the keys of the cluster, or of one slot.")
        .arguments(&[
            A::new("cursor", STRING),
            A::new("pattern", ArgumentKind::Pattern).token("MATCH").optional(),
            A::new("count", ArgumentKind::Integer).token("COUNT").optional(),
            A::new("type", STRING).token("TYPE").optional(),
            A::new("slot", ArgumentKind::Integer).token("SLOT").optional(),
        ]),
    Command::server("time", 1).flags("loading stale fast", "").docs(
        "2.6.0",
        "O(1)",
        "Returns the server time.",
    ),
    Command::server("role", 1).flags("noscript loading stale fast", "admin dangerous").docs(
        "2.8.12",
        "O(1)",
        "Returns the replication role.",
    ),
    replicaof("replicaof", "5.0.0"),
    replicaof("slaveof", "1.0.0"),
    Command::server("bgrewriteaof", 1).flags("admin noscript no_async_loading", "").docs(
        "1.0.0",
        "O(1)",
        "Compacts this node's log in the background and returns unused disk space.",
    ),
    Command::server("shutdown", -1)
        .flags("admin noscript loading stale no_multi allow_busy", "")
        .docs("1.0.0", "O(1)", "Stops the server.")
        .arguments(&[
            A::one_of("save-selector", &[A::word("nosave", "NOSAVE"), A::word("save", "SAVE")]).optional(),
            A::word("now", "NOW").optional(),
            A::word("force", "FORCE").optional(),
        ]),
    Command::server("save", 1).flags("admin noscript no_async_loading no_multi", "").docs(
        "1.0.0",
        "O(N) with N keys",
        "Backs up the cluster to the configured destination, and replies when the backup is complete.",
    ),
    Command::server("bgsave", -1)
        .flags("admin noscript no_async_loading", "")
        .docs("1.0.0", "O(1)", "Starts a backup of the cluster to the configured destination.")
        .arguments(&[A::word("schedule", "SCHEDULE").optional()]),
    Command::server("lastsave", 1).flags("loading stale fast", "admin dangerous").docs(
        "1.0.0",
        "O(1)",
        "Returns the Unix time of the cluster's last backup.",
    ),
    Command::server("monitor", 1).flags("admin noscript loading stale", "").docs(
        "1.0.0",
        "O(1)",
        "Streams the commands that this node receives from clients.",
    ),
    Command::server("psync", -3)
        .flags("admin noscript no_async_loading no_multi", "")
        .docs("2.8.0", "O(N) with N keys", "Starts replicating the keys that the connection's user may read.")
        .arguments(&[A::new("replicationid", STRING), A::new("offset", ArgumentKind::Integer)]),
    Command::server("sync", 1).flags("admin noscript no_async_loading no_multi", "").docs(
        "1.0.0",
        "O(N) in the keys",
        "Same as PSYNC; used by redis-cli --rdb.",
    ),
    Command::server("replconf", -1).flags("admin noscript loading stale allow_busy", "").audited(false).docs(
        "3.0.0",
        "O(1)",
        "Configures a replica's connection before PSYNC.",
    ),
    Command::server("latency", -2).docs("2.8.13", "O(1)", "Latency monitor commands.").subcommands(LATENCY),
    Command::server("module", -2).docs("4.0.0", "O(1)", "Lists modules.").subcommands(MODULE),
    Command::server("slowlog", -2).docs("2.2.12", "O(1)", "Slow log commands.").subcommands(SLOWLOG),
    Command::server("commandlog", -2)
        .docs("8.1.0", "O(1)", "Logs of slow and large commands.")
        .subcommands(COMMANDLOG),
    Command::server("hotkeys", -2).docs("8.6.0", "O(1)", "Finds the busiest keys.").subcommands(HOTKEYS),
    Command::server("consort", -2)
        .flags("admin noscript", "")
        .docs(
            "0.1.0",
            "O(1)",
            "Consort administration: cluster status, the catalogue and leadership transfer.",
        )
        .subcommands(CONSORT),
    Command::server("keyspace", -2)
        .flags("admin noscript", "")
        .docs("0.1.0", "O(1)", "Manages how the keys with a prefix are replicated.")
        .subcommands(KEYSPACE),
    Command::server("node", -2)
        .flags("admin noscript", "")
        .docs("0.1.0", "O(1)", "Manages cluster membership.")
        .subcommands(NODE),
    Command::read("memory", -2, inspect::memory)
        .docs("4.0.0", "O(1)", "Reports memory usage.")
        .subcommands(MEMORY),
    // A write, because `LOAD` is routed to the keys' groups. The other subcommands are server commands.
    Command::write("backup", -2, load::load)
        .flags("admin noscript write", "")
        .names_databases()
        .docs("0.1.0", "O(1)", "Serves consort backup.")
        .subcommands(BACKUP),
];

/// The audit trail has the start of a backup or restore, and not its many steps.
const BACKUP: &[Command] = &[
    Command::write("backup|load", -5, load::load)
        .flags("admin noscript write denyoom", "keyspace")
        .spread(Spread::Batch)
        .audited(false)
        .group("server")
        .docs("0.1.0", "O(N) with N bytes", "Writes a batch of keys from a backup."),
    row("backup|help", 2, ALWAYS_ALLOWED, "", "0.1.0", "Lists the subcommands."),
    query("backup|next", 2, "admin noscript no_multi", "", "0.1.0", "Returns the next records of a backup."),
    row("backup|report", -3, "admin noscript no_multi", "", "0.1.0", "Records the outcome of a backup.")
        .audited(false),
    row("backup|start", -2, "admin noscript no_multi", "", "0.1.0", "Begins a backup stream."),
];

/// It is not audited, because it never changes anything.
const fn replicaof(name: &'static str, since: &'static str) -> Command {
    const MASTER: &[A] = &[A::new("host", STRING), A::new("port", STRING)];
    Command::server(name, 3)
        .flags("admin noscript stale no_async_loading", "")
        .audited(false)
        .docs(since, "O(1)", "Accepts only NO ONE, which confirms that the node is a master.")
        .arguments(MASTER)
}

const MEMORY: &[Command] = &[
    Command::read("memory|usage", -3, inspect::memory)
        .flags("readonly", "")
        .keys(2, 2, 1)
        .group("server")
        .docs("4.0.0", "O(1)", "Returns the memory usage of a key, in bytes.")
        .arguments(&[
            A::new("key", ArgumentKind::Key),
            A::new("count", ArgumentKind::Integer).token("SAMPLES").optional(),
        ]),
    row("memory|doctor", 2, "", "", "4.0.0", "Summarizes memory usage."),
    row("memory|malloc-stats", 2, "", "", "4.0.0", "Reports that the allocator has no statistics."),
    row("memory|purge", 2, "", "", "4.0.0", "Does nothing: the allocator releases memory automatically."),
    row("memory|stats", 2, "", "", "4.0.0", "Returns memory statistics."),
    Command::read("memory|help", 2, inspect::memory).flags(ALWAYS_ALLOWED, "").group("server").docs(
        "4.0.0",
        "O(1)",
        "Lists the subcommands.",
    ),
];

const ACL: &[Command] = &[
    row(
        "acl|cat",
        -2,
        "noscript loading stale",
        "",
        "6.0.0",
        "Lists the command categories, or the commands in one category.",
    ),
    row("acl|deluser", -3, ADMIN, "", "6.0.0", "Deletes users."),
    query("acl|dryrun", -4, ADMIN, "", "7.0.0", "Checks whether a user may run a command."),
    row("acl|genpass", -2, "noscript loading stale", "", "6.0.0", "Generates a password."),
    query("acl|getuser", 3, ADMIN, "", "6.0.0", "Returns the rules of a user."),
    row("acl|help", 2, ALWAYS_ALLOWED, "", "6.0.0", "Lists the subcommands."),
    query("acl|list", 2, ADMIN, "", "6.0.0", "Lists the users and their rules."),
    row("acl|load", 2, ADMIN, "", "6.0.0", "Replaces the users by those in the ACL file."),
    row("acl|log", -2, ADMIN, "", "6.0.0", "Lists recent access denials."),
    row("acl|save", 2, ADMIN, "", "6.0.0", "Writes the users to the ACL file."),
    row("acl|setuser", -3, ADMIN, "", "6.0.0", "Creates or modifies a user."),
    query("acl|users", 2, ADMIN, "", "6.0.0", "Lists the user names."),
    row("acl|whoami", 2, "noscript loading stale", "", "6.0.0", "Returns the name of the connection's user."),
];

const COMMAND: &[Command] = &[
    row("command|count", 2, ALWAYS_ALLOWED, "connection", "2.8.13", "Returns the number of commands."),
    row("command|docs", -2, ALWAYS_ALLOWED, "connection", "7.0.0", "Returns command documentation."),
    row(
        "command|getkeys",
        -3,
        ALWAYS_ALLOWED,
        "connection",
        "2.8.13",
        "Extracts the keys from a command's arguments.",
    ),
    row(
        "command|getkeysandflags",
        -3,
        ALWAYS_ALLOWED,
        "connection",
        "7.0.0",
        "Extracts the keys and their access flags from a command's arguments.",
    ),
    row("command|help", 2, ALWAYS_ALLOWED, "connection", "5.0.0", "Lists the subcommands."),
    row("command|info", -2, ALWAYS_ALLOWED, "connection", "2.8.13", "Describes commands."),
    row("command|list", -2, ALWAYS_ALLOWED, "connection", "7.0.0", "Lists the command names."),
];

const CONFIG: &[Command] = &[
    query("config|get", -3, ADMIN, "", "2.0.0", "Reads settings."),
    row("config|help", 2, ALWAYS_ALLOWED, "", "5.0.0", "Lists the subcommands."),
    row("config|resetstat", 2, ADMIN, "", "2.0.0", "Resets the INFO counters."),
    row("config|rewrite", 2, ADMIN, "", "2.8.0", "Makes the changed settings last."),
    row("config|set", -4, ADMIN, "", "2.0.0", "Changes settings."),
];

const CLUSTER: &[Command] = &[
    row("cluster|countkeysinslot", 3, "stale", "", "3.0.0", "Counts the keys in a slot."),
    row("cluster|getkeysinslot", 4, "stale", "", "3.0.0", "Returns keys in a slot."),
    row("cluster|help", 2, ALWAYS_ALLOWED, "", "5.0.0", "Lists the subcommands."),
    row("cluster|info", 2, "loading stale", "", "3.0.0", "Returns the cluster state."),
    row(
        "cluster|partitions",
        2,
        "stale",
        "",
        "0.1.0",
        "Reports unreachable nodes and the effect on each keyspace.",
    ),
    row("cluster|keyslot", 3, "loading stale", "", "3.0.0", "Returns the slot of a key."),
    row("cluster|links", 2, "loading stale", "", "7.0.0", "Lists the links between nodes."),
    row("cluster|myid", 2, "loading stale", "", "3.0.0", "Returns the node id."),
    row(
        "cluster|myshardid",
        2,
        "loading stale",
        "",
        "7.2.0",
        "Returns the node's shard id, which is the id of its primary.",
    ),
    row("cluster|nodes", 2, "loading stale", "", "3.0.0", "Describes the nodes, one per line."),
    query("cluster|replicas", 3, "admin loading stale", "", "5.0.0", "Lists the replicas of a node."),
    row("cluster|shards", 2, "loading stale", "", "7.0.0", "Returns slots and nodes, grouped by shard."),
    query("cluster|slaves", 3, "admin loading stale", "", "3.0.0", "The old name of REPLICAS."),
    row("cluster|slot-stats", -4, "loading stale", "", "8.2.0", "Returns the keys and the load of slots."),
    row("cluster|slots", 2, "loading stale", "", "3.0.0", "Returns the nodes for each slot range."),
];

const HOTKEYS: &[Command] = &[
    query("hotkeys|get", 2, "admin noscript", "", "8.6.0", "Returns the busiest keys of a session."),
    row("hotkeys|help", 2, ALWAYS_ALLOWED, "", "8.6.1", "Lists the subcommands."),
    row("hotkeys|reset", 2, "admin noscript", "", "8.6.0", "Forgets a stopped session."),
    row("hotkeys|start", -2, "admin noscript", "", "8.6.0", "Begins a session that ranks keys."),
    row("hotkeys|stop", 2, "admin noscript", "", "8.6.0", "Ends the session."),
];

const LATENCY: &[Command] = &[
    query("latency|doctor", 2, ADMIN, "", "2.8.13", "Summarizes the latency events."),
    query("latency|graph", 3, ADMIN, "", "2.8.13", "Draws the samples of a latency event."),
    row("latency|help", 2, ALWAYS_ALLOWED, "", "2.8.13", "Lists the subcommands."),
    query("latency|histogram", -2, ADMIN, "", "7.0.0", "Returns the distribution of commands' latencies."),
    query("latency|history", 3, ADMIN, "", "2.8.13", "Returns the samples of a latency event."),
    query("latency|latest", 2, ADMIN, "", "2.8.13", "Returns the latest sample of each latency event."),
    row("latency|reset", -2, ADMIN, "", "2.8.13", "Forgets latency events."),
];

const MODULE: &[Command] = &[
    row("module|help", 2, ALWAYS_ALLOWED, "", "5.0.0", "Lists the subcommands."),
    query("module|list", 2, "admin noscript", "", "4.0.0", "Returns an empty list: there are no modules."),
];

const SLOWLOG: &[Command] = &[
    query("slowlog|get", -2, "admin loading stale", "", "2.2.12", "Returns the latest slow commands."),
    row("slowlog|help", 2, ALWAYS_ALLOWED, "", "6.2.0", "Lists the subcommands."),
    query("slowlog|len", 2, "admin loading stale", "", "2.2.12", "Returns the length of the slow log."),
    row("slowlog|reset", 2, "admin loading stale", "", "2.2.12", "Empties the slow log."),
];

const COMMANDLOG: &[Command] = &[
    query("commandlog|get", 4, "admin loading stale", "", "8.1.0", "Returns the latest entries of a log."),
    row("commandlog|help", 2, ALWAYS_ALLOWED, "", "8.1.0", "Lists the subcommands."),
    query("commandlog|len", 3, "admin loading stale", "", "8.1.0", "Returns the length of a log."),
    row("commandlog|reset", 3, "admin loading stale", "", "8.1.0", "Empties a log."),
];

const CONSORT: &[Command] = &[
    query("consort|catalogue", 2, ADMIN, "", "0.1.0", "Returns this node's copy of the catalogue."),
    query("consort|events", 2, ADMIN, "", "0.3.0", "Returns this node's audit trail."),
    row(
        "consort|fault",
        -2,
        ADMIN,
        "",
        "0.1.0",
        "Disconnects this node from other nodes; for test clusters only.",
    ),
    row("consort|help", 2, ALWAYS_ALLOWED, "", "0.1.0", "Lists the subcommands."),
    row("consort|note", 3, ADMIN, "", "0.3.0", "Adds a note to this node's audit trail."),
    row("consort|recover", -2, ADMIN, "", "0.1.0", "Takes a step of a forced recovery."),
    query("consort|report", 2, ADMIN, "", "0.4.0", "Returns this node's configuration, metrics and charts."),
    query("consort|status", 2, ADMIN, "", "0.1.0", "Returns nodes, partitions and counters."),
    query("consort|top", -2, ADMIN, "", "0.4.0", "Returns the parts of latency, and the busiest keys."),
    row("consort|transfer", 4, ADMIN, "", "0.1.0", "Transfers a partition's leadership to a node."),
];

const KEYSPACE: &[Command] = &[
    row("keyspace|alter", -4, ADMIN, "", "0.1.0", "Changes the options of a keyspace."),
    row("keyspace|create", -5, ADMIN, "", "0.1.0", "Creates a keyspace for all keys with a prefix."),
    row("keyspace|drop", -4, ADMIN, "", "0.1.0", "Drops a keyspace and the keys in it."),
    query("keyspace|explain", -3, ADMIN, "", "0.1.0", "Explains the effect of a fault on a keyspace."),
    row("keyspace|failover", -3, ADMIN, "", "0.1.0", "Switches a keyspace over to other primaries."),
    row("keyspace|help", 2, ALWAYS_ALLOWED, "", "0.1.0", "Lists the subcommands."),
    row(
        "keyspace|import",
        -3,
        ADMIN,
        "",
        "0.1.0",
        "Imports the keys with a prefix by replicating from a Redis server.",
    ),
    row("keyspace|feed", -5, ADMIN, "", "0.3.0", "Starts or stops a change feed."),
    query("keyspace|feeds", 2, ADMIN, "", "0.3.0", "Lists the change feeds."),
    query("keyspace|info", 3, ADMIN, "", "0.1.0", "Returns the policy of a keyspace."),
    query("keyspace|list", 2, ADMIN, "", "0.1.0", "Lists the keyspaces."),
    row("keyspace|lost", -3, ADMIN, "", "0.1.0", "Lists, replays or discards writes lost in failovers."),
    query("keyspace|of", 3, ADMIN, "", "0.1.0", "Returns the keyspace of a key."),
    query("keyspace|prefixes", -2, ADMIN, "", "0.1.0", "Returns the heaviest key prefixes, from sampling."),
];

const NODE: &[Command] = &[
    row("node|activate", 3, ADMIN, "", "0.1.0", "Returns a node to service."),
    query("node|can-stop", 3, ADMIN, "", "0.3.0", "Says what stopping a node now would cost."),
    row("node|drain", 3, ADMIN, "", "0.1.0", "Moves all of a node's partitions to other nodes."),
    row("node|help", 2, ALWAYS_ALLOWED, "", "0.1.0", "Lists the subcommands."),
    query("node|list", 2, ADMIN, "", "0.1.0", "Lists the cluster members."),
    query("node|moves", 2, ADMIN, "", "0.1.0", "Lists the partition moves in progress."),
    row("node|remove", -3, ADMIN, "", "0.1.0", "Removes a node from the cluster."),
    row("node|setting", -2, ADMIN, "", "0.1.0", "Reads or changes cluster-wide settings."),
    row("node|split", -3, ADMIN, "", "0.1.0", "Splits a partition in two."),
    row("node|upgrade", 3, ADMIN, "", "0.1.0", "Shows or finalizes a rolling upgrade."),
    row("node|weight", 4, ADMIN, "", "0.1.0", "Changes a node's weight."),
];

const fn row(
    name: &'static str,
    arity: i32,
    flags: &'static str,
    categories: &'static str,
    since: &'static str,
    summary: &'static str,
) -> Command {
    Command::server(name, arity).flags(flags, categories).group("server").docs(since, "O(1)", summary)
}

/// An administrative subcommand that changes nothing.
const fn query(
    name: &'static str,
    arity: i32,
    flags: &'static str,
    categories: &'static str,
    since: &'static str,
    summary: &'static str,
) -> Command {
    row(name, arity, flags, categories, since, summary).audited(false)
}
