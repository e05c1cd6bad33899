//! `consort ctl moves`, and the `--wait` of the commands that cause moves.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use consort_client::connection::Connection;
use consort_client::status::Status;
use serde_json::json;

use super::REQUEST_TIMEOUT;
use super::catalogue::Catalogue;
use super::output::{Failure, Kind, Output, to_json};
use super::request::ask;

/// A wait ends after `IDLE_POLLS` consecutive idle polls, because there is a gap between consecutive moves.
/// The controller schedules the next move within 250 ms.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
pub const IDLE_POLLS: u32 = 5;

#[derive(Args, Clone, Copy, Debug, Default)]
pub struct Wait {
    /// Wait until no moves are in progress
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this long, such as 10m, and exit with 4
    #[arg(long, value_name = "DURATION", requires = "wait", value_parser = consort_parse::duration)]
    pub timeout: Option<Duration>,
}

/// A node's view of the changes in progress.
pub struct Pending {
    epoch: u64,
    lines: Vec<String>,
}

pub async fn run(connection: &mut Connection, wait: Wait, output: Output) -> Result<ExitCode, Failure> {
    let Pending { epoch, lines } = wait.watch(connection, None, output).await?;
    if lines.is_empty() {
        output.text(format_args!("no moves in progress (epoch {epoch})"));
    }
    if output.is_json {
        let moves = to_json(&ask(connection, &["NODE", "MOVES"]).await?);
        output.json(&json!({ "epoch": epoch, "idle": lines.is_empty(), "pending": lines, "moves": moves }));
    }
    Ok(ExitCode::SUCCESS)
}

impl Wait {
    /// Prints the pending changes: once, or with `--wait` until there are none and the member with the id
    /// `leaving` is removed.
    pub async fn watch(
        self,
        connection: &mut Connection,
        leaving: Option<&str>,
        output: Output,
    ) -> Result<Pending, Failure> {
        let (started, mut printed, mut idle_polls) = (Instant::now(), Vec::new(), 0);
        loop {
            let status = Status::fetch(connection, REQUEST_TIMEOUT).await?;
            let (mut lines, mut epoch) = (status.pending(), 0);
            // With --wait, wait for a node that has not loaded the catalogue yet. Without it, report the
            // node's refusal.
            if status.moves.is_some() || !self.wait {
                let catalogue = Catalogue::fetch(connection, REQUEST_TIMEOUT).await?;
                (lines, epoch) = ([catalogue.moves(), lines].concat(), catalogue.epoch);
            }
            let member = status.nodes.iter().find(|node| Some(node.id.as_str()) == leaving);
            lines.extend(member.map(|node| format!("{} is still a member", node.name)));
            if lines != printed {
                lines.iter().for_each(|line| output.text(line));
            }
            if !lines.is_empty() && self.timeout.is_some_and(|timeout| started.elapsed() > timeout) {
                let message = format!("--timeout has passed, and the moves continue: {}", lines[0]);
                return Err(Failure { kind: Kind::Timeout, message });
            }
            idle_polls = if lines.is_empty() { idle_polls + 1 } else { 0 };
            if idle_polls >= IDLE_POLLS || !self.wait {
                return Ok(Pending { epoch, lines });
            }
            printed = lines;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
