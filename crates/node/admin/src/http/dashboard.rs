//! The dashboard's data, at `/api/state`.

use std::collections::{BTreeMap, BTreeSet};

use consort_cluster::catalogue::{Answer, Answers, Catalogue, Estimate, Fault};
use consort_cluster::health::{AlarmKind, Observations, headlines};
use consort_config::Config;
use consort_data::Command;
use consort_process::clock::wall_clock_ms;
use consort_state::Context;
use consort_state::cluster_view::{ClusterState, names};
use consort_state::diagnostics::availability::{current_fault, explain, latency};
use consort_state::diagnostics::health::Summary;
use consort_state::diagnostics::lag_history::ReplicaLag;
use consort_state::diagnostics::{Diagnostics, SlowEntry, status};
use consort_types::histogram::Histogram;
use serde_json::{Value, json};

const SLOW_ENTRIES: usize = 8;
const EVENTS: usize = 100;
/// Without commands and logins, since the admin port knows no permissions.
const EVENT_KINDS: [&str; 6] = ["alarm", "availability", "backup", "member", "process", "split"];

/// The lag of the slowest replica, in entries.
fn lag_entries(status: &consort_cluster::contract::status::PartitionStatus) -> u64 {
    status.replica_lag.iter().map(|(_, entries)| *entries).max().unwrap_or(0)
}

pub fn state(context: &Context) -> Value {
    let state = context.cluster.state();
    let (rates, stats) = (context.stats.rates(), &context.stats);
    let silent: BTreeMap<_, _> = state.unreachable().collect();
    let control = context.config.development.control.as_ref().map(ToString::to_string);
    let Some(catalogue) = &state.catalogue else {
        return json!({ "node": context.config.node, "cluster": context.config.cluster, "ready": false, "control": control });
    };
    let (observed, moves) = (status::observe(context, &state), status::moves(&state));
    let mut summaries = context.diagnostics.health().summaries.lock().clone();
    summaries.retain(|node, _| !observed.unreachable.contains(node));
    let own = observed.alarms(&moves).into_iter().map(|alarm| (alarm.kind.name(), alarm.text));
    summaries.insert(state.myself, Summary { alarms: own.collect(), ..status::resources(context, &state) });
    let mut members: Vec<_> = catalogue.members.iter().collect();
    members.sort_by_key(|(_, member)| &member.name);
    let mut lags = BTreeMap::<_, ReplicaLag>::new();
    for ((_, node), lag) in context.diagnostics.lag().current() {
        let total = lags.entry(node).or_default();
        (total.entries, total.age) = (total.entries + lag.entries, total.age.max(lag.age));
    }
    let nodes: Vec<Value> = members
        .into_iter()
        .map(|(id, member)| {
            let led = (0..state.partitions.len() as u32)
                .filter(|number| state.observed_leader(consort_types::PartitionId(*number)) == Some(*id));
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
                "unfit": observed.unfit.get(id).map(|cause| cause.name()),
                "is_serving": summaries.get(id).is_none_or(|summary| !summary.is_degraded),
                "is_unheard": state.unheard_by.contains(id),
                "resources": summaries.get(id).map(resources_json),
            })
        })
        .collect();
    let name =
        |id: &consort_types::NodeId| catalogue.members.get(id).map_or("?", |member| member.name.as_str());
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
                "read_replicas": read_replicas,
                "lag": state.status(number).map(|status| status.commit.saturating_sub(status.applied)),
            })
        })
        .collect();
    let (fault, fault_text) = current_fault(catalogue, &state);
    let keyspaces: Vec<Value> = catalogue
        .listed_keyspaces()
        .filter_map(|(prefix, keyspace)| {
            keyspace_json(&context.config, &state, catalogue, (&fault, &observed), prefix, keyspace)
        })
        .collect();
    let events: Vec<Value> = (context.diagnostics.audit().events().into_iter().rev())
        .filter(|event| EVENT_KINDS.contains(&event.kind))
        .take(EVENTS)
        .map(|event| json!({ "at_ms": event.time_ms, "kind": event.kind, "what": event.text }))
        .collect();
    let hints: u64 = state.hints.values().flatten().map(|status| status.hints).sum();
    let alarms = merge_alarms(summaries.values());
    let of_node = |(node, summary): (&consort_types::NodeId, &Summary)| {
        Vec::from_iter(summary.broken_links.iter().map(|peer| [name(node), name(peer)]))
    };
    let broken_links: Vec<_> = summaries.iter().flat_map(of_node).collect();
    let (tolerance, backup) = (observed.tolerance(&moves), context.jobs.saves().last(&state));
    json!({
        "node": context.config.node, "cluster": context.config.cluster, "ready": true, "control": control,
        "alarms": alarms.iter().map(|(_, text)| text).collect::<Vec<_>>(),
        "health": {
            "alarms": alarms.iter().map(|(name, text)| json!({ "name": name, "text": text })).collect::<Vec<_>>(),
            "headlines": headlines(alarms.iter().map(|(name, text)| (&**name, &**text)), &Default::default()),
            "tolerated_failures": tolerance.now, "configured_failures": tolerance.configured,
            "home": status::home(&state),
            "domain_losses": status::domain_losses(context, &state),
            "region_loss_ms": status::region_loss(context, &state).map(|age| age.as_millis() as u64),
        },
        "cluster_version": catalogue.version.0, "feeds": feeds(&state, catalogue),
        "backup": { "age_ms": (backup.time_ms > 0).then(|| wall_clock_ms().saturating_sub(backup.time_ms)), "has_failed": backup.has_failed },
        "slow_log": slow_log(&context.diagnostics), "broken_links": broken_links,
        "epoch": catalogue.epoch, "fault": fault_text,
        "times": { "read": latency_summary(&stats.recent_latencies(false)), "write": latency_summary(&stats.recent_latencies(true)) },
        "rates": { "commands": rates.commands, "in": rates.bytes_in, "out": rates.bytes_out },
        "counters": {
            "clients": context.clients.registry().len(), "commands": stats.commands.get(),
            "refused": stats.replies_refused.get(), "unknown": stats.replies_unknown.get(),
            "lost_writes": stats.lost_writes.get(), "leader_changes": stats.leader_changes.get(), "hints": hints,
        },
        "events": events, "nodes": nodes, "partitions": partitions, "keyspaces": keyspaces,
    })
}

