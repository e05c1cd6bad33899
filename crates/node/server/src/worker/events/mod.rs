//! Turns shard events into log lines and counters.

mod describe;

use consort_causal as causal;
use consort_cluster::Event;
use consort_cluster::catalogue::Catalogue;
use consort_state::Context;
use consort_state::cluster_view::names::{partition_name, role_name};
use consort_state::diagnostics::audit;
use consort_types::{CATALOGUE, PartitionId, Role};

use self::describe::Describer;

/// Logs a line about a partition. The names are looked up only if the level is enabled.
macro_rules! log {
    ($level:ident, $names:expr, $partition:expr, $($rest:tt)*) => {
        tracing::$level!(keyspace = $names.keyspace(*$partition), partition = partition_name(*$partition), $($rest)*)
    };
}

/// Logs and counts an event. Returns whether the cluster view (roles, members) changed.
pub fn record(event: &Event, context: &Context, catalogue: Option<&Catalogue>) -> bool {
    let (stats, names) = (&context.stats, Describer { context, catalogue });
    match event {
        Event::Applied { .. }
        | Event::Proposed { .. }
        | Event::Lease { .. }
        | Event::FollowerLease { .. }
        | Event::CheckpointNeeded(..)
        | Event::Acknowledged { .. }
        | Event::DeadlinePostponed(..)
        | Event::QuorumRoundStarted { .. }
        | Event::Covered { .. }
        | Event::EvictionProposed { .. }
        | Event::KeyspaceEvents(_)
        | Event::UnseenWrite(_)
        | Event::Changed(..) => false,
        Event::Orphan(_) => {
            stats.cross_group_orphans.add(1);
            false
        }
        Event::Lost { partition, entries } => {
            stats.lost_writes.add(*entries);
            log!(
                error,
                names,
                partition,
                entries,
                "this node had writes that the current primary lacks; they are retained, see KEYSPACE LOST"
            );
            true
        }
        Event::LostUnlisted { partition, entries } => {
            stats.lost_writes.add(*entries);
            log!(
                error,
                names,
                partition,
                entries,
                "this node had writes that a forcibly appointed primary lacks, from before the start of \
                 its log; they are lost, and KEYSPACE LOST cannot show them"
            );
            true
        }
        Event::Causal { partition, event } => {
            log_causal(names, partition, event);
            false
        }
        Event::Role { partition, term, role, leader } => {
            if leader.is_some() {
                stats.leader_changes.add(1);
            }
            if *role == Role::Leader {
                log!(info, names, partition, term, "became the leader");
                let group = match catalogue {
                    Some(catalogue) => catalogue.describe(*partition),
                    None if *partition == CATALOGUE => "the catalogue".into(),
                    None => format!("partition {}", partition_name(*partition)),
                };
                let text = format!("became the leader of {group} in term {term}");
                context.record_event(audit::Event::of_node("leader", text));
            } else {
                log!(
                    debug,
                    names,
                    partition,
                    term,
                    role = role_name(*role),
                    leader = leader.map(|id| names.node(id)),
                    "changed its role"
                );
            }
            true
        }
        Event::DigestMismatch { partition, index, ours, theirs, peer } => {
            log!(
                error,
                names,
                partition,
                index,
                ours = format!("{ours:032x}"),
                theirs = format!("{theirs:032x}"),
                peer = names.node(*peer),
                "two replicas hold different states at the same index"
            );
            true
        }
        Event::Membership { partition, index, voters, outgoing, learners, committed } => {
            log!(
                info,
                names,
                partition,
                index,
                voters = names.nodes(voters),
                outgoing = (!outgoing.is_empty()).then(|| names.nodes(outgoing)),
                learners = (!learners.is_empty()).then(|| names.nodes(learners)),
                committed,
                "membership changed"
            );
            true
        }
        Event::SnapshotSent { partition, to, index, resumed, finished } => {
            if *finished {
                stats.snapshots_sent.add(1);
            }
            let peer = names.node(*to);
            log!(info, names, partition, index, peer, resumed, finished, "snapshot transfer");
            false
        }
        Event::SnapshotInstalled { partition, index } => {
            stats.snapshots_installed.add(1);
            log!(info, names, partition, index, "installed a snapshot from a peer");
            false
        }
        Event::Catalogue(catalogue, _) => {
            tracing::debug!(epoch = catalogue.epoch, moves = catalogue.moves(), "read the catalogue");
            true
        }
        Event::ControllerProposed(change) => {
            tracing::info!(change = names.change(change), "the controller proposed a catalogue change");
            false
        }
        Event::Opened { partition } => {
            log!(info, names, partition, "opened a replica");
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
            log!(info, names, partition, "dropped a replica");
            true
        }
        Event::Split { partition, child, index } => {
            stats.splits.add(1);
            log!(info, names, partition, child = partition_name(*child), index, "split a partition");
            true
        }
        Event::ChildCreated { partition } => {
            log!(info, names, partition, "a split created a partition");
            true
        }
        Event::SnapshotTaken { partition, index } => {
            stats.snapshots_taken.add(1);
            log!(debug, names, partition, index, "snapshot taken");
            false
        }
    }
}

/// Logs an event of a merged replica.
fn log_causal(names: Describer<'_>, partition: &PartitionId, event: &causal::Event) {
    match event {
        causal::Event::Skewed { origin, ahead_ms } => log!(
            warn,
            names,
            partition,
            peer = names.origin(*partition, *origin),
            ahead_ms,
            "applied a write with a timestamp in the future: clocks are or were ahead"
        ),
        causal::Event::Malformed { from } => {
            log!(error, names, partition, peer = names.node(*from), "a replica sent a malformed message");
        }
        causal::Event::DigestMismatch { from, ours, theirs } => log!(
            error,
            names,
            partition,
            peer = names.node(*from),
            ours = format!("{ours:032x}"),
            theirs = format!("{theirs:032x}"),
            "two replicas that applied the same mutations hold different states"
        ),
        causal::Event::HintsFull { bytes } => log!(
            warn,
            names,
            partition,
            bytes,
            "the hints for unreachable replicas have reached hints.bytes; no more are accepted"
        ),
        causal::Event::Repaired { from, with_state } => {
            log!(
                info,
                names,
                partition,
                peer = names.node(*from),
                with_state,
                "caught up on missed mutations"
            )
        }
    }
}
