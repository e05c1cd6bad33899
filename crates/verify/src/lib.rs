//! `consort verify`: tests a cluster's guarantees under faults.
//!
//! Clients run workloads on every keyspace over ordinary connections while faults are injected, and every
//! request and reply is recorded. Then all faults are healed, the final state is read, and each keyspace is
//! checked against its guarantees by the `check` crate, which is independent of the replication code. A run
//! succeeds only if every check that ran is valid, and it names the faults and checks that did not run.
#![allow(clippy::disallowed_methods)]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod alarms;
mod availability;
mod backup;
mod checker;
mod client;
mod cluster;
mod convergence;
mod faultfile;
mod faults;
mod feed;
mod folder;
mod keyspace_moves;
mod keyspaces;
mod lasting;
mod machine;
mod members;
mod plan;
mod prediction;
mod proxy;
mod record;
mod report;
mod residency;
mod rot;
mod shown;
mod signals;
mod staleness;
mod summary;
mod transactions;
mod upgrade;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use backup::Backup;
use checker::{CheckedKeyspace, Evidence};
use clap::Args;
use client::Target;
use cluster::{Cluster, ClusterSpec};
use consort_client::connection::{Connection, Login};
use consort_client::status::Status;
use consort_client::topology::Topology;
use consort_resp::redact;
use faults::FaultInjector;
use keyspaces::{Keyspace, LostWrite};
use plan::{Capabilities, Fault, Planned};
pub use proxy::PeerFraming;
use record::Recorder;
use report::Run;
use signals::Signals;
use summary::{repro_command, summarise};
use tokio::sync::{oneshot, watch};
use workload::{FinalState, Load, SharedHistories, WorkloadKind};

#[derive(Args, Debug)]
pub struct Options {
    /// Start a cluster on this machine and test it (the default)
    #[arg(long, conflicts_with = "cluster")]
    local: bool,
    /// Test an existing cluster, given its nodes' client addresses (missing nodes are discovered). In each
    /// keyspace, only keys that begin with verify-<seed>: are written, and they are deleted at the end
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', value_parser = consort_client::url::checked)]
    #[arg(conflicts_with = "regions")]
    cluster: Vec<String>,
    #[command(flatten)]
    login: Login,
    #[command(flatten)]
    topology: Topology,
    /// The binary that the local cluster runs (default: this one)
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Create the local cluster with this older binary, then upgrade it node by node, roll back, upgrade
    /// again and finalize, all under load
    #[arg(long, value_name = "BINARY", conflicts_with_all = ["cluster", "regions"])]
    upgrade_from: Option<PathBuf>,
    /// Override a setting on every local node
    #[arg(long = "set", value_name = "FIELD=VALUE")]
    set: Vec<String>,
    /// Set an environment variable for every local node
    #[arg(long = "env", value_name = "NAME=VALUE")]
    environment: Vec<String>,
    /// Duration of the workload: a number of minutes, or a duration such as 90s or 1h30m
    #[arg(long, visible_alias = "duration", default_value_t = 1.0, value_name = "M", value_parser = minutes)]
    minutes: f64,
    /// Seed for faults and workload (default: a new one for each run)
    #[arg(long)]
    seed: Option<u64>,
    /// Replay the faults of an earlier run from its plan.json, instead of generating them
    #[arg(long, value_name = "FILE")]
    plan: Option<PathBuf>,
    /// Inject only these kinds of faults, as named in the report; "none" disables faults, and "lasting"
    /// selects those under which availability is checked
    #[arg(long, value_name = "KIND,...", value_delimiter = ',')]
    faults: Vec<String>,
    /// A custom fault: the shell command that starts it
    #[arg(long = "fault", value_name = "NAME=COMMAND")]
    user_faults: Vec<String>,
    /// The shell command that ends a custom fault
    #[arg(long = "undo", value_name = "NAME=COMMAND")]
    user_undos: Vec<String>,
    /// Give each local node its own disk image, to simulate power loss (needs root and loop devices)
    #[arg(long, conflicts_with = "cluster")]
    power_cuts: bool,
    /// Test only these keyspaces, by prefix; "default" selects the default keyspace
    #[arg(long, value_name = "PREFIX,...", value_delimiter = ',')]
    keyspaces: Vec<String>,
    /// Run only these workloads: registers, sessions, lists, counters, transactions, expiry, writes, sets,
    /// staleness, queues, streams
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = WorkloadKind::parse)]
    workloads: Vec<WorkloadKind>,
    /// Approximate operations per second, across all clients
    #[arg(long, default_value_t = 1000, value_name = "N")]
    rate: u64,
    /// Directory for the report
    #[arg(long, value_name = "DIR", default_value = "consort-verify")]
    out: PathBuf,
    /// Keep the local nodes' folders even if the run succeeds
    #[arg(long)]
    keep: bool,
    /// The port from which the local cluster searches for free ports
    #[arg(long, value_name = "P", default_value_t = 21_000)]
    base_port: u16,
}

