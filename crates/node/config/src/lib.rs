//! The node's startup configuration.
//!
//! There are three sources, each overriding the previous one: a TOML file, the environment (`CONSORT_...`)
//! and flags (`--set field=value`). Every field is a row of the table in [`field`], with its name,
//! documentation, accepted values, parser and printer, so the sources, the printed configuration and the
//! error messages cannot disagree. A [`Config`] returned by [`load()`] has passed the cross-field checks in
//! [`validate`].
#![allow(clippy::disallowed_methods)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use consort_acl::profile::Profile;
use consort_cluster::catalogue::partitions_for;
use consort_data::database::Selection;
use consort_process::log;

pub mod field;
mod file;
mod load;
mod max_memory;
mod nodes;
pub mod parameter;
mod parse;
mod print;
mod protection;
pub mod redact;
mod redis_names;
pub mod redis_server;
mod reload;
pub mod runtime;
mod secret;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tls;
pub mod token;
pub mod tuning;
pub mod units;
mod validate;

pub use consort_parse::Address;
pub use file::decode;
pub use load::{ConfigError, Loaded, Sources, is_field, load};
pub use max_memory::MaxMemory;
pub use nodes::MAX_WEIGHT;
pub use redis_names::advice as redis_advice;
pub use secret::Secret;

pub use self::nodes::is_valid_zone;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeConfig {
    /// Unique in the cluster.
    pub name: String,
    /// Advertised verbatim to cluster clients, so they must be able to reach it.
    pub client: Address,
    pub peer: Address,
    /// The failure domain. May be empty.
    pub zone: String,
    pub weight: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientPort {
    pub address: Address,
    /// Otherwise `tls.client_mode` applies.
    pub is_plain: bool,
    /// The machine may lack the address.
    pub is_optional: bool,
}

/// What only a node in the place of `redis-server` has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedisMode {
    pub ports: Vec<ClientPort>,
    /// The absolute path of its `redis.conf`, or else empty.
    pub file: PathBuf,
    /// Redis' settings as they were given, without passwords, for `CONFIG GET`.
    pub given: BTreeMap<String, String>,
    /// The values of those settings that have no field.
    pub parameters: parameter::Values,
    /// The users that `redis.conf` defines, which the ACL file must not define again.
    pub inline_users: BTreeSet<String>,
    /// Whether it was given a peer address, which Redis' settings never imply.
    pub expects_peers: bool,
    /// The dump or append-only file that Redis would load.
    pub data_file: Option<PathBuf>,
    /// Known once the data folder is open.
    pub is_transient: bool,
}

/// The store that `SAVE` and `BGSAVE` write to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backup {
    pub destination: Option<String>,
    pub instance_credentials: bool,
    pub recipients_file: Option<PathBuf>,
}

/// How the node answers Sentinel clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sentinel {
    /// The service name; `None` means that there is no service.
    pub name: Option<String>,
    /// The distance from the client port to the Sentinel port; 0 means that there is none.
    pub port_offset: u16,
    /// The password of the Sentinel port.
    pub password: Secret,
    /// Whether nodes other than the master report themselves as replicas.
    pub replica_role: bool,
}

/// Settings for test clusters only.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Development {
    /// Allows clients to inject faults into this node's peer links and disk.
    pub faults: bool,
    /// The HTTP address of the process that started this node. The status page offers its controls.
    pub control: Option<Address>,
    /// The simulated round trip to nodes of other regions.
    pub region_round_trip: Duration,
    /// This node's share of a machine that runs several.
    pub processors: Option<usize>,
    pub rotate_connections: bool,
}

