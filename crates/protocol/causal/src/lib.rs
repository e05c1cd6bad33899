//! Causal broadcast between the replicas of a merged keyspace. Each replica accepts writes on its own, sends
//! them to its peers, and applies a peer's mutation once it has applied all its dependencies (Birman, Schiper
//! and Stephenson 1991; causal+ consistency: Lloyd et al., COPS, SOSP 2011).
//!
//! - A *local write* gets the replica's next dot, a hybrid timestamp, and the current version vector as its
//!   dependencies. It is applied and logged immediately, but acknowledged and sent only once it is durable. A
//!   replica that crashes before then reuses the dot, and two mutations must never share one.
//! - A *remote mutation* is applied when it is the next from its origin replica and its dependencies are
//!   covered; until then it is buffered. The applied state is therefore always causally closed. Remote
//!   mutations are logged too, so that they can be relayed.
//! - Replicas exchange their *durable* version vectors. Each sends a peer the local mutations that it lacks,
//!   in order, and resends from the peer's position if there is no progress. It also relays other replicas'
//!   mutations that a peer still lacks after a delay, since their origin may be dead or cut off from that
//!   peer.
//! - Two replicas that both know that they hold the same mutations are *quiesced*: they send nothing until
//!   something changes, one requests a report, or the other node's heartbeats stop ([`Causal::suspect`]).
//! - A mutation is *stable* once it is durable on all members that are not *excluded*, and is then no longer
//!   retained. Recent unstable mutations are retained individually and older ones as a delta, which a lagging
//!   member applies atomically. A member that is too far behind for that, or is empty, fetches a full state
//!   and reapplies its own writes on top, or merges the two states (`absence`).
//! - Timestamps never delay a mutation, however far ahead they are, because all later mutations would wait
//!   behind it. Wrong clocks are corrected before a write is stamped.
//!
//! This module does no I/O and uses no clock or randomness. The applied state may not be durable yet;
//! the caller holds a reply until its keys are durable, so that a session never goes back in time.
//!
//! [`Causal`] composes parts that its modules define. Start reading at `write`, then `receive`, `ship` and
//! `repair`.

mod absence;
mod anti_entropy;
mod bug;
mod changed_keys;
mod copies;
mod departed;
mod edits;
mod escrow;
mod fallbacks;
mod flow_control;
pub mod hlc;
#[cfg(feature = "planted-bugs")]
mod inspection;
mod log;
mod membership;
mod message;
mod poll;
mod quorum_round;
mod receive;
mod regions;
mod repair;
mod retention;
mod ship;
mod snapshot;
pub mod state;
mod trim;
mod unpersisted_keys;
mod write;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use consort_data::crdt::{CrdtMutation, Dot, HybridTime, MergedTable, VersionVector};
use consort_data::defrag::Defragmenter;
use consort_data::table::DefragCursor;
use consort_raft::distance::allowance;
use consort_types::timing::REPLICA_SILENT_AFTER;
use consort_types::{Malformed, NodeId, Now, Time, planted};

use self::absence::Absence;
use self::anti_entropy::AntiEntropy;
pub use self::anti_entropy::DigestRange;
pub use self::bug::Bug;
use self::changed_keys::MissedChanges;
use self::departed::Departures;
pub use self::departed::{Abridged, Departed, MIN_OMITTED};
use self::edits::EditState;
use self::fallbacks::Fallback;
pub use self::fallbacks::HintLimits;
use self::log::{Coverage, Log};
use self::membership::Membership;
pub use self::message::{
    ChangedKeys, Message, PieceBody, PollReply, RepairKind, RepairRequest, ReplicaProgress, Round,
};
pub use self::poll::PollReplies;
use self::poll::Polls;
use self::quorum_round::QuorumRounds;
use self::receive::Inbox;
use self::repair::Repairs;
use self::retention::{LoggedMutation, RetainedLog};
pub use self::snapshot::PendingSnapshot;
use self::snapshot::Snapshots;
use self::state::State;
use self::write::LocalWrites;
use crate::hlc::HybridClock;

