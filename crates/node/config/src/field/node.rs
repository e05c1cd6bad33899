//! A node's identity, resources and addresses.

use std::path::PathBuf;

use consort_parse::{number, word};

use super::security::quoted_path;
use super::{Field, put, quoted};
use crate::nodes::is_valid_zone;
use crate::parse::{between, listener, name, secret, yes_or_no};
use crate::units::Accepts;
use crate::{Address, MAX_WORKERS, MaxMemory};

const NAME: &str = "1 to 64 letters, digits, '.', '_' or '-'";
const ADDRESS: &str = "an address such as 127.0.0.1:7000, [::1]:7000 or host.example:7000";

pub(super) const NODE: &[Field] = &[
    Field {
        path: "cluster",
        about: "The name of the cluster. Nodes connect only to peers with the same cluster name, so two \
             clusters on one network cannot mix.",
        accepts: Accepts::Other(NAME),
        set: |draft, text| put(&mut draft.config.cluster, name(text)?),
        get: |config| quoted(&config.cluster),
        secret: false,
    },
    Field {
        path: "name",
        about: "The name of this node: one of the names under [[nodes]], or a new name for a node that joins \
             them. Optional if [[nodes]] has one entry, or with `token_file`.",
        accepts: Accepts::Other(NAME),
        set: |draft, text| put(&mut draft.node, Some(name(text)?)),
        get: |config| quoted(&config.node),
        secret: false,
    },
    Field {
        path: "zone",
        about: "The failure domain of this node, for platforms that choose it only when the node starts. It \
             overrides the node's zone under [[nodes]], and the other founders need not know it.",
        accepts: Accepts::Other(
            "up to 64 letters, digits, '.', '_' or '-', empty for the zone under [[nodes]]",
        ),
        set: |draft, text| put(&mut draft.config.zone, is_valid_zone(text).then(|| text.into())?),
        get: |config| quoted(&config.zone),
        secret: false,
    },
    Field {
        path: "region",
        about: "The site of this node. The option REGIONS of a keyspace names such sites. Nodes compress \
             what they send to other sites, even over a fast link.",
        accepts: Accepts::Other("up to 64 letters, digits, '.', '_' or '-', empty for none"),
        set: |draft, text| put(&mut draft.config.region, is_valid_zone(text).then(|| text.into())?),
        get: |config| quoted(&config.region),
        secret: false,
    },
    Field {
        path: "witness",
        about: "A witness holds copies and votes like any node, but serves no keys and hands every leadership \
             on. In a third region, it lets two regions survive the loss of either.",
        accepts: Accepts::Other("no or yes"),
        set: |draft, text| put(&mut draft.config.witness, yes_or_no(text)?),
        get: |config| quoted(if config.witness { "yes" } else { "no" }),
        secret: false,
    },
    Field {
        path: "peer_compression",
        about: "Compresses data for peers that are in another region or at least 20 ms away; with zones, also for \
             those in another zone. Even with TLS, an observer of the link can then see how well it compresses.",
        accepts: Accepts::Other("no, yes or zones"),
        set: |draft, text| {
            let config = &mut draft.config;
            config.compresses_between_zones = consort_parse::word(text) == "zones";
            put(&mut config.peer_compression, config.compresses_between_zones || yes_or_no(text)?)
        },
        get: |config| match (config.peer_compression, config.compresses_between_zones) {
            (true, true) => quoted("zones"),
            (is_on, _) => quoted(if is_on { "yes" } else { "no" }),
        },
        secret: false,
    },
    Field {
        path: "data",
        about: "The folder for the log, snapshots and node identity, relative to the working directory. It \
             belongs to exactly one node; a node that loses it becomes a new node.",
        accepts: Accepts::Other("a path"),
        set: |draft, text| put(&mut draft.config.data, PathBuf::from((!text.is_empty()).then_some(text)?)),
        get: |config| quoted(&config.data.to_string_lossy()),
        secret: false,
    },
    Field {
        path: "partitions",
        about: "The number of partitions that the 16384 slots are divided into. Each elects its own leader. \
             More partitions spread load more evenly and fail over independently, but each costs some \
             memory and, while busy, heartbeats. Commands on raft keys may combine several partitions, \
             but are then slower. `auto` is 1 for up to five founders, and otherwise two per founder. \
             Used only when the cluster is founded; \
             `NODE SETTING partitions` can raise it later, but never lower it.",
        accepts: Accepts::Other("auto, or a number from 1 to 16384"),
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
             without tolerating more failures. `auto` is 3, or the number of founders until three members \
             are up, or 5 for five founders with one partition. Used only when the cluster is founded; \
             `NODE SETTING replication-factor` changes it later.",
        accepts: Accepts::Other("auto, or a number from 1 to 9"),
        set: |draft, text| match word(text).as_str() {
            "auto" => put(&mut draft.replication_factor, None),
            _ => put(&mut draft.replication_factor, Some(between(number(text)?, 1, 9)?)),
        },
        get: |config| match config.is_factor_set {
            true => config.replication_factor.to_string(),
            false => quoted("auto"),
        },
        secret: false,
    },
    Field {
        path: "workers",
        about: "The number of threads that serve clients and groups. With `auto`, a new data folder gets one \
             less than the processors that the node may use, from 1 to 8, and an existing folder keeps its \
             number. More workers than processors gain nothing. Nodes may differ. The first start after a \
             change rewrites the node's logs.",
        accepts: Accepts::Other("auto, or a number from 1 to 256"),
        set: |draft, text| match word(text).as_str() {
            "auto" => put(&mut draft.config.workers, None),
            _ => put(&mut draft.config.workers, Some(between(number(text)?, 1, MAX_WORKERS)?)),
        },
        get: |config| config.workers.map_or(quoted("auto"), |count| count.to_string()),
        secret: false,
    },
    Field {
        path: "databases",
        about: "The number of databases: SELECT accepts the numbers from 0 to one less than this. Use the same \
             value on every node. Lowering it hides the keys of the higher databases, but does not delete them.",
        accepts: Accepts::Other("a number from 1 to 65535"),
        set: |draft, text| put(&mut draft.config.databases, between(number(text)?, 1, u16::MAX)?),
        get: |config| config.databases.to_string(),
        secret: false,
    },
    Field {
        path: "maxmemory",
        about: "The memory above which writes that grow data are refused with OOM, in every partition and \
             keyspace that has a replica on this node, unless the node is unfit (memory-full). \
             It covers data and logs, but not clients. A percentage \
             is a share of the machine's memory, or of the cgroup limit, RLIMIT_AS or RLIMIT_DATA if lower. A \
             restart or a catch-up needs more than the limit. 0 means no limit.",
        accepts: Accepts::Size("a size such as 4GiB, a percentage from 1% to 100%, or 0"),
        set: |draft, text| put(&mut draft.config.maxmemory, MaxMemory::parse(text)?),
        get: |config| quoted(&config.maxmemory.to_string()),
        secret: false,
    },
];

