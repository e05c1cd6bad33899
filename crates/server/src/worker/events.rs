//! Turns shard events into log lines and counters.

use consort_core::{PartitionId, Role};
use consort_replication::{Event, causal};

use crate::base::stats::Stats;

/// Logged changes are truncated to this length, because one may list all groups of a keyspace.
const MAX_CHANGE_BYTES: usize = 500;

/// Logs and counts an event. Returns whether the cluster view (roles, members) changed.
pub fn record(event: &Event, stats: &Stats) -> bool {
    match event {
        Event::Applied { .. }
        | Event::Lease { .. }
        | Event::Acknowledged { .. }
        | Event::QuorumRoundStarted { .. }
        | Event::Covered { .. }
        | Event::EvictionProposed { .. }
        | Event::KeyspaceEvents(_)
        | Event::Changed(..) => false,
        Event::Lost { partition, entries } => {
            stats.lost_writes.add(*entries);
            tracing::error!(
                partition = partition.0,
                entries,
                "this node had writes that the current primary lacks; they are retained, see KEYSPACE LOST"
            );
            true
        }
        Event::LostUnlisted { partition, entries } => {
            stats.lost_writes.add(*entries);
            tracing::error!(
                partition = partition.0,
                entries,
                "this node had writes that a forcibly appointed primary lacks, from before the start of \
                 its log; they are lost, and KEYSPACE LOST cannot show them"
            );
            true
        }
        Event::Causal { partition, event } => {
            log_causal(*partition, event);
            false
        }
        Event::Role { partition, term, role, leader } => {
            if leader.is_some() {
                stats.leader_changes.add(1);
            }
            let leader = leader.map(|leader| format!("{:016x}", leader.0));
            if *role == Role::Leader {
                tracing::info!(partition = partition.0, term, "leads");
            } else {
                tracing::debug!(partition = partition.0, term, ?role, leader, "role");
            }
            true
        }
        Event::DigestMismatch { partition, index, ours, theirs, peer } => {
            tracing::error!(
                partition = partition.0,
                index,
                ours = format!("{ours:032x}"),
                theirs = format!("{theirs:032x}"),
                peer = format!("{:016x}", peer.0),
                "two replicas hold different states at the same index"
            );
            true
        }
        Event::Membership { partition, index, voters, outgoing, learners, committed } => {
            tracing::info!(
                partition = partition.0,
                index,
                ?voters,
                ?outgoing,
                ?learners,
                committed,
                "members"
            );
            true
        }
        Event::SnapshotSent { partition, to, index, resumed, finished } => {
            if *finished {
                stats.snapshots_sent.add(1);
            }
            let to = format!("{:016x}", to.0);
            tracing::info!(partition = partition.0, index, to, resumed, finished, "snapshot transfer");
            false
        }
        Event::SnapshotInstalled { partition, index } => {
            stats.snapshots_installed.add(1);
            tracing::info!(partition = partition.0, index, "installed a snapshot from a peer");
            false
        }
        Event::Catalogue(catalogue, _) => {
            tracing::debug!(epoch = catalogue.epoch, moves = catalogue.moves(), "catalogue");
            true
        }
        Event::ControllerProposed(change) => {
            let change = format!("{change:?}");
            let change = change.get(..MAX_CHANGE_BYTES).unwrap_or(&change);
            tracing::info!(change, "the controller proposed a catalogue change");
            false
        }
        Event::Opened { partition } => {
            tracing::info!(partition = partition.0, "opened a replica");
            true
        }
        Event::Evicted { keys, .. } => {
            stats.evicted_keys.add(*keys);
            false
        }
        Event::Hedged { .. } => {
            stats.hedged_reads.add(1);
            false
        }
        Event::Rerouted { .. } => {
            stats.reads_rerouted.add(1);
            false
        }
        Event::Dropped { partition } => {
            tracing::info!(partition = partition.0, "dropped a replica");
            true
        }
        Event::Split { partition, child, index } => {
            stats.splits.add(1);
            tracing::info!(partition = partition.0, child = child.0, index, "split a partition");
            true
        }
        Event::ChildCreated { partition } => {
            tracing::info!(partition = partition.0, "a split created a partition");
            true
        }
        Event::SnapshotTaken { partition, index } => {
            stats.snapshots_taken.add(1);
            tracing::debug!(partition = partition.0, index, "snapshot taken");
            false
        }
    }
}

/// Logs an event of a merged replica.
fn log_causal(PartitionId(group): PartitionId, event: &causal::Event) {
    match event {
        causal::Event::Skewed { origin, ahead_ms } => tracing::warn!(
            group,
            origin,
            ahead_ms,
            "applied a write with a timestamp in the future: clocks are or were ahead"
        ),
        causal::Event::Malformed { from } => {
            tracing::error!(group, from = format!("{:016x}", from.0), "a replica sent a malformed message");
        }
        causal::Event::DigestMismatch { from, ours, theirs } => tracing::error!(
            group,
            from = format!("{:016x}", from.0),
            ours = format!("{ours:032x}"),
            theirs = format!("{theirs:032x}"),
            "two replicas that applied the same mutations hold different states"
        ),
        causal::Event::HintsFull { bytes } => tracing::warn!(
            group,
            bytes,
            "the hints for unreachable replicas have reached hints.bytes; no more are accepted"
        ),
        causal::Event::Repaired { from, with_state } => {
            tracing::info!(
                group,
                from = format!("{:016x}", from.0),
                with_state,
                "caught up on missed mutations"
            )
        }
    }
}
