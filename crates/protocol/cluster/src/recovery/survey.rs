//! A survivor's report of its state, and the orders that it carries out.

use std::collections::{BTreeMap, BTreeSet};

use consort_data::slot::SLOTS;
use consort_data::{Mutation, MutationBuilder, Operation, Table};
use consort_raft::Membership;
use consort_types::{NodeId, PartitionId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::catalogue::{self, Catalogue, Record, Repair};

/// Surveys and orders pass between `consort ctl` and nodes of the same release, and are never stored.
const VERSION: u8 = 3;

/// The state of one shard or, once [merged](Survey::merge), of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    pub node: NodeId,
    /// The nodes that it has cut off for good.
    pub fenced: BTreeSet<NodeId>,
    /// The id of the last plan for which it did that. Set by the server.
    pub plan: Option<u64>,
    /// The nodes from which it has recently received messages.
    pub hears: BTreeSet<NodeId>,
    /// Whether a lease from before the fence may still hold, or a replica is about to be opened.
    pub is_busy: bool,
    pub disk_full: bool,
    /// The catalogue epoch by which its replicas are opened.
    pub epoch: u64,
    /// The highest keyspace number in its storage.
    pub keyspaces_numbered: u16,
    /// The keys and values of its catalogue, without users, passwords and functions.
    pub records: Vec<(Vec<u8>, Vec<u8>)>,
    /// The writes to those keys in its log that it has not applied, in order; `None` deletes. The dead nodes
    /// may have committed them.
    pub logged_records: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    pub logs: BTreeMap<PartitionId, LogSurvey>,
    /// The groups for which it stores hints.
    pub hinted: BTreeSet<PartitionId>,
    /// Its replicas of any kind that hold data, including those of groups that a move has replaced.
    pub copies: BTreeMap<PartitionId, CopySurvey>,
}

/// What a replica is worth as a [former copy](crate::model::former_copies), or as the successor of one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopySurvey {
    /// The highest seal in its state or log.
    pub seal: u16,
    /// The time of its latest write.
    pub written_ms: u64,
    /// Higher for the more recent copy of one group.
    pub position: u64,
    /// Includes the slots of all keys in its table.
    pub slots: (u16, u16),
    /// Whether it keeps keys beside its table.
    pub has_kept: bool,
}

/// The state of one ordered replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSurvey {
    pub term: u64,
    pub last_index: u64,
    /// The first index and the number of each term in the log.
    pub terms: Vec<(u64, u64)>,
    pub commit: u64,
    /// The latest membership in the log, and its index.
    pub membership: Membership,
    pub membership_index: u64,
    /// Whether it leads and has applied the entries of earlier terms.
    pub leads: bool,
    pub may_vote: bool,
    pub may_campaign: bool,
    /// False while it lacks entries whose effects its snapshot includes.
    pub is_exact: bool,
    /// Whether a snapshot or an order is about to change the log.
    pub is_busy: bool,
    /// The highest configuration version that a `primary-replica` replica has seen.
    pub version: u64,
    /// The slots that applied splits have left it, and the partition count after the last of them.
    pub slots: Option<(u16, u16)>,
    pub partition_count: u32,
    /// The child and its first slot, for each split that is logged but not applied.
    pub logged_splits: Vec<(PartitionId, u16)>,
}

impl LogSurvey {
    /// The term and index of the last entry, by which Raft compares logs.
    pub fn end(&self) -> (u64, u64) {
        (self.term_at(self.last_index).unwrap_or(0), self.last_index)
    }

    pub fn term_at(&self, index: u64) -> Option<u64> {
        let run = self.terms.iter().rev().find(|(first, _)| *first <= index);
        run.filter(|_| index <= self.last_index).map(|(_, term)| *term)
    }

