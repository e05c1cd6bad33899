//! The groups of the keyspaces that have their own, in any strategy.

use std::collections::BTreeMap;

use consort_raft::group::Configuration;
use consort_types::{NodeId, PartitionId};

use super::Record;
use crate::model::placement::{Family, RaftGroup};
use crate::model::replica_set::ReplicaSet;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupRecord {
    Raft(RaftGroup),
    PrimaryReplica(Configuration),
    /// A group of a `multi-primary` or `leaderless` keyspace.
    Merged(ReplicaSet),
}

impl GroupRecord {
    pub fn family(&self) -> Family {
        match self {
            GroupRecord::Raft(_) => Family::Raft,
            GroupRecord::PrimaryReplica(_) => Family::PrimaryReplica,
            GroupRecord::Merged(_) => Family::Merged,
        }
    }

    /// The first and last slot.
    pub fn slots(&self) -> (u16, u16) {
        match self {
            GroupRecord::Raft(group) => (group.placed.first_slot, group.placed.last_slot),
            GroupRecord::PrimaryReplica(group) => (group.first_slot, group.last_slot),
            GroupRecord::Merged(set) => set.slots,
        }
    }

    /// Whether the node holds or is assigned a replica.
    pub fn involves(&self, node: NodeId) -> bool {
        match self {
            GroupRecord::Raft(group) => group.placed.includes(node),
            GroupRecord::PrimaryReplica(group) => group.involves(node),
            GroupRecord::Merged(set) => set.members.contains_key(&node),
        }
    }

    /// The nodes that the record wants the group on.
    pub fn wanted(&self) -> Vec<NodeId> {
        match self {
            GroupRecord::Raft(group) => group.placed.wanted().to_vec(),
            GroupRecord::PrimaryReplica(group) => group.replicas.clone(),
            GroupRecord::Merged(set) => set.members.keys().copied().collect(),
        }
    }

    /// The version that a reconfiguration request must name. A `raft` group reconfigures itself.
    pub fn version(&self) -> Option<u64> {
        match self {
            GroupRecord::Raft(_) => None,
            GroupRecord::PrimaryReplica(group) => Some(group.version),
            GroupRecord::Merged(set) => Some(set.version),
        }
    }

    /// Each family is stored under its own keys.
    pub(super) fn record(&self, id: PartitionId) -> Record {
        match self {
            GroupRecord::Raft(_) => Record::RaftGroup(id),
            GroupRecord::PrimaryReplica(_) => Record::Group(id),
            GroupRecord::Merged(_) => Record::ReplicaSet(id),
        }
    }
}

/// Ordered by keyspace number, then by slot. No group has keyspace number 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Groups(BTreeMap<PartitionId, GroupRecord>);

/// Defines the accessors for the groups of one family.
macro_rules! family {
    ($variant:ident($record:ty): $get:ident, $get_mut:ident, $all:ident, $all_mut:ident, $of:ident) => {
        pub fn $get(&self, id: PartitionId) -> Option<&$record> {
            let GroupRecord::$variant(record) = self.0.get(&id)? else { return None };
            Some(record)
        }

        pub fn $get_mut(&mut self, id: PartitionId) -> Option<&mut $record> {
            let GroupRecord::$variant(record) = self.0.get_mut(&id)? else { return None };
            Some(record)
        }

        pub fn $all(&self) -> impl Iterator<Item = (PartitionId, &$record)> {
            self.all().filter_map(|(id, group)| match group {
                GroupRecord::$variant(record) => Some((id, record)),
                _ => None,
            })
        }

        pub fn $all_mut(&mut self) -> impl Iterator<Item = (PartitionId, &mut $record)> {
            self.0.iter_mut().filter_map(|(id, group)| match group {
                GroupRecord::$variant(record) => Some((*id, record)),
                _ => None,
            })
        }

        pub fn $of(&self, keyspace: u16) -> impl Iterator<Item = (PartitionId, &$record)> {
            self.of(keyspace).map_while(|(id, group)| match group {
                GroupRecord::$variant(record) => Some((id, record)),
                _ => None,
            })
        }
    };
}

impl Groups {
    family!(Raft(RaftGroup): raft, raft_mut, all_raft, all_raft_mut, raft_of);
    family!(PrimaryReplica(Configuration): primary, primary_mut, all_primary, all_primary_mut, primary_of);
    family!(Merged(ReplicaSet): merged, merged_mut, all_merged, all_merged_mut, merged_of);

    pub fn get(&self, id: PartitionId) -> Option<&GroupRecord> {
        self.0.get(&id)
    }

    pub fn all(&self) -> impl Iterator<Item = (PartitionId, &GroupRecord)> {
        self.0.iter().map(|(id, group)| (*id, group))
    }

    /// The groups with this keyspace number, which are all of one family.
    pub fn of(&self, keyspace: u16) -> impl Iterator<Item = (PartitionId, &GroupRecord)> {
        self.0.range(PartitionId::all_of_keyspace(keyspace)).map(|(id, group)| (*id, group))
    }

    pub fn ids(&self, family: Family) -> impl Iterator<Item = PartitionId> {
        self.all().filter(move |(_, group)| group.family() == family).map(|(id, _)| id)
    }

    /// Returns the record that has changed.
    pub fn insert(&mut self, id: PartitionId, group: GroupRecord) -> Record {
        let record = group.record(id);
        self.0.insert(id, group);
        record
    }

    /// Returns the record that has changed.
    pub(super) fn remove(&mut self, id: PartitionId) -> Option<Record> {
        Some(self.0.remove(&id)?.record(id))
    }
}
