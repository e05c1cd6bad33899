//! `cargo xtask bench`: the throughput, latency and CPU time of Consort, compared with etcd, Redis and the
//! hardware limit.
//!
//! All systems run on this machine at once, with their data on the same disk. They are loaded one after
//! another in short rounds, in an order that rotates, so that background activity affects all alike. A
//! measurement applies one load (operation, connections, pipeline) to each system. Throughput is the median
//! over rounds; latencies are pooled from all rounds. No timing is ever asserted.

mod backup;
mod children;
mod deployed;
mod failover;
mod feed;
mod groups;
mod growth;
mod heal;
mod hit_rate;
mod instructions;
mod keys;
mod keyspace_move;
mod limit;
mod load;
mod memory;
mod mix;
mod outage;
mod page;
mod process;
mod rejoin;
mod report;
mod saturated;
mod share;
mod systems;
mod tls;
mod train;
mod wire;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs, thread};

use children::Supervisor;
pub use children::run_reaper;
pub use instructions::count_instructions;
pub use limit::{Arguments as LimitArguments, run as run_limit};
use load::KeyOrder;
pub use outage::{CaseArguments, run_case};
pub use page::{Arguments as PageArguments, run as run_page};
use report::{Load, Measurement, Report, Round};
use share::CpuLimits;
use systems::{Keyspace, Peer, Route, System};
pub use train::train;
use wire::Operation;

const KEYS: u32 = 100_000;

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Seconds of load per system and measurement, summed over all rounds
    #[arg(long, default_value_t = 12)]
    seconds: u32,
    /// Number of rounds to split them into
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Connection counts to measure
    #[arg(long, value_delimiter = ',', default_value = "50")]
    connections: Vec<usize>,
    /// Pipeline depths to measure
    #[arg(long, value_delimiter = ',', default_value = "1,16")]
    pipeline: Vec<usize>,
    /// Operations to measure
    #[arg(long, value_enum, value_delimiter = ',', default_value = "set,get")]
    operations: Vec<Operation>,
    /// Consort replication strategies to measure; each gets its own cluster
    #[arg(long, value_enum, value_delimiter = ',', default_value = "raft")]
    keyspaces: Vec<Keyspace>,
    /// Number of Consort partitions [default: the server's, which is 1]
    #[arg(long)]
    partitions: Option<u16>,
    /// Run one Consort node instead of three
    #[arg(long)]
    one_node: bool,
    /// Other systems to measure
    #[arg(long, value_enum, value_delimiter = ',', default_value = "redis-replicas,redis-everysec,limit")]
    peers: Vec<Peer>,
    /// Which nodes of a cluster the clients connect to
    #[arg(long, value_enum, default_value = "any")]
    route: Route,
    /// Also measure each Consort and Redis with TLS for clients and replication, under the name NAME-tls
    #[arg(long)]
    tls: bool,
    /// Run each measurement as a single one-second round
    #[arg(long)]
    quick: bool,
    /// Whether to measure the CPU time of thirty commands and a job queue [default: unless --seconds is 0]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    mix: Option<bool>,
    /// Also measure memory per key and restart time, with a million keys
    #[arg(long)]
    memory: bool,
    /// Also measure backup and restore of this many keys against Redis, and latency during a backup
    #[arg(long, value_name = "KEYS", num_args = 0..=1, default_missing_value = "1000000")]
    backup: Option<u32>,
    /// Also measure the hit rates of allkeys-lru and allkeys-lfu against Redis, on a Zipf trace of this many
    /// requests
    #[arg(long, value_name = "REQUESTS", value_parser = clap::value_parser!(u32).range(100_000..))]
    hit_rate: Option<u32>,
    /// Also measure throughput and latency while the cluster grows from three nodes to six
    #[arg(long)]
    growth: bool,
    /// Pipeline depth for --growth
    #[arg(long, default_value_t = 1)]
    growth_pipeline: usize,
    /// Which nodes clients connect to for --growth: the current leaders, or the first three nodes
    #[arg(long, value_enum, default_value = "any")]
    growth_route: Route,
    /// Also measure the capacity of saturated clusters with these numbers of nodes
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    saturated: Vec<usize>,
    /// Also measure the write outage after a node is killed, this many times per keyspace
    #[arg(long, value_name = "TIMES")]
    failover: Option<u32>,
    /// Also measure how an `ACK async` replica catches up after being isolated for this many seconds under 20
    /// MB/s of writes
    #[arg(long, value_name = "SECONDS")]
    rejoin: Option<u64>,
    /// Also measure how long a million keys take to change their strategy
    #[arg(long)]
    keyspace_move: bool,
    /// Also measure the cost of a change feed, and its delay beside that of an etcd watch
    #[arg(long)]
    feed: bool,
    /// Also compare twelve partitions with one, for pipelines, transactions and a job queue
    #[arg(long)]
    groups: bool,
    /// Also measure how long multi-primary replicas take to converge after one was isolated for this many
    /// seconds
    #[arg(long)]
    heal: Option<u64>,
    /// Total writes per second during the isolation of --heal
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u64).range(500..))]
    heal_rate: u64,
    /// Total writes per second once the network has healed [default: same as --heal-rate]
    #[arg(long, value_parser = clap::value_parser!(u64).range(500..))]
    heal_rate_then: Option<u64>,
    /// Copy speed for --growth, as for `NODE SETTING move-bytes-per-second` [default: the server's default]
    #[arg(long)]
    move_speed: Option<String>,
    /// Limit every node, including those of other systems, to this percentage of a CPU, as if it had its own
    /// machine (needs root); 0 means no limit [default: 0, or 20 for --growth and --saturated if permitted]
    #[arg(long)]
    node_share: Option<u64>,
    /// The Consort binary to measure [default: build it]
    #[arg(long)]
    program: Option<PathBuf>,
    /// Other Consort binaries, such as one from before a change, to measure in the same run with the first
    /// keyspace
    #[arg(long, value_delimiter = ',')]
    baseline: Vec<PathBuf>,
    /// Skip Consort and measure only the other systems
    #[arg(long)]
    without_consort: bool,
    /// Write all results to this file as JSON
    #[arg(long)]
    json: Option<PathBuf>,
    /// Parent of the temporary folder for the servers' data [default: target/bench]
    #[arg(long)]
    folder: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub struct OutageArguments {
    /// The Consort binary to measure [default: build it]
    #[arg(long)]
    program: Option<PathBuf>,
    /// Parent of the temporary folders for the servers' data [default: target/bench]
    #[arg(long)]
    folder: Option<PathBuf>,
    #[command(flatten)]
    options: outage::Options,
}

