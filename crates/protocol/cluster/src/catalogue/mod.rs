//! The catalogue: the cluster's members, keyspaces and partition placement.
//!
//! The catalogue is the state of its own replicated group, the partition `CATALOGUE`, which uses the same
//! consensus, log and snapshots as any `raft` partition. Its table holds one key per [`Record`]; a
//! [`Catalogue`] is the decoded table. Up to five nodes are voters and all others are learners, so every node
//! has a copy and keeps using it while there is no majority for changes.
//!
//! A [`Change`] is validated against one catalogue and becomes a transaction that commits only against that
//! catalogue: it watches the `epoch` record, which every change increments. Any node can therefore propose a
//! change; of two concurrent proposals, one is refused and recomputed.
//!
//! The catalogue records a partition's *desired* placement; the partition's own log records the actual one.
//! The partition's leader carries out the move and sends a [`Report`] with the log index of the new
//! membership, so late, duplicate and stale reports are harmless ([`PartitionPlacement::settled_at`]).
//!
//! A split ([`Change::Split`]) works the same way: the catalogue announces it, the partition's leader appends
//! it to the partition's log, and the first report from the child's leader creates the child's record.
//!
//! [`plan`] computes the desired placement, and [`next_change`] decides the next step towards it.

mod ack_regions;
mod advice;
mod change;
mod checkpoint;
mod controller;
mod copies;
mod explain;
mod failover;
mod feeds;
mod former_copies;
mod groups;
mod growth;
mod home;
mod imports;
mod keyspace_moves;
mod keyspaces;
mod last_backup;
mod libraries;
mod lineage;
mod local_reads;
mod locality;
mod lost_regions;
mod min_in_sync;
mod parameters;
pub mod plan;
mod raft_groups;
mod read_replicas;
mod rebuild;
mod record;
mod regions;
mod regrouping;
mod repair;
mod replication_factor;
mod reservations;
mod room;
mod spread;
mod upgrade;
mod users;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_data::route::ScanGeneration;
use consort_data::slot::SLOTS;
use consort_raft::group::{Configuration, Group};
use consort_types::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use crate::model::checkpoint::Checkpoints;
use crate::model::consistency::Consistency;
use crate::model::feed::Feed;
use crate::model::former_copies::FormerCopies;
use crate::model::local_reads::LocalReads;
use crate::model::memory_limit::MemoryLimit;
use crate::model::placement::{PartitionPlacement, Placement, ReadReplica, Split};
use crate::model::policy::{Keyspace, Policy};
use crate::model::regions::{AckRegions, RegionPolicy, Regions};
use crate::model::replica_set::ReplicaSet;
use crate::model::version::Version;
pub use ack_regions::ends_ack_regions;
pub use change::{Change, RETIRED_ID, Refusal, unchanged};
pub use controller::next_change_after;
pub use controller::{ControllerInput, LIVENESS_WINDOW, next_change};
pub use copies::ReplicaMove;
pub use explain::latency::{Estimate, Network, RegionLatency, latencies};
pub use explain::loss::Loss;
pub use explain::promise::{Freshness, Promise, local_scope, promise};
pub use explain::tolerance::spare_nodes;
pub use explain::{Answer, Answers, Explanation, Fault, Side, explain, explain_with_leaders};
pub use failover::Target;
pub use feeds::FeedChange;
pub use former_copies::Successor;
pub use groups::{GroupRecord, Groups};
pub use home::Home;
pub use imports::ImportStep;
pub use keyspace_moves::{KeyspaceMove, KeyspaceMoves, MAX_RETRIES, MoveChange, MoveOrder, MoveProgress};
pub use keyspaces::MAX_GROUPS;
pub use last_backup::LastBackup;
pub use libraries::check_libraries;
pub use lineage::Lineage;
pub use parameters::{Configured, ParameterValue, Parameters};
pub use record::{Reader, Record, RecordError, epoch_of, load, read_epoch};
pub use repair::{Finish, Repair, first_of_generation, generation};
pub use replication_factor::MAX_FACTOR;
pub use room::{
    EvictForCopies, NodeSizes, Plan, READ_REPLICA_CACHE_PERCENT, Room, Shortage, Sizes, is_full_elsewhere,
};
pub use users::UserRecords;

/// The maximum number of catalogue voters.
pub const CATALOGUE_VOTERS: usize = 5;
/// The fewest partitions that a cluster gets by default if it is too large for one.
const DEFAULT_PARTITIONS: u32 = 12;

