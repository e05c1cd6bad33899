//! The commands of kind `Server`: those that concern the connection, the server or the cluster and touch no key.
//!
//! [`run`] is synchronous and does no I/O but reading `/proc`; what it cannot do itself it asks for with an [`Action`].
//! Texts of replies and errors are those of Redis 7.2, since clients and scripts compare them.
//!
//! A command is a function and a row in [`COMMANDS`]; a command with subcommands is a table of [`subcommand`]s, from which
//! `HELP`, the checks of arity and `COMMAND INFO` follow. Where to read next: `connection` (HELLO, AUTH, ...), `client`,
//! `cluster` (what cluster clients ask), `info`, `parameters` (CONFIG), `consort` (our own).

use std::sync::Arc;

use bytes::Bytes;
use consort_core::{NodeId, PartitionId};
use consort_data::Command;
use consort_replication::catalogue::{Catalogue, Change};
use consort_replication::contract::event::Telling;
use consort_replication::model::request::Admin;
use consort_resp::Value;

use crate::base::stats::Stats;
use crate::config::Config;
use crate::config::runtime::Settings;
use crate::state::acl::{Denied, Users};
use crate::state::availability::Happened;
use crate::state::clients::Clients;
use crate::state::cluster_view::ClusterView;
use crate::state::functions;
use crate::state::functions::Functions;
use crate::state::link_faults::Faults;
use crate::state::pubsub::{Channels, Space};
use crate::state::scripts::Scripts;
use crate::state::session::Session;
use crate::state::tracking::Tracking;

mod acl;
mod client;
mod cluster;
mod cluster_replies;
mod config;
mod connection;
mod consort;
mod diagnostics;
pub(crate) mod explain;
mod function;
pub(crate) mod info;
mod introspection;
pub(crate) mod keyspace;
mod node;
pub(crate) mod prefix;
mod process;
mod pubsub;
mod script;
mod subcommand;
mod tracking;

pub use acl::Edit;
use cluster_replies::ClusterTexts;

/// The version of Redis whose commands and texts these are, about: clients test it to know what they may use. redis-py and Jedis keep what they have
/// read from 7.4 on.
pub const REDIS_VERSION: &str = "7.4.0";

/// What commands may look at. Shared by all connections of a node.
#[derive(Clone, Debug)]
pub struct Context {
    /// What the node was started with.
    pub config: Arc<Config>,
    /// What `CONFIG SET` may change.
    pub settings: Arc<Settings>,
    /// The connections.
    pub clients: Arc<Clients>,
    /// The counters.
    pub stats: Arc<Stats>,
    /// The cluster.
    pub cluster: Arc<ClusterView>,
    /// Who may do what.
    pub users: Arc<Users>,
    /// What is wrong with the ways to peers, where somebody wants to see that.
    pub faults: Arc<Faults>,
    /// What became of keyspaces on this side.
    pub happened: Arc<Happened>,
    /// What this node takes over from elsewhere.
    pub imports: Arc<crate::ops::import::Imports>,
    /// Who listens to what.
    pub channels: Arc<Channels>,
    /// What shards tell of keys.
    pub telling: Arc<Telling>,
    /// Who keeps what it has read.
    pub tracking: Arc<Tracking>,
    /// The scripts that are known by name.
    pub scripts: Arc<Scripts>,
    /// The functions that all nodes know.
    pub functions: Arc<Functions>,
    /// Wall clock milliseconds at the start of the process.
    pub started_ms: u64,
    /// The same moment on the monotonic clock.
    pub started: std::time::Instant,
    /// Drawn anew at each start of the process; `INFO` shows it as `run_id`.
    pub incarnation: u64,
    texts: Arc<ClusterTexts>,
}

impl Context {
    /// The context of a node that starts now.
    pub fn new(config: Arc<Config>, cluster: Arc<ClusterView>, incarnation: u64) -> Context {
        let (telling, clients) = <(Arc<Telling>, Arc<Clients>)>::default();
        Context {
            tracking: Arc::new(Tracking::new(telling.clone(), clients.clone())),
            settings: Arc::new(Settings::new(&config)),
            users: Arc::new(Users::new(config.password.as_deref())),
            config,
            clients,
            faults: Arc::default(),
            happened: Arc::default(),
            imports: Arc::default(),
            channels: Arc::default(),
            telling,
            scripts: Arc::default(),
            functions: Arc::default(),
            stats: Arc::default(),
            cluster,
            started_ms: crate::base::clock::wall_clock_ms(),
            started: std::time::Instant::now(),
            incarnation,
            texts: Arc::default(),
        }
    }
}

impl Context {
    /// Takes over the catalogue's users and passwords.
    pub fn follow_users(&self, catalogue: &Catalogue) {
        let before = self.users.version();
        self.users.follow(&catalogue.users);
        let published = catalogue.passwords.values().copied().collect();
        crate::state::acl::passwords::update(self, |passwords| passwords.published = published);
        if self.users.version() != before {
            self.recheck_clients();
        }
    }

