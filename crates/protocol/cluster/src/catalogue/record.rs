//! The records in the catalogue's table. Each has its own key; its value is a version byte followed by
//! postcard.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use consort_data::table::Entry;
use consort_data::{Table, ValueRef};
use consort_raft::group::Configuration;
use consort_types::{NodeId, PartitionId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Catalogue, GroupRecord, Member, UserRecords};
use crate::model::consistency::Consistency;
use crate::model::placement::PartitionPlacement;
use crate::model::policy::{Keyspace, Policy};
use crate::model::replica_set::ReplicaSet;
use crate::model::version::Version;

const VERSION: u8 = 1;
/// The version byte of a keyspace with relaxed durability. The payload is unchanged.
const VERSION_RELAXED: u8 = 2;
/// The version byte of a group whose payload is followed by [`Configuration::dismissed`].
const VERSION_DISMISSED: u8 = 3;
/// The version byte of a keyspace whose payload is followed by its relaxed flag and [`Policy::groups`].
const VERSION_GROUPS: u8 = 4;
/// The version byte of a replica set whose payload is followed by [`ReplicaSet::replaced`].
const VERSION_REPLACED: u8 = 5;
/// Like [`VERSION_GROUPS`], for a keyspace whose `MIN-IN-SYNC` is automatic. It needs cluster version 6.
const VERSION_AUTOMATIC_MIN: u8 = 6;
/// The value of [`Record::Growth`], which only releases up to 0.5.0 read. They expect a number of founders
/// and a map of the commands that have combined slots, so it has a zero and an empty map.
const GROWTH: &[u8] = &[VERSION, 0, 0];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Record {
    Epoch,
    Settings,
    Voters,
    Member(NodeId),
    Removed(NodeId),
    Abandoned,
    AutomaticFactor,
    Keyspace(Bytes),
    Read(Bytes),
    MemoryLimit(Bytes),
    User(Bytes),
    DeletedUsers,
    AckRegionsSuspended,
    Passwords,
    Parameters,
    LastBackup,
    FirstFolder,
    LocalReads,
    BackupCheckpoints,
    MoveCheckpoint,
    Regions,
    WitnessNodes,
    AckRegions,
    RaisedAckRegions,
    Home,
    EvictForCopies,
    RegionPolicy(u16),
    Library(Bytes),
    Partition(u32),
    PartitionsWanted,
    Split,
    Parents,
    /// Present if [`Catalogue::is_founded_small`].
    Growth,
    Gathered,
    ScanRestarts,
    Reservations,
    Group(PartitionId),
    RaftGroup(PartitionId),
    KeyspacesNumbered,
    KeyspaceMoves,
    FormerCopies,
    Feeds,
    Imports,
    NotificationFilter,
    ReplicaSet(PartitionId),
    ReadReplicas(PartitionId),
    /// Absent at [`Version::V1`].
    Version,
}

/// A record cannot be decoded because another version of the program wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordError(pub String);

impl Record {
    /// The cluster version that must be active before this record is written.
    pub fn since(&self) -> Version {
        use Record::*;
        // Without a wildcard, a new record does not compile until it is given a version.
        match self {
            Epoch | Settings | Voters | Member(_) | Removed(_) | Keyspace(_) | Read(_) | User(_)
            | Library(_) | Partition(_) | PartitionsWanted | Split | Parents | Group(_)
            | KeyspacesNumbered | NotificationFilter | ReplicaSet(_) | ReadReplicas(_)
            | BackupCheckpoints | MoveCheckpoint | Passwords | LastBackup | KeyspaceMoves | Regions
            | MemoryLimit(_) | Growth | RaftGroup(_) | WitnessNodes | RegionPolicy(_) | FormerCopies
            | Feeds | Gathered | ScanRestarts | Version | FirstFolder | LocalReads | Abandoned
            | AutomaticFactor | AckRegions | Home | EvictForCopies => crate::model::version::Version::OLDEST,
            Reservations | DeletedUsers | AckRegionsSuspended | Imports | RaisedAckRegions | Parameters => {
                crate::model::version::Version::V6
            }
        }
    }

