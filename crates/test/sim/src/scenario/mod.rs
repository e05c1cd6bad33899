//! A scenario: a cluster, its options, its clients and a schedule of faults. Scenarios are generated from a
//! seed (`draw`), stored and edited as text (`text`), and minimised when they fail (`shrink`).
//!
//! A scenario determines the whole run. Details that it does not name, such as message delays and client
//! operations, derive from its `chance` seed. Each node, link, client and fault has its own random stream, so
//! removing one fault does not disturb the others' draws.

mod age;
mod apart;
mod busy;
mod cache;
mod catch_up;
mod clocks;
mod draw;
mod features;
mod focus;
mod folders;
mod groups;
mod growth;
mod keyspace_moves;
mod leases;
mod load;
mod memory;
mod partial;
mod programs;
mod promises;
mod protocols;
mod recovery;
mod regions;
mod resources;
mod resumption;
mod schedules;
mod scrub;
mod settings;
mod sites;
mod text;
mod two_sites;

pub use age::Age;
pub(crate) use busy::{BUSY_LIMIT, FAILOVER_TIME};
use consort_cluster::model::replica_set::Leaderless;
use consort_raft::group::Acknowledgement;
pub use focus::Focus;
pub use load::{Limit, Load, Narrow, Requests};
pub(crate) use memory::FILLED_AT;
pub use partial::{LastingFault, Outage, Partial};
pub use promises::{Alteration, Promises};
pub use regions::Regions;
pub use resources::Resources;
pub use resumption::Resumption;
use serde::{Deserialize, Serialize};
pub use text::ParseError;
pub(crate) use text::milliseconds;
pub use two_sites::TwoSites;

use crate::client::workload::Workload;
use crate::clock::TrueTime;
use crate::network::{Links, Profile, Sites};
use crate::program::Program;

