//! Catalogue changes: their validation, their effect, and the transaction that commits them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_data::{Command, MutationBuilder, Operation, Table, View};
use consort_raft::group::Configuration;
use consort_resp::known_error::NOT_IN_CATALOGUE;
use consort_types::{NodeId, PartitionId, Watch};

use super::failover::{Target, failover};
use super::feeds::{self, FeedChange};
use super::keyspace_moves::{self, MoveChange, MoveOrder};
use super::keyspaces::{
    alter_keyspace, check_options, check_quorums, configure, create_keyspace, drop_keyspace,
    set_memory_limit, set_read_level, update_replica_set,
};
use super::{
    Catalogue, Member, MemberState, Record, Report, Settings, libraries, read_replicas, rebuild, regions,
    upgrade,
};
use crate::model::consistency::Consistency;
use crate::model::local_reads::LocalReads;
use crate::model::memory_limit::MemoryLimit;
use crate::model::placement::{PartitionPlacement, ReadReplica, Split};
use crate::model::policy::Policy;
use crate::model::refusal;
use crate::model::regions::RegionPolicy;
use crate::model::replica_set::ReplicaSet;
use crate::model::request::Call;
use crate::model::version::{Version, VersionTooOld};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Installs the first catalogue of a new cluster.
    Found(Box<Catalogue>),
    Join {
        node: NodeId,
        member: Member,
        /// The node's previous id, if it is rejoining after losing its disk.
        replaces: Option<NodeId>,
    },
    /// Makes sure that `node`'s request to be rebuilt as `requested` is never admitted.
    WithdrawRebuild {
        node: NodeId,
        requested: NodeId,
    },
    /// Records a member's addresses and zone, on first contact or after they change.
    Introduce {
        node: NodeId,
        client: String,
        peer: String,
        zone: String,
        format: u64,
    },
    State {
        node: NodeId,
        state: MemberState,
    },
    Weight {
        node: NodeId,
        weight: u32,
    },
    /// Permanently removes a member that holds no replicas.
    Remove {
        node: NodeId,
    },
    /// Removes a dead member even if it holds the only complete copy of a merged keyspace.
    Abandon {
        node: NodeId,
    },
    /// Sets the desired catalogue voters.
    Voters(Vec<NodeId>),
    /// Sets the desired nodes of each partition, preferred leader first.
    Place(Vec<(PartitionId, Vec<NodeId>)>),
    /// Leaves a partition on its present nodes.
    CancelMove(PartitionId),
    /// Records a partition's actual membership. A report from the child of the current split completes the
    /// split.
    Settle(Report),
    Partitions(u32),
    /// Starts a split: the slots from `first_slot` on become a new partition.
    Split {
        partition: PartitionId,
        first_slot: u16,
    },
    Settings(Settings),
    /// Sets the factor, which then no longer rises by itself.
    ReplicationFactor(u32),
    CreateKeyspace {
        prefix: Bytes,
        policy: Policy,
        /// The default consistency level; `None` uses the strategy's default.
        read: Option<Consistency>,
        /// `None` places it anywhere, but is refused inside a keyspace with regions.
        regions: Option<RegionPolicy>,
    },
    AlterKeyspace {
        prefix: Bytes,
        policy: Policy,
        /// The default consistency level; `None` uses the strategy's default.
        read: Option<Consistency>,
        /// `None` keeps the current regions.
        regions: Option<RegionPolicy>,
    },
    LimitMemory {
        prefix: Bytes,
        limit: MemoryLimit,
    },
    LocalReads {
        prefix: Bytes,
        mode: LocalReads,
    },
    /// Sets the eviction policy of the default keyspace and keeps its `MAXMEMORY`.
    SetEviction(consort_data::Eviction),
    /// Applies all of the changes in order, or none.
    Sequence(Vec<Change>),
    /// Changes the primaries of a keyspace's groups.
    Failover {
        prefix: Bytes,
        target: Target,
    },
    /// Replaces group configurations. Each must have its group's next version.
    Configure(Vec<(PartitionId, Configuration)>),
    /// Replaces replica sets of merged keyspaces. Each must have its group's next version.
    ReplicaSets(Vec<(PartitionId, ReplicaSet)>),
    /// Sets the read replicas of partitions or groups; an empty list removes them.
    ReadReplicas(Vec<(PartitionId, Vec<ReadReplica>)>),
    /// Sets the rules of users; `None` deletes the user.
    Users(BTreeMap<Bytes, Option<Bytes>>),
    Passwords(BTreeMap<NodeId, [u8; 32]>),
    Parameters(super::Parameters),
    /// Sets the source of function libraries; `None` deletes the library.
    Libraries(BTreeMap<Bytes, Option<Bytes>>),
    NotificationFilter(String),
    LastBackup(super::LastBackup),
    /// Sets or forgets the positions after which replicas keep changes for a backup.
    BackupCheckpoint(u64, Option<crate::model::checkpoint::BackupPositions>),
    /// Sets a member's region; an empty one clears it.
    Region {
        node: NodeId,
        region: String,
        is_witness: bool,
    },
    Home(super::Home),
    /// Whether a write waits for a second region.
    AckRegions(bool),
    /// Like `AckRegions(false)` during a fault. An alarm reminds of it once the fault has ended.
    SuspendAckRegions,
    AckRegionsInForce,
    /// The earlier writes of the keyspace with this number are in as many regions as its new ones.
    RegionsCaughtUp(u16),
    EvictForCopies(super::EvictForCopies),
    /// Activates cluster version `to`; `supported` is the newest version that each member has reported.
    Finalize {
        to: Version,
        supported: BTreeMap<NodeId, Version>,
    },
    /// Drops a keyspace. Its keys then map to the keyspace with the next shorter prefix.
    DropKeyspace {
        prefix: Bytes,
    },
    /// Creates empty groups for a keyspace that has lost all nodes of its regions.
    ReopenKeyspace {
        prefix: Bytes,
    },
    /// Stops writes under a prefix until its keyspace is created.
    ReservePrefix(Bytes),
    /// Ends the reservation that has this id.
    ReleasePrefix(u64),
    /// Uses up keyspace numbers, so that groups can be sealed against nodes that have missed a reservation.
    RaiseKeyspaceCount,
    KeyspaceMove(Box<MoveChange>),
    Feed(FeedChange),
    Import {
        prefix: Bytes,
        node: NodeId,
        step: super::ImportStep,
    },
    /// A step of a forced recovery.
    Recover(Box<super::Repair>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal(pub String);

impl From<VersionTooOld> for Refusal {
    fn from(error: VersionTooOld) -> Refusal {
        Refusal(error.to_string())
    }
}

impl From<Refusal> for refusal::Refusal {
    fn from(Refusal(reason): Refusal) -> refusal::Refusal {
        refusal::Refusal::generic(reason)
    }
}

pub(super) fn refuse<T>(text: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal(text.into()))
}