impl OutageArguments {
    fn program_and_folder(&self) -> Result<(PathBuf, PathBuf), String> {
        let program = self.program.clone().map_or_else(|| build(root()), Ok)?;
        Ok((program, self.folder.clone().unwrap_or_else(|| target_folder(root()).join("bench"))))
    }
}

pub fn run_outages(arguments: &OutageArguments) -> Result<(), String> {
    let (program, folder) = arguments.program_and_folder()?;
    let (table, complete) = outage::measure(&arguments.options, &program, &folder)?;
    print!("\nSeconds without writes\n\n{table}");
    complete
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap_or(Path::new("."))
}

pub fn run(arguments: &Arguments) -> Result<(), String> {
    let root = root();
    let folder = arguments.folder.clone().unwrap_or_else(|| target_folder(root).join("bench"));
    let program = match &arguments.program {
        _ if arguments.without_consort => None,
        Some(program) => Some(program.clone()),
        None => Some(build(root)?),
    };
    let mut report = Report::new();
    if !arguments.connections.is_empty() && arguments.seconds > 0 {
        let supervisor = Supervisor::new(&folder)?;
        let mut systems = start(&supervisor, program.as_deref(), arguments)?;
        let mut shares = CpuLimits::new(arguments.node_share.unwrap_or(0));
        shares.apply(systems.iter().flat_map(System::processes))?;
        measure_all(&mut systems, arguments, &mut report)?;
    }
    let programs = Vec::from_iter(program.iter().chain(&arguments.baseline).map(PathBuf::as_path));
    if !arguments.saturated.is_empty() {
        let share = arguments.node_share.unwrap_or_else(share::default_for_growth);
        print!("\n{}", saturated::measure(&folder, &programs, &arguments.saturated, share)?);
    }
    if arguments.mix.unwrap_or(arguments.seconds > 0) && program.is_some() {
        let rounds = if arguments.quick { 1 } else { arguments.rounds.max(1) };
        print!("\nCPU time per command\n\n{}", mix::measure(&folder, &programs, rounds)?);
    }
    if arguments.memory {
        memory::measure(&folder, program.as_deref(), &arguments.keyspaces, &arguments.peers, &mut report)?;
    }
    if let (Some(keys), Some(program)) = (arguments.backup, &program) {
        backup::measure(&folder, program, &arguments.keyspaces, keys)?;
    }
    if let (Some(requests), Some(program)) = (arguments.hit_rate, &program) {
        hit_rate::measure(&folder, program, requests)?;
    }
    if let (true, Some(program)) = (arguments.growth, &program) {
        growth::measure(
            &folder,
            program,
            arguments.move_speed.as_deref(),
            arguments.node_share.unwrap_or_else(share::default_for_growth),
            arguments.growth_pipeline,
            arguments.growth_route,
        )?;
    }
    if let (Some(times), Some(program)) = (arguments.failover, &program) {
        failover::measure(&folder, program, &arguments.keyspaces, times)?;
    }
    if let (true, Some(program)) = (arguments.groups, &program) {
        print!("\n{}", groups::measure(&folder, program)?);
    }
    if let (true, Some(program)) = (arguments.feed, &program) {
        print!("\n{}", feed::measure(&folder, program)?);
    }
    if let (true, Some(program)) = (arguments.keyspace_move, &program) {
        keyspace_move::measure(&folder, program)?;
    }
    if let (Some(seconds), Some(program)) = (arguments.rejoin, &program) {
        rejoin::measure(&folder, program, Duration::from_secs(seconds))?;
    }
    if let (Some(seconds), Some(program)) = (arguments.heal, &program) {
        let cut = arguments.heal_rate;
        let rates = heal::Rates { isolated: cut, healing: arguments.heal_rate_then.unwrap_or(cut) };
        heal::measure(&folder, program, Duration::from_secs(seconds), rates)?;
    }
    if let Some(path) = &arguments.json {
        fs::write(path, report.json()?).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    Ok(())
}

pub fn target_folder(root: &Path) -> PathBuf {
    env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from)
}

