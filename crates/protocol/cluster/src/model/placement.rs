//! The assignment of slots to partitions and of partitions to nodes. The catalogue derives a placement for
//! each epoch.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use consort_data::route::{ScanGeneration, longest_prefix};
use consort_data::slot::SLOTS;
use consort_data::{KeyLocation, database};
use consort_raft::group::Group;
use consort_resp::ErrorCode;
use consort_types::{CATALOGUE, NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use crate::model::checkpoint::Checkpoints;
use crate::model::consistency::Consistency;
use crate::model::feed::Feed;
use crate::model::former_copies::FormerCopies;
use crate::model::keyspace_move::{MovingKeys, RetiredGroup};
use crate::model::local_reads::LocalReads;
use crate::model::memory_limit::MemoryLimit;
use crate::model::policy::StrategyKind;
use crate::model::refusal::Refusal;
use crate::model::regions::Regions;
use crate::model::replica_set::ReplicaSet;
use crate::model::version::Version;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// Increases with every change.
    pub epoch: u64,
    /// The active cluster version: nothing newer may be stored or sent.
    #[serde(skip)]
    pub version: Version,
    /// The catalogue's voters; empty if the placement does not come from a catalogue.
    pub catalogue: Vec<NodeId>,
    /// All cluster members, if the placement comes from a catalogue.
    pub members: Vec<NodeId>,
    /// The maximum rate at which a partition is copied to a new member; 0 means unlimited.
    #[serde(default)]
    pub move_bytes_per_second: u64,
    /// Indexed by partition id. Together they cover each slot exactly once.
    pub partitions: Vec<PartitionPlacement>,
    #[serde(skip)]
    pub split: Option<Split>,
    /// The parent of each partition created by a split, in id order. These partitions have the highest ids.
    #[serde(skip)]
    pub parents: Vec<PartitionId>,
    #[serde(skip)]
    pub by_slot: Vec<u32>,
    /// The groups of `primary-replica` keyspaces.
    #[serde(skip)]
    pub groups: BTreeMap<PartitionId, Group>,
    /// The groups of `raft` keyspaces that have their own.
    #[serde(skip)]
    pub raft_groups: BTreeMap<PartitionId, RaftGroup>,
    /// The groups of `multi-primary` and `leaderless` keyspaces.
    #[serde(skip)]
    pub replica_sets: BTreeMap<PartitionId, ReplicaSet>,
    /// The count of keyspace numbers assigned so far. Keyspace moves skip some.
    #[serde(skip)]
    pub keyspaces_numbered: u16,
    /// The zone number of each member.
    #[serde(skip)]
    pub zones: Arc<BTreeMap<NodeId, u16>>,
    #[serde(skip)]
    pub regions: Regions,
    /// The members that may be assigned new data.
    #[serde(skip)]
    pub active: Vec<NodeId>,
    /// The default consistency level by keyspace prefix, if any keyspace sets one.
    #[serde(skip)]
    pub reads: BTreeMap<Bytes, Option<Consistency>>,
    /// The `LOCAL-READS` of every keyspace by prefix, if any keyspace sets it.
    #[serde(skip)]
    pub local_reads: BTreeMap<Bytes, LocalReads>,
    /// The memory limit of every keyspace by prefix, if any keyspace sets one.
    #[serde(skip)]
    pub memory_limits: BTreeMap<Bytes, MemoryLimit>,
    /// Read replicas by partition or group.
    #[serde(skip)]
    pub read_replicas: BTreeMap<PartitionId, Vec<ReadReplica>>,
    /// Keyspace numbers by prefix, if any keyspace has its own groups; 0 for those that do not.
    #[serde(skip)]
    pub prefixes: BTreeMap<Bytes, u16>,
    /// Whether a split is decided or under way.
    #[serde(skip)]
    pub is_splitting: bool,
    #[serde(skip)]
    pub moving: Option<Arc<MovingKeys>>,
    /// The value of `keyspaces_numbered` after the last switch of a keyspace move.
    #[serde(skip)]
    pub switched_at: u16,
    /// The keys that may not be written, because a keyspace is about to be created for them.
    #[serde(skip)]
    pub reserved: Vec<consort_data::moving::Scope>,
    #[serde(skip)]
    pub scan_generation: ScanGeneration,
    #[serde(skip)]
    pub retired: BTreeMap<PartitionId, RetiredGroup>,
    #[serde(skip)]
    pub former_copies: FormerCopies,
    #[serde(skip)]
    pub checkpoints: Arc<Checkpoints>,
    /// In the order of their creation.
    #[serde(skip)]
    pub feeds: Vec<Feed>,
    /// The prefixes that are being imported.
    #[serde(skip)]
    pub imports: Vec<Bytes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// An ordered log with elected leaders.
    Raft,
    /// An ordered log with a primary that the catalogue appoints.
    PrimaryReplica,
    /// Replicas that each accept writes and merge them: `multi-primary` and `leaderless`.
    Merged,
}