/// Ends the refusal of a join under a removed or withdrawn id. Joining nodes decode this text.
pub const RETIRED_ID: &str = "was removed or replaced and cannot rejoin";

const MAX_USERS: usize = 10_000;
const MAX_RULES_BYTES: usize = 64 << 10;
const MAX_USER_NAME_BYTES: usize = 256;
const MAX_MEMBERS: usize = 10_000;
/// One partition per slot.
const MAX_PARTITIONS: u32 = consort_data::slot::SLOTS as u32;

impl Change {
    /// Returns the new catalogue and the records that differ from `before`: none if the change is already in
    /// effect.
    pub fn apply(&self, before: &Catalogue) -> Result<(Catalogue, BTreeSet<Record>), Refusal> {
        if let Change::Found(first) = self {
            if before.epoch > 0 {
                return refuse("the catalogue already exists");
            }
            return Ok(((**first).clone(), Record::all(first).into_iter().collect()));
        }
        if before.epoch == 0 {
            return refuse("the catalogue does not exist yet");
        }
        let mut after = before.clone();
        let mut touched = BTreeSet::new();
        self.edit(&mut after, &mut touched)?;
        super::locality::follow_change(before, &mut after, &mut touched);
        super::ack_regions::follow_change(before, &mut after, &mut touched);
        super::min_in_sync::follow_change(&mut after, &mut touched);
        super::local_reads::prune(&mut after, &mut touched);
        super::imports::prune(&mut after, &mut touched);
        super::copies::prune_abandoned(&mut after, &mut touched);
        super::reservations::prune(&mut after, &mut touched);
        feeds::check_change(self, before, &after)?;
        super::ack_regions::check_change(self, before, &after)?;
        touched.retain(|record| record.value(&after) != record.value(before));
        upgrade::check_records(&after, &touched)?;
        if !touched.is_empty() {
            after.epoch += 1;
            touched.insert(Record::Epoch);
        }
        Ok((after, touched))
    }