fn minutes(text: &str) -> Result<f64, String> {
    let accepted = "accepted: up to a year, as a number of minutes or a duration such as 90s";
    let minutes = match text.trim().parse::<f64>() {
        Ok(minutes) => minutes,
        Err(_) => {
            let length = consort_parse::duration(text).map_err(|reason| format!("{accepted} ({reason})"))?;
            length.as_secs_f64() / 60.0
        }
    };
    (0.0..=525_600.0).contains(&minutes).then_some(minutes).ok_or_else(|| accepted.into())
}

const TICK: Duration = Duration::from_millis(50);
/// The minimum time that the workload continues after an upgrade step has begun.
const UPGRADE_MARGIN: Duration = Duration::from_secs(10);
/// How long the workload continues after a fault that ends late.
const FAULT_MARGIN: Duration = Duration::from_secs(1);
const LIST_LOST_TIMEOUT: Duration = Duration::from_secs(15);

/// A violated guarantee is not an `Err`; it gives exit code 1.
pub async fn run(mut options: Options, framing: PeerFraming) -> Result<ExitCode, String> {
    for address in &mut options.cluster {
        *address = consort_client::url::apply(address, &mut options.login)?;
    }
    if let Some(address) = options.cluster.first() {
        consort_client::target::trust_dev_cluster(address, &mut options.login);
    } else if options.login.tls.is_on() {
        return Err("TLS needs --cluster: the local cluster's network faults must read the traffic".into());
    }
    raise_file_limit();
    let seed = options.seed.unwrap_or_else(new_seed);
    let screen = Screen { is_terminal: std::io::stderr().is_terminal() };
    std::fs::create_dir_all(&options.out)
        .map_err(|error| format!("cannot write {}: {error}", options.out.display()))?;
    let mut left_out = Vec::new();
    let data = options.out.join("nodes");
    let is_local = options.cluster.is_empty();
    let _lock = if is_local { Some(folder::recreate(&data)?) } else { None };
    let mut cluster = match is_local {
        true => Some(start_local(&options, framing, seed, &data, &mut left_out, &screen).await?),
        false => None,
    };
    // A frozen node does not exit with this process, so an interrupted run must stop its nodes too.
    let mut signals = Signals::listen()?;
    let (interrupt, interrupted) = watch::channel(false);
    let outcome = {
        let mut test = std::pin::pin!(test(&options, seed, cluster.as_mut(), left_out, &screen, interrupted));
        tokio::select! {
            result = &mut test => Ok(result),
            code = signals.next() => {
                screen.print("interrupted");
                // An external cluster must be restored to its previous state.
                if !is_local {
                    screen.print("undoing active faults and deleting the test keys; interrupt again to skip this");
                    interrupt.send_replace(true);
                    tokio::select! {
                        _ = &mut test => {}
                        _ = signals.next() => screen.print(&format!("faults may still be active, and keys that begin with verify-{seed}: remain")),
                    }
                }
                Err(code)
            }
        }
    };
    if let Some(cluster) = &mut cluster {
        screen.print("stopping the nodes");
        cluster.stop().await;
    }
    // Unmount the disk images before their folders are removed.
    drop(cluster);
    let run = match outcome {
        Ok(result) => result?,
        Err(code) => return Ok(ExitCode::from(code)),
    };
    report::write(&run, &options.out)?;
    if is_local && run.passed() && !options.keep {
        let _ = std::fs::remove_dir_all(&data);
    }
    summarise(&run, &options.out);
    Ok(if run.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// During an outage, workloads and probes hold more connections than the usual soft limit of 1,024.
fn raise_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(u64::MAX).min(10_240);
    let _ =
        setrlimit(Resource::Nofile, Rlimit { current: current.map(|current| current.max(wanted)), maximum });
}

fn new_seed() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    since.as_micros() as u64 % 1_000_000_000
}

/// Progress output on standard error.
struct Screen {
    is_terminal: bool,
}