pub(super) const LISTEN: &[Field] = &[
    Field {
        path: "listen.client",
        about: "The address to listen on for clients, if it differs from the one under [[nodes]] (for example \
             0.0.0.0 or a container's own address). The one under [[nodes]] is still advertised to \
             clients.",
        accepts: Accepts::Address(ADDRESS),
        set: |draft, text| put(&mut draft.listen_client, Some(Address::to_listen(text).ok()?)),
        get: |config| quoted(&config.listen_client.to_string()),
        secret: false,
    },
    Field {
        path: "listen.peer",
        about: "The address to listen on for peers, if it differs from the one under [[nodes]].",
        accepts: Accepts::Address(ADDRESS),
        set: |draft, text| put(&mut draft.listen_peer, Some(Address::to_listen(text).ok()?)),
        get: |config| quoted(&config.listen_peer.to_string()),
        secret: false,
    },
    Field {
        path: "listen.unix",
        about: "A Unix socket for clients, beside the client port. It never uses TLS.",
        accepts: Accepts::Other("a path, empty for none"),
        set: |draft, text| put(&mut draft.config.listen_unix, secret(text)?.map(PathBuf::from)),
        get: |config| quoted_path(&config.listen_unix),
        secret: false,
    },
    Field {
        path: "listen.unix_mode",
        about: "The permissions of the socket at `listen.unix`.",
        // The range excludes TOML's octal numbers, which arrive here in decimal.
        accepts: Accepts::Other("octal digits from 600 to 777"),
        set: |draft, text| {
            put(&mut draft.config.unix_mode, between(u32::from_str_radix(text, 8).ok()?, 0o600, 0o777)?)
        },
        get: |config| quoted(&format!("{:o}", config.unix_mode)),
        secret: false,
    },
    Field {
        path: "admin.listen",
        about: "The HTTP address for the status page, /metrics for Prometheus, /health/live and \
             /health/ready. It is read-only, and open to anyone who reaches it unless `admin_password` is set.",
        accepts: Accepts::Address("off, or host:port"),
        set: |draft, text| put(&mut draft.config.listen_admin, listener(text)?),
        get: |config| quoted(&config.listen_admin.as_ref().map_or("off".to_owned(), Address::to_string)),
        secret: false,
    },
];
