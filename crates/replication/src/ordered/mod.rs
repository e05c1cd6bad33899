//! A replica of an ordered partition (`raft` or `primary-replica`). Raft replicates the log; this module
//! decides what the entries contain and how clients are answered.
//!
//! The leader prepares a write against the state *after* the writes ahead of it, proposes it, and replies
//! once it is committed and applied. Any replica answers a read from its applied state, once that state is
//! known to include everything committed when the read arrived. Expiry is also a write: a key exists until
//! its deletion commits. Submodules handle snapshots and their transfer, membership changes and splits.
//!
//! Invariants: clients never see uncommitted data. A request leaves in exactly one way: it is answered
//! through [`Outbox::answers`], or returned unchanged through [`Outbox::redirected`], which is allowed only
//! if it cannot have had an effect.

mod acks;
mod apply;
mod blocking;
mod digests;
mod export;
mod idempotency;
mod members;
mod read;
mod relocation;
mod replay;
mod snapshot;
mod snapshot_transfer;
pub(crate) mod split;
mod undo;
mod watch;
mod write;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_core::{CATALOGUE, CommandClock, Lost, NodeId, Now, PartitionId, Role, Time};
use consort_data::events::KeyspaceEvent;
use consort_data::{Pending, Table};
use consort_raft as raft;
use consort_raft::group::{Group, Reconfiguration, ReconfigurationRequest};
use consort_raft::throttle::Throttle;
use consort_raft::{Effects, Fetch, Raft};
pub use idempotency::TOKEN_BYTES;

use self::blocking::BlockedClients;
use self::digests::Digests;
use self::idempotency::Tokens;
use self::read::{Freshness, PendingRead};
use self::split::SplitState;
use self::watch::Watched;
use crate::contract::Output;
use crate::contract::event::Event;
use crate::contract::options::{Options, sweep_at};
use crate::contract::outbox::{Outbox, Work};
use crate::contract::recovered::Recovered;
use crate::contract::status::{FamilyStatus, OrderedStatus, PartitionStatus};
use crate::model::consistency::SessionPosition;
use crate::model::placement::{PartitionPlacement, Split};
use crate::model::request::{Call, Reply};

/// The preferred leader of a new partition campaigns at this interval and for this long, because the other
/// replicas may start slightly later.
const EAGER_CAMPAIGN_INTERVAL: Duration = Duration::from_millis(20);
const EAGER_CAMPAIGN_PERIOD: Duration = Duration::from_secs(1);

/// One replica of a partition.
#[derive(Debug)]
pub(crate) struct Replica {
    partition: PartitionId,
    options: Options,
    slots: Option<(u16, u16)>,
    /// The placement that the catalogue wants; `None` without a catalogue.
    placement: Option<PartitionPlacement>,
    report_at: Time,
    raft: Raft,
    /// The state after entry `applied`.
    table: Table,
    applied: u64,
    applied_term: u64,
    /// The state is exact only from this index on, because the loaded snapshot was taken during writes.
    exact_at: u64,
    /// Timestamps never fall below the latest one in the log.
    clock: CommandClock,
    /// Whether cluster time is known. Until then a leader could expire keys by a wrong clock.
    clock_usable: bool,
    tokens: Tokens,
    digests: Digests,

    /// The shared buffer that new payloads are encoded into.
    payloads: BytesMut,
    /// Prepared and not yet applied (leader only).
    pending: Pending,
    /// Unresolved proposals in log order. They outlive leadership: the outcome is known once an entry at the
    /// same index is applied.
    proposals: VecDeque<write::Proposal>,
    /// Idempotency tokens of unresolved proposals.
    pending_tokens: BTreeMap<Bytes, u64>,
    /// Requests received by a leader that is not serving, because it is still applying earlier terms' entries
    /// or is transferring leadership.
    parked: Vec<Work>,
    /// Reads since the last `finish`, which share one read index request.
    open_reads: Vec<PendingRead>,
    requested_reads: BTreeMap<u64, Vec<PendingRead>>,
    next_ticket: u64,
    freshness: Freshness,
    /// Requests waiting for an index to be applied.
    apply_waits: BTreeMap<u64, Vec<PendingRead>>,
    next_sweep: Time,