    /// Ends the connections that the users no longer allow.
    pub fn recheck_clients(&self) {
        for client in self.clients.all() {
            let user = self.users.find(&client.names().user);
            let may_hear = |(space, name): crate::state::pubsub::Name| {
                let arguments = [Bytes::from_static(space.words()[0].as_bytes()), name];
                let command = Command::lookup(&arguments[0]).expect("it is a command");
                match user.as_ref().map(|user| user.permits(command, &arguments)) {
                    Some(Err(Denied::Channel(_))) => false,
                    // Who has begun to listen to channels goes on; who sees what all others do does not.
                    Some(Err(_)) => space != Space::Commands,
                    _ => true,
                }
            };
            let hears_what_it_may_not = || {
                (client.is_listening() || client.is_monitor())
                    && !self.channels.heard_by(client.id).into_iter().all(may_hear)
            };
            if user.is_none() || !client.recheck_login(&self.users) || hears_what_it_may_not() {
                client.kill();
            }
        }
    }
}

/// What the connection is to do after a command of kind `Server`.
#[derive(Debug, PartialEq)]
pub enum Action {
    /// Answer this (if [`Session::sends_reply`] says so).
    Reply(Value),
    /// Answer this, then close (`QUIT`).
    Close(Value),
    /// `RESET`: forget `MULTI` and `WATCH`, then answer this. The session has been reset.
    Reset(Value),
    /// Stop the node: hand leadership over and flush, unless `now`. No answer; the connection closes with the process.
    Shutdown {
        /// Do not wait for leadership to be handed over.
        now: bool,
    },
    /// An order for the leader of a partition; its reply is the answer.
    Admin {
        /// The partition.
        partition: PartitionId,
        /// The order.
        admin: Admin,
    },
    /// A change of the catalogue; `OK` once this node has read it.
    Change(Change),
    /// The same, of what is there at that moment.
    Made(Made),
    /// Other users.
    Users(Edit),
    /// `CONFIG SET requirepass` has changed this node's password; `OK` once the others know.
    Password,
    /// Other libraries of functions.
    Functions(functions::Edit),
    /// `NODE UPGRADE`: asks every member for its version.
    Upgrade(crate::ops::upgrade::Upgrade),
    /// Passes a change of the script cache on to the other nodes, then answers this.
    Scripts(crate::state::scripts::exchange::Request, Value),
    /// `CLIENT SESSION TOKEN`.
    SessionToken,
    /// `KEYSPACE LOST`: asks every node.
    Lost {
        /// Of the keyspace of this number.
        keyspace: u16,
        /// Only what wrote this key.
        key: Option<bytes::Bytes>,
        /// What to do with it.
        verb: crate::ops::lost_writes::Verb,
    },
    /// `KEYSPACE FAILOVER ... FORCE`: asks the node what its copies are worth.
    Force {
        /// The keyspace.
        prefix: Bytes,
        /// Who is to go on.
        node: NodeId,
    },
    /// `KEYSPACE IMPORT ... FROM`: the import is to be run.
    Import(Arc<crate::ops::import::Import>),
    /// `PSYNC`: the connection takes no more commands, and is given keys and their changes.
    Export(crate::ops::export::Follower),
    /// `CLUSTER COUNTKEYSINSLOT` (`limit` is `None`: answer the number) and `GETKEYSINSLOT` (answer up to so many keys),
    /// from this node's own replica; 0 or none if it has no replica of the slot.
    KeysInSlot {
        /// The slot.
        slot: u16,
        /// The most keys to give; `None` asks for their number.
        limit: Option<usize>,
    },
}

/// A change that depends on what it changes a part of: it is made up anew if that is another by now.
#[derive(Clone, Debug)]
pub struct Made {
    words: Vec<Bytes>,
    make: fn(&[Bytes], &Catalogue) -> Result<Change, Value>,
}

impl Made {
    /// What is to be done, if it can be done to the catalogue that is known here.
    fn begin(call: &Call<'_>, make: fn(&[Bytes], &Catalogue) -> Result<Change, Value>) -> Action {
        let made = Made { words: call.arguments.to_vec(), make };
        match call.context.cluster.state().catalogue.as_deref().map(|catalogue| made.of(catalogue)) {
            Some(Ok(_)) => Action::Made(made),
            Some(Err(error)) => error.into(),
            None => node::no_catalogue().into(),
        }
    }

    /// The change of this catalogue.
    ///
    /// # Errors
    /// What the client is told.
    pub fn of(&self, catalogue: &Catalogue) -> Result<Change, Value> {
        (self.make)(&self.words, catalogue)
    }
}

impl PartialEq for Made {
    fn eq(&self, other: &Made) -> bool {
        self.words == other.words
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

/// A command as its function sees it.
pub(crate) struct Call<'a> {
    /// The arguments, name included.
    pub arguments: &'a [Bytes],
    /// The connection that asks.
    pub session: &'a mut Session,
    /// The node.
    pub context: &'a Context,
}

impl Call<'_> {
    /// An argument as text, for names of options and for messages.
    fn text(&self, index: usize) -> String {
        self.arguments.get(index).map(|argument| lossy(argument)).unwrap_or_default()
    }