    /// Returns the transaction that applies this change if `before` is still current, or `None` if the change
    /// is already in effect. Its reply is a null array if the catalogue has changed since, and an array
    /// otherwise.
    pub fn call(&self, before: &Catalogue) -> Result<Option<Call>, Refusal> {
        let (after, touched) = self.apply(before)?;
        if touched.is_empty() {
            return Ok(None);
        }
        let command = |arguments: Vec<Bytes>| {
            let command = Command::lookup(&arguments[0]).expect("SET and DEL are commands");
            (command, arguments)
        };
        let write = |record: &Record| match record.value(&after) {
            Some(value) => command(vec![Bytes::from_static(b"SET"), record.key(), value]),
            None => command(vec![Bytes::from_static(b"DEL"), record.key()]),
        };
        Ok(Some(guarded_transaction(before, touched.iter().map(write).collect())))
    }

    /// The keyspace move that the change starts, if any.
    pub fn move_order(&self) -> Option<&MoveOrder> {
        if let Change::Sequence(changes) = self {
            return changes.iter().find_map(Change::move_order);
        }
        let Change::KeyspaceMove(change) = self else { return None };
        if let MoveChange::Order(order) = &**change { Some(order) } else { None }
    }

    pub(super) fn edit(
        &self,
        catalogue: &mut Catalogue,
        touched: &mut BTreeSet<Record>,
    ) -> Result<(), Refusal> {
        match self {
            Change::Found(_) => unreachable!("handled in apply"),
            Change::Join { node, member, replaces } => join(catalogue, touched, *node, member, *replaces),
            Change::Feed(change) => feeds::apply(catalogue, touched, change),
            Change::Import { prefix, node, step } => {
                super::imports::apply(catalogue, touched, (prefix, *node), *step)
            }
            Change::WithdrawRebuild { node, requested } => {
                rebuild::withdraw(catalogue, touched, *node, *requested)
            }
            Change::Introduce { node, client, peer, zone, format } => {
                let member = edit_member(catalogue, touched, *node)?;
                if member.format != 0 && member.format != *format {
                    return refuse(format!(
                        "node {:016x} was formatted as {:016x}, not {format:016x}",
                        node.0, member.format
                    ));
                }
                member.format = *format;
                member.client.clone_from(client);
                member.peer.clone_from(peer);
                member.zone.clone_from(zone);
                Ok(())
            }
            Change::State { node, state } => {
                let member = edit_member(catalogue, touched, *node)?;
                member.state = *state;
                if *state == MemberState::Active || *state == MemberState::Silent {
                    Ok(())
                } else {
                    check_enough_in_region(catalogue, *node)?;
                    shrink(catalogue, touched)
                }
            }
            Change::Weight { node, weight } => {
                edit_member(catalogue, touched, *node)?.weight = *weight;
                if *weight > 0 {
                    return check_enough_nodes(catalogue);
                }
                check_enough_in_region(catalogue, *node)?;
                shrink(catalogue, touched)
            }
            Change::Remove { node } => remove(catalogue, touched, *node),
            Change::Abandon { node } => super::copies::abandon(catalogue, touched, *node),
            Change::Voters(voters) => {
                if voters.is_empty() || voters.iter().any(|voter| !catalogue.members.contains_key(voter)) {
                    return refuse("catalogue voters must be members");
                }
                catalogue.voters.clone_from(voters);
                catalogue.voters.sort_unstable();
                touched.insert(Record::Voters);
                Ok(())
            }
            Change::Place(placements) => placements.iter().try_for_each(|(partition, to)| {
                if !to.iter().all(|node| catalogue.is_in_regions(partition.keyspace(), *node)) {
                    return refuse("a node is outside the keyspace's REGIONS");
                }
                place(catalogue, touched, *partition, to)
            }),
            Change::CancelMove(partition) => {
                catalogue.raft_record_mut(*partition).into_iter().for_each(|record| record.moving_to.clear());
                touched.insert(Record::of_raft(*partition));
                Ok(())
            }
            Change::Settle(report) => settle(catalogue, touched, report),
            Change::Partitions(wanted) => {
                let present = catalogue.partitions.len() as u32 + u32::from(catalogue.split.is_some());
                if *wanted < present || *wanted > MAX_PARTITIONS {
                    return refuse(format!(
                        "there are {present} partitions; the count can be raised up to {MAX_PARTITIONS}, \
                         but not lowered"
                    ));
                }
                catalogue.target_partitions = *wanted;
                touched.insert(Record::PartitionsWanted);
                Ok(())
            }
            Change::Split { partition, first_slot } => split(catalogue, touched, *partition, *first_slot),
            Change::Settings(settings) => {
                if settings.replication_factor == 0 || settings.concurrent_moves == 0 {
                    return refuse(
                        "the replication factor and the number of concurrent moves must be at least 1",
                    );
                }
                let former = std::mem::replace(&mut catalogue.settings, settings.clone()).replication_factor;
                touched.insert(Record::Settings);
                if settings.replication_factor == former {
                    return Ok(());
                }
                let is_lowered = settings.replication_factor < former;
                for (prefix, policy) in catalogue.policies().filter(|_| is_lowered) {
                    let checked = match policy {
                        Policy::PrimaryReplica { options, .. } => {
                            check_options(catalogue, options, &catalogue.region_policy(policy))
                        }
                        Policy::Leaderless { options, .. } => check_quorums(catalogue, options),
                        _ => Ok(()),
                    };
                    checked.map_err(|refusal| with_keyspace_context(prefix, refusal))?;
                }
                check_enough_nodes(catalogue)
            }
            Change::ReplicationFactor(factor) => {
                catalogue.min_automatic_factor = None;
                touched.insert(Record::AutomaticFactor);
                catalogue.change_to_factor(*factor).edit(catalogue, touched)
            }
            Change::Failover { prefix, target } => failover(catalogue, touched, prefix, target),
            Change::Configure(configurations) => {
                for (partition, configuration) in configurations {
                    configure(catalogue, touched, *partition, configuration)?;
                }
                Ok(())
            }
            Change::ReplicaSets(decided) => decided
                .iter()
                .try_for_each(|(partition, next)| update_replica_set(catalogue, touched, *partition, next)),
            Change::Users(changed) => set_users(catalogue, touched, changed),
            Change::Libraries(changed) => libraries::set(catalogue, touched, changed),
            Change::Passwords(hashes) => {
                catalogue.passwords.clone_from(hashes);
                touched.insert(Record::Passwords);
                Ok(())
            }
            Change::Parameters(parameters) => {
                catalogue.parameters.clone_from(parameters);
                touched.insert(Record::Parameters);
                Ok(())
            }
            Change::NotificationFilter(flags) => {
                catalogue.notification_filter.clone_from(flags);
                touched.insert(Record::NotificationFilter);
                Ok(())
            }
            Change::Region { node, region, is_witness } => {
                regions::set_member(catalogue, touched, *node, (region, *is_witness));
                Ok(())
            }
            Change::Home(home) => super::home::set(catalogue, touched, home),
            Change::AckRegions(is_on) => super::ack_regions::set(catalogue, touched, *is_on),
            Change::SuspendAckRegions => {
                catalogue.suspend_ack_regions();
                touched.extend([Record::AckRegions, Record::AckRegionsSuspended]);
                Ok(())
            }
            Change::EvictForCopies(when) => {
                catalogue.evict_for_copies = *when;
                touched.insert(Record::EvictForCopies);
                Ok(())
            }
            Change::AckRegionsInForce => {
                catalogue.ack_regions.iter_mut().for_each(|setting| setting.is_in_force = true);
                touched.insert(Record::AckRegions);
                Ok(())
            }
            Change::RegionsCaughtUp(keyspace) => {
                catalogue.raised_ack_regions.entry(*keyspace).and_modify(|rise| rise.is_in_force = true);
                touched.insert(Record::RaisedAckRegions);
                Ok(())
            }
            Change::BackupCheckpoint(id, positions) => {
                catalogue.checkpoints.set_backup(*id, positions.clone());
                touched.insert(Record::BackupCheckpoints);
                Ok(())
            }
            Change::LastBackup(last) => {
                catalogue.last_backup = *last;
                touched.insert(Record::LastBackup);
                if catalogue.first_folder.is_none() {
                    let mut formats = catalogue.members.values().map(|member| member.format);
                    catalogue.first_folder = formats.find(|format| *format != 0);
                    touched.extend(catalogue.first_folder.map(|_| Record::FirstFolder));
                }
                Ok(())
            }
            Change::Finalize { to, supported } => upgrade::finalize(catalogue, touched, *to, supported),
            Change::ReadReplicas(decided) => read_replicas::set(catalogue, touched, decided),
            Change::ReservePrefix(prefix) => super::reservations::reserve(catalogue, touched, prefix),
            Change::RaiseKeyspaceCount => super::reservations::raise_count(catalogue, touched),
            Change::ReleasePrefix(id) => {
                super::reservations::release(catalogue, touched, *id);
                Ok(())
            }
            Change::CreateKeyspace { prefix, policy, read, regions } => {
                catalogue.keyspace_moves.check_unrelated(prefix)?;
                catalogue.keyspace_moves.forget_failure(touched, prefix);
                create_keyspace(catalogue, touched, prefix, policy, regions.as_ref())?;
                set_read_level(catalogue, touched, prefix, policy, *read)
            }
            Change::AlterKeyspace { prefix, policy, read, regions } => {
                catalogue.keyspace_moves.check_not_moving(prefix)?;
                catalogue.keyspace_moves.forget_failure(touched, prefix);
                set_read_level(catalogue, touched, prefix, policy, *read)?;
                alter_keyspace(catalogue, touched, prefix, policy, regions.as_ref())?;
                super::lost_regions::reopen(catalogue, touched, prefix)
            }
            Change::LimitMemory { prefix, limit } => set_memory_limit(catalogue, touched, prefix, *limit),
            Change::LocalReads { prefix, mode } => super::local_reads::set(catalogue, touched, prefix, *mode),
            Change::SetEviction(eviction) => {
                let limit = MemoryLimit { eviction: *eviction, ..catalogue.memory_limit(b"") };
                set_memory_limit(catalogue, touched, &Bytes::new(), limit)
            }
            Change::Sequence(changes) => {
                changes.iter().try_for_each(|change| change.edit(catalogue, touched))
            }
            Change::DropKeyspace { prefix } => {
                catalogue.keyspace_moves.check_unrelated(prefix)?;
                catalogue.keyspace_moves.forget(touched, prefix);
                super::former_copies::forget(catalogue, touched, prefix);
                drop_keyspace(catalogue, touched, prefix)
            }
            Change::KeyspaceMove(change) => keyspace_moves::apply(catalogue, touched, change),
            Change::ReopenKeyspace { prefix } => super::lost_regions::reopen(catalogue, touched, prefix),
            Change::Recover(repair) => super::repair::repair(catalogue, touched, repair),
        }
    }
}