    /// Replies waiting for more copies, and pending `WAIT` commands.
    deferred_replies: Vec<acks::DeferredReply>,
    ack_waits: Vec<acks::AckWait>,
    /// Clients in blocking commands.
    blocked: BlockedClients,
    watched: Watched,
    /// Recently written keys, tracked on the leader while an export polls it.
    changes: Option<export::Changes>,
    /// Lost writes for which the previous state of their keys is not recorded yet.
    pending_lost: Vec<Lost>,
    /// The undo log: entries that a primary has applied but may have to roll back, because some in-sync
    /// member lacks them.
    undo_log: VecDeque<undo::UndoRecord>,
    /// Keyspace events of entries that are not stable yet, in log order.
    pending_events: VecDeque<(u64, Vec<KeyspaceEvent>)>,
    /// Digests of states that are not stable yet.
    unsent_digests: VecDeque<(u64, u128)>,
    /// The size of the undo log.
    undo_bytes: u64,
    log_bytes: u64,
    snapshot_in_progress: Option<snapshot::SnapshotInProgress>,
    next_snapshot: u64,
    transfers: BTreeMap<NodeId, snapshot_transfer::Transfer>,
    throttle: Throttle,
    incoming: Option<snapshot_transfer::Incoming>,
    /// The index of the newest durable local snapshot. The log may be trimmed up to it once no transfer needs
    /// it.
    compactable: u64,
    change: Option<members::TargetMembership>,
    preferred: Option<NodeId>,
    split_state: SplitState,
    /// The split that the catalogue wants.
    split_wanted: Option<Split>,
    /// The first slot that a proposed split moves to the child.
    splitting: Option<u16>,
    /// Whether the catalogue has a record of the latest child, and whether the entry that settles the split
    /// has been proposed.
    child_has_record: bool,
    settling: bool,
    /// Children whose state is not yet durable here without this partition's log.
    pending_children: Vec<PartitionId>,
    /// The nodes that should hold read replicas, sorted.
    read_replicas: Vec<NodeId>,
    /// Weak reads since the last load sample.
    weak_reads: u32,
    /// Forces a snapshot, however short the log.
    wants_snapshot: bool,
    /// Until this time the replica keeps campaigning while there is no leader.
    eager_until: Time,
    was_leader: bool,
    was_quiesced: bool,
    leading_since: Time,
    disk_full: bool,
    /// Set when the node is shutting down, so that it accepts no leadership transfer.
    retiring: bool,
    seed: u64,
    announced_lease: Time,
    effects: Option<Box<Effects>>,
}

