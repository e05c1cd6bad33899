//! Development tasks: `cargo xtask <task>`, one module each.
//! The repository's style rules are ordinary tests, in `tests/tidy.rs`.

// Benchmarks need a real clock.
#![allow(clippy::disallowed_methods)]

mod bench;
mod checker;
mod dist;
mod fuzz;
mod instructions;
mod large;
mod mutants;
mod pgo;
mod scaling;
mod sim;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[global_allocator]
static ALLOCATOR: consort_testing::CountingAllocator = consort_testing::CountingAllocator;

/// Development tasks for Consort.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Runs one simulated cluster per seed and checks it.
    Sim(sim::Arguments),
    /// Simulates the catalogue of a large cluster and reports its cost.
    Large(large::Arguments),
    /// Benchmarks Consort against etcd, Redis and a bare server that shows the hardware limit, all on this
    /// machine.
    Bench(bench::Arguments),
    /// Measures the seconds without writes that each fault costs Consort, etcd and Valkey (needs root).
    Outages(bench::OutageArguments),
    /// Measures the figures of docs/benchmarks.md, and rewrites its tables and charts (needs root).
    BenchPage(bench::PageArguments),
    /// Counts the instructions per write, which do not depend on machine load (needs valgrind).
    Instructions(instructions::Arguments),
    /// Checks each command's cost against Redis' documentation and the baseline (needs valgrind).
    Scaling(scaling::Arguments),
    /// Fuzzes the decoders that read network input, backups and Redis' files.
    Fuzz(fuzz::Arguments),
    /// Benchmarks the linearizability checker.
    Checker(checker::Arguments),
    /// Runs `consort verify` on builds with planted bugs, and checks that each bug is found.
    Mutants(mutants::Arguments),
    /// Builds the binary with profile-guided optimisation. Takes three builds and saves 10-20% of CPU
    /// time.
    Pgo,
    /// Builds a release's archives and Debian packages, and runs each of them.
    Dist(dist::Arguments),
    /// Kills a benchmark's processes when it exits; started by `bench`.
    #[command(hide = true)]
    BenchKeeper,
    /// One process of the hardware-limit server; started by `bench`.
    #[command(hide = true)]
    BenchLimit(bench::LimitArguments),
    /// One fault or load in one cluster; started by `outages` and `bench-page`.
    #[command(hide = true)]
    OutageCase(bench::CaseArguments),
}

fn main() -> ExitCode {
    match Arguments::parse().task {
        Task::Sim(arguments) => sim::run(&arguments),
        Task::Large(arguments) => exit_code(large::run(&arguments)),
        Task::Bench(arguments) => exit_code(bench::run(&arguments)),
        Task::Outages(arguments) => exit_code(bench::run_outages(&arguments)),
        Task::OutageCase(arguments) => exit_code(bench::run_case(&arguments)),
        Task::BenchPage(arguments) => exit_code(bench::run_page(&arguments)),
        Task::Instructions(arguments) => exit_code(instructions::run(&arguments)),
        Task::Scaling(arguments) => exit_code(scaling::run(&arguments)),
        Task::Fuzz(arguments) => exit_code(fuzz::run(&arguments)),
        Task::Checker(arguments) => exit_code(checker::run(&arguments)),
        Task::Mutants(arguments) => exit_code(mutants::run(&arguments)),
        Task::Pgo => exit_code(pgo::run()),
        Task::Dist(arguments) => exit_code(dist::run(&arguments)),
        Task::BenchKeeper => exit_code(bench::run_reaper()),
        Task::BenchLimit(arguments) => exit_code(bench::run_limit(&arguments)),
    }
}

fn exit_code(outcome: Result<(), String>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("error: {message}");
            ExitCode::FAILURE
        }
    }
}
