//! `consort ctl status`: merges the status and the alarms of all nodes.

mod feeds;
mod links;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use consort_client::connection::{Connection, Login};
use consort_client::status::{Alarm, Health, Keyspace, Partition, Replica, Status, query};
use consort_cluster::health::{AlarmKind, Headline, RegionNodes, headlines};
use consort_resp::Value;
use serde::Serialize;

use super::members::Members;
use super::output::{Failure, Output};
use super::{REQUEST_TIMEOUT, table};

pub async fn run(
    address: &str,
    first: Connection,
    login: &Login,
    output: Output,
) -> Result<ExitCode, Failure> {
    let report = Report::collect(address, first, login).await?;
    report.lines().iter().for_each(|line| output.text(line));
    output.json(&Document { headlines: report.headlines(), report: &report });
    Ok(if report.alarms.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn alarm(name: &str, text: String) -> Alarm {
    Alarm { name: format!("Consort{name}"), text }
}

#[derive(Serialize)]
struct Document<'a> {
    #[serde(flatten)]
    report: &'a Report,
    headlines: Vec<Headline>,
}

#[derive(Debug, Serialize)]
struct Report {
    cluster: String,
    asked: String,
    /// Keyed by node name.
    nodes: BTreeMap<String, NodeReport>,
    partitions: Vec<PartitionReport>,
    /// The advice of all nodes, each text once.
    advice: BTreeSet<String>,
    feeds: Vec<feeds::Feed>,
    /// The causes of high latency.
    slow: Vec<String>,
    /// The texts of the alarms in `health`.
    alarms: Vec<String>,
    /// The alarms of all nodes, and the lowest of their tolerances.
    health: Health,
    /// Unlike alarms, these do not change the exit code.
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct NodeReport {
    id: String,
    client: String,
    /// Whether the contacted node considers this node alive.
    alive: bool,
    /// `None` if the node did not reply.
    status: Option<Status>,
}

#[derive(Debug, Serialize)]
struct PartitionReport {
    partition: u64,
    slots: (u64, u64),
    leader: Option<String>,
    term: u64,
    voters: Vec<String>,
    learners: Vec<String>,
    applied: BTreeMap<String, u64>,
    digests: Digests,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Digests {
    /// All replicas that replied have the same applied index and digest.
    Equal,
    /// Applied indexes differ, but replicas at the same index have the same digest.
    Moving,
    /// Two replicas at the same index differ, or a replica has recorded a mismatch.
    Alarm,
    /// No replica replied.
    Unknown,
}

impl Report {
    /// Retries while applied indexes differ, since digests are comparable only at equal indexes.
    async fn collect(asked: &str, mut first: Connection, login: &Login) -> anyhow::Result<Report> {
        let seed = Status::fetch(&mut first, REQUEST_TIMEOUT).await?;
        let parse = |reply: &Value| Some(feeds::parse(reply));
        // A node without a catalogue refuses this, and raises other alarms.
        let feeds = query(&mut first, "CATALOGUE", REQUEST_TIMEOUT, parse).await.unwrap_or_default();
        let mut members = Members::connect(&seed, first, login).await;
        let mut report = None;
        for _ in 0..5 {
            let replies = members.ask(&["CONSORT", "STATUS"], Status::parse).await;
            let latest = Report::from_statuses(asked, &seed, replies, &members.silent());
            let settled = latest.partitions.iter().all(|partition| partition.digests != Digests::Moving);
            report = Some(latest);
            if settled {
                break;
            }
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
        let mut report = Report { feeds, ..report.context("no node replied")? };
        if let Some(connection) = members.into_any() {
            report.slow = super::top::slow_keyspaces(connection).await;
        }
        Ok(report)
    }

    fn from_statuses(
        asked: &str,
        seed: &Status,
        replies: BTreeMap<String, Result<Status, String>>,
        silent: &[&str],
    ) -> Report {
        // By now the peers of a frozen node would miss it.
        let healths = Vec::from_iter(replies.values().flatten().filter_map(|status| status.health.as_ref()));
        let are_all_heard = !healths.is_empty()
            && healths
                .iter()
                .flat_map(|it| &it.alarms)
                .all(|it| it.name != AlarmKind::PeerUnreachable.name());
        let (mut statuses, mut alarms) = (BTreeMap::new(), Vec::new());
        for (name, reply) in replies {
            match reply {
                Ok(status) => drop(statuses.insert(name, status)),
                Err(reason) if are_all_heard && silent.contains(&&*name) => {
                    alarms.push(alarm("Overloaded", format!("node {name} is up but busy: {reason}")))
                }
                Err(reason) => {
                    alarms.push(alarm("NodeDown", format!("node {name} cannot be queried: {reason}")))
                }
            }
        }
        let partitions: Vec<PartitionReport> =
            (0..seed.partitions.len()).map(|number| PartitionReport::new(number, seed, &statuses)).collect();
        // No single node can compare all digests.
        for PartitionReport { partition, .. } in
            partitions.iter().filter(|report| report.digests == Digests::Alarm)
        {
            let text = format!("partition {partition}: replicas have diverged; back up the data folders");
            alarms.push(alarm("ReplicasDiverged", text));
        }
        // A node that has just started is not connected yet, which alone is no cause for alarm.
        let is_lost =
            !alarms.is_empty() && statuses.values().any(|status| status.counter("without_quorum") != 0);
        if is_lost {
            let text = "a group has no reachable majority. If its other nodes are lost for good, run consort ctl \
                        recover plan, or restart a lone survivor with --force-new-cluster";
            alarms.push(alarm("KeyspaceUnavailable", text.into()));
        }
        let mut known = BTreeSet::from_iter(alarms.iter().map(|alarm| alarm.text.clone()));
        let healths = || statuses.values().filter_map(|status| status.health.as_ref());
        alarms.extend(
            healths()
                .flat_map(|health| health.alarms.clone())
                .filter(|alarm| known.insert(alarm.text.clone())),
        );
        let configured_failures = healths().map(|health| health.configured_failures).max().unwrap_or(0);
        let tolerated = healths().map(|health| health.tolerated_failures).min().unwrap_or(0);
        // The peers of a node that has just failed do not know yet.
        let is_unnoticed =
            |node: &&consort_client::status::Node| node.alive && !statuses.contains_key(&node.name);
        let unnoticed = seed.nodes.iter().filter(is_unnoticed).count() as u64;
        let domain_losses = seed.health.iter().flat_map(|health| health.domain_losses.clone()).collect();
        let shortages = |(name, status): (&String, &Status)| {
            let lacking = status.health.as_ref().map(|health| health.shortages_if_lost.join(", "));
            lacking
                .filter(|it| !it.is_empty())
                .map(|it| format!("without node {name}, its repair would wait: {it}"))
        };
        let health = Health {
            alarms,
            tolerated_failures: tolerated.saturating_sub(unnoticed),
            configured_failures,
            shortages_if_lost: statuses.iter().filter_map(shortages).collect(),
            home_region: seed.health.as_ref().and_then(|health| health.home_region.clone()),
            ack_regions: seed.health.as_ref().map_or(1, |health| health.ack_regions),
            domain_losses,
            region_loss_ms: healths().filter_map(|health| health.region_loss_ms).max(),
        };
        let advice = statuses.values().flat_map(|status| status.advice.clone()).collect();
        let node = |node: &consort_client::status::Node| {
            let (id, client) = (node.id.clone(), node.client.clone());
            let report = NodeReport { id, client, alive: node.alive, status: statuses.remove(&node.name) };
            (node.name.clone(), report)
        };
        let nodes: BTreeMap<String, NodeReport> = seed.nodes.iter().map(node).collect();
        let warnings = nodes.iter().flat_map(|(name, node)| {
            let warnings = node.status.iter().flat_map(|status| &status.warnings);
            warnings.map(move |warning| format!("node {name}: {warning}"))
        });
        Report {
            warnings: warnings.collect(),
            cluster: seed.cluster.clone(),
            asked: asked.to_string(),
            nodes,
            partitions,
            advice,
            feeds: Vec::new(),
            slow: Vec::new(),
            alarms: health.alarms.iter().map(|alarm| alarm.text.clone()).collect(),
            health,
        }
    }

    fn headlines(&self) -> Vec<Headline> {
        let mut regions = RegionNodes::new();
        let known = self.nodes.values().flat_map(|node| &node.status).flat_map(|status| &status.nodes);
        for node in known.filter(|node| !node.region.is_empty()) {
            regions.entry(&node.region).or_default().insert(&node.name);
        }
        headlines(self.health.alarms.iter().map(|alarm| (&*alarm.name, &*alarm.text)), &regions)
    }

    /// A warning that every node gives concerns the cluster, and is printed once.
    fn warning_lines(&self) -> Vec<String> {
        let statuses =
            Vec::from_iter(self.nodes.iter().filter_map(|(name, it)| Some((name, it.status.as_ref()?))));
        let mut by_text = BTreeMap::<&String, Vec<&str>>::new();
        for (name, status) in &statuses {
            status.warnings.iter().for_each(|text| by_text.entry(text).or_default().push(name));
        }
        let line = |(text, names): (&String, Vec<&str>)| match names[..] {
            [name] => format!("WARNING: node {name}: {text}"),
            _ if names.len() == statuses.len() => format!("WARNING: {text}"),
            _ => format!("WARNING: nodes {}: {text}", names.join(", ")),
        };
        by_text.into_iter().map(line).collect()
    }

    fn lines(&self) -> Vec<String> {
        let (mut lines, causes) =
            (vec![format!("cluster {}, via {}", self.cluster, self.asked)], self.headlines());
        for Headline { name, text, remedy, .. } in &causes {
            lines.push(format!("ALARM: {text} [{name}]"));
            lines.extend((!remedy.is_empty()).then(|| format!("  To do: {remedy}")));
        }
        lines.push(String::new());
        let headings =
            ["NODE", "ID", "CLIENTS AT", "STATE", "LEADS", "KEYS", "MEMORY", "FSYNCS", "OPS/S", "UP FOR"];
        let rows: Vec<_> = self.nodes.iter().map(|(name, node)| node.row(name)).collect();
        lines.extend(table::table(&headings, &rows));
        let views = self.nodes.iter().map(|(name, node)| {
            (name.as_str(), node.status.as_ref().map_or(&[][..], |status| &status.nodes))
        });
        lines.extend(links::lines(&views.collect()));
        let Health { home_region, ack_regions, .. } = &self.health;
        lines.extend(home_region.iter().map(|home| format!("home-region {home}, ack-regions {ack_regions}")));
        lines.extend(self.health.domain_losses.iter().cloned());
        lines.extend(self.health.region_loss_ms.filter(|ms| *ms > 0 || *ack_regions < 2).map(|ms| {
            format!("the loss of a region would now lose up to {:.1} s of replicated writes", ms as f64 / 1e3)
        }));
        lines.push(String::new());
        let headings = ["PARTITION", "SLOTS", "LEADER", "TERM", "MEMBERS", "APPLIED", "DIGESTS"];
        let rows: Vec<_> = self.partitions.iter().map(PartitionReport::row).collect();
        lines.extend(table::table(&headings, &rows));
        lines.extend(self.advice.iter().map(|text| format!("advice: {text}")));
        let rows = self.keyspaces();
        if !rows.is_empty() {
            let headings = [
                "KEYSPACE",
                "ACK",
                "GROUPS LED",
                "IN SYNC",
                "LAG",
                "LAG BYTES",
                "LAG MS",
                "WORST LOSS",
                "ZONES",
            ];
            lines.push(String::new());
            lines.extend(table::table(&headings, &rows));
        }
        lines.extend(feeds::lines(&self.feeds));
        lines.push(String::new());
        lines.extend(self.slow.iter().map(|cause| format!("SLOW: {cause}; see consort ctl top")));
        let mut statuses = self.nodes.values().filter_map(|node| node.status.as_ref());
        if statuses.any(|status| {
            status.moves.is_some() && status.counter("binary_version") > status.counter("cluster_version")
        }) {
            lines.push("an upgrade is not finalized; see NODE UPGRADE STATUS".into());
        }
        lines.extend(self.warning_lines());
        let Health { alarms, tolerated_failures, configured_failures, .. } = &self.health;
        if self.nodes.values().filter_map(|node| node.status.as_ref()).any(|status| status.health.is_some()) {
            lines.push(format!("node failures tolerated: {tolerated_failures} of {configured_failures}"));
        }
        lines.extend(self.health.shortages_if_lost.iter().cloned());
        for Headline { text, related, .. } in causes.into_iter().filter(|cause| !cause.related.is_empty()) {
            lines.push(format!("because {text}:"));
            lines.extend(
                related.into_iter().map(|at| format!("  - {} [{}]", alarms[at].text, alarms[at].name)),
            );
        }
        lines.push(match alarms.is_empty() {
            true => "no alarms".into(),
            false => {
                "the alarms are at the top; docs/runbook.md has an entry for each name in brackets".into()
            }
        });
        lines
    }
}

impl Report {
    /// One row per keyspace that has its own groups, aggregated over the nodes that lead them.
    fn keyspaces(&self) -> Vec<Vec<String>> {
        let mut all: BTreeMap<String, Keyspace> = BTreeMap::new();
        let statuses = self.nodes.values().filter_map(|node| node.status.as_ref());
        for keyspace in statuses.flat_map(|status| &status.keyspaces).filter(|totals| totals.groups_led > 0) {
            match all.get_mut(&keyspace.prefix) {
                None => drop(all.insert(keyspace.prefix.clone(), keyspace.clone())),
                Some(sum) => {
                    sum.groups_led += keyspace.groups_led;
                    sum.smallest_in_sync = sum.smallest_in_sync.min(keyspace.smallest_in_sync);
                    sum.lag_records += keyspace.lag_records;
                    sum.lag_bytes += keyspace.lag_bytes;
                    sum.lag_ms = sum.lag_ms.max(keyspace.lag_ms);
                    sum.worst_loss_records += keyspace.worst_loss_records;
                    sum.zones.retain(|zone| keyspace.zones.contains(zone));
                }
            }
        }
        let row = |totals: Keyspace| {
            vec![
                totals.prefix,
                totals.ack,
                totals.groups_led.to_string(),
                totals.smallest_in_sync.to_string(),
                totals.lag_records.to_string(),
                table::bytes(totals.lag_bytes),
                totals.lag_ms.to_string(),
                totals.worst_loss_records.to_string(),
                totals.zones.join(" "),
            ]
        };
        all.into_values().map(row).collect()
    }
}

impl NodeReport {
    /// The node's own judgement.
    fn state(status: &Status) -> &'static str {
        match (status.counter("unfit"), status.counter("not_serving")) {
            (0, 0) => "up",
            (0, _) => "not serving",
            _ => "unfit",
        }
    }

    fn row(&self, name: &str) -> Vec<String> {
        let head = [name.to_string(), self.id.clone(), self.client.clone()];
        let rest = match &self.status {
            Some(status) => [
                NodeReport::state(status).to_string(),
                status.led_partitions().len().to_string(),
                status.counter("keys").to_string(),
                table::bytes(status.counter("memory_bytes")),
                status.counter("fsyncs").to_string(),
                status.counter("commands_per_second").to_string(),
                table::duration(status.uptime_ms),
            ],
            None => {
                let state = if self.alive { "alive" } else { "no reply" };
                [state, "-", "-", "-", "-", "-", "-"].map(str::to_string)
            }
        };
        head.into_iter().chain(rest).collect()
    }
}

impl PartitionReport {
    fn new(number: usize, seed: &Status, answers: &BTreeMap<String, Status>) -> PartitionReport {
        let replicas: BTreeMap<&String, (&Partition, &Replica)> = answers
            .iter()
            .filter_map(|(name, status)| {
                let partition = status.partitions.get(number)?;
                Some((name, (partition, partition.replica.as_ref()?)))
            })
            .collect();
        // The replica with the highest term has the most current leader and membership.
        let best = replicas.values().max_by_key(|(_, replica)| (replica.term, replica.role == "leader"));
        let shown = best.map_or(&seed.partitions[number], |(partition, _)| partition);
        let names = |ids: &[String]| ids.iter().map(|id| seed.name_of(id)).collect::<Vec<_>>();
        let leader = shown.leader.as_ref().map(|leader| seed.name_of(leader));
        // A node that this client cannot reach may still be the leader.
        let is_up = |name: &String| {
            answers.contains_key(name) || seed.nodes.iter().any(|node| node.name == *name && node.alive)
        };
        PartitionReport {
            partition: shown.partition,
            slots: (shown.first_slot, shown.last_slot),
            leader: leader.filter(is_up),
            term: best.map_or(0, |(_, replica)| replica.term),
            voters: names(&shown.voters),
            learners: best.map_or(Vec::new(), |(_, replica)| names(&replica.learners)),
            applied: replicas
                .iter()
                .map(|(name, (_, replica))| (name.to_string(), replica.applied))
                .collect(),
            digests: Digests::compare(replicas.values().map(|(_, replica)| *replica)),
        }
    }

    fn row(&self) -> Vec<String> {
        let applied: Vec<String> =
            self.applied.iter().map(|(name, index)| format!("{name}:{index}")).collect();
        let mut members = self.voters.join(" ");
        if !self.learners.is_empty() {
            members += &format!(" (learners {})", self.learners.join(" "));
        }
        vec![
            self.partition.to_string(),
            format!("{}-{}", self.slots.0, self.slots.1),
            self.leader.clone().unwrap_or_else(|| "none".into()),
            self.term.to_string(),
            members,
            applied.join(" "),
            match self.digests {
                Digests::Equal => "equal",
                Digests::Moving => "moving",
                Digests::Alarm => "ALARM",
                Digests::Unknown => "unknown",
            }
            .into(),
        ]
    }
}

impl Digests {
    fn compare<'a>(replicas: impl Iterator<Item = &'a Replica>) -> Digests {
        let mut digest_by_index: BTreeMap<u64, &str> = BTreeMap::new();
        for replica in replicas {
            let digest = *digest_by_index.entry(replica.applied).or_insert(&replica.digest);
            if digest != replica.digest || replica.digest_mismatches > 0 {
                return Digests::Alarm;
            }
        }
        match digest_by_index.len() {
            0 => Digests::Unknown,
            1 => Digests::Equal,
            _ => Digests::Moving,
        }
    }
}