/// A node's configuration. Each field is documented for operators in [`field::fields`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub cluster: String,
    /// The name of this node, which is one of `nodes` or `unlisted`.
    pub node: String,
    /// Empty if the node has none.
    pub region: String,
    pub witness: bool,
    pub peer_compression: bool,
    /// Whether peers in other zones count too.
    pub compresses_between_zones: bool,
    /// Empty unless it overrides the zone in `nodes`; see [`Config::own_zone`].
    pub zone: String,
    /// The founders of a new cluster, or the nodes through which to join an existing one. Sorted by name,
    /// because the initial placement depends on the order and must not vary between files.
    pub nodes: Vec<NodeConfig>,
    /// This node, if `nodes` does not list it.
    pub unlisted: Option<NodeConfig>,
    pub data: PathBuf,
    pub listen_client: Address,
    pub listen_peer: Address,
    pub listen_unix: Option<PathBuf>,
    pub unix_mode: u32,
    /// Set only by `consort redis-server`.
    pub redis: Option<RedisMode>,
    /// The HTTP address for the status page, metrics and health checks; `None` disables them.
    pub listen_admin: Option<Address>,
    /// The initial number of partitions; `None` leaves it to [`Config::founding_partitions`].
    pub partitions: Option<u32>,
    /// The initial number of replicas of each partition.
    pub replication_factor: usize,
    /// Whether that number was configured, and not derived from the founders.
    pub is_factor_set: bool,
    /// `None` until the data folder is open, unless it is set. See [`Config::workers`].
    pub workers: Option<usize>,
    pub maxmemory: MaxMemory,
    /// A percentage refers to `maxmemory`; `None` is `auto`.
    pub maxmemory_clients: Option<MaxMemory>,
    pub activedefrag: bool,
    /// The silence after which a client is probed; zero means never.
    pub tcp_keepalive: Duration,
    pub password: Secret,
    pub redirect: Redirect,
    /// Whether the node presents itself as a single Redis instead of a Redis Cluster node.
    pub is_standalone: bool,
    /// Whether a command that a failover interrupts closes its connection instead of getting an error.
    pub disconnect_on_failover: bool,
    pub sentinel: Sentinel,
    /// The eviction policy of the default keyspace, unless the catalogue already has one.
    pub maxmemory_policy: consort_data::Eviction,
    /// The number of databases.
    pub databases: u16,
    /// The profile for each number that is an alias of database 0.
    pub select_profiles: BTreeMap<u32, Profile>,
    /// The reads per second and replica at which a read replica is added; 0 means never.
    pub read_replica_threshold: u32,
    /// Whether strong reads may rely on this node's monotonic clock.
    pub lease_reads: bool,
    pub peer_secret: Secret,
    pub admin_password: Secret,
    /// Whether ports without authentication serve only loopback addresses.
    pub protected_mode: bool,
    pub tls: tls::Tls,
    pub limits: Limits,
    pub timing: Timing,
    pub storage: Storage,
    pub tokens: Tokens,
    pub hints: Hints,
    pub membership: Membership,
    pub backup: Backup,
    pub development: Development,
    /// The filter for the log on standard error: a level, or directives such as `info,consort=debug`.
    pub log: log::Filter,
    pub log_format: log::Format,
    /// The fields whose values are the cluster's, and come from no source; see [`Config::inherit`].
    pub inherited: BTreeSet<&'static str>,
}

impl Config {
    /// The mode in `INFO` and `HELLO`.
    pub fn redis_mode(&self) -> &'static str {
        if self.is_standalone { "standalone" } else { "cluster" }
    }

    pub fn has_port(&self, port: tls::Port) -> bool {
        match port {
            tls::Port::Client | tls::Port::Peer => true,
            tls::Port::Sentinel => self.sentinel.port_offset > 0,
            tls::Port::Admin => self.listen_admin.is_some(),
        }
    }

    pub fn client_ports(&self) -> Vec<ClientPort> {
        let is_plain = self.tls.mode(tls::Port::Client) == tls::Mode::Off;
        let only = ClientPort { address: self.listen_client.clone(), is_plain, is_optional: false };
        self.redis.as_ref().map_or(vec![only], |redis| redis.ports.clone())
    }

    /// Whether the data ends with the process, as that of a Redis without persistence does.
    pub fn is_transient(&self) -> bool {
        self.redis.as_ref().is_some_and(|redis| redis.is_transient)
    }

    pub fn listen_sentinel(&self) -> Option<Address> {
        let offset = Some(self.sentinel.port_offset).filter(|offset| *offset > 0)?;
        Some(Address { port: self.listen_client.port.checked_add(offset)?, ..self.listen_client.clone() })
    }
}

/// Which connections get `MOVED` for a slot that another node leads. All others are served by forwarding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Redirect {
    Never,
    /// Connections that have sent `CLUSTER SLOTS`, `CLUSTER SHARDS`, `READONLY`, `READWRITE` or `ASKING`.
    Aware,
    Always,
}

