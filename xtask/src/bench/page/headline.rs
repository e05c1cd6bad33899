//! The page's first table: the CPU time of all nodes and of the busiest as a multiple of Valkey's, bare
//! and as deployed.

use std::path::Path;
use std::time::Duration;

use super::{ROUNDS, version};
use crate::bench::KEYS;
use crate::bench::children::Supervisor;
use crate::bench::deployed::{self, Commands, GET, Load, MGET, MIX, SET};
use crate::bench::keys::keys_of;
use crate::bench::report::markdown_table;
use crate::bench::systems::{Keyspace, Peer, Route, System};

const LOADS: [(&str, Load); 12] = [
    ("`SET`, pipeline 16", SET),
    ("`SET ... EX`, pipeline 16", Load { commands: Commands::GetAndSetWithExpiry, ..SET }),
    ("`HSET`, pipeline 16", Load { commands: Commands::Hash, ..SET }),
    ("`EVALSHA`, pipeline 16", Load { commands: Commands::Script, ..SET }),
    ("`GET`, pipeline 16", GET),
    ("90 % reads, pipeline 16", MIX),
    ("`SET`", Load { pipeline: 1, ..SET }),
    ("`MSET` of two keys", Load { writes_in_ten: 10, ..MGET }),
    ("`GET`", Load { pipeline: 1, ..GET }),
    ("`MGET` of eight keys", MGET),
    ("90 % reads", Load { pipeline: 1, ..MIX }),
    ("90 % reads, 3,000/s", Load { pipeline: 1, per_second: Some(3_000), ..MIX }),
];

pub fn measure(folder: &Path, program: &Path, round: Duration) -> Result<String, String> {
    let valkey = version(Path::new("valkey-server"))?;
    let (bare, deployed) = (ratios(folder, program, round, false)?, ratios(folder, program, round, true)?);
    let row = |at: usize| {
        let ratios = [bare[at][0], deployed[at][0], deployed[at][1]].map(|ratio| format!("{ratio:.2}"));
        [LOADS[at].0.to_owned()].into_iter().chain(ratios).collect()
    };
    let table =
        markdown_table(&["Load", "Bare", "Deployed", "Deployed, busiest node"], (0..LOADS.len()).map(row));
    Ok(format!("{table}\nRounds last {} s, beside Valkey {valkey}.\n", round.as_secs_f64()))
}

/// For each load, the ratios of all nodes and of the busiest.
fn ratios(
    folder: &Path,
    program: &Path,
    round: Duration,
    is_deployed: bool,
) -> Result<Vec<[f64; 2]>, String> {
    let (supervisor, keys) = (Supervisor::new(folder)?, keys_of(KEYS, 1, |_| true));
    let (name, workers) = if is_deployed { ("deployed", 3) } else { ("bare", 1) };
    let settings = format!("partitions = 1\nworkers = {workers}");
    let systems = [
        System::consort_nodes(3, &supervisor, name, program, Route::Any, KEYS, Keyspace::Raft, &settings)?,
        System::peer(&supervisor, Peer::RedisReplicas, Route::Any, KEYS, None)?,
    ];
    for system in &systems {
        if is_deployed {
            deployed::add_user(system)?;
            deployed::enable_eviction(system, deployed::AMPLE_MEMORY)?;
        }
        SET.run(&system.addresses(), &keys, None)?;
    }
    let mut ratios = Vec::new();
    for (title, load) in LOADS {
        let load = Load { logs_in: is_deployed, ..load };
        // Sums, because a median could leave out the rounds with snapshots.
        let (mut seconds, mut requests) = ([[0.0_f64; 3]; 2], [0_u64; 2]);
        for index in (0..ROUNDS).flat_map(|_| 0..systems.len()) {
            let system = &systems[index];
            let at_leader = index == 0 && !is_deployed;
            let addresses = if at_leader { vec![system.first_leader()?] } else { system.addresses() };
            let failed = |error: String| format!("{} ({title}): {error}", system.name);
            // Idle groups must wake up, and leases follow the load.
            load.run(&addresses, &keys, Some(round / 3)).map_err(failed)?;
            let before = system.cpu_times()?;
            requests[index] += load.run(&addresses, &keys, Some(round)).map_err(failed)?;
            for ((sum, after), before) in seconds[index].iter_mut().zip(system.cpu_times()?).zip(before) {
                *sum += (after - before).as_secs_f64();
            }
        }
        let [own, peer] = [0, 1].map(|index: usize| {
            let micros = seconds[index].map(|seconds| seconds * 1e6 / requests[index] as f64);
            [micros.iter().sum(), micros.into_iter().fold(0.0, f64::max)]
        });
        println!("{name}, {title}: {own:.1?} µs, Valkey {peer:.1?} µs");
        ratios.push([own[0] / peer[0], own[1] / peer[1]]);
    }
    Ok(ratios)
}
