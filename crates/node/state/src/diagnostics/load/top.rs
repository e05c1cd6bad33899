//! The cluster's latency and its busiest keys, slots, clients and users: the document of `CONSORT TOP`.

use consort_process::clock::monotonic_ms;
use consort_process::sync::Mutex;
use consort_resp::Escaped;
use serde_json::{Value, json};
use tokio::sync::Notify;

use super::key::{Key, Reader};
use super::ranking::{MIN_SAMPLES, Ranking, Usage};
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
    let clients =
        rates(reports, |it| it.hot.clients.sorted().map(|(client, usage)| ((it.node, client), usage)));
    let missing = state.nodes.iter().filter(|node| reports.iter().all(|report| report.node != node.id));
    json!({
        "latency": latency::divide(state, reports),
        "keys": rows(&rates(reports, |it| it.hot.keys.sorted()), count, key),
        "slots": rows(&rates(reports, |it| it.hot.slots.sorted()), count, |slot| json!({ "slot": slot })),
        "clients": rows(&clients, count, client),
        "users": rows(&rates(reports, |it| it.hot.users.sorted()), count, |user| json!({ "user": text(user) })),
        "missing_nodes": Vec::from_iter(missing.map(|node| &node.name)),
    })
}

fn rates<'r, K: Ord + Clone, I: Iterator<Item = (K, Usage)>>(
    reports: &'r [Report],
    items: impl Fn(&'r Report) -> I,
) -> Ranking<K> {
    let of_node = |report: &'r Report| {
        let rate = |amount: u64| (amount as f64 * SCALE as f64 / report.seconds) as u64;
        items(report)
            .map(move |(item, it)| (item, Usage { commands: rate(it.commands), bytes: rate(it.bytes), ..it }))
    };
    reports.iter().flat_map(of_node).collect()
}

fn rows<K: Ord + Clone>(rates: &Ranking<K>, count: usize, describe: impl Fn(&K) -> Value) -> Vec<Value> {
    let row = |(item, rate): (&K, Usage)| {
        let mut row = describe(item);
        row["commands_per_second"] = rate.commands.div_ceil(SCALE).into();
        row["bytes_per_second"] = rate.bytes.div_ceil(SCALE).into();
        row
    };
    rates.sorted().filter(|(_, rate)| rate.samples >= MIN_SAMPLES).take(count).map(row).collect()
}
