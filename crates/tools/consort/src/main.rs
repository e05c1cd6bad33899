//! The `consort` binary. `dev` runs a local cluster, `server` runs one node, `ctl` inspects and administers a
//! cluster, `backup` backs it up and restores it, `verify` tests its guarantees under faults, `check` checks
//! recorded histories, and `config` prints a node's effective configuration.
#![allow(clippy::disallowed_methods)]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

#[cfg(all(feature = "planted-bugs", not(debug_assertions)))]
compile_error!("planted bugs must not be enabled in release builds");

mod cert;
mod check;
mod ctl;
mod dev;
mod ignored_signals;
mod init;
mod redis_server;
mod reference;
mod serve;
mod terminal;
mod tips;

use std::fmt::Display;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use consort_server::CountingAllocator;

const PEER_FRAMING: consort_verify::PeerFraming = consort_verify::PeerFraming {
    frame_bytes: consort_server::frame_bytes,
    dialer: consort_server::dialer_name,
};

/// The build script finds the commit.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("BUILT_FROM"), ")");

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator(&mimalloc::MiMalloc);

/// A replicated key-value database that speaks the Redis protocol
#[derive(Parser, Debug)]
#[command(name = "consort", version = VERSION, max_term_width = 110)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Run a local cluster for evaluation and development
    Dev(dev::Options),
    /// Run one node
    Server(serve::Options),
    /// Run one node in the place of redis-server, with its file and flags
    RedisServer(redis_server::Options),
    /// Found a new cluster, once its nodes are started. Changes nothing if the cluster exists
    Init(init::Options),
    /// Write a token, with which nodes find and authenticate each other
    Token(init::TokenOptions),
    /// Print a node's effective configuration, merged from file, environment and flags
    Config(serve::ShowOptions),
    /// Create a CA and certificates for TLS
    Cert(cert::Options),
    /// Inspect or administer a running cluster
    Ctl(ctl::Options),
    /// Back up a running cluster, and restore backups and Redis' files
    Backup(consort_backup::cli::Options),
    /// Test a cluster's guarantees: run a workload, inject faults and check the recorded history
    Verify(consort_verify::Options),
    /// Check recorded histories
    Check(check::Options),
    /// Print the completion script for a shell
    Completions(reference::CompletionOptions),
    /// Write the man pages into a folder
    Man(reference::ManOptions),
}

fn main() -> ExitCode {
    let mut words = Vec::from_iter(std::env::args_os());
    let program = words.first().and_then(|path| std::path::Path::new(path).file_name());
    if program.is_some_and(|name| name == "redis-server" || name == "valkey-server") {
        words.splice(..1, ["consort".into(), "redis-server".into()]);
    }
    let arguments = Arguments::try_parse_from(words)
        .unwrap_or_else(|error| tips::add(terminal::redact_arguments(error), &Arguments::command()).exit());
    let result = match arguments.command {
        Command::Dev(options) => in_runtime(dev::run(options)),
        Command::Server(options) => in_runtime(serve::run(options)),
        Command::RedisServer(options) => redis_server::run(&options),
        Command::Init(options) => in_runtime(init::run(options)),
        Command::Token(options) => init::token(&options).map_err(with_causes),
        Command::Config(options) => serve::show(&options).map_err(with_causes),
        Command::Cert(options) => cert::run(&options).map_err(with_causes),
        Command::Ctl(options) => in_runtime(ctl::run(options)),
        Command::Backup(options) => {
            if options.has_memory_bound() {
                release_freed_memory_at_once();
            }
            in_runtime(consort_backup::cli::run(options))
        }
        Command::Verify(options) => in_runtime(consort_verify::run(options, PEER_FRAMING)),
        Command::Check(options) => check::run(&options).map_err(with_causes),
        Command::Completions(options) => {
            reference::completions(&options, Arguments::command()).map_err(with_causes)
        }
        Command::Man(options) => reference::man_pages(&options, Arguments::command()).map_err(with_causes),
    };
    result.unwrap_or_else(|failure| {
        // Workers may still be logging, and the reason must be the last line.
        let _lock = std::io::stderr().lock();
        terminal::error(failure);
        std::process::exit(1)
    })
}

/// By default, a large value that was freed is still resident while the next one is read.
fn release_freed_memory_at_once() {
    /// `mi_option_purge_delay`, which the bindings lack.
    const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
    // SAFETY: no other thread exists yet.
    #[allow(unsafe_code)]
    unsafe {
        libmimalloc_sys::mi_option_set(PURGE_DELAY, 0);
    }
}

fn in_runtime<E: Display>(work: impl Future<Output = Result<ExitCode, E>>) -> Result<ExitCode, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| format!("cannot start the async runtime: {error}"))?;
    runtime.block_on(work).map_err(with_causes)
}

fn with_causes(error: impl Display) -> String {
    format!("{error:#}")
}
