//! `cargo xtask bench-page`: measures and rewrites the tables and charts of `docs/benchmarks.md`.
//!
//! Each part replaces the text between `<!-- NAME -->` and `<!-- /NAME -->` as soon as it is measured.

mod cache;
pub(super) mod chart;
mod headline;
mod rates;
mod workers;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use clap::ValueEnum;

use self::rates::Rates;
use super::outage::{self, overload};
use super::report::{Report, markdown_table};
use super::systems::{Keyspace, Peer, Route};
use super::{OutageArguments, feed, groups, growth, memory, mix, saturated};
use crate::large;

const ROUNDS: u32 = 3;
/// The percentage of a CPU per node that lets two CPUs run nine nodes and the load generator.
const SHARE_OF_NINE: u64 = 15;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Part {
    Headline,
    Cache,
    Faults,
    Overload,
    Throughput,
    Limits,
    Workers,
    Commands,
    Groups,
    Saturated,
    Growth,
    Feeds,
    Memory,
}

impl Part {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Arguments {
    /// The parts of the page to measure [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    parts: Vec<Part>,
    /// Milliseconds of load in each of a measurement's three rounds, a quarter of that in `headline` and a
    /// fifth in `workers`; `cache` takes fifteen rounds. Short ones inflate the ratios to etcd
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u64).range(1..))]
    round_ms: u64,
    /// The folder of the manual
    #[arg(long, default_value = "docs")]
    docs: PathBuf,
    #[command(flatten)]
    common: OutageArguments,
}

pub fn run(arguments: &Arguments) -> Result<(), String> {
    require_release(&env::current_exe().map_err(|error| format!("cannot find xtask: {error}"))?)?;
    let page = arguments.docs.join("benchmarks.md");
    let rewrite = |name: &str, text: &str| {
        let old = fs::read_to_string(&page).map_err(|error| format!("{}: {error}", page.display()))?;
        write(&page, &replace(&old, name, text).ok_or_else(|| format!("the page has no part {name}"))?)
    };
    let (program, folder) = arguments.common.program_and_folder()?;
    let (program, folder, options) = (program.as_path(), folder.as_path(), &arguments.common.options);
    require_release(program)?;
    // These parts need no etcd, and name their own Valkey.
    if !outage::or_all(&arguments.parts)
        .iter()
        .all(|part| matches!(part, Part::Headline | Part::Cache | Part::Workers | Part::Saturated))
    {
        rewrite("setup", &setup()?)?;
    }
    // Each part names its version, because the parts can be measured separately.
    let source = format!("Measured with Consort {}.", version(program)?);
    let illustrate = |name: &str, description: &str, (table, chart): (String, String)| {
        let path = format!("pictures/{name}.svg");
        write(&arguments.docs.join(&path), &chart).map(|()| format!("![{description}]({path})\n\n{table}"))
    };
    let rates = Rates { program, folder, round: Duration::from_millis(arguments.round_ms) };
    let measure = |part: Part| {
        let mut complete = Ok(());
        let text = match part {
            Part::Faults => {
                let (table, result) = outage::measure(options, program, folder)?;
                complete = result;
                table
            }
            Part::Overload => illustrate(
                "overload",
                "Completed and offered load",
                overload::measure(options, program, folder)?,
            )?,
            Part::Headline => headline::measure(folder, program, rates.round / 4)?,
            Part::Cache => cache::measure(folder, program, rates.round)?,
            Part::Throughput => {
                illustrate("benchmarks", "Throughput relative to etcd and Valkey", rates.throughput()?)?
            }
            Part::Limits => rates.limits()?,
            Part::Workers => workers::measure(folder, program, rates.round / 5)?,
            Part::Commands => mix::measure(folder, &[program], ROUNDS)?,
            Part::Groups => groups::measure(folder, program)?,
            Part::Saturated => saturated::measure(folder, &[program], &[3, 6, 9], SHARE_OF_NINE)?,
            Part::Growth => larger_clusters(program, folder)?,
            Part::Feeds => feed::measure(folder, program)?,
            Part::Memory => footprints(program, folder)?,
        };
        rewrite(&part.name(), &format!("{text}\n{source}")).and(complete)
    };
    let mut failures = Vec::new();
    for &part in outage::or_all(&arguments.parts) {
        let started = Instant::now();
        failures.extend(measure(part).err().map(|error| format!("{part:?}: {error}")));
        println!("{part:?} took {} s", started.elapsed().as_secs());
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

/// Every profile but `release` checks for overflow, which leaves its panic messages in the binary.
fn require_release(program: &Path) -> Result<(), String> {
    let bytes = fs::read(program).map_err(|error| format!("{}: {error}", program.display()))?;
    let text = String::from_utf8_lossy(&bytes);
    // The messages are assembled here, or `xtask` would always contain them.
    if ["negate", "multiply"].iter().all(|verb| text.contains(&format!("attempt to {verb} with overflow"))) {
        return Err(format!("{} is a debug or test build; build it with --release", program.display()));
    }
    Ok(())
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()))
}

