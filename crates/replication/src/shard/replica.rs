//! The closed set of strategies by which the shard can replicate an ordered partition.
//!
//! A strategy must answer each request exactly once ([`Outbox::answers`]) or hand it back without effect
//! ([`Outbox::redirected`]). It handles its messages, completions and timers, and emits its sends and log
//! records at the end of a batch. The behavioural suite in `tests/` checks every strategy against the same
//! expectations.

use std::time::Duration;

use consort_core::{NodeId, Now, PartitionId, Time};
use consort_data::Table;
use consort_raft as raft;
use consort_raft::group::Group;

use super::{Options, PartitionStatus, Recovered};
use crate::contract::outbox::{Outbox, Work};
use crate::contract::wire::{SnapshotAck, SnapshotChunk};
use crate::model::consistency::SessionPosition;
use crate::model::placement::{PartitionPlacement, Placement, ReadReplica};
use crate::ordered::Replica;

/// A replica and its strategy.
#[derive(Debug)]
pub(crate) enum Strategy {
    /// Elected leaders.
    Raft(Box<Replica>),
    /// A primary appointed by the catalogue.
    PrimaryReplica(Box<Replica>),
}

/// Dispatches to the replica of either variant.
macro_rules! dispatch {
    ($self:ident, $replica:ident => $act:expr) => {
        match $self {
            Strategy::Raft($replica) | Strategy::PrimaryReplica($replica) => $act,
        }
    };
}

impl Strategy {
    pub fn start(
        options: Options,
        recovered: Recovered,
        placement: Option<&PartitionPlacement>,
        now: Now,
        outbox: &mut Outbox,
    ) -> Strategy {
        Strategy::Raft(Box::new(Replica::new(options, recovered, placement, None, now, outbox)))
    }

    /// Starts a replica of a `primary-replica` group.
    pub fn start_group(
        options: Options,
        recovered: Recovered,
        group: &Group,
        now: Now,
        outbox: &mut Outbox,
    ) -> Strategy {
        Strategy::PrimaryReplica(Box::new(Replica::new(options, recovered, None, Some(group), now, outbox)))
    }

    pub fn known_version(&self) -> u64 {
        dispatch!(self, replica => replica.version_known())
    }

    pub fn set_group(&mut self, group: &Group, now: Now) {
        dispatch!(self, replica => replica.set_group(group, now))
    }

    pub fn handle(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        dispatch!(self, replica => replica.handle(work, now, outbox))
    }

    pub fn on_consensus(&mut self, from: NodeId, message: raft::Message, now: Now) {
        dispatch!(self, replica => replica.step(from, message, now))
    }

    pub fn on_snapshot_chunk(&mut self, from: NodeId, chunk: SnapshotChunk, now: Now, outbox: &mut Outbox) {
        dispatch!(self, replica => replica.on_snapshot_chunk(from, chunk, now, outbox))
    }

    pub fn on_snapshot_ack(&mut self, from: NodeId, ack: SnapshotAck, now: Now, outbox: &mut Outbox) {
        dispatch!(self, replica => replica.on_snapshot_ack(from, ack, now, outbox))
    }

    pub fn on_digest(&mut self, from: NodeId, index: u64, digest: u128, outbox: &mut Outbox) {
        dispatch!(self, replica => replica.on_digest(from, index, digest, outbox))
    }

    pub fn check_removal(&mut self, placed: &PartitionPlacement) {
        dispatch!(self, replica => replica.query_removal(placed))
    }

    pub fn persisted(&mut self, token: consort_core::PersistToken, now: Now) {
        dispatch!(self, replica => replica.persisted(token, now))
    }

    pub fn written(&mut self, token: consort_core::PersistToken) {
        dispatch!(self, replica => replica.written(token))
    }

    pub fn fetched(&mut self, from: u64, entries: Vec<consort_core::Entry>, now: Now) {
        dispatch!(self, replica => replica.fetched(from, entries, now))
    }

    pub fn snapshot_written(&mut self, snapshot: u64, sequence: u64, now: Now, outbox: &mut Outbox) {
        dispatch!(self, replica => replica.snapshot_written(snapshot, sequence, now, outbox))
    }

    pub fn snapshot_failed(&mut self, snapshot: u64) {
        dispatch!(self, replica => replica.snapshot_failed(snapshot))
    }

    pub fn suspect(&mut self, node: NodeId, now: Now) {
        dispatch!(self, replica => replica.suspect(node, now))
    }

    pub fn set_disk_full(&mut self, full: bool) {
        dispatch!(self, replica => replica.set_disk_full(full))
    }

    pub fn set_clock_usable(&mut self, usable: bool) {
        dispatch!(self, replica => replica.set_clock_usable(usable))
    }

    pub fn clock_ms(&self, now: Now) -> u64 {
        dispatch!(self, replica => replica.clock_ms(now))
    }

    pub fn newest_stamp_ms(&self) -> u64 {
        dispatch!(self, replica => replica.newest_stamp_ms())
    }