impl Redirect {
    pub const NAMES: [(&'static str, Redirect); 3] =
        [("never", Redirect::Never), ("aware", Redirect::Aware), ("always", Redirect::Always)];

    pub fn parse(name: &str) -> Option<Redirect> {
        Redirect::NAMES
            .iter()
            .find(|(candidate, _)| *candidate == consort_parse::word(name))
            .map(|(_, redirect)| *redirect)
    }

    pub fn name(self) -> &'static str {
        Redirect::NAMES.iter().find(|(_, candidate)| *candidate == self).map_or("", |(name, _)| name)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    pub max_clients: usize,
    pub bulk_bytes: usize,
    pub request_bytes: usize,
    /// The unsent reply bytes at which a slow client is disconnected.
    pub output_buffer_bytes: usize,
    /// Commands per connection.
    pub in_flight: usize,
    /// Connections idle for this long are closed; zero means never.
    pub idle_timeout: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The minimum time without a leader before an election.
    pub election_timeout: Duration,
    pub heartbeat: Duration,
    /// The time after which a command fails as refused or unknown.
    pub request_timeout: Duration,
    /// How long a script runs before other clients get `BUSY`; zero means never.
    pub busy_reply_threshold: Duration,
    /// How long one command may occupy a worker.
    pub busy_timeout: Duration,
    /// The maximum time that a write waits to share a batch with other clients' writes.
    pub commit_delay: Duration,
    /// The minimum interval between shipments to asynchronous replicas.
    pub ship_interval: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Storage {
    /// A partition takes a snapshot when its log exceeds this size.
    pub snapshot_log_bytes: u64,
    pub segment_bytes: u64,
    /// Zero turns scrubbing off.
    pub scrub_interval: Duration,
    pub scrub_bytes_per_second: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// A node that is silent for this long is replaced; zero means never.
    pub replace_after: Duration,
    pub concurrent_moves: u32,
    /// The rate limit of each move; 0 means unlimited.
    pub move_bytes_per_second: u64,
    /// The names of the members for which the conversion of an old data folder does not wait.
    pub convert_without: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tokens {
    pub retention: Duration,
}

/// Limits on the hints stored for unreachable replicas in keyspaces with `SLOPPY yes`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hints {
    /// Per group.
    pub bytes: u64,
    /// How long new hints are accepted for a silent replica.
    pub window: Duration,
}

pub const MAX_WORKERS: usize = 256;
/// Each worker has its own log, and one group keeps no more than this many busy.
const MAX_AUTO_WORKERS: usize = 8;
/// Up to this many founders get one partition: each can hold a replica, so partitions would add little
/// capacity, and commands across them are slow.
const MAX_SMALL_FOUNDERS: usize = 5;

/// The processors that this process may use, given its affinity and the quota of its control group.
pub fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

impl Config {
    /// The number of workers of a running node, or of a data folder that is formatted now. By default one
    /// processor is left to the log's threads and the kernel.
    pub fn workers(&self) -> usize {
        let processors = || self.development.processors.unwrap_or_else(processors);
        self.workers.unwrap_or_else(|| (processors() - 1).clamp(1, MAX_AUTO_WORKERS))
    }

    /// The number of partitions of a cluster founded now. All founders must agree on it, so it depends on
    /// neither their processors nor their workers.
    pub fn founding_partitions(&self) -> u32 {
        let founders = self.nodes.len();
        self.partitions.unwrap_or(if founders <= MAX_SMALL_FOUNDERS { 1 } else { partitions_for(founders) })
    }

    /// The replication factor unless it is set. Two of five founders would hold nothing with three replicas
    /// of one partition. A fourth replica would tolerate no more failures than three.
    fn default_replication_factor(&self) -> usize {
        let may_hold_data = self.nodes.iter().filter(|node| node.weight > 0).count();
        if may_hold_data == 5 && self.founding_partitions() == 1 { 5 } else { self.nodes.len().min(3) }
    }

    /// The limit on a log entry. The largest client request must fit, with room for the rest of the entry.
    pub fn max_entry_bytes(&self) -> usize {
        (self.limits.request_bytes + (1 << 20)).max(64 << 20)
    }

    /// The selection of a connection in `database`.
    pub fn selection(&self, database: u16) -> Selection {
        let aliases = self.select_profiles.keys().map(|number| *number as u16).collect();
        Selection { database, count: self.databases, aliases }
    }

    /// Whether the node knows no other, and no other machine can reach it. Only then does an empty data
    /// folder mean a new cluster; otherwise the node may have lost its disk. Such a node admits no new
    /// members, not even those of its own machine.
    pub fn is_alone(&self) -> bool {
        self.other_founders().next().is_none()
            && self.myself().peer.is_loopback()
            && self.listen_peer.is_loopback()
            && !self.redis.as_ref().is_some_and(|redis| redis.expects_peers)
    }

    /// Checks that this node can found a cluster. Does not apply to nodes that join or restart.
    pub fn check_founding(&self) -> Result<(), ConfigError> {
        if let Some(file) = self.redis.as_ref().and_then(|redis| redis.data_file.as_ref())
            && !self.is_alone()
        {
            return Err(format!(
                "a new cluster would lack the data in {}. To load it, start this server once without \
                 peers, and then let the others join it. To do without it, move it away",
                file.display()
            )
            .into());
        }
        if self.unlisted.is_some() {
            return Err(
                format!("'{}' is not listed under [[nodes]], so it is not a founder", self.node).into()
            );
        }
        let (factor, nodes) = (self.replication_factor, self.nodes.len());
        match factor > nodes {
            true => Err(format!(
                "replication_factor is {factor}, but [[nodes]] has {nodes} entries; accepted: 1 to {nodes}, or more nodes"
            ).into()),
            false => Ok(()),
        }
    }

    pub fn myself(&self) -> &NodeConfig {
        self.nodes
            .iter()
            .chain(&self.unlisted)
            .find(|node| node.name == self.node)
            .expect("a validated configuration lists this node")
    }

    /// The zone that this node registers in the catalogue. Founding uses only the zones in `nodes`, because
    /// all founders must compute the same placement.
    pub fn own_zone(&self) -> &str {
        if self.zone.is_empty() { &self.myself().zone } else { &self.zone }
    }

    pub fn other_founders(&self) -> impl Iterator<Item = &NodeConfig> {
        self.nodes.iter().filter(|node| node.name != self.node)
    }

    /// Prints the configuration as TOML that [`load()`] reads back unchanged. `explained` adds a comment
    /// before each field. Secrets are omitted unless `secrets` is set.
    pub fn to_toml(&self, explained: bool, secrets: bool) -> String {
        print::print(self, explained, secrets)
    }
}

#[cfg(test)]
mod tests;
