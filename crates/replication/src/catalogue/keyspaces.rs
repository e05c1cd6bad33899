//! Applies the changes that create, alter and drop keyspaces and reconfigure their groups.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_core::PartitionId;
use consort_data::Eviction;
use consort_raft::group::{Acknowledgement, Configuration, PrimaryReplica};

use super::change::{Refusal, no_keyspace, refuse};
use super::{Catalogue, DEFAULT_PARTITIONS, Record};
use crate::model::consistency::Consistency;
use crate::model::memory_limit::MemoryLimit;
use crate::model::placement::Placement;
use crate::model::policy::{Keyspace, Policy};
use crate::model::replica_set::{Leaderless, Level, MultiPrimary, ReplicaSet, Replicas};
use crate::model::version::Version;

const MAX_PREFIX_BYTES: usize = 512;
const MAX_KEYSPACES: usize = 10_000;
/// The lifetime limit on keyspaces with their own groups, because keyspace numbers are never reused.
const MAX_KEYSPACE_NUMBER: u16 = (1 << 15) - 2;
/// The maximum number of earlier R and W settings that a group's replicas may still be using.
const MAX_FORMER_QUORUMS: usize = 16;

pub(super) fn create_keyspace(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    prefix: &Bytes,
    policy: &Policy,
) -> Result<(), Refusal> {
    if prefix.len() > MAX_PREFIX_BYTES {
        return refuse(format!("a prefix must not exceed {MAX_PREFIX_BYTES} bytes"));
    }
    if catalogue.keyspaces.contains_key(prefix) {
        return refuse("a keyspace with this prefix already exists");
    }
    if catalogue.keyspaces.len() >= MAX_KEYSPACES {
        return refuse(format!("the limit of {MAX_KEYSPACES} keyspaces has been reached"));
    }
    let mut policy = policy.clone();
    match &mut policy {
        Policy::Raft => {}
        Policy::PrimaryReplica { number, options } => {
            *number = create_groups(catalogue, touched, options)?;
            options.groups = 0;
        }
        Policy::MultiPrimary { number, options } => {
            *number = create_multi_primary_set(catalogue, touched, options)?
        }
        Policy::Leaderless { number, options } => {
            *number = create_leaderless_sets(catalogue, touched, options)?
        }
    }
    let keyspace = Keyspace { policy, created_epoch: catalogue.epoch + 1 };
    catalogue.keyspaces.insert(prefix.clone(), keyspace);
    touched.insert(Record::Keyspace(prefix.clone()));
    Ok(())
}

pub(super) fn alter_keyspace(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    prefix: &Bytes,
    policy: &Policy,
) -> Result<(), Refusal> {
    let Some(keyspace) = catalogue.keyspaces.get_mut(prefix) else { return no_keyspace(prefix) };
    if keyspace.policy.strategy() != policy.strategy() {
        return refuse(format!(
            "the keyspace uses the {} strategy, which cannot be changed: create another \
                         keyspace, copy the keys, and drop this one",
            keyspace.policy.strategy().name()
        ));
    }
    let mut policy = policy.clone();
    if let (Policy::PrimaryReplica { number, options }, former) = (&mut policy, &keyspace.policy) {
        *number = former.number();
        let (number, options) = (*number, *options);
        keyspace.policy = policy;
        touched.insert(Record::Keyspace(prefix.clone()));
        return alter_groups(catalogue, touched, number, &options);
    }
    if let (Policy::MultiPrimary { number, options }, former) = (&mut policy, &keyspace.policy) {
        if matches!(former, Policy::MultiPrimary { options: previous, .. } if previous.counters != options.counters)
        {
            return refuse(
                "COUNTERS cannot be changed, because every write to a counter determines its \
                             escrow; create another keyspace, copy the keys, and drop this one",
            );
        }
        *number = former.number();
        check_replicas(catalogue.members.len(), options)?;
    }
    if let (Policy::Leaderless { number, options }, former) = (&mut policy, &keyspace.policy) {
        *number = former.number();
        let (number, options) = (*number, *options);
        keyspace.policy = policy;
        touched.insert(Record::Keyspace(prefix.clone()));
        return alter_leaderless_sets(catalogue, touched, number, &options);
    }
    keyspace.policy = policy;
    touched.insert(Record::Keyspace(prefix.clone()));
    Ok(())
}

