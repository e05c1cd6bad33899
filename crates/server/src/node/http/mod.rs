//! The HTTP admin endpoint at `admin.listen`: a status page (`/`) and its data (`/api/`), Prometheus
//! metrics (`/metrics`), and probes for whether the node is up (`/health/live`), serves (`/health/serving`),
//! and serves with complete copies (`/health/ready`).
//!
//! It is read-only. It runs on its own thread and reads the same state as `INFO`, so frequent polling does
//! not slow the workers.

mod auth;
mod listener;

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::thread::JoinHandle;

use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use consort_core::histogram::Histogram;
use consort_replication::catalogue::{Answer, Answers, Catalogue, Estimate, Fault};
use consort_replication::model::fitness::Cause;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use self::listener::LimitedListener;
use crate::base::clock::{monotonic_ms, wall_clock_ms};
use crate::config::Config;
use crate::node::metrics;
use crate::state::availability::{current_fault, explain, latency};
use crate::state::cluster_view::ClusterState;
use crate::state::fitness::describe_unfit;
use crate::state::lag_history::ReplicaLag;
use crate::state::{Context, copies, names};

/// How long a node that has just started is not ready because it lacks a link.
const LINK_GRACE_PERIOD: std::time::Duration = std::time::Duration::from_secs(5);
/// The dashboard needs no build step and loads nothing from other hosts.
const PAGE: &str = include_str!("page.html");
const CHARTS: &str = include_str!("charts.js");

/// Starts the admin thread if `admin.listen` is set. It runs until the process exits.
pub fn start(context: &Context) -> Result<(), String> {
    if serve(&context.config, router(context.clone()))?.is_some()
        && let Some(address) = &context.config.listen_admin
    {
        tracing::info!(%address, "admin page");
    }
    Ok(())
}

/// The admin thread. Dropping this leaves it running.
pub struct AdminServer {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl AdminServer {
    /// Closes the port and its connections.
    pub fn stop(self) {
        let _ = self.stop.send(());
        let _ = self.thread.join();
    }
}

/// Serves `router` at `admin.listen`, if that is set.
pub fn serve(config: &Config, router: Router) -> Result<Option<AdminServer>, String> {
    let Some(address) = config.listen_admin.clone() else { return Ok(None) };
    let fail = |error: std::io::Error| format!("admin.listen: cannot listen on {address}: {error}");
    let listener = TcpListener::bind((address.host.as_str(), address.port)).map_err(fail)?;
    listener.set_nonblocking(true).map_err(fail)?;
    let (stop, stopped) = oneshot::channel();
    let tls = config.tls.clone();
    let serve = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::from_std(listener)?;
            tokio::select! {
                served = axum::serve(LimitedListener::new(listener, tls), router).into_future() => served,
                Ok(()) = stopped => Ok(()),
            }
        })
    };
    let run = move || {
        if let Err(error) = serve() {
            tracing::error!(%error, "the admin server failed");
        }
    };
    let thread = std::thread::Builder::new().name("admin".into()).spawn(run).map_err(fail)?;
    Ok(Some(AdminServer { stop, thread }))
}

fn router(context: Context) -> Router {
    Router::new()
        .route("/", get(async || Html(PAGE)))
        .route("/api/state", get(async |State(context): State<Context>| Json(state(&context))))
        .route("/api/history/{window}", get(history))
        .route(
            "/charts.js",
            get(async || ([(header::CONTENT_TYPE, "text/javascript; charset=utf-8")], CHARTS)),
        )
        .route("/metrics", metrics::route(&context))
        .route("/health/live", get(async || "alive\n"))
        .route("/health/ready", get(async |State(context): State<Context>| health_ready(&context)))
        .route("/health/serving", get(async |State(context): State<Context>| health_serving(&context)))
        .layer(axum::middleware::from_fn_with_state(context.config.admin_password.clone(), auth::require))
        .with_state(context)
}

async fn history(State(context): State<Context>, Path(window): Path<String>) -> Response {
    match context.history.window(&window, monotonic_ms()) {
        Some(window) => Json(window).into_response(),
        None => (StatusCode::NOT_FOUND, "the windows are 5m and 1h\n").into_response(),
    }
}