    pub fn key(&self) -> Bytes {
        let mut key = BytesMut::new();
        match self {
            Record::Epoch => key.put_slice(b"epoch"),
            Record::Settings => key.put_slice(b"settings"),
            Record::Voters => key.put_slice(b"voters"),
            Record::PartitionsWanted => key.put_slice(b"partitions-wanted"),
            Record::Abandoned => key.put_slice(b"abandoned"),
            Record::AutomaticFactor => key.put_slice(b"automatic-factor"),
            Record::Reservations => key.put_slice(b"reservations"),
            Record::Split => key.put_slice(b"split"),
            Record::Parents => key.put_slice(b"parents"),
            Record::Growth => key.put_slice(b"growth"),
            Record::Gathered => key.put_slice(b"gathered"),
            Record::ScanRestarts => key.put_slice(b"scan-restarts"),
            Record::KeyspacesNumbered => key.put_slice(b"keyspaces-numbered"),
            Record::NotificationFilter => key.put_slice(b"told"),
            Record::KeyspaceMoves => key.put_slice(b"keyspace-moves"),
            Record::FormerCopies => key.put_slice(b"former-copies"),
            Record::Feeds => key.put_slice(b"feeds"),
            Record::DeletedUsers => key.put_slice(b"deleted-users"),
            Record::AckRegionsSuspended => key.put_slice(b"ack-regions-suspended"),
            Record::Imports => key.put_slice(b"imports"),
            Record::Passwords => key.put_slice(b"passwords"),
            Record::Parameters => key.put_slice(b"parameters"),
            Record::Regions => key.put_slice(b"regions"),
            Record::EvictForCopies => key.put_slice(b"evict-for-copies"),
            Record::Home => key.put_slice(b"home"),
            Record::AckRegions => key.put_slice(b"ack-regions"),
            Record::RaisedAckRegions => key.put_slice(b"raised-ack-regions"),
            Record::WitnessNodes => key.put_slice(b"witnesses"),
            Record::RegionPolicy(number) => key.put_slice(format!("regions/{number:04x}").as_bytes()),
            Record::BackupCheckpoints => key.put_slice(b"backup-checkpoints"),
            Record::MoveCheckpoint => key.put_slice(b"move-checkpoint"),
            Record::LastBackup => key.put_slice(b"last-backup"),
            Record::FirstFolder => key.put_slice(b"first-folder"),
            Record::LocalReads => key.put_slice(b"local-reads"),
            Record::Version => key.put_slice(b"version"),
            Record::Group(PartitionId(number)) => key.put_slice(format!("group/{number:08x}").as_bytes()),
            Record::RaftGroup(PartitionId(number)) => key.put_slice(format!("raft/{number:08x}").as_bytes()),
            Record::ReplicaSet(PartitionId(number)) => {
                key.put_slice(format!("primaries/{number:08x}").as_bytes());
            }
            Record::ReadReplicas(PartitionId(number)) => {
                key.put_slice(format!("readers/{number:08x}").as_bytes())
            }
            Record::Member(id) => key.put_slice(format!("member/{:016x}", id.0).as_bytes()),
            Record::Removed(id) => key.put_slice(format!("removed/{:016x}", id.0).as_bytes()),
            Record::Keyspace(prefix) => {
                key.put_slice(b"keyspace/");
                key.put_slice(prefix);
            }
            Record::Read(prefix) => {
                key.put_slice(b"read/");
                key.put_slice(prefix);
            }
            Record::MemoryLimit(prefix) => {
                key.put_slice(b"memory/");
                key.put_slice(prefix);
            }
            Record::User(name) => {
                key.put_slice(b"user/");
                key.put_slice(name);
            }
            Record::Library(name) => {
                key.put_slice(b"library/");
                key.put_slice(name);
            }
            Record::Partition(number) => key.put_slice(format!("partition/{number:08x}").as_bytes()),
        }
        key.freeze()
    }