impl Replica {
    /// Creates a replica from recovered state.
    pub fn new(
        options: Options,
        recovered: Recovered,
        placement: Option<&PartitionPlacement>,
        group: Option<&Group>,
        now: Now,
        outbox: &mut Outbox,
    ) -> Replica {
        let partition = recovered.partition;
        let notification_filter =
            if partition == CATALOGUE { Arc::default() } else { options.notification_filter.clone() };
        let options = Options { notification_filter, ..options };
        // The seed must differ for each replica and incarnation, whatever seed the worker supplies.
        let incarnation = options.incarnation.rotate_left(32) ^ u64::from(partition.0);
        let seed = options.seed ^ incarnation.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut start = snapshot::start_from(recovered, placement);
        let mut preferred = placement.and_then(|placement| placement.replicas.first().copied());
        let mut slots = placement.map(|placement| (placement.first_slot, placement.last_slot));
        if let Some(group) = group {
            let (first, last) = (group.configuration.first_slot, group.configuration.last_slot);
            preferred = group.configuration.preferred();
            slots = Some((first, last));
            start.table.set_slots(first, last);
        }
        start.replay(partition, &options, outbox);
        let (applied, exact_at) = (start.initial.applied, start.initial.snapshot.exact_at);
        let fresh = applied == 0 && start.initial.entries.is_empty() && start.initial.hard_state.term == 0;
        let mut raft =
            Raft::new(options.node, partition, options.raft.clone(), start.initial, seed, now.time);
        if let Some(group) = group {
            raft.appoint(group, now.time);
        }
        match preferred == Some(options.node) && group.is_none() {
            true if fresh => raft.campaign(now.time),
            true => raft.campaign_early(now.time),
            false => {}
        }
        Replica {
            partition,
            slots,
            placement: None,
            report_at: Time::default(),
            raft,
            table: start.table,
            applied,
            applied_term: start.applied_term,
            exact_at,
            clock: CommandClock::after(start.last_stamp_ms, now.time),
            clock_usable: true,
            tokens: start.tokens,
            digests: Digests::default(),
            payloads: BytesMut::new(),
            pending: Pending::default(),
            proposals: VecDeque::new(),
            pending_tokens: BTreeMap::new(),
            parked: Vec::new(),
            open_reads: Vec::new(),
            requested_reads: BTreeMap::new(),
            next_ticket: 0,
            freshness: Freshness::default(),
            apply_waits: BTreeMap::new(),
            next_sweep: Time::NEVER,
            deferred_replies: Vec::new(),
            ack_waits: Vec::new(),
            blocked: BlockedClients::default(),
            watched: Watched::new(seed),
            changes: None,
            pending_lost: Vec::new(),
            undo_log: VecDeque::new(),
            pending_events: VecDeque::new(),
            unsent_digests: VecDeque::new(),
            undo_bytes: 0,
            log_bytes: start.log_bytes,
            snapshot_in_progress: None,
            next_snapshot: start.next_snapshot,
            transfers: BTreeMap::new(),
            throttle: Throttle::default(),
            incoming: None,
            compactable: 0,
            change: None,
            preferred,
            split_state: start.split_state,
            split_wanted: None,
            splitting: None,
            child_has_record: false,
            settling: false,
            pending_children: Vec::new(),
            read_replicas: Vec::new(),
            weak_reads: 0,
            wants_snapshot: false,
            eager_until: Time::default(),
            was_leader: false,
            was_quiesced: false,
            leading_since: Time::default(),
            disk_full: false,
            retiring: false,
            seed,
            announced_lease: Time::default(),
            effects: None,
            options,
        }
    }

    /// Handles a request.
    pub fn handle(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        self.note_deadline(work.deadline, now.time);
        let Some(work) = self.check_ownership(work, outbox) else { return };
        match &work.call {
            Call::Command { command, .. } if command.is_read() => self.read(work, now, outbox),
            Call::Fingerprint { .. } => self.read(work, now, outbox),
            Call::Command { .. } | Call::Transaction { .. } => self.write(work, now, outbox),
            Call::Admin(_) => self.admin(work, now, outbox),
        }
    }

    /// Handles a Raft message.
    pub fn step(&mut self, from: NodeId, message: raft::Message, now: Now) {
        if self.retiring && matches!(message, raft::Message::TimeoutNow { .. }) {
            return;
        }
        self.raft.step(from, message, now.time);
    }

    /// Reports that the writes up to `token` are durable.
    pub fn persisted(&mut self, token: consort_core::PersistToken, now: Now) {
        self.raft.persisted(token, now.time);
    }

    /// Reports that the writes up to `token` survive a process crash.
    pub fn written(&mut self, token: consort_core::PersistToken) {
        self.raft.written(token);
    }

    /// Delivers entries fetched from disk.
    pub fn fetched(&mut self, from: u64, entries: Vec<consort_core::Entry>, now: Now) {
        self.raft.fetched(from, entries, now.time);
    }

    /// Reports that `node` may be dead.
    pub fn suspect(&mut self, node: NodeId, now: Now) {
        self.raft.suspect(node, now.time);
    }

    pub fn set_disk_full(&mut self, full: bool) {
        self.disk_full = full;
        self.raft.set_disk_full(full);
    }

    /// Sets whether cluster time is known. The catalogue does not wait for it: its keys never expire, and it
    /// defines which clocks count.
    pub fn set_clock_usable(&mut self, usable: bool) {
        self.clock_usable = usable || self.partition == CATALOGUE;
    }

    /// The newest timestamp in the applied log.
    pub fn newest_stamp_ms(&self) -> u64 {
        self.clock.latest_ms()
    }

