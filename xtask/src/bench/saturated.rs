//! The capacity of saturated clusters of several sizes, in which each node has the same share of a processor.

use std::path::Path;
use std::time::Duration;

use super::KEYS;
use super::children::Supervisor;
use super::deployed::{self, Commands, GET, Load, MGET, MIX, SET};
use super::report::markdown_table;
use super::share::CpuLimits;
use super::systems::{Keyspace, Route, System};

const CONNECTIONS_PER_NODE: usize = 64;
const ROUND: Duration = Duration::from_secs(4);
const LOADS: [(&str, Load); 7] = [
    ("`GET`", Load { pipeline: 1, ..GET }),
    ("`SET`", Load { pipeline: 1, ..SET }),
    ("90 % reads", Load { pipeline: 1, ..MIX }),
    ("`MGET` of eight keys", MGET),
    ("`GET`, pipeline 16", GET),
    ("`SET`, pipeline 16", SET),
    ("90 % reads, pipeline 16", MIX),
];

#[derive(Clone, Copy)]
enum Subject<'a> {
    /// Consort with clients that send any key to any node.
    Ordinary(&'a Path),
    /// Consort in cluster mode, with clients that send each key to its leader.
    Cluster(&'a Path),
    RedisCluster,
}

/// Returns a table with a column for each size. Any programs after the first are baselines.
pub fn measure(folder: &Path, programs: &[&Path], sizes: &[usize], share: u64) -> Result<String, String> {
    let mut subjects = Vec::from_iter(programs.iter().enumerate().map(|(number, program)| {
        let title = if number == 0 { "Consort".into() } else { format!("Baseline {number}") };
        (title, Subject::Ordinary(program))
    }));
    subjects
        .extend(programs.first().map(|first| ("Consort, cluster clients".into(), Subject::Cluster(first))));
    subjects.push(("Valkey Cluster".into(), Subject::RedisCluster));
    let mut rows = Vec::new();
    for (title, subject) in subjects {
        let rates: Result<Vec<_>, _> =
            sizes.iter().map(|nodes| rates(folder, subject, *nodes, share)).collect();
        let rates = rates.map_err(|error| format!("{title}: {error}"))?;
        for (at, (load, _)) in LOADS.iter().enumerate().filter(|(at, _)| rates[0][*at].is_some()) {
            let cells = rates.iter().filter_map(|rates| rates[at]).map(|rate| format!("{:.1}", rate / 1e3));
            rows.push((at, [load.to_string(), title.clone()].into_iter().chain(cells).collect()));
        }
    }
    rows.sort_by_key(|(load, _)| *load);
    let sizes = Vec::from_iter(sizes.iter().map(|nodes| format!("{nodes} nodes")));
    let titles = ["Thousands per second", "System"].into_iter().chain(sizes.iter().map(String::as_str));
    Ok(markdown_table(&Vec::from_iter(titles), rows.into_iter().map(|(_, row)| row)))
}

/// A cluster client cannot send keys of several slots in one command, so it has no rate for those.
fn rates(folder: &Path, subject: Subject<'_>, nodes: usize, share: u64) -> Result<Vec<Option<f64>>, String> {
    // The limits are dropped last, once their processes have ended.
    let mut limits = CpuLimits::new(share);
    let supervisor = Supervisor::new(folder)?;
    let consort = |program, route, mode| {
        let settings = format!("workers = 3\n{mode}");
        System::consort_nodes(
            nodes,
            &supervisor,
            "saturated",
            program,
            route,
            KEYS,
            Keyspace::Raft,
            &settings,
        )
    };
    let system = match subject {
        Subject::Ordinary(program) => consort(program, Route::Any, "")?,
        Subject::Cluster(program) => consort(program, Route::Leader, "redis_mode = \"cluster\"")?,
        Subject::RedisCluster => System::redis_cluster(&supervisor, nodes, KEYS)?,
    };
    let is_ordinary = matches!(subject, Subject::Ordinary(_));
    deployed::add_user(&system)?;
    deployed::enable_eviction(&system, deployed::AMPLE_MEMORY)?;
    for (address, keys) in system.targets().take(if is_ordinary { 1 } else { nodes }) {
        SET.run(&[address], keys, None)?;
    }
    limits.apply(system.processes())?;
    let targets = Vec::from_iter(system.targets().cycle().take(CONNECTIONS_PER_NODE * nodes));
    let rate_of = |(title, load): &(&str, Load)| {
        if load.commands == Commands::SeveralKeys && !is_ordinary {
            return Ok(None);
        }
        let load = Load { logs_in: true, ..*load };
        let run = |time| load.run_at(&targets, Some(time)).map_err(|error| format!("{title}: {error}"));
        // Idle groups wake up first.
        run(ROUND / 4)?;
        Ok(Some(run(ROUND)? as f64 / ROUND.as_secs_f64()))
    };
    LOADS.iter().map(rate_of).collect()
}