fn build(root: &Path) -> Result<PathBuf, String> {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.current_dir(root).args(["build", "--release", "--package", "consort"]);
    let status = command.status().map_err(|error| format!("cargo: {error}"))?;
    if !status.success() {
        return Err("cannot build consort".into());
    }
    Ok(target_folder(root).join("release").join("consort"))
}

fn start(
    supervisor: &Supervisor,
    program: Option<&Path>,
    arguments: &Arguments,
) -> Result<Vec<System>, String> {
    let mut systems = Vec::new();
    let settings = arguments.partitions.map_or_else(String::new, |number| format!("partitions = {number}\n"));
    let nodes = if arguments.one_node { 1 } else { 3 };
    let consort = |name, program, keyspace| {
        System::consort_nodes(nodes, supervisor, name, program, arguments.route, KEYS, keyspace, &settings)
    };
    if let Some(program) = program {
        for &keyspace in &arguments.keyspaces {
            let (name, ..) = keyspace.describe();
            systems.push(consort(name, program, keyspace)?);
        }
    }
    for (program, number) in arguments.baseline.iter().zip(1..) {
        let keyspace = arguments.keyspaces.first().copied().unwrap_or(Keyspace::Raft);
        systems.push(consort(format!("baseline-{number}").leak(), program, keyspace)?);
    }
    for peer in &arguments.peers {
        systems.push(System::peer(supervisor, *peer, arguments.route, KEYS, None)?);
    }
    if arguments.tls {
        let tls = tls::Certificates::create(&supervisor.folder("tls")?)?;
        let settings = format!("{settings}{}", tls.consort_settings());
        for (&keyspace, program) in arguments.keyspaces.iter().zip(program.into_iter().cycle()) {
            let name = format!("{}-tls", keyspace.describe().0).leak();
            let mut system = System::consort_nodes(
                nodes,
                supervisor,
                name,
                program,
                arguments.route,
                KEYS,
                keyspace,
                &settings,
            )?;
            system.tls = Some(tls.connector.clone());
            systems.push(system);
        }
        for peer in arguments.peers.iter().filter(|peer| !matches!(peer, Peer::Etcd | Peer::Limit)) {
            systems.push(System::peer(supervisor, *peer, arguments.route, KEYS, Some(&tls))?);
        }
    }
    for system in &systems {
        println!("{:15} {}", system.name, system.guarantee);
        fill(system, Duration::from_secs(120))?;
    }
    Ok(systems)
}

