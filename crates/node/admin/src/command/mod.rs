//! Commands of kind `Server`, which concern the connection, the server or the cluster and touch no key.
//!
//! [`run`] is synchronous and does no I/O except reading `/proc`. It returns an [`Action`] for anything else.
//! Replies and errors use Redis 7.2's wording, because clients and scripts compare it.
//!
//! Each command is a function and a row in [`COMMANDS`]. A command with subcommands is a [`subcommand`]
//! table, which also provides `HELP`, the arity checks and `COMMAND INFO`.

mod acl;
mod backup;
mod client;
mod cluster;
mod cluster_replies;
mod command_log;
mod config;
mod config_edit;
mod connection;
mod consort;
mod diagnostics;
mod explain;
mod export;
mod function;
mod growth;
mod hot_keys;
pub mod in_script;
pub mod info;
mod introspection;
mod keyspace;
mod latency;
mod load;
mod memory_limit;
mod node;
mod prefix;
pub(crate) mod process;
mod pubsub;
mod save;
mod script;
mod sentinel;
mod subcommand;
mod tracking;

use std::sync::Arc;

pub use acl::Edit;
use bytes::Bytes;
pub use config_edit::ConfigEdit;
use consort_cluster::catalogue::{Catalogue, Change};
use consort_cluster::model::request::Admin;
use consort_data::Command;
use consort_resp::{Value, known_error, map};
use consort_session::errors::lossy;
use consort_state::Context;
use consort_state::clients::query::ClientQuery;
use consort_state::clients::session::Session;
use consort_state::scripts::functions;
use consort_types::{NodeId, PartitionId};
pub use keyspace::{compare_keyspace, describe_feed};

/// The Redis version reported to clients, which use it to detect features. redis-py and Jedis require 7.4 for
/// client-side caching.
pub const REDIS_VERSION: &str = "7.4.0";

/// The connection's next step after a command of kind `Server`.
#[derive(Debug, PartialEq)]
pub enum Action {
    /// Send this reply, if `CLIENT REPLY` allows it.
    Reply(Value),
    Close(Value),
    /// `RESET`: discard `MULTI` and `WATCH` state, then reply. The session is already reset.
    Reset(Value),
    /// Hand over leadership and flush (unless `now`), then stop the node. There is no reply.
    Shutdown {
        now: bool,
    },
    /// `SHUTDOWN SAVE` on a node that has a dump. Unless it is forced, a failed save keeps the node running.
    SaveAndShutdown {
        now: bool,
        is_forced: bool,
    },
    /// `BGREWRITEAOF`: have every worker reclaim disk space.
    Rewrite,
    /// Send an admin command to a partition's leader and relay its reply.
    Admin {
        partition: PartitionId,
        admin: Admin,
    },
    /// Change the catalogue, and reply `OK` once this node has applied the change.
    Change(Change),
    /// Like `Change`, but built from the catalogue that is current at each attempt.
    BuildChange(ChangeBuilder),
    /// Describe what a change of a keyspace would do.
    DryRun(ChangeBuilder),
    Users(Edit),
    /// `CONFIG SET`: reply `OK` once the reachable nodes have applied it.
    Config(ConfigEdit),
    File(crate::operation::ConfigFile),
    Functions(functions::Edit),
    /// `NODE UPGRADE`: asks every member for its version.
    Upgrade(crate::operation::Upgrade),
    Recover(crate::operation::Recover),
    /// Broadcast a pause or a request about scripts to the other nodes, then send this reply, or `OK` if one
    /// of them has killed a script.
    Scripts(crate::peer_request::Request, Value),
    /// Run a command about connections on every node.
    QueryClients(ClientQuery),
    SessionToken,
    BackupStart(crate::operation::Start),
    BackupNext,
    /// `SAVE` or `BGSAVE`.
    Save {
        in_background: bool,
    },
    Feed(crate::operation::FeedOrder),
    Feeds,
    Load(crate::operation::LoadQuery),
    /// `KEYSPACE PREFIXES`: sample every node and group.
    Prefixes {
        count: usize,
    },
    /// `KEYSPACE LOST`: query every node.
    Lost {
        groups: Vec<PartitionId>,
        /// Restricts the result to writes to this key.
        key: Option<Bytes>,
        verb: crate::operation::LostAction,
    },
    /// `KEYSPACE FAILOVER ... FORCE`: query the target node for the state of its replicas.
    Force {
        prefix: Bytes,
        node: NodeId,
    },
    Import(Arc<consort_state::jobs::imports::Import>),
    /// Replies once the import's stop request is on disk.
    StopImport(Arc<consort_state::jobs::imports::Import>),
    /// `PSYNC`: stop taking commands and stream keys and their changes to the client.
    Export(crate::operation::RedisReplica),
    /// `CLUSTER COUNTKEYSINSLOT` and `GETKEYSINSLOT`, served from the local replica. Without one, the reply
    /// is 0 or empty.
    KeysInSlot {
        slot: u16,
        /// The maximum number of keys to return; `None` returns their count.
        limit: Option<usize>,
    },
}