pub(super) fn drop_keyspace(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    prefix: &Bytes,
) -> Result<(), Refusal> {
    if prefix.is_empty() {
        return refuse("the default keyspace cannot be dropped");
    }
    let Some(dropped) = catalogue.keyspaces.remove(prefix) else { return no_keyspace(prefix) };
    let groups: Vec<PartitionId> =
        catalogue.groups_of(dropped.policy.number()).map(|(partition, _)| partition).collect();
    for partition in groups {
        catalogue.groups.remove(&partition);
        catalogue.read_replicas.remove(&partition);
        touched.extend([Record::Group(partition), Record::ReadReplicas(partition)]);
    }
    let replica_sets: Vec<PartitionId> =
        catalogue.replica_sets_of(dropped.policy.number()).map(|(partition, _)| partition).collect();
    for partition in replica_sets {
        catalogue.replica_sets.remove(&partition);
        touched.insert(Record::ReplicaSet(partition));
    }
    touched.insert(Record::Keyspace(prefix.clone()));
    if catalogue.reads.remove(prefix).is_some() {
        touched.insert(Record::Read(prefix.clone()));
    }
    if catalogue.memory_limits.remove(prefix).is_some() {
        touched.insert(Record::MemoryLimit(prefix.clone()));
    }
    Ok(())
}

pub(super) fn set_memory_limit(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    prefix: &Bytes,
    limit: MemoryLimit,
) -> Result<(), Refusal> {
    let Some(keyspace) = catalogue.keyspaces.get(prefix) else { return no_keyspace(prefix) };
    if !limit.is_set() && !catalogue.memory_limits.contains_key(prefix) {
        return Ok(());
    }
    catalogue.version.require(Version::V2, "a memory limit or eviction policy").map_err(Refusal)?;
    if limit.max_bytes > MemoryLimit::MAX_BYTES {
        return refuse("MAXMEMORY is out of range");
    }
    let evicts = limit.eviction != Eviction::Never;
    if evicts && matches!(keyspace.policy, Policy::MultiPrimary { .. } | Policy::Leaderless { .. }) {
        return refuse(format!(
            "a {} keyspace cannot evict: every replica would choose other keys, each deletion would apply \
             on all of them, and a replica that is cut off could delete keys that are in use elsewhere; use \
             MAXMEMORY with EVICT noeviction, or the strategy raft or primary-replica",
            keyspace.policy.strategy().name()
        ));
    }
    if evicts && limit.max_bytes == 0 && !prefix.is_empty() {
        return refuse(format!(
            "EVICT {} needs MAXMEMORY; to remove the limit, use MAXMEMORY 0 EVICT noeviction",
            limit.eviction.name()
        ));
    }
    match limit.is_set() || prefix.is_empty() {
        true => catalogue.memory_limits.insert(prefix.clone(), limit),
        false => catalogue.memory_limits.remove(prefix),
    };
    touched.insert(Record::MemoryLimit(prefix.clone()));
    Ok(())
}

pub(super) fn set_read_level(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    prefix: &Bytes,
    policy: &Policy,
    read: Option<Consistency>,
) -> Result<(), Refusal> {
    let is_sloppy = matches!(policy, Policy::Leaderless { options, .. } if options.sloppy);
    if let Some(text) = read.and_then(|level| level.refusal(policy.strategy(), is_sloppy)) {
        return refuse(text.trim_start_matches("ERR "));
    }
    let former = match read {
        Some(level) => catalogue.reads.insert(prefix.clone(), level),
        None => catalogue.reads.remove(prefix),
    };
    if former != read {
        touched.insert(Record::Read(prefix.clone()));
    }
    Ok(())
}

