//! Runs a lasting fault from start to end: waits for a healthy cluster, picks a node that leads, and keeps
//! the fault in place while probes use the healthy nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use consort_client::status::{Status, field, text};
use consort_resp::{Value, encode_request};
use consort_types::timing::{MAX_OUTAGE_AFTER_STALLS, STALLS_REMEMBERED_FOR};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{sleep, sleep_until};

use super::overload::Overload;
use super::{FaultInjector, FaultRecord, send_admin};
use crate::availability::probe::{self, Probe};
use crate::availability::{Observed, stalls};
use crate::cluster::Cluster;
use crate::faultfile::HostFault;
use crate::lasting::Lasting;
use crate::plan::Fault;
use crate::prediction::{PredictedOutcome, SETTLE_ROUND_TRIPS};
use crate::record::slot_of;

/// How long the cluster may take to get over the previous fault, the hold-down of a flapping node included.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(23);
/// A cluster that needs longer for a round of probes without any fault is overloaded.
const BASELINE: Duration = Duration::from_millis(1_500);
/// How long such rounds are repeated, before the fault runs without its check.
const BASELINE_TIMEOUT: Duration = Duration::from_secs(12);
const SNAPSHOT_WAIT: Duration = Duration::from_secs(2);
const SLOW_SYNC_US: i64 = 3_000_000;
/// Milliseconds with and without the fault: both shorter and longer than failure detection takes.
const FLAPS_MS: [(u64, u64); 4] = [(1_200, 400), (250, 250), (700, 1_500), (400, 100)];
const STARVED_MS: [(u64, u64); 3] = [(250, 5), (250, 5), (600, 10)];
/// The stalled client asks for more than twice the memory that its node has left.
const UNREAD_REPLIES: usize = 3_000;
const UNREAD_VALUE_BYTES: usize = 100_000;
const MEMORY_LEFT_BYTES: u64 = 128 << 20;

