//! Decides what a report may contain: numbers, and only the texts that are listed here.
//!
//! So a new field, label, alarm or event that names a key stays out of reports without a change to this file.
//! A keyspace's prefix counts as a setting. A feed's stream is a key, and a digest is derived from values.

use std::collections::BTreeMap;

use consort_client::status::{field, text};
use consort_resp::{ErrorCode, Value};
use serde_json::{Map, Value as Json, json};

use super::Files;
use crate::ctl::output::to_json;

/// The objects of a reply by their paths, each with its fields that may hold text.
type Shape = [(&'static str, &'static str)];

const STATUS: &Shape = &[
    ("", "version cluster node id warnings advice"),
    ("/counters", ""),
    ("/groups", "group leader voters"),
    ("/groups/replica", "role outgoing learners"),
    ("/health", "shortages_if_lost domain_losses home_region"),
    ("/health/alarms", "name text"),
    ("/keyspaces", "prefix ack zones"),
    ("/moves", "of from to incomplete shortages"),
    ("/nodes", "name id client peer region"),
    ("/partitions", "leader voters"),
    ("/partitions/replica", "role outgoing learners"),
];

const CATALOGUE: &Shape = &[
    ("", "voters leader removed"),
    ("/feeds", "state on_full values"),
    (
        "/keyspaces",
        "prefix strategy replicas r w sloppy conflict counters quorums_settled ack durability read regions \
         leader_region evict local_reads move move_to",
    ),
    ("/members", "name id state zone catalogue client peer region"),
    ("/partitions", "replicas moving_to"),
    ("/read_replicas", "node"),
    ("/split", ""),
];

/// The alarms whose text is kept.
const ALARMS: &str = "PeerUnreachable NodeUnfit PeerRejected LinkIndirect DiskFull OutOfMemory Overloaded \
    FileDamaged ClockSkew ReplicasDiverged NoLeader KeyspaceUnavailable CommandsFailing IncompleteCopies \
    NoRoom TooFewCopies AckRegionsLowered";

/// The kinds of events whose text is kept.
const EVENTS: &str = "availability backup leader login member process split client|pause consort|fault \
    consort|transfer flushall flushdb swapdb keyspace|alter keyspace|create keyspace|drop keyspace|failover \
    node|activate node|drain node|remove node|setting node|split node|upgrade node|weight";

/// The labels of metrics whose values are kept.
const LABELS: &str =
    "class cluster_name db keyspace le node_name outcome peer port resource strategy version";

const INFO_TEXTS: &str = "os consort_version redis_mode maxmemory_policy fitness";
/// The beginnings of the `INFO` fields that are rows of numbers.
const INFO_ROWS: [&str; 3] = ["cmdstat_", "latency_percentiles_usec_", "db"];

fn is_listed(list: &str, word: &str) -> bool {
    list.split_whitespace().any(|listed| listed == word)
}

fn has_public_text(alarm: &str) -> bool {
    alarm.strip_prefix("Consort").is_some_and(|kind| is_listed(ALARMS, kind))
}

fn json_file(name: &'static str, content: &Json) -> Files {
    vec![(name, format!("{content:#}\n"))]
}

fn keep(value: &Json, shape: &Shape, path: &str, allows_text: bool) -> Option<Json> {
    match value {
        Json::String(_) if !allows_text => None,
        Json::Array(items) => items.iter().map(|item| keep(item, shape, path, allows_text)).collect(),
        Json::Object(fields) => {
            let (_, texts) = shape.iter().find(|(known, _)| *known == path)?;
            let kept = |(name, inner): (&String, &Json)| {
                Some((name.clone(), keep(inner, shape, &format!("{path}/{name}"), is_listed(texts, name))?))
            };
            Some(fields.iter().filter_map(kept).collect())
        }
        _ => Some(value.clone()),
    }
}

pub fn status(reply: &Value) -> Option<Files> {
    let mut status = keep(&to_json(reply), STATUS, "", false)?;
    for alarm in status.pointer_mut("/health/alarms").and_then(Json::as_array_mut).into_iter().flatten() {
        if !has_public_text(alarm["name"].as_str()?) {
            alarm["text"] = Json::Null;
        }
    }
    Some(json_file("status.json", &status))
}