    /// See [`Raft::set_grace_period`].
    pub fn set_grace_period(&mut self, grace_period: Duration) {
        self.raft.set_grace_period(grace_period);
    }

    /// Updates the placement and the preferred leader. With `reconcile`, the placement comes from the
    /// catalogue and the replica reconciles with it.
    pub fn set_placement(&mut self, placement: Option<&PartitionPlacement>, reconcile: bool) {
        self.preferred = placement.and_then(|placement| placement.wanted().first().copied());
        self.slots = placement.map(|placement| (placement.first_slot, placement.last_slot));
        if let (Some((first, last)), true) = (self.slots, self.split_state == SplitState::default()) {
            self.table.set_slots(first, last);
        }
        self.placement = placement.filter(|_| reconcile).cloned();
        self.report_at = Time::default();
    }

    /// Updates an appointed group from the catalogue.
    pub fn set_group(&mut self, group: &Group, now: Now) {
        let configuration = &group.configuration;
        let preferred = configuration.preferred();
        if self.preferred != preferred {
            self.preferred = preferred;
            // An operator's choice or a move takes effect without delay.
            self.leading_since = Time::default();
        }
        self.slots = Some((configuration.first_slot, configuration.last_slot));
        self.table.set_slots(configuration.first_slot, configuration.last_slot);
        self.read_replicas.clone_from(&group.read_replicas);
        self.read_replicas.sort_unstable();
        self.raft.appoint(group, now.time);
    }

    /// The latest known version of the group's configuration.
    pub fn version_known(&self) -> u64 {
        self.raft.version_known()
    }

    fn request_reconfigurations(&self, changes: &mut Vec<Reconfiguration>, outbox: &mut Outbox) {
        let Some(group) = self.raft.group() else { return };
        let (partition, version, from) = (self.partition, group.configuration.version, self.options.node);
        outbox.reconfigurations.extend(changes.drain(..).map(|wish| ReconfigurationRequest {
            partition,
            version,
            from,
            reconfiguration: wish,
        }));
    }

    fn empty_table(&self) -> Table {
        self.slots.map_or_else(Table::new, |(first, last)| Table::with_slots(first, last))
    }

    /// Whether the applied state is exact, having caught up with a snapshot taken during writes.
    pub fn is_exact(&self) -> bool {
        self.applied >= self.exact_at
    }

    /// Whether this replica could continue alone. It cannot while it awaits its first snapshot, lacks entries
    /// whose effects its snapshot includes, or is about to install another snapshot.
    pub fn is_complete(&self) -> bool {
        self.raft.last_index() > 0
            && self.raft.log_covers_state()
            && !self.incoming.as_ref().is_some_and(snapshot_transfer::Incoming::is_finishing)
    }

    /// Whether this replica leads, has applied everything committed in earlier terms, and is not transferring
    /// leadership.
    pub fn is_serving(&self) -> bool {
        self.raft.is_leader()
            && self.clock_usable
            && !self.raft.is_transferring()
            && !self.raft.is_suspended()
            && self.applied_term == self.raft.term()
            && self.applied >= self.exact_at
    }

    /// The time used by commands, never earlier than the latest timestamp in the log.
    pub fn clock_ms(&self, now: Now) -> u64 {
        self.clock.at(now)
    }

    /// Runs the timers that are due.
    pub fn wake(&mut self, now: Now, alive: &dyn Fn(NodeId) -> bool, outbox: &mut Outbox) {
        if self.raft.wake_at() <= now.time {
            self.raft.tick(now.time);
        }
        if self.next_sweep <= now.time {
            self.sweep(now, outbox);
        }
        self.changes.take_if(|changes| changes.expires_at <= now.time);
        self.reroute_reads_if_lagging(now.time, outbox);
        self.transfer_wake(now, outbox);
        self.transfer_to_preferred(now, alive);
        if now.time < self.eager_until && self.raft.leader().is_none() {
            self.raft.campaign(now.time);
        }
    }

