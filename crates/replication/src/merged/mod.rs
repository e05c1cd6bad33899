//! One replica of a `multi-primary` or `leaderless` keyspace. It serves client requests and connects
//! [`Causal`] to the shard.
//!
//! It starts serving once the replica set has assigned it a replica id, it has recorded that id durably, and
//! it has data: its own from before, or a peer's. A request runs immediately against the local state
//! ([`serve`]), and the reply is sent once everything it depends on is locally durable. A `multi-primary`
//! replica consults peers only for bounded reads (`freshness`); a `leaderless` one consults as many as the
//! keyspace or the client requires (`leaderless`).
//!
//! [`snapshot`] persists states and trims the log before them.
//!
//! Invariant: as in an ordered replica, every request is completed in exactly one way.

mod complete;
mod escrow;
mod expiry;
mod flush;
mod former_copies;
mod freshness;
mod keyspace_move;
pub mod leaderless;
mod memory;
mod memory_limit;
mod regions;
mod relayed;
mod serve;
mod snapshot;
mod tap;

use std::collections::BTreeMap;
use std::time::Duration;

use consort_core::{Entry, EntryKind, NodeId, Now, PartitionId, PersistToken, Role, Time, Write, planted};
use consort_data::crdt::MergedTable;
use consort_raft::group::{Reconfiguration, ReconfigurationRequest};

use self::complete::Completion;
use self::escrow::EscrowWaits;
use self::expiry::ExpiryState;
use self::freshness::Freshness;
use self::keyspace_move::KeyspaceMove;
use self::leaderless::quorum::Rounds;
use self::leaderless::sloppy::FallbackSelection;
use self::serve::PendingReplies;
use self::snapshot::Snapshots;
use self::tap::Tap;
use crate::causal;
use crate::causal::hlc::MedianClock;
use crate::causal::{Causal, Message};
use crate::contract::event::Event;
use crate::contract::footprint::{ENTRY_OVERHEAD_BYTES, Footprint};
use crate::contract::options::Options;
use crate::contract::outbox::Outbox;
use crate::contract::recovered::{Recovered, SnapshotContent};
use crate::contract::status::{FamilyStatus, MergedStatus, PartitionStatus};
use crate::contract::wire;
use crate::model::consistency::SessionPosition;
use crate::model::placement::Placement;
use crate::model::replica_set::{ReplicaSet, ReplicaSetMember};
use crate::model::version::Version;

const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// A replica that is silent for this long may be excluded if much is retained for it.
const SILENT_AFTER: Duration = Duration::from_secs(2);
const ESCROW_HANDOVER_BATCH: usize = 512;
/// The token of a state record with a new replica id.
const STATE_TOKEN: PersistToken = PersistToken(u64::MAX);
/// The token of a state record with a new replica set version.
const VERSION_TOKEN: PersistToken = PersistToken(u64::MAX - 1);
/// The token of a state record with a new seal.
const SEAL_TOKEN: PersistToken = PersistToken(u64::MAX - 2);
/// The version byte of state records, distinct from those of other strategies.
const STATE_VERSION: u8 = 0xc2;
/// The term of all entries, since there are no elections.
const TERM: u64 = 1;