    pub fn from_key(key: &[u8]) -> Option<Record> {
        let hexadecimal = |digits: &[u8]| u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok();
        let record = match key {
            b"epoch" => Record::Epoch,
            b"settings" => Record::Settings,
            b"voters" => Record::Voters,
            b"partitions-wanted" => Record::PartitionsWanted,
            b"abandoned" => Record::Abandoned,
            b"automatic-factor" => Record::AutomaticFactor,
            b"reservations" => Record::Reservations,
            b"split" => Record::Split,
            b"parents" => Record::Parents,
            b"growth" => Record::Growth,
            b"gathered" => Record::Gathered,
            b"scan-restarts" => Record::ScanRestarts,
            b"keyspaces-numbered" => Record::KeyspacesNumbered,
            b"told" => Record::NotificationFilter,
            b"former-copies" => Record::FormerCopies,
            b"keyspace-moves" => Record::KeyspaceMoves,
            b"feeds" => Record::Feeds,
            b"deleted-users" => Record::DeletedUsers,
            b"ack-regions-suspended" => Record::AckRegionsSuspended,
            b"imports" => Record::Imports,
            b"passwords" => Record::Passwords,
            b"parameters" => Record::Parameters,
            b"regions" => Record::Regions,
            b"evict-for-copies" => Record::EvictForCopies,
            b"home" => Record::Home,
            b"ack-regions" => Record::AckRegions,
            b"raised-ack-regions" => Record::RaisedAckRegions,
            b"witnesses" => Record::WitnessNodes,
            b"backup-checkpoints" => Record::BackupCheckpoints,
            b"move-checkpoint" => Record::MoveCheckpoint,
            b"last-backup" => Record::LastBackup,
            b"first-folder" => Record::FirstFolder,
            b"local-reads" => Record::LocalReads,
            b"version" => Record::Version,
            _ => {
                let (kind, rest) = key.split_at(key.iter().position(|&byte| byte == b'/')? + 1);
                match kind {
                    b"member/" => Record::Member(NodeId(hexadecimal(rest)?)),
                    b"removed/" => Record::Removed(NodeId(hexadecimal(rest)?)),
                    b"keyspace/" => Record::Keyspace(Bytes::copy_from_slice(rest)),
                    b"read/" => Record::Read(Bytes::copy_from_slice(rest)),
                    b"memory/" => Record::MemoryLimit(Bytes::copy_from_slice(rest)),
                    b"user/" => Record::User(Bytes::copy_from_slice(rest)),
                    b"library/" => Record::Library(Bytes::copy_from_slice(rest)),
                    b"regions/" => Record::RegionPolicy(hexadecimal(rest)?.try_into().ok()?),
                    b"group/" => Record::Group(PartitionId(hexadecimal(rest)?.try_into().ok()?)),
                    b"raft/" => Record::RaftGroup(PartitionId(hexadecimal(rest)?.try_into().ok()?)),
                    b"primaries/" => Record::ReplicaSet(PartitionId(hexadecimal(rest)?.try_into().ok()?)),
                    b"readers/" => Record::ReadReplicas(PartitionId(hexadecimal(rest)?.try_into().ok()?)),
                    b"partition/" => Record::Partition(hexadecimal(rest)?.try_into().ok()?),
                    _ => return None,
                }
            }
        };
        (record.key() == key).then_some(record)
    }