impl FaultInjector<'_> {
    pub(super) async fn run_lasting(
        &mut self,
        (lasting, node, at_controller): (Lasting, usize, bool),
        length: Duration,
        log: &mut dyn FnMut(String),
    ) {
        let settled = self.settle().await;
        let Some(cluster) = &self.cluster else { return };
        let statuses = cluster.statuses().await;
        let controller = if at_controller { controller(cluster, &statuses).await } else { None };
        let node = controller.unwrap_or_else(|| leader_from(cluster, &statuses, node));
        let other = (node + 1) % cluster.nodes.len();
        let role = if controller.is_some() { " (the controller)" } else { "" };
        let what =
            lasting.describe(&format!("{}{role}", cluster.nodes[node].name), &cluster.nodes[other].name);
        let bound = bound(lasting, cluster.nodes.iter().map(|node| Some(node.resumed_at?.elapsed())));
        let unhealthy = match lasting {
            // A relay may not carry a keyspace outside its regions.
            Lasting::Link | Lasting::OneWay if !cluster.regions().is_empty() => vec![node, other],
            Lasting::Link | Lasting::OneWay | Lasting::StalledClient | Lasting::Rot | Lasting::Burst => {
                Vec::new()
            }
            _ => vec![node],
        };
        let (folder, proxies, tags) =
            (cluster.folder().to_owned(), cluster.proxies.runtime(), hash_tags(&statuses));
        let overload = match lasting {
            Lasting::Narrow | Lasting::Burst => Some(
                Overload::prepare(cluster, tag_led_by(&cluster.nodes[node].name, &statuses, &tags)).await,
            ),
            _ => None,
        };
        let probes = match settled {
            Ok(()) => self.probes(node, &unhealthy, &tags).await,
            Err(reason) => Err(reason),
        };

        let distance = self.round_trip * SETTLE_ROUND_TRIPS as u32;
        let (started, from, probed_from) = (self.started, self.now(), Instant::now() + lasting.excess());
        let end = probed_from + length + distance;
        let probing = async {
            sleep_until(probed_from.into()).await;
            probe::run_all(probes.as_deref().unwrap_or_default(), started, end, true).await
        };
        log(format!("{:>7.1} s  {what}", from as f64 / 1e6));
        let (held, stalls, waits) = tokio::join!(
            self.hold(lasting, node, other, &tags, overload, end),
            stalls::watch(&folder, proxies, started, end),
            probing,
        );
        let [probed_from, until] = [probed_from, end].map(|time| (time - started).as_micros() as u64);
        let observed = probes.and(held).and_then(|()| {
            let stalls = stalls.context("cannot watch this machine's disk")?;
            let observed = Observed { bound_us: (bound + distance).as_micros() as u64, waits, stalls };
            match observed.exceeds_bound(observed.charged_us((probed_from, until))) {
                true => Ok(observed),
                false => bail!("this machine stalled, or the fault was too short"),
            }
        });
        let note = match &observed {
            Ok(observed) => observed.longest(|_| true).map(|(wait, charged)| {
                format!(
                    "the longest wait was {:.1} s, for {} at {}",
                    charged as f64 / 1e6,
                    wait.key,
                    wait.node
                )
            }),
            Err(reason) => {
                self.skipped.push(format!("availability while {what}: {reason:#}"));
                Some(format!("availability is not checked: {reason:#}"))
            }
        };
        note.iter().for_each(|note| log(format!("           {note}")));
        let (kind, to, observed) = (lasting.kind().to_owned(), self.now(), observed.unwrap_or_default());
        self.records.push(FaultRecord {
            from,
            until,
            to,
            kind,
            what,
            note,
            observed,
            ..FaultRecord::default()
        });
    }

    /// Waits until every replica could take over, because the promise covers only one fault at a time.
    async fn settle(&self) -> Result<()> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        let address = &cluster.nodes[0].client;
        let settle = async {
            loop {
                let statuses =
                    crate::convergence::wait_under_load(cluster.nodes.len(), || cluster.statuses()).await?;
                let keyspaces =
                    crate::keyspaces::fetch(address, &Default::default()).await?.unwrap_or_default();
                let mut led =
                    statuses.iter().flat_map(|status| &status.keyspaces).filter(|led| led.groups_led > 0);
                let is_in_sync = led.all(|led| {
                    let keyspace = keyspaces
                        .iter()
                        .find(|keyspace| keyspace.has_primaries && keyspace.prefix == led.prefix);
                    keyspace.is_none_or(|keyspace| {
                        led.smallest_in_sync as usize >= keyspace.replicas.min(statuses.len())
                    })
                });
                if is_in_sync {
                    return anyhow::Ok(());
                }
                sleep(Duration::from_millis(200)).await;
            }
        };
        let settled = tokio::time::timeout(SETTLE_TIMEOUT, settle).await;
        settled.ok().context("the cluster had not recovered from the previous fault")?
    }

    /// Probes for the keyspaces that would survive the death of `node`, once all of them are served.
    async fn probes(&self, node: usize, unhealthy: &[usize], tags: &[String]) -> Result<Vec<Arc<Probe>>> {
        let mut predictions = self.predict(&Fault::Kill { node }).await;
        if predictions.len() < self.all_keyspaces.len() {
            bail!("KEYSPACE EXPLAIN failed");
        }
        predictions.retain(|prediction| {
            prediction.sides.iter().any(|side| side.writes == PredictedOutcome::Answered)
        });
        let nodes = self.cluster.iter().flat_map(|cluster| &cluster.nodes).enumerate();
        let mut probes = Vec::new();
        for (_, healthy) in nodes.filter(|(index, _)| !unhealthy.contains(index)) {
            for keyspace in predictions.iter().map(|prediction| &prediction.keyspace) {
                probes.extend(tags.iter().map(|tag| {
                    let (node, address) = (healthy.name.clone(), healthy.client.clone());
                    let key = format!("{keyspace}{tag}probe-{node}");
                    Arc::new(Probe { keyspace: keyspace.clone(), key, node, address })
                }));
            }
        }
        if probes.is_empty() {
            bail!("no keyspace can do without that node");
        }
        let deadline = Instant::now() + BASELINE_TIMEOUT;
        loop {
            let until = Instant::now() + BASELINE + self.round_trip * SETTLE_ROUND_TRIPS as u32;
            let waits = probe::run_all(&probes, self.started, until, false).await;
            let Some(wait) = waits.into_iter().find(|wait| !wait.was_served) else { return Ok(probes) };
            if Instant::now() > deadline {
                let reason = wait.last_error.as_deref().unwrap_or("no reply in time");
                bail!("{} did not serve {} before the fault ({reason})", wait.node, wait.key);
            }
        }
    }

    /// Keeps the fault in place until `end`.
    async fn hold(
        &mut self,
        lasting: Lasting,
        node: usize,
        other: usize,
        tags: &[String],
        overload: Option<Overload>,
        end: Instant,
    ) -> Result<()> {
        let cycle = match (lasting, &self.cluster) {
            (Lasting::StalledClient, Some(cluster)) => {
                return stop_reading(&cluster.nodes[node].client, tags, end).await;
            }
            (Lasting::FullMemory, Some(cluster)) => {
                let address = &cluster.nodes[node].client;
                let filled = send_admin(address, &["CONSORT", "FAULT", "MEMORY", "FULL"]).await;
                sleep_until(end.into()).await;
                return send_admin(address, &["CONSORT", "FAULT", "HEAL"]).await.and(filled).map(drop);
            }
            (Lasting::Narrow | Lasting::Burst, Some(cluster)) => {
                let overload = overload.expect("it is prepared for these faults");
                match lasting {
                    Lasting::Burst => overload.burst(cluster, end).await,
                    _ => overload.narrow_node(cluster, node, end).await,
                }
                return Ok(());
            }
            (Lasting::Rot, _) => return self.damage_snapshots([node, other], end).await,
            (Lasting::Flapping, _) => &FLAPS_MS[..],
            (Lasting::Starved, _) => &STARVED_MS,
            _ => &[(u32::MAX.into(), 0)],
        };
        for &(on_ms, off_ms) in cycle.iter().cycle().take_while(|_| Instant::now() < end) {
            for (on, milliseconds) in [(true, on_ms), (false, off_ms)] {
                self.switch(lasting, node, other, on).await;
                sleep_until(end.min(Instant::now() + Duration::from_millis(milliseconds)).into()).await;
            }
        }
        Ok(())
    }

    /// Returns once the damage is repaired, because a restart before that would lose a majority.
    async fn damage_snapshots(&mut self, nodes: [usize; 2], end: Instant) -> Result<()> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        for node in nodes {
            // A young node has no snapshots yet.
            send_admin(&cluster.nodes[node].client, &["BGREWRITEAOF"]).await?;
        }
        sleep(SNAPSHOT_WAIT).await;
        let mut intact = nodes.to_vec();
        while !intact.is_empty() && Instant::now() < end {
            intact.retain(|node| !self.rot.damage(&cluster.data_of(*node)));
            sleep(Duration::from_millis(200)).await;
        }
        self.rot.await_repair().await;
        if intact.is_empty() { Ok(()) } else { Err(anyhow!("a node had no snapshot")) }
    }

    async fn switch(&mut self, lasting: Lasting, node: usize, other: usize, on: bool) {
        let sync_takes = |microseconds| HostFault::SyncSlow(if on { microseconds } else { 0 });
        match lasting {
            Lasting::Link => self.change_network(&Fault::CutPair { node, other }, on),
            Lasting::OneWay => self.cut(&|from, to| (from, to) == (node, other), on),
            Lasting::Deaf => self.change_network(&Fault::Deaf { node }, on),
            Lasting::Mute => self.change_network(&Fault::Mute { node }, on),
            Lasting::Flapping => self.change_network(&Fault::Isolate { node }, on),
            Lasting::FullDisk => self.set_host_fault(node, HostFault::Unwritable(on)),
            Lasting::HungDisk => self.set_host_fault(node, sync_takes(i64::MAX)),
            Lasting::SlowDisk => self.set_host_fault(node, sync_takes(SLOW_SYNC_US)),
            Lasting::Starved => match &mut self.cluster {
                Some(cluster) if on => cluster.nodes[node].pause().await,
                Some(cluster) => cluster.nodes[node].resume(),
                None => {}
            },
            Lasting::StalledClient
            | Lasting::Rot
            | Lasting::FullMemory
            | Lasting::Narrow
            | Lasting::Burst => {}
        }
    }
}