/// Builds a catalogue change that depends on the current catalogue, so that it can be rebuilt after a
/// conflict.
#[derive(Clone, Debug)]
pub struct ChangeBuilder {
    arguments: Vec<Bytes>,
    build_fn: fn(&[Bytes], &Catalogue) -> Result<Change, Value>,
}

impl ChangeBuilder {
    /// Validates the change against the local catalogue and returns the action that applies it.
    fn action(call: &Call<'_>, build_fn: fn(&[Bytes], &Catalogue) -> Result<Change, Value>) -> Action {
        let builder = ChangeBuilder { arguments: call.arguments.to_vec(), build_fn };
        match call.context.cluster.state().catalogue.as_deref().map(|catalogue| builder.build(catalogue)) {
            Some(Ok(_)) => Action::BuildChange(builder),
            Some(Err(error)) => error.into(),
            None => node::no_catalogue().into(),
        }
    }

    /// The prefix that a `KEYSPACE` command names.
    pub fn prefix(&self) -> &Bytes {
        &self.arguments[2]
    }

    pub fn build(&self, catalogue: &Catalogue) -> Result<Change, Value> {
        (self.build_fn)(&self.arguments, catalogue)
    }
}

impl PartialEq for ChangeBuilder {
    fn eq(&self, other: &ChangeBuilder) -> bool {
        self.arguments == other.arguments
    }
}

impl From<Value> for Action {
    fn from(value: Value) -> Action {
        Action::Reply(value)
    }
}

impl From<Result<Value, Value>> for Action {
    fn from(result: Result<Value, Value>) -> Action {
        Action::Reply(result.unwrap_or_else(|error| error))
    }
}

pub(crate) struct Call<'a> {
    /// The arguments, including the command name.
    pub arguments: &'a [Bytes],
    pub session: &'a mut Session,
    pub context: &'a Context,
}

impl Call<'_> {
    /// Covers all nodes only in standalone mode, because cluster clients add up the nodes' replies.
    fn query_clients(&self, query: ClientQuery) -> Action {
        let (context, caller, state) = (self.context, &self.session.client, self.context.cluster.state());
        let can_ask_peers = state.nodes.len() > 1 && context.users.is_known();
        if context.config.is_standalone && can_ask_peers {
            return Action::QueryClients(query);
        }
        let answer = query.answer(&context.clients, Some(caller.id));
        if query.kills(caller) { Action::Close(query.reply(answer)) } else { query.reply(answer).into() }
    }

    fn text(&self, index: usize) -> String {
        self.arguments.get(index).map(|argument| lossy(argument)).unwrap_or_default()
    }

    /// Whether the argument equals `word`, ignoring case.
    fn is(&self, index: usize, word: &str) -> bool {
        self.arguments.get(index).is_some_and(|argument| argument.eq_ignore_ascii_case(word.as_bytes()))
    }
}