    /// Returns the record's encoded value in `catalogue`, or `None` if it is absent.
    pub fn value(&self, catalogue: &Catalogue) -> Option<Bytes> {
        match self {
            Record::Epoch => (catalogue.epoch > 0).then(|| encode(&catalogue.epoch)),
            Record::Settings => Some(encode(&catalogue.settings)),
            Record::Voters => Some(encode(&catalogue.voters)),
            Record::Member(id) => catalogue.members.get(id).map(encode),
            Record::Removed(id) => catalogue.removed.get(id).map(encode),
            Record::Abandoned => (!catalogue.abandoned.is_empty()).then(|| encode(&catalogue.abandoned)),
            Record::AutomaticFactor => catalogue.min_automatic_factor.as_ref().map(encode),
            Record::Keyspace(prefix) => catalogue.keyspaces.get(prefix).map(encode_keyspace),
            Record::Read(prefix) => catalogue.reads.get(prefix).map(encode),
            Record::MemoryLimit(prefix) => catalogue.memory_limits.get(prefix).map(encode),
            Record::User(name) => catalogue.users.get(name).map(|text| encode(&&text[..])),
            Record::Library(name) => catalogue.libraries.get(name).map(|text| encode(&&text[..])),
            Record::Partition(number) => catalogue.partitions.get(*number as usize).map(encode),
            Record::PartitionsWanted => {
                (catalogue.target_partitions > 0).then(|| encode(&catalogue.target_partitions))
            }
            Record::Reservations => Some(&catalogue.reservations).filter(|all| !all.is_empty()).map(encode),
            Record::Split => catalogue.split.as_ref().map(encode),
            Record::Growth => catalogue.is_founded_small.then_some(Bytes::from_static(GROWTH)),
            Record::Gathered => (!catalogue.gathered.is_empty()).then(|| encode(&catalogue.gathered)),
            Record::ScanRestarts => (catalogue.scan_restarts > 0).then(|| encode(&catalogue.scan_restarts)),
            Record::Group(number) => catalogue.groups.primary(*number).map(encode_group),
            Record::RaftGroup(number) => catalogue.groups.raft(*number).map(encode),
            Record::FirstFolder => catalogue.first_folder.as_ref().map(encode),
            Record::ReplicaSet(number) => catalogue.groups.merged(*number).map(encode_replica_set),
            Record::ReadReplicas(number) => catalogue.read_replicas.get(number).map(encode),
            Record::KeyspacesNumbered => {
                (catalogue.keyspaces_numbered > 0).then(|| encode(&catalogue.keyspaces_numbered))
            }
            Record::FormerCopies => {
                (catalogue.former_copies != Default::default()).then(|| encode(&catalogue.former_copies))
            }
            Record::KeyspaceMoves => {
                (catalogue.keyspace_moves != Default::default()).then(|| encode(&catalogue.keyspace_moves))
            }
            Record::LocalReads => (!catalogue.local_reads.is_empty()).then(|| encode(&catalogue.local_reads)),
            Record::Imports => (!catalogue.imports.is_empty()).then(|| encode(&catalogue.imports)),
            Record::Feeds => (!catalogue.feeds.is_empty()).then(|| encode(&catalogue.feeds)),
            Record::DeletedUsers => catalogue.may_have_deleted_users.then(|| encode(&true)),
            Record::AckRegionsSuspended => catalogue.is_ack_regions_suspended.then(|| encode(&true)),
            Record::Passwords => (!catalogue.passwords.is_empty()).then(|| encode(&catalogue.passwords)),
            Record::Parameters => {
                Some(&catalogue.parameters).filter(|it| **it != Default::default()).map(encode)
            }
            Record::NotificationFilter => {
                (!catalogue.notification_filter.is_empty()).then(|| encode(&catalogue.notification_filter))
            }
            Record::Regions => (!catalogue.regions.is_empty()).then(|| encode(&catalogue.regions)),
            Record::EvictForCopies => {
                Some(&catalogue.evict_for_copies).filter(|it| **it != Default::default()).map(encode)
            }
            Record::Home => (catalogue.home != Default::default()).then(|| encode(&catalogue.home)),
            Record::AckRegions => catalogue.ack_regions.as_ref().map(encode),
            Record::RaisedAckRegions => {
                Some(&catalogue.raised_ack_regions).filter(|it| !it.is_empty()).map(encode)
            }
            Record::WitnessNodes => {
                (!catalogue.witness_nodes.is_empty()).then(|| encode(&catalogue.witness_nodes))
            }
            Record::RegionPolicy(number) => catalogue.region_policies.get(number).map(encode),
            Record::BackupCheckpoints => {
                Some(&catalogue.checkpoints.backups).filter(|all| !all.is_empty()).map(encode)
            }
            Record::MoveCheckpoint => {
                Some(&catalogue.checkpoints.keyspace_move).filter(|one| one.attempt > 0).map(encode)
            }
            Record::LastBackup => {
                (catalogue.last_backup != Default::default()).then(|| encode(&catalogue.last_backup))
            }
            Record::Version => (catalogue.version > Version::V1).then(|| encode(&catalogue.version)),
            Record::Parents => (!catalogue.parents.is_empty()).then(|| encode(&catalogue.parents)),
        }
    }