#[derive(Debug)]
pub(crate) struct Replica {
    partition: PartitionId,
    options: Options,
    replica_set: ReplicaSet,
    /// The random number that identifies its claim to a replica id.
    claim: u64,
    /// The durably recorded replica id.
    origin: Option<u64>,
    pending_origin: Option<u64>,
    /// The replica set version that assigned either of those ids; 0 if none has.
    assigned_version: u64,
    /// The durably recorded replica set version. While it sees only an older version, as just after a
    /// restart, the replica does nothing that others rely on.
    durable_version: u64,
    pending_version: u64,
    /// The version in which the member list last changed.
    members_since: u64,
    requested_at: Option<Time>,
    /// The recovered data, until `causal` is started from it.
    recovered: Option<Recovered>,
    causal: Option<Causal>,
    /// Whether it has caught up with a peer, or had data of its own.
    is_filled: bool,
    completion: Completion,
    /// The node is stopping, and other replicas take the requests.
    stopping: bool,
    /// The table is dropped, or about to be, to make room for a full state.
    yields_table: bool,
    replies: PendingReplies,
    rounds: Rounds,
    freshness: Freshness,
    expiry: ExpiryState,
    sloppy: FallbackSelection,
    zones: BTreeMap<NodeId, u16>,
    regions: consort_raft::regions::RegionQuorum,
    escrow_waits: EscrowWaits,
    snapshots: Snapshots,
    tap: Option<Box<Tap>>,
    keyspace_move: KeyspaceMove,
    writes: Vec<Write>,
    /// The time last used by a command.
    last_clock_ms: u64,
    median_clock: MedianClock,
    /// When to fall back to the local clock if no peer's clock is known.
    own_clock_at: Time,
    /// Whether the time is known. A wrong clock would expire keys and decide conflicts.
    knows_time: bool,
    seed: u64,
    disk_full: bool,
    events: u64,
}

