//! `cargo xtask bench-page`: measures the figures of `docs/benchmarks.md`, and rewrites its tables and chart.
//!
//! Each part replaces the text between `<!-- NAME -->` and `<!-- /NAME -->` as soon as it is measured.

mod chart;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use clap::ValueEnum;

use super::children::Supervisor;
use super::report::{Figures, Load, Report, markdown_table, spread};
use super::systems::{Keyspace, Peer, Route, System};
use super::wire::Operation;
use super::{KEYS, OutageArguments, memory, mix, outage};

const ROUNDS: u32 = 3;
/// Each keyspace is compared with the system that makes the closest promise.
const PAIRS: [(Keyspace, Peer, &str); 4] = [
    (Keyspace::Raft, Peer::Etcd, "`raft` against etcd"),
    (Keyspace::Async, Peer::RedisReplicas, "`ACK async` against Valkey with `appendfsync always`"),
    (
        Keyspace::Relaxed,
        Peer::RedisEverysec,
        "`ACK async DURABILITY relaxed` against Valkey with `appendfsync everysec`",
    ),
    (
        Keyspace::Raft,
        Peer::RedisEverysec,
        "`raft` against Valkey with `appendfsync everysec`, which promises less",
    ),
];
/// The operation, connections and pipeline. One connection would reach the leader or not by chance.
const LOADS: [(Operation, usize, usize); 5] = [
    (Operation::Set, 3, 1),
    (Operation::Set, 50, 1),
    (Operation::Set, 50, 16),
    (Operation::Get, 50, 1),
    (Operation::Get, 50, 16),
];

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Part {
    Throughput,
    Commands,
    Memory,
    Faults,
}

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Arguments {
    /// The parts of the page to measure
    #[arg(long, value_enum, value_delimiter = ',', default_value = "throughput,commands,memory,faults")]
    parts: Vec<Part>,
    /// Milliseconds of load in each of a measurement's three rounds
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..))]
    round_ms: u64,
    /// The folder of the manual
    #[arg(long, default_value = "docs")]
    docs: PathBuf,
    #[command(flatten)]
    common: OutageArguments,
}

pub fn run(arguments: &Arguments) -> Result<(), String> {
    let page = arguments.docs.join("benchmarks.md");
    let rewrite = |name: &str, text: &str| {
        let old = fs::read_to_string(&page).map_err(|error| format!("{}: {error}", page.display()))?;
        write(&page, &replace(&old, name, text).ok_or_else(|| format!("the page has no part {name}"))?)
    };
    let (program, folder) = arguments.common.program_and_folder()?;
    rewrite("setup", &setup(&program)?)?;
    let measure = |part| match part {
        Part::Throughput => rewrite("throughput", &throughput(arguments, &program, &folder)?),
        Part::Commands => rewrite("commands", &mix::measure(&folder, &[&program], ROUNDS)?),
        Part::Memory => rewrite("memory", &footprints(&program, &folder)?),
        Part::Faults => {
            let (table, complete) = outage::measure(&arguments.common.options, &program, &folder)?;
            rewrite("faults", &table).and(complete)
        }
    };
    let mut failures = Vec::new();
    for &part in &arguments.parts {
        let started = Instant::now();
        failures.extend(measure(part).err().map(|error| format!("{part:?}: {error}")));
        println!("{part:?} took {} s", started.elapsed().as_secs());
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()))
}

fn replace(page: &str, name: &str, text: &str) -> Option<String> {
    let (open, close) = (format!("<!-- {name} -->"), format!("<!-- /{name} -->"));
    let (before, rest) = page.split_once(&open)?;
    Some(format!("{before}{open}\n\n{}\n\n{close}{}", text.trim(), rest.split_once(&close)?.1))
}

fn setup(program: &Path) -> Result<String, String> {
    let version = |program: &Path| {
        let output = Command::new(program).arg("--version").output();
        let output = output.map_err(|error| format!("{}: {error}", program.display()))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let number =
            text.split([' ', '=', '\n']).find(|word| word.starts_with(|first: char| first.is_ascii_digit()));
        number.map(str::to_owned).ok_or_else(|| format!("{} has no version", program.display()))
    };
    let processors = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model =
        processors.lines().find_map(|line| Some(line.strip_prefix("model name")?.split_once(": ")?.1));
    Ok(format!(
        "The figures are of Consort {}, etcd {} and Valkey {}, on {} cores ({}).",
        version(program)?,
        version(Path::new("etcd"))?,
        version(Path::new("valkey-server"))?,
        thread::available_parallelism().map_or(1, usize::from),
        model.unwrap_or(std::env::consts::ARCH),
    ))
}