fn replace(page: &str, name: &str, text: &str) -> Option<String> {
    let (open, close) = (format!("<!-- {name} -->"), format!("<!-- /{name} -->"));
    let (before, rest) = page.split_once(&open)?;
    Some(format!("{before}{open}\n\n{}\n\n{close}{}", text.trim(), rest.split_once(&close)?.1))
}

fn version(program: &Path) -> Result<String, String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.map_err(|error| format!("{}: {error}", program.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let number =
        text.split([' ', '=', '\n']).find(|word| word.starts_with(|first: char| first.is_ascii_digit()));
    number.map(str::to_owned).ok_or_else(|| format!("{} has no version", program.display()))
}

fn setup() -> Result<String, String> {
    let processors = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model =
        processors.lines().find_map(|line| Some(line.strip_prefix("model name")?.split_once(": ")?.1));
    Ok(format!(
        "Consort runs beside etcd {} and Valkey {}, on {} cores ({}).",
        version(Path::new("etcd"))?,
        version(Path::new("valkey-server"))?,
        thread::available_parallelism().map_or(1, usize::from),
        model.unwrap_or(std::env::consts::ARCH),
    ))
}

fn larger_clusters(program: &Path, folder: &Path) -> Result<String, String> {
    let gain = growth::measure(folder, program, None, 20, 1, Route::Leader)?;
    let [at_leader, anywhere] = large::messages_per_write(50, 500)?;
    Ok(format!(
        "With a fifth of a core each, six nodes serve {gain:.1} times the `SET`s of three. Among fifty simulated \
         nodes, at 50,000 `SET`s a second,\neach takes {at_leader:.1} messages at its leader and {anywhere:.1} at any node.\n"
    ))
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
    fn only_a_build_with_overflow_checks_is_refused() {
        let has_checks = std::panic::catch_unwind(|| -std::hint::black_box(i32::MIN)).is_err();
        assert_eq!(require_release(&env::current_exe().unwrap()).is_err(), has_checks);
        assert_eq!(require_release(Path::new("Cargo.toml")), Ok(()));
    }

    #[test]
    fn every_table_is_written_by_a_part() {
        let page = include_str!("../../../../docs/benchmarks.md").to_owned();
        let rest =
            Part::value_variants().iter().try_fold(page, |page, part| replace(&page, &part.name(), ""));
        assert!(!rest.expect("all parts").contains("|---"));
    }

    #[test]
    fn each_part_of_the_page_is_replaced_in_place() {
        let page = include_str!("../../../../docs/benchmarks.md");
        let names = Part::value_variants().iter().map(|part| part.name()).chain(["setup".into()]);
        for name in &Vec::from_iter(names) {
            let first = replace(page, name, "FIRST").expect(name);
            assert_eq!(replace(&first, name, "SECOND"), Some(first.replace("FIRST", "SECOND")));
            assert_eq!(first.matches("\n## ").count(), page.matches("\n## ").count());
        }
    }
}