/// Succeeds if the node serves and all its copies are complete.
fn health_ready(context: &Context) -> Response {
    let state = context.cluster.state();
    let Some(catalogue) = copies::catalogue(&state) else {
        return (StatusCode::SERVICE_UNAVAILABLE, "the catalogue is not loaded yet\n").into_response();
    };
    // The next restart may stop the only peer that this node has reached so far.
    let is_starting = state.linked_at.is_some_and(|at| state.updated_at.since(at) < LINK_GRACE_PERIOD);
    if let Some(peer) = state.nodes.iter().find(|peer| is_starting && !state.is_reachable(peer.id)) {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("still connecting to {}\n", peer.name))
            .into_response();
    }
    let serving = health_of_partitions(context);
    let incomplete = copies::incomplete_at(state.myself, &copies::moves(&state, catalogue), catalogue);
    if incomplete.is_empty() || serving.status() != StatusCode::OK {
        return serving;
    }
    let text = format!("incomplete copies: {}\n", incomplete.join(", "));
    (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
}

/// Tells load balancers whether to send clients here.
fn health_serving(context: &Context) -> Response {
    match context.config.witness {
        true => (StatusCode::SERVICE_UNAVAILABLE, "this node is a witness\n").into_response(),
        false => health_of_partitions(context),
    }
}

