//! The part of the page on what further replicas and workers gain or cost.

use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::Duration;

use super::{ROUNDS, version};
use crate::bench::children::Supervisor;
use crate::bench::load::{self, KeyOrder};
use crate::bench::report::markdown_table;
use crate::bench::share::CpuLimits;
use crate::bench::systems::{Keyspace, Peer, Route, System};
use crate::bench::wire::Operation;
use crate::bench::wire::resp::Resp;
use crate::bench::{KEYS, fill, memory};

const WORKERS: [usize; 2] = [1, 3];
/// Leaves one of two cores to the load generator.
const NODE_SHARE_PERCENT: u64 = 25;
/// Nine busy workers then leave one core to the other threads and the load generator.
const THREAD_SHARE_PERCENT: u64 = 10;
const REQUESTS_PER_WRITE: usize = 20;

#[derive(Clone, Copy)]
struct Load {
    operation: Operation,
    connections: usize,
    pipeline: usize,
    has_writes: bool,
    order: KeyOrder,
    /// Lengthens the rounds: CPU time has a resolution of 10 ms, and connections take time to spread.
    stretch: u32,
}

const GET: Load = Load {
    operation: Operation::Get,
    connections: 50,
    pipeline: 1,
    has_writes: false,
    order: KeyOrder::Random,
    stretch: 1,
};
const PIPELINED_GET: Load = Load { pipeline: 16, ..GET };
const MIX: Load = Load { has_writes: true, stretch: 3, ..GET };
/// A request can wait for the quota of each thread on its way, so few clients would measure only that delay.
const HEAVY_MIX: Load = Load { connections: 450, ..MIX };
const LIGHT_MIX: Load = Load { order: KeyOrder::Scheduled { per_second: 5_000 }, ..MIX };

/// Where the clients connect. The roles are those in the first partition.
#[derive(Clone, Copy)]
enum Clients {
    Everywhere,
    AtLeader,
    AtFollower,
}

struct Figures {
    per_second: f64,
    cpu_us: f64,
}

struct Bench<'a> {
    supervisor: Supervisor,
    program: &'a Path,
    round: Duration,
}

/// Returns a Markdown table.
pub fn measure(folder: &Path, program: &Path, round: Duration) -> Result<String, String> {
    let valkey_version = version(Path::new("valkey-server"))?;
    // Declared first, because a control group can be removed only after its process.
    let mut shares = CpuLimits::new(NODE_SHARE_PERCENT);
    let mut thread_shares = CpuLimits::new(THREAD_SHARE_PERCENT);
    let bench = Bench { supervisor: Supervisor::new(folder)?, program, round };
    let mut rows = Vec::new();
    let mut add = |name: &str, [one, three]: [f64; 2]| {
        println!("{name}: {one:.2}, {three:.2}");
        let cells = [one, three, three / one].map(|figure| format!("{figure:.2}"));
        rows.push([name.to_owned()].into_iter().chain(cells).collect());
    };

    for (partitions, suffix) in [(1, ""), (12, ", twelve partitions")] {
        let systems = bench.clusters(3, partitions, Keyspace::Raft)?;
        let compare = |load| bench.compare(systems.each_ref().map(|it| (it, Clients::Everywhere)), load);
        add(&format!("5,000/s{suffix}, CPU µs"), compare(LIGHT_MIX)?.map(|it| it.cpu_us));
        systems.iter().flat_map(System::processes).try_for_each(|id| thread_shares.apply_to_threads(id))?;
        add(&format!("Slow threads{suffix}, thousands/s"), compare(HEAVY_MIX)?.map(|it| it.per_second / 1e3));
    }

    let (valkey, raft) = (bench.peer(Peer::RedisEverysec)?, bench.clusters(3, 1, Keyspace::Raft)?);
    add("`GET` at all nodes, to Valkey", bench.ratios(&raft, &valkey, GET)?);
    add("Pipelined `GET` at a follower, CPU µs", bench.follower_cpu_us(&raft)?);
    drop(raft);
    let leased = bench.clusters_with(3, 1, Keyspace::Raft, true)?;
    shares.apply(leased.iter().flat_map(System::processes))?;
    let gains = [bench.replica_gain(&leased[0])?, bench.replica_gain(&leased[1])?];
    drop(leased);
    add("The same with twelve partitions", bench.follower_cpu_us(&bench.clusters(3, 12, Keyspace::Raft)?)?);
    add("Strong reads at all nodes, to the leader alone", gains);

    let ratios = bench.ratios(&bench.clusters(3, 1, Keyspace::Async)?, &valkey, PIPELINED_GET)?;
    add("Pipelined `GET` at all nodes, `ACK async`, to Valkey", ratios);
    drop(valkey);

    let (valkey, alone) = (bench.peer(Peer::RedisAlone)?, bench.clusters(1, 1, Keyspace::Relaxed)?);
    add(
        "One node, relaxed `SET`, to Valkey",
        bench.ratios(&alone, &valkey, Load { operation: Operation::Set, ..GET })?,
    );
    add("One node, `GET`, to Valkey", bench.ratios(&alone, &valkey, GET)?);

    let table = markdown_table(&["Load", "One worker", "Three", "Ratio"], rows.into_iter());
    Ok(format!("{table}\nRounds last {} s, beside Valkey {valkey_version}.\n", round.as_secs_f64()))
}