/// How long clients may go unserved, given how long ago each node's latest pause ended.
fn bound(lasting: Lasting, pauses: impl ExactSizeIterator<Item = Option<Duration>>) -> Duration {
    let nodes = pauses.len();
    match pauses.flatten().filter(|ago| *ago < STALLS_REMEMBERED_FOR).count() * 2 >= nodes {
        true => lasting.bound().max(MAX_OUTAGE_AFTER_STALLS),
        false => lasting.bound(),
    }
}

/// The node that leads the catalogue, and so decides failovers.
async fn controller(cluster: &Cluster, statuses: &[Status]) -> Option<usize> {
    let catalogue = send_admin(&cluster.nodes[0].client, &["CONSORT", "CATALOGUE"]).await.ok()?;
    let id = text(field(&catalogue, "leader")?)?;
    cluster.index_of(&statuses.iter().find(|status| status.id == id)?.node)
}

/// The first node from `first` on that leads a partition.
fn leader_from(cluster: &Cluster, statuses: &[Status], first: usize) -> usize {
    let leads = |status: &&Status| {
        status.partitions.iter().any(|partition| partition.leader.as_ref() == Some(&status.id))
    };
    let leaders = statuses.iter().filter(leads).filter_map(|status| cluster.index_of(&status.node));
    leaders.min_by_key(|index| (*index < first, *index)).unwrap_or(first % cluster.nodes.len())
}