/// `null` until the first sample is ready.
pub fn prefixes(diagnostics: &Diagnostics) -> Value {
    diagnostics.largest_prefixes().request().map_or(Value::Null, |rows| json!(rows))
}

/// The figures are `null` if the stream cannot be reached.
fn feeds(state: &ClusterState, catalogue: &Catalogue) -> Vec<Value> {
    let row = |feed: &consort_cluster::model::feed::Feed| {
        let (status, (database, stream)) =
            (state.feeds.get(&feed.id), consort_data::database::split(&feed.target));
        json!({
            "prefix": consort_resp::Escaped(&feed.prefix).to_string(),
            "stream": consort_resp::Escaped(stream).to_string(), "db": database,
            "state": feed.state_name(status), "max_bytes": feed.options.max_bytes,
            "is_stalled": status.is_some_and(|status| status.stall().is_some()),
            "entries": status.map(|status| status.entries), "bytes": status.map(|status| status.bytes),
            "unread": status.map(|status| status.unread), "lag_ms": status.map(|status| status.lag.lag_ms),
        })
    };
    catalogue.feeds.iter().map(row).collect()
}

/// Several nodes may report the same fault.
fn merge_alarms<'a>(summaries: impl Iterator<Item = &'a Summary>) -> Vec<&'a (String, String)> {
    let mut alarms = Vec::from_iter(BTreeSet::from_iter(summaries.flat_map(|summary| &summary.alarms)));
    alarms.sort_by_cached_key(|(name, _)| AlarmKind::ALL.iter().position(|kind| kind.name() == *name));
    alarms
}

fn resources_json(summary: &Summary) -> Value {
    json!({
        "version": summary.version,
        "used_memory_bytes": summary.used_memory_bytes, "maxmemory_bytes": summary.maxmemory_bytes,
        "used_disk_bytes": summary.used_disk_bytes, "free_disk_bytes": summary.free_disk_bytes,
    })
}

/// Without keys and values, since the admin port knows no key permissions.
fn slow_log(diagnostics: &Diagnostics) -> Vec<Value> {
    let row = |entry: SlowEntry| {
        let command = entry.arguments.first().and_then(|name| Command::lookup(name));
        json!({
            "at_ms": entry.time_seconds * 1000, "ms": entry.duration.as_secs_f64() * 1e3,
            "command": command.map(|command| command.resolve(&entry.arguments).name),
            "client": entry.address.to_string(),
        })
    };
    diagnostics.slow_log().lock().entries().take(SLOW_ENTRIES).map(row).collect()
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
    (fault, observed): (&Fault, &Observations<'_>),
    prefix: &bytes::Bytes,
    keyspace: &consort_cluster::model::policy::Keyspace,
) -> Option<Value> {
    let serving_prefix = catalogue.keyspace_of(prefix)?.0;
    let explained = explain(catalogue, state, serving_prefix, fault)?;
    let side = &observed.keyspace(serving_prefix)?;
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