/// Sorted. If `groups` is 0, there is one range per partition.
fn slot_ranges(catalogue: &Catalogue, groups: u32) -> Vec<(u16, u16)> {
    let cut = Placement::with_equal_ranges(groups).partitions;
    let records = if groups == 0 { &catalogue.partitions } else { &cut }.iter();
    let mut slot_ranges: Vec<(u16, u16)> =
        records.map(|record| (record.first_slot, record.last_slot)).collect();
    slot_ranges.sort_unstable();
    slot_ranges
}

/// Returns the new `primary-replica` keyspace's number.
fn create_groups(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    options: &PrimaryReplica,
) -> Result<u16, Refusal> {
    check_options(catalogue, options)?;
    let number = next_number(catalogue, touched)?;
    for (position, slots) in (0..).zip(slot_ranges(catalogue, options.groups)) {
        let partition = PartitionId::of_keyspace(number, position);
        let replicas = catalogue.desired_group_nodes(partition, slots, options.replicas);
        let founding = Configuration::initial(slots, replicas, options.acknowledgement);
        catalogue.groups.insert(partition, founding);
        touched.insert(Record::Group(partition));
    }
    Ok(number)
}

fn next_number(catalogue: &mut Catalogue, touched: &mut BTreeSet<Record>) -> Result<u16, Refusal> {
    if catalogue.keyspaces_numbered >= MAX_KEYSPACE_NUMBER {
        return refuse(format!(
            "the lifetime limit of {MAX_KEYSPACE_NUMBER} keyspaces with their own groups has been reached"
        ));
    }
    catalogue.keyspaces_numbered += 1;
    touched.insert(Record::KeyspacesNumbered);
    Ok(catalogue.keyspaces_numbered)
}

/// Returns the keyspace number.
fn create_multi_primary_set(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    options: &MultiPrimary,
) -> Result<u16, Refusal> {
    check_replicas(catalogue.members.len(), options)?;
    let number = next_number(catalogue, touched)?;
    let partition = PartitionId::of_keyspace(number, 0);
    let nodes = super::plan::multi_primary_nodes(catalogue, options.replicas, &[]);
    catalogue.replica_sets.insert(partition, ReplicaSet::founding(&nodes, options.counters));
    touched.insert(Record::ReplicaSet(partition));
    Ok(number)
}

/// Creates one replica set per partition. Sets never split, so a cluster that may grow gets as many as it
/// would have partitions. Returns the keyspace number.
fn create_leaderless_sets(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    options: &Leaderless,
) -> Result<u16, Refusal> {
    check_quorums(catalogue, options)?;
    let number = next_number(catalogue, touched)?;
    let may_grow = catalogue.growth.is_some() && catalogue.partitions.len() < DEFAULT_PARTITIONS as usize;
    let sets = if may_grow { DEFAULT_PARTITIONS } else { 0 };
    for (position, slots) in (0..).zip(slot_ranges(catalogue, sets)) {
        let nodes = super::plan::leaderless_nodes(catalogue, slots.0, options.replicas);
        let partition = PartitionId::of_keyspace(number, position);
        catalogue.replica_sets.insert(partition, ReplicaSet::founding_leaderless(&nodes, slots, *options));
        touched.insert(Record::ReplicaSet(partition));
    }
    Ok(number)
}

fn alter_leaderless_sets(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    number: u16,
    options: &Leaderless,
) -> Result<(), Refusal> {
    // REPLICAS cannot change, and exceeds the number of nodes after a forced recovery.
    check_levels(catalogue, options)?;
    let previous = catalogue.replica_sets_of(number).find_map(|(_, group)| group.leaderless);
    if previous.is_some_and(|previous| previous.replicas != options.replicas) {
        return refuse(
            "REPLICAS of a leaderless keyspace cannot be changed, because the quorums of in-flight reads \
             and writes would not intersect; create another keyspace, copy the keys, and drop this one",
        );
    }
    for (partition, group) in catalogue.replica_sets.range_mut(PartitionId::all_of_keyspace(number)) {
        if group.former_quorums.len() >= MAX_FORMER_QUORUMS {
            return refuse(
                "R and W were changed too often while a replica was unreachable, and not all replicas have \
                 confirmed the current values: wait until it is back",
            );
        }
        group.alter(*options);
        touched.insert(Record::ReplicaSet(*partition));
    }
    Ok(())
}