impl Screen {
    fn print(&self, text: &str) {
        let clear = if self.is_terminal { "\r\x1b[K" } else { "" };
        // Ignore errors: cleanup must continue even if the terminal is gone.
        let _ = writeln!(std::io::stderr(), "{clear}{}", consort_resp::Printable(text));
    }

    /// Prints a line that the next one overwrites. Does nothing unless the output is a terminal.
    fn progress(&self, text: &str) {
        if self.is_terminal {
            let width = terminal_size::terminal_size().map_or(100, |(width, _)| usize::from(width.0));
            let text: String =
                consort_resp::Printable(text).to_string().chars().take(width.saturating_sub(1)).collect();
            let _ = write!(std::io::stderr(), "\r\x1b[K{text}");
        }
    }
}

async fn start_local(
    options: &Options,
    framing: PeerFraming,
    seed: u64,
    folder: &Path,
    left_out: &mut Vec<String>,
    screen: &Screen,
) -> Result<Cluster, String> {
    let folder = std::fs::canonicalize(folder).map_err(|error| format!("cannot read the folder: {error}"))?;
    let preload = match faultfile::compile(&folder, options.binary.is_none()) {
        Ok(library) => Some(library),
        Err(reason) => {
            left_out.push(format!("disk and clock faults: {reason}"));
            None
        }
    };
    let binary = match &options.binary {
        Some(binary) => binary.clone(),
        None => {
            std::env::current_exe().map_err(|error| format!("cannot find the current executable: {error}"))?
        }
    };
    // Small limits, so that snapshots, splits and moves happen within minutes.
    let mut settings: Vec<String> =
        ["partitions=6", "storage.snapshot_log_bytes=256KiB", "storage.segment_bytes=1MiB"]
            .map(str::to_owned)
            .to_vec();
    // Two workers exercise the case where one has newer state than the other.
    settings.push(format!("workers={}", 1 + seed % 2));
    settings.extend(options.topology.setting());
    settings.extend(transactions::order_setting(options));
    let field = |setting: &str| consort_parse::word(setting.split('=').next().unwrap_or_default());
    settings.retain(|default| options.set.iter().all(|custom| field(custom) != field(default)));
    settings.extend(options.set.iter().cloned());
    let pairs = options.environment.iter().map(|pair| {
        let (name, value) = pair
            .split_once('=')
            .ok_or_else(|| format!("--env is \"{}\"; accepted: NAME=VALUE", redact::value(pair)))?;
        Ok((name.to_owned(), value.to_owned()))
    });
    let spec = ClusterSpec {
        framing,
        binary,
        previous: options.upgrade_from.clone(),
        folder: &folder,
        nodes: options.topology.nodes(),
        regions: options.topology.regions()?,
        base_port: options.base_port,
        settings,
        environment: pairs.collect::<Result<_, String>>()?,
        preload,
        machines: options.power_cuts,
    };
    screen.print(&format!("starting {} nodes in {}", options.topology.nodes(), folder.display()));
    let mut cluster = Cluster::start(spec)?;
    match prepare(options, &mut cluster).await {
        Ok(()) => Ok(cluster),
        Err(reason) => {
            let logs: Vec<String> = cluster.nodes.iter().map(|node| node.log_tail()).collect();
            cluster.stop().await;
            Err(format!("the cluster did not become ready: {reason}\n{}", logs.join("\n")))
        }
    }
}

async fn prepare(options: &Options, cluster: &mut Cluster) -> Result<(), String> {
    convergence::wait(cluster.nodes.len(), || cluster.statuses()).await?;
    // A single node has no replica to acknowledge a write.
    let possible = |prefix: &str| {
        (options.topology.nodes() > 1 || !["semi:", "relaxed:"].contains(&prefix))
            && (options.topology.nodes() > 3 || prefix != keyspaces::SLOPPY)
    };
    let wanted = |prefix: &str| is_wanted(&options.keyspaces, prefix) && possible(prefix);
    keyspaces::create(&cluster.nodes[0].client, &wanted).await?;
    convergence::wait(cluster.nodes.len(), || cluster.statuses()).await.map(|_| ())
}

