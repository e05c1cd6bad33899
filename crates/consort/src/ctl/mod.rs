//! `consort ctl`: inspects and administers a cluster through its client port.

pub(crate) mod catalogue;
mod clocks;
mod growth;
mod keyspace;
mod keyspace_move;
mod links;
mod moves;
mod node;
mod output;
mod prefixes;
mod recover;
mod request;
mod shortage;
pub(crate) mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use consort_client::connection::{Connection, Login};
use consort_client::status::{Keyspace, Partition, Replica, Status, field, list, query};
use consort_client::target::Target;
use consort_resp::Value;
use serde::Serialize;

use crate::ctl::catalogue::Catalogue;
use crate::ctl::growth::Growth;
use crate::ctl::output::{Failure, Output};
use crate::terminal;

const EXIT_CODES: &str = "Exit codes: 0 done, 1 refused, unreachable or an alarm, 2 wrong command line, 3 the \
     outcome of a change is unknown, 4 --timeout has passed";

#[derive(Args, Debug)]
#[command(after_help = EXIT_CODES)]
pub struct Options {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    login: Login,
    /// Print one JSON document, also for an error other than wrong usage
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    order: CtlCommand,
}

#[derive(Subcommand, Debug)]
enum CtlCommand {
    /// Show nodes, partitions, leaders, terms, log positions and digests. Exits with 1 if there is an alarm
    Status,
    /// List, drain, remove and upgrade members, and change cluster-wide settings
    #[command(alias = "nodes")]
    Node {
        #[command(subcommand)]
        command: Option<node::Command>,
    },
    /// List, create, alter, explain and drop keyspaces
    #[command(alias = "keyspaces")]
    Keyspace {
        #[command(subcommand)]
        command: Option<keyspace::Command>,
    },
    /// Show the heaviest key prefixes, the commands in use, and the strategies that would accept them
    Prefixes {
        /// The number of prefixes to show
        #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
        count: u32,
    },
    /// Transfer the leadership of a partition to a node
    Transfer {
        /// The partition number
        partition: u64,
        /// The node's name or id
        node: String,
    },
    /// Show members, keyspaces and partition placement, as seen by the contacted node
    Catalogue,
    /// List replicas that are incomplete or moving to other nodes
    Moves(moves::Wait),
    /// Continue without nodes that are lost for good, after they have taken a majority with them
    #[command(subcommand)]
    Recover(recover::Command),
}

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Admin commands wait for the partition's leader, which has its own timeout (4 s by default).
const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn run(options: Options) -> Result<ExitCode, String> {
    let output = Output { is_json: options.json };
    Ok(execute(options, output).await.unwrap_or_else(|failure| output.failure(failure)))
}