/// Succeeds if the node is fit, has loaded the catalogue and knows a leader for each of its partitions.
fn health_of_partitions(context: &Context) -> Response {
    let state = context.cluster.state();
    if state.catalogue.is_none() {
        return (StatusCode::SERVICE_UNAVAILABLE, "the catalogue is not loaded yet\n").into_response();
    }
    // An isolated node may still serve its merged keyspaces, and may be all that its clients can reach.
    if let Some(cause) = state.unfit().remove(&state.myself).filter(|cause| *cause != Cause::Isolated) {
        return (StatusCode::SERVICE_UNAVAILABLE, describe_unfit(&state, state.myself, cause) + "\n")
            .into_response();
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

/// The lag of the slowest replica, in entries.
fn lag_entries(status: &consort_replication::contract::status::PartitionStatus) -> u64 {
    status.replica_lag.iter().map(|(_, entries)| *entries).max().unwrap_or(0)
}

fn state(context: &Context) -> Value {
    let state = context.cluster.state();
    let (rates, stats) = (context.stats.rates(), &context.stats);
    let silent: BTreeMap<_, _> = state.unreachable().collect();
    let control = context.config.development.control.as_ref().map(ToString::to_string);
    let Some(catalogue) = &state.catalogue else {
        return json!({ "node": context.config.node, "cluster": context.config.cluster, "ready": false, "control": control });
    };
    let mut members: Vec<_> = catalogue.members.iter().collect();
    members.sort_by_key(|(_, member)| &member.name);
    let mut lags = BTreeMap::<_, ReplicaLag>::new();
    for ((_, node), lag) in context.lag.current() {
        let total = lags.entry(node).or_default();
        (total.entries, total.age) = (total.entries + lag.entries, total.age.max(lag.age));
    }
    let nodes: Vec<Value> = members
        .into_iter()
        .map(|(id, member)| {
            let led = (0..state.partitions.len() as u32)
                .filter(|number| state.observed_leader(consort_core::PartitionId(*number)) == Some(*id));
            let (traffic, lag) = (state.links.lock().bytes_per_second(*id), lags.get(id));
            json!({
                "name": member.name, "client": member.client, "zone": member.zone,
                "state": names::state_name(member.state),
                "region": catalogue.regions.get(id),
                "round_trip_us": state.round_trip(*id).map(|time| time.as_micros() as u64),
                "sent_bytes_per_second": traffic.map(|rate| rate.sent),
                "received_bytes_per_second": traffic.map(|rate| rate.received),
                "lag_entries": lag.map(|lag| lag.entries), "lag_ms": lag.map(|lag| lag.age.as_millis() as u64),
                "witness": catalogue.witness_nodes.contains(id),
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
        .listed_keyspaces()
        .filter_map(|(prefix, keyspace)| {
            keyspace_json(&context.config, &state, catalogue, &fault, prefix, keyspace)
        })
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
        "node": context.config.node, "cluster": context.config.cluster, "ready": true, "alarms": crate::state::fitness::alarms(&state), "control": control,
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
    config: &Config,
    state: &ClusterState,
    catalogue: &Catalogue,
    fault: &Fault,
    prefix: &bytes::Bytes,
    keyspace: &consort_replication::model::policy::Keyspace,
) -> Option<Value> {
    let explained = explain(catalogue, state, catalogue.keyspace_of(prefix)?.0, fault)?;
    let side = explained.sides.first()?;
    let number = keyspace.policy.number();
    let groups = || state.statuses_of(number);
    let lag: u64 = groups().map(lag_entries).sum();
    // `raft` keyspaces share their partitions, which count keys only in total.
    let is_shared = catalogue.keyspaces.values().filter(|other| other.policy.number() == number).count() > 1;
    let keys = (!is_shared).then(|| groups().map(|status| status.keys).sum::<u64>());
    let conflicts: u64 = groups().filter_map(|status| status.merged()).map(|merged| merged.conflicts).sum();
    let moves = &catalogue.keyspace_moves;
    let keyspace_move = moves.order_of(prefix).map(|order| {
        let progress = moves
            .active
            .as_ref()
            .filter(|active| active.order == *order)
            .map(|active| active.progress.clone())
            .unwrap_or_default();
        let to = catalogue.ends_of(order).1.strategy().name();
        json!({ "to": to, "percent": progress.percent, "waits_for": progress.waits_for })
    });
    let regions = catalogue.region_policy(&keyspace.policy);
    let times = |estimate: Option<Estimate>| {
        estimate.map(
            |times| json!({ "mean": times.mean.as_secs_f64() * 1e3, "max": times.max.as_secs_f64() * 1e3 }),
        )
    };
    let latency: Vec<Value> = latency(catalogue, state, config, prefix, side)
        .into_iter()
        .map(|row| json!({ "region": row.region, "read_ms": times(row.read), "write_ms": times(row.write) }))
        .collect();
    Some(json!({
        "prefix": consort_resp::Escaped(prefix).to_string(), "strategy": keyspace.policy.strategy().name(),
        "pacelc": explained.pacelc, "writes": summarize_answers(&side.writes), "reads": summarize_answers(&side.reads),
        "levels": side.levels.iter().map(|(level, answers)| json!([level, answers.text()])).collect::<Vec<_>>(),
        "staleness": latency_summary(&state.staleness(number)),
        "why": side.reasons, "could_be_lost": explained.lost,
        "keys": keys, "lag": lag, "conflicts": conflicts, "move": keyspace_move, "latency": latency,
        "regions": regions.is_set().then(|| regions.describe()), "leader_region": regions.leader,
        "ack_regions": regions.acknowledging.max(1),
    }))
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::TcpStream;

    use consort_testing::{ephemeral_ports, http};

    use super::*;
    use crate::config::Address;
    use crate::testing::{context_without_catalogue, load_catalogue, three_nodes};

    fn http_get(address: &Address, path: &str) -> (u16, String) {
        let response = http::get_1_1((address.host.as_str(), address.port), path).expect("a response");
        (response.status().expect("a status"), response.body().to_owned())
    }

    /// The context of n1 in a three-node cluster, before it has loaded the catalogue.
    fn context(address: &Address) -> Context {
        context_without_catalogue(crate::config::Config {
            listen_admin: Some(address.clone()),
            ..three_nodes()
        })
    }

    fn free_address() -> Address {
        Address::loopback(ephemeral_ports::<1>()[0])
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
        assert_eq!(http_get(&address, "/health/ready"), (200, "ready\n".into()));
        let (_, state) = http_get(&address, "/api/state");
        let state: Value = serde_json::from_str(state.trim()).expect("valid JSON");
        assert_eq!(state["nodes"][2]["silent_ms"], 1234);
        assert_eq!(state["keyspaces"][0]["writes"], "refused");
        let (status, metrics) = http_get(&address, "/metrics");
        assert_eq!(status, 200);
        assert!(metrics.contains("consort_unreachable_nodes 2"), "{metrics}");
    }
}