    /// Is the argument this word, in any case?
    fn is(&self, index: usize, word: &str) -> bool {
        self.arguments.get(index).is_some_and(|argument| argument.eq_ignore_ascii_case(word.as_bytes()))
    }
}

/// Every command here, by its name in lower case.
const COMMANDS: &[(&str, fn(&mut Call<'_>) -> Action)] = &[
    ("acl", acl::acl),
    ("asking", connection::asking),
    ("auth", connection::auth),
    ("client", client::client),
    ("cluster", cluster::cluster),
    ("command", introspection::command),
    ("config", config::config),
    ("consort", consort::consort),
    ("echo", connection::echo),
    ("function", function::function),
    ("hello", connection::hello),
    ("info", info::info),
    ("keyspace", keyspace::keyspace),
    ("latency", diagnostics::latency),
    ("memory", diagnostics::memory),
    ("node", node::node),
    ("ping", connection::ping),
    ("psync", crate::ops::export::psync),
    ("pubsub", pubsub::pubsub),
    ("quit", connection::quit),
    ("readonly", connection::readonly),
    ("readwrite", connection::readwrite),
    ("replconf", crate::ops::export::replconf),
    ("reset", connection::reset),
    ("role", connection::role),
    ("script", script::script),
    ("select", connection::select),
    ("shutdown", connection::shutdown),
    ("slowlog", diagnostics::slowlog),
    ("sync", crate::ops::export::psync),
    ("time", connection::time),
];

/// Every command with subcommands here.
#[cfg(test)]
const CONTAINERS: &[&subcommand::Container] = &[
    &acl::ACL,
    &client::CLIENT,
    &cluster::CLUSTER,
    &introspection::COMMAND,
    &consort::CONSORT,
    &diagnostics::LATENCY,
    &diagnostics::MEMORY,
    &diagnostics::SLOWLOG,
    &function::FUNCTION,
    &keyspace::KEYSPACE,
    &node::NODE,
    &config::CONFIG,
    &pubsub::PUBSUB,
    &script::SCRIPT,
];

/// Runs a command of kind `Server`. The arity has been checked. Authentication is checked by the caller with
/// [`needs_authentication`].
pub fn run(
    command: &'static Command,
    arguments: &[Bytes],
    session: &mut Session,
    context: &Context,
) -> Action {
    match COMMANDS.iter().find(|(name, _)| *name == command.name) {
        Some((_, run)) => run(&mut Call { arguments, session, context }),
        None => error(format!("ERR command '{}' is not one that the server answers", command.name)).into(),
    }
}

/// Must a connection that has not said its password be refused this command (with [`NO_AUTHENTICATION`])?
pub fn needs_authentication(command: &Command) -> bool {
    !matches!(command.name, "auth" | "hello" | "quit" | "reset")
}

/// What a connection without authentication is told.
pub const NO_AUTHENTICATION: Value =
    Value::Error(std::borrow::Cow::Borrowed("NOAUTH Authentication required."));

/// What a node answers that does not know the cluster's keyspaces or users yet.
pub const NO_CATALOGUE: Value = Value::Error(std::borrow::Cow::Borrowed(
    "CLUSTERDOWN this node has not read the catalogue since it started, nothing was done",
));

/// Whether the same command may succeed when it is sent again unchanged.
pub fn is_temporary(reply: &Value) -> bool {
    const PERMANENT: [&str; 6] = ["ERR ", "CROSSSLOT ", "EXECABORT ", "NOAUTH ", "NOPERM ", "WRONGPASS "];
    matches!(reply, Value::Error(text) if !PERMANENT.iter().any(|prefix| text.starts_with(prefix)))
}

pub(crate) use acl::{permit, refusal};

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

/// Bytes from a client as text for a message: no line breaks, no control characters, not too long.
fn lossy(bytes: &[u8]) -> String {
    consort_resp::Escaped(&bytes[..bytes.len().min(128)]).to_string()
}

fn parse_integer(bytes: &[u8]) -> Option<i64> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

fn simple(text: impl Into<std::borrow::Cow<'static, str>>) -> Value {
    Value::Simple(text.into())
}

fn bulk(text: impl Into<String>) -> Value {
    Value::Bulk(Bytes::from(text.into()))
}

/// A text of several lines: verbatim in RESP3, as Redis marks it.
fn text(text: impl Into<String>) -> Value {
    Value::Verbatim(*b"txt", Bytes::from(text.into()))
}

fn integer(number: impl TryInto<i64>) -> Value {
    Value::Integer(number.try_into().unwrap_or(i64::MAX))
}

/// A map with text keys.
fn map<const N: usize>(entries: [(&'static str, Value); N]) -> Value {
    Value::Map(entries.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
}

#[cfg(test)]
mod tests;
