//! Follows a keyspace move that `consort ctl keyspace` has ordered.

use std::time::{Duration, Instant};

use clap::Args;
use consort_backup::progress::Progress;
use consort_client::connection::Connection;
use consort_client::status::{field, number, text};
use consort_resp::{KnownError, Value};

use super::ADMIN_TIMEOUT;
use super::output::{Failure, Kind, Output};
use super::request::outcome;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Every move waits briefly for its new groups.
const QUIET_FOR: Duration = Duration::from_secs(10);

#[derive(Args, Clone, Copy, Debug)]
pub struct MoveFlags {
    /// Show what would change, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// If keys move, return once the move has begun
    #[arg(long)]
    no_wait: bool,
    /// If keys move, stop waiting after this long, such as 10m, and exit with 4
    #[arg(long, value_name = "DURATION", conflicts_with = "no_wait", value_parser = consort_parse::duration)]
    timeout: Option<Duration>,
}

impl MoveFlags {
    /// Shows the progress until no move of the prefix is left. Returns false if one continues.
    pub async fn follow(
        self,
        connection: &mut Connection,
        prefix: &str,
        output: Output,
    ) -> Result<bool, Failure> {
        let (started, mut bar, mut waits_for) = (Instant::now(), None, None);
        loop {
            let reply = connection.request(&["KEYSPACE", "INFO", prefix], ADMIN_TIMEOUT).await;
            let known = match &reply {
                Ok(Value::Error(text)) => KnownError::decode(text),
                _ => None,
            };
            let info = match outcome(reply) {
                Ok(info) => info,
                Err(failure) if known == Some(KnownError::AdoptRolledBack) => return Err(failure),
                Err(_) if known == Some(KnownError::NoKeyspace) => return Ok(true),
                Err(Failure { message, .. }) => {
                    let message = format!("the change was accepted, but its progress is unknown: {message}");
                    return Err(Failure { kind: Kind::Unknown, message });
                }
            };
            let get = |name| field(&info, name).and_then(text);
            match get("move").as_deref() {
                None => return Ok(true),
                Some("rolled-back") => {
                    return Err(format!(
                        "the move was rolled back: {}",
                        get("move_error").unwrap_or_default()
                    )
                    .into());
                }
                Some(_) if self.no_wait => return Ok(false),
                Some(_) => {}
            }
            if self.timeout.is_some_and(|timeout| started.elapsed() > timeout) {
                let message = "--timeout has passed, and the move continues".to_owned();
                return Err(Failure { kind: Kind::Timeout, message });
            }
            if get("move_waits_for") != waits_for && started.elapsed() > QUIET_FOR {
                (bar, waits_for) = (None, get("move_waits_for"));
                waits_for.iter().for_each(|reason| output.text(format_args!("waiting for {reason}")));
            }
            let percent = field(&info, "move_percent").and_then(number).unwrap_or(100);
            bar.get_or_insert_with(|| Progress::new("moving keys")).set(percent, 100);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
