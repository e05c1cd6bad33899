//! The page's first table: the CPU time of all nodes as a multiple of Valkey's, bare and as deployed.

use std::path::Path;
use std::time::Duration;

use super::{ROUNDS, version};
use crate::bench::KEYS;
use crate::bench::children::Supervisor;
use crate::bench::deployed::{self, GET, Load, MIX, SET};
use crate::bench::keys::keys_of;
use crate::bench::report::markdown_table;
use crate::bench::systems::{Keyspace, Peer, Route, System};

const SET_EX: Load = Load { expires: true, ..SET };
const LOADS: [(&str, Load); 8] = [
    ("`SET`, pipeline 16", SET),
    ("`GET`, pipeline 16", GET),
    ("`SET ... EX`, pipeline 16", SET_EX),
    ("90 % reads, pipeline 16", MIX),
    ("`GET`", Load { pipeline: 1, ..GET }),
    ("`SET ... EX`", Load { pipeline: 1, ..SET_EX }),
    ("90 % reads", Load { pipeline: 1, ..MIX }),
    ("90 % reads, 3,000/s", Load { pipeline: 1, per_second: Some(3_000), ..MIX }),
];

pub fn measure(folder: &Path, program: &Path, round: Duration) -> Result<String, String> {
    let valkey = version(Path::new("valkey-server"))?;
    let (bare, deployed) = (ratios(folder, program, round, false)?, ratios(folder, program, round, true)?);
    let row =
        |at: usize| vec![LOADS[at].0.to_owned(), format!("{:.2}", bare[at]), format!("{:.2}", deployed[at])];
    let table = markdown_table(&["Load", "Bare", "Deployed"], (0..LOADS.len()).map(row));
    Ok(format!("{table}\nRounds last {} s, beside Valkey {valkey}.\n", round.as_secs_f64()))
}

fn ratios(folder: &Path, program: &Path, round: Duration, is_deployed: bool) -> Result<Vec<f64>, String> {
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
        let (mut seconds, mut requests) = ([0.0_f64; 2], [0_u64; 2]);
        for index in (0..ROUNDS).flat_map(|_| 0..systems.len()) {
            let system = &systems[index];
            let at_leader = index == 0 && !is_deployed;
            let addresses = if at_leader { vec![system.first_leader()?] } else { system.addresses() };
            let failed = |error: String| format!("{} ({title}): {error}", system.name);
            // Idle groups must wake up, and leases follow the load.
            load.run(&addresses, &keys, Some(round / 3)).map_err(failed)?;
            let before = system.cpu_time()?;
            requests[index] += load.run(&addresses, &keys, Some(round)).map_err(failed)?;
            seconds[index] += (system.cpu_time()? - before).as_secs_f64();
        }
        let [own, peer] = [0, 1].map(|index: usize| seconds[index] * 1e6 / requests[index] as f64);
        println!("{name}, {title}: {own:.1} µs, Valkey {peer:.1} µs");
        ratios.push(own / peer);
    }
    Ok(ratios)
}