/// Returns an empty transaction that checks whether `known` is still current. It replies like a
/// [change](Change::call).
pub fn unchanged(known: &Catalogue) -> Call {
    guarded_transaction(known, Vec::new())
}

fn guarded_transaction(catalogue: &Catalogue, commands: Vec<(&'static Command, Vec<Bytes>)>) -> Call {
    let watch = Watch { key: Record::Epoch.key(), fingerprint: fingerprint_of_epoch(catalogue) };
    Call::Transaction { commands, watches: vec![watch] }
}

/// Returns the fingerprint that `WATCH epoch` yields for the table holding `catalogue`.
fn fingerprint_of_epoch(catalogue: &Catalogue) -> u128 {
    let key = Record::Epoch.key();
    let mut table = Table::new();
    if let Some(value) = Record::Epoch.value(catalogue) {
        let mut mutation = MutationBuilder::new();
        mutation.push(&Operation::Set { key: &key, value: &value, expire_at_ms: None });
        if let Some(mutation) = mutation.finish() {
            table.apply(&mutation).expect("a locally built mutation is well formed");
        }
    }
    consort_data::fingerprint(&key, &View::new(&table, None, 0))
}

fn edit_member<'a>(
    catalogue: &'a mut Catalogue,
    touched: &mut BTreeSet<Record>,
    node: NodeId,
) -> Result<&'a mut Member, Refusal> {
    let Some(member) = catalogue.members.get_mut(&node) else {
        return refuse(format!("node {:016x} is not a member", node.0));
    };
    touched.insert(Record::Member(node));
    Ok(member)
}

