//! `consort backup restore`: writes a backup into a running cluster.

mod dataset;

pub use dataset::{Dataset, Item, Keyspace};

use std::process::ExitCode;

use crate::cli::{Cluster, Source};

#[derive(clap::Args, Debug)]
pub struct Options {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    cluster: Cluster,
}

pub async fn run(_: Options) -> Result<ExitCode, String> {
    Err("restore is not available yet".into())
}