impl Replica {
    /// Creates a replica from its recovered data. It uses the local clock from `own_clock_at` on, or earlier
    /// once it has [peers' clocks](Replica::set_median_clock).
    pub fn new(
        options: Options,
        recovered: Recovered,
        replica_set: &ReplicaSet,
        own_clock_at: Time,
    ) -> Replica {
        let partition = recovered.partition;
        let seed = options.seed ^ options.incarnation.rotate_left(17) ^ u64::from(partition.0);
        let number = |bytes: &[u8]| bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte));
        let stored = recovered.state.as_ref().map(|state| match &state[..] {
            [STATE_VERSION, rest @ ..] if matches!(rest.len(), 16 | 18) => {
                (number(&rest[..8]), number(&rest[8..16]))
            }
            _ => panic!("the state record of group {:08x} was written by another version", partition.0),
        });
        Replica {
            partition,
            claim: consort_core::Random::new(seed).draw() | 1,
            snapshots: Snapshots::after(recovered.newest_snapshot),
            keyspace_move: KeyspaceMove::recovered(
                recovered.state.as_ref().map_or(0, |state| number(&state[17..]) as u16),
            ),
            options,
            replica_set: replica_set.clone(),
            origin: stored.map(|(origin, _)| origin),
            pending_origin: None,
            assigned_version: stored.map_or(0, |(_, version)| version),
            durable_version: stored.map_or(0, |(_, version)| version),
            pending_version: 0,
            members_since: replica_set.version,
            requested_at: None,
            recovered: Some(recovered),
            causal: None,
            is_filled: false,
            completion: Completion::default(),
            stopping: false,
            yields_table: false,
            replies: PendingReplies::default(),
            rounds: Rounds::default(),
            freshness: Freshness::default(),
            expiry: ExpiryState::default(),
            sloppy: FallbackSelection::default(),
            zones: BTreeMap::new(),
            regions: Default::default(),
            escrow_waits: EscrowWaits::default(),
            tap: None,
            writes: Vec::new(),
            last_clock_ms: 0,
            median_clock: MedianClock::default(),
            own_clock_at,
            knows_time: false,
            seed,
            disk_full: false,
            events: 0,
        }
    }

    pub fn set_replica_set(&mut self, replica_set: &ReplicaSet, placement: &Placement) {
        self.follow_keyspace_move(placement);
        let zones = &placement.zones;
        let (regions, keyspace) = (&placement.regions, self.partition.keyspace());
        let may_hold_hints = |node: &NodeId| {
            regions.allows(keyspace, *node)
                || planted!(self.options.raft, consort_raft::Bug::HintsLeaveRegions)
        };
        self.sloppy.set_eligible(placement.active.iter().copied().filter(may_hold_hints).collect());
        self.regions = regions.quorum(keyspace);
        if planted!(self.options.raft, consort_raft::Bug::RegionCountedTwice) {
            self.regions = self.regions.counting_nodes();
        }
        self.completion.active.clone_from(&placement.active);
        if self.zones != *zones {
            self.zones.clone_from(zones);
        }
        if replica_set.version <= self.replica_set.version {
            return;
        }
        if !self.replica_set.origins().eq(replica_set.origins()) {
            self.members_since = replica_set.version;
            self.freshness.discard_polls();
            self.expiry.discard_poll();
        }
        self.rounds.invalidate_reachability();
        if self
            .replica_set
            .counted_origins()
            .any(|counted| !replica_set.counted_origins().any(|one| one == counted))
        {
            self.rounds.restart();
        }
        self.replica_set = replica_set.clone();
        self.requested_at = None;
        let members = self.other_members();
        if let Some(causal) = &mut self.causal {
            causal.set_members(&members);
            causal.set_excluded(|node| replica_set.members.get(&node).is_some_and(|member| member.excluded));
        }
    }

    /// Returns the peers. This node may have been added again under a new replica id, and must not count as
    /// its own peer.
    fn other_members(&self) -> Vec<(NodeId, u64)> {
        if planted!(self.options, causal::Bug::CountsItself) {
            return self.replica_set.origins().collect();
        }
        self.replica_set.origins().filter(|(node, _)| *node != self.options.node).collect()
    }

    /// Returns true if a replica set that lacks this replica proves that it was removed. A restarted node may
    /// briefly see only an old catalogue from before the replica was added.
    pub fn is_removed_from(&self, replica_set: &ReplicaSet) -> bool {
        if planted!(self.options, causal::Bug::OldCatalogueTaken) {
            return true;
        }
        replica_set.version > self.assigned_version
    }

    fn member(&self) -> Option<ReplicaSetMember> {
        self.replica_set.members.get(&self.options.node).copied()
    }

    /// A write is acknowledged before other replicas hold it, so a late rebuild would lose it.
    fn is_fenced(&self) -> bool {
        self.options.rebuild_pending && !planted!(self.options, causal::Bug::WritesWhileRebuildPending)
    }

    pub fn set_distances(&mut self, distances: &consort_raft::distance::Distances) {
        let is_member = |node| self.replica_set.members.contains_key(&node);
        if let Some(causal) = &mut self.causal {
            causal.set_round_trip(distances.farthest(self.options.node, is_member));
        }
    }

    pub fn rebuild_withdrawn(&mut self) {
        self.options.rebuild_pending = false;
    }

    pub fn is_serving(&self) -> bool {
        self.is_filled
            && !self.stopping
            && !self.is_fenced()
            && self.knows_time
            && !self.yields_table
            && self.causal.is_some()
            && self.member().is_some_and(|member| {
                let counts = member.joined || self.replica_set.leaderless.is_none();
                !member.leaving && counts && Some(member.origin) == self.origin
            })
            && self.replica_set.version >= self.durable_version
    }

    /// Whether no request is in progress.
    fn is_idle(&self) -> bool {
        self.replies.is_empty()
            && self.escrow_waits.is_empty()
            && self.rounds.is_empty()
            && self.freshness.is_empty()
    }

    /// Enables and configures the parts of [`Causal`] that need a later cluster version.
    fn configure_causal(&mut self, outbox: &Outbox) {
        if let Some(causal) = self.causal.as_mut().filter(|_| outbox.locations.version >= Version::V3) {
            causal.store_fragments(self.options.fragment_bytes);
        }
        if outbox.locations.version < Version::V2 {
            return;
        }
        // Exclusion comes first where it is possible, because it needs no merge.
        let limit_bytes = self.max_retained_bytes(outbox) / 2 * 3;
        let (Some(causal), replica_set) = (&mut self.causal, &self.replica_set) else { return };
        causal.store_conflicts(outbox.locations.version >= Version::V3);
        if replica_set.leaderless.is_none() {
            causal.limit_retained(limit_bytes);
            let last_origin =
                (replica_set.version >= self.durable_version).then_some(replica_set.last_origin);
            let is_recorded = self.durable_version >= self.members_since;
            let is_new = |node| replica_set.members.get(&node).is_some_and(|member| !member.joined);
            causal.set_known_members(last_origin, |node| !is_recorded && is_new(node));
        }
    }

    /// Whether an established member knows of this replica, so that its bounded reads wait for it. New
    /// replicas that reach only each other must not take the group for empty.
    fn is_known_to_group(&self, causal: &Causal) -> bool {
        let mut counted = self.replica_set.counted().peekable();
        counted.peek().is_none()
            || counted.any(|node| node == self.options.node || causal.held_by(node).is_some())
    }

    fn persist_state(&mut self, origin: u64, version: u64, token: PersistToken, outbox: &mut Outbox) {
        let mut state = vec![STATE_VERSION];
        state.extend_from_slice(&origin.to_le_bytes());
        state.extend_from_slice(&version.to_le_bytes());
        if self.keyspace_move.seal > 0 {
            state.extend_from_slice(&self.keyspace_move.seal.to_le_bytes());
        }
        let (partition, state) = (self.partition, state.into());
        self.writes.push(Write::State { partition, state });
        outbox.persist(self.partition, &mut self.writes, Some(token));
    }

    /// Returns true if `version` is durably recorded; otherwise starts recording it.
    fn persist_version(&mut self, version: u64, outbox: &mut Outbox) -> bool {
        let Some(origin) = self.origin.filter(|_| self.durable_version < version) else { return true };
        if self.pending_version <= self.durable_version && self.pending_origin.is_none() {
            self.pending_version = version;
            self.persist_state(origin, version, VERSION_TOKEN, outbox);
        }
        false
    }

    /// Drives the replica's membership: claiming a replica id, starting, joining and leaving.
    fn drive_membership(&mut self, now: Now, outbox: &mut Outbox) {
        let Some(member) = self.member() else { return };
        match self.origin {
            Some(origin) if origin == member.origin => self.begin(origin, now),
            _ if member.origin != 0 && member.claim == self.claim => {
                if self.pending_origin != Some(member.origin) {
                    self.pending_origin = Some(member.origin);
                    self.assigned_version = self.replica_set.version;
                    self.persist_state(member.origin, self.assigned_version, STATE_TOKEN, outbox);
                }
                return;
            }
            _ => return self.request_reconfiguration(Reconfiguration::Claim(self.claim), now, outbox),
        }
        // Mutations are discarded once all members hold them, which is unsafe after a restart with an older,
        // shorter member list.
        let knows_all = self.persist_version(self.members_since, outbox)
            && self.replica_set.version >= self.durable_version;
        if let Some(causal) = &mut self.causal {
            causal.set_knows_all_members(knows_all);
        }
        // Strict quorums have their own rule: any `needed_to_join` replicas hold every acknowledged write.
        let copies = self.replica_set.copies as usize;
        let is_strict =
            self.replica_set.leaderless.is_some_and(|entry| entry.is_strict(copies) == Some(true));
        let may_join = !member.joined && !member.leaving && (is_strict || self.is_complete_copy(now));
        if may_join && self.replica_set.leaderless.is_none() {
            self.request_reconfiguration(Reconfiguration::Join, now, outbox);
        }
        self.request_exclusion_changes(member, now, outbox);
        self.confirm_quorums(member, now, outbox);
        let Some(causal) = &self.causal else { return };
        let member_count = self.replica_set.members.len();
        self.is_filled |= match self.replica_set.leaderless {
            None if !self.is_filled && self.may_lack_moved_keys() => false,
            None if !causal.is_blank() => true,
            None => {
                causal.has_caught_up(member_count)
                    && (outbox.locations.version < Version::V2 || self.is_known_to_group(causal))
            }
            Some(_) => {
                let needed = self.replica_set.needed_to_join(self.options.node);
                let counts = |node: NodeId| self.replica_set.counted().any(|other| other == node);
                member.joined || causal.has_caught_up_with(needed, counts, member_count)
            }
        };
        if planted!(self.options, causal::Bug::CountsBeforeCaughtUp) {
            self.is_filled = true;
        }
        if self.replica_set.leaderless.is_some() && !member.joined && !member.leaving {
            if self.is_filled && may_join {
                self.request_reconfiguration(Reconfiguration::Join, now, outbox);
            }
            return;
        }
        let stays = |node: NodeId| {
            self.replica_set.members.get(&node).is_some_and(|member| !member.leaving && !member.excluded)
        };
        let is_idle = self.is_idle();
        let leaves_early = planted!(self.options, causal::Bug::LeavesAtOnce);
        let me = self.options.node;
        // All staying active replicas must hold the data, because a read that started before this replica
        // leaves may be answered by the smaller set. Enough of all staying replicas must hold it too, because
        // excluded ones are consulted again later.
        let is_held = || {
            let counts = |node| self.replica_set.staying(me).any(|other| other == node);
            let needed = match self.replica_set.leaderless {
                Some(_) => self.replica_set.needed_to_leave(me),
                None => Some(0),
            };
            causal.is_held_by_others(stays)
                && needed.is_some_and(|needed| causal.copies_held(counts) >= needed)
        };
        if member.leaving && is_idle && causal.has_table() && self.knows_time && (leaves_early || is_held()) {
            let successor = self.replica_set.origins().find(|(node, _)| stays(*node));
            let is_due = self.requested_at.is_none_or(|at| at + REQUEST_INTERVAL <= now.time);
            if let (true, Some((_, successor)), true, Some(causal)) =
                (self.replica_set.bounded, successor, is_due, &mut self.causal)
                && causal.hand_over_escrow(successor, ESCROW_HANDOVER_BATCH, now) > 0
            {
                // Leave once the peers hold that write too.
                return;
            }
            if !self.persist_version(self.replica_set.version, outbox) {
                return;
            }
            if let Some(causal) = &mut self.causal {
                causal.set_leaving(true);
            }
            self.request_reconfiguration(Reconfiguration::Leave, now, outbox);
        } else if !member.leaving
            && self.replica_set.version >= self.durable_version
            && let Some(causal) = &mut self.causal
        {
            causal.set_leaving(false);
        }
    }

    /// Reports to the controller once all replicas use the raised replica count.
    fn confirm_quorums(&mut self, member: ReplicaSetMember, now: Now, outbox: &mut Outbox) {
        let raised = self.replica_set.unsettled_version;
        if raised == 0 || !self.persist_version(raised, outbox) || !member.joined {
            return;
        }
        let me = self.options.node;
        let others: Vec<NodeId> = self.replica_set.counted().filter(|node| *node != me).collect();
        let others = if planted!(self.options, causal::Bug::RaiseUnconfirmed) { Vec::new() } else { others };
        if self.causal.as_mut().is_some_and(|causal| causal.is_version_confirmed(&others, raised)) {
            self.request_reconfiguration(Reconfiguration::ConfirmQuorums, now, outbox);
        }
    }

    fn request_exclusion_changes(&mut self, member: ReplicaSetMember, now: Now, outbox: &mut Outbox) {
        let Some(causal) = &self.causal else { return };
        if self.disk_full {
            // It accepts nothing but still sends heartbeats, so it must itself permit its exclusion in case
            // the peers retain too much for it.
            if !member.excluded && !member.leaving && causal.is_behind() {
                self.request_reconfiguration(Reconfiguration::Exclude(self.options.node), now, outbox);
            }
            return;
        }
        if member.excluded && causal.has_table() && causal.can_catch_up_from_logs(now) {
            return self.request_reconfiguration(Reconfiguration::Reactivate, now, outbox);
        }
        let max_retained = self.max_retained_bytes(outbox);
        // Leaving replicas report no progress. Two of them would spend every request on excluding each other,
        // and neither would request to leave.
        let both_leave = |node: &NodeId| {
            member.leaving && self.replica_set.members.get(node).is_some_and(|entry| entry.leaving)
        };
        if let Some(node) = causal
            .exclusion_candidate(SILENT_AFTER, max_retained, now)
            .filter(|node| !member.excluded && !both_leave(node))
        {
            self.request_reconfiguration(Reconfiguration::Exclude(node), now, outbox);
        }
    }

    fn request_reconfiguration(&mut self, reconfiguration: Reconfiguration, now: Now, outbox: &mut Outbox) {
        if self.requested_at.is_none_or(|at| at + REQUEST_INTERVAL <= now.time) {
            self.requested_at = Some(now.time);
            let (partition, version, from) = (self.partition, self.replica_set.version, self.options.node);
            outbox.reconfigurations.push(ReconfigurationRequest {
                partition,
                version,
                from,
                reconfiguration,
            });
        }
    }

    fn begin(&mut self, origin: u64, now: Now) {
        if let Some(causal) = &mut self.causal {
            causal.set_origin(origin);
        }
        let Some(recovered) = self.recovered.take() else { return };
        let members = self.other_members();
        let state = recovered.snapshot.map(|(meta, content)| match content {
            SnapshotContent::Merged(state) => (*state, meta),
            SnapshotContent::Table(_) | SnapshotContent::TableWithKept(..) => {
                panic!("group {:08x} has a snapshot of another strategy", self.partition.0)
            }
        });
        let end = recovered.log_start + recovered.entries.count();
        let log: Vec<_> =
            recovered.entries.into_entries().map(|entry| (entry.index, entry.payload)).collect();
        // Otherwise each restart would postpone the next snapshot, and the log could grow without limit.
        self.snapshots.log_bytes = log.iter().map(|(_, payload)| payload.len() as u64).sum();
        let snapshot_bytes = state.as_ref().map_or(0, |(state, _)| state.bytes());
        let log_bytes = self.snapshots.log_bytes + (end - recovered.log_start) * ENTRY_OVERHEAD_BYTES;
        self.snapshots.footprint = Footprint::recovered(snapshot_bytes, log_bytes);
        let mut options =
            causal::Options { incarnation: self.options.incarnation, ..causal::Options::new(origin) };
        options.planted = self.options.planted;
        // Scale these limits with the snapshot threshold, so that the simulator exercises all paths.
        options.recent_bytes = options.recent_bytes.min(self.options.snapshot_log_bytes as usize / 16);
        options.recent_bytes_during_repair =
            options.recent_bytes_during_repair.min(self.options.snapshot_log_bytes as usize / 2);
        if self.replica_set.leaderless.is_some_and(|options| options.sloppy) {
            // A new fallback node cannot receive compacted mutations.
            options.recent_bytes *= 8;
            options.compact_for_silent_after = Duration::MAX;
        }
        options.slice_bytes = options.slice_bytes.min(self.options.snapshot_log_bytes as usize);
        let mut causal = Causal::new(options, &members, causal::Recovered { state, log }, now)
            .unwrap_or_else(|reason| panic!("group {:08x}: {reason}", self.partition.0));
        causal.set_median_clock(self.median_clock);
        causal.set_disk_full(self.disk_full);
        causal.set_applied_version(self.durable_version);
        // It may already have requested to leave.
        causal.set_leaving(self.replica_set.version < self.durable_version);
        causal.set_excluded(|node| self.replica_set.members.get(&node).is_some_and(|member| member.excluded));
        if causal.last_index() > end {
            // The snapshot is newer than the whole log.
            self.writes.push(Write::Reset { partition: self.partition, index: causal.last_index() });
        }
        self.causal = Some(causal);
    }

    pub fn receive(&mut self, from: NodeId, message: Message, now: Now) {
        // Granting escrow requires a write.
        let may_write = self.knows_time && !self.is_fenced() && !self.disk_full;
        let may_grant = may_write && self.replica_set.bounded && !self.yields_table;
        if matches!(message, Message::EscrowRequest { .. }) && !may_grant {
            return;
        }
        // Dropped mutations are resent, since they are never reported as durable.
        if (self.disk_full || self.keyspace_move.refuses_mutations())
            && matches!(message, Message::Mutations(_) | Message::Piece { .. })
        {
            return;
        }
        // A replica that is no longer a member under its id answers for nobody.
        if matches!(message, Message::Poll { .. }) && self.member().map(|member| member.origin) != self.origin
        {
            return;
        }
        // A replica that has not caught up cannot answer for the data it should hold.
        if matches!(message, Message::QuorumQuery { .. }) && !self.is_filled {
            return;
        }
        if let Some(causal) = &mut self.causal {
            causal.receive(from, message, now);
        }
    }

    /// The peer's node has sent no heartbeat for `silent_for`, or has restarted. Returns false if it was
    /// already suspected.
    pub fn suspect(&mut self, node: NodeId, silent_for: Duration, now: Now) -> bool {
        self.causal.as_mut().is_some_and(|causal| causal.suspect(node, silent_for, now))
    }

    pub fn persisted(&mut self, token: PersistToken) {
        if token == STATE_TOKEN {
            self.origin = self.pending_origin.take().or(self.origin);
            self.durable_version = self.durable_version.max(self.assigned_version);
        } else if token == SEAL_TOKEN {
            self.keyspace_move.seal_persisted();
        } else if token == VERSION_TOKEN {
            self.durable_version = self.durable_version.max(self.pending_version);
            self.assigned_version = self.assigned_version.max(self.durable_version);
            if let Some(causal) = &mut self.causal {
                causal.set_applied_version(self.durable_version);
            }
        } else if let Some(causal) = &mut self.causal {
            causal.persisted(token.0);
        }
    }

    pub fn set_median_clock(&mut self, clock: MedianClock) {
        self.median_clock = clock;
        self.knows_time |= clock.has_peers();
        if let Some(causal) = &mut self.causal {
            causal.set_median_clock(clock);
        }
    }

    pub fn set_disk_full(&mut self, full: bool) {
        self.disk_full = full;
        if let Some(causal) = &mut self.causal {
            causal.set_disk_full(full);
        }
    }

    pub fn wake_at(&self, now: Now) -> Time {
        let mut at = self
            .replies
            .wake_at()
            .min(self.replies.flushes.wake_at(now))
            .min(self.escrow_waits.wake_at())
            .min(self.rounds.wake_at())
            .min(self.freshness.wake_at())
            .min(self.sloppy.wake_at())
            .min(self.keyspace_move.wake_at())
            .min(self.tap.as_deref().map_or(Time::NEVER, Tap::wake_at));
        if let Some(requested_at) = self.requested_at {
            at = at.min(requested_at + REQUEST_INTERVAL);
        }
        if !self.knows_time {
            at = at.min(self.own_clock_at);
        }
        let Some(causal) = &self.causal else { return at };
        at.min(causal.wake_at()).min(self.expires_at(now))
    }

    pub fn finish(&mut self, now: Now, outbox: &mut Outbox) {
        self.knows_time |= self.own_clock_at <= now.time;
        self.make_room_for_state(outbox);
        self.write_slices(now, outbox);
        self.drive_membership(now, outbox);
        self.configure_causal(outbox);
        // Clear the timer of a request that was not repeated.
        self.requested_at = self.requested_at.filter(|at| *at + REQUEST_INTERVAL > now.time);
        self.retry_escrow_waits(now, outbox);
        self.choose_fallbacks(now);
        self.run_rounds(now, outbox);
        self.run_polls(now, outbox);
        self.continue_flush(now, outbox);
        if self.tap.is_some() {
            self.finish_tap(now, outbox);
        }
        self.expire_due(now, outbox);
        self.resume_parked(now, outbox);
        self.finish_keyspace_move(now, outbox);
        self.emit_effects(now, outbox);
        if self.resume_parked(now, outbox) {
            // Writes of resumed requests must not wait for the next batch.
            self.emit_effects(now, outbox);
        }
        self.answer_durable(now, outbox);
        self.take_snapshot(now, outbox);
    }

    fn emit_effects(&mut self, now: Now, outbox: &mut Outbox) {
        let partition = self.partition;
        if let Some(causal) = &mut self.causal {
            let causal::Effects { persist, send, events, state } = causal.finish(now);
            let last = persist.last().map(|(index, _)| *index);
            for (index, payload) in persist {
                self.snapshots.log_bytes += payload.len() as u64;
                self.snapshots.footprint.grow_log(payload.len() as u64 + ENTRY_OVERHEAD_BYTES);
                let entry = Entry { index, term: TERM, kind: EntryKind::Normal, payload };
                self.writes.push(Write::Append { partition, entry });
            }
            outbox.persist(partition, &mut self.writes, last.map(PersistToken));
            for (to, message) in send {
                outbox.send(to, wire::Message::Causal { partition, message: Box::new(message) });
            }
            if let Some(file) = state {
                self.snapshots.write_incoming(partition, file, outbox);
            }
            self.events += events.len() as u64;
            outbox.outputs.extend(
                events
                    .into_iter()
                    .map(|event| crate::contract::Output::Event(Event::Causal { partition, event })),
            );
        }
    }

    /// Answers all pending requests, because the replica is being dropped.
    pub fn fail_pending(&mut self, outbox: &mut Outbox) {
        self.replies.fail_pending(outbox);
        self.rounds.fail_pending(outbox);
        self.freshness.fail_pending(outbox);
        self.escrow_waits.fail_pending(outbox);
        self.keyspace_move.fail_pending(outbox);
        if let Some(tap) = self.tap.take() {
            tap.fail_pending(outbox);
        }
    }

    pub fn merged_table(&self) -> Option<&MergedTable> {
        self.causal.as_ref().map(Causal::table)
    }

    pub fn causal(&self) -> Option<&Causal> {
        self.causal.as_ref()
    }

    /// An upper bound on the session position of a client answered here.
    pub fn session_position(&self) -> Option<SessionPosition> {
        Some(SessionPosition::Vector(Box::new(self.causal.as_ref()?.durable().clone())))
    }

    fn merged_status(&self, causal: &Causal, applied: u64) -> MergedStatus {
        let (written, replicated) = causal.own_writes();
        MergedStatus {
            written,
            replicated,
            catching_up: causal.is_catching_up(),
            origin: self.origin.unwrap_or(0),
            others: causal.peer_count() as u64,
            excluded: self.replica_set.members.values().filter(|member| member.excluded).count() as u64,
            unreplicated: applied - causal.stable().iter().map(|dot| dot.counter).sum::<u64>(),
            retained: causal.retained() as u64,
            retained_bytes: causal.retained_bytes(),
            buffered: causal.buffered() as u64,
            repairs: causal.repairs(),
            conflicts: causal.table().conflicts().recorded,
            leaderless: self.replica_set.leaderless.is_some(),
            rounds: self.rounds.started,
            read_repairs: causal.read_repairs(),
            fallbacks: causal.fallbacks().filter(|node| causal.has_fallback(*node)).count() as u64,
        }
    }

    pub fn status(&self) -> PartitionStatus {
        let empty = MergedTable::new();
        let table = self.merged_table().unwrap_or(&empty);
        let applied =
            self.causal.as_ref().map_or(0, |causal| causal.vector().iter().map(|dot| dot.counter).sum());
        let durable =
            self.causal.as_ref().map_or(0, |causal| causal.durable().iter().map(|dot| dot.counter).sum());
        let serving = self.is_serving();
        PartitionStatus {
            partition: self.partition,
            role: if serving { Role::Leader } else { Role::Learner },
            term: self.origin.unwrap_or(0),
            leader: serving.then_some(self.options.node),
            commit: durable,
            applied,
            last_index: self.causal.as_ref().map_or(0, Causal::last_index),
            log_start: self.snapshots.log_start,
            keys: table.len() as u64,
            expiring: table.expiring() as u64,
            databases: table.databases(),
            bytes: table.bytes(),
            digest: table.digest(),
            digest_mismatches: self.causal.as_ref().map_or(0, Causal::digest_mismatches),
            quiesced: self.causal.as_ref().is_some_and(Causal::is_quiesced),
            caught_up: serving,
            stable: self
                .causal
                .as_ref()
                .map_or(0, |causal| causal.stable().iter().map(|dot| dot.counter).sum()),
            replica_lag: self.causal.as_ref().map(Causal::replica_lag).unwrap_or_default(),
            family: FamilyStatus::Merged {
                members: self.replica_set.members.keys().copied().collect(),
                started: self.causal.as_ref().map(|causal| self.merged_status(causal, applied)),
            },
            staleness: self.causal.as_ref().and_then(Causal::staleness),
        }
    }
}
