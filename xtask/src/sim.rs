//! `cargo xtask sim`: runs many seeds on all cores, then shrinks the first failing scenario and prints its
//! event log. It can also run one scenario from a file.

use std::collections::BTreeSet;
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use consort_sim::{Counters, Focus, Outcome, Scenario, ShrinkBudget};

/// The number of event log lines printed for a failing seed without `--story`.
const LAST_LINES: usize = 120;
/// With fewer seeds, gaps in coverage are expected and not reported.
const ENOUGH_SEEDS: u64 = 50;

#[derive(Args, Debug)]
pub struct Arguments {
    /// Number of seeds.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first_seed: u64,
    /// Print the full event log: of the only seed with --seeds 1, otherwise of the first failing seed.
    #[arg(long)]
    story: bool,
    /// Run the scenario in this file instead, such as one printed by a failing run.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seeds", "first_seed", "keep_going"])]
    scenario: Option<PathBuf>,
    /// Focus the scenarios on one area, such as elections or keyspaces. docs/testing.md lists them.
    #[arg(long)]
    focus: Option<Focus>,
    /// Give the seeds to every focus in turn, and to plain scenarios.
    #[arg(long, conflicts_with_all = ["focus", "scenario"])]
    every_focus: bool,
    /// Print the first seed's scenario without running it.
    #[arg(long, conflicts_with = "scenario")]
    print: bool,
    /// Do not shrink a failing scenario.
    #[arg(long)]
    no_shrink: bool,
    /// Continue after a failure and list every failing seed, without shrinking.
    #[arg(long)]
    keep_going: bool,
    /// Number of threads, each running whole simulations.
    #[arg(long, default_value_t = std::thread::available_parallelism().map_or(1, usize::from))]
    threads: usize,
}

impl Arguments {
    fn focus_of(&self, seed: u64) -> Option<Focus> {
        match self.every_focus {
            true => Focus::ALL.get((seed % (Focus::ALL.len() as u64 + 1)) as usize).copied(),
            false => self.focus,
        }
    }

    fn command_to_repeat(&self, seed: u64) -> String {
        let focus = self.focus_of(seed).map(|focus| format!("--focus {focus:?} ").to_lowercase());
        format!("cargo xtask sim {}--seeds 1 --first-seed {seed} --story", focus.unwrap_or_default())
    }

    fn scenario_of(&self, seed: u64) -> Scenario {
        match self.focus_of(seed) {
            Some(focus) => Scenario::from_seed_focused(seed, focus),
            None => Scenario::from_seed(seed),
        }
    }
}

#[derive(Default)]
struct Total {
    counters: Counters,
    simulated: Duration,
    failures: Vec<(u64, Outcome)>,
    done: u64,
}

pub fn run(arguments: &Arguments) -> ExitCode {
    if arguments.print {
        print!("{}", arguments.scenario_of(arguments.first_seed).to_text());
        return ExitCode::SUCCESS;
    }
    match &arguments.scenario {
        Some(path) => run_file(path, arguments),
        None => run_seeds(arguments),
    }
}

fn run_seeds(arguments: &Arguments) -> ExitCode {
    let started = Instant::now();
    let total = Mutex::new(Total::default());
    let next = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..arguments.threads.max(1) {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= arguments.seeds {
                        break;
                    }
                    let seed = arguments.first_seed + number;
                    let outcome = consort_sim::run(&arguments.scenario_of(seed), false);
                    if outcome.violation.is_some() && !arguments.keep_going {
                        stop.store(true, Ordering::Relaxed);
                    }
                    add(&total, seed, outcome, arguments, started);
                }
            });
        }
    });
    let total = total.into_inner().unwrap_or_else(|poisoned| poisoned.into_inner());
    report(&total, arguments, started.elapsed())
}

fn add(total: &Mutex<Total>, seed: u64, outcome: Outcome, arguments: &Arguments, started: Instant) {
    let mut total = total.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    total.counters.merge(&outcome.counters);
    total.simulated += Duration::from_nanos(outcome.simulated_ns);
    total.done += 1;
    if let Some(violation) = &outcome.violation {
        // A long sweep may be interrupted before its report.
        eprintln!("failed ({}): {}", violation.oracle, arguments.command_to_repeat(seed));
        total.failures.push((seed, outcome));
    }
    if std::io::stderr().is_terminal() || total.done.is_multiple_of(50) {
        let end = if std::io::stderr().is_terminal() { "\r" } else { "\n" };
        let seconds = started.elapsed().as_secs();
        let (done, failed) = (total.done, total.failures.len());
        eprint!("{done}/{} seeds, {failed} failed, {seconds} s{end}", arguments.seeds);
        let _ = std::io::stderr().flush();
    }
}