fn set_users(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    changed: &BTreeMap<Bytes, Option<Bytes>>,
) -> Result<(), Refusal> {
    for (name, rules) in changed {
        touched.insert(Record::User(name.clone()));
        let Some(rules) = rules else {
            if catalogue.version >= Version::V6 && catalogue.users.contains_key(name) {
                catalogue.may_have_deleted_users = true;
                touched.insert(Record::DeletedUsers);
            }
            catalogue.users.remove(name);
            continue;
        };
        if name.is_empty() || name.len() > MAX_USER_NAME_BYTES {
            return refuse(format!("a user name must be 1 to {MAX_USER_NAME_BYTES} bytes long"));
        }
        if rules.len() > MAX_RULES_BYTES {
            return refuse(format!("a user's rules must not exceed {MAX_RULES_BYTES} bytes"));
        }
        catalogue.users.insert(name.clone(), rules.clone());
    }
    if catalogue.users.count() > MAX_USERS {
        return refuse(format!("the limit of {MAX_USERS} users has been reached"));
    }
    Ok(())
}

fn with_keyspace_context(prefix: &[u8], Refusal(reason): Refusal) -> Refusal {
    Refusal(format!("keyspace '{}': {reason}", consort_resp::Escaped(prefix)))
}

/// Checks that the region of a node that gives up its replicas can still hold its copies.
fn check_enough_in_region(catalogue: &Catalogue, node: NodeId) -> Result<(), Refusal> {
    let Some(region) = catalogue.region_of(node) else { return Ok(()) };
    for (prefix, policy) in catalogue.policies() {
        let copies =
            catalogue.region_policies.get(&policy.number()).and_then(|regions| regions.copies.get(region));
        if let Some(shortage) = copies.and_then(|copies| catalogue.shortage_in(region, *copies)) {
            let reason = format!("without this node, {shortage}: add a node there, or alter REGIONS first");
            return Err(with_keyspace_context(prefix, Refusal(reason)));
        }
    }
    Ok(())
}

