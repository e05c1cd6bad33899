//! `consort init` and `consort token`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use consort_server::config::token;
use futures_util::future::OptionFuture;

use crate::serve::{self, ConfigArgs};
use crate::terminal;

#[derive(Args, Debug)]
pub struct TokenOptions {
    /// The file to write. If it holds a token or a peer secret, the secret stays
    file: PathBuf,
    /// Each as [NAME=]HOST[:PORT]. Names default to n1, n2 and so on, and the port to 6379. The peer port is
    /// 1000 higher, unless /HOST:PORT follows
    #[arg(required = true, value_name = "MEMBER")]
    members: Vec<String>,
}

#[derive(Args, Debug)]
pub struct Options {
    /// The founders, to write their token first, as with consort token
    #[arg(requires = "token_file", value_name = "MEMBER")]
    members: Vec<String>,
    #[command(flatten)]
    from: ConfigArgs,
    /// Give up when standard input closes, so that the command cannot outlive its parent process
    #[arg(long, hide = true)]
    stop_with_stdin: bool,
}

pub fn token(options: &TokenOptions) -> Result<ExitCode> {
    write_token(&options.file, &options.members).map(|()| ExitCode::SUCCESS)
}

fn write_token(path: &Path, members: &[String]) -> Result<()> {
    let members = token::write(path, members)?.into_iter().map(|it| format!("{} at {}", it.name, it.client));
    terminal::line(format_args!("wrote {}, for {}", path.display(), Vec::from_iter(members).join(", ")));
    terminal::line("copy it to each machine, and run there: consort server --token-file FILE");
    Ok(())
}

pub async fn run(options: Options) -> Result<ExitCode> {
    let token_file = options.from.token_file.as_deref().map(Path::new);
    if let Some(path) = token_file.filter(|_| !options.members.is_empty()) {
        write_token(path, &options.members)?;
    }
    let config = serve::configuration(&options.from).or_else(|error| {
        // With a token, the command may run on a machine that is no member's.
        let mut from = options.from.clone();
        from.name = token::members(token_file.ok_or(error)?)?.pop().map(|member| member.name);
        serve::configuration(&from)
    })?;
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
