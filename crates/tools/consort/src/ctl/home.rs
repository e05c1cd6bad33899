//! `consort ctl switchover` and `failback`, which move the home region. Either may be repeated at any point.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use consort_client::connection::{Connection, Login};
use consort_client::status::{Status, field, number, text};
use futures_util::future::join_all;

use super::REQUEST_TIMEOUT;
use super::moves::Wait;
use super::output::{Failure, Kind, Output};
use super::request::{ask, change};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Args, Debug)]
pub struct Options {
    /// The new home region
    region: String,
    /// Set ack-regions first, and wait until it is in force
    #[arg(long, value_name = "1|2", value_parser = clap::value_parser!(u64).range(1..=2))]
    ack_regions: Option<u64>,
    /// Stop waiting after this long, such as 10m, and exit with 4
    #[arg(long, value_name = "DURATION", value_parser = consort_parse::duration)]
    timeout: Option<Duration>,
}

struct Steps<'a> {
    connection: &'a mut Connection,
    deadline: Option<Instant>,
    output: Output,
}

impl Steps<'_> {
    /// Polls until `pending` names nothing, and prints what it names.
    async fn until(
        &mut self,
        pending: impl AsyncFn(&mut Connection) -> Result<Option<String>, Failure>,
    ) -> Result<(), Failure> {
        let mut printed = String::new();
        while let Some(line) = pending(self.connection).await? {
            if self.deadline.is_some_and(|deadline| Instant::now() > deadline) {
                let message = format!("--timeout has passed, and {line}: repeat this command");
                return Err(Failure { kind: Kind::Timeout, message });
            }
            if line != printed {
                self.output.text(&line);
            }
            printed = line;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn await_moves(&mut self) -> Result<(), Failure> {
        let timeout = self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        Wait { wait: true, timeout }.watch(self.connection, None, self.output).await.map(drop)
    }
}

async fn setting(connection: &mut Connection, name: &str) -> Result<u64, Failure> {
    let all = ask(connection, &["NODE", "SETTING"]).await?;
    Ok(field(&all, name).and_then(number).ok_or(format!("this node has no setting {name}"))?)
}

pub async fn run(
    Options { region, ack_regions, timeout }: Options,
    awaits_nodes: bool,
    connection: &mut Connection,
    login: &Login,
    output: Output,
) -> Result<ExitCode, Failure> {
    let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    let mut steps = Steps { connection, deadline, output };
    // Leaders cannot move to nodes that are down.
    let lacking_nodes = async |connection: &mut Connection| {
        let needed = setting(connection, "replication-factor").await? / 2 + 1;
        let nodes = Status::fetch(connection, REQUEST_TIMEOUT).await?.nodes;
        let up = nodes.iter().filter(|node| node.alive && node.region == region).count() as u64;
        Ok((up < needed)
            .then(|| format!("region {region} has {up} of the {needed} running nodes that it needs")))
    };
    if awaits_nodes {
        steps.until(lacking_nodes).await?;
        steps.await_moves().await?;
    } else if let Some(reason) = lacking_nodes(steps.connection).await? {
        return Err(format!("{reason}, nothing was done").into());
    }
    if let Some(wanted) = ack_regions {
        change(steps.connection, &["NODE", "SETTING", "ack-regions", &wanted.to_string()]).await?;
        let lacking_rule = async |connection: &mut Connection| {
            let is_in_force = setting(connection, "ack-regions-in-force").await? == wanted;
            Ok((!is_in_force).then(|| format!("ack-regions {wanted} is not in force yet")))
        };
        steps.until(lacking_rule).await?;
    }
    change(steps.connection, &["NODE", "SETTING", "home-region", &region]).await?;
    steps.await_moves().await?;
    let lacking_leaders = async |connection: &mut Connection| {
        let all = ask(connection, &["NODE", "SETTING"]).await?;
        if let Some(home) = field(&all, "home-region").and_then(text).filter(|home| *home != region) {
            return Err(format!("home-region was changed to {home} meanwhile").into());
        }
        // A node knows only the leaders of its own partitions.
        let Status { nodes, partitions, .. } = Status::fetch(connection, REQUEST_TIMEOUT).await?;
        let at_home = nodes.iter().filter(|node| node.alive && node.region == region).map(|node| async {
            let mut connection = Connection::open(&node.client, login, REQUEST_TIMEOUT).await.ok()?;
            Some(Status::fetch(&mut connection, REQUEST_TIMEOUT).await.ok()?.led_partitions())
        });
        let led: BTreeSet<u64> = join_all(at_home).await.into_iter().flatten().flatten().collect();
        let away = partitions.len().saturating_sub(led.len());
        Ok((away > 0)
            .then(|| format!("{away} of {} partitions are not led in {region} yet", partitions.len())))
    };
    steps.until(lacking_leaders).await?;
    let in_force = setting(steps.connection, "ack-regions-in-force").await?;
    Ok(output.done(format_args!("the home is {region}, with ack-regions {in_force}")))
}