#[derive(Clone, Debug)]
pub struct Options {
    /// The replica id used in the dots of local writes.
    pub origin: u64,
    /// Differs on every start of the replica.
    pub incarnation: u64,
    /// A mutation that moves the hybrid clock forward by more than this is reported.
    pub max_skew: Duration,
    /// The round trip to the farthest peer; zero on a local network.
    pub round_trip: Duration,
    /// The longest queueing delay between the members; zero without congestion.
    pub queue_delay: Duration,
    /// See [`Window`](consort_raft::window::Window).
    pub window_span: Duration,
    /// The minimum time without progress before mutations are resent.
    pub resend_after: Duration,
    /// The age at which another replica's mutation is relayed to peers that lack it.
    pub relay_after: Duration,
    /// The interval of progress reports when nothing has changed.
    pub report_interval: Duration,
    /// The size limit of a message of mutations; it may be exceeded by one mutation.
    pub batch_bytes: usize,
    /// The maximum number of buffered mutations. Further ones are dropped and resent later.
    pub max_buffered: usize,
    /// The size of the individually retained mutations; older ones are compacted into the delta.
    pub recent_bytes: usize,
    /// Replaces `recent_bytes` while a peer is being repaired from here, so that it can then receive later
    /// mutations individually. Bounded, because a repair over a slow link may take hours.
    pub recent_bytes_during_repair: usize,
    /// Once all peers that lack the oldest mutation have been silent this long, `recent_bytes` shrinks to a
    /// sixteenth: they will need the delta anyway, and compacting more makes it smaller.
    pub compact_for_silent_after: Duration,
    /// Whether fallback nodes may be used. They cannot receive compacted mutations, so more are retained.
    pub is_sloppy: bool,
    pub hint_limits: HintLimits,
    /// Whether a mutation crosses to another region once, and is passed on there.
    pub uses_relays: bool,
    /// See [`Causal::set_unnamed`].
    pub is_unnamed: bool,
    /// The maximum number of unacknowledged mutations per peer.
    pub window: u64,
    /// The approximate size of a slice in a state transfer.
    pub slice_bytes: usize,
    pub planted: Option<Bug>,
}

impl Options {
    fn resend_timeout(&self) -> Duration {
        self.resend_after + allowance(self.round_trip) + self.queue_delay * 3
    }

