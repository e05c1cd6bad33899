//! `consort backup`: its arguments and subcommands.

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use consort_client::connection::{Connection, Login};
use consort_client::target::Target;

use crate::redis::Choices;
use crate::store::{Access, Store};
use crate::time::{parse_duration, parse_time};
use crate::{create, follow, list, restore, verify};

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

/// The cluster to connect to.
#[derive(Args, Clone, Debug)]
pub struct Cluster {
    #[command(flatten)]
    pub target: Target,
    #[command(flatten)]
    pub login: Login,
}

impl Cluster {
    /// Also returns the address that answered, and the login for the other nodes.
    pub async fn connect(&self) -> Result<(String, Connection, Login), String> {
        let mut login = self.login.clone();
        let (address, connection) = self.target.connect(&mut login).await?;
        Ok((address, connection, login))
    }
}

/// The backup to read.
#[derive(Args, Clone, Debug)]
pub struct Source {
    /// A folder or s3://BUCKET/PREFIX that holds backups, or one backup in it; or Redis' RDB file,
    /// append-only file or append-only folder
    #[arg(value_name = "SRC")]
    pub location: String,
    /// Use the latest restore point at or before this time, such as 2026-03-14T09:30:00Z or '10m ago'. A time
    /// without an offset is UTC
    #[arg(long, value_name = "TIME", value_parser = parse_time, allow_hyphen_values = true)]
    pub to: Option<u64>,
    #[command(flatten)]
    pub access: Access,
    #[command(flatten)]
    pub choices: Choices,
}

impl Source {
    pub fn store(&self) -> Result<Store, String> {
        Store::open(&self.location, self.access)
    }
}

#[derive(Args, Debug)]
pub(crate) struct Create {
    /// A folder or s3://BUCKET/PREFIX, which may hold other backups. With --format rdb, the file to write,
    /// or a folder for dump.rdb
    #[arg(value_name = "DEST")]
    pub destination: String,
    #[command(flatten)]
    pub cluster: Cluster,
    /// The format to write
    #[arg(long, value_enum, ignore_case = true, default_value_t = Format::Consort)]
    pub format: Format,
    #[command(flatten)]
    pub access: Access,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq)]
pub(crate) enum Format {
    /// Keys, keyspaces, users and functions
    Consort,
    /// Keys and functions, in a file that Redis and Valkey load
    Rdb,
}

#[derive(Args, Debug)]
pub(crate) struct Follow {
    /// A folder or s3://BUCKET/PREFIX, which may hold other backups
    #[arg(value_name = "DEST")]
    pub destination: String,
    #[command(flatten)]
    pub cluster: Cluster,
    /// How often to store the changes. A disaster can lose about this much
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    pub interval: Duration,
    /// How often to start a new backup, which limits the changes that a restore must replay
    #[arg(long, value_name = "DURATION", default_value = "6h", value_parser = parse_duration)]
    pub base_every: Duration,
    /// How far back restore points are kept. Only backups that this command made are deleted
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = parse_duration)]
    pub retain: Duration,
    #[command(flatten)]
    pub access: Access,
}

#[derive(Args, Debug)]
pub(crate) struct List {
    /// A folder or s3://BUCKET/PREFIX that holds backups
    #[arg(value_name = "SRC")]
    pub location: String,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub access: Access,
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
