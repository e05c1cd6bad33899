//! The capacity of saturated clusters of several sizes, in which each node has the same share of a processor.

use std::path::Path;
use std::time::{Duration, Instant};

use super::KEYS;
use super::children::Supervisor;
use super::deployed::{self, GET, Load, MIX, SET};
use super::keys::keys_of;
use super::report::markdown_table;
use super::share::CpuLimits;
use super::systems::{Keyspace, Route, System};

const CONNECTIONS_PER_NODE: usize = 64;
const ROUND: Duration = Duration::from_secs(4);
const LOADS: [(&str, Load); 6] = [
    ("`GET`", Load { pipeline: 1, ..GET }),
    ("`SET`", Load { pipeline: 1, ..SET }),
    ("90 % reads", Load { pipeline: 1, ..MIX }),
    ("`GET`, pipeline 16", GET),
    ("`SET`, pipeline 16", SET),
    ("90 % reads, pipeline 16", MIX),
];

/// Returns a table with a column for each size and program.
pub fn measure(folder: &Path, programs: &[&Path], sizes: &[usize], share: u64) -> Result<String, String> {
    let (mut titles, mut rows) =
        (vec!["Requests per second".to_owned()], LOADS.map(|(it, _)| vec![it.to_owned()]));
    for (&nodes, (number, program)) in
        sizes.iter().flat_map(|it| programs.iter().enumerate().map(move |program| (it, program)))
    {
        titles.push(if number == 0 { format!("{nodes} nodes") } else { format!("Baseline {number}") });
        for (row, rate) in rows.iter_mut().zip(rates(folder, program, nodes, share)?) {
            row.push(format!("{rate:.0}"));
        }
    }
    Ok(markdown_table(&Vec::from_iter(titles.iter().map(String::as_str)), rows.into_iter()))
}

fn rates(folder: &Path, program: &Path, nodes: usize, share: u64) -> Result<Vec<f64>, String> {
    // The limits are dropped last, once their processes have ended.
    let mut limits = CpuLimits::new(share);
    let (supervisor, keys) = (Supervisor::new(folder)?, keys_of(KEYS, 1, |_| true));
    let system = System::consort_nodes(
        nodes,
        &supervisor,
        "saturated",
        program,
        Route::Any,
        KEYS,
        Keyspace::Raft,
        "workers = 3",
    )?;
    deployed::add_user(&system)?;
    deployed::enable_eviction(&system, deployed::AMPLE_MEMORY)?;
    SET.run(&system.addresses(), &keys, None)?;
    limits.apply(system.processes())?;
    let rate_of = |(title, load): &(&str, Load)| {
        let load = Load { connections: CONNECTIONS_PER_NODE * nodes, logs_in: true, ..*load };
        let run = |time| {
            load.run(&system.addresses(), &keys, Some(time)).map_err(|error| format!("{title}: {error}"))
        };
        // Connections first spread over the workers.
        run(ROUND / 2)?;
        let began = Instant::now();
        Ok(run(ROUND)? as f64 / began.elapsed().as_secs_f64())
    };
    LOADS.iter().map(rate_of).collect()
}