    pub fn all(catalogue: &Catalogue) -> Vec<Record> {
        let members = catalogue.members.keys().map(|id| Record::Member(*id));
        let removed = catalogue.removed.keys().map(|id| Record::Removed(*id));
        let keyspaces = catalogue.keyspaces.keys().map(|prefix| Record::Keyspace(prefix.clone()));
        let reads = catalogue.reads.keys().map(|prefix| Record::Read(prefix.clone()));
        let memory_limits = catalogue.memory_limits.keys().map(|prefix| Record::MemoryLimit(prefix.clone()));
        let users = catalogue.users.iter().map(|(name, _)| Record::User(name.clone()));
        let libraries = catalogue.libraries.keys().map(|name| Record::Library(name.clone()));
        let partitions = (0..catalogue.partitions.len() as u32).map(Record::Partition);
        let single = [Record::Epoch, Record::Settings, Record::Voters];
        let groups = BTreeSet::from_iter(catalogue.groups.all().map(|(id, group)| group.record(id)));
        let read_replicas = catalogue.read_replicas.keys().map(|number| Record::ReadReplicas(*number));
        let optional = [
            Record::Abandoned,
            Record::AutomaticFactor,
            Record::PartitionsWanted,
            Record::Reservations,
            Record::Split,
            Record::Parents,
            Record::Growth,
            Record::KeyspacesNumbered,
            Record::Gathered,
            Record::ScanRestarts,
            Record::NotificationFilter,
            Record::KeyspaceMoves,
            Record::FormerCopies,
            Record::Feeds,
            Record::DeletedUsers,
            Record::AckRegionsSuspended,
            Record::Imports,
            Record::Passwords,
            Record::Parameters,
            Record::LastBackup,
            Record::FirstFolder,
            Record::LocalReads,
            Record::BackupCheckpoints,
            Record::MoveCheckpoint,
            Record::Regions,
            Record::WitnessNodes,
            Record::AckRegions,
            Record::RaisedAckRegions,
            Record::Home,
            Record::EvictForCopies,
            Record::Version,
        ];
        let optional = optional.into_iter().filter(|record| record.value(catalogue).is_some());
        single
            .into_iter()
            .chain(optional)
            .chain(members)
            .chain(removed)
            .chain(keyspaces)
            .chain(reads)
            .chain(memory_limits)
            .chain(catalogue.region_policies.keys().copied().map(Record::RegionPolicy))
            .chain(users)
            .chain(libraries)
            .chain(partitions)
            .chain(groups)
            .chain(read_replicas)
            .collect()
    }
}

fn encode<T: Serialize>(value: &T) -> Bytes {
    encode_as(VERSION, value)
}

fn encode_as<T: Serialize>(version: u8, value: &T) -> Bytes {
    let bytes = postcard::to_extend(value, vec![version]);
    Bytes::from(bytes.expect("numbers, strings and lists can always be encoded"))
}