/// Follows a node that may have given up its replicas.
fn shrink(catalogue: &mut Catalogue, touched: &mut BTreeSet<Record>) -> Result<(), Refusal> {
    match catalogue.lowered_factor() {
        Some(factor) => catalogue.change_to_factor(factor).edit(catalogue, touched),
        None => check_enough_nodes(catalogue),
    }
}

/// Checks that enough active nodes remain for the required replicas. Silent nodes do not count.
fn check_enough_nodes(catalogue: &Catalogue) -> Result<(), Refusal> {
    let eligible = |member: &&Member| member.weight > 0 && member.state == MemberState::Active;
    let eligible = catalogue.members.values().filter(eligible).count();
    let copies = catalogue.settings.replication_factor as usize;
    if eligible < copies {
        return refuse(format!(
            "{eligible} nodes would be left to hold partitions, but each partition needs {copies}: add a \
             node first, or keep fewer copies with NODE SETTING replication-factor"
        ));
    }
    for (prefix, policy) in catalogue.policies() {
        let replicas = match policy {
            Policy::Leaderless { options, .. } => options.replicas,
            Policy::RaftGroups { options, .. } => options.replicas,
            _ => 0,
        };
        if replicas as usize > eligible {
            let reason = format!("{eligible} nodes would be left, but it has REPLICAS {replicas}");
            return Err(with_keyspace_context(prefix, Refusal(reason)));
        }
    }
    Ok(())
}

