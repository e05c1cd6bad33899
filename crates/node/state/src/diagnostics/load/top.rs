//! The cluster's latency and its busiest keys, slots, clients and users: the document of `CONSORT TOP`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use consort_process::clock::monotonic_ms;
use consort_process::sync::Mutex;
use consort_resp::Escaped;
use consort_types::NodeId;
use serde_json::{Value, json};
use tokio::sync::Notify;

use super::key::{Key, Reader};
use super::ranking::{Amount, MIN_SAMPLES, Ranking, Spent, Usage};
use super::{Connection, Report, latency};
use crate::cluster_view::ClusterState;
use crate::cluster_view::names::{keyspace_name, node_name};

pub const DEFAULT_COUNT: usize = 10;
/// Rates are summed in thousandths, because the nodes' periods differ.
const SCALE: u64 = 1000;
const CURRENT_FOR_MS: u64 = 10_000;

/// The document for the dashboard. Other nodes are asked only while that is open.
#[derive(Debug, Default)]
pub struct Latest {
    document: Mutex<(u64, Value)>,
    pub wanted: Notify,
}

impl Latest {
    /// Returns the latest document, or null if that is old, and asks for another.
    pub fn request(&self) -> Value {
        self.wanted.notify_one();
        let (made_ms, document) = &*self.document.lock();
        if monotonic_ms() < made_ms + CURRENT_FOR_MS { document.clone() } else { Value::Null }
    }

    pub fn set(&self, document: Value) {
        *self.document.lock() = (monotonic_ms(), document);
    }
}

/// A key's name is null unless there is a reader who may see it.
pub fn document(state: &ClusterState, reports: &[Report], count: usize, reader: Option<&Reader>) -> Value {
    let text = |bytes: &[u8]| Escaped(bytes).to_string();
    let key = |key: &&Key| {
        let (database, name) = key.name().filter(|_| reader.is_some_and(|it| it.may_see(key))).unzip();
        let keyspace = keyspace_name(key.prefix(state));
        json!({ "key": name.map(text), "database": database, "keyspace": keyspace, "slot": key.slot })
    };
    let client = |(node, client): &(_, &Connection)| {
        json!({
            "node": node_name(state, *node), "id": client.id, "address": client.address,
            "name": text(&client.name), "user": text(&client.user),
        })
    };
    let known = connections(reports);
    let spent_by_clients =
        || spent_by_clients(reports).filter_map(|(id, it)| Some(((id.0, *known.get(&id)?), it)));
    let spent_on_keys = || spent(reports, |it| it.hot.execution.keys.sorted());
    let clients =
        rates(reports, |it| it.hot.clients.sorted().map(|(client, usage)| ((it.node, client), usage)));
    let slots =
        (rates(reports, |it| it.hot.slots.sorted()), spent_on_keys().map(|(key, it)| (&key.slot, it)));
    let users = (
        rates(reports, |it| it.hot.users.sorted()),
        spent_by_clients().map(|((_, client), it)| (&client.user, it)),
    );
    let missing = state.nodes.iter().filter(|node| reports.iter().all(|report| report.node != node.id));
    json!({
        "latency": latency::divide(state, reports),
        "keys": rows((rates(reports, |it| it.hot.keys.sorted()), spent_on_keys()), count, key),
        "slots": rows(slots, count, |slot| json!({ "slot": slot })),
        "clients": rows((clients, spent_by_clients()), count, client),
        "users": rows(users, count, |user| json!({ "user": text(user) })),
        "missing_nodes": Vec::from_iter(missing.map(|node| &node.name)),
    })
}

/// The clients that take much time with so few commands that their own nodes have not ranked them.
pub fn unnamed_clients(reports: &[Report], count: usize) -> Vec<(NodeId, u64)> {
    let (known, all) = (connections(reports), Ranking::from_iter(spent_by_clients(reports)));
    all.sorted().take(count).map(|(id, _)| *id).filter(|id| !known.contains_key(id)).collect()
}

/// A client that has changed its name has the one with the most commands.
fn connections(reports: &[Report]) -> BTreeMap<(NodeId, u64), &Connection> {
    let mut all = BTreeMap::new();
    for report in reports {
        report.hot.clients.sorted().for_each(|(it, _)| _ = all.entry((report.node, it.id)).or_insert(it));
    }
    all
}

fn spent_by_clients(reports: &[Report]) -> impl Iterator<Item = ((NodeId, u64), Spent)> {
    spent(reports, |it| {
        it.hot.execution.clients.sorted().map(|((node, id), spent)| ((node.unwrap_or(it.node), *id), spent))
    })
}

fn rate(amount: u64, report: &Report) -> u64 {
    (amount as f64 * SCALE as f64 / report.seconds) as u64
}

fn spent<'r, K, I: Iterator<Item = (K, Spent)>>(
    reports: &'r [Report],
    items: impl Fn(&'r Report) -> I,
) -> impl Iterator<Item = (K, Spent)> {
    let of_node = move |report| {
        items(report).map(move |(item, it)| (item, Spent { micros: rate(it.micros, report), ..it }))
    };
    reports.iter().flat_map(of_node).filter(|(_, it)| it.samples >= MIN_SAMPLES)
}

fn rates<'r, K: Ord + Clone, I: Iterator<Item = (K, Usage)>>(
    reports: &'r [Report],
    items: impl Fn(&'r Report) -> I,
) -> Ranking<K> {
    let of_node = |report: &'r Report| {
        let rate = move |amount| rate(amount, report);
        items(report)
            .map(move |(item, it)| (item, Usage { commands: rate(it.commands), bytes: rate(it.bytes), ..it }))
    };
    reports.iter().flat_map(of_node).collect()
}

fn rows<K: Ord + Clone>(
    (rates, times): (Ranking<K>, impl Iterator<Item = (K, Spent)>),
    count: usize,
    describe: impl Fn(&K) -> Value,
) -> Vec<Value> {
    let sure = rates.sorted().filter(|(_, rate)| rate.samples >= MIN_SAMPLES);
    let mut all = BTreeMap::from_iter(sure.map(|(item, rate)| (item.clone(), (rate, Spent::default()))));
    times.for_each(|(item, spent)| all.entry(item).or_default().1 += spent);
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|(_, (rate, spent))| Reverse(rate.weight().saturating_add(spent.weight())));
    let row = |(item, (rate, spent)): (K, (Usage, Spent))| {
        let mut row = describe(&item);
        row["commands_per_second"] = rate.commands.div_ceil(SCALE).into();
        row["bytes_per_second"] = rate.bytes.div_ceil(SCALE).into();
        row["executing_us_per_second"] = spent.micros.div_ceil(SCALE).into();
        row
    };
    all.into_iter().take(count).map(row).collect()
}