/// The command handlers, by lowercase name.
const COMMANDS: &[(&str, fn(&mut Call<'_>) -> Action)] = &[
    ("acl", acl::acl),
    ("asking", connection::asking),
    ("auth", connection::auth),
    ("backup", backup::backup),
    ("bgrewriteaof", |_| Action::Rewrite),
    ("bgsave", save::bgsave),
    ("client", client::client),
    ("cluster", cluster::cluster),
    ("command", introspection::command),
    ("commandlog", command_log::commandlog),
    ("config", config::config),
    ("consort", consort::consort),
    ("echo", connection::echo),
    ("function", function::function),
    ("hello", connection::hello),
    ("hotkeys", hot_keys::hotkeys),
    ("info", info::info),
    ("keyspace", keyspace::keyspace),
    ("lastsave", save::lastsave),
    ("latency", latency::latency),
    ("memory", diagnostics::memory),
    ("module", diagnostics::module),
    ("node", node::node),
    ("ping", connection::ping),
    ("psync", export::psync),
    ("pubsub", pubsub::pubsub),
    ("quit", connection::quit),
    ("readonly", connection::readonly),
    ("readwrite", connection::readwrite),
    ("replconf", export::replconf),
    ("replicaof", connection::replicaof),
    ("reset", connection::reset),
    ("role", connection::role),
    ("save", save::save),
    ("script", script::script),
    ("select", connection::select),
    ("sentinel", sentinel::sentinel),
    ("shutdown", connection::shutdown),
    ("slaveof", connection::replicaof),
    ("slowlog", command_log::slowlog),
    ("sync", export::psync),
];

#[cfg(test)]
const CONTAINERS: &[&subcommand::Container] = &[
    &acl::ACL,
    &backup::BACKUP,
    &client::CLIENT,
    &cluster::CLUSTER,
    &introspection::COMMAND,
    &consort::CONSORT,
    &latency::LATENCY,
    &diagnostics::MODULE,
    &diagnostics::MEMORY,
    &command_log::SLOWLOG,
    &command_log::COMMANDLOG,
    &function::FUNCTION,
    &hot_keys::HOTKEYS,
    &keyspace::KEYSPACE,
    &node::NODE,
    &config::CONFIG,
    &pubsub::PUBSUB,
    &script::SCRIPT,
    &sentinel::SENTINEL,
];

/// Runs a command of kind `Server`. The caller has checked the arity and authentication.
pub fn run(
    command: &'static Command,
    arguments: &[Bytes],
    session: &mut Session,
    context: &Context,
) -> Action {
    match COMMANDS.iter().find(|(name, _)| *name == command.name) {
        Some((_, run)) => run(&mut Call { arguments, session, context }),
        None => error(format!("ERR command '{}' is not a server command", command.name)).into(),
    }
}

pub const NO_AUTHENTICATION: Value = Value::Error(std::borrow::Cow::Borrowed(known_error::LOGIN_REQUIRED));

/// The reply of a node that has not loaded the cluster's keyspaces and users yet.
pub const NO_CATALOGUE: Value = Value::Error(std::borrow::Cow::Borrowed(
    "CLUSTERDOWN this node has not read the catalogue since it started, nothing was done",
));

pub use acl::{check_permission, denial_message};
pub use client::valid_name;

fn error(text: impl Into<std::borrow::Cow<'static, str>>) -> Value {
    Value::error(text)
}

fn syntax_error() -> Value {
    error("ERR syntax error")
}

fn wrong_arity(name: &str) -> Value {
    error(format!("ERR wrong number of arguments for '{name}' command"))
}

fn not_an_integer() -> Value {
    error("ERR value is not an integer or out of range")
}

fn parse_integer(bytes: &[u8]) -> Option<i64> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

fn simple(text: impl Into<std::borrow::Cow<'static, str>>) -> Value {
    Value::Simple(text.into())
}

pub fn bulk(text: impl Into<String>) -> Value {
    Value::Bulk(Bytes::from(text.into()))
}

/// Multi-line text, which is a verbatim string in RESP3, as in Redis.
fn text(text: impl Into<String>) -> Value {
    Value::Verbatim(*b"txt", Bytes::from(text.into()))
}

pub fn integer(number: impl TryInto<i64>) -> Value {
    Value::Integer(number.try_into().unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests;