/// Creates the keyspaces with `REGIONS`, if there are regions, and starts to watch their replicas.
async fn place_keyspaces(
    options: &Options,
    seed: u64,
    cluster: &Cluster,
    left_out: &mut Vec<String>,
) -> Result<Option<residency::Watcher>, String> {
    let regions = options.topology.regions()?;
    let mut placed = residency::plan(&regions, seed);
    if placed.is_empty() && !regions.is_empty() {
        left_out.push("keyspaces with REGIONS: they need three nodes and two regions".into());
    }
    placed.retain(|keyspace| is_wanted(&options.keyspaces, keyspace.prefix));
    for keyspace in &mut placed {
        keyspace.create(cluster).await?;
        convergence::wait(cluster.nodes.len(), || cluster.statuses()).await?;
    }
    Ok((!placed.is_empty()).then(|| residency::Watcher::start(placed, cluster.members.subscribe())))
}

fn is_wanted(chosen: &[String], prefix: &str) -> bool {
    let name = if prefix.is_empty() { "default" } else { prefix };
    chosen.is_empty()
        || chosen
            .iter()
            .any(|chosen| chosen == name || chosen.trim_end_matches(':') == name.trim_end_matches(':'))
}

/// Runs the test. If interrupted, undoes its faults and writes and then fails.
async fn test(
    options: &Options,
    seed: u64,
    mut cluster: Option<&mut Cluster>,
    mut left_out: Vec<String>,
    screen: &Screen,
    mut interrupted: watch::Receiver<bool>,
) -> Result<Run, String> {
    let login = options.login.clone();
    let local = cluster.is_some();
    let mut addresses = match &cluster {
        Some(cluster) => cluster.clients(),
        None => options.cluster.clone(),
    };
    let residency = match cluster.as_deref() {
        Some(cluster) => place_keyspaces(options, seed, cluster, &mut left_out).await?,
        None => None,
    };
    let discovered = keyspaces::fetch(&addresses[0], &login).await?;
    let is_consort = discovered.is_some();
    if is_consort && !local {
        addresses = members::addresses(&addresses, &login).await?;
    }
    let mut keyspaces = discovered.unwrap_or_else(|| vec![Keyspace::foreign()]);
    keyspaces.iter_mut().for_each(|keyspace| keyspace.on_every_node = keyspace.replicas >= addresses.len());
    keyspaces.retain(|keyspace| is_wanted(&options.keyspaces, &keyspace.prefix));
    let is_version_1 = match cluster.as_deref().filter(|_| options.upgrade_from.is_some()) {
        Some(cluster) => cluster.statuses().await.iter().all(|status| status.counter("cluster_version") < 2),
        None => false,
    };
    // Moves need cluster version 2, and their check needs a second copy of each write.
    let has_moves = local
        && !is_version_1
        && options.topology.nodes() >= 3
        && is_wanted(&options.keyspaces, keyspace_moves::PREFIX);
    if keyspaces.is_empty() && !has_moves {
        return Err("no such keyspace; --keyspaces accepts prefixes and 'default'".into());
    }
    let length = Duration::from_secs_f64(options.minutes.max(0.05) * 60.0);
    let mut plan = load_plan(options, seed, length, cluster.as_deref())?;
    let run_plan = plan.clone();
    screen.print(&format!(
        "seed {seed}: {} faults in {:.0} s, {} keyspaces",
        plan.len(),
        length.as_secs_f64(),
        keyspaces.len()
    ));

    let mut until = length.as_micros() as u64;
    let target = Arc::new(Target::new(addresses, login));
    let mut loads = start_load(options, seed, &target, &keyspaces, local, is_consort);
    let primaries: Vec<String> = keyspaces
        .iter()
        .filter(|keyspace| keyspace.has_primaries)
        .map(|keyspace| keyspace.prefix.clone())
        .collect();
    let alter = primaries.iter().find(|prefix| *prefix == "semi:").map(|prefix| {
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        (prefix.clone(), [words("ACK sync"), words("ACK semi-sync 1")])
    });
    let all =
        keyspaces.iter().map(|keyspace| (keyspace.prefix.clone(), keyspace.freshness.is_some())).collect();
    // Backups need cluster version 2, and one of an external cluster would copy its users' data.
    let backup = cluster.as_deref().filter(|_| !is_version_1);
    let backup = backup.map(|cluster| Backup::schedule(cluster, &target, &plan, length));
    let moving = match backup.as_ref().filter(|_| has_moves) {
        Some(backup) => {
            Some(keyspace_moves::MovingKeyspace::start(&target, seed, backup.is_running.clone()).await?)
        }
        None => None,
    };
    let prefixes = Vec::from_iter(keyspaces.iter().map(|keyspace| keyspace.prefix.as_str()));
    let feeds = feed::Feeds::start(cluster.as_deref().filter(|_| has_moves), &target, &prefixes).await?;
    let transactions = transactions::Transactions::start(cluster.as_deref(), &target, options, seed).await;
    let alarms = cluster.as_deref().map(|cluster| alarms::Watcher::start(cluster, target.started));
    let mut injector = FaultInjector::new(cluster.as_deref_mut(), target.started, primaries, all, alter);
    injector.holds_merged = target.holds_merged.clone();
    injector.round_trip = options.topology.rtt.unwrap_or_default();
    let mut last_progress = Instant::now();
    while !*interrupted.borrow() {
        // Every planned fault runs for its full length and under load, however late it is.
        let has_faults = !plan.is_empty() || injector.is_active();
        if !has_faults && target.now() >= until {
            break;
        }
        if upgrade::is_pending(&plan) {
            until = until.max(target.now() + UPGRADE_MARGIN.as_micros() as u64);
        }
        injector.step(&mut plan, &mut |line| screen.print(&line)).await;
        if has_faults {
            until = until.max(target.now() + FAULT_MARGIN.as_micros() as u64);
        }
        if last_progress.elapsed() > Duration::from_millis(500) {
            last_progress = Instant::now();
            let done: u64 = loads.iter().map(|load| load.recorder.done()).sum();
            let (now, end) = (target.now() as f64 / 1e6, until as f64 / 1e6);
            screen.progress(&format!(
                "{now:>7.1} of {end:.0} s  {done} operations  {}",
                injector.describe_active()
            ));
        }
        tokio::time::sleep(TICK).await;
    }
    target.end();
    screen.print(&format!("{:>7.1} s  healing all faults", target.now() as f64 / 1e6));
    injector.heal(&mut |line| screen.print(&line)).await;
    let mut fault_records = std::mem::take(&mut injector.records);
    let listed = std::mem::take(&mut injector.saved_lost_writes);
    let transient_violations = std::mem::take(&mut injector.transient_violations);
    fault_records.sort_by_key(|fault| fault.from);
    left_out.append(&mut injector.skipped);
    let rot_verdict = injector.rot.verdict();
    drop(injector);
    for load in &mut loads {
        for task in load.tasks.drain(..) {
            let _ = task.await;
        }
    }
    let (mut settled_verdicts, mut alarms_end) = (Vec::new(), Ok(None));
    let final_read = async {
        let heal_start = Instant::now();
        if let Some(moving) = moving {
            settled_verdicts.push(moving.verdict(&mut left_out).await);
        }
        if let Some(feeds) = feeds {
            settled_verdicts.push(feeds.verdict().await);
        }
        if let Some(transactions) = transactions {
            settled_verdicts.push(transactions.verdict().await);
        }
        let end = end_state(cluster.as_deref(), &target, is_consort).await;
        let healed_in = heal_start.elapsed().as_millis() as u64;
        screen.print("reading the final state");
        let await_alarms = async {
            if let (Some(alarms), Some(Ok(_))) = (&alarms, &end.0) {
                alarms_end = alarms.recovery_verdict(target.now()).await;
            }
        };
        let (evidence, ()) =
            tokio::join!(read_final_state(&target, &loads, seed, local, &listed), await_alarms);
        (end, healed_in, evidence)
    };
    let restore = async {
        let keyspaces = loads.iter().map(|load| (load.keyspace.prefix.clone(), load.histories.clone()));
        Some(backup?.restore(cluster.as_deref()?, keyspaces.collect()).await)
    };
    let read_result = tokio::select! {
        read_result = async { tokio::join!(final_read, restore) } => Some(read_result),
        _ = interrupted.wait_for(|is_interrupted| *is_interrupted) => None,
    };
    if !local {
        clean_up(&target, &loads, seed, screen).await;
    }
    let Some((((recovered, version), healed_in, evidence), restored)) = read_result else {
        return Err("interrupted".into());
    };
    let idle = settled_verdicts.iter().filter(|verdict| verdict.operations == 0);
    left_out.extend(idle.map(|verdict| format!("{}: no operation succeeded", verdict.workload)));
    let skip = |reason| left_out.push(reason);
    let status_verdicts = alarms.map(|alarms| alarms.verdicts(alarms_end, &failures(&loads), skip));
    screen.print("checking");
    let check_start = Instant::now();
    let settled: Vec<_> = evidence.iter().map(|(settled, _)| settled.clone().ok()).collect();
    let mut results = tokio::select! {
        judged = check_all(loads, evidence, fault_records.clone()) => judged?,
        _ = interrupted.wait_for(|is_interrupted| *is_interrupted) => return Err("interrupted".into()),
    };
    let judged_in = check_start.elapsed().as_millis() as u64;
    let (replicas, mismatches) = match &recovered {
        Some(Ok(statuses)) => (
            convergence::states(statuses, local),
            statuses.iter().map(|status| status.counter("digest_mismatches")).sum(),
        ),
        _ => (Vec::new(), 0),
    };
    let panics = cluster.iter().flat_map(|cluster| cluster.panics()).collect::<Vec<_>>();
    let transient_count = fault_records.iter().filter(|fault| fault.kind == Fault::Keyspaces.kind()).count();
    let mut verdicts = match recovered {
        None => Vec::new(),
        Some(Err(reason)) => checker::cluster(&Err(reason), mismatches, &panics),
        Some(Ok(_)) => checker::cluster(&Ok(replicas.clone()), mismatches, &panics),
    };
    verdicts.extend(
        (transient_count > 0).then(|| checker::transient_verdict(&transient_violations, transient_count)),
    );
    verdicts.extend(status_verdicts.into_iter().flatten());
    verdicts.extend(settled_verdicts);
    verdicts.extend(rot_verdict);
    verdicts.extend(
        availability::vacuous_verdict(&fault_records).filter(|_| local && !options.faults.is_empty()),
    );
    verdicts.extend(residency.and_then(residency::Watcher::verdict));
    match restored {
        Some(backup::Outcome::Skipped(reason)) => left_out.push(format!("the backup: {reason}")),
        Some(outcome) => verdicts.extend(backup::check(&outcome, &mut results, &settled, &fault_records)),
        None => {}
    }
    if let Some(cluster) = cluster.filter(|_| options.upgrade_from.is_some()) {
        verdicts.push(upgrade::verdict(&fault_records, cluster.unreadable_messages(), &results));
    }
    Ok(Run {
        command: repro_command(options, seed),
        seed,
        version,
        length_us: until,
        plan: run_plan,
        faults: fault_records,
        skipped: left_out,
        keyspaces: results,
        cluster: verdicts,
        check_time_ms: judged_in,
        recovery_time_ms: healed_in,
        replicas,
    })
}