/// A hash tag for each partition.
fn hash_tags(statuses: &[Status]) -> Vec<String> {
    let partitions = statuses.iter().take(1).flat_map(|status| &status.partitions);
    let tag_in = |slots: std::ops::RangeInclusive<u64>| {
        let mut tags = (0..1_000_000).map(|number| format!("{{p{number}}}"));
        tags.find(|tag| slots.contains(&slot_of(&["GET", tag]).into()))
    };
    partitions.filter_map(|partition| tag_in(partition.first_slot..=partition.last_slot)).collect()
}

/// The one of the [`hash_tags`] whose partition the node leads, or else any.
fn tag_led_by<'a>(node: &str, statuses: &[Status], tags: &'a [String]) -> &'a str {
    let led = statuses.iter().find(|status| status.node == node).and_then(|status| {
        status.partitions.iter().position(|partition| partition.leader.as_ref() == Some(&status.id))
    });
    tags.get(led.unwrap_or(0)).map_or("", String::as_str)
}

async fn limit_memory(address: &str, bytes: u64) -> Result<Value> {
    let command = ["CONFIG", "SET", "maxmemory", &bytes.to_string(), "LOCAL"];
    match send_admin(address, &command).await {
        // In a rehearsed upgrade, the previous release changes one node without that word.
        Err(error) if error.to_string().starts_with("ERR") => send_admin(address, &command[..4]).await,
        reply => reply,
    }
}

/// Limits the node's memory, asks for large values of every partition, and reads no reply.
async fn stop_reading(address: &str, tags: &[String], end: Instant) -> Result<()> {
    let (Value::Bulk(info) | Value::Verbatim(_, info)) = send_admin(address, &["INFO", "memory"]).await?
    else {
        bail!("cannot parse the reply to INFO");
    };
    let info = String::from_utf8_lossy(&info);
    let figure = |name: &str| {
        let found = info.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
        found.with_context(|| format!("INFO lacks {name}"))
    };
    let (before, limit) = (figure("maxmemory:")?, figure("used_memory:")? + MEMORY_LEFT_BYTES);
    let keys: Vec<String> = tags.iter().map(|tag| format!("{tag}unread")).collect();
    for key in &keys {
        send_admin(address, &["SET", key, &"x".repeat(UNREAD_VALUE_BYTES)]).await?;
    }
    let mut requests = bytes::BytesMut::new();
    keys.iter().cycle().take(UNREAD_REPLIES).for_each(|key| encode_request(&["GET", key], &mut requests));
    let mut stream = TcpStream::connect(address).await.with_context(|| address.to_owned())?;
    limit_memory(address, limit).await?;
    // The node may stop reading too, or drop this client.
    let _ = tokio::time::timeout_at(end.into(), stream.write_all(&requests)).await;
    sleep_until(end.into()).await;
    drop(stream);
    // A failure from here on must not discard what the probes saw.
    let _ = limit_memory(address, before).await;
    for key in &keys {
        let _ = send_admin(address, &["DEL", key]).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bound_is_longer_for_two_minutes_after_half_of_the_nodes_were_paused() {
        for (pauses, seconds) in [
            ([None, None, None], 3),
            ([Some(1), None, None], 3),
            ([Some(1), Some(119), None], 5),
            ([Some(1), Some(120), None], 3),
        ] {
            let ago = pauses.iter().map(|ago| ago.map(Duration::from_secs));
            assert_eq!(bound(Lasting::Mute, ago), Duration::from_secs(seconds), "{pauses:?}");
        }
    }
}
