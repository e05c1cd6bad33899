//! The table of configuration fields.

use std::path::PathBuf;

use consort_parse::{number, word};
use consort_replication::catalogue::LIVENESS_WINDOW;

use super::parse::{between, duration, listener, name, secret, select_profiles, size, yes_or_no};
use super::tls::{Mode, Port, parse_client_certificates};
use super::units::{format_bytes, format_duration, parse_bytes, parse_duration};
use super::{Address, Config, MaxMemory, Redirect, ScanScope};
use crate::base::aliases::CONFIG_FIELDS;
use crate::base::log;

#[derive(Debug)]
pub struct Field {
    /// The name in the file, including its section: `timing.heartbeat` is `CONSORT_TIMING_HEARTBEAT` in the
    /// environment.
    pub path: &'static str,
    /// The documentation for operators.
    pub about: &'static str,
    /// Describes the accepted values in error messages.
    pub accepts: &'static str,
    /// Parses and stores a value; `None` if it is invalid.
    pub(super) set: fn(&mut Draft, &str) -> Option<()>,
    /// Formats the value as TOML.
    pub(super) get: fn(&Config) -> String,
    pub secret: bool,
}

/// A configuration under construction. Fields whose defaults depend on other fields are optional here.
#[derive(Debug)]
pub struct Draft {
    pub config: Config,
    pub listen_client: Option<Address>,
    pub listen_peer: Option<Address>,
    pub replication_factor: Option<usize>,
    pub node: Option<String>,
}

impl Field {
    /// The documented name. `path` is the released one, which older binaries also accept.
    pub fn name(&self) -> &'static str {
        CONFIG_FIELDS.standard(self.path).unwrap_or(self.path)
    }
}

pub(super) fn env_name(name: &str) -> String {
    format!("CONSORT_{}", name.replace('.', "_").to_ascii_uppercase())
}

pub(super) fn quoted(text: &str) -> String {
    toml::Value::String(text.to_string()).to_string()
}

fn quoted_path(path: &Option<PathBuf>) -> String {
    quoted(&path.as_ref().map(|path| path.to_string_lossy()).unwrap_or_default())
}

const TLS_MODE: &str = "auto, off, allowed, preferred or required";
const NAME: &str = "1 to 64 letters, digits, '.', '_' or '-'";
const ADDRESS: &str = "an address such as 127.0.0.1:7000, [::1]:7000 or host.example:7000";