/// A keyspace's final state and its listed lost writes, or the errors from reading them.
type FinalReads = (Result<FinalState, String>, Result<Vec<LostWrite>, String>);

/// Reads the final state of each keyspace. `listed` holds the lost writes that were listed before disks were
/// wiped.
async fn read_final_state(
    target: &Arc<Target>,
    loads: &[RunningLoad],
    seed: u64,
    local: bool,
    listed: &BTreeSet<(String, LostWrite)>,
) -> Vec<FinalReads> {
    // Read concurrently: on a broken cluster, each read runs until it times out.
    let reading: Vec<_> = loads
        .iter()
        .map(|load| {
            let (target, histories) = (load.target.clone(), load.histories.clone());
            let prefix = prefix_of(&load.keyspace, seed, local);
            tokio::spawn(async move { workload::read_final_state(&target, &prefix, &histories).await })
        })
        .collect();
    let mut evidence = Vec::new();
    for (load, reading) in loads.iter().zip(reading) {
        let settled = reading.await.unwrap_or_else(|error| Err(error.to_string()));
        let lost = match load.keyspace.loss {
            keyspaces::Loss::None | keyspaces::Loss::WithDisk => Ok(Vec::new()),
            keyspaces::Loss::Listed => {
                fetch_lost_writes(target, &load.keyspace.prefix).await.map(|mut lost| {
                    let before = listed.iter().filter(|(prefix, _)| *prefix == load.keyspace.prefix);
                    lost.extend(before.map(|(_, write)| write.clone()));
                    lost.sort();
                    lost.dedup();
                    lost
                })
            }
        };
        evidence.push((settled, lost));
    }
    evidence
}