/// The default number of partitions for spreading the keys over `nodes`. A multiple of the nodes gives each
/// the same number of replicas and leaderships.
pub fn partitions_for(nodes: usize) -> u32 {
    (2 * nodes as u32).clamp(DEFAULT_PARTITIONS, SLOTS.into())
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catalogue {
    /// Incremented by every change; 0 before the cluster is created.
    pub epoch: u64,
    /// The active cluster version.
    pub version: Version,
    pub settings: Settings,
    /// The founders' replication factor, for as long as the factor follows the members.
    pub min_automatic_factor: Option<u32>,
    /// The desired catalogue voters.
    pub voters: Vec<NodeId>,
    pub members: BTreeMap<NodeId, Member>,
    /// The ids and names of removed or replaced nodes. These ids are never readmitted.
    pub removed: BTreeMap<NodeId, String>,
    /// The leaving members that an operator has declared lost, so that nothing waits for their return.
    pub abandoned: BTreeSet<NodeId>,
    /// Keyspaces by prefix.
    pub keyspaces: BTreeMap<Bytes, Keyspace>,
    /// Default consistency levels for reads, by keyspace prefix.
    pub reads: BTreeMap<Bytes, Consistency>,
    /// Memory limits by keyspace prefix. The default keyspace keeps its entry when its limit is removed, so
    /// that a node's `maxmemory_policy` setting does not bring eviction back.
    pub memory_limits: BTreeMap<Bytes, MemoryLimit>,
    pub local_reads: BTreeMap<Bytes, LocalReads>,
    /// Only the server interprets them.
    pub users: UserRecords,
    /// Set from cluster version 6 once a user is deleted, and in every cluster that began at an earlier one.
    pub may_have_deleted_users: bool,
    /// Whether a fault has made `ack-regions` return to 1, and nobody has set it since.
    pub is_ack_regions_suspended: bool,
    /// The SHA-256 of each member's configured password. While this is not empty, every node requires a
    /// password.
    pub passwords: BTreeMap<NodeId, [u8; 32]>,
    pub parameters: Parameters,
    /// The source of each function library, by name. Only the server interprets it.
    pub libraries: BTreeMap<Bytes, Bytes>,
    /// The keyspace notifications to publish, as `notify-keyspace-events` flags.
    pub notification_filter: String,
    pub last_backup: LastBackup,
    /// A member's format id at the first backup. It identifies the cluster after all members are replaced.
    pub first_folder: Option<u64>,
    /// The region of each member that has one. A former member stays until the next change of a region.
    pub regions: BTreeMap<NodeId, String>,
    /// The members that vote, but serve no clients and never stay leader.
    pub witness_nodes: BTreeSet<NodeId>,
    pub home: Home,
    pub ack_regions: Option<AckRegions>,
    /// See [`Regions::raised`].
    pub raised_ack_regions: BTreeMap<u16, AckRegions>,
    pub evict_for_copies: EvictForCopies,
    /// By keyspace number, for the keyspaces with `REGIONS`.
    pub region_policies: BTreeMap<u16, RegionPolicy>,
    /// Indexed by partition id.
    pub partitions: Vec<PartitionPlacement>,
    /// The target partition count, reached by splitting one partition at a time; 0 keeps the current count.
    pub target_partitions: u32,
    pub split: Option<Split>,
    /// Whether the cluster was founded with one partition because it was small, and not by a setting.
    pub is_founded_small: bool,
    /// The numbers of the single-group keyspaces that release 0.3.0 made before its automatic split.
    pub gathered: BTreeSet<u16>,
    /// See [`Placement::parents`].
    pub parents: Vec<PartitionId>,
    pub groups: Groups,
    pub keyspaces_numbered: u16,
    pub keyspace_moves: KeyspaceMoves,
    /// The prefixes of the keyspaces that are about to be created.
    pub reservations: BTreeMap<Bytes, reservations::Reservation>,
    /// The moves that have switched to a lower keyspace number; see [`ScanGeneration`].
    pub scan_restarts: u16,
    pub former_copies: FormerCopies,
    pub checkpoints: Checkpoints,
    pub feeds: Vec<Feed>,
    /// The prefixes that are being imported, each with its importing node.
    pub imports: BTreeMap<Bytes, NodeId>,
    /// Read replicas by partition or group. No list is empty.
    pub read_replicas: BTreeMap<PartitionId, Vec<ReadReplica>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The number of replicas per partition, if there are enough nodes.
    pub replication_factor: u32,
    /// A node that is silent for this long has its replicas moved to other nodes, if there are any; 0
    /// disables this.
    pub replace_after_ms: u64,
    /// The maximum number of concurrent partition moves.
    pub concurrent_moves: u32,
    /// The transfer rate limit of each move; 0 is unlimited.
    pub move_bytes_per_second: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Unique among the members.
    pub name: String,
    /// The client address (`host:port`).
    pub client: String,
    pub peer: String,
    /// The failure domain. May be empty.
    pub zone: String,
    /// The relative share of replicas and leaderships; 0 for none.
    pub weight: u32,
    pub state: MemberState,
    /// A random id drawn when the data folder was formatted. A node that presents the same node id with
    /// another format id has lost its disk.
    pub format: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberState {
    /// Eligible to hold replicas.
    Active,
    /// Its replicas move to other nodes; it stays a member.
    Draining,
    /// Its replicas move to other nodes; then it is removed.
    Leaving,
    /// Silent for too long, so its replicas move to other nodes. It becomes active again when its heartbeats
    /// resume.
    Silent,
}

/// A leader's report of its partition's committed membership, which is not joint and excludes learners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub partition: PartitionId,
    /// The log index of the membership entry.
    pub index: u64,
    pub voters: Vec<NodeId>,
}

impl Catalogue {
    /// Returns the first catalogue of a new cluster. It is deterministic, so every founder computes the same
    /// one.
    pub fn genesis(members: BTreeMap<NodeId, Member>, partitions: u32, settings: Settings) -> Catalogue {
        let mut catalogue =
            Catalogue { epoch: 1, version: Version::NEWEST, settings, members, ..Catalogue::default() };
        catalogue.voters = plan::catalogue_voters(&catalogue);
        catalogue.partitions = Placement::with_equal_ranges(partitions).partitions;
        let planned = plan::plan(&catalogue);
        for (record, replicas) in catalogue.partitions.iter_mut().zip(planned) {
            record.replicas = replicas;
        }
        catalogue.keyspaces.insert(Bytes::new(), Keyspace::default());
        catalogue
    }

    /// Returns true if any keyspace may have hints. Hints can remain after sloppy quorums are turned off, so
    /// every `leaderless` keyspace counts.
    pub fn may_have_hints(&self) -> bool {
        self.groups.all_merged().any(|(_, group)| group.leaderless.is_some())
    }

    /// Returns the part of the catalogue that shards need.
    pub fn placement(&self) -> Placement {
        let regions = self.numbered_regions();
        Placement {
            epoch: self.epoch,
            version: self.version,
            catalogue: self.voters.clone(),
            members: self.members.keys().copied().collect(),
            move_bytes_per_second: self.settings.move_bytes_per_second,
            split: self.split,
            parents: self.parents.clone(),
            groups: self.placed_groups(&regions),
            regions,
            raft_groups: self.groups.all_raft().map(|(id, group)| (id, group.clone())).collect(),
            replica_sets: self.groups.all_merged().map(|(id, set)| (id, set.clone())).collect(),
            read_replicas: self.read_replicas.clone(),
            zones: self.numbered_zones().into(),
            active: self
                .members
                .iter()
                .filter(|(_, member)| member.state == MemberState::Active)
                .map(|(&node, _)| node)
                .collect(),
            prefixes: self.numbered_prefixes(),
            reads: self.read_levels(),
            local_reads: self.placed_local_reads(),
            memory_limits: self.placed_memory_limits(),
            keyspaces_numbered: self.keyspaces_numbered,
            is_splitting: self.split.is_some() || self.target_partitions as usize > self.partitions.len(),
            moving: self.moving_keys().map(std::sync::Arc::new),
            switched_at: self.keyspace_moves.switched_at,
            reserved: self.reserved_keys(),
            scan_generation: ScanGeneration::after(self.scan_restarts),
            retired: self.keyspace_moves.retired.clone(),
            former_copies: self.former_copies.clone(),
            checkpoints: self.checkpoints.clone().into(),
            feeds: self.feeds.clone(),
            imports: self.imports.keys().cloned().collect(),
            ..Placement::new(self.partitions.clone())
        }
    }

    /// Every policy in force or being moved to, with its prefix. Groups have their policy's number.
    pub fn policies(&self) -> impl Iterator<Item = (&Bytes, &Policy)> {
        let staged = self
            .keyspace_moves
            .active
            .iter()
            .filter_map(|active| Some((&active.order.prefix, active.staged_policy()?)));
        self.keyspaces.iter().map(|(prefix, keyspace)| (prefix, &keyspace.policy)).chain(staged)
    }

    /// The groups of any kind that have this keyspace number, in slot order. Partitions are not included.
    pub fn group_ids(&self, number: u16) -> impl Iterator<Item = PartitionId> {
        self.groups.of(number).map(|(id, _)| id)
    }

    fn numbered_zones(&self) -> BTreeMap<NodeId, u16> {
        let mut names: Vec<&str> = self.members.values().map(|member| member.zone.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        let number = |member: &Member| names.binary_search(&member.zone.as_str()).unwrap_or(0) as u16;
        self.members.iter().map(|(node, member)| (*node, number(member))).collect()
    }

    fn placed_groups(&self, regions: &Regions) -> BTreeMap<PartitionId, Group> {
        let mut groups = BTreeMap::new();
        for (_, policy) in self.policies() {
            let Policy::PrimaryReplica { number, options } = *policy else { continue };
            for (partition, configuration) in self.groups_of(number) {
                let read_replicas =
                    self.read_replicas.get(&partition).into_iter().flatten().map(|reader| reader.node);
                let (configuration, read_replicas) = (configuration.clone(), read_replicas.collect());
                let regions = regions.quorum(number);
                groups.insert(partition, Group { configuration, policy: options, read_replicas, regions });
            }
        }
        groups
    }

    pub fn groups_of(&self, number: u16) -> impl Iterator<Item = (PartitionId, &Configuration)> {
        self.groups.primary_of(number)
    }

    pub fn replica_sets_of(&self, number: u16) -> impl Iterator<Item = (PartitionId, &ReplicaSet)> {
        self.groups.merged_of(number)
    }

    fn numbered_prefixes(&self) -> BTreeMap<Bytes, u16> {
        let numbers =
            self.keyspaces.iter().map(|(prefix, keyspace)| (prefix.clone(), keyspace.policy.number()));
        let numbers: BTreeMap<Bytes, u16> = numbers.collect();
        if numbers.values().all(|number| *number == 0) { BTreeMap::new() } else { numbers }
    }

    fn read_levels(&self) -> BTreeMap<Bytes, Option<Consistency>> {
        if self.reads.is_empty() {
            return BTreeMap::new();
        }
        self.keyspaces.keys().map(|prefix| (prefix.clone(), self.reads.get(prefix).copied())).collect()
    }

    pub fn memory_limit(&self, prefix: &[u8]) -> MemoryLimit {
        self.memory_limits.get(prefix).copied().unwrap_or_default()
    }

    fn placed_memory_limits(&self) -> BTreeMap<Bytes, MemoryLimit> {
        if !self.memory_limits.values().any(|limit| limit.is_set()) {
            return BTreeMap::new();
        }
        self.keyspaces.keys().map(|prefix| (prefix.clone(), self.memory_limit(prefix))).collect()
    }

    /// Returns the desired nodes of a group: the first `replicas` nodes of the partition that holds its first
    /// slot. A group that covers all slots derives the slot from its keyspace number instead; otherwise all
    /// such keyspaces would share one primary.
    pub fn desired_group_nodes(&self, group: PartitionId, slots: (u16, u16), replicas: u32) -> Vec<NodeId> {
        // Golden-ratio hashing maps consecutive numbers to distant slots.
        let spread = u32::from(group.keyspace()) * 10_127 % u32::from(SLOTS);
        let slot = if slots == (0, SLOTS - 1) { spread as u16 } else { slots.0 };
        self.nodes_at(slot, replicas)
    }

    fn partition_at(&self, slot: u16) -> Option<&PartitionPlacement> {
        self.partitions.iter().find(|record| (record.first_slot..=record.last_slot).contains(&slot))
    }

    /// Returns the first `replicas` nodes of the partition that holds `slot`, or all of them if
    /// `replicas` is 0.
    pub fn nodes_at(&self, slot: u16, replicas: u32) -> Vec<NodeId> {
        let mut nodes = self.partition_at(slot).map_or(Vec::new(), |record| record.wanted().to_vec());
        if replicas > 0 {
            nodes.truncate(replicas as usize);
        }
        nodes
    }

    pub fn member_named(&self, name: &str) -> Option<(NodeId, &Member)> {
        self.members.iter().find(|(_, member)| member.name == name).map(|(id, member)| (*id, member))
    }

    /// Returns true if the node holds or is assigned any replica.
    pub fn has_replicas(&self, node: NodeId) -> bool {
        self.partitions.iter().any(|record| record.includes(node))
            || self.groups.all().any(|(_, group)| group.involves(node))
            || self.read_replicas.values().flatten().any(|reader| reader.node == node)
    }

    pub fn moves(&self) -> usize {
        self.raft_records().filter(|(_, record)| !record.moving_to.is_empty()).count()
    }

    /// Returns the keyspace with the longest prefix of `key`. Once the cluster is created, the empty prefix
    /// always matches.
    pub fn keyspace_of(&self, key: &[u8]) -> Option<(&Bytes, &Keyspace)> {
        consort_data::route::longest_prefix(&self.keyspaces, key)
    }
}