    pub fn set_grace_period(&mut self, grace_period: Duration) {
        dispatch!(self, replica => replica.set_grace_period(grace_period))
    }

    pub fn set_placement(&mut self, placement: Option<&PartitionPlacement>, has_catalogue: bool) {
        dispatch!(self, replica => replica.set_placement(placement, has_catalogue))
    }

    pub fn set_read_replicas(&mut self, read_replicas: &[ReadReplica]) {
        dispatch!(self, replica => replica.set_read_replicas(read_replicas))
    }

    pub fn has_weak_reads(&self) -> bool {
        dispatch!(self, replica => replica.has_weak_reads())
    }

    pub fn take_weak_reads(&mut self) -> u32 {
        dispatch!(self, replica => replica.take_weak_reads())
    }

    pub fn is_readable(&self) -> bool {
        dispatch!(self, replica => replica.is_caught_up())
    }

    pub fn set_transfer_limit(&mut self, bytes_per_second: u64) {
        dispatch!(self, replica => replica.limit_copies(bytes_per_second))
    }

    pub fn follow_splits(&mut self, placement: &Placement) {
        dispatch!(self, replica => replica.follow_splits(placement))
    }

    pub fn has_split_off(&self, child: PartitionId) -> bool {
        dispatch!(self, replica => replica.has_applied_split(child))
    }

    pub fn mark_child_durable(&mut self, child: PartitionId) {
        dispatch!(self, replica => replica.child_is_durable(child))
    }

    pub fn start_as_child(&mut self, leads: bool, now: Now) {
        dispatch!(self, replica => replica.start_as_child(leads, now))
    }

    pub fn has_snapshot(&self) -> bool {
        dispatch!(self, replica => replica.has_snapshot())
    }

    pub fn request_membership(&mut self, voters: Vec<NodeId>, learners: Vec<NodeId>, now: Now) {
        dispatch!(self, replica => replica.set_target_membership(voters, learners, now))
    }

    pub fn can_be_dropped(&self) -> bool {
        dispatch!(self, replica => replica.may_be_dropped())
    }

    pub fn discard(&mut self, outbox: &mut Outbox) -> (raft::HardState, u64) {
        dispatch!(self, replica => replica.drop_replica(outbox))
    }

    pub fn is_exact(&self) -> bool {
        dispatch!(self, replica => replica.is_exact())
    }

    pub fn has_been_fresh(&self) -> bool {
        dispatch!(self, replica => replica.has_been_fresh())
    }

    pub fn is_complete(&self) -> bool {
        dispatch!(self, replica => replica.is_complete())
    }

    pub fn is_serving(&self) -> bool {
        dispatch!(self, replica => replica.is_serving())
    }

    pub fn wake(&mut self, now: Now, alive: &dyn Fn(NodeId) -> bool, outbox: &mut Outbox) {
        dispatch!(self, replica => replica.wake(now, alive, outbox))
    }

    pub fn wake_at(&self, now: Now) -> Time {
        dispatch!(self, replica => replica.wake_at(now))
    }

    pub fn hold(&mut self, writes: raft::Deferral, shipments: raft::Deferral) {
        dispatch!(self, replica => replica.set_deferral(writes, shipments))
    }

    pub fn ship_backlog(&self) -> raft::Backlog {
        dispatch!(self, replica => replica.shipping_backlog())
    }

    pub fn commit_backlog(&self) -> raft::Backlog {
        dispatch!(self, replica => replica.commit_backlog())
    }

    pub fn finish(&mut self, now: Now, outbox: &mut Outbox) {
        dispatch!(self, replica => replica.finish(now, outbox))
    }

    pub fn hand_over(&mut self, now: Now, alive: &dyn Fn(NodeId) -> bool) {
        dispatch!(self, replica => replica.hand_over(now, alive))
    }

    pub fn status(&self) -> PartitionStatus {
        dispatch!(self, replica => replica.status())
    }

    pub fn is_removed(&self) -> bool {
        dispatch!(self, replica => replica.is_removed())
    }

    pub fn membership(&self) -> &raft::Membership {
        dispatch!(self, replica => replica.membership())
    }

    pub fn position(&self) -> SessionPosition {
        dispatch!(self, replica => replica.session_position())
    }

    pub fn stable(&self) -> u64 {
        dispatch!(self, replica => replica.stable())
    }

    pub fn term_at(&self, index: u64) -> Option<u64> {
        dispatch!(self, replica => replica.term_at(index))
    }

    pub fn applied(&self) -> u64 {
        dispatch!(self, replica => replica.applied())
    }

    pub fn table(&self) -> &Table {
        dispatch!(self, replica => replica.table())
    }

    pub fn leader(&self) -> Option<NodeId> {
        dispatch!(self, replica => replica.leader())
    }

    pub fn is_leader(&self) -> bool {
        dispatch!(self, replica => replica.is_leader())
    }
}