    /// The time of the next [`Replica::wake`].
    pub fn wake_at(&self, now: Now) -> Time {
        let mut at = self.raft.wake_at().min(self.next_sweep);
        at = at.min(self.ack_waits_wake_at()).min(self.blocked.wake_at()).min(self.reads_wake_at());
        at = at.min(self.transfer_wake_at()).min(self.transfer_to_preferred_at()).min(self.report_wake_at());
        at = at.min(self.changes.as_ref().map_or(Time::NEVER, |changes| changes.expires_at));
        if self.raft.has_more_to_apply() {
            at = now.time;
        }
        if now.time < self.eager_until && self.raft.leader().is_none() {
            at = at.min(now.time + EAGER_CAMPAIGN_INTERVAL);
        }
        if let (true, Some(expiry_ms)) =
            (self.raft.is_leader() && self.may_delete(), self.table.next_expiry_ms())
        {
            let wait = Duration::from_millis(expiry_ms.saturating_sub(self.clock_ms(now)).clamp(5, 60_000));
            at = at.min(now.time + wait);
        }
        at
    }

    /// Whether a member has reported this replica's removal, which its own log may not show.
    pub fn is_removed(&self) -> bool {
        self.raft.is_removed()
    }

    /// See [`Raft::set_deferral`].
    pub fn set_deferral(&mut self, writes: raft::Deferral, shipments: raft::Deferral) {
        self.raft.set_deferral(writes, shipments);
    }

    /// See [`Raft::shipping_backlog`].
    pub fn shipping_backlog(&self) -> raft::Backlog {
        self.raft.shipping_backlog()
    }

    /// See [`Raft::commit_backlog`].
    pub fn commit_backlog(&self) -> raft::Backlog {
        self.raft.commit_backlog()
    }

    /// Ends a batch: collects Raft's effects, applies committed entries and answers requests.
    pub fn finish(&mut self, now: Now, outbox: &mut Outbox) {
        self.expire_due(now);
        // Applying may cause new proposals (parked requests, expired keys), hence the loop.
        loop {
            self.request_read_index(now, outbox);
            let mut effects = self.effects.take().unwrap_or_default();
            self.raft.finish(now.time, &mut effects);
            let more = self.take_effects(&mut effects, now, outbox);
            self.effects = Some(effects);
            if !more && self.open_reads.is_empty() {
                break;
            }
        }
        self.answer_ack_waits(now, outbox);
        self.expire_blocked(now, outbox);
        self.reconcile_placement(now, outbox);
        self.advance_split(now);
        let moves = self.placement.as_ref().is_some_and(|placement| !placement.moving_to.is_empty());
        self.raft.keep_awake(moves || self.change.is_some() || self.split_wanted.is_some());
        self.compare_on_quiesce(outbox);
        self.take_snapshot(outbox);
        self.announce_lease(now, outbox);
    }

    /// Reports the lease to the oracles, which check that leases never overlap. A reported lease that is
    /// released early, for a transfer, is reported as ending now.
    fn announce_lease(&mut self, now: Now, outbox: &mut Outbox) {
        if !self.options.announce_applied {
            return;
        }
        let until = match self.raft.has_lease(now.time) {
            true => self.raft.lease_until(),
            false if self.announced_lease > now.time => now.time,
            false => return,
        };
        if until != self.announced_lease {
            let (partition, term) = (self.partition, self.raft.term());
            self.announced_lease = until;
            outbox.event(Event::Lease { partition, term, until });
        }
    }

