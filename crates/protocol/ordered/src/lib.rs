//! A replica of an ordered partition (`raft` or `primary-replica`). Raft replicates the log; this module
//! decides what the entries contain and how clients are answered.
//!
//! The leader prepares a write against the state *after* the writes ahead of it, proposes it, and replies
//! once it is committed and applied. Any replica answers a read from its applied state, once that state is
//! known to include everything committed when the read arrived. Expiry is also a write.
//!
//! [`Replica`] composes parts whose fields are private to their modules. A part's methods read the rest of
//! the replica through a `Context`. Start reading at `write` and `read`.
//!
//! Invariants: clients never see uncommitted data. A request leaves in exactly one way: it is answered
//! through [`Outbox::answers`], or returned unchanged through [`Outbox::redirected`], which is allowed only
//! if it cannot have had an effect.

mod acks;
mod admin;
mod blocking;
mod catch_up;
mod changed_keys;
mod chunk_window;
mod context;
mod detour;
mod digests;
mod eviction;
mod expiry;
mod feed;
mod fitness;
mod former_copies;
mod gate;
mod idempotency;
mod imports;
mod keyspace_move;
mod lag;
mod leadership;
mod local_reads;
mod memory;
mod outcomes;
mod proposals;
mod read;
mod read_in_place;
mod readers;
mod reconfiguration;
mod recovery;
mod regions;
mod snapshot;
mod snapshot_load;
mod snapshot_transfer;
pub mod split;
mod state;
mod transactions;
mod unapplied;
mod unchanged_reads;
mod undo;
mod watch;
mod write;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use consort_cluster::bug::Bug;
use consort_cluster::contract::Output;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::options::Options;
use consort_cluster::contract::outbox::{Outbox, Work};
use consort_cluster::contract::recovered::{Recovered, SnapshotContent};
use consort_cluster::contract::status::{FamilyStatus, OrderedStatus, PartitionStatus};
use consort_cluster::failure::FitnessView;
use consort_cluster::model::consistency::SessionPosition;
use consort_cluster::model::outcomes::{OutcomeQuery, Outcomes};
use consort_cluster::model::placement::PartitionPlacement;
use consort_cluster::model::regions::Unsuitable;
use consort_cluster::model::request::{Admin, Call, Reply};
use consort_data::Table;
use consort_data::defrag::Defragmenter;
use consort_data::table::DefragCursor;
use consort_raft as raft;
use consort_raft::group::{Group, ReconfigurationRequest};
use consort_raft::{Effects, Fetch, Raft};
use consort_types::{CATALOGUE, Lost, NodeId, Now, PartitionId, Role, Time, planted};

use self::acks::Acks;
use self::blocking::BlockedClients;
use self::context::{Context, context};
use self::digests::Digests;
use self::eviction::Evictions;
use self::feed::Feeds;
use self::fitness::UnfitTerms;
use self::former_copies::FormerCopy;
use self::gate::Gate;
use self::keyspace_move::KeyspaceMove;
use self::leadership::Leadership;
use self::local_reads::LeaseDemand;
use self::memory::GroupMemory;
use self::proposals::Proposals;
use self::read::Reads;
use self::readers::Readers;
use self::reconfiguration::Reconfiguration;
use self::snapshot::Snapshots;
use self::snapshot_transfer::Transfers;
use self::split::Splits;
use self::state::StateMachine;
use self::transactions::Transactions;
use self::unapplied::UnappliedKeys;
use self::undo::UndoLog;
use self::watch::Watched;
pub use idempotency::TOKEN_BYTES;

#[derive(Debug)]
pub struct Replica {
    partition: PartitionId,
    options: Options,
    raft: Raft,