fn load_plan(
    options: &Options,
    seed: u64,
    length: Duration,
    cluster: Option<&Cluster>,
) -> Result<Vec<Planned>, String> {
    let regions = cluster.map(Cluster::regions).unwrap_or_default();
    if let Some(path) = &options.plan {
        let text = std::fs::read_to_string(path)
            .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        let plan: Vec<Planned> = serde_json::from_str(text.trim_start_matches('\u{feff}'))
            .map_err(|error| format!("{} is not a valid plan: {error}", path.display()))?;
        let mut named = plan.iter().filter_map(|planned| planned.fault.region());
        return match named.find(|name| !regions.iter().any(|region| region == name)) {
            Some(name) => Err(format!("{} needs the region {name:?}, which --regions lacks", path.display())),
            None => Ok(plan),
        };
    }
    let pair = |text: &String| {
        let (name, command) = text
            .split_once('=')
            .ok_or_else(|| format!("--fault or --undo is \"{text}\"; accepted: NAME=COMMAND"))?;
        Ok((name.to_owned(), command.to_owned()))
    };
    let mut undos: BTreeMap<String, String> =
        options.user_undos.iter().map(pair).collect::<Result<_, String>>()?;
    let user = options.user_faults.iter().map(|text| {
        let (name, begin) = pair(text)?;
        let end = undos.remove(&name);
        Ok(Fault::User { name, begin, end })
    });
    let user: Vec<Fault> = user.collect::<Result<_, String>>()?;
    if let Some(name) = undos.keys().next() {
        return Err(format!("--undo {name} has no --fault of that name"));
    }
    let capabilities = Capabilities {
        nodes: cluster.map_or(options.cluster.len(), |cluster| cluster.nodes.len()),
        preload: cluster.is_some_and(Cluster::has_preload),
        machines: cluster.is_some_and(Cluster::has_machines),
        local: cluster.is_some(),
        regions: &regions,
    };
    if options.upgrade_from.is_none() {
        return plan::generate(seed, length, capabilities, &user, &options.faults);
    }
    let length = upgrade::time_for_faults(length, capabilities.nodes);
    Ok(upgrade::interleave(
        plan::generate(seed, length, capabilities, &user, &options.faults)?,
        length,
        capabilities.nodes,
    ))
}