fn join(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    node: NodeId,
    member: &Member,
    replaces: Option<NodeId>,
) -> Result<(), Refusal> {
    if let Some(name) = catalogue.removed.get(&node) {
        return refuse(format!("node {:016x} ('{name}') {RETIRED_ID}", node.0));
    }
    if let Some(known) = catalogue.members.get(&node) {
        if known.format == member.format {
            return Ok(());
        }
        return refuse(format!(
            "node {:016x} was formatted as {:016x} but presents {:016x}: its disk was replaced or emptied",
            node.0, known.format, member.format
        ));
    }
    if catalogue.members.len() >= MAX_MEMBERS {
        return refuse(format!("the limit of {MAX_MEMBERS} members has been reached"));
    }
    let mut member = member.clone();
    if let Some(old) = replaces {
        rebuild::replace_member(catalogue, touched, old, (node, &mut member))?;
    }
    if let Some((other, _)) = catalogue.member_named(&member.name) {
        return refuse(format!("the name '{}' is already used by node {:016x}", member.name, other.0));
    }
    catalogue.members.insert(node, member);
    touched.insert(Record::Member(node));
    Ok(())
}

fn remove(catalogue: &mut Catalogue, touched: &mut BTreeSet<Record>, node: NodeId) -> Result<(), Refusal> {
    if catalogue.voters.contains(&node) {
        return refuse(format!("node {:016x} is a catalogue voter", node.0));
    }
    if catalogue.has_replicas(node) {
        return refuse(format!("node {:016x} holds partitions", node.0));
    }
    let Some(member) = catalogue.members.remove(&node) else {
        return refuse(format!("node {:016x} is not a member", node.0));
    };
    touched.insert(Record::Member(node));
    catalogue.removed.insert(node, member.name);
    touched.insert(Record::Removed(node));
    Ok(())
}