/// A fault or an operator action. Its target is chosen when it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    Crash,
    /// The leader of some partition crashes.
    CrashLeader,
    /// The next node to be elected crashes right afterwards.
    CrashNewLeader,
    CrashSeveral,
    CrashAll,
    CutHalves,
    /// One node, preferably a leader, is isolated.
    CutIsolated,
    /// One node either cannot send or cannot receive.
    CutOneWay,
    /// Each node reaches only its two neighbours in a ring. With three nodes, one link is cut.
    CutRing,
    LinkBad,
    Pause,
    DiskSlow,
    DiskFull,
    /// A sync fails, which kills the process but not the machine.
    SyncFails,
    WallJump,
    /// One wall clock is minutes or hours off, then corrected.
    WallStep,
    /// A majority of the wall clocks is minutes or hours off by the same amount, then corrected.
    WallStepMajority,
    /// A virtual machine is paused: the process and its monotonic clock both stand still.
    Freeze,
    RateChange,
    /// An operator transfers leadership.
    Transfer,
    /// A node is notified that a link broke, possibly falsely.
    PeerLostHint,
    /// A node loses its disk and is replaced by a new node.
    Rebuild,
    /// An operator rebuilds all nodes in turn, each time waiting until `NODE MOVES` is empty.
    RollingRebuild,
    HastyRebuild,
    /// A disk acknowledges syncs without performing them. At the end the machine loses power and its disk
    /// counts as lost.
    LyingSync,
    /// A bit flips on a disk, and the process restarts and reads everything again.
    BitRot,
    /// An operator changes the catalogue: adds, removes, drains, restores or reweights a node, moves a
    /// partition, or changes the replication factor.
    Members,
    Split,
    /// The clients pause, so that groups quiesce.
    Rest,
    /// An operator moves a random replica of partition 0 to the target node, by default one that does not
    /// hold it.
    Move,
    /// The source of such a move crashes; after a split, the preferred leader.
    CrashSource,
    /// The destination of such a move crashes; after a split, the last replica in the list.
    CrashDestination,
    CrashCatalogueLeader,
    /// All replicas of partition 0 except its leader crash.
    CrashOthers,
    /// The next node that finishes sending a snapshot or a full state crashes.
    CrashSender,
    /// An operator forces a failover in groups with no other candidate, even if the node lacks acknowledged
    /// writes.
    Force,
    /// A node is restarted with the new binary, or with the previous one.
    SwapBinary,
    Finalize,
    /// Most nodes are lost for good. An operator recovers the survivors by force and rebuilds the others.
    /// If `lasts` is set, the loss waits that long for a replica that is being copied.
    LoseQuorum,
    /// A node's memory exceeds its `maxmemory`.
    MemoryFull,
    /// The next node that is not a founder joins.
    Join,
    /// An operator removes a founder.
    Leave,
    /// A worker, preferably a leader's, runs a long command while its watchdog continues.
    Busy,
    /// The same, but the worker is blocked.
    Stuck,
    /// All nodes of a region crash, and later return together.
    CrashRegion,
    CutRegion,
    /// An operator changes the keyspace's `REGIONS` and `LEADER-REGION`.
    AlterRegions,
    /// An operator makes the other of two sites the home region.
    SwitchHome,
    /// An operator sets `ack-regions` to 2, or back to 1.
    AckRegions,
    /// Every node's data folder is copied, whether it runs or not.
    CopyFolders,
    /// A node is stopped and started on that copy.
    RestoreFolder,
    /// A second process starts on that copy.
    CloneNode,
    /// Files of several running nodes are damaged. If `lasts` is set, each of them crashes within that time
    /// after it has found the damage.
    Rot,
    /// A process, preferably a leader's, runs for only 5 ms in every 100.
    Throttle,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlannedFault {
    pub fault: Fault,
    #[serde(with = "text::milliseconds")]
    pub at: TrueTime,
    #[serde(with = "text::milliseconds")]
    pub lasts: TrueTime,
    /// The target node, numbered from 1. By default it is random, preferring a leader where that makes sense.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<usize>,
    /// The seed for the fault's other random choices.
    #[serde(default)]
    pub chance: u64,
    /// If set, the fault begins after this many events instead of at `at`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after_event: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RaftSettings {
    /// Counts payload bytes.
    pub max_append_bytes: usize,
    /// Payload bytes, per follower.
    pub max_inflight_bytes: usize,
    /// Applied entries are kept in memory up to this many bytes.
    pub memory_tail_bytes: usize,
    /// The most entries that are applied at once.
    pub max_apply_entries: u64,
    /// After a start, replay committed entries in bulk however few, and let the preferred leader campaign
    /// repeatedly. Off by default, as when most stored scenarios were recorded.
    #[serde(default)]
    pub quick_start: bool,
    /// Whether lone writes share runs. Off by default for the same reason.
    #[serde(default)]
    pub shared_runs: bool,
    /// An idle leader quiesces after this long.
    #[serde(with = "text::milliseconds")]
    pub quiet_after: TrueTime,
    /// The longest that a write waits for those of other clients.
    #[serde(default, with = "text::milliseconds")]
    pub commit_delay: TrueTime,
    /// The minimum interval between shipments to asynchronous replicas.
    #[serde(default, with = "text::milliseconds")]
    pub ship_interval: TrueTime,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub about: String,
    /// The counters that show that a run has reached the situation that the scenario is about.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reaches: Vec<String>,
    /// The oracle that must report a violation. If `None`, the run must pass.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alarm: Option<String>,
    #[cfg(feature = "planted-bugs")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::bug::deserialize")]
    pub planted: Option<consort_types::BugId>,
    #[cfg(feature = "planted-bugs")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planted_merged: Option<consort_causal::Bug>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planted_session: Option<consort_session::bug::Bug>,
    #[serde(skip)]
    pub planted_health: Option<consort_cluster::health::Bug>,
    /// Makes every sync a no-op, which no guarantee survives.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub syncs_lie: bool,
    /// The seed for everything not specified here.
    pub chance: u64,
    /// Changes only the delays and losses of messages.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub jitter: u64,
    pub nodes: usize,
    /// The number of founders, or 0 for all nodes. The others may join later.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub founders: usize,
    pub partitions: u32,
    pub replication_factor: usize,
    pub clients: usize,
    /// If set, all keys are in a `primary-replica` keyspace with this level, instead of `raft`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acknowledgement: Option<Acknowledgement>,
    /// The `primary-replica` keyspace is `DURABILITY relaxed`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub relaxed: bool,
    /// All keys are in a `multi-primary` keyspace.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub merged: bool,
    /// The `multi-primary` keyspace is `COUNTERS bounded`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub bounded: bool,
    /// All keys are in a `leaderless` keyspace with these options. `merged` is then set too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leaderless: Option<Leaderless>,
    /// Whether the retained logs and conflict logs of merged replicas are checked.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub outlasts_partitions: bool,
    /// Occasionally alters that keyspace to other options with the same guarantees.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub alters: bool,
    /// A Redis replica follows all keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exports: bool,
    /// A second keyspace has this limit, and its own clients write more than fits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<consort_cluster::model::memory_limit::MemoryLimit>,
    /// A backup follows the cluster, and every cut is checked.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backups: bool,
    /// Two more keyspaces, with clients of their own, keep changing their strategies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keyspace_moves: bool,
    /// The moves are long enough for checkpoints, and the backup continues from its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumption: Option<Resumption>,
    /// The cluster is founded by an earlier release, and is then upgraded node by node or converted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub upgrades: bool,
    /// The cluster version of that release, by default the oldest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrades_from: Option<consort_cluster::Version>,
    /// The nodes have a `maxmemory`, and are too close to it for a second copy of a table or a long log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub memory: bool,
    /// Data fills this percentage of each node's `maxmemory` when the faults begin.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filled_percent: Vec<u64>,
    /// An incomplete copy takes this percentage of its node's `maxmemory`, which no plan foresees.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_percent: Option<u64>,
    /// The default keyspace evicts, but not for copies. The two percentages refer to the start of eviction.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spares_cache: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age: Option<Age>,
    /// Clients are a user with a key pattern, and nodes usually use 70 % of a `maxmemory`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deployed: bool,
    /// The cluster is founded small. The operator splits its partition once there are more members than
    /// replicas, unless a founder is to leave.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub grows: bool,
    /// Splits are prepared a few keys at a time, at another pace on each node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub slow_splits: bool,
    /// The keyspace moves and a waiting `LoseQuorum` follow the script of `world::interrupted_purge`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub interrupts_purge: bool,
    /// The version of a cluster that is not upgraded, by default the newest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<consort_cluster::Version>,
    /// The `GROUPS` of the keyspace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<u8>,
    /// Nodes reclaim disk space at intervals and on demand, and their segments vary in size.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reclaims: bool,
    /// The data is much larger than what an absent node misses, so that none may need a snapshot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub catches_up: bool,
    /// Large values are written and renamed beside the other keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub renames: bool,
    /// Large strings are edited beside the other keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub edits: bool,
    /// Collections that exceed a log entry and a fragment are filled and trimmed beside the other keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub collections: bool,
    /// Runs beside the ordinary clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<Program>,
    /// The reads per second and replica at which a read replica is added.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub hot_reads: u32,
    pub snapshot_log_bytes: u64,
    pub segment_bytes: u64,
    /// Wall clocks are accurate to the millisecond and never jump, so no key may expire early.
    pub wall_trusted: bool,
    /// Only a minority of the wall clocks is ever far off, so no key may expire more than two seconds early.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub most_clocks_right: bool,
    /// Strong reads rely on leases (`reads.leases = "yes"`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leases: bool,
    /// Each process draws its own timeouts and other settings.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub varies_settings: bool,
    /// The keyspaces have `LOCAL-READS all`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_read_locally: bool,
    /// Links change their routes around cuts. Without this the protocols meet every cut unmasked.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub relays: bool,
    #[serde(default, skip_serializing_if = "Links::is_default")]
    pub links: Links,
    /// The end of the fault phase, after which everything is healed.
    #[serde(with = "text::milliseconds")]
    pub breaks_until: TrueTime,
    /// In a file: the faults recur at this interval, so that one run has many tries at a narrow race.
    #[serde(default, with = "text::milliseconds", skip_serializing_if = "is_zero")]
    pub repeat_every: TrueTime,
    /// Each node's usual range. Large differences make an entry durable on one node long before another.
    #[serde(with = "text::ranges")]
    pub sync_time: Vec<(TrueTime, TrueTime)>,
    pub workload: Workload,
    pub network: Profile,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sites: Option<Sites>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub regions: Option<Regions>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub two_sites: Option<TwoSites>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<Load>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partial: Option<Partial>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promises: Option<Promises>,
    pub consensus: RaftSettings,
    #[serde(default)]
    pub faults: Vec<PlannedFault>,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

/// Keeps any two clocks within the configured drift bound.
pub const RATE_ERROR_PPM: i64 = 24_000;

/// Some settings of the cluster are remainders of `chance`, all by divisors of this.
const SETTINGS_PERIOD: u64 = 720;

impl Scenario {
    /// The same settings and faults, with other delays. Odd numbers also change what clients and operators
    /// choose. Number 0 is the scenario itself.
    pub fn variation(&self, number: u64) -> Scenario {
        let chance = self.chance.wrapping_add(number % 2 * number * SETTINGS_PERIOD);
        Scenario { chance, jitter: self.jitter + number, ..self.clone() }
    }

    pub fn is_sloppy(&self) -> bool {
        self.leaderless.is_some_and(|options| options.sloppy)
    }

    /// How early a key may expire; `None` if the clocks are too wrong for any guarantee.
    pub(crate) fn expiry_tolerance_ms(&self) -> Option<u64> {
        match (self.most_clocks_right, self.wall_trusted) {
            (true, _) => Some(2 * consort_cluster::cluster_clock::TOLERANCE_MS),
            (false, true) => Some(2),
            (false, false) => None,
        }
    }

    pub(crate) fn has_forced_failover(&self) -> bool {
        self.faults.iter().any(|planned| planned.fault == Fault::Force)
    }

    pub(crate) fn founders(&self) -> usize {
        if self.founders == 0 { self.nodes } else { self.founders }
    }

    pub(crate) fn raft(&self) -> consort_raft::Options {
        consort_raft::Options {
            max_append_bytes: self.consensus.max_append_bytes,
            max_inflight_bytes: self.consensus.max_inflight_bytes,
            memory_tail_bytes: self.consensus.memory_tail_bytes,
            max_apply_entries: self.consensus.max_apply_entries,
            lease_reads: self.leases,
            early_timeouts: if self.consensus.quick_start { 10 } else { 0 },
            quiesce_after: std::time::Duration::from_nanos(self.consensus.quiet_after),
            #[cfg(feature = "planted-bugs")]
            planted: self.planted,
            ..consort_raft::Options::default()
        }
    }
}