    /// Returns true if resumed requests may have caused proposals.
    fn take_effects(&mut self, effects: &mut Effects, now: Now, outbox: &mut Outbox) -> bool {
        let partition = self.partition;
        if let Some(stable) = effects.rolled_back.take() {
            self.roll_back_to(stable, outbox);
        }
        if effects.role_changed {
            self.role_changed(now, outbox);
        }
        effects.role_changed = false;
        for (to, message) in effects.send.drain(..) {
            outbox.send_consensus(partition, to, message);
        }
        if !effects.lost.is_empty() {
            let lost = effects.lost.drain(..).map(|(entry, acknowledged)| Lost {
                index: entry.index,
                term: entry.term,
                acknowledged,
                found_ms: now.wall_ms,
                payload: entry.payload,
                before: None,
            });
            let lost: Vec<Lost> = lost.collect();
            outbox.record_lost(partition, lost.clone());
            self.pending_lost = lost;
            self.fingerprint_lost(now, outbox);
        }
        if let Some(trimmed) = effects.diverged.take() {
            outbox.to_reset.push(partition);
            if trimmed > 0 {
                outbox.event(Event::LostUnlisted { partition, entries: trimmed });
            }
        }
        let durability = (effects.urgency, effects.waits_for_write);
        outbox.persist_as(durability, partition, &mut effects.persist, effects.persist_token.take());
        self.request_reconfigurations(&mut effects.reconfigurations, outbox);
        for (to, message) in effects.send_after_persist.drain(..) {
            outbox.send_when_durable(partition, to, message);
        }
        for (to, message) in effects.send_after_write.drain(..) {
            outbox.send_when_written(partition, to, message);
        }
        for (index, membership, committed) in effects.memberships.drain(..) {
            outbox.event(Event::Membership {
                partition,
                index,
                voters: membership.voters,
                outgoing: membership.outgoing,
                learners: membership.learners,
                committed,
            });
        }
        if let Some(Fetch { from, to, max_bytes }) = effects.fetch.take() {
            outbox.outputs.push(Output::Fetch { partition, from, to, max_bytes });
        }
        for node in effects.needs_snapshot.drain(..) {
            self.start_transfer(node, now, outbox);
        }
        let mut more = false;
        let (applied_before, partition_count_before) = (self.applied, self.split_state.partition_count());
        more |= self.apply_all(&mut effects.committed, now, outbox);
        if self.applied > applied_before {
            self.raft.applied(self.applied);
        }
        // Proposals made after a split are sent at once.
        more |= self.split_state.partition_count() > partition_count_before;
        // Needed even without entries: an installed snapshot may have passed the awaited index.
        more |= self.wake_applied(now, outbox);
        self.release_stable(outbox);
        if self.change.is_some() {
            self.advance_membership_change(now);
        }
        for (ticket, answer) in effects.reads.drain(..) {
            more |= self.on_read_index(ticket, answer.ok(), now, outbox);
        }
        if self.is_serving() && !self.parked.is_empty() && !self.must_delay_writes(now) {
            more = true;
            for work in std::mem::take(&mut self.parked) {
                self.handle(work, now, outbox);
            }
        }
        more
    }

    fn role_changed(&mut self, now: Now, outbox: &mut Outbox) {
        let role = self.raft.role();
        let leader = self.raft.leader();
        outbox.event(Event::Role { partition: self.partition, term: self.raft.term(), role, leader });
        if leader.is_some() {
            self.freshness.on_new_leader();
        }
        if role == Role::Leader {
            self.was_leader = true;
            self.leading_since = now.time;
            return;
        }
        self.step_down(leader, outbox);
    }

    /// Reroutes requests that have had no effect. Proposals wait for the log to decide their outcome.
    fn step_down(&mut self, leader: Option<NodeId>, outbox: &mut Outbox) {
        self.fail_ack_waits(outbox);
        self.release_blocked(outbox);
        self.pending.clear();
        self.pending_tokens.clear();
        self.watched.forget();
        self.changes = None;
        self.transfers.clear();
        self.splitting = None;
        self.settling = false;
        self.was_leader = false;
        let may_drop = self.raft.is_appointed();
        for work in self.parked.drain(..) {
            // As in `abandon_work`: the read may have to observe entries that this replica is about to drop.
            let work = match work.weak_level() {
                Some(_) if may_drop => Work { ordered: true, ..work.into_strong() },
                _ => work,
            };
            outbox.redirected.push((self.partition, work, leader));
        }
        let mut lost = Vec::new();
        for ack_waits in self.apply_waits.values_mut() {
            // Waits for committed entries remain; waits for this leader's proposals might never end.
            lost.extend(ack_waits.extract_if(.., |waiting| !waiting.survives_leadership()));
        }
        for waiting in lost {
            self.abandon_pending(waiting, outbox);
        }
        self.apply_waits.retain(|_, ack_waits| !ack_waits.is_empty());
        self.change = None;
    }