    /// Whether this log holds every entry that `other` knows to be committed.
    pub fn covers(&self, other: &LogSurvey) -> bool {
        other.commit <= self.commit || self.term_at(other.commit) == other.term_at(other.commit)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Exchange no more messages with these nodes. The node makes this durable before its shards act on it.
    Fence(BTreeSet<NodeId>),
    /// Acts on a replica, unless its term or the end of its log has changed since the survey.
    Replica { partition: PartitionId, term: u64, end: (u64, u64), action: Action },
    /// For the catalogue's leader, unless the epoch has changed since the survey.
    Repair { epoch: u64, repair: Repair },
    /// Deletes the hints for a group of which no replica survives.
    DropHints(PartitionId),
}

impl Order {
    /// Whether `node` can carry it out without logging entries that no replica could apply.
    pub fn is_valid_for(&self, node: NodeId) -> bool {
        let divides = |&MissedSplit { child, first_slot, slots, .. }: &MissedSplit| {
            slots.0 < first_slot && first_slot <= slots.1 && slots.1 < SLOTS && child.0 < u32::from(SLOTS)
        };
        match self {
            Order::Fence(nodes) => !nodes.contains(&node),
            Order::Replica { action: Action::Force { splits, membership, .. }, .. } => {
                membership.voters.contains(&node)
                    && !membership.is_joint()
                    && membership.regions.is_none()
                    && splits.iter().all(divides)
            }
            Order::Replica { .. } | Order::Repair { .. } | Order::DropHints(_) => true,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Drop the replica, whose state does not follow from the chosen survivor's log.
    Discard,
    /// Accept an inexact snapshot as it is.
    Pad,
    /// Lead this term, beginning with the splits that the log lacks and then the membership.
    Force { term: u64, splits: Vec<MissedSplit>, membership: Membership },
}

/// A split that the catalogue has recorded and the surviving parent has not logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissedSplit {
    pub child: PartitionId,
    pub first_slot: u16,
    /// The parent's slots before the split.
    pub slots: (u16, u16),
    /// Whether the parent's older keys become the child, because no replica of it survives.
    pub creates_child: bool,
}

impl Survey {
    /// Adds another shard of the same node.
    pub fn merge(mut self, other: Survey) -> Survey {
        self.fenced.retain(|node| other.fenced.contains(node));
        self.hears.extend(other.hears);
        self.is_busy |= other.is_busy;
        self.disk_full |= other.disk_full;
        self.epoch = self.epoch.min(other.epoch);
        self.keyspaces_numbered = self.keyspaces_numbered.max(other.keyspaces_numbered);
        self.records.extend(other.records);
        self.logged_records.extend(other.logged_records);
        self.logs.extend(other.logs);
        self.hinted.extend(other.hinted);
        self.copies.extend(other.copies);
        self
    }

    pub fn set_catalogue(&mut self, catalogue: &Catalogue) {
        let records = Record::all(catalogue).into_iter().filter(is_public);
        let pair = |record: Record| Some((record.key().to_vec(), record.value(catalogue)?.to_vec()));
        self.records = records.filter_map(pair).collect();
    }

    /// Adds the next unapplied entry of the catalogue's log.
    pub fn add_logged(&mut self, mutation: &Mutation) {
        let writes = mutation.operations().flatten().filter_map(|operation| match operation {
            Operation::Set { key, value, .. } => Some((key.to_vec(), Some(value.to_vec()))),
            Operation::Delete { key } => Some((key.to_vec(), None)),
            _ => None,
        });
        let is_shown = |key: &[u8]| Record::from_key(key).is_some_and(|record| is_public(&record));
        self.logged_records.extend(writes.filter(|(key, _)| is_shown(key)));
    }

    /// `None` if the node has not loaded a catalogue.
    pub fn catalogue(&self) -> Option<Catalogue> {
        self.catalogue_after(&[])
    }

    /// The catalogue as it is if the node's whole log is committed.
    pub fn logged_catalogue(&self) -> Option<Catalogue> {
        self.catalogue_after(&self.logged_records)
    }

    fn catalogue_after(&self, writes: &[(Vec<u8>, Option<Vec<u8>>)]) -> Option<Catalogue> {
        let mut mutation = MutationBuilder::new();
        let records = self.records.iter().map(|(key, value)| (key, Some(value)));
        for (key, value) in records.chain(writes.iter().map(|(key, value)| (key, value.as_ref()))) {
            mutation.push(&match value {
                Some(value) => Operation::Set { key, value, expire_at_ms: None },
                None => Operation::Delete { key },
            });
        }
        let mut table = Table::new();
        table.apply(&mutation.finish()?).ok()?;
        catalogue::load(&table).ok()
    }
}

fn is_public(record: &Record) -> bool {
    !matches!(record, Record::User(_) | Record::Passwords | Record::Parameters | Record::Library(_))
}

/// Encodes a [`Survey`] or a list of [`Order`]s.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, vec![VERSION]).expect("numbers and lists can always be encoded")
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    match postcard::take_from_bytes(bytes.strip_prefix(&[VERSION])?) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}