pub(super) fn check_quorums(catalogue: &Catalogue, options: &Leaderless) -> Result<(), Refusal> {
    let members = catalogue.members.len();
    if options.replicas as usize > members {
        return refuse(format!("REPLICAS {} exceeds the {members} nodes of the cluster", options.replicas));
    }
    check_levels(catalogue, options)
}

fn check_levels(catalogue: &Catalogue, options: &Leaderless) -> Result<(), Refusal> {
    let copies = options.copies(catalogue.settings.replication_factor);
    for (name, level) in [("R", options.read), ("W", options.write)] {
        if let Level::Count(count) = level
            && (count == 0 || count as usize > copies)
        {
            return refuse(format!(
                "{name} {count} is out of range: there are {copies} replicas; {name} must be from 1 to \
                 {copies}, or ONE, QUORUM, ALL or LOCAL-QUORUM"
            ));
        }
    }
    Ok(())
}

fn check_replicas(members: usize, options: &MultiPrimary) -> Result<(), Refusal> {
    match options.replicas {
        Replicas::Count(count) if count as usize > members => {
            refuse(format!("REPLICAS {count} exceeds the {members} nodes of the cluster"))
        }
        _ => Ok(()),
    }
}

pub(super) fn update_replica_set(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    partition: PartitionId,
    next: &ReplicaSet,
) -> Result<(), Refusal> {
    let Some(record) = catalogue.replica_sets.get_mut(&partition) else {
        return refuse(format!("there is no merged group {:08x}", partition.0));
    };
    if next.version != record.version + 1 {
        return refuse("the group's replica set has changed in the meantime");
    }
    record.clone_from(next);
    touched.insert(Record::ReplicaSet(partition));
    Ok(())
}

pub(super) fn check_options(catalogue: &Catalogue, options: &PrimaryReplica) -> Result<(), Refusal> {
    let copies = catalogue.settings.replication_factor;
    if options.replicas > copies {
        return refuse(format!(
            "REPLICAS {} exceeds the replication factor of {copies}; change it with NODE SETTING \
             replication-factor",
            options.replicas
        ));
    }
    let copies = if options.replicas == 0 { copies } else { options.replicas };
    if let Acknowledgement::SemiSync(needed) = options.acknowledgement
        && (needed == 0 || needed >= copies)
    {
        return refuse(format!(
            "ACK semi-sync {needed} is out of range for {copies} copies: it must be from 1 to {}, not \
             counting the primary",
            copies.saturating_sub(1)
        ));
    }
    let partitions = catalogue.partitions.len();
    if options.groups as usize > partitions {
        return refuse(format!("GROUPS must be from 1 to the number of partitions, which is {partitions}"));
    }
    if options.min_in_sync == 0 || options.min_in_sync > copies {
        return refuse(format!("MIN-IN-SYNC must be from 1 to the number of copies, which is {copies}"));
    }
    if options.max_lag_bytes == 0 || options.max_lag_ms == 0 {
        return refuse("a lag limit must be at least 1");
    }
    Ok(())
}

/// Lowers each group's guaranteed acknowledgement level if the new options are weaker.
fn alter_groups(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    number: u16,
    options: &PrimaryReplica,
) -> Result<(), Refusal> {
    check_options(catalogue, options)?;
    for (partition, configuration) in catalogue.groups.range_mut(PartitionId::all_of_keyspace(number)) {
        if options.acknowledgement.rank() < configuration.guaranteed.rank() {
            configuration.guaranteed = options.acknowledgement;
            configuration.version += 1;
            touched.insert(Record::Group(*partition));
        }
    }
    Ok(())
}

pub(super) fn configure(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    partition: PartitionId,
    configuration: &Configuration,
) -> Result<(), Refusal> {
    let Some(record) = catalogue.groups.get_mut(&partition) else {
        return refuse(format!("there is no group {:08x}", partition.0));
    };
    if configuration.version != record.version + 1 {
        return refuse("the group's configuration has changed in the meantime");
    }
    record.clone_from(configuration);
    touched.insert(Record::Group(partition));
    Ok(())
}