pub(super) fn place(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    partition: PartitionId,
    to: &[NodeId],
) -> Result<(), Refusal> {
    let distinct: BTreeSet<NodeId> = to.iter().copied().collect();
    if to.is_empty() || distinct.len() != to.len() {
        return refuse("a partition needs at least one node, and each node may appear only once");
    }
    if let Some(non_member) = to.iter().find(|node| !catalogue.members.contains_key(node)) {
        return refuse(format!("node {:016x} is not a member", non_member.0));
    }
    let Some(record) = catalogue.raft_record_mut(partition) else {
        return refuse(format!("there is no partition {}", partition.0));
    };
    let held: BTreeSet<NodeId> = record.replicas.iter().copied().collect();
    if held == distinct {
        // The same nodes, possibly reordered, need no move.
        record.replicas = to.to_vec();
        record.moving_to.clear();
    } else {
        record.moving_to = to.to_vec();
    }
    touched.insert(Record::of_raft(partition));
    Ok(())
}

fn split(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    parent: PartitionId,
    first_slot: u16,
) -> Result<(), Refusal> {
    if catalogue.former_copies.salvage.is_some() {
        return refuse("a forced recovery is not finished");
    }
    if let Some(Split { parent, .. }) = catalogue.split {
        return refuse(format!(
            "partition {} is being split, and only one split can run at a time",
            parent.0
        ));
    }
    let Some(record) = catalogue.partitions.get(parent.0 as usize) else {
        return refuse(format!("there is no partition {}", parent.0));
    };
    let (first, last) = (record.first_slot, record.last_slot);
    if first == last {
        return refuse(format!("partition {} has a single slot", parent.0));
    }
    if first_slot <= first || first_slot > last {
        return refuse(format!("partition {} can be split at slots {} to {last}", parent.0, first + 1));
    }
    let child = PartitionId(catalogue.partitions.len() as u32);
    catalogue.split = Some(Split { parent, child, first_slot });
    touched.insert(Record::Split);
    Ok(())
}

/// Creates the child's record. Its leader's first report proves that the child exists on a majority.
pub(super) fn end_split(catalogue: &mut Catalogue, touched: &mut BTreeSet<Record>, split: Split) {
    catalogue.parents.push(split.parent);
    let parent = &mut catalogue.partitions[split.parent.0 as usize];
    let child = PartitionPlacement {
        first_slot: split.first_slot,
        last_slot: parent.last_slot,
        replicas: parent.replicas.clone(),
        settled_at: 0,
        moving_to: Vec::new(),
    };
    parent.last_slot = split.first_slot - 1;
    catalogue.partitions.push(child);
    catalogue.split = None;
    touched.extend([Record::Split, Record::Parents]);
    touched.extend([split.parent.0, split.child.0].map(Record::Partition));
}

fn settle(catalogue: &mut Catalogue, touched: &mut BTreeSet<Record>, report: &Report) -> Result<(), Refusal> {
    if let Some(split) = catalogue.split.filter(|split| split.child == report.partition)
        && !report.voters.is_empty()
    {
        end_split(catalogue, touched, split);
    }
    let Some(record) = catalogue.raft_record_mut(report.partition) else {
        return refuse(format!("there is no partition {}", report.partition.0));
    };
    if report.index <= record.settled_at || report.voters.is_empty() {
        return Ok(());
    }
    let voters: BTreeSet<NodeId> = report.voters.iter().copied().collect();
    let in_order =
        |order: &[NodeId]| order.len() == voters.len() && order.iter().all(|node| voters.contains(node));
    if in_order(&record.moving_to) {
        record.replicas = std::mem::take(&mut record.moving_to);
    } else if !in_order(&record.replicas) {
        // An unplanned membership, for example from an abandoned move, must still be recorded.
        record.replicas.retain(|node| voters.contains(node));
        let others = voters.iter().filter(|node| !record.replicas.contains(node)).copied();
        let others: Vec<NodeId> = others.collect();
        record.replicas.extend(others);
    }
    record.settled_at = report.index;
    touched.insert(Record::of_raft(report.partition));
    Ok(())
}

pub(super) fn no_keyspace(prefix: &Bytes) -> Result<(), Refusal> {
    refuse(format!("{NOT_IN_CATALOGUE} with the prefix '{}'", consort_resp::Escaped(prefix)))
}