/// Writes every key once.
fn fill(system: &System, timeout: Duration) -> Result<(), String> {
    const PIPELINE: usize = 256;
    let mut plans = system.filling_plans();
    // With `Route::Any`, every node is given all keys.
    plans.dedup_by(|plan, first| first.keys.contains(&plan.keys[0]));
    let outcome = load::run(plans, PIPELINE, timeout, KeyOrder::Once, 0)?;
    match outcome.failure {
        Some(failure) => Err(format!("{}: {failure}", system.name)),
        None => Ok(()),
    }
}

fn measure_all(systems: &mut [System], arguments: &Arguments, report: &mut Report) -> Result<(), String> {
    let rounds = if arguments.quick { 1 } else { arguments.rounds.max(1) };
    let seconds = if arguments.quick { 1 } else { arguments.seconds };
    let duration = Duration::from_secs(seconds.into()) / rounds;
    for operation in arguments.operations.iter().copied() {
        settle(systems)?;
        for connections in &arguments.connections {
            for pipeline in &arguments.pipeline {
                let load =
                    Load { operation: operation.name(), connections: *connections, pipeline: *pipeline };
                let measurement = measure(systems, operation, load, rounds, duration)?;
                print!("{}", measurement.table());
                report.measurements.push(measurement);
            }
        }
    }
    Ok(())
}

/// Writes a few single keys, spaced out, before reads are measured after heavy writes. etcd 3.4 keeps the
/// buffer of its last large batch until later batches commit, and copies it for every read. A cluster under
/// mixed load does not pay that cost.
fn settle(systems: &[System]) -> Result<(), String> {
    const PAUSE: Duration = Duration::from_millis(300);
    for _ in 0..3 {
        for system in systems {
            let mut plans = system.filling_plans();
            plans.iter_mut().for_each(|plan| plan.keys = &plan.keys[..1]);
            load::run(plans, 1, PAUSE, KeyOrder::Once, 0)
                .map_err(|error| format!("{}: {error}", system.name))?;
        }
        thread::sleep(PAUSE);
    }
    Ok(())
}

fn measure(
    systems: &mut [System],
    operation: Operation,
    load: Load,
    rounds: u32,
    duration: Duration,
) -> Result<Measurement, String> {
    let mut measurement = Measurement::new(load, systems.iter().map(|system| system.name))?;
    for round in 0..rounds as usize {
        for turn in 0..systems.len() {
            let index = (round + turn) % systems.len();
            let system = &mut systems[index];
            let failed = |error| format!("{} ({}): {error}", system.name, load.name());
            let (client_before, server_before) = (process::cpu_time(std::process::id())?, system.cpu_time()?);
            let plans = system.plans(operation, load.connections);
            let outcome =
                load::run(plans, load.pipeline, duration, KeyOrder::Random, round as u64).map_err(failed)?;
            let client_cpu = process::cpu_time(std::process::id())?.saturating_sub(client_before);
            let server_cpu = system.cpu_time()?.saturating_sub(server_before);
            measurement.add(index, Round { outcome, client_cpu, server_cpu });
            system.check()?;
        }
    }
    Ok(measurement)
}