async fn execute(mut options: Options, output: Output) -> Result<ExitCode, Failure> {
    let login = &mut options.login;
    let (address, mut connection) = options.target.connect(login).await?;
    match options.order {
        CtlCommand::Status => {
            let report = Report::collect(&address, connection, login).await?;
            report.lines().iter().for_each(|line| output.text(line));
            output.json(&report);
            Ok(if report.alarms.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
        CtlCommand::Node { command } => {
            node::run(command.unwrap_or_default(), connection, login, output).await
        }
        CtlCommand::Keyspace { command } => {
            keyspace::run(command.unwrap_or_default(), &mut connection, output).await
        }
        CtlCommand::Transfer { partition, node } => {
            Ok(transfer(&mut connection, partition, &node, output).await?)
        }
        CtlCommand::Catalogue if output.is_json => {
            Ok(output.reply(&request::ask(&mut connection, &["CONSORT", "CATALOGUE"]).await?))
        }
        CtlCommand::Catalogue => {
            Catalogue::fetch(&mut connection, REQUEST_TIMEOUT).await?.lines().iter().for_each(terminal::line);
            Ok(ExitCode::SUCCESS)
        }
        CtlCommand::Prefixes { count } => prefixes::run(&mut connection, count, output).await,
        CtlCommand::Moves(wait) => moves::run(&mut connection, wait, output).await,
        CtlCommand::Recover(command) => Ok(recover::run(command, &address, connection, login, output).await?),
    }
}

#[derive(Debug, Serialize)]
struct Report {
    cluster: String,
    asked: String,
    /// Keyed by node name.
    nodes: BTreeMap<String, NodeReport>,
    partitions: Vec<PartitionReport>,
    /// Set while a cluster that was founded small has one partition.
    growth: Option<Growth>,
    alarms: Vec<String>,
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
    async fn collect(asked: &str, mut first: Connection, login: &Login) -> Result<Report, String> {
        let seed = Status::fetch(&mut first, REQUEST_TIMEOUT).await?;
        let parse = |reply: &Value| {
            Some((list(field(reply, "keyspaces")?, |row| Some(shortage::alarm(row)))?, Growth::parse(reply)))
        };
        // A node without a catalogue refuses this, and raises other alarms.
        let (shortages, growth) =
            query(&mut first, "CATALOGUE", REQUEST_TIMEOUT, parse).await.unwrap_or_default();
        let mut connections = BTreeMap::new();
        for node in seed.nodes.iter().filter(|node| node.id != seed.id) {
            connections
                .insert(node.name.clone(), Connection::open(&node.client, login, REQUEST_TIMEOUT).await);
        }
        connections.insert(seed.node.clone(), Ok(first));
        let mut report = None;
        for _ in 0..5 {
            let mut replies = BTreeMap::new();
            for (name, connection) in &mut connections {
                let reply = match connection {
                    Ok(connection) => Status::fetch(connection, REQUEST_TIMEOUT).await,
                    Err(error) => Err(error.to_string()),
                };
                replies.insert(name.clone(), reply);
            }
            let latest = Report::from_statuses(asked, &seed, replies);
            let settled = latest.partitions.iter().all(|partition| partition.digests != Digests::Moving);
            report = Some(latest);
            if settled {
                break;
            }
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
        let mut report = report.ok_or("no node replied")?;
        report.alarms.extend(shortages.into_iter().flatten());
        Ok(Report { growth, ..report })
    }

    fn from_statuses(
        asked: &str,
        seed: &Status,
        replies: BTreeMap<String, Result<Status, String>>,
    ) -> Report {
        let mut alarms = Vec::new();
        let mut statuses = BTreeMap::new();
        for (name, reply) in replies {
            match reply {
                Ok(status) => drop(statuses.insert(name, status)),
                Err(reason) => alarms.push(format!("node {name} cannot be queried: {reason}")),
            }
        }
        let partitions: Vec<PartitionReport> =
            (0..seed.partitions.len()).map(|number| PartitionReport::new(number, seed, &statuses)).collect();
        for partition in &partitions {
            let number = partition.partition;
            if partition.digests == Digests::Alarm {
                alarms.push(format!("partition {number}: replicas have diverged; back up the data folders"));
            }
            if partition.leader.is_none() {
                alarms.push(format!("partition {number} has no reachable leader"));
            }
        }
        // A node that has just started is not connected yet, which alone is no cause for alarm.
        let lacks_majority =
            !alarms.is_empty() && statuses.values().any(|status| status.counter("without_quorum") != 0);
        if lacks_majority {
            alarms.push(
                "a group has no reachable majority. If its other nodes are lost for good, run consort ctl \
                 recover plan, or restart a lone survivor with --force-new-cluster"
                    .into(),
            );
        }
        alarms.extend(incomplete_copies(&statuses, lacks_majority));
        alarms.extend(BTreeSet::from_iter(statuses.values().flat_map(|status| status.alarms.clone())));
        let node = |node: &consort_client::status::Node| {
            let (id, client) = (node.id.clone(), node.client.clone());
            let report = NodeReport { id, client, alive: node.alive, status: statuses.remove(&node.name) };
            (node.name.clone(), report)
        };
        let nodes: BTreeMap<String, NodeReport> = seed.nodes.iter().map(node).collect();
        for (name, node) in &nodes {
            if node.status.as_ref().is_some_and(|status| status.counter("disk_full") != 0) {
                alarms.push(format!("node {name}: the disk is full"));
            }
            if node.status.as_ref().is_some_and(|status| status.counter("memory_full") != 0) {
                alarms.push(format!(
                    "node {name}: memory is full (maxmemory); writes that grow data are refused unless it is unfit (memory-full)"
                ));
            }
        }
        alarms.extend(clocks::alarms(nodes.values().filter_map(|node| node.status.as_ref())));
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
            growth: None,
            alarms,
        }
    }

    fn lines(&self) -> Vec<String> {
        let mut lines = vec![format!("cluster {}, via {}", self.cluster, self.asked), String::new()];
        let headings =
            ["NODE", "ID", "CLIENTS AT", "STATE", "LEADS", "KEYS", "MEMORY", "FSYNCS", "OPS/S", "UP FOR"];
        let rows: Vec<_> = self.nodes.iter().map(|(name, node)| node.row(name)).collect();
        lines.extend(table::table(&headings, &rows));
        let views = self.nodes.iter().map(|(name, node)| {
            (name.as_str(), node.status.as_ref().map_or(&[][..], |status| &status.nodes))
        });
        lines.extend(links::lines(&views.collect()));
        lines.push(String::new());
        let headings = ["PARTITION", "SLOTS", "LEADER", "TERM", "MEMBERS", "APPLIED", "DIGESTS"];
        let rows: Vec<_> = self.partitions.iter().map(PartitionReport::row).collect();
        lines.extend(table::table(&headings, &rows));
        lines.extend(self.growth.iter().flat_map(Growth::lines));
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
        lines.push(String::new());
        let mut statuses = self.nodes.values().filter_map(|node| node.status.as_ref());
        if statuses.any(|status| {
            status.moves.is_some() && status.counter("binary_version") > status.counter("cluster_version")
        }) {
            lines.push("an upgrade is not finalized; see NODE UPGRADE STATUS".into());
        }
        lines.extend(self.warnings.iter().map(|warning| format!("WARNING: {warning}")));
        match self.alarms.as_slice() {
            [] => lines.push("no alarms".into()),
            alarms => lines.extend(alarms.iter().map(|alarm| format!("ALARM: {alarm}"))),
        }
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
                    sum.in_sync_at_least = sum.in_sync_at_least.min(keyspace.in_sync_at_least);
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
                totals.in_sync_at_least.to_string(),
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

/// Uses every node's status, because each node has the most current view of its own copies.
///
/// A restarted node lists its replicas until a leader confirms them. Without a majority that never happens,
/// and says nothing about their data.
fn incomplete_copies(statuses: &BTreeMap<String, Status>, lacks_majority: bool) -> Vec<String> {
    let mut by_node: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (name, status) in statuses {
        if status.moves.is_none() {
            by_node.entry(name).or_default().insert("the catalogue");
        }
        for pending in status.moves.iter().flatten() {
            for node in &pending.incomplete {
                by_node.entry(node).or_default().insert(&pending.of);
            }
        }
    }
    let alarm = |(node, copies): (&str, BTreeSet<&str>)| {
        let copies = Vec::from_iter(copies).join(", ");
        match lacks_majority && statuses.get(node).is_some_and(|own| own.counter("without_quorum") != 0) {
            true => format!("node {node} needs a majority to confirm that it is up to date in {copies}"),
            false => format!("node {node} has an incomplete copy of {copies}"),
        }
    };
    by_node.into_iter().map(alarm).collect()
}

impl NodeReport {
    fn row(&self, name: &str) -> Vec<String> {
        let head = [name.to_string(), self.id.clone(), self.client.clone()];
        let rest = match &self.status {
            Some(status) => [
                "up".to_string(),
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

async fn transfer(
    connection: &mut Connection,
    partition: u64,
    node: &str,
    output: Output,
) -> Result<ExitCode, String> {
    let number = partition.to_string();
    match connection.request(&["CONSORT", "TRANSFER", &number, node], ADMIN_TIMEOUT).await? {
        Value::Error(text) => return Err(text.into_owned()),
        _ => output.text(format_args!("partition {partition}: asked the leader to hand over to {node}")),
    }
    let started = Instant::now();
    while started.elapsed() < REQUEST_TIMEOUT {
        let status = Status::fetch(connection, REQUEST_TIMEOUT).await?;
        let leader = status.partitions.get(partition as usize).and_then(|partition| partition.leader.clone());
        if leader.is_some_and(|leader| leader == node || status.name_of(&leader) == node) {
            return Ok(output.done(format_args!("partition {partition}: {node} leads")));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Err(format!("partition {partition}: {node} does not lead yet; see consort ctl status"))
}

#[cfg(test)]
mod tests;