fn throughput(arguments: &Arguments, program: &Path, folder: &Path) -> Result<String, String> {
    let supervisor = Supervisor::new(folder)?;
    let (mut systems, mut keyspaces, mut peers) = (Vec::new(), Vec::new(), Vec::new());
    for (keyspace, peer, _) in PAIRS {
        if index_of(&keyspaces, keyspace).is_none() {
            keyspaces.push((keyspace, systems.len()));
            let name = keyspace.describe().0;
            systems.push(System::consort_nodes(
                3,
                &supervisor,
                name,
                program,
                Route::Any,
                KEYS,
                keyspace,
                "",
            )?);
        }
        if index_of(&peers, peer).is_none() {
            peers.push((peer, systems.len()));
            systems.push(System::peer(&supervisor, peer, Route::Any, KEYS, None)?);
        }
    }
    systems.iter().try_for_each(|system| super::fill(system, memory::TIMEOUT))?;
    let mut results: Vec<(String, Vec<Figures>)> = Vec::new();
    for (operation, connections, pipeline) in LOADS {
        super::settle(&systems)?;
        let load = Load { operation: operation.name(), connections, pipeline };
        let round = Duration::from_millis(arguments.round_ms);
        let measurement = super::measure(&mut systems, operation, load, ROUNDS, round)?;
        print!("{}", measurement.table());
        let figures = measurement.figures();
        if let Some(idle) = figures.iter().find(|figures| figures.throughput == 0.0) {
            return Err(format!("{} completed nothing under {}", idle.system, load.name()));
        }
        results.push((load.name().trim_end_matches(", pipeline 1").to_owned(), figures));
    }

    let mut text =
        "![Consort's throughput as a multiple of etcd's and Valkey's](pictures/benchmarks.svg)\n".to_owned();
    let mut panels = Vec::new();
    for (keyspace, peer, title) in PAIRS {
        let (own, other) =
            index_of(&keyspaces, keyspace).zip(index_of(&peers, peer)).expect("both were started");
        let ratio = |figures: &[Figures]| figures[own].throughput / figures[other].throughput;
        let rows = results.iter().map(|(load, figures)| {
            let both =
                |cell: fn(&Figures) -> String| format!("{} / {}", cell(&figures[own]), cell(&figures[other]));
            let emphasis = if ratio(figures) < 1.0 { "**" } else { "" };
            vec![
                load.clone(),
                format!("{emphasis}{:.2}{emphasis}", ratio(figures)),
                both(|figures| match figures.failures {
                    0 => format!("{:.1}", figures.throughput / 1e3),
                    failures => format!("{:.1} ({failures} failed)", figures.throughput / 1e3),
                }),
                both(|figures| format!("{:.1}", figures.p99_us / 1e3)),
                both(|figures| format!("{:.1}", figures.server_cpu_us)),
                both(|figures| format!("{:.0}", spread(&figures.rounds) * 100.0)),
            ]
        });
        let head = ["Load", "Ratio", "1,000 requests/s", "p99, ms", "CPU per request, µs", "Spread, %"];
        text += &format!("\n### {title}\n\n{}", markdown_table(&head, rows));
        panels.push((
            title.to_owned(),
            results.iter().map(|(load, figures)| (load.clone(), ratio(figures))).collect(),
        ));
    }
    let all = results.iter().flat_map(|(_, figures)| figures);
    let busiest = all.map(|figures| figures.client_cpu_us * figures.throughput / 1e4).fold(0.0, f64::max);
    text += &format!(
        "\nA round lasts {} ms. The load generator takes up to {busiest:.0} % of a core",
        arguments.round_ms
    );
    text += if cfg!(debug_assertions) { ", and is a debug build." } else { "." };
    write(&arguments.docs.join("pictures/benchmarks.svg"), &chart::draw(&panels))?;
    Ok(text)
}

fn index_of<T: PartialEq>(started: &[(T, usize)], wanted: T) -> Option<usize> {
    started.iter().find(|(kind, _)| *kind == wanted).map(|(_, index)| *index)
}

fn footprints(program: &Path, folder: &Path) -> Result<String, String> {
    let mut report = Report::new();
    memory::measure(folder, Some(program), &[Keyspace::Raft], &[Peer::Redis], &mut report)?;
    let rows = ["Consort `raft`, three nodes", "Valkey, one node"].iter().zip(&report.footprints).map(
        |(name, footprint)| {
            let seconds = |milliseconds: f64| format!("{:.1} s", milliseconds / 1e3);
            vec![
                name.to_string(),
                format!("{:.0}", footprint.bytes_per_key.iter().copied().fold(0.0, f64::max)),
                seconds(footprint.restart_ms),
                footprint.rebuild_ms.map(seconds).unwrap_or_default(),
            ]
        },
    );
    Ok(markdown_table(&["System", "Bytes per key", "Restart", "Rebuild"], rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_of_the_page_is_replaced_in_place() {
        let page = include_str!("../../../../docs/benchmarks.md");
        for name in ["setup", "throughput", "commands", "memory", "faults"] {
            let first = replace(page, name, "FIRST").expect(name);
            assert_eq!(replace(&first, name, "SECOND"), Some(first.replace("FIRST", "SECOND")));
            assert_eq!(first.matches("\n## ").count(), page.matches("\n## ").count());
        }
    }
}