/// A split in progress: the slots from `first_slot` on become a new partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    pub parent: PartitionId,
    /// The new partition, which has the next unused id.
    pub child: PartitionId,
    pub first_slot: u16,
}

/// A temporary replica that serves weak reads. It does not vote or count towards durability.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadReplica {
    pub node: NodeId,
    /// Whether it has caught up once and may serve reads.
    pub ready: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionPlacement {
    pub first_slot: u16,
    /// Inclusive.
    pub last_slot: u16,
    /// The nodes that hold it; the first is the preferred leader.
    pub replicas: Vec<NodeId>,
    /// The index in the partition's log of the membership that `replicas` reflects; 0 for the initial one. A
    /// node that is not listed and knows of no later membership may drop the partition.
    pub settled_at: u64,
    /// The target nodes of a move; empty if there is none.
    pub moving_to: Vec<NodeId>,
}

/// A group of one `raft` keyspace. It moves like a partition, but never splits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftGroup {
    pub placed: PartitionPlacement,
    /// The voters at the start of its log, which no entry records. They never change.
    pub founders: Vec<NodeId>,
}

impl PartitionPlacement {
    /// The nodes that should eventually hold the partition, preferred leader first.
    pub fn wanted(&self) -> &[NodeId] {
        if self.moving_to.is_empty() { &self.replicas } else { &self.moving_to }
    }

    pub fn includes(&self, node: NodeId) -> bool {
        self.replicas.contains(&node) || self.moving_to.contains(&node)
    }
}

impl Placement {
    pub fn new(partitions: Vec<PartitionPlacement>) -> Placement {
        Placement { partitions, ..Placement::default() }.indexed()
    }

    /// Builds the slot index, which a deserialized placement lacks.
    pub fn indexed(mut self) -> Placement {
        self.by_slot = (0..self.partitions.len() as u32).collect();
        self.by_slot.sort_by_key(|&number| self.partitions[number as usize].first_slot);
        self
    }

    /// Creates `partitions` equal slot ranges, each on `replication_factor` of `nodes`, rotating the
    /// preferred leader.
    pub fn round_robin(nodes: &[NodeId], partitions: u32, replication_factor: usize) -> Placement {
        let mut placement = Placement { epoch: 1, ..Placement::with_equal_ranges(partitions) };
        let copies = replication_factor.min(nodes.len());
        for (number, placed) in placement.partitions.iter_mut().enumerate() {
            placed.replicas = (0..copies).map(|copy| nodes[(number + copy) % nodes.len()]).collect();
        }
        placement
    }

    pub fn with_equal_ranges(partitions: u32) -> Placement {
        let partitions = partitions.clamp(1, u32::from(SLOTS));
        let first = |partition: u32| (u64::from(partition) * u64::from(SLOTS) / u64::from(partitions)) as u16;
        let range = |partition: u32| PartitionPlacement {
            first_slot: first(partition),
            last_slot: first(partition + 1).wrapping_sub(1).min(SLOTS - 1),
            replicas: Vec::new(),
            settled_at: 0,
            moving_to: Vec::new(),
        };
        Placement::new((0..partitions).map(range).collect())
    }

    /// The default consistency level of the key's keyspace, if it sets one.
    pub fn read_level(&self, key: &[u8]) -> Option<Consistency> {
        if self.reads.is_empty() {
            return None;
        }
        longest_prefix(&self.reads, key).and_then(|(_, level)| *level)
    }

