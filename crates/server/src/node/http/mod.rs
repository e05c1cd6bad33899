//! The HTTP admin endpoint at `admin.listen`: a status page (`/`) and its data (`/api/state`), Prometheus
//! metrics (`/metrics`), and probes for whether the node is up (`/health/live`), serves (`/health/serving`),
//! and serves with complete copies (`/health/ready`).
//!
//! It is read-only. It runs on its own thread and reads the same state as `INFO`, so frequent polling does
//! not slow the workers.

mod listener;

use std::fmt::Write as _;
use std::net::TcpListener;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use consort_core::histogram::Histogram;
use consort_data::table::Usage;
use consort_replication::catalogue::{Answer, Answers, Catalogue, Fault, Side};
use consort_replication::model::memory_limit::MemoryLimit;
use serde_json::{Value, json};

use self::listener::LimitedListener;
use crate::base::clock::{monotonic_ms, wall_clock_ms};
use crate::command::info::section;
use crate::state::availability::{current_fault, explain, local_availability};
use crate::state::cluster_view::ClusterState;
use crate::state::{Context, copies};

/// Markup, style and script are in one file, so the page needs one request and no build step.
const PAGE: &str = include_str!("page.html");

/// Starts the admin thread if `admin.listen` is set. It runs until the process exits.
pub fn start(context: &Context) -> Result<(), String> {
    let Some(address) = context.config.listen_admin.clone() else { return Ok(()) };
    let fail = |error: std::io::Error| format!("admin.listen: cannot listen on {address}: {error}");
    let listener = TcpListener::bind((address.host.as_str(), address.port)).map_err(fail)?;
    listener.set_nonblocking(true).map_err(fail)?;
    let context = context.clone();
    let serve = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::from_std(listener)?;
            axum::serve(LimitedListener::new(listener), router(context)).await
        })
    };
    let run = move || {
        if let Err(error) = serve() {
            tracing::error!(%error, "the admin server failed");
        }
    };
    std::thread::Builder::new().name("admin".into()).spawn(run).map_err(fail)?;
    tracing::info!(address = %address, "admin page");
    Ok(())
}

fn router(context: Context) -> Router {
    Router::new()
        .route("/", get(async || Html(PAGE)))
        .route("/api/state", get(async |State(context): State<Context>| Json(state(&context))))
        .route("/metrics", get(async |State(context): State<Context>| metrics(&context)))
        .route("/health/live", get(async || "alive\n"))
        .route("/health/ready", get(async |State(context): State<Context>| health_ready(&context)))
        .route("/health/serving", get(async |State(context): State<Context>| health_serving(&context)))
        .with_state(context)
}

