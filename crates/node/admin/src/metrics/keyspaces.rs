//! The series with a `keyspace` label. None is per partition, so splits add no series.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_cluster::catalogue::Catalogue;
use consort_state::Context;
use consort_state::cluster_view::ClusterState;
use consort_state::cluster_view::names::{RAFT_KEYSPACES, keyspace_name};
use consort_state::diagnostics::lag_history::ReplicaLag;
use consort_state::diagnostics::traffic::{Class, Scope};
use consort_state::diagnostics::{Diagnostics, status};
use consort_types::histogram::Histogram;

use super::encoder::{Encoder, Labels};
use super::node::peer_label;

pub fn encode(out: &mut Encoder<'_>, context: &Context, state: &ClusterState) {
    latency(out, &context.diagnostics);
    let Some(catalogue) = &state.catalogue else { return };
    policies(out, context, catalogue, state);
    // The replicas of a keyspace that was just dropped have no name, and are left out.
    let numbered = catalogue.keyspaces.iter().map(|(prefix, keyspace)| match keyspace.policy.number() {
        0 => (0, label(RAFT_KEYSPACES)),
        number => (number, keyspace_label(prefix)),
    });
    let names: BTreeMap<u16, Labels> = numbered.collect();
    replicas(out, &names, state);
    lag(out, &names, &context.diagnostics, state);
    let loss = consort_state::diagnostics::status::region_loss(context, state);
    let rows = loss.map(|age| (Labels::new(), age.as_secs_f64()));
    out.gauges(
        "region_loss_seconds",
        "The age of the oldest write that only this node's region holds.",
        rows,
    );
}

fn keyspace_label(prefix: &[u8]) -> Labels {
    label(&keyspace_name(prefix))
}

fn label(name: &str) -> Labels {
    vec![("keyspace", name.to_owned())]
}

fn with(labels: &Labels, name: &'static str, value: &str) -> Labels {
    [&labels[..], &[(name, value.to_owned())]].concat()
}

fn latency(out: &mut Encoder<'_>, diagnostics: &Diagnostics) {
    let mut rows = Vec::new();
    for (scope, classes) in diagnostics.traffic().totals() {
        let labels = label(&scope.name());
        let is_default = scope == Scope::Keyspace(Bytes::new());
        for (class, durations) in Class::ALL.into_iter().zip(classes) {
            if durations.count() > 0 || (is_default && matches!(class, Class::Read | Class::Write)) {
                rows.push((with(&labels, "class", class.name()), durations));
            }
        }
    }
    let help = "Time from a command's arrival to its reply, without blocking commands.";
    out.histograms("command_duration_seconds", help, rows);
    let rows = diagnostics.traffic().failures().into_iter().flat_map(|(scope, class, failed)| {
        let labels = with(&label(&scope.name()), "class", class.name());
        [("refused", failed.refused), ("unknown", failed.unknown)]
            .map(|(outcome, count)| (with(&labels, "outcome", outcome), count))
    });
    out.counters("failed_commands", "Valid commands that the cluster could not serve.", rows);
}

fn policies(out: &mut Encoder<'_>, context: &Context, catalogue: &Catalogue, state: &ClusterState) {
    let rows = catalogue.keyspaces.iter().map(|(prefix, keyspace)| {
        (with(&keyspace_label(prefix), "strategy", keyspace.policy.strategy().name()), true)
    });
    out.gauges("keyspace_info", "The keyspace's replication strategy.", rows);
    let rows = status::observe(context, state).keyspaces().into_iter().flat_map(|(prefix, side)| {
        let answers = [(Class::Read, side.reads.worst()), (Class::Write, side.writes.worst())];
        answers.map(|(class, answer)| {
            Some((with(&keyspace_label(prefix), "class", class.name()), answer? as u64))
        })
    });
    let help =
        "Availability on this node: 0 accepted, 1 accepted after a failover, 2 possibly stale, 3 refused.";
    out.gauges("keyspace_status", help, rows.flatten());
    let limited = || state.keyspace_usage.iter();
    let rows = limited().map(|(prefix, usage)| (keyspace_label(prefix), usage.bytes));
    out.gauges("keyspace_used_bytes", "The memory of a limited keyspace in the whole cluster.", rows);
    let rows = limited().map(|(prefix, usage)| (keyspace_label(prefix), usage.keys));
    out.gauges("keyspace_keys", "The keys of a limited keyspace in the whole cluster.", rows);
    let rows =
        limited().map(|(prefix, _)| (keyspace_label(prefix), catalogue.memory_limit(prefix).max_bytes));
    out.gauges("keyspace_limit_bytes", "The keyspace's MAXMEMORY, or 0 for no limit.", rows);
}