fn encode_keyspace(keyspace: &Keyspace) -> Bytes {
    let (is_relaxed, is_min_automatic) = match keyspace.policy {
        Policy::PrimaryReplica { options, .. } => (options.relaxed, options.is_min_automatic),
        _ => (false, false),
    };
    match keyspace.policy.groups() {
        groups if is_min_automatic => encode_as(VERSION_AUTOMATIC_MIN, &(keyspace, is_relaxed, groups)),
        0 if is_relaxed => encode_as(VERSION_RELAXED, keyspace),
        0 => encode(keyspace),
        groups => encode_as(VERSION_GROUPS, &(keyspace, is_relaxed, groups)),
    }
}

fn decode_keyspace(record: &Record, bytes: &[u8]) -> Result<Keyspace, RecordError> {
    let (mut keyspace, is_relaxed, groups): (Keyspace, bool, u32) = match bytes.first() {
        Some(&version @ (VERSION_GROUPS | VERSION_AUTOMATIC_MIN)) => decode_as(version, record, bytes)?,
        Some(&VERSION_RELAXED) => (decode_as(VERSION_RELAXED, record, bytes)?, true, 0),
        _ => (decode(record, bytes)?, false, 0),
    };
    keyspace.policy.set_groups(groups);
    if let Policy::PrimaryReplica { options, .. } = &mut keyspace.policy {
        options.relaxed = is_relaxed;
        options.is_min_automatic = bytes.first() == Some(&VERSION_AUTOMATIC_MIN);
    }
    Ok(keyspace)
}

/// Stores a policy as a keyspace's record does, because its serde form omits options.
pub(super) mod optional_policy {
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

    use super::{Bytes, Keyspace, Policy, Record, decode_keyspace, encode_keyspace};

