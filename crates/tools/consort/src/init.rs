//! `consort init`.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use futures_util::future::OptionFuture;

use crate::serve::{self, ConfigArgs};
use crate::terminal;

#[derive(Args, Debug)]
pub struct Options {
    #[command(flatten)]
    from: ConfigArgs,
    /// Give up when standard input closes, so that the command cannot outlive its parent process
    #[arg(long, hide = true)]
    stop_with_stdin: bool,
}

pub async fn run(options: Options) -> Result<ExitCode> {
    let config = serve::configuration(&options.from)?;
    config.check_peers(&[])?;
    let on_wait = |obstacle: &str| {
        let obstacle = obstacle.replace(char::is_control, " ");
        terminal::line(format_args!("waiting for all founders to run with empty data folders ({obstacle})"));
    };
    let is_founded = tokio::select! {
        is_founded = consort_server::init(&config, on_wait) => is_founded,
        Some(_) = OptionFuture::from(options.stop_with_stdin.then(serve::stdin_closed)) => {
            return Ok(ExitCode::FAILURE);
        }
    };
    terminal::line(if is_founded { "founded the cluster" } else { "the cluster already exists" });
    Ok(ExitCode::SUCCESS)
}