    pub fn new(origin: u64) -> Options {
        Options {
            origin,
            incarnation: 0,
            max_skew: Duration::from_secs(60),
            round_trip: Duration::ZERO,
            queue_delay: Duration::ZERO,
            window_span: Duration::ZERO,
            resend_after: Duration::from_millis(200),
            relay_after: Duration::from_secs(1),
            report_interval: Duration::from_millis(500),
            batch_bytes: 1 << 20,
            max_buffered: 100_000,
            recent_bytes: 4 << 20,
            recent_bytes_during_repair: 32 << 20,
            compact_for_silent_after: Duration::from_secs(10),
            is_sloppy: false,
            uses_relays: false,
            is_unnamed: false,
            hint_limits: HintLimits::NONE,
            window: 10_000,
            slice_bytes: 1 << 20,
            planted: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A mutation from this origin replica was applied whose timestamp is this far ahead of cluster time.
    Skewed {
        origin: u64,
        ahead_ms: u64,
    },
    Malformed {
        from: NodeId,
    },
    /// An alarm: replicas that applied the same mutations have different digests, overall or for a range.
    DigestMismatch {
        from: NodeId,
        ours: u128,
        theirs: u128,
    },
    /// This node's hints have reached this size, and it accepts no more.
    HintsFull {
        bytes: u64,
    },
    Repaired {
        from: NodeId,
        with_state: bool,
    },
}

/// Actions for the caller to carry out, in field order.
#[derive(Debug, Default)]
pub struct Effects {
    /// Log entries to persist, with their indexes.
    pub persist: Vec<(u64, Bytes)>,
    /// May be lost.
    pub send: Vec<(NodeId, Message)>,
    pub events: Vec<Event>,
    pub state: Option<StateFile>,
}

/// Call [`Causal::state_is_durable`] once it is persisted.
#[derive(Debug)]
pub struct StateFile {
    pub repair: u64,
    pub chunks: Vec<Bytes>,
    pub meta: Bytes,
    /// The last log index that the state covers.
    pub index: u64,
}

#[derive(Debug, Default)]
pub struct Recovered {
    pub state: Option<(State, Bytes)>,
    /// The log entries in order, with their indexes. Some may already be covered by the snapshot.
    pub log: Vec<(u64, Bytes)>,
}

const REACHABLE_FOR: Duration = Duration::from_secs(5);

/// A lagging peer that reports no progress for this long is stalled.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// The number of delta entries compacted per batch.
const COMPACTION_BATCH: usize = 1_000;

#[derive(Debug, Default)]
struct Peer {
    /// The bounds of the peer's retained log, as last reported.
    base: VersionVector,
    compacted: VersionVector,
    /// Meaningless while it is quiesced.
    last_message_at: Time,
    /// Whether it holds the same mutations and has stopped reporting.
    quiesced: bool,
    /// Whether its node's heartbeats stopped after its last message, so that it may have missed messages.
    suspected: bool,
    /// Until this time its node counts as silent or unfit, whatever messages it sends.
    failed_until: Time,
    returned_at: Time,
    /// When it last reported progress or was fully caught up.
    progress_at: Time,
    excluded: bool,
    /// Since when it has held compacted mutations that this replica lacks.
    lacking_since: Option<Time>,
    applied_version: u64,
    /// Its replica id.
    origin: u64,
    /// Its reported durable vector; unknown until its first report.
    durable: VersionVector,
    /// The vector in its latest report, which is lower if it has lost data.
    reported: VersionVector,
    has_reported: bool,
    /// The counter of the last local mutation sent to it.
    sent: u64,
    in_flight: ship::InFlight,
    /// The start of the resend timer: the first unacknowledged send, or its last progress since then.
    waiting_since: Option<Time>,
    /// Adaptive, because link speeds vary and a premature resend takes as long as the original.
    resend_timeout: Duration,
    /// The last progress report sent to it, and when.
    last_report: VersionVector,
    last_report_version: u64,
    last_report_at: Option<Time>,
    relay_at: Time,
    /// What the peer held at the last scan for relays, and what it has been relayed.
    relayed: VersionVector,
    /// While it is silent, an upper bound on the mutations that it can have from this replica.
    exposed: Option<VersionVector>,
    /// Whether its membership is not yet durably recorded here.
    unrecorded: bool,
    site: regions::Site,
}

/// A message that has not arrived after this time is presumed lost, however slow the link.
const MAX_RESEND_TIMEOUT: Duration = Duration::from_secs(10);

impl Peer {
    fn resend_at(&self, options: &Options) -> Time {
        self.waiting_since
            .map_or(Time::NEVER, |since| since + options.resend_timeout().max(self.resend_timeout))
    }

    fn is_silent(&self, now: Now) -> bool {
        self.has_reported && !self.is_live(REPLICA_SILENT_AFTER, now)
    }

    fn is_live(&self, within: Duration, now: Now) -> bool {
        self.quiesced || self.last_message_at + within > now.time
    }

    fn unquiesce(&mut self, now: Now) {
        if std::mem::take(&mut self.quiesced) {
            (self.last_message_at, self.progress_at) = (now.time, now.time);
        }
    }

    fn note_message(&mut self, now: Now) {
        if self.is_silent(now) {
            // The peer is back: resend all it lacks now, and report so that it can request a repair early.
            (self.sent, self.waiting_since, self.relay_at) = (0, None, now.time);
            (self.last_report_at, self.resend_timeout) = (None, Duration::ZERO);
            (self.returned_at, self.progress_at) = (now.time, now.time);
        }
        self.last_message_at = now.time;
        self.suspected = false;
    }
}

#[derive(Debug)]
pub struct Causal {
    options: Options,
    table: MergedTable,
    clock: HybridClock,
    /// The applied mutations.
    vector: VersionVector,

    writes: LocalWrites,
    inbox: Inbox,
    edits: EditState,
    log: Log,
    /// The mutations that are not yet stable.
    retained: RetainedLog,
    snapshots: Snapshots,

    peers: BTreeMap<NodeId, Peer>,
    fallbacks: BTreeMap<NodeId, Fallback>,
    membership: Membership,
    absence: Absence,
    departures: Departures,
    repairs: Repairs,
    anti_entropy: AntiEntropy,
    quorum_rounds: QuorumRounds,
    polls: Polls,
    missed: MissedChanges,

    next_request_id: u64,
    effects: Effects,
}

impl Causal {
    /// `members` lists nodes with their replica ids, and may include this replica. Fails on corruption that
    /// storage did not detect: a log entry is malformed or precedes its dependencies.
    pub fn new(
        options: Options,
        members: &[(NodeId, u64)],
        recovered: Recovered,
        now: Now,
    ) -> Result<Causal, Malformed> {
        let mut causal = Causal {
            table: MergedTable::new(),
            clock: HybridClock::default(),
            vector: VersionVector::new(),
            writes: LocalWrites::default(),
            inbox: Inbox::new(now),
            edits: EditState::default(),
            log: Log::default(),
            retained: RetainedLog::default(),
            snapshots: Snapshots::new(),
            peers: BTreeMap::new(),
            fallbacks: BTreeMap::new(),
            membership: Membership::new(),
            absence: Absence::new(now),
            departures: Departures::default(),
            repairs: Repairs::new(),
            anti_entropy: AntiEntropy::default(),
            quorum_rounds: QuorumRounds::default(),
            polls: Polls::default(),
            missed: MissedChanges::default(),
            // Must differ from the request ids used before a restart.
            next_request_id: now.wall_ms << 20,
            effects: Effects::default(),
            options,
        };
        causal.recover(recovered, now).map_err(Malformed)?;
        causal.effects = Effects::default();
        causal.log = Log::durable_up_to(causal.log.last_index(), causal.vector.clone());
        causal.set_members(members);
        Ok(causal)
    }

    /// Drops the buffered mutations of former members, whose dependencies may no longer exist anywhere. A
    /// peer that has those dependencies will resend all of them.
    pub fn set_members(&mut self, members: &[(NodeId, u64)]) {
        let own_origin = self.options.origin;
        self.membership.await_no_version();
        let count = self.peers.len();
        self.peers.retain(|node, peer| members.contains(&(*node, peer.origin)));
        if self.peers.len() < count {
            // A former member may have passed mutations on.
            self.peers.values_mut().for_each(|peer| peer.exposed = None);
        }
        self.inbox.retain_origins(|origin| members.iter().any(|(_, other)| *other == origin));
        for &(node, origin) in members.iter().filter(|(_, origin)| *origin != own_origin) {
            self.peers.entry(node).or_insert(Peer { origin, ..Peer::default() });
        }
    }

    /// Excluded members are not waited for, and need a full state if what they lack is not retained.
    pub fn set_excluded(&mut self, is_excluded: impl Fn(NodeId) -> bool) {
        self.peers.iter_mut().for_each(|(node, peer)| peer.excluded = is_excluded(*node));
    }

    /// The peer's node has sent no heartbeat for `silent_for`, or has restarted. Returns false if it was
    /// already suspected.
    pub fn suspect(&mut self, node: NodeId, silent_for: Duration, now: Now) -> bool {
        let Some(peer) = self.peers.get_mut(&node).filter(|peer| !peer.suspected) else { return false };
        peer.unquiesce(now);
        peer.last_message_at = peer.last_message_at.min(now.time - silent_for);
        peer.suspected = true;
        true
    }

    pub fn is_quiesced(&self) -> bool {
        !self.repairs.is_receiving()
            && (self.anti_entropy.is_idle() || self.peers.is_empty())
            && self.peers.values().all(|peer| peer.quiesced)
    }

    pub fn set_origin(&mut self, origin: u64) {
        if self.options.origin != origin {
            self.options.origin = origin;
            // Writes under the former id are relayed like those of other replicas.
            self.writes.share_all();
            // Nothing has been sent under the new id.
            self.peers.values_mut().for_each(|peer| (peer.sent, peer.waiting_since) = (0, None));
        }
    }

    pub fn defragment(
        &mut self,
        from: (usize, DefragCursor),
        defrag: &mut Defragmenter,
    ) -> Option<(usize, DefragCursor)> {
        self.table.defragment(from, defrag)
    }

    pub fn table(&self) -> &MergedTable {
        &self.table
    }

    /// See [`MergedTable::record_changes`].
    pub fn record_changes(&mut self, is_on: bool) {
        self.table.record_changes(is_on);
    }

    pub fn recorders(&mut self) -> &mut consort_data::crdt::Recorders {
        &mut self.table.recorders
    }

    pub fn record_element(&mut self, (key, crdt_kind, name): &consort_data::crdt::ElementName) {
        self.table.record_element(key, *crdt_kind, name);
    }

    pub fn take_changes(&mut self) -> Vec<Bytes> {
        self.table.take_changes()
    }

    pub fn vector(&self) -> &VersionVector {
        &self.vector
    }

    pub fn durable(&self) -> &VersionVector {
        self.log.durable()
    }

    /// The mutations known to be durable on all active members.
    pub fn stable(&self) -> VersionVector {
        let mut stable = self.log.durable().clone();
        if planted!(self.options, Bug::RetentionEndsEarly) {
            return stable;
        }
        self.peers.values().filter(|peer| !peer.excluded).for_each(|peer| stable.meet(&peer.durable));
        stable
    }

    /// The mutations that all members have reported as durable, and those that any has. Excluded members
    /// count, because they still write, but the `skipped` ones do not.
    pub fn reported(&self, skipped: &[NodeId]) -> Option<[VersionVector; 2]> {
        let (mut by_all, mut by_any) = (self.log.durable().clone(), VersionVector::new());
        for (_, peer) in self.peers.iter().filter(|(node, _)| !skipped.contains(node)) {
            by_all.meet(&peer.durable);
            by_any.merge(&peer.durable);
        }
        (self.membership.knows_all_members() && self.has_table()).then_some([by_all, by_any])
    }

    /// How many members, including this one, are known to hold a mutation durably.
    pub fn copies_of(&self, dot: Dot) -> usize {
        let on_peers = self.peers.values().filter(|peer| peer.durable.covers(dot)).count();
        on_peers + usize::from(self.log.durable().covers(dot))
    }

    /// Like `copies_of`, for members that hold all these mutations.
    pub fn copies_of_all(&self, mutations: &VersionVector) -> usize {
        let on_peers = self.peers.values().filter(|peer| peer.durable.includes(mutations)).count();
        on_peers + usize::from(self.log.durable().includes(mutations))
    }

    pub fn peer_count(&self) -> usize {
        self.peers.len()
    }

    /// Whether a peer makes no progress although it is not being repaired. Its disk may be full.
    fn is_stalled(&self, node: NodeId, peer: &Peer, now: Now) -> bool {
        !peer.quiesced && peer.progress_at + STALLED_AFTER <= now.time && !self.repairs.is_sending_to(node)
    }

    pub fn retained_bytes(&self) -> u64 {
        self.retained.bytes() as u64
    }

    /// The log index that must be durable before a reply about `key` is sent; 0 if there is none.
    pub fn barrier_index(&self, key: &[u8]) -> u64 {
        self.log.last_unpersisted_change(key)
    }

    pub fn last_index(&self) -> u64 {
        self.log.last_index()
    }

    pub fn persisted_index(&self) -> u64 {
        self.log.persisted()
    }

    pub fn repairs(&self) -> u64 {
        self.repairs.completed()
    }

    pub fn digest_mismatches(&self) -> u64 {
        self.anti_entropy.mismatches()
    }

    /// Whether a repair is in progress or a reachable peer needs one. Its data is retained until all peers
    /// have it.
    pub fn is_healing(&self, now: Now) -> bool {
        let lacks = |peer: &Peer| {
            peer.has_reported && !peer.is_silent(now) && !peer.durable.includes(&self.retained.compacted)
        };
        self.repairs.is_receiving() || self.repairs.is_sending() || self.peers.values().any(lacks)
    }

    pub fn retained(&self) -> usize {
        self.retained.len()
    }

    /// The latest timestamp issued or observed, which snapshots must preserve.
    pub fn latest(&self) -> HybridTime {
        self.clock.latest()
    }

    /// Records that the log is durable up to and including `index`.
    pub fn persisted(&mut self, index: u64) {
        self.log.set_persisted(index);
    }

    pub fn finish(&mut self, now: Now) -> Effects {
        self.retry_buffered(now);
        self.inbox.set_retry_at(now.time + self.options.resend_after);
        self.repair(now);
        self.clock.advance(now.time);
        self.run_anti_entropy(now);
        self.track_absence(now);
        if self.may_truncate() {
            self.track_exposure(now);
        }
        self.ship(now);
        self.send_hints(now);
        self.trim_retained(now);
        self.abridge_messages();
        std::mem::take(&mut self.effects)
    }

    /// The mutation's dependencies must be satisfied.
    fn apply(&mut self, mutation: CrdtMutation, bytes: Bytes, now: Now) {
        let mutation = match planted!(self.options, Bug::RemovedWithoutContext) {
            true => CrdtMutation { vector: self.vector.clone(), ..mutation },
            false => mutation,
        };
        if self.has_table() {
            self.table.apply(&mutation);
        }
        self.vector.raise(mutation.dot.origin, mutation.dot.counter);
        if mutation.dot.origin != self.options.origin {
            self.report_skew(&mutation, now);
            self.inbox.record_delay(&mutation, now);
        }
        self.clock.observe(mutation.time);
        let index = self.append(Coverage::Mutation(mutation.dot), bytes.clone());
        self.log.record_changes(index, &mutation.changes);
        self.edits.on_logged(&mutation);
        self.note_dependencies(&mutation);
        self.retained.push(LoggedMutation { index, dot: mutation.dot, bytes, at: now.time });
    }

    fn append(&mut self, coverage: Coverage, bytes: Bytes) -> u64 {
        let index = self.log.append(coverage);
        self.effects.persist.push((index, bytes));
        index
    }
}

#[cfg(test)]
mod tests;
