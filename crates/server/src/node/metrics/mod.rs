//! The node's Prometheus metrics, which the admin port serves at `/metrics`.

use std::fmt::Write as _;

use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use consort_data::table::Usage;
use consort_replication::catalogue::{Answer, Catalogue, Side};
use consort_replication::model::memory_limit::MemoryLimit;

use crate::command::info::section;
use crate::state::Context;
use crate::state::availability::local_availability;
use crate::state::cluster_view::ClusterState;

pub fn route<S: Clone + Send + Sync + 'static>(context: &Context) -> MethodRouter<S> {
    let context = context.clone();
    get(move || std::future::ready(metrics(&context)))
}

fn metrics(context: &Context) -> Response {
    let state = context.cluster.state();
    let mut out = String::new();
    for name in ["clients", "memory", "stats", "consort"] {
        let text = section(name, context, &state);
        for (name, value) in text.lines().filter_map(|line| line.split_once(':')) {
            let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
            if is_name && value.trim().parse::<f64>().is_ok_and(f64::is_finite) {
                let _ = writeln!(out, "# TYPE consort_{name} untyped\nconsort_{name} {}", value.trim());
            }
        }
    }
    let mut latency_rows = Vec::new();
    let mut labelled = |name: &str, rows: Vec<(String, f64)>| {
        let _ = writeln!(out, "# TYPE consort_{name} gauge");
        for (labels, value) in rows {
            let _ = writeln!(out, "consort_{name}{{{labels}}} {value}");
        }
    };
    for (kind, is_write) in [("read", false), ("write", true)] {
        let histogram = context.stats.recent_latencies(is_write);
        for (quantile, fraction) in QUANTILES.into_iter().filter(|_| histogram.count() > 0) {
            let seconds = histogram.quantile(fraction).as_secs_f64();
            latency_rows.push((format!("kind=\"{kind}\",quantile=\"{quantile}\""), seconds));
        }
    }
    labelled("command_seconds", latency_rows);
    let statuses = || state.partitions.iter().flatten().chain(state.groups.values());
    type Number = fn(&consort_replication::contract::status::PartitionStatus) -> f64;
    let numbers: [(&str, Number); 6] = [
        ("group_keys", |status| status.keys as f64),
        ("group_bytes", |status| status.bytes as f64),
        ("group_applied", |status| status.applied as f64),
        ("group_lag_entries", |status| lag_entries(status) as f64),
        ("group_conflicts", |status| status.merged().map_or(0, |merged| merged.conflicts) as f64),
        ("group_leads", |status| f64::from(status.role == consort_core::Role::Leader)),
    ];
    for (name, number) in numbers {
        let row = |status: &consort_replication::contract::status::PartitionStatus| {
            let partition = status.partition;
            let (keyspace, group) = (partition.keyspace(), partition.0 & 0xffff);
            (format!("keyspace=\"{keyspace}\",group=\"{group}\""), number(status))
        };
        labelled(name, statuses().map(row).collect());
    }
    if let Some(catalogue) = &state.catalogue {
        let rows = |kind: &str| -> Vec<(String, f64)> {
            let keyspaces = availability(catalogue, &state);
            let row = |(prefix, strategy, writes, reads): (String, &str, Answer, Answer)| {
                let answer = if kind == "writes" { writes } else { reads };
                (format!("prefix=\"{prefix}\",strategy=\"{strategy}\""), f64::from(answer as u8))
            };
            keyspaces.into_iter().map(row).collect()
        };
        let mut staleness = Vec::new();
        for (prefix, keyspace) in &catalogue.keyspaces {
            let measured = state.staleness(keyspace.policy.number());
            let prefix = label(prefix);
            for (quantile, fraction) in QUANTILES.into_iter().filter(|_| measured.count() > 0) {
                let labels = format!("prefix=\"{prefix}\",quantile=\"{quantile}\"");
                staleness.push((labels, measured.quantile(fraction).as_secs_f64()));
            }
        }
        type Figure = fn(Usage, MemoryLimit) -> u64;
        let figures: [(&str, Figure); 3] = [
            ("keyspace_used_bytes", |usage, _| usage.bytes),
            ("keyspace_keys", |usage, _| usage.keys),
            ("keyspace_maxmemory_bytes", |_, limit| limit.max_bytes),
        ];
        for (name, figure) in figures {
            let rows = state.keyspace_usage.iter().map(|(prefix, usage)| {
                (
                    format!("prefix=\"{}\"", label(prefix)),
                    figure(*usage, catalogue.memory_limit(prefix)) as f64,
                )
            });
            labelled(name, rows.collect());
        }
        labelled("keyspace_staleness_seconds", staleness);
        // 0 accepted, 1 after a failover, 2 possibly stale, 3 refused.
        labelled("keyspace_writes", rows("writes"));
        labelled("keyspace_reads", rows("reads"));
    }
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], out).into_response()
}

/// The lag of the slowest replica, in entries.
fn lag_entries(status: &consort_replication::contract::status::PartitionStatus) -> u64 {
    status.replica_lag.iter().map(|(_, entries)| *entries).max().unwrap_or(0)
}

const QUANTILES: [(&str, f64); 3] = [("0.5", 0.5), ("0.99", 0.99), ("1", 1.0)];

/// Formats a prefix as a label value. The format has its own escapes for line feeds and backslashes. Prefixes
/// with other special bytes are escaped first, as are those that look escaped, because duplicate labels would
/// fail the scrape.
fn label(prefix: &[u8]) -> String {
    let escaped = consort_resp::Escaped(prefix).to_string();
    let is_plain = !["\\x", "\\u", "\\r", "\\t"].iter().any(|escape| escaped.contains(escape));
    let text = if is_plain { String::from_utf8_lossy(prefix).into_owned() } else { escaped };
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// For each keyspace: its prefix label, its strategy, and the worst outcome of writes and of reads on this
/// side of any network partition.
fn availability<'a>(
    catalogue: &'a Catalogue,
    state: &ClusterState,
) -> Vec<(String, &'a str, Answer, Answer)> {
    let row = |(prefix, side): (&bytes::Bytes, Side)| {
        let strategy = catalogue.keyspaces[prefix].policy.strategy().name();
        let prefix = label(prefix);
        Some((prefix, strategy, side.writes.worst()?, side.reads.worst()?))
    };
    local_availability(catalogue, state).filter_map(row).collect()
}