pub fn catalogue(reply: &Value) -> Option<Files> {
    Some(json_file("catalogue.json", &keep(&to_json(reply), CATALOGUE, "", false)?))
}

/// Leaves out users and the addresses of clients too.
pub fn events(reply: &Value) -> Option<Files> {
    let event = |event: &Json| {
        let (kind, text) = (event["kind"].as_str()?, event["text"].as_str()?);
        let text = match kind {
            "alarm" => text.split(':').next().map(|name| if has_public_text(name) { text } else { name }),
            _ => is_listed(EVENTS, kind).then_some(text),
        };
        Some(json!({ "time_ms": event["time_ms"].as_u64()?, "kind": kind, "text": text }))
    };
    Some(json_file("events.json", &to_json(reply).as_array()?.iter().map(event).collect::<Option<_>>()?))
}

pub fn info(reply: &Value) -> Option<Files> {
    let (Value::Bulk(bytes) | Value::Verbatim(_, bytes)) = reply else { return None };
    let is_number = |text: &str| text.parse::<f64>().is_ok();
    let is_public = |line: &&str| match line.split_once(':') {
        None => line.starts_with("# "),
        Some((name, row)) if INFO_ROWS.iter().any(|start| name.starts_with(start)) => {
            row.split(',').all(|field| field.split_once('=').is_some_and(|(_, value)| is_number(value)))
        }
        Some((name, value)) => is_number(value) || is_listed(INFO_TEXTS, name),
    };
    let text = String::from_utf8_lossy(bytes);
    Some(vec![("info.txt", text.lines().filter(is_public).flat_map(|line| [line, "\n"]).collect())])
}

/// The command names the parameters.
pub fn parameters(reply: &Value) -> Option<Files> {
    Some(json_file("parameters.json", &Some(to_json(reply)).filter(Json::is_object)?))
}

/// The node has left out the fields of its configuration that are marked as secret.
pub fn report(reply: &Value) -> Option<Files> {
    let part = |name| text(field(reply, name)?);
    let windows: Map<String, Json> = serde_json::from_str(&part("charts")?).ok()?;
    let charts: Option<Json> = windows.iter().map(|(name, window)| Some((name, chart(window)?))).collect();
    Some(vec![
        ("config.toml", part("config")?),
        ("metrics.txt", metrics(&part("metrics")?)),
        ("charts.json", format!("{}\n", charts?)),
    ])
}

fn chart(window: &Json) -> Option<Json> {
    let numbers = |object| keep(object, &[("", "")], "", false);
    let keyspaces = window["keyspaces"].as_object()?.iter().map(|(name, series)| (name, numbers(series)));
    let mut kept = numbers(window)?;
    kept["keyspaces"] = keyspaces.collect();
    Some(kept)
}

/// Numbers the values of unlisted labels, so that the series stay apart.
pub fn metrics(text: &str) -> String {
    let mut hidden = BTreeMap::new();
    let lines = text.lines().filter_map(|line| series(line, &mut hidden));
    lines.map(|line| line + "\n").collect()
}

/// `None` if the line is malformed.
fn series<'a>(line: &'a str, hidden: &mut BTreeMap<&'a str, usize>) -> Option<String> {
    let Some((name, mut rest)) = line.split_once('{').filter(|_| !line.starts_with('#')) else {
        return Some(line.into());
    };
    let mut labels = Vec::new();
    while !rest.starts_with('}') {
        let (label, quoted) = rest.split_once("=\"")?;
        let mut is_escaped = false;
        let (value, after) = quoted.split_once(|character| {
            let is_end = character == '"' && !is_escaped;
            is_escaped = character == '\\' && !is_escaped;
            is_end
        })?;
        let is_public = match label {
            "name" => name == "consort_alarm",
            // A script can make any word an error's code.
            "code" => !value.contains(' ') && ErrorCode::of(&format!("{value} ")).is_some(),
            _ => is_listed(LABELS, label),
        };
        let next = hidden.len() + 1;
        labels.push(match is_public {
            true => format!("{label}=\"{value}\""),
            false => format!("{label}=\"(hidden {})\"", hidden.entry(value).or_insert(next)),
        });
        rest = after.trim_start_matches(',');
    }
    Some(format!("{name}{{{}{rest}", labels.join(",")))
}