    #[inline]
    pub fn local_reads_of(&self, key: &[u8]) -> LocalReads {
        if self.local_reads.is_empty() {
            return LocalReads::default();
        }
        longest_prefix(&self.local_reads, key).map(|(_, mode)| *mode).unwrap_or_default()
    }

    /// Refuses a client's write to a key that is being imported. `None` stands for all keys.
    pub fn check_not_imported(&self, key: Option<&[u8]>) -> Result<(), Refusal> {
        let covers = |prefix: &&Bytes| key.is_none_or(|key| database::name_of(key).starts_with(prefix));
        let Some(prefix) = self.imports.iter().find(covers) else { return Ok(()) };
        let text = format!(
            "the keys with the prefix '{}' cannot be written until KEYSPACE IMPORT has ended, nothing was \
             done",
            prefix.escape_ascii()
        );
        Err(Refusal::new(ErrorCode::ReadOnly, text))
    }

    /// The error to return if the group's strategy can never provide `level`.
    pub fn refusal(&self, partition: PartitionId, level: Consistency) -> Option<Refusal> {
        match self.replica_sets.get(&partition)?.leaderless {
            None => level.refusal(StrategyKind::MultiPrimary, false),
            Some(options) => level.refusal(StrategyKind::Leaderless, options.sloppy),
        }
    }

    #[inline]
    pub fn partition_of(&self, slot: u16) -> PartitionId {
        let first_slot = |number: &u32| self.partitions[*number as usize].first_slot;
        let after = self.by_slot.partition_point(|number| first_slot(number) <= slot);
        PartitionId(self.by_slot.get(after.saturating_sub(1)).copied().unwrap_or(0))
    }

    #[inline]
    pub fn group_at(&self, location: KeyLocation) -> PartitionId {
        if location.keyspace == 0 { self.partition_of(location.slot) } else { self.own_group_at(location) }
    }

    fn own_group_at(&self, location: KeyLocation) -> PartitionId {
        // Group ids are in slot order.
        let groups = self
            .groups_of(location.keyspace)
            .map(|(partition, group)| (partition, group.configuration.first_slot));
        let replica_sets =
            self.replica_sets_of(location.keyspace).map(|(partition, group)| (partition, group.slots.0));
        let raft_groups = self.raft_groups.range(PartitionId::all_of_keyspace(location.keyspace));
        let raft_groups = raft_groups.map(|(partition, group)| (*partition, group.placed.first_slot));
        let up_to = groups
            .chain(replica_sets)
            .chain(raft_groups)
            .take_while(|(_, first_slot)| *first_slot <= location.slot);
        up_to.last().map_or(PartitionId::of_keyspace(location.keyspace, 0), |(partition, _)| partition)
    }

    /// Where `SCAN` continues after a partition: at the next slot, or else in the next keyspace that has its
    /// own groups.
    pub fn location_after(&self, partition: PartitionId) -> Option<KeyLocation> {
        let keyspace = partition.keyspace();
        let last_slot = self.slots_of(partition).map_or(SLOTS - 1, |(_, last)| last);
        if last_slot < SLOTS - 1 {
            return Some(KeyLocation { keyspace, slot: last_slot + 1 });
        }
        let numbers = self.prefixes.values().copied();
        let next = numbers.filter(|number| *number > keyspace).min()?;
        Some(KeyLocation { keyspace: next, slot: 0 })
    }

    /// The replica sets of a merged keyspace, in slot order.
    pub fn replica_sets_of(&self, keyspace: u16) -> impl Iterator<Item = (PartitionId, &ReplicaSet)> {
        self.replica_sets
            .range(PartitionId::all_of_keyspace(keyspace))
            .map(|(partition, group)| (*partition, group))
    }

    /// The groups of a `primary-replica` keyspace, in slot order.
    pub fn groups_of(&self, keyspace: u16) -> impl Iterator<Item = (PartitionId, &Group)> {
        self.groups
            .range(PartitionId::all_of_keyspace(keyspace))
            .map(|(partition, group)| (*partition, group))
    }