/// The sums over a keyspace's local replicas.
#[derive(Default)]
struct Replicas {
    keys: u64,
    bytes: u64,
    follower_leases: u64,
    /// `None` unless the keyspace is merged.
    conflicts: Option<u64>,
    staleness: Histogram,
}

fn replicas(out: &mut Encoder<'_>, names: &BTreeMap<u16, Labels>, state: &ClusterState) {
    let mut sums = BTreeMap::<u16, Replicas>::new();
    for status in state.statuses() {
        let sum = sums.entry(status.partition.keyspace()).or_default();
        sum.keys += status.keys;
        sum.bytes += status.bytes;
        sum.follower_leases += u64::from(status.ordered().is_some_and(|it| it.has_follower_lease));
        if let Some(merged) = status.merged() {
            *sum.conflicts.get_or_insert(0) += merged.conflicts;
        }
        status.staleness.iter().for_each(|measured| sum.staleness.merge(measured));
    }
    let named = || sums.iter().filter_map(|(number, sum)| Some((names.get(number)?.clone(), sum)));
    out.gauges(
        "replica_keys",
        "Keys in the local replicas.",
        named().map(|(labels, sum)| (labels, sum.keys)),
    );
    let rows = named().map(|(labels, sum)| (labels, sum.bytes));
    out.gauges("replica_bytes", "The size of the keys and values in the local replicas.", rows);
    let rows = named().map(|(labels, sum)| (labels, sum.follower_leases));
    out.gauges("follower_leases", "Local followers that hold a lease for strong reads.", rows);
    let rows = named().filter_map(|(labels, sum)| Some((labels, sum.conflicts?)));
    out.counters("conflicts", "Values in the local replicas that lost to a concurrent write.", rows);
    let rows = named().filter(|(_, sum)| sum.staleness.count() > 0).flat_map(|(labels, sum)| {
        [("50", 0.5), ("99", 0.99), ("100", 1.0)].map(|(percentile, share)| {
            (with(&labels, "percentile", percentile), sum.staleness.quantile(share).as_secs_f64())
        })
    });
    out.gauges("read_staleness_seconds", "Measured staleness of recent weak reads.", rows);
}

fn lag(
    out: &mut Encoder<'_>,
    names: &BTreeMap<u16, Labels>,
    diagnostics: &Diagnostics,
    state: &ClusterState,
) {
    // A node that is being rebuilt has two ids for a while.
    let mut by_labels = BTreeMap::<Labels, ReplicaLag>::new();
    for ((number, node), lag) in diagnostics.lag().current() {
        let (Some(keyspace), Some(node)) = (names.get(&number), state.node(node)) else { continue };
        let worst = by_labels.entry([&keyspace[..], &[peer_label(&node.name)]].concat()).or_default();
        (worst.entries, worst.age) = (worst.entries.max(lag.entries), worst.age.max(lag.age));
    }
    let rows = by_labels.iter().map(|(labels, lag)| (labels.clone(), lag.entries));
    out.gauges("replication_lag_entries", "Entries of this node that the peer's replicas lack.", rows);
    let rows = by_labels.iter().map(|(labels, lag)| (labels.clone(), lag.age.as_secs_f64()));
    out.gauges("replication_lag_seconds", "The age of the oldest entry that the peer's replicas lack.", rows);
}
