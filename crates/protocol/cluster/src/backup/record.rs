//! The records of a backup stream. They are stored data that every later release reads: a version byte
//! followed by postcard. Variants are added only at the end, and no type here gains a field.

use bytes::Bytes;
use consort_types::PartitionId;
use serde::{Deserialize, Serialize};

use super::replay::ReplayError;
use crate::catalogue::{self, Catalogue};
use crate::model::export::LogPosition;
use crate::model::tap::Mark;

const VERSION: u8 = 1;
/// The kind byte of [`Record::Changes`].
const CHANGES: u8 = 3;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// The catalogue records that define keyspaces, users and functions, as keys and values. They replace
    /// those of an earlier record.
    Catalogue(Vec<(Bytes, Bytes)>),
    /// Starts a copy of a group from an empty table, discarding any earlier copy.
    Begin {
        group: PartitionId,
        is_merged: bool,
        position: LogPosition,
    },
    /// Keys as of the group's current position. `table` is the number of the CRDT kind in a merged group.
    Slice {
        group: PartitionId,
        table: u8,
        bytes: Bytes,
    },
    /// The mutations of an ordered group, or the changed elements of a merged one.
    Changes {
        group: PartitionId,
        after: LogPosition,
        position: LogPosition,
        changes: Vec<Bytes>,
    },
    Cut(Cut),
}

/// Declares that the records so far are a whole backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// The backup includes the writes acknowledged before this cluster time, except those that a failover
    /// lost or that only missing replicas hold.
    pub began_ms: u64,
    /// The backup includes no write made after this cluster time.
    pub time_ms: u64,
    /// The state of every group. Groups that are not listed were dropped.
    pub groups: Vec<(PartitionId, Mark)>,
    /// The names of the nodes whose replicas of merged groups could not be consulted.
    pub missing: Vec<String>,
}

impl Cut {
    /// A backup has groups for every keyspace, so one that has lost its groups with its regions gets an empty
    /// one. Returns the records that must precede the cut.
    pub(super) fn add_empty_groups(&mut self, catalogue: &Catalogue) -> Vec<Record> {
        let numbers = catalogue.keyspaces.values().map(|keyspace| keyspace.policy.number());
        let mut records = Vec::new();
        for number in numbers.filter(|number| catalogue.has_no_groups(*number)) {
            let (group, position) = (PartitionId::of_keyspace(number, 0), LogPosition { term: 0, index: 0 });
            let mark = Mark {
                position,
                digest: consort_data::Table::new().digest(),
                slots: (0, consort_data::slot::SLOTS - 1),
                began_ms: self.began_ms,
                time_ms: self.time_ms,
                ahead_ms: 0,
                vector: Vec::new(),
                missing: Vec::new(),
            };
            self.groups.push((group, mark));
            records.push(Record::Begin { group, is_merged: false, position });
        }
        records
    }
}

impl Record {
    pub fn encode(&self) -> Bytes {
        let content_bytes = match self {
            Record::Slice { bytes, .. } => bytes.len(),
            Record::Changes { changes, .. } => changes.iter().map(|change| change.len() + 4).sum(),
            _ => 0,
        };
        let mut out = Vec::with_capacity(content_bytes + 64);
        out.push(VERSION);
        postcard::to_extend(self, out).expect("all fields are serializable").into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Record, ReplayError> {
        match bytes.split_first() {
            Some((&VERSION, rest)) => match postcard::take_from_bytes(rest) {
                Ok((record, [])) => Ok(record),
                _ => Err(ReplayError("a record is damaged, or a later release wrote it".into())),
            },
            Some((version, _)) => Err(ReplayError(format!(
                "a record has version {version}, and this release reads only version {VERSION}"
            ))),
            None => Err(ReplayError("a record is empty".into())),
        }
    }

    /// Like [`Record::decode`], but changes, which may be large, share the memory of `bytes`.
    pub fn decode_shared(bytes: &Bytes) -> Result<Record, ReplayError> {
        let fields = bytes.strip_prefix(&[VERSION, CHANGES]);
        match fields.map(postcard::take_from_bytes::<(_, _, _, Vec<&[u8]>)>) {
            Some(Ok(((group, after, position, changes), []))) => {
                let changes = changes.into_iter().map(|change| bytes.slice_ref(change)).collect();
                Ok(Record::Changes { group, after, position, changes })
            }
            _ => Record::decode(bytes),
        }
    }

    /// Leaves out the nodes, their passwords and settings, and the placement, which a restore does not use.
    pub(super) fn from_catalogue(catalogue: &Catalogue) -> Record {
        use catalogue::Record::*;
        let describes_cluster = |record: &catalogue::Record| {
            matches!(record, Epoch | Settings | Version | Voters | Member(_) | Removed(_) | Passwords)
                || matches!(record, Partition(_) | PartitionsWanted | Split | Parents | Gathered | Abandoned)
                || matches!(record, Group(_) | ReplicaSet(_) | ReadReplicas(_) | LastBackup | ScanRestarts)
                || matches!(
                    record,
                    Growth
                        | Regions
                        | WitnessNodes
                        | FormerCopies
                        | BackupCheckpoints
                        | MoveCheckpoint
                        | FirstFolder
                        | Parameters
                )
        };
        let records =
            catalogue::Record::all(catalogue).into_iter().filter(|record| !describes_cluster(record));
        Record::Catalogue(
            records.filter_map(|record| Some((record.key(), record.value(catalogue)?))).collect(),
        )
    }
}

/// Whether the slot ranges cover every slot exactly once.
pub(super) fn covers_all_slots(ranges: impl Iterator<Item = (u16, u16)>) -> bool {
    let mut ranges: Vec<_> = ranges.collect();
    ranges.sort_unstable();
    let follows = |next: u32, (first, last): (u16, u16)| {
        (u32::from(first) == next && first <= last).then_some(u32::from(last) + 1)
    };
    ranges.into_iter().try_fold(0, follows) == Some(consort_data::slot::SLOTS.into())
}