/// Succeeds if the node serves and all its copies are complete.
fn health_ready(context: &Context) -> Response {
    let state = context.cluster.state();
    let Some(catalogue) = copies::catalogue(&state) else {
        return (StatusCode::SERVICE_UNAVAILABLE, "the catalogue is not loaded yet\n").into_response();
    };
    let serving = health_serving(context);
    let incomplete = copies::incomplete_at(state.myself, &copies::moves(&state, catalogue), catalogue);
    if incomplete.is_empty() || serving.status() != StatusCode::OK {
        return serving;
    }
    let text = format!("incomplete copies: {}\n", incomplete.join(", "));
    (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
}

/// Succeeds if the node has loaded the catalogue and knows a leader for each partition that it holds.
fn health_serving(context: &Context) -> Response {
    let state = context.cluster.state();
    if state.catalogue.is_none() {
        return (StatusCode::SERVICE_UNAVAILABLE, "the catalogue is not loaded yet\n").into_response();
    }
    let leaderless: Vec<u32> = state
        .partitions
        .iter()
        .flatten()
        .filter(|status| state.known_leader(status.partition).is_none())
        .map(|status| status.partition.0)
        .collect();
    match leaderless.is_empty() {
        true => "ready\n".into_response(),
        false => (StatusCode::SERVICE_UNAVAILABLE, format!("partitions without a leader: {leaderless:?}\n"))
            .into_response(),
    }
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

fn state(context: &Context) -> Value {
    let state = context.cluster.state();
    let (rates, stats) = (context.stats.rates(), &context.stats);
    let silent: std::collections::BTreeMap<_, _> = state.unreachable().collect();
    let control = context.config.development.control.as_ref().map(ToString::to_string);
    let Some(catalogue) = &state.catalogue else {
        return json!({ "node": context.config.node, "cluster": context.config.cluster, "ready": false, "control": control });
    };
    let mut members: Vec<_> = catalogue.members.iter().collect();
    members.sort_by_key(|(_, member)| &member.name);
    let nodes: Vec<Value> = members
        .into_iter()
        .map(|(id, member)| {
            let led = (0..state.partitions.len() as u32)
                .filter(|number| state.observed_leader(consort_core::PartitionId(*number)) == Some(*id));
            json!({
                "name": member.name, "client": member.client, "zone": member.zone,
                "state": format!("{:?}", member.state).to_lowercase(),
                "here": *id == state.myself,
                "silent_ms": silent.get(id).map(|silent| silent.as_millis() as u64),
                "votes_on_catalogue": catalogue.voters.contains(id),
                "leads": led.count(),
            })
        })
        .collect();
    let name =
        |id: &consort_core::NodeId| catalogue.members.get(id).map_or("?", |member| member.name.as_str());
    let partitions: Vec<Value> = state
        .placement
        .in_order()
        .map(|(number, placed)| {
            let read_replicas: Vec<_> = state.read_replicas(number).map(|node| name(&node)).collect();
            json!({
                "number": number.0, "first": placed.first_slot, "last": placed.last_slot,
                "leader": state.observed_leader(number).as_ref().map(name),
                "replicas": placed.replicas.iter().map(name).collect::<Vec<_>>(),
                "moving": !placed.moving_to.is_empty(),
                "readers": read_replicas, "read_replicas": read_replicas,
                "lag": state.status(number).map(|status| status.commit.saturating_sub(status.applied)),
            })
        })
        .collect();
    let (fault, fault_text) = current_fault(catalogue, &state);
    let keyspaces: Vec<Value> = catalogue
        .keyspaces
        .iter()
        .filter_map(|(prefix, keyspace)| keyspace_json(&state, catalogue, &fault, prefix, keyspace))
        .collect();
    let events: Vec<Value> = context
        .availability
        .events()
        .into_iter()
        .take(12)
        .map(|event| {
            let ago_ms = monotonic_ms().saturating_sub(event.at_ms);
            json!({ "at_ms": wall_clock_ms().saturating_sub(ago_ms), "what": event.text })
        })
        .collect();
    let hints: u64 = state.hints.values().flatten().map(|status| status.hints).sum();
    json!({
        "node": context.config.node, "cluster": context.config.cluster, "ready": true, "control": control,
        "epoch": catalogue.epoch, "fault": fault_text,
        "times": { "read": latency_summary(&stats.recent_latencies(false)), "write": latency_summary(&stats.recent_latencies(true)) },
        "rates": { "commands": rates.commands, "in": rates.bytes_in, "out": rates.bytes_out },
        "counters": {
            "clients": context.clients.len(), "commands": stats.commands.get(),
            "refused": stats.replies_refused.get(), "unknown": stats.replies_unknown.get(),
            "lost_writes": stats.lost_writes.get(), "leader_changes": stats.leader_changes.get(), "hints": hints,
        },
        "events": events, "nodes": nodes, "partitions": partitions, "keyspaces": keyspaces,
    })
}

fn latency_summary(histogram: &Histogram) -> Value {
    let ms = |fraction: f64| histogram.quantile(fraction).as_secs_f64() * 1000.0;
    match histogram.count() {
        0 => Value::Null,
        count => json!({ "count": count, "p50": ms(0.5), "p99": ms(0.99), "max": ms(1.0) }),
    }
}

/// Omits a predicted failover: it may already be over, and the page shows the current state.
fn summarize_answers(answers: &Answers) -> String {
    match answers.worst() {
        Some(Answer::Accepted | Answer::AcceptedAfterFailover) => Answer::Accepted.name().into(),
        _ => answers.text(),
    }
}

fn keyspace_json(
    state: &ClusterState,
    catalogue: &Catalogue,
    fault: &Fault,
    prefix: &bytes::Bytes,
    keyspace: &consort_replication::model::policy::Keyspace,
) -> Option<Value> {
    let explained = explain(catalogue, state, prefix, fault)?;
    let side = explained.sides.first()?;
    let number = keyspace.policy.number();
    let groups = || state.statuses().filter(|status| status.partition.keyspace() == number);
    let lag: u64 = groups().map(lag_entries).sum();
    // `raft` keyspaces share their partitions, which count keys only in total.
    let is_shared = catalogue.keyspaces.values().filter(|other| other.policy.number() == number).count() > 1;
    let keys = (!is_shared).then(|| groups().map(|status| status.keys).sum::<u64>());
    let conflicts: u64 = groups().filter_map(|status| status.merged()).map(|merged| merged.conflicts).sum();
    Some(json!({
        "prefix": consort_resp::Escaped(prefix).to_string(), "strategy": keyspace.policy.strategy().name(),
        "pacelc": explained.pacelc, "writes": summarize_answers(&side.writes), "reads": summarize_answers(&side.reads),
        "levels": side.levels.iter().map(|(level, answers)| json!([level, answers.text()])).collect::<Vec<_>>(),
        "staleness": latency_summary(&state.staleness(number)),
        "why": side.reasons, "could_be_lost": explained.lost,
        "keys": keys, "lag": lag, "conflicts": conflicts,
    }))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;
    use std::sync::Arc;

    use consort_core::NodeId;
    use consort_replication::Placement;
    use consort_replication::catalogue::{Member, MemberState, Settings};

    use super::*;
    use crate::config::Address;
    use crate::state::cluster_view::ClusterView;
    use crate::testing::three_nodes;

    fn http_get(address: &Address, path: &str) -> (u16, String) {
        let mut stream = TcpStream::connect((address.host.as_str(), address.port)).expect("connect");
        write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            .expect("send the request");
        let mut text = String::new();
        stream.read_to_string(&mut text).expect("read the response");
        let status = text.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
        let body = text.split_once("\r\n\r\n").map_or(String::new(), |(_, body)| body.to_owned());
        (status, body)
    }

    /// The context of n1 in a three-node cluster, before it has loaded the catalogue.
    fn context(address: &Address) -> Context {
        let config = crate::config::Config { listen_admin: Some(address.clone()), ..three_nodes() };
        let placement = Arc::new(Placement::with_equal_ranges(2));
        let view = ClusterView::new(NodeId(1), Vec::new(), placement);
        Context::new(Arc::new(config), Arc::new(view), 7)
    }

    fn load_catalogue(context: &Context) {
        let member = |number: u64| Member {
            name: format!("n{number}"),
            client: String::new(),
            peer: String::new(),
            zone: String::new(),
            weight: 1,
            state: MemberState::Active,
            format: number,
        };
        let members = (1..=3).map(|number| (NodeId(number), member(number))).collect();
        let settings = Settings {
            replication_factor: 3,
            replace_after_ms: 0,
            moves_at_once: 1,
            move_bytes_per_second: 0,
        };
        let catalogue = Arc::new(Catalogue::genesis(members, 2, settings));
        let placement = Arc::new(catalogue.placement());
        context.cluster.set_catalogue(catalogue, placement, Vec::new());
        let silent = [2, 3].map(|number| (NodeId(number), std::time::Duration::from_millis(1234)));
        context.cluster.set_silent(0, silent.into());
    }

    fn free_address() -> Address {
        let free = TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr());
        Address::loopback(free.expect("a free port").port())
    }

    /// Idle connections could otherwise exhaust the file descriptors that the log needs.
    #[test]
    fn idle_connections_are_evicted_for_new_ones() {
        let address = free_address();
        start(&context(&address)).expect("the port is free");
        let connect = || TcpStream::connect((address.host.as_str(), address.port)).expect("connect");
        let mut silent: Vec<TcpStream> = (0..200).map(|_| connect()).collect();
        assert_eq!(http_get(&address, "/health/live"), (200, "alive\n".into()));
        silent[0].set_read_timeout(Some(std::time::Duration::from_secs(20))).expect("valid timeout");
        let result = silent[0].read(&mut [0]);
        assert!(
            !matches!(&result, Err(error) if error.kind() == std::io::ErrorKind::WouldBlock),
            "{result:?}"
        );
    }

    #[test]
    fn serves_page_metrics_and_health() {
        let address = free_address();
        let context = context(&address);
        start(&context).expect("the port is free");
        assert!(
            start(&context).expect_err("the port is in use").starts_with("admin.listen: cannot listen on")
        );
        assert_eq!(http_get(&address, "/health/live"), (200, "alive\n".into()));
        assert_eq!(http_get(&address, "/health/ready").0, 503, "the catalogue is not loaded");
        let (status, page) = http_get(&address, "/");
        assert!(status == 200 && page.contains("<title>Consort</title>"));
        assert_eq!(http_get(&address, "/nothing").0, 404);

        load_catalogue(&context);
        context.stats.record_latency(true, std::time::Duration::from_micros(2100));
        assert_eq!(http_get(&address, "/health/ready"), (200, "ready\n".into()));
        let (_, state) = http_get(&address, "/api/state");
        let state: Value = serde_json::from_str(state.trim()).expect("valid JSON");
        assert_eq!(state["nodes"][2]["silent_ms"], 1234);
        assert_eq!(state["keyspaces"][0]["writes"], "refused");
        let (status, metrics) = http_get(&address, "/metrics");
        assert_eq!(status, 200);
        for line in [
            "consort_command_seconds{kind=\"write\",quantile=\"0.99\"} 0.003071",
            "consort_write_p99_us 3071",
            "consort_unreachable_nodes 2",
            "consort_read_copies 0",
            "consort_read_replicas 0",
            "consort_keyspace_writes{prefix=\"\",strategy=\"raft\"} 3",
        ] {
            assert!(metrics.contains(line), "{line} in {metrics}");
        }
        // Every metric on the Grafana dashboard must exist.
        let dashboard: Value =
            serde_json::from_str(include_str!("../../../../../deploy/grafana/consort.json"))
                .expect("valid JSON");
        let panels = dashboard["panels"].as_array().expect("panels");
        let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().expect("targets"));
        for target in targets {
            let expression = target["expr"].as_str().expect("an expression");
            let from = &expression[expression.find("consort_").expect("the expression names a metric")..];
            let name: String =
                from.chars().take_while(|letter| letter.is_ascii_alphanumeric() || *letter == '_').collect();
            assert!(metrics.contains(&format!("# TYPE {name} ")), "{expression}: no metric {name}");
        }
        let manual = include_str!("../../../../../docs/metrics.md");
        for line in metrics.lines().filter_map(|line| line.strip_prefix("# TYPE consort_")) {
            let name = line.split(' ').next().unwrap_or_default();
            assert!(manual.contains(&format!("`{name}`")), "docs/metrics.md lacks {name}");
        }
        let is_metric = |line: &str| {
            line.starts_with("consort_")
                && line.rsplit(' ').next().is_some_and(|value| value.parse::<f64>().is_ok())
        };
        assert!(metrics.lines().all(|line| line.starts_with("# TYPE ") || is_metric(line)), "{metrics}");
    }
}
