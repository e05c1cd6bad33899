//! The arguments that several subcommands share.

use clap::Args;
use consort_client::connection::{Connection, Login};
use consort_client::target::Target;

use crate::store::{Access, Store};
use crate::time::parse_time;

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

const HEADING: &str = "Options for Redis' files";

/// Options for contents of Redis' files that Consort cannot hold.
#[derive(Args, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Choices {
    /// Take only the keys of this database, and put them in database 0
    #[arg(help_heading = HEADING, long, value_name = "NUMBER")]
    pub database: Option<u64>,
    /// Keep hash fields that have an expiry, as fields that never expire
    #[arg(help_heading = HEADING, long)]
    pub drop_field_expiry: bool,
    /// Leave out module data, vector sets, arrays, and function libraries that Consort cannot load
    #[arg(help_heading = HEADING, long)]
    pub skip_unsupported: bool,
}