    pub fn serialize<S: Serializer>(policy: &Option<Policy>, serializer: S) -> Result<S::Ok, S::Error> {
        policy
            .clone()
            .map(|policy| encode_keyspace(&Keyspace { policy, created_epoch: 0 }))
            .serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Policy>, D::Error> {
        let Some(bytes) = Option::<Bytes>::deserialize(deserializer)? else { return Ok(None) };
        let keyspace =
            decode_keyspace(&Record::KeyspaceMoves, &bytes).map_err(|error| de::Error::custom(error.0))?;
        Ok(Some(keyspace.policy))
    }
}

fn encode_group(group: &Configuration) -> Bytes {
    match group.dismissed.is_empty() {
        true => encode(group),
        false => encode_as(VERSION_DISMISSED, &(group, &group.dismissed)),
    }
}

fn decode_group(record: &Record, bytes: &[u8]) -> Result<Configuration, RecordError> {
    if bytes.first() != Some(&VERSION_DISMISSED) {
        return decode(record, bytes);
    }
    let (group, dismissed): (Configuration, Vec<NodeId>) = decode_as(VERSION_DISMISSED, record, bytes)?;
    Ok(Configuration { dismissed, ..group })
}

fn encode_replica_set(set: &ReplicaSet) -> Bytes {
    match set.replaced {
        0 => encode(set),
        replaced => encode_as(VERSION_REPLACED, &(set, replaced)),
    }
}

pub(super) fn decode_replica_set(record: &Record, bytes: &[u8]) -> Result<ReplicaSet, RecordError> {
    if bytes.first() != Some(&VERSION_REPLACED) {
        // Records written before former quorums were tracked lack the trailing fields.
        return decode(record, bytes).or_else(|_| decode(record, &[bytes, &[0, 0]].concat()));
    }
    let (set, replaced): (ReplicaSet, u64) = decode_as(VERSION_REPLACED, record, bytes)?;
    Ok(ReplicaSet { replaced, ..set })
}

pub(super) fn decode<T: DeserializeOwned>(record: &Record, bytes: &[u8]) -> Result<T, RecordError> {
    decode_as(VERSION, record, bytes)
}

fn decode_as<T: DeserializeOwned>(version: u8, record: &Record, bytes: &[u8]) -> Result<T, RecordError> {
    let value = match bytes.split_first() {
        Some((&found, rest)) if found == version => postcard::take_from_bytes(rest).ok(),
        _ => None,
    };
    match value {
        Some((value, [])) => Ok(value),
        _ => Err(RecordError(format!(
            "catalogue record '{}' was written by another version",
            record.key().escape_ascii()
        ))),
    }
}

/// 0 if the table holds no catalogue.
pub fn epoch_of(table: &Table) -> Result<u64, RecordError> {
    match table.get(b"epoch").map(|entry| entry.value) {
        Some(ValueRef::String(bytes)) => decode(&Record::Epoch, bytes),
        Some(ValueRef::Collection(_)) => {
            Err(RecordError("the catalogue's epoch is not a valid record".into()))
        }
        _ => Ok(0),
    }
}

/// Decodes the epoch record's value, as returned by `GET`.
pub fn read_epoch(bytes: &[u8]) -> Result<u64, RecordError> {
    decode(&Record::Epoch, bytes)
}

pub fn load(table: &Table) -> Result<Catalogue, RecordError> {
    decode_all(table.entries_from(0).map(|(_, entry)| entry), UserRecords::default())
}

/// Loads one table again and again, without reading the users that have not changed.
#[derive(Debug, Default)]
pub struct Reader {
    users: UserRecords,
    /// The keys of all other records.
    keys: BTreeSet<Bytes>,
}

impl Reader {
    /// `changed` are the keys written or deleted since the last call, if they are known.
    pub fn load(
        &mut self,
        table: &Table,
        changed: Option<BTreeSet<Bytes>>,
    ) -> Result<Catalogue, RecordError> {
        let changed = changed.unwrap_or_else(|| {
            *self = Reader::default();
            table.entries_from(0).map(|(_, entry)| entry.key_bytes()).collect()
        });
        let mut users = Vec::new();
        for key in changed {
            match (table.get(&key), Record::from_key(&key)) {
                (Some(entry), Some(Record::User(_))) => users.push(entry),
                (None, Some(Record::User(name))) => self.users.remove(&name),
                (Some(_), _) => _ = self.keys.insert(key),
                (None, _) => _ = self.keys.remove(&key),
            }
        }
        let others = self.keys.iter().filter_map(|key| table.get(key));
        let catalogue = decode_all(others.chain(users), self.users.clone())?;
        self.users = catalogue.users.clone();
        Ok(catalogue)
    }
}

fn decode_all<'t>(
    entries: impl Iterator<Item = Entry<'t>>,
    users: UserRecords,
) -> Result<Catalogue, RecordError> {
    let mut catalogue = Catalogue { version: Version::V1, users, ..Catalogue::default() };
    let mut partitions: BTreeMap<u32, PartitionPlacement> = BTreeMap::new();
    for entry in entries {
        let key = entry.key_bytes();
        let unknown =
            || RecordError(format!("the catalogue holds an unknown record '{}'", key.escape_ascii()));
        let record = Record::from_key(&key).ok_or_else(unknown)?;
        let bytes = entry.value.as_string().ok_or_else(unknown)?;
        match &record {
            Record::Epoch => catalogue.epoch = decode(&record, bytes)?,
            Record::Settings => catalogue.settings = decode(&record, bytes)?,
            Record::LocalReads => catalogue.local_reads = decode(&record, bytes)?,
            Record::Abandoned => catalogue.abandoned = decode(&record, bytes)?,
            Record::AutomaticFactor => catalogue.min_automatic_factor = Some(decode(&record, bytes)?),
            Record::Voters => catalogue.voters = decode(&record, bytes)?,
            Record::Member(id) => {
                catalogue.members.insert(*id, decode::<Member>(&record, bytes)?);
            }
            Record::Removed(id) => {
                catalogue.removed.insert(*id, decode(&record, bytes)?);
            }
            Record::Keyspace(prefix) => {
                catalogue.keyspaces.insert(prefix.clone(), decode_keyspace(&record, bytes)?);
            }
            Record::Read(prefix) => {
                let level: Consistency = decode(&record, bytes)?;
                catalogue.reads.insert(prefix.clone(), level);
            }
            Record::MemoryLimit(prefix) => {
                catalogue.memory_limits.insert(prefix.clone(), decode(&record, bytes)?);
            }
            Record::User(name) => {
                let text: Vec<u8> = decode(&record, bytes)?;
                catalogue.users.insert(name.clone(), text.into());
            }
            Record::Library(name) => {
                let text: Vec<u8> = decode(&record, bytes)?;
                catalogue.libraries.insert(name.clone(), text.into());
            }
            Record::Partition(number) => {
                partitions.insert(*number, decode(&record, bytes)?);
            }
            Record::PartitionsWanted => catalogue.target_partitions = decode(&record, bytes)?,
            Record::Split => catalogue.split = Some(decode(&record, bytes)?),
            Record::Growth => catalogue.is_founded_small = true,
            Record::Parents => catalogue.parents = decode(&record, bytes)?,
            Record::Reservations => catalogue.reservations = decode(&record, bytes)?,
            Record::KeyspacesNumbered => catalogue.keyspaces_numbered = decode(&record, bytes)?,
            Record::FormerCopies => catalogue.former_copies = decode(&record, bytes)?,
            Record::KeyspaceMoves => catalogue.keyspace_moves = decode(&record, bytes)?,
            Record::Gathered => catalogue.gathered = decode(&record, bytes)?,
            Record::ScanRestarts => catalogue.scan_restarts = decode(&record, bytes)?,
            Record::Imports => catalogue.imports = decode(&record, bytes)?,
            Record::Feeds => catalogue.feeds = decode(&record, bytes)?,
            Record::DeletedUsers => catalogue.may_have_deleted_users = decode(&record, bytes)?,
            Record::AckRegionsSuspended => catalogue.is_ack_regions_suspended = decode(&record, bytes)?,
            Record::Passwords => catalogue.passwords = decode(&record, bytes)?,
            Record::Parameters => catalogue.parameters = decode(&record, bytes)?,
            Record::NotificationFilter => catalogue.notification_filter = decode(&record, bytes)?,
            Record::Regions => catalogue.regions = decode(&record, bytes)?,
            Record::EvictForCopies => catalogue.evict_for_copies = decode(&record, bytes)?,
            Record::Home => catalogue.home = decode(&record, bytes)?,
            Record::AckRegions => catalogue.ack_regions = Some(decode(&record, bytes)?),
            Record::RaisedAckRegions => catalogue.raised_ack_regions = decode(&record, bytes)?,
            Record::WitnessNodes => catalogue.witness_nodes = decode(&record, bytes)?,
            Record::RegionPolicy(number) => {
                catalogue.region_policies.insert(*number, decode(&record, bytes)?);
            }
            Record::BackupCheckpoints => catalogue.checkpoints.backups = decode(&record, bytes)?,
            Record::MoveCheckpoint => catalogue.checkpoints.keyspace_move = decode(&record, bytes)?,
            Record::LastBackup => catalogue.last_backup = decode(&record, bytes)?,
            Record::FirstFolder => catalogue.first_folder = Some(decode(&record, bytes)?),
            Record::Version => catalogue.version = decode(&record, bytes)?,
            Record::RaftGroup(number) => {
                catalogue.groups.insert(*number, GroupRecord::Raft(decode(&record, bytes)?));
            }
            Record::Group(number) => {
                catalogue.groups.insert(*number, GroupRecord::PrimaryReplica(decode_group(&record, bytes)?));
            }
            Record::ReadReplicas(number) => {
                catalogue.read_replicas.insert(*number, decode(&record, bytes)?);
            }
            Record::ReplicaSet(number) => {
                catalogue.groups.insert(*number, GroupRecord::Merged(decode_replica_set(&record, bytes)?));
            }
        }
    }
    if partitions.keys().copied().ne(0..partitions.len() as u32) {
        return Err(RecordError("the catalogue's partition numbers have gaps".into()));
    }
    catalogue.partitions = partitions.into_values().collect();
    Ok(catalogue)
}