impl Bench<'_> {
    fn peer(&self, peer: Peer) -> Result<System, String> {
        let system = System::peer(&self.supervisor, peer, Route::Any, KEYS, None)?;
        fill(&system, memory::TIMEOUT).map(|()| system)
    }

    /// One cluster for each number of [`WORKERS`]. They start together, since that is mostly waiting.
    fn clusters(&self, nodes: usize, partitions: u16, keyspace: Keyspace) -> Result<[System; 2], String> {
        self.clusters_with(nodes, partitions, keyspace, false)
    }

    fn clusters_with(
        &self,
        nodes: usize,
        partitions: u16,
        keyspace: Keyspace,
        leases: bool,
    ) -> Result<[System; 2], String> {
        let start = |workers: usize| {
            let name = format!("{}-{partitions}-{workers}-{leases}", keyspace.describe().0).leak();
            let settings = format!("partitions = {partitions}\nworkers = {workers}\nreads.leases = {leases}");
            System::consort_nodes(
                nodes,
                &self.supervisor,
                name,
                self.program,
                Route::Any,
                KEYS,
                keyspace,
                &settings,
            )
        };
        let [one, three] = thread::scope(|scope| {
            let threads = WORKERS.map(|workers| scope.spawn(move || start(workers)));
            threads.map(|thread| thread.join().map_err(|_| "the start of a cluster panicked")?)
        });
        let systems = [one?, three?];
        systems.iter().try_for_each(|system| fill(system, memory::TIMEOUT))?;
        Ok(systems)
    }

    fn ratios(&self, [one, three]: &[System; 2], peer: &System, load: Load) -> Result<[f64; 2], String> {
        let [own @ .., peer] = self.compare([one, three, peer].map(|it| (it, Clients::Everywhere)), load)?;
        Ok(own.map(|figures| figures.per_second / peer.per_second))
    }

    fn follower_cpu_us(&self, systems: &[System; 2]) -> Result<[f64; 2], String> {
        let cases = systems.each_ref().map(|system| (system, Clients::AtFollower));
        Ok(self.compare(cases, PIPELINED_GET)?.map(|figures| figures.cpu_us))
    }

    fn replica_gain(&self, system: &System) -> Result<f64, String> {
        let cases = [Clients::Everywhere, Clients::AtLeader].map(|clients| (system, clients));
        let [all, leader] = self.compare(cases, Load { has_writes: true, ..GET })?;
        Ok(all.per_second / leader.per_second)
    }

    /// The median of each case's alternating rounds.
    fn compare<const N: usize>(
        &self,
        cases: [(&System, Clients); N],
        load: Load,
    ) -> Result<[Figures; N], String> {
        let mut results = cases.map(|_| Vec::new());
        for round in 0..ROUNDS as usize {
            for case in (0..N).map(|turn| (round + turn) % N) {
                results[case].push(self.run(cases[case], load, round as u64)?);
            }
        }
        Ok(results.map(|rounds| {
            let median = |figure: fn(&Figures) -> f64| {
                let mut values = Vec::from_iter(rounds.iter().map(figure));
                values.sort_by(f64::total_cmp);
                values[values.len() / 2]
            };
            Figures { per_second: median(|it| it.per_second), cpu_us: median(|it| it.cpu_us) }
        }))
    }

    fn run(&self, (system, clients): (&System, Clients), load: Load, seed: u64) -> Result<Figures, String> {
        let address = address_of(system, clients)?;
        let run = |duration| {
            let mut plans = system.plans(load.operation, load.connections);
            for (index, plan) in plans.iter_mut().enumerate() {
                plan.address = address.unwrap_or(plan.address);
                if load.has_writes {
                    plan.wire = Box::new(Resp::mixed(REQUESTS_PER_WRITE, index));
                }
            }
            load::run(plans, load.pipeline, duration, load.order, seed)
        };
        // Idle groups must wake up, and leases follow the load.
        run(self.round / 4)?;
        let before = system.cpu_time()?;
        let outcome = run(self.round * load.stretch)?;
        if let Some(failure) = outcome.failure.or((outcome.operations == 0).then(|| "no replies".into())) {
            return Err(format!("{}: {failure}", system.name));
        }
        let operations = outcome.operations as f64;
        Ok(Figures {
            per_second: operations / outcome.elapsed.as_secs_f64(),
            cpu_us: system.cpu_time()?.saturating_sub(before).as_secs_f64() * 1e6 / operations,
        })
    }
}

fn address_of(system: &System, clients: Clients) -> Result<Option<SocketAddr>, String> {
    Ok(match clients {
        Clients::Everywhere => None,
        Clients::AtLeader => Some(system.first_leader()?),
        Clients::AtFollower => {
            let leader = system.first_leader()?;
            system.addresses().into_iter().find(|address| *address != leader)
        }
    })
}