fn report(total: &Total, arguments: &Arguments, elapsed: Duration) -> ExitCode {
    println!("\nexercised:\n{}", total.counters);
    let missing = total.counters.missing();
    if !missing.is_empty() && total.done >= ENOUGH_SEEDS {
        println!("WEAK: never exercised: {}", missing.join(", "));
    }
    println!(
        "{} seeds from {}: {:.2} simulated hours in {:.0} s, {} failed",
        total.done,
        arguments.first_seed,
        total.simulated.as_secs_f64() / 3600.0,
        elapsed.as_secs_f64(),
        total.failures.len()
    );
    let speed = total.simulated.as_secs_f64() / elapsed.as_secs_f64().max(1e-9);
    println!("{speed:.0} times real time: {:.1} simulated years per day", speed / 365.25);
    let mut failures: Vec<&(u64, Outcome)> = total.failures.iter().collect();
    failures.sort_by_key(|(seed, _)| *seed);
    if arguments.story && arguments.seeds == 1 {
        print_events(&arguments.scenario_of(arguments.first_seed), usize::MAX);
    } else if let Some((seed, _)) = failures.first().filter(|_| !arguments.keep_going || arguments.story) {
        explain(&arguments.scenario_of(*seed), arguments);
    }
    list_failures(&failures, arguments);
    if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the scenario in a file. It passes if it raises exactly the alarm that the file expects, if any.
fn run_file(path: &Path, arguments: &Arguments) -> ExitCode {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) => return file_error(path, &error.to_string()),
    };
    let scenario = match Scenario::from_text(&text) {
        Ok(scenario) => scenario,
        Err(error) => return file_error(path, &error.to_string()),
    };
    let outcome = consort_sim::run(&scenario, false);
    println!("exercised:\n{}", outcome.counters);
    println!("{:.1} simulated seconds, trace {:016x}", outcome.simulated_ns as f64 / 1e9, outcome.trace);
    match &outcome.violation {
        Some(violation) => println!("ALARM {violation}"),
        None => println!("no alarm"),
    }
    if arguments.story {
        print_events(&scenario, usize::MAX);
    }
    if outcome.violation.as_ref().map(|violation| violation.oracle) == scenario.alarm.as_deref() {
        return ExitCode::SUCCESS;
    }
    match &scenario.alarm {
        Some(expected) => println!("FAILED: expected an alarm from {expected:?}"),
        None => explain(&scenario, arguments),
    }
    ExitCode::FAILURE
}

fn file_error(path: &Path, reason: &str) -> ExitCode {
    eprintln!("{}: {reason}", path.display());
    ExitCode::FAILURE
}

fn explain(scenario: &Scenario, arguments: &Arguments) {
    let lines = if arguments.story { usize::MAX } else { LAST_LINES };
    if arguments.no_shrink {
        return print_events(scenario, lines);
    }
    let show = std::io::stderr().is_terminal();
    let smallest = consort_sim::shrink(scenario, ShrinkBudget::default(), |runs, faults| {
        if show {
            eprint!("shrinking: {runs} runs, {faults} faults left\r");
        }
    });
    let Some(smallest) = smallest else { return print_events(scenario, lines) };
    println!(
        "\n---- the smallest scenario found with this failure; save it as crates/test/sim/scenarios/NAME.toml,"
    );
    println!(
        "---- and remove its `alarm` line once the bug is fixed; rerun: cargo xtask sim --scenario FILE \
         --story"
    );
    print!("{}", smallest.to_text());
    print_events(&smallest, lines);
}

/// Reruns a scenario and prints its event log. Simulations are deterministic, so the run is identical.
fn print_events(scenario: &Scenario, lines: usize) {
    let outcome = consort_sim::run(scenario, true);
    let skipped = outcome.story.len().saturating_sub(lines);
    println!("\n---- event log ({skipped} earlier lines omitted)");
    for line in outcome.story.iter().skip(skipped) {
        println!("{line}");
    }
    if let Some(violation) = outcome.violation {
        println!("ALARM {violation}");
    }
}

fn list_failures(failures: &[&(u64, Outcome)], arguments: &Arguments) {
    let mut seen = BTreeSet::new();
    for (seed, outcome) in failures {
        let Some(violation) = &outcome.violation else { continue };
        let text = violation.to_string();
        // Print the first failure of each kind in full, and one line of the others.
        let first = seen.insert(violation.oracle);
        let text = if first { text.as_str() } else { text.lines().next().unwrap_or_default() };
        println!("\nFAILED seed {seed}: {text}");
        println!("    rerun: {}", arguments.command_to_repeat(*seed));
    }
}