/// All fields except `[[nodes]]`, in printing order. Fields without a section must come first.
pub const FIELDS: &[Field] = &[
    Field {
        path: "cluster",
        about: "The name of the cluster. Nodes connect only to peers with the same cluster name, so two \
             clusters on one network cannot mix.",
        accepts: NAME,
        set: |draft, text| put(&mut draft.config.cluster, name(text)?),
        get: |config| quoted(&config.cluster),
        secret: false,
    },
    Field {
        path: "name",
        about: "The name of this node: one of the names under [[nodes]]. Optional if [[nodes]] has one entry.",
        accepts: NAME,
        set: |draft, text| put(&mut draft.node, Some(name(text)?)),
        get: |config| quoted(&config.node),
        secret: false,
    },
    Field {
        path: "zone",
        about: "The failure domain of this node, for platforms that choose it only when the node starts. It \
             overrides the node's zone under [[nodes]], and the other founders need not know it.",
        accepts: "up to 64 letters, digits, '.', '_' or '-', empty for the zone under [[nodes]]",
        set: |draft, text| {
            put(&mut draft.config.zone, super::nodes::is_valid_zone(text).then(|| text.into())?)
        },
        get: |config| quoted(&config.zone),
        secret: false,
    },
    Field {
        path: "region",
        about: "The site of this node. Links to other regions are treated as distant whatever their round \
             trip. It does not affect where replicas are placed; zones do.",
        accepts: "up to 64 letters, digits, '.', '_' or '-', empty for none",
        set: |draft, text| {
            put(&mut draft.config.region, super::nodes::is_valid_zone(text).then(|| text.into())?)
        },
        get: |config| quoted(&config.region),
        secret: false,
    },
    Field {
        path: "peer_compression",
        about: "Compresses data for peers that are in another region or at least 20 ms away. Even with TLS, \
             an observer of the link can then see how well it compresses.",
        accepts: "no or yes",
        set: |draft, text| put(&mut draft.config.peer_compression, yes_or_no(text)?),
        get: |config| quoted(if config.peer_compression { "yes" } else { "no" }),
        secret: false,
    },
    Field {
        path: "data",
        about: "The folder for the log, snapshots and node identity, relative to the working directory. It \
             belongs to exactly one node; a node that loses it becomes a new node.",
        accepts: "a path",
        set: |draft, text| put(&mut draft.config.data, PathBuf::from((!text.is_empty()).then_some(text)?)),
        get: |config| quoted(&config.data.to_string_lossy()),
        secret: false,
    },
    Field {
        path: "auto",
        about: "Whether the node decides by itself what to do with an empty data folder, as with --auto: it \
             founds the cluster once all founders are reachable and empty, joins if it is new, and replaces \
             its former self if it lost its disk. Until one of these is safe, it waits and logs the reason. \
             `name` may then be one that [[nodes]] does not list.",
        accepts: "no or yes",
        set: |draft, text| put(&mut draft.config.auto, yes_or_no(text)?),
        get: |config| quoted(if config.auto { "yes" } else { "no" }),
        secret: false,
    },
    Field {
        path: "partitions",
        about: "The number of partitions that the 16384 slots are divided into. Each elects its own leader. \
             More partitions spread load more evenly and fail over independently, but each costs some \
             memory and, while busy, heartbeats. With one partition, commands, transactions and scripts may \
             combine any keys. `auto` is 1 if there is one worker and no more founders than \
             `replication_factor`, and otherwise 12; that one partition splits when members join, unless \
             commands have combined keys of different slots. Used only when the cluster is founded; `NODE \
             SETTING partitions` can raise it later, but never lower it.",
        accepts: "auto, or a number from 1 to 16384",
        set: |draft, text| match word(text).as_str() {
            "auto" => put(&mut draft.config.partitions, None),
            _ => put(&mut draft.config.partitions, Some(between(number(text)?, 1, 16384)?)),
        },
        get: |config| config.partitions.map_or(quoted("auto"), |count| count.to_string()),
        secret: false,
    },
    Field {
        path: "replication_factor",
        about: "The number of replicas of each partition. A write is acknowledged once a majority has it on \
             disk, so 3 replicas tolerate 1 failed node and 5 tolerate 2. An even number costs a replica \
             without tolerating more failures. Default: 3, or the number of nodes if that is less. Used \
             only when the cluster is founded; `NODE SETTING replication-factor` changes it later.",
        accepts: "a number from 1 to 9",
        set: |draft, text| put(&mut draft.replication_factor, Some(between(number(text)?, 1, 9)?)),
        get: |config| config.replication_factor.to_string(),
        secret: false,
    },
    Field {
        path: "workers",
        about: "The number of threads that serve clients and partitions. Each owns a share of the partitions, \
             and workers beyond the cluster's initial number of partitions serve connections. More workers \
             than processors gain nothing. Nodes may differ. The first start after a change rewrites the \
             node's logs.",
        accepts: "a number from 1 to 256",
        set: |draft, text| put(&mut draft.config.workers, between(number(text)?, 1, super::MAX_WORKERS)?),
        get: |config| config.workers.to_string(),
        secret: false,
    },
    Field {
        path: "databases",
        about: "The number of databases: SELECT accepts the numbers from 0 to one less than this. Use the same \
             value on every node. Lowering it hides the keys of the higher databases, but does not delete them.",
        accepts: "a number from 1 to 65535",
        set: |draft, text| put(&mut draft.config.databases, between(number(text)?, 1, u16::MAX)?),
        get: |config| config.databases.to_string(),
        secret: false,
    },
    Field {
        path: "maxmemory",
        about: "The memory above which writes that grow data are refused with OOM, in every partition and \
             keyspace that has a replica on this node. It covers data, buffers and retained logs. A percentage \
             is a share of the machine's memory, or of the cgroup limit, RLIMIT_AS or RLIMIT_DATA if lower. A \
             restart or a catch-up can need 1.6 times the limit. 0 means no limit.",
        accepts: "a size such as 4GiB, a percentage from 1% to 100%, or 0",
        set: |draft, text| put(&mut draft.config.maxmemory, MaxMemory::parse(text)?),
        get: |config| quoted(&config.maxmemory.to_string()),
        secret: false,
    },
    Field {
        path: "password",
        about: "The password that clients must give in AUTH or HELLO before any other command. If empty, this \
             node accepts the passwords of the other members, and is open only if the cluster has none. \
             Removing the setting does not open the cluster.",
        accepts: "a string, empty for none",
        set: |draft, text| put(&mut draft.config.password.text, secret(text)?),
        get: |config| quoted(config.password.text.as_deref().unwrap_or_default()),
        secret: true,
    },
    Field {
        path: "password_file",
        about: "A file that holds `password`. A second line is also accepted, for a rotation. The node applies \
             changes of the file within a second.",
        accepts: "a path, empty for none",
        set: |draft, text| put(&mut draft.config.password.file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted(&config.password.file().map(|path| path.to_string_lossy()).unwrap_or_default()),
        secret: false,
    },
    Field {
        path: "redirect",
        about: "Which connections get MOVED when they ask a node that does not lead the slot. Requests of all \
             other connections are forwarded, which costs a hop. aware: connections that have sent CLUSTER \
             SLOTS, CLUSTER SHARDS, READONLY, READWRITE or ASKING. always: all connections, as in Redis \
             Cluster; use it only if every client is a cluster client. A node then still serves reads from \
             its own replicas, with the same consistency as the leader. never: no connections. CONFIG SET \
             cluster-redirect changes it.",
        accepts: "never, aware or always",
        set: |draft, text| put(&mut draft.config.redirect, Redirect::parse(text)?),
        get: |config| quoted(config.redirect.name()),
        secret: false,
    },
    Field {
        path: "scan_scope",
        about: "Which keys DBSIZE, KEYS and SCAN cover. cluster: all keys, for clients that ask one node. \
                node: the node's share, as in Redis Cluster, for clients that ask every primary and \
                combine the replies. Use the same value on all nodes. CONFIG SET cluster-scan-scope \
                changes it.",
        accepts: "cluster or node",
        set: |draft, text| put(&mut draft.config.scan_scope, ScanScope::parse(text)?),
        get: |config| quoted(config.scan_scope.name()),
        secret: false,
    },
    Field {
        path: "redis_mode",
        about: "The mode that INFO and HELLO report. Use standalone for libraries that detect a cluster and \
                then refuse commands across slots themselves, such as StackExchange.Redis. The node then \
                refuses CLUSTER, except CLUSTER PARTITIONS, and never sends MOVED, so cluster clients cannot \
                connect. Use the same value on all nodes.",
        accepts: "cluster or standalone",
        set: |draft, text| {
            let index = ["cluster", "standalone"].iter().position(|mode| *mode == word(text))?;
            put(&mut draft.config.is_standalone, index == 1)
        },
        get: |config| quoted(config.redis_mode()),
        secret: false,
    },
    Field {
        path: "disconnect_on_failover",
        about: "Whether the node closes a connection instead of replying UNKNOWN, TRYAGAIN, TIMEOUT or \
                CLUSTERDOWN. Programs written for one Redis reconnect after a broken connection, but may \
                exit on an error that they do not know. The client can then no longer tell a refused write \
                from one that may have happened, and its library may send the write again. Connections that \
                have sent CONSORT, KEYSPACE, NODE, BACKUP or ACL still get the errors.",
        accepts: "no or yes",
        set: |draft, text| put(&mut draft.config.disconnect_on_failover, yes_or_no(text)?),
        get: |config| quoted(if config.disconnect_on_failover { "yes" } else { "no" }),
        secret: false,
    },
    Field {
        path: "maxmemory_policy",
        about: "Which keys of the default keyspace are evicted when a node nears maxmemory. With noeviction, \
                writes that grow data are refused instead. The policy belongs to the cluster, and this \
                setting applies only if the cluster has never had one. CONFIG SET maxmemory-policy changes \
                it on all nodes, permanently.",
        accepts: "noeviction, allkeys-lru, allkeys-lfu, allkeys-lrm, allkeys-random, volatile-lru, \
                  volatile-lfu, volatile-lrm, volatile-random or volatile-ttl",
        set: |draft, text| {
            put(&mut draft.config.maxmemory_policy, consort_data::Eviction::parse(word(text).as_bytes())?)
        },
        get: |config| quoted(config.maxmemory_policy.name()),
        secret: false,
    },
    Field {
        path: "peer_secret",
        about: "The shared secret with which nodes authenticate each other. It must be the same on all nodes. \
             If empty, any connection to the peer port is trusted, unless that port requires TLS.",
        accepts: "a string, empty for none",
        set: |draft, text| put(&mut draft.config.peer_secret.text, secret(text)?),
        get: |config| quoted(config.peer_secret.text.as_deref().unwrap_or_default()),
        secret: true,
    },
    Field {
        path: "peer_secret_file",
        about: "A file that holds `peer_secret`, read like `password_file`.",
        accepts: "a path, empty for none",
        set: |draft, text| put(&mut draft.config.peer_secret.file, secret(text)?.map(PathBuf::from)),
        get: |config| {
            quoted(&config.peer_secret.file().map(|path| path.to_string_lossy()).unwrap_or_default())
        },
        secret: false,
    },
    Field {
        path: "admin_password",
        about: "The password of the HTTP port at `admin.listen`, sent by Basic authentication with any user \
             name or as a bearer token. The probes under /health/ need none.",
        accepts: "a string, empty for none",
        set: |draft, text| put(&mut draft.config.admin_password.text, secret(text)?),
        get: |config| quoted(config.admin_password.text.as_deref().unwrap_or_default()),
        secret: true,
    },
    Field {
        path: "admin_password_file",
        about: "A file that holds `admin_password`, read like `password_file`.",
        accepts: "a path, empty for none",
        set: |draft, text| put(&mut draft.config.admin_password.file, secret(text)?.map(PathBuf::from)),
        get: |config| {
            quoted(&config.admin_password.file().map(|path| path.to_string_lossy()).unwrap_or_default())
        },
        secret: false,
    },
    Field {
        path: "log",
        about: "The level of the log on standard error. CONFIG SET loglevel changes it, and SIGHUP sets it to \
                the configured value.",
        accepts: log::Filter::ACCEPTED,
        set: |draft, text| put(&mut draft.config.log, log::Filter::parse(text)?),
        get: |config| quoted(&config.log.to_string()),
        secret: false,
    },
    Field {
        path: "log_format",
        about: "The format of the log: lines of text, or one JSON object per line. SIGHUP applies a change.",
        accepts: "text or json",
        set: |draft, text| put(&mut draft.config.log_format, log::Format::parse(text)?),
        get: |config| quoted(config.log_format.name()),
        secret: false,
    },
    Field {
        path: "listen.client",
        about: "The address to listen on for clients, if it differs from the one under [[nodes]] (for example \
             0.0.0.0 or a container's own address). The one under [[nodes]] is still advertised to \
             clients.",
        accepts: ADDRESS,
        set: |draft, text| put(&mut draft.listen_client, Some(Address::to_listen(text).ok()?)),
        get: |config| quoted(&config.listen_client.to_string()),
        secret: false,
    },
    Field {
        path: "listen.peer",
        about: "The address to listen on for peers, if it differs from the one under [[nodes]].",
        accepts: ADDRESS,
        set: |draft, text| put(&mut draft.listen_peer, Some(Address::to_listen(text).ok()?)),
        get: |config| quoted(&config.listen_peer.to_string()),
        secret: false,
    },
    Field {
        path: "admin.listen",
        about: "The HTTP address for the status page, /metrics for Prometheus, /health/live and \
             /health/ready. It is read-only, and open to anyone who reaches it unless `admin_password` is set.",
        accepts: "off, or host:port",
        set: |draft, text| put(&mut draft.config.listen_admin, listener(text)?),
        get: |config| quoted(&config.listen_admin.as_ref().map_or("off".to_owned(), Address::to_string)),
        secret: false,
    },
    Field {
        path: "tls.cert_file",
        about: "The node's certificate and any intermediate ones, in PEM. It needs the node's name as a \
             DNS subject alternative name, and the extended key usages serverAuth and clientAuth. With \
             this, `tls.key_file` and `tls.ca_file`, all ports require TLS. The node applies changes of \
             all TLS files within a second.",
        accepts: "a path, empty for none",
        set: |draft, text| put(&mut draft.config.tls.cert_file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.tls.cert_file),
        secret: false,
    },
    Field {
        path: "tls.key_file",
        about: "The private key of `tls.cert_file`, in PEM and without a passphrase.",
        accepts: "a path, empty for none",
        set: |draft, text| put(&mut draft.config.tls.key_file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.tls.key_file),
        secret: false,
    },
    Field {
        path: "tls.ca_file",
        about: "The CAs that sign the certificates of nodes and clients, in PEM. Whoever can get a \
             certificate from them can join the cluster, unless there is a `peer_secret`, and can log \
             in as any user.",
        accepts: "a path, empty for none",
        set: |draft, text| put(&mut draft.config.tls.ca_file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.tls.ca_file),
        secret: false,
    },
    Field {
        path: "tls.mode",
        about: "The use of TLS on all ports. allowed and preferred also accept plain connections; the node \
             itself dials without TLS if allowed, and only with TLS if preferred. Nodes in adjacent \
             modes can connect, so a running cluster moves one step at a time. auto is required if \
             there is a certificate.",
        accepts: TLS_MODE,
        set: |draft, text| put(&mut draft.config.tls.default_mode, Mode::parse(text)?),
        get: |config| quoted(config.tls.default_mode.map_or("auto", Mode::name)),
        secret: false,
    },
    Field {
        path: "tls.client_mode",
        about: "Overrides `tls.mode` for the client port, and for the targets of MIGRATE.",
        accepts: TLS_MODE,
        set: |draft, text| put(&mut draft.config.tls.modes[Port::Client as usize], Mode::parse(text)?),
        get: |config| quoted(config.tls.modes[Port::Client as usize].map_or("auto", Mode::name)),
        secret: false,
    },
    Field {
        path: "tls.sentinel_mode",
        about: "Overrides `tls.mode` for the Sentinel port.",
        accepts: TLS_MODE,
        set: |draft, text| put(&mut draft.config.tls.modes[Port::Sentinel as usize], Mode::parse(text)?),
        get: |config| quoted(config.tls.modes[Port::Sentinel as usize].map_or("auto", Mode::name)),
        secret: false,
    },
    Field {
        path: "tls.peer_mode",
        about: "Overrides `tls.mode` for the peer port, and for the links that this node dials.",
        accepts: TLS_MODE,
        set: |draft, text| put(&mut draft.config.tls.modes[Port::Peer as usize], Mode::parse(text)?),
        get: |config| quoted(config.tls.modes[Port::Peer as usize].map_or("auto", Mode::name)),
        secret: false,
    },
    Field {
        path: "tls.admin_mode",
        about: "Overrides `tls.mode` for the HTTP port at `admin.listen`.",
        accepts: TLS_MODE,
        set: |draft, text| put(&mut draft.config.tls.modes[Port::Admin as usize], Mode::parse(text)?),
        get: |config| quoted(config.tls.modes[Port::Admin as usize].map_or("auto", Mode::name)),
        secret: false,
    },
    Field {
        path: "tls.client_certificates",
        about: "Whether the client and Sentinel ports ask for a certificate. On the client port, one whose \
             common name is an enabled user logs in as that user, without a password.",
        accepts: "off, optional or required",
        set: |draft, text| put(&mut draft.config.tls.client_certificates, parse_client_certificates(text)?),
        get: |config| quoted(config.tls.client_certificates()),
        secret: false,
    },
    Field {
        path: "tls.client_ca_file",
        about: "Further CAs that are trusted for clients' certificates, but never for nodes'.",
        accepts: "a path, empty for none",
        set: |draft, text| put(&mut draft.config.tls.client_ca_file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.tls.client_ca_file),
        secret: false,
    },
    Field {
        path: "tls.remote_ca_file",
        about: "The CAs of servers outside the cluster: the sources of imports and the targets of MIGRATE. \
             If empty, the system's CAs and `tls.ca_file` are trusted.",
        accepts: "a path, empty for none",
        set: |draft, text| put(&mut draft.config.tls.remote_ca_file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.tls.remote_ca_file),
        secret: false,
    },
    Field {
        path: "tls.remote_cert_file",
        about: "The client certificate for servers outside the cluster. If empty, it is `tls.cert_file`.",
        accepts: "a path, empty for none",
        set: |draft, text| put(&mut draft.config.tls.remote_cert_file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.tls.remote_cert_file),
        secret: false,
    },
    Field {
        path: "tls.remote_key_file",
        about: "The private key of `tls.remote_cert_file`, in PEM and without a passphrase.",
        accepts: "a path, empty for none",
        set: |draft, text| put(&mut draft.config.tls.remote_key_file, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.tls.remote_key_file),
        secret: false,
    },
    Field {
        path: "metrics.legacy",
        about: "Whether /metrics also serves the legacy series, which have no base units or counter types. \
                Turn it off once no dashboard or alert uses them.",
        accepts: "no or yes",
        set: |draft, text| put(&mut draft.config.legacy_metrics, yes_or_no(text)?),
        get: |config| quoted(if config.legacy_metrics { "yes" } else { "no" }),
        secret: false,
    },
    Field {
        path: "sentinel.name",
        about: "The service name under which Sentinel clients find the cluster. If empty, the node reports \
                no service and does not publish +switch-master. Use the same value on all nodes.",
        accepts: "up to 64 letters, digits, '.', '_' or '-', empty for none",
        set: |draft, text| {
            put(&mut draft.config.sentinel.name, if text.is_empty() { None } else { Some(name(text)?) })
        },
        get: |config| quoted(config.sentinel.name.as_deref().unwrap_or_default()),
        secret: false,
    },
    Field {
        path: "sentinel.port_offset",
        about: "Opens a Sentinel port this far above the client port: 20000 gives 26379 for 6379. There the \
                node is only a Sentinel, and asks for sentinel.password instead of the cluster's passwords. \
                Sentinel queries also work on the client port. Use the same value on all nodes.",
        accepts: "a number from 1 to 65534, 0 for no Sentinel port",
        set: |draft, text| put(&mut draft.config.sentinel.port_offset, number(text)?),
        get: |config| config.sentinel.port_offset.to_string(),
        secret: false,
    },
    Field {
        path: "sentinel.password",
        about: "The password of the Sentinel port, with any user name. If empty, anyone who can reach that \
                port can read the nodes' addresses and see which are up.",
        accepts: "a string, empty for none",
        set: |draft, text| put(&mut draft.config.sentinel.password.text, secret(text)?),
        get: |config| quoted(config.sentinel.password.text.as_deref().unwrap_or_default()),
        secret: true,
    },
    Field {
        path: "sentinel.password_file",
        about: "A file that holds `sentinel.password`, read like `password_file`.",
        accepts: "a path, empty for none",
        set: |draft, text| put(&mut draft.config.sentinel.password.file, secret(text)?.map(PathBuf::from)),
        get: |config| {
            quoted(&config.sentinel.password.file().map(|path| path.to_string_lossy()).unwrap_or_default())
        },
        secret: false,
    },
    Field {
        path: "sentinel.replica_role",
        about: "Whether the nodes that SENTINEL lists as replicas also report that role in ROLE, INFO and \
                HELLO, for libraries that check it before they read from a replica. These nodes still accept \
                writes, but some libraries will send them none. A node that becomes the master closes the \
                connections on which ROLE or INFO called it a replica.",
        accepts: "no or yes",
        set: |draft, text| put(&mut draft.config.sentinel.replica_role, yes_or_no(text)?),
        get: |config| quoted(if config.sentinel.replica_role { "yes" } else { "no" }),
        secret: false,
    },
    Field {
        path: "backup.destination",
        about: "The folder on this node, or the S3 bucket, to which SAVE and BGSAVE write a backup of the \
             whole cluster. S3 is configured by the node's AWS_* environment variables. If empty, both \
             commands are refused. Old backups are not deleted.",
        accepts: "a path or s3://BUCKET/PREFIX, empty for none",
        set: |draft, text| {
            let is_valid = |(scheme, rest): (&str, &str)| {
                let bucket = rest.split('/').next().unwrap_or_default();
                scheme == "s3" && !bucket.is_empty() && !bucket.contains([':', '@'])
            };
            text.split_once("://").is_none_or(is_valid).then_some(())?;
            put(&mut draft.config.backup.destination, (!text.is_empty()).then(|| text.to_string()))
        },
        get: |config| quoted(config.backup.destination.as_deref().unwrap_or_default()),
        secret: false,
    },
    Field {
        path: "backup.instance_credentials",
        about: "Whether a node without AWS_ACCESS_KEY_ID uses the role of its instance, container or service \
             account for S3, which means asking the cloud's metadata service.",
        accepts: "no or yes",
        set: |draft, text| put(&mut draft.config.backup.instance_credentials, yes_or_no(text)?),
        get: |config| quoted(if config.backup.instance_credentials { "yes" } else { "no" }),
        secret: false,
    },
    Field {
        path: "development.faults",
        about: "Enables CONSORT FAULT, which lets any client that may run it cut or delay this node's peer \
             links. For test clusters only; consort dev enables it.",
        accepts: "no or yes",
        set: |draft, text| put(&mut draft.config.development.faults, yes_or_no(text)?),
        get: |config| quoted(if config.development.faults { "yes" } else { "no" }),
        secret: false,
    },
    Field {
        path: "development.region_round_trip",
        about: "Delays messages from nodes of other regions by half of this. Set by consort dev --rtt.",
        accepts: "a duration from 0ms to 1s",
        set: |draft, text| put(&mut draft.config.development.region_round_trip, duration(text, 0, 1000)?),
        get: |config| quoted(&format_duration(config.development.region_round_trip)),
        secret: false,
    },
    Field {
        path: "development.control",
        about: "The HTTP address of the process that started this node and can kill and start nodes. The \
             status page shows buttons for its controls. Set by consort dev.",
        accepts: "off, or host:port",
        set: |draft, text| {
            let address =
                if yes_or_no(text) == Some(false) { None } else { Some(Address::to_dial(text).ok()?) };
            put(&mut draft.config.development.control, address)
        },
        get: |config| {
            quoted(&config.development.control.as_ref().map_or("off".to_owned(), Address::to_string))
        },
        secret: false,
    },
    Field {
        path: "select.profiles",
        about: "Request options for connections that select a database number (`SELECT 1`, `redis://host/1`), \
             for clients that cannot send Consort's own commands. Profiles use the syntax of ACL SETUSER \
             and act like CLIENT CONSISTENCY, CLIENT ACK and CLIENT QUORUM. A listed number is an alias of \
             database 0; the other numbers use the keyspaces' defaults.",
        accepts: "none, or numbers from 1 to 1000 each followed by a profile, such as 1 consistency=session, 2 \
             consistency=bounded:100 ack=semi-sync:1, 3 r=1 w=all",
        set: |draft, text| put(&mut draft.config.select_profiles, select_profiles(text)?),
        get: |config| {
            let pairs = config.select_profiles.iter().map(|(number, profile)| {
                let words: Vec<String> = profile.rules().collect();
                format!("{number} {}", words.join(" "))
            });
            let pairs: Vec<String> = pairs.collect();
            quoted(&if pairs.is_empty() { "none".to_owned() } else { pairs.join(", ") })
        },
        secret: false,
    },
    Field {
        path: "reads.hot",
        about: "The reads per second and replica at which a partition gets read replicas on other nodes, one \
             at a time. They are removed when the load without them would be below half of this. Only reads \
             that several replicas may serve count: bounded, session and eventual reads in keyspaces with \
             leaders. 0 disables read replicas.",
        accepts: "a number from 0 to 1000000000",
        set: |draft, text| put(&mut draft.config.hot_reads, between(number(text)?, 0, 1_000_000_000)?),
        get: |config| config.hot_reads.to_string(),
        secret: false,
    },
    Field {
        path: "reads.leases",
        about: "Whether this node may answer strong reads under a leader lease, and bounded reads by the age of its copy. Both rely on its monotonic clock, which counts suspend but may stop in a paused or migrating virtual machine. With no, these reads first ask the other replicas, which costs a round trip per batch of reads.",
        accepts: "yes or no",
        set: |draft, text| put(&mut draft.config.lease_reads, yes_or_no(text)?),
        get: |config| quoted(if config.lease_reads { "yes" } else { "no" }),
        secret: false,
    },
    Field {
        path: "limits.max_clients",
        about: "The maximum number of client connections; further ones get an error and are closed. Each uses \
             a file descriptor, and the process needs about 350 more, plus one for each log segment. If the \
             system allows fewer (ulimit -Hn), the limit is lowered.",
        accepts: "a number from 1 to 1000000",
        set: |draft, text| put(&mut draft.config.limits.max_clients, between(number(text)?, 1, 1_000_000)?),
        get: |config| config.limits.max_clients.to_string(),
        secret: false,
    },
    Field {
        path: "limits.bulk_bytes",
        about: "The maximum size of a key or value. A command with a longer one gets an error. \
             A write is sent to followers in one piece and delays the heartbeats behind it: at 1 Gbit/s, \
             32MiB take as long as the default election timeout, which would trigger an election in every \
             partition that the node leads.",
        accepts: "a size from 1KiB to 512MiB",
        set: |draft, text| put(&mut draft.config.limits.bulk_bytes, size(text, 1 << 10, 512 << 20)? as usize),
        get: |config| quoted(&format_bytes(config.limits.bulk_bytes as u64)),
        secret: false,
    },
    Field {
        path: "limits.request_bytes",
        about: "The maximum size of a command with all its arguments, such as MSET with many values. At least \
             limits.bulk_bytes + 64KiB.",
        accepts: "a size from 65KiB to 1GiB",
        set: |draft, text| {
            put(&mut draft.config.limits.request_bytes, size(text, 65 << 10, 1 << 30)? as usize)
        },
        get: |config| quoted(&format_bytes(config.limits.request_bytes as u64)),
        secret: false,
    },
    Field {
        path: "limits.output_buffer_bytes",
        about: "The maximum size of the replies buffered for a client that sends without reading. If it then \
             reads nothing for 30 s, it is disconnected to protect the node's memory. At least \
             limits.bulk_bytes, or the longest value could not be read. The same limit applies to the names \
             of the keys queued for a Redis replica (PSYNC).",
        accepts: "a size from 64KiB to 16GiB",
        set: |draft, text| {
            put(&mut draft.config.limits.output_buffer_bytes, size(text, 64 << 10, 16 << 30)? as usize)
        },
        get: |config| quoted(&format_bytes(config.limits.output_buffer_bytes as u64)),
        secret: false,
    },
    Field {
        path: "limits.in_flight",
        about: "The maximum number of commands in flight per connection. The rest of a longer pipeline is not \
             read until there is room. A node has about 4096 requests in flight in total; beyond that each \
             connection gets an equal share, so that many pipelines cannot keep the node busy for longer \
             than an election timeout.",
        accepts: "a number from 1 to 1000000",
        set: |draft, text| put(&mut draft.config.limits.in_flight, between(number(text)?, 1, 1_000_000)?),
        get: |config| config.limits.in_flight.to_string(),
        secret: false,
    },
    Field {
        path: "limits.idle_timeout",
        about: "A connection without traffic for this long is closed, unless it is in a blocking command. 0 \
             means never.",
        accepts: "a duration such as 5m, or 0",
        set: |draft, text| put(&mut draft.config.limits.idle_timeout, parse_duration(text)?),
        get: |config| quoted(&format_duration(config.limits.idle_timeout)),
        secret: false,
    },
    Field {
        path: "timing.election_timeout",
        about: "The minimum time without hearing from the leader before a follower starts an election; the \
             maximum is twice this. After a crash, writes therefore wait up to about 2 x election_timeout. \
             A shorter timeout fails over sooner, but mistakes slow disks and networks for failures. At \
             least 3 x timing.heartbeat.",
        accepts: "a duration from 30ms to 60s",
        set: |draft, text| put(&mut draft.config.timing.election_timeout, duration(text, 30, 60_000)?),
        get: |config| quoted(&format_duration(config.timing.election_timeout)),
        secret: false,
    },
    Field {
        path: "timing.heartbeat",
        about: "The interval between the heartbeats of an otherwise idle leader. At most a third of \
             timing.election_timeout, so that two consecutive lost heartbeats do not trigger an election.",
        accepts: "a duration from 5ms to 20s",
        set: |draft, text| put(&mut draft.config.timing.heartbeat, duration(text, 5, 20_000)?),
        get: |config| quoted(&format_duration(config.timing.heartbeat)),
        secret: false,
    },
    Field {
        path: "timing.request_timeout",
        about: "How long a command may wait for the leader, the disk and a majority. After that, a write in \
             progress gets UNKNOWN and any other command is refused. Below 2 x timing.election_timeout, \
             commands may time out during a normal election. Keep it below the clients' timeout (5s in \
             redis-py): a client that times out first never sees UNKNOWN, and its library may retry the \
             write.",
        accepts: "a duration from 10ms to 10m",
        set: |draft, text| put(&mut draft.config.timing.request_timeout, duration(text, 10, 600_000)?),
        get: |config| quoted(&format_duration(config.timing.request_timeout)),
        secret: false,
    },
    Field {
        path: "timing.busy_reply_threshold",
        about: "How long a script or function runs before other clients get BUSY instead of waiting for it. \
             With 0s they always wait.",
        accepts: "a duration from 0s to 24h",
        set: |draft, text| put(&mut draft.config.timing.busy_reply_threshold, duration(text, 0, 86_400_000)?),
        get: |config| quoted(&format_duration(config.timing.busy_reply_threshold)),
        secret: false,
    },
    Field {
        path: "timing.busy_timeout",
        about: "How long one command may occupy a worker. Until then the node keeps its leaderships. After \
             that, a script is aborted without effect, and with any other command the node is treated as dead.",
        accepts: "a duration from 100ms to 24h",
        set: |draft, text| put(&mut draft.config.timing.busy_timeout, duration(text, 100, 86_400_000)?),
        get: |config| quoted(&format_duration(config.timing.busy_timeout)),
        secret: false,
    },
    Field {
        path: "timing.commit_delay",
        about: "The maximum time that a write to a raft or primary-replica keyspace waits for other clients \
             that are about to write again, so that all share one sync. A lone client never waits, and a \
             node stops waiting when the other clients do not return. 0 disables the delay, which gives the \
             lowest tail latency when writes arrive independently.",
        accepts: "a duration from 0 to 50ms",
        set: |draft, text| put(&mut draft.config.timing.commit_delay, duration(text, 0, 50)?),
        get: |config| quoted(&format_duration(config.timing.commit_delay)),
        secret: false,
    },
    Field {
        path: "timing.ship_interval",
        about: "The minimum interval at which primaries of ACK async keyspaces send new writes to their \
             replicas, unless a client waits for them (WAIT, CLIENT ACK). A worker that has sent nothing \
             for this long sends immediately. Under load, a failover may lose the writes acknowledged in \
             this interval, besides those in flight. It counts as lag, so keep MAX-LAG-MS well above it. \
             Shorter intervals use more CPU.",
        accepts: "a duration from 0 to 50ms",
        set: |draft, text| put(&mut draft.config.timing.ship_interval, duration(text, 0, 50)?),
        get: |config| quoted(&format_duration(config.timing.ship_interval)),
        secret: false,
    },
    Field {
        path: "storage.snapshot_log_bytes",
        about: "A partition takes a snapshot when its log exceeds this size, or the size of its data if that \
             is larger. Smaller values give faster restarts and more frequent snapshots. Under load, the log uses up to \
             about partitions x this on disk. Multi-primary and leaderless replicas retain up to four times \
             this in memory for a silent peer.",
        accepts: "a size from 4KiB to 64GiB",
        set: |draft, text| put(&mut draft.config.storage.snapshot_log_bytes, size(text, 4 << 10, 64 << 30)?),
        get: |config| quoted(&format_bytes(config.storage.snapshot_log_bytes)),
        secret: false,
    },
    Field {
        path: "storage.segment_bytes",
        about: "The largest size of the log's segment files, which are preallocated and reused. They start at \
             2MiB, grow with the write rate and the log, and shrink when both do.",
        accepts: "a multiple of 4KiB from 64KiB to 4GiB",
        set: |draft, text| {
            let bytes = size(text, 64 << 10, 4 << 30)?;
            put(&mut draft.config.storage.segment_bytes, bytes.is_multiple_of(4 << 10).then_some(bytes)?)
        },
        get: |config| quoted(&format_bytes(config.storage.segment_bytes)),
        secret: false,
    },
    Field {
        path: "tokens.retention",
        about: "How long the token of an IDEMPOTENT write is retained. A later retry runs again, so this must \
             be longer than the clients' retry period.",
        accepts: "a duration from 1s to 168h",
        set: |draft, text| put(&mut draft.config.tokens.retention, duration(text, 1_000, 168 * 3_600_000)?),
        get: |config| quoted(&format_duration(config.tokens.retention)),
        secret: false,
    },
    Field {
        path: "tokens.limit",
        about: "The maximum number of tokens per partition; beyond it the oldest are evicted early. limit / \
             retention is the write rate that is covered: 100000 in 10m is 166 per second and partition.",
        accepts: "a number from 1 to 100000000",
        set: |draft, text| put(&mut draft.config.tokens.limit, between(number(text)?, 1, 100_000_000)?),
        get: |config| config.tokens.limit.to_string(),
        secret: false,
    },
    Field {
        path: "hints.bytes",
        about: "The maximum size of the hints that a node stores for unreachable replicas, for each group of \
             a keyspace with SLOPPY yes. Hints are held in memory and on disk. At the limit, writes that \
             depend on them are refused.",
        accepts: "a size from 4KiB to 64GiB",
        set: |draft, text| put(&mut draft.config.hints.bytes, size(text, 4 << 10, 64 << 30)?),
        get: |config| quoted(&format_bytes(config.hints.bytes)),
        secret: false,
    },
    Field {
        path: "hints.window",
        about: "How long fallback nodes accept hints for an unreachable replica, in keyspaces with SLOPPY \
             yes. Hints already stored are retained until the replica returns.",
        accepts: "a duration from 1s to 168h",
        set: |draft, text| put(&mut draft.config.hints.window, duration(text, 1_000, 168 * 3_600_000)?),
        get: |config| quoted(&format_duration(config.hints.window)),
        secret: false,
    },
    Field {
        path: "membership.replace_after",
        about: "A node that is silent to all others for this long is replaced: its replicas are rebuilt on \
             other nodes, if there are enough. If it returns, it becomes active again. The minimum is 3s, \
             because a node heard within that time counts as up. 0 disables replacement. Used only when the \
             cluster is founded; `NODE SETTING` changes it later.",
        accepts: "a duration of 3s or more, 0 for never",
        set: |draft, text| {
            let after = parse_duration(text).filter(|after| after.is_zero() || *after >= LIVENESS_WINDOW)?;
            put(&mut draft.config.membership.replace_after, after)
        },
        get: |config| quoted(&format_duration(config.membership.replace_after)),
        secret: false,
    },
    Field {
        path: "membership.moves_at_once",
        about: "The maximum number of concurrent moves when the cluster rebalances. More moves finish sooner \
             but slow clients down more. Used only when the cluster is founded; `NODE SETTING` changes it \
             later.",
        accepts: "a number from 1 to 1000",
        set: |draft, text| put(&mut draft.config.membership.moves_at_once, between(number(text)?, 1, 1000)?),
        get: |config| config.membership.moves_at_once.to_string(),
        secret: false,
    },
    Field {
        path: "membership.move_bytes_per_second",
        about: "The rate limit for copying each moved partition, as a snapshot or as log entries, which \
             leaves the rest of the disk and network to clients. Twice the partition's current write rate \
             is added to it. Rebalancing may use this times concurrent_moves in total. 0 means unlimited. Used \
             only when the cluster is founded; `NODE SETTING` changes it later.",
        accepts: "a size, 0 for no limit",
        set: |draft, text| put(&mut draft.config.membership.move_bytes_per_second, parse_bytes(text)?),
        get: |config| quoted(&format_bytes(config.membership.move_bytes_per_second)),
        secret: false,
    },
];

fn put<T>(target: &mut T, value: T) -> Option<()> {
    *target = value;
    Some(())
}