    /// Whether the keyspace is a single group, whose leader or replicas see all its keys at once.
    pub fn is_one_group(&self, keyspace: u16) -> bool {
        if keyspace == 0 {
            return self.partitions.len() == 1;
        }
        let first = PartitionId::of_keyspace(keyspace, 0);
        self.slots_of(first) == Some((0, SLOTS - 1))
            && self.replica_sets.get(&first).is_none_or(|group| group.leaderless.is_none())
    }

    /// How a partition or group is replicated; `None` if this placement does not include it.
    pub fn family(&self, partition: PartitionId) -> Option<Family> {
        match partition {
            CATALOGUE => (!self.catalogue.is_empty()).then_some(Family::Raft),
            _ if self.elects(partition) => self.get(partition).map(|_| Family::Raft),
            _ if self.is_merged(partition) => Some(Family::Merged),
            _ => self.groups.contains_key(&partition).then_some(Family::PrimaryReplica),
        }
    }

    /// Whether a partition or group elects its leader.
    pub fn elects(&self, partition: PartitionId) -> bool {
        partition.is_raft() || self.raft_groups.contains_key(&partition)
    }

    /// The partitions, followed by the groups of `raft` keyspaces.
    pub fn raft_records(&self) -> impl Iterator<Item = (PartitionId, &PartitionPlacement)> {
        let groups = self.raft_groups.iter().map(|(partition, group)| (*partition, &group.placed));
        (0..).map(PartitionId).zip(&self.partitions).chain(groups)
    }

    pub fn has(&self, partition: PartitionId) -> bool {
        self.family(partition).is_some()
    }

    /// Whether the group's keyspace has been dropped or moved, as opposed to being newer than this placement.
    pub fn has_dropped(&self, group: PartitionId) -> bool {
        (1..=self.keyspaces_numbered).contains(&group.keyspace()) && !self.has(group)
    }

    /// The number of a group's replicas, without read replicas.
    pub fn copies_of(&self, partition: PartitionId) -> usize {
        match (self.groups.get(&partition), self.replica_sets.get(&partition)) {
            (Some(group), _) => group.configuration.replicas.len(),
            (_, Some(set)) => set.members.len(),
            _ => self.get(partition).map_or(0, |placed| placed.replicas.len()),
        }
    }

    #[inline]
    pub fn is_merged(&self, partition: PartitionId) -> bool {
        !partition.is_raft() && self.replica_sets.contains_key(&partition)
    }

    /// The first and last slot of a partition or group.
    pub fn slots_of(&self, partition: PartitionId) -> Option<(u16, u16)> {
        match self.groups.get(&partition) {
            Some(group) => Some((group.configuration.first_slot, group.configuration.last_slot)),
            None => self
                .get(partition)
                .map(|placed| (placed.first_slot, placed.last_slot))
                .or_else(|| self.replica_sets.get(&partition).map(|set| set.slots)),
        }
    }

    /// All partitions, followed by all groups.
    pub fn all(&self) -> impl Iterator<Item = PartitionId> {
        self.all_with_staged().filter(|group| !self.is_staged(*group))
    }

    /// Includes the groups that a keyspace move is filling.
    pub fn all_with_staged(&self) -> impl Iterator<Item = PartitionId> {
        let groups =
            self.groups.keys().chain(self.replica_sets.keys()).chain(self.raft_groups.keys()).copied();
        (0..self.partitions.len() as u32).map(PartitionId).chain(groups)
    }

    pub fn in_order(&self) -> impl Iterator<Item = (PartitionId, &PartitionPlacement)> {
        self.by_slot.iter().map(|&number| (PartitionId(number), &self.partitions[number as usize]))
    }

    /// The partition count. It only grows, by one per split, so it orders placements by the splits they
    /// include.
    pub fn partition_count(&self) -> u32 {
        self.partitions.len() as u32
    }

    /// The partition that this one was split from; `None` for the initial partitions.
    pub fn parent_of(&self, partition: PartitionId) -> Option<PartitionId> {
        match self.split {
            Some(split) if split.child == partition => Some(split.parent),
            _ => {
                let founded = self.partitions.len() - self.parents.len();
                self.parents.get((partition.0 as usize).checked_sub(founded)?).copied()
            }
        }
    }

