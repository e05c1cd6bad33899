//! `consort backup`: its subcommands.

use std::process::ExitCode;

use clap::{Args, Subcommand};

use crate::arguments::Source;
use crate::create::{self, Create};
use crate::follow::{self, Follow};
use crate::list::{self, List};
use crate::{restore, verify};

#[derive(Args, Debug)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Back up a running cluster
    Create(Create),
    /// Back up a running cluster, then keep shipping its changes until stopped
    Follow(Follow),
    /// Show the backups in a destination, their restore points and the gaps between them
    List(List),
    /// Restore backups in memory and compare their digests. Exits with 1 if one is damaged
    Verify(Source),
    /// Restore a backup, an RDB file or an append-only file into a running cluster
    Restore(restore::Options),
}

pub async fn run(options: Options) -> Result<ExitCode, String> {
    match options.command {
        Command::Restore(options) => restore::run(options).await,
        Command::Create(options) => create::run(options).await,
        Command::Follow(options) => follow::run(options).await,
        Command::List(options) => list::run(options).await,
        Command::Verify(source) => verify::run(source).await,
    }
}