    state: StateMachine,
    gate: Gate,
    proposals: Proposals,
    watched: Watched,
    reads: Reads,
    lease_demand: LeaseDemand,
    unapplied: UnappliedKeys,
    acks: Acks,
    blocked: BlockedClients,
    readers: Readers,
    undo: UndoLog,
    digests: Digests,
    changed_keys: Option<Box<changed_keys::ChangedKeys>>,
    evictions: Evictions,
    snapshots: Snapshots,
    transfers: Transfers,
    reconfiguration: Reconfiguration,
    regions: regions::Regions,
    leadership: Leadership,
    unfit_terms: UnfitTerms,
    leader_commit: lag::LeaderCommit,
    splits: Splits,
    keyspace_move: KeyspaceMove,
    feeds: Feeds,
    former: FormerCopy,
    transactions: Transactions,
    recent_writes: unchanged_reads::RecentWrites,

    seed: u64,
    /// The last `TIME` that a script has got here, or in a transaction across groups on keys of this one.
    script_us: std::cell::Cell<u64>,
    effects: Option<Box<Effects>>,
}

impl Replica {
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
        let (last_file, log_start) = (recovered.newest_snapshot, recovered.log_start);
        let former = match &recovered.snapshot {
            Some((_, SnapshotContent::TableWithKept(_, kept))) => FormerCopy::recovered(kept.clone()),
            _ => FormerCopy::default(),
        };
        let mut readers = Readers::new(&recovered, &options);
        let (mut state, mut initial) = StateMachine::recover(recovered, placement, now.time);
        readers.on_recovered(log_start, state.applied());
        let (snapshot_bytes, is_untrimmed) = (state.table().bytes(), log_start < state.applied());
        let mut preferred = placement.and_then(|placement| placement.replicas.first().copied());
        if let Some(Group { configuration, .. }) = group {
            preferred = configuration.preferred();
            state.assign_slots(Some((configuration.first_slot, configuration.last_slot)));
        }
        let log_bytes = state.replay(&mut initial, partition, &options, now.time, outbox);
        let fresh = initial.applied == 0 && initial.entries.is_empty() && initial.hard_state.term == 0;
        let mut raft = Raft::new(options.node, partition, options.raft.clone(), initial, seed, now.time);
        if let Some(group) = group {
            raft.appoint(group, now.time);
        }
        let mut leadership = Leadership::new(options.node, partition, preferred);
        match preferred == Some(options.node) && group.is_none() {
            true if fresh => leadership.campaign_eagerly(&mut raft, now.time),
            true => raft.campaign_early(now.time),
            false => {}
        }
        Replica {
            partition,
            raft,
            state,
            gate: Gate::new(),
            proposals: Proposals::default(),
            watched: Watched::default(),
            reads: Reads::default(),
            lease_demand: LeaseDemand::default(),
            unapplied: UnappliedKeys::default(),
            acks: Acks::new(options.announce_applied.then_some(partition)),
            blocked: BlockedClients::default(),
            readers,
            undo: UndoLog::default(),
            digests: Digests::default(),
            changed_keys: None,
            evictions: Evictions::new(seed),
            snapshots: Snapshots::new(snapshot_bytes, log_bytes, last_file, is_untrimmed),
            transfers: Transfers::default(),
            reconfiguration: Reconfiguration::default(),
            regions: regions::Regions::default(),
            leadership,
            unfit_terms: UnfitTerms::default(),
            leader_commit: lag::LeaderCommit::default(),
            splits: Splits::default(),
            keyspace_move: KeyspaceMove::default(),
            feeds: Feeds::default(),
            former,
            transactions: Transactions::default(),
            seed,
            recent_writes: Default::default(),
            script_us: Default::default(),
            effects: None,
            options,
        }
    }

    pub fn handle(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        self.gate.note_deadline(work.deadline, now.time);
        if let Err(detour) = self.admit_request(&work, outbox) {
            return self.divert(work, detour, now, outbox);
        }
        match &work.call {
            Call::Command { command, .. } if command.is_read() => self.read(work, now, outbox),
            Call::Fingerprint { .. } | Call::Admin(Admin::UnchangedReads(_)) => self.read(work, now, outbox),
            _ if work.is_run() => self.write_run(work, now, outbox),
            Call::Command { .. } | Call::Transaction { .. } => self.write(work, now, outbox),
            Call::Admin(_) => self.admin(work, now, outbox),
        }
    }

    pub fn step(&mut self, from: NodeId, message: raft::Message, now: Now) {
        self.leader_commit.observe(&message);
        if !self.leadership.declines(&message) && !self.is_loading() {
            self.raft.step(from, message, now.time);
        }
    }

    pub fn on_applied_elsewhere(&mut self, index: u64, term: u64) {
        if !self.is_loading() {
            self.raft.on_applied_elsewhere(index, term);
        }
    }

    pub fn persisted(&mut self, token: consort_types::PersistToken, now: Now) {
        self.raft.persisted(token, now.time);
    }

    pub fn written(&mut self, token: consort_types::PersistToken) {
        self.raft.written(token);
    }

    pub fn suspect(&mut self, node: NodeId, now: Now) {
        self.raft.suspect(node, now.time);
    }

    pub fn awaits_regions(&self) -> bool {
        self.raft.membership().regions.is_some()
    }

    /// Returns whether this replica waits for that node.
    pub fn on_peer_busy(&mut self, node: NodeId, now: Now) -> bool {
        self.raft.on_peer_busy(node, now.time);
        self.raft.leader() == Some(node) || self.raft.is_leader()
    }

    pub fn newest_stamp_ms(&self) -> u64 {
        self.state.clock().latest_ms()
    }

    pub fn set_distances(&mut self, distances: &Arc<raft::distance::Distances>) {
        self.raft.set_distances(distances);
    }

    pub fn set_grace_period(&mut self, grace_period: Duration) {
        self.raft.set_grace_period(grace_period);
    }

    /// With `reconcile`, the placement comes from the catalogue and the replica reconciles with it.
    pub fn set_placement(&mut self, placement: Option<&PartitionPlacement>, reconcile: bool) {
        self.leadership.prefer(placement.and_then(|placement| placement.wanted().first().copied()), false);
        self.state.assign_slots(placement.map(|placement| (placement.first_slot, placement.last_slot)));
        self.reconfiguration.set_placement(placement.filter(|_| reconcile).cloned());
    }

    pub fn set_unsuitable_leaders(&mut self, unsuitable: BTreeMap<NodeId, Unsuitable>) {
        self.leadership.set_unsuitable(unsuitable);
    }

    pub fn set_group(&mut self, group: &Group, now: Now) {
        if let Some(loading) = &mut self.transfers.loading {
            loading.group = Some(group.clone());
            return;
        }
        let configuration = &group.configuration;
        // An operator's choice or a move takes effect without delay.
        self.leadership.prefer(configuration.preferred(), true);
        self.state.assign_slots(Some((configuration.first_slot, configuration.last_slot)));
        self.reconfiguration.set_read_replicas(group.read_replicas.iter().copied());
        self.raft.appoint(group, now.time);
    }

    pub fn on_digest(&mut self, from: NodeId, index: u64, digest: u128, outbox: &mut Outbox) {
        self.digests.on_digest(context!(self), from, index, digest, outbox);
    }

    pub fn set_in_contact(&mut self, is_in_contact: bool) {
        self.raft.fitness_mut().is_out_of_contact = !is_in_contact;
    }

    pub fn set_congested(&mut self, is_congested: bool) {
        self.raft.fitness_mut().is_congested = is_congested;
    }

    /// Returns true if the replica may have something to do.
    pub fn follow_fitness(
        &mut self,
        view: &FitnessView,
        is_alive: &dyn Fn(NodeId) -> bool,
        is_up: &dyn Fn(NodeId) -> bool,
        now: Time,
    ) -> bool {
        let (is_loading, replica) = (self.is_loading(), (&mut self.raft, &mut self.leadership));
        self.unfit_terms.follow(replica, &self.options, is_loading, view, [is_alive, is_up], now)
    }

    pub fn outcomes(&self, query: OutcomeQuery, node: NodeId, incarnation: u64) -> Option<Outcomes> {
        outcomes::find(context!(self), query, node, incarnation)
    }

    pub fn defragment(&mut self, from: DefragCursor, defrag: &mut Defragmenter) -> Option<DefragCursor> {
        self.state.defragment(from, defrag)
    }

    /// Lowers the bytes of entries that may be on their way to each follower's disk.
    pub fn limit_inflight(&mut self, bytes: usize) {
        self.raft.set_max_inflight_bytes(bytes);
    }

    #[inline]
    fn memory(&self) -> GroupMemory<'_> {
        GroupMemory::new(self.partition, &self.options, &self.raft)
    }

    pub fn is_quiesced(&self) -> bool {
        self.raft.is_quiesced()
    }

    pub fn version_known(&self) -> u64 {
        self.raft.version_known()
    }

    /// For a graceful stop: transfers leadership and declines it from now on.
    pub fn hand_over(&mut self, now: Now, alive: &dyn Fn(NodeId) -> bool) {
        self.leadership.retire(&mut self.raft, now.time, alive);
    }

    pub fn is_exact(&self) -> bool {
        self.state.is_exact()
    }

    pub fn is_blank(&self) -> bool {
        self.raft.last_index() == 0
    }

    /// Whether this replica could continue alone. It cannot while it awaits its first snapshot, lacks entries
    /// whose effects its snapshot includes, or is about to install another snapshot.
    pub fn is_complete(&self) -> bool {
        self.raft.last_index() > 0 && self.raft.log_covers_state() && !self.transfers.is_installing()
    }

    /// Whether this replica leads, has applied everything committed in earlier terms, and is not transferring
    /// leadership.
    pub fn is_serving(&self) -> bool {
        self.raft.is_leader()
            && self.gate.is_clock_usable()
            && !self.raft.is_transferring()
            && !self.raft.is_suspended()
            && self.state.applied_term() == self.raft.term()
            && self.state.is_exact()
    }

    /// The time used by commands, never earlier than the latest timestamp in the log.
    pub fn clock_ms(&self, now: Now) -> u64 {
        self.state.clock().at(now)
    }

    pub fn wake(&mut self, now: Now, alive: &dyn Fn(NodeId) -> bool, outbox: &mut Outbox) {
        if self.is_loading() {
            return self.sweep(now, outbox);
        }
        if self.raft.wake_at() <= now.time {
            self.raft.tick(now.time);
        }
        if self.gate.next_sweep() <= now.time {
            self.sweep(now, outbox);
        }
        self.expire_readers(now.time);
        self.reroute_reads_if_lagging(now.time, outbox);
        self.transfer_wake(now, outbox);
        let ignored = FitnessView::default();
        let fitness =
            if planted!(self.options.raft, Bug::UnfitNodePreferred) { &ignored } else { &outbox.fitness };
        self.leadership.wake(&mut self.raft, now.time, alive, fitness);
    }

    pub fn wake_at(&self, now: Now) -> Time {
        if self.is_loading() {
            return self.gate.next_sweep();
        }
        let mut at = self.raft.wake_at().min(self.gate.next_sweep()).min(self.splits.wake_at());
        at = at.min(self.acks.wake_at()).min(self.blocked.wake_at()).min(self.reads.wake_at(&self.raft));
        at = at.min(self.transfers.wake_at(&self.raft)).min(self.reconfiguration.wake_at(&self.raft));
        at = at.min(self.leadership.wake_at(&self.raft, now.time));
        at = at.min(self.readers.wake_at());
        at = at.min(self.evictions.wake_at()).min(self.keyspace_move.wake_at());
        at = at.min(self.feeds.wake_at()).min(self.transactions.wake_at().max(now.time));
        if self.raft.has_more_to_apply() {
            at = now.time;
        }
        if let (true, Some(expiry_ms)) =
            (self.raft.is_leader() && self.may_delete(), self.state.table().next_expiry_ms())
        {
            let wait = Duration::from_millis(expiry_ms.saturating_sub(self.clock_ms(now)).clamp(5, 60_000));
            at = at.min(now.time + wait);
        }
        at
    }

    /// Whether a member has reported this replica's removal, which its own log may not show.
    #[inline]
    pub fn is_removed(&self) -> bool {
        self.raft.is_removed()
    }

    pub fn set_deferral(&mut self, writes: raft::Deferral, shipments: raft::Deferral) {
        self.raft.set_deferral(writes, shipments);
    }

    pub fn shipping_backlog(&self) -> raft::Backlog {
        self.raft.shipping_backlog()
    }

    pub fn commit_backlog(&self) -> raft::Backlog {
        self.raft.commit_backlog()
    }

    /// Ends a batch: collects Raft's effects, applies committed entries and answers requests.
    pub fn finish(&mut self, now: Now, outbox: &mut Outbox) {
        self.follow_regions(now.time, outbox);
        self.expire_due(now, outbox);
        self.finish_transactions(now, outbox);
        self.review_lease(now.time, outbox);
        // Applying may cause new proposals (parked requests, expired keys), hence the loop.
        loop {
            self.request_read_index(now, outbox);
            let mut effects = self.effects.take().unwrap_or_default();
            self.raft.finish(now.time, &mut effects);
            let more = self.take_effects(&mut effects, now, outbox);
            self.effects = Some(effects);
            if !more
                && !self.reads.has_open()
                && !self.finish_transactions(now, outbox)
                && !self.finish_feeds(now, outbox)
            {
                break;
            }
        }
        self.release_caught_up(now);
        self.acks.answer_due(&self.raft, now.time, outbox);
        if !self.blocked.is_empty() {
            let view = consort_data::View::new(self.state.table(), Some(self.proposals.pending()), 0);
            self.blocked.finish(&view, now.time, outbox);
        }
        self.finish_readers(now, outbox);
        self.keyspace_move.answer_stable(self.raft.stable().min(self.state.applied()), now.time, outbox);
        self.share_reads(now, outbox);
        if !self.reconfiguration.is_settled(&self.raft) {
            let is_serving = self.is_serving();
            self.reconfiguration.reconcile(self.partition, &mut self.raft, is_serving, now.time, outbox);
        }
        self.keyspace_move.count_keys(&mut self.state, now.time);
        self.prepare_split(now.time);
        self.advance_split(now);
        self.raft.keep_awake(
            self.reconfiguration.is_changing() || self.splits.is_wanted() || self.regions.is_pending(),
        );
        self.digests.compare_on_quiesce(context!(self), outbox);
        self.take_snapshot(outbox);
        if self.options.announce_applied {
            self.lease_demand.report(self.partition, &self.raft, now.time, outbox);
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
            self.watched.before_sending(context!(self), to, &message, outbox);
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
            self.undo.record_lost(lost.collect(), partition, outbox);
            self.undo.fingerprint_lost(&self.state, partition, now, outbox);
        }
        if let Some(trimmed) = effects.diverged.take() {
            outbox.to_reset.push(partition);
            if trimmed > 0 {
                outbox.event(Event::LostUnlisted { partition, entries: trimmed });
            }
        }
        let durability = (effects.urgency, effects.waits_for_write);
        outbox.persist_as(durability, partition, &mut effects.persist, effects.persist_token.take());
        if let Some(group) = self.raft.group() {
            let (version, from) = (group.configuration.version, self.options.node);
            let request =
                |reconfiguration| ReconfigurationRequest { partition, version, from, reconfiguration };
            outbox.reconfigurations.extend(effects.reconfigurations.drain(..).map(request));
        }
        for (to, message) in effects.send_after_persist.drain(..) {
            self.watched.before_sending(context!(self), to, &message, outbox);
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
        let (applied_before, partition_count_before) =
            (self.state.applied(), self.state.split().partition_count);
        assert!(effects.committed.is_empty() || !self.is_loading(), "no entry commits while the table loads");
        more |= self.apply_all(&mut effects.committed, now, outbox);
        if self.state.applied() > applied_before {
            self.raft.applied(self.state.applied());
        }
        // Proposals made after a split are sent at once.
        more |= self.state.split().partition_count > partition_count_before;
        // Needed even without entries: an installed snapshot may have passed the awaited index.
        more |= self.wake_applied(now, outbox);
        self.release_stable(outbox);
        if self.reconfiguration.has_target() {
            let is_serving = self.is_serving();
            self.reconfiguration.advance(&mut self.raft, is_serving, now.time);
        }
        for (ticket, answer) in effects.reads.drain(..) {
            more |= self.on_read_index(ticket, answer.ok(), now, outbox);
        }
        if self.is_serving()
            && !self.gate.parked().is_empty()
            && !self.must_delay_writes(now)
            && !self.memory().awaits_eviction(now.time, outbox)
        {
            more = true;
            for work in self.gate.take_parked() {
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
            self.reads.on_new_leader();
        }
        self.leadership.track_handover(&self.raft, now.time);
        self.leadership.on_role(role, leader, &mut outbox.fitness, now.time);
        if role == Role::Leader {
            // A primary may begin a new term, and undo entries, without having been a follower.
            self.keyspace_move.step_down(outbox);
            self.feeds.step_down(outbox);
            return self.leadership.take_over(now.time);
        }
        self.step_down(leader, outbox);
    }

    /// Reroutes requests that have had no effect. Proposals wait for the log to decide their outcome.
    fn step_down(&mut self, leader: Option<NodeId>, outbox: &mut Outbox) {
        self.acks.step_down(outbox);
        self.blocked.step_down(outbox);
        self.proposals.step_down();
        if let Some(leader) = leader {
            self.watched.hand_over(context!(self), leader, outbox);
        }
        self.readers.step_down(outbox);
        self.transfers.step_down();
        self.splits.step_down();
        self.keyspace_move.step_down(outbox);
        self.feeds.step_down(outbox);
        self.leadership.step_down();
        self.reconfiguration.step_down();
        let may_drop = self.raft.is_appointed();
        self.transactions.step_down();
        let locked_out = self.transactions.waiting.take_until(Time::NEVER);
        for work in self.gate.take_parked().into_iter().chain(locked_out) {
            // As in `abandon_work`: the read may have to observe entries that this replica is about to drop.
            let work = match work.weak_level() {
                Some(_) if may_drop => Work { keeps_order: true, ..work.into_strong() },
                _ => work,
            };
            outbox.redirected.push((self.partition, work, leader));
        }
        self.reads.step_down(self.partition, &self.raft, outbox);
    }

    pub fn status(&self) -> PartitionStatus {
        PartitionStatus {
            partition: self.partition,
            role: self.raft.role(),
            term: self.raft.term(),
            leader: self.raft.leader(),
            commit: self.raft.commit(),
            // The digest of a partial table must not be compared.
            applied: if self.is_loading() { 0 } else { self.state.applied() },
            last_index: self.raft.last_index(),
            log_start: self.raft.log_start(),
            keys: self.state.table().client_keys(),
            expiring: self.state.table().expiring() as u64,
            databases: self.state.table().databases().collect(),
            bytes: self.state.table().bytes(),
            digest: self.table().digest(),
            digest_mismatches: self.digests.mismatches(),
            quiesced: self.raft.is_quiesced(),
            lagging: None,
            caught_up: self.has_been_fresh(),
            stable: self.raft.stable(),
            replica_lag: self.raft.replica_lag(),
            family: FamilyStatus::Ordered(OrderedStatus {
                membership: self.raft.membership().clone(),
                group: self.raft.group().cloned(),
                outgoing_leader: self.leadership.outgoing_leader(),
                lag: self.raft.lag(),
                has_follower_lease: self.raft.follower_lease_until() > Time(0),
                tokens: self.state.tokens().len() as u64,
            }),
            staleness: self.reads.staleness(),
        }
    }

    /// An upper bound on the session position of a client answered here.
    pub fn session_position(&self) -> SessionPosition {
        SessionPosition::Log { term: self.state.applied_term(), index: self.state.applied() }
    }

    pub fn stable(&self) -> u64 {
        self.raft.stable()
    }

    pub fn term(&self) -> u64 {
        self.raft.term()
    }

    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.raft.term_at(index)
    }

    pub fn applied(&self) -> u64 {
        self.state.applied()
    }

    pub fn table(&self) -> &Table {
        self.state.table()
    }

    #[inline]
    pub fn membership(&self) -> &raft::Membership {
        self.raft.membership()
    }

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
