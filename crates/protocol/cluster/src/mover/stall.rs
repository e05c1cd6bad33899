//! Decides what to do about a move that waits, so that a dead node holds up neither the move nor the queue
//! for longer than it must.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use consort_types::{NodeId, Time};

use super::layout::Cluster;
use crate::catalogue::{KeyspaceMove, MoveChange, MoveOrder};
use crate::model::keyspace_move::Stage;

/// How long a move waits before it goes on without a replica.
const REPLACE_AFTER: Duration = Duration::from_secs(2);
/// How long it waits before a queued move runs instead.
const YIELD_AFTER: Duration = Duration::from_secs(10);
/// How long it waits for a replica that its target cannot do without. A restart takes less.
const ROLL_BACK_AFTER: Duration = Duration::from_secs(60);
/// A move waits this many times as long as its copy would take to repeat, before it gives the copy up.
const WAIT_PER_COPY: u64 = 10;
/// The rate that is assumed unless the limit is lower.
const COPY_BYTES_PER_SECOND: u64 = 16 << 20;
/// Each turn uses up keyspace numbers, so two moves that wait must not keep taking turns.
const NEXT_TURN_AFTER: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(super) struct Stalls {
    /// The prefix and target of the move that is waiting, and since when.
    waiting: Option<((Bytes, u16), Time)>,
    /// The moves that have yielded: when, and which nodes were alive.
    yielded: BTreeMap<Bytes, (Time, Vec<NodeId>)>,
}

impl Stalls {
    pub fn end_wait(&mut self) {
        self.waiting = None;
    }

    /// Records that the move is waiting, and returns the change that ends the wait once one is due.
    pub fn on_wait(&mut self, cluster: &Cluster<'_>, active: &KeyspaceMove, now: Time) -> Option<MoveChange> {
        let id = (active.order.prefix.clone(), active.target);
        self.waiting.take_if(|(waiting, _)| *waiting != id);
        let waited = now.since(self.waiting.get_or_insert((id, now)).1);
        if let Stage::Cleaning { keyspace } = active.stage {
            return cluster
                .absent_replica(keyspace)
                .filter(|_| waited >= YIELD_AFTER)
                .map(|_| MoveChange::Defer);
        }
        if waited < REPLACE_AFTER.max(patience(cluster, active)) {
            return None;
        }
        let needed = cluster.missing_target_replica(active);
        if let Some(node) = needed.filter(|_| waited >= ROLL_BACK_AFTER) {
            let node = cluster.name_of(node);
            return Some(MoveChange::Fail(format!(
                "the new groups need their replica on {node}, which is unreachable"
            )));
        }
        if needed.is_none() && cluster.absent_replica(active.target).is_some() {
            return Some(MoveChange::ReplaceTarget);
        }
        let (moves, live) = (&cluster.catalogue.keyspace_moves, Vec::from_iter(cluster.live()));
        self.yielded.retain(|prefix, (at, was_live)| {
            now < *at + NEXT_TURN_AFTER && *was_live == live && moves.order_of(prefix).is_some()
        });
        let has_turn =
            |order: &&MoveOrder| waited >= YIELD_AFTER && !self.yielded.contains_key(&order.prefix);
        let first =
            forced_enclosing(cluster, active).or_else(|| moves.queue.iter().find(has_turn).cloned())?;
        self.yielded.insert(active.order.prefix.clone(), (now, live));
        Some(MoveChange::Yield(first))
    }
}

/// How long a move waits for a node that may only be restarting, for the sake of what it has copied.
fn patience(cluster: &Cluster<'_>, active: &KeyspaceMove) -> Duration {
    if cluster.catalogue.checkpoints.keyspace_move.sources.is_empty() {
        return Duration::ZERO;
    }
    let rate = match cluster.placement.move_bytes_per_second {
        0 => COPY_BYTES_PER_SECOND,
        limit => limit.min(COPY_BYTES_PER_SECOND),
    };
    Duration::from_secs(active.progress.bytes * WAIT_PER_COPY / rate).min(ROLL_BACK_AFTER)
}

/// A merged replica that is cut off keeps writing to the adopted keys, and its group would accept those
/// writes when it returns. A forced `ADOPT` therefore first moves the enclosing keyspace into new groups.
fn forced_enclosing(cluster: &Cluster<'_>, active: &KeyspaceMove) -> Option<MoveOrder> {
    let catalogue = cluster.catalogue;
    let (prefix, keyspace) = catalogue.keyspace_of(&active.order.prefix)?;
    let order = MoveOrder {
        prefix: prefix.clone(),
        policy: Some(keyspace.policy.clone()),
        read: catalogue.reads.get(prefix).copied(),
        is_forced: true,
        ..MoveOrder::default()
    };
    let moves = &catalogue.keyspace_moves;
    let is_due = active.order.is_forced
        && cluster.absent_replica(active.source).is_some()
        && moves.order_of(prefix).is_none()
        && !moves.failures.contains_key(prefix);
    is_due.then_some(order)
}