    fn note_deadline(&mut self, deadline: Time, now: Time) {
        if deadline != Time::NEVER {
            self.next_sweep = self.next_sweep.min(sweep_at(deadline, now));
        }
    }

    /// Answers requests past their deadline. A proposal's outcome is unknown; any other request had no
    /// effect.
    fn sweep(&mut self, now: Now, outbox: &mut Outbox) {
        let late = |deadline: Time| deadline <= now.time;
        for proposal in &mut self.proposals {
            if late(proposal.deadline)
                && let Some(requester) = proposal.requester.take()
            {
                let text = "the write was proposed but not committed in time: it may or may not happen";
                outbox.answers.push((requester, Reply::Unknown(text.into())));
            }
        }
        let is_done = |work: &Work| match &work.call {
            Call::Command { token: Some(token), .. } => self.tokens.reply(token).is_some(),
            _ => false,
        };
        let parked = self.parked.extract_if(.., |work| late(work.deadline));
        let (done, mut refused): (Vec<Work>, Vec<Work>) = parked.partition(is_done);
        outbox.answers.extend(done.into_iter().map(|work| (work.requester, retry_unknown())));
        let ack_waits = self.apply_waits.values_mut().chain(self.requested_reads.values_mut());
        for ack_waits in ack_waits {
            for waiting in ack_waits.extract_if(.., |waiting| late(waiting.work.deadline)) {
                if waiting.is_retry() {
                    outbox.answers.push((waiting.work.requester, retry_unknown()));
                } else {
                    refused.push(waiting.work);
                }
            }
        }
        self.apply_waits.retain(|_, ack_waits| !ack_waits.is_empty());
        outbox.timed_out.extend(refused.into_iter().map(|work| (self.partition, work)));
        let waiting = self.proposals.iter().any(|proposal| proposal.requester.is_some())
            || !self.parked.is_empty()
            || !self.apply_waits.is_empty()
            || self.requested_reads.values().any(|ack_waits| !ack_waits.is_empty());
        let reads = self.apply_waits.values().chain(self.requested_reads.values()).flatten();
        let first = reads.map(|waiting| waiting.work.deadline).min().unwrap_or(Time::NEVER);
        self.next_sweep = if waiting { sweep_at(first, now.time) } else { Time::NEVER };
    }

    pub fn status(&self) -> PartitionStatus {
        PartitionStatus {
            partition: self.partition,
            role: self.raft.role(),
            term: self.raft.term(),
            leader: self.raft.leader(),
            commit: self.raft.commit(),
            applied: self.applied,
            last_index: self.raft.last_index(),
            log_start: self.raft.log_start(),
            keys: self.table.len() as u64,
            expiring: self.table.expiring() as u64,
            bytes: self.table.bytes(),
            digest: self.table.digest(),
            digest_mismatches: self.digests.mismatches,
            quiesced: self.raft.is_quiesced(),
            caught_up: self.has_been_fresh(),
            stable: self.raft.stable(),
            replica_lag: self.raft.replica_lag(),
            family: FamilyStatus::Ordered(OrderedStatus {
                membership: self.raft.membership().clone(),
                group: self.raft.group().cloned(),
                lag: self.raft.lag(),
                tokens: self.tokens.len() as u64,
            }),
            staleness: self.staleness(),
        }
    }

    /// An upper bound on the session position of a client answered here.
    pub fn session_position(&self) -> SessionPosition {
        SessionPosition::Log { term: self.applied_term, index: self.applied }
    }

    /// The highest index known here to survive any failover.
    pub fn stable(&self) -> u64 {
        self.raft.stable()
    }

    /// The term of a local log entry.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.raft.term_at(index)
    }

    /// The last applied index.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// The applied state.
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// The latest known membership.
    pub fn membership(&self) -> &raft::Membership {
        self.raft.membership()
    }

    /// The leader, if known.
    pub fn leader(&self) -> Option<NodeId> {
        self.raft.leader()
    }

    pub fn is_leader(&self) -> bool {
        self.raft.is_leader()
    }
}

fn retry_unknown() -> Reply {
    let text = "a write with this token was submitted before and its outcome cannot be determined now; retry";
    Reply::Unknown(text.into())
}