    /// The initial partition that held this one's slots.
    pub fn root_of(&self, mut partition: PartitionId) -> PartitionId {
        while let Some(parent) = self.parent_of(partition) {
            partition = parent;
        }
        partition
    }

    /// Whether runs may have other commands than plain `SET`s. With a change feed, a keyspace move or a
    /// refusal by region, one command could have a whole run refused.
    #[inline]
    pub fn takes_mixed_runs(&self) -> bool {
        self.feeds.is_empty() && self.moving.is_none() && self.regions.refusals.is_empty()
    }

    /// The shard of a group in a data folder from before cluster version 3: that of the initial partition
    /// from which the partition at its position descends. Ask the node's `ShardLayout` instead.
    pub fn shard_of(&self, partition: PartitionId, shard_count: u8) -> u8 {
        // A cluster that may grow has `leaderless` groups at positions that are not partitions yet. They must
        // already be where those will be, because a group cannot change shards while the node runs.
        if self.partitions.len() == self.parents.len() + 1 && partition != consort_types::CATALOGUE {
            return 0;
        }
        let partition = match partition.keyspace() {
            0 => partition,
            _ => PartitionId(partition.0 & 0xffff),
        };
        (self.root_of(partition).0 % u32::from(shard_count.max(1))) as u8
    }

    pub fn read_replicas_of(&self, partition: PartitionId) -> &[ReadReplica] {
        self.read_replicas.get(&partition).map_or(&[], |read_replicas| &read_replicas[..])
    }

    /// Whether `node` is a current, target or read replica of the partition.
    pub fn includes(&self, partition: PartitionId, node: NodeId) -> bool {
        self.get(partition).is_some_and(|placed| placed.includes(node))
            || self.read_replicas_of(partition).iter().any(|reader| reader.node == node)
    }

    /// Whether `node` is meant to have a replica of a group of any strategy.
    pub fn has_replica(&self, group: PartitionId, node: NodeId) -> bool {
        self.includes(group, node)
            || self.groups.get(&group).is_some_and(|it| it.configuration.replicas.contains(&node))
            || self.replica_sets.get(&group).is_some_and(|set| set.members.contains_key(&node))
    }

    /// The record of a partition, or of a group of a `raft` keyspace.
    pub fn get(&self, partition: PartitionId) -> Option<&PartitionPlacement> {
        self.partitions.get(partition.0 as usize).or_else(|| Some(&self.raft_groups.get(&partition)?.placed))
    }
}

impl consort_data::KeyLocator for Placement {
    #[inline]
    fn keyspace_of(&self, key: &[u8]) -> u16 {
        if self.prefixes.is_empty() {
            return 0;
        }
        longest_prefix(&self.prefixes, key).map_or(0, |(_, number)| *number)
    }

    fn prefixes_of(&self, keyspace: u16) -> Vec<&[u8]> {
        self.prefixes
            .iter()
            .filter(|(_, number)| **number == keyspace)
            .map(|(prefix, _)| &prefix[..])
            .collect()
    }

    fn group_of(&self, location: KeyLocation) -> u32 {
        self.group_at(location).0
    }

    /// If one group holds all slots, keys used together need not share a slot.
    fn location_of(&self, key: &[u8]) -> KeyLocation {
        let keyspace = self.keyspace_of(key);
        let slot = if self.is_one_group(keyspace) { 0 } else { consort_data::slot::key_slot(key) };
        KeyLocation { keyspace, slot }
    }

    fn location_of_prefix(&self, key_prefix: &[u8]) -> Option<KeyLocation> {
        let location = self.location_of(key_prefix);
        let longer = self.prefixes.range::<[u8], _>((Bound::Excluded(key_prefix), Bound::Unbounded));
        let mut within = longer.take_while(|(prefix, _)| prefix.starts_with(key_prefix));
        let is_one_keyspace = within.all(|(_, keyspace)| *keyspace == location.keyspace);
        let is_slot_fixed = self.is_one_group(location.keyspace) || consort_data::slot::has_tag(key_prefix);
        (is_one_keyspace && is_slot_fixed).then_some(location)
    }
}