struct RunningLoad {
    keyspace: Keyspace,
    target: Arc<Target>,
    recorder: Recorder,
    histories: SharedHistories,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

/// The name and the failed requests of each keyspace.
fn failures(loads: &[RunningLoad]) -> Vec<(String, Vec<record::Failure>)> {
    loads.iter().map(|load| (load.keyspace.name(), load.recorder.lock().failures.clone())).collect()
}

fn start_load(
    options: &Options,
    seed: u64,
    target: &Arc<Target>,
    keyspaces: &[Keyspace],
    local: bool,
    is_consort: bool,
) -> Vec<RunningLoad> {
    let kinds =
        if options.workloads.is_empty() { WorkloadKind::ALL.to_vec() } else { options.workloads.clone() };
    let per_keyspace = Load::processes(&kinds, target.addresses.len());
    let processes = Load::paced_processes(&kinds, target.addresses.len()) * keyspaces.len() as u64;
    let pace = Duration::from_secs_f64(processes as f64 / options.rate.max(1) as f64);
    let mut first = 0;
    let mut loaded = Vec::new();
    for keyspace in keyspaces {
        let (recorder, histories) = (Recorder::default(), SharedHistories::default());
        let target = target.at_level(keyspace.level.clone());
        let prefix = prefix_of(keyspace, seed, local);
        let load = Load {
            target: target.clone(),
            prefix,
            histories: histories.clone(),
            recorder: recorder.clone(),
            kinds: kinds.iter().copied().filter(|kind| kind.applies_to(keyspace)).collect(),
            sticky_sessions: keyspace.is_merged,
            on_every_node: keyspace.on_every_node,
            carry_sessions: keyspace.freshness.is_some(),
            bounded: keyspace.bounded,
            pace,
            wait_replicas: (keyspace.loss == keyspaces::Loss::Listed)
                .then(|| keyspace.replicas.saturating_sub(1)),
            idempotent: is_consort && !keyspace.is_merged,
            durable_tokens: keyspace.loss == keyspaces::Loss::None && !keyspace.relaxed,
            seed: seed ^ first,
        };
        let tasks = load.start(first);
        first += per_keyspace;
        loaded.push(RunningLoad { keyspace: keyspace.clone(), target, recorder, histories, tasks });
    }
    loaded
}

/// The prefix of a keyspace's test keys. On an external cluster it separates them from existing keys.
fn prefix_of(keyspace: &Keyspace, seed: u64, local: bool) -> String {
    if local { keyspace.prefix.clone() } else { test_prefix(keyspace, seed) }
}

fn test_prefix(keyspace: &Keyspace, seed: u64) -> String {
    format!("{}verify-{seed}:", keyspace.prefix)
}

/// Waits until the cluster has recovered, allowing for other writers on an external cluster. Returns the
/// statuses (`None` if the server is not Consort) and the version.
async fn end_state(
    cluster: Option<&Cluster>,
    target: &Arc<Target>,
    is_consort: bool,
) -> (Option<Result<Vec<Status>, String>>, String) {
    let recovered = match cluster {
        Some(cluster) => Some(convergence::wait(cluster.nodes.len(), || cluster.statuses()).await),
        None if !is_consort => None,
        None => Some(convergence::wait_under_load(target.addresses.len(), || all_statuses(target)).await),
    };
    let version = match &recovered {
        Some(Ok(statuses)) => statuses.first().map(|status| status.version.clone()).unwrap_or_default(),
        _ => String::new(),
    };
    (recovered, if version.is_empty() { "unknown".into() } else { version })
}

async fn all_statuses(target: &Arc<Target>) -> Vec<Status> {
    let timeout = Duration::from_secs(2);
    let mut statuses = Vec::new();
    for address in &target.addresses {
        let Ok(mut connection) = Connection::open(address, &target.login, timeout).await else {
            continue;
        };
        statuses.extend(Status::fetch(&mut connection, timeout).await.ok());
    }
    statuses
}

async fn fetch_lost_writes(target: &Arc<Target>, prefix: &str) -> Result<Vec<LostWrite>, String> {
    let deadline = Instant::now() + LIST_LOST_TIMEOUT;
    let mut attempt = 0;
    loop {
        let address = &target.addresses[attempt % target.addresses.len()];
        match keyspaces::lost(address, &target.login, prefix).await {
            Ok(lost) => return Ok(lost),
            Err(reason) if Instant::now() > deadline => return Err(reason),
            Err(_) => tokio::time::sleep(Duration::from_millis(500)).await,
        }
        attempt += 1;
    }
}

/// Checks the keyspaces on two separate threads, so that signals are still handled.
async fn check_all(
    loads: Vec<RunningLoad>,
    evidence: Vec<FinalReads>,
    fault_records: Vec<faults::FaultRecord>,
) -> Result<Vec<CheckedKeyspace>, String> {
    let jobs = loads.into_iter().zip(evidence).enumerate().collect::<Vec<_>>();
    let (jobs, results) = (Arc::new(Mutex::new(jobs)), Arc::new(Mutex::new(Vec::new())));
    let mut threads = Vec::new();
    for _ in 0..2 {
        let (done, ended) = oneshot::channel();
        let (jobs, results, fault_records) = (jobs.clone(), results.clone(), fault_records.clone());
        let take = move || jobs.lock().unwrap_or_else(PoisonError::into_inner).pop();
        std::thread::spawn(move || {
            while let Some((index, (load, (settled, lost)))) = take() {
                // If the lost writes cannot be listed, any loss counts as unreported.
                let (lost, problem) = match lost {
                    Ok(lost) => (lost, None),
                    Err(reason) => (Vec::new(), Some(reason)),
                };
                let settled = match problem {
                    None => settled,
                    Some(reason) => Err(format!("KEYSPACE LOST: {reason}")),
                };
                let evidence = Evidence { fault_records: &fault_records, settled: &settled, lost: &lost };
                let result = checker::check_keyspace(load.keyspace, load.recorder, load.histories, &evidence);
                results.lock().unwrap_or_else(PoisonError::into_inner).push((index, result));
            }
            let _ = done.send(());
        });
        threads.push(ended);
    }
    for ended in threads {
        ended.await.map_err(|_| "a checker panicked; see the message above")?;
    }
    let mut results = std::mem::take(&mut *results.lock().unwrap_or_else(PoisonError::into_inner));
    results.sort_by_key(|(index, _)| *index);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}

/// Deletes the keys that the run wrote to an external cluster.
async fn clean_up(target: &Arc<Target>, loads: &[RunningLoad], seed: u64, screen: &Screen) {
    for load in loads {
        let keys = workload::keys(&test_prefix(&load.keyspace, seed), &load.histories);
        screen.print(&format!("deleting {} keys of {}", keys.len(), load.keyspace.name()));
        if let Err(reason) = workload::delete(target, &keys).await {
            screen.print(&format!(
                "cannot delete the keys that begin with {}: {reason}",
                test_prefix(&load.keyspace, seed)
            ));
        }
    }
}
