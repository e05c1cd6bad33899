//! `consort ctl switchover` and `failback`, which move the home region. Either may be repeated at any point.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use consort_client::connection::{Connection, Login};
use consort_client::status::{Status, field, list, number, text};
use consort_cluster::health::AlarmKind;
use futures_util::future::join_all;

use super::REQUEST_TIMEOUT;
use super::moves::Wait;
use super::output::{Failure, Kind, Output};
use super::request::{ask, change};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// A node names its region shortly after it has joined.
const REGISTRATION_TIME: Duration = Duration::from_secs(5);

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

async fn check_other_region(connection: &mut Connection, home: &str) -> Result<(), Failure> {
    let deadline = Instant::now() + REGISTRATION_TIME;
    loop {
        let nodes = Status::fetch(connection, REQUEST_TIMEOUT).await?.nodes;
        if nodes.iter().any(|node| !node.region.is_empty() && node.region != home) {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(format!("ack-regions 2 needs a node outside region {home}, nothing was done").into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The majorities or leaders that `region` does not have yet.
fn lacking_at(
    region: &str,
    catalogue_voters: &[String],
    seed: &Status,
    statuses: &[Status],
) -> Option<String> {
    let home = BTreeSet::from_iter(seed.nodes.iter().filter(|it| it.region == region).map(|it| &it.id));
    let is_away =
        |voters: &[String]| 2 * voters.iter().filter(|id| home.contains(id)).count() <= voters.len();
    // Copies that wait for room to improve a complete group are not listed as moves.
    let alarms = statuses.iter().flat_map(|status| &status.health).flat_map(|health| &health.alarms);
    let shortages = BTreeSet::from_iter(
        alarms.filter(|alarm| alarm.name == AlarmKind::NoRoom.name()).map(|alarm| &alarm.text[..]),
    );
    // With `REGIONS`, a keyspace's groups stay away for good, so they count only beside a shortage.
    let groups = statuses.iter().flat_map(|status| &status.groups).filter(|_| !shortages.is_empty());
    // Merged groups have no followers.
    let groups = groups.filter(|it| it.replica.role == "follower" && is_away(&it.voters)).map(|it| &it.group);
    let away =
        seed.partitions.iter().filter(|it| is_away(&it.voters)).count() + BTreeSet::from_iter(groups).len();
    if away > 0 {
        let causes = String::from_iter(shortages.iter().map(|text| format!("; {text}")));
        return Some(format!("{away} groups have no majority in {region} yet{causes}"));
    }
    let mut moves = statuses.iter().flat_map(|status| status.moves.iter().flatten());
    // A home of one node does not get the catalogue.
    if (home.len() > 1 && is_away(catalogue_voters)) || moves.any(|pending| pending.of == "the catalogue") {
        return Some(format!("the catalogue has no majority in {region} yet"));
    }
    let at_home = statuses.iter().filter(|status| home.contains(&status.id));
    let (all, led) = (seed.partitions.len(), BTreeSet::from_iter(at_home.flat_map(Status::led_partitions)));
    (led.len() < all).then(|| format!("{} of {all} partitions are not led in {region} yet", all - led.len()))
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
    if ack_regions == Some(2) {
        check_other_region(steps.connection, &region).await?;
    }
    if let Some(wanted) = ack_regions {
        // The setting needs a home. An existing one moves only once the setting protects that move.
        let all = ask(steps.connection, &["NODE", "SETTING"]).await?;
        if field(&all, "home-region").and_then(text).is_some_and(|home| home == "any") {
            change(steps.connection, &["NODE", "SETTING", "home-region", &region]).await?;
        }
        change(steps.connection, &["NODE", "SETTING", "ack-regions", &wanted.to_string()]).await?;
        let lacking_rule = async |connection: &mut Connection| {
            let is_in_force = setting(connection, "ack-regions-in-force").await? == wanted;
            Ok((!is_in_force).then(|| format!("ack-regions {wanted} is not in force yet")))
        };
        steps.until(lacking_rule).await?;
    }
    change(steps.connection, &["NODE", "SETTING", "home-region", &region]).await?;
    steps.await_moves().await?;
    let lacking_roles = async |connection: &mut Connection| {
        let all = ask(connection, &["NODE", "SETTING"]).await?;
        if let Some(home) = field(&all, "home-region").and_then(text).filter(|home| *home != region) {
            return Err(format!("home-region was changed to {home} meanwhile").into());
        }
        let catalogue = ask(connection, &["CONSORT", "CATALOGUE"]).await?;
        let voters = field(&catalogue, "voters").and_then(|voters| list(voters, text)).unwrap_or_default();
        let seed = Status::fetch(connection, REQUEST_TIMEOUT).await?;
        // A node knows only the leaders of its own partitions, and only its own groups.
        let statuses = seed.nodes.iter().filter(|node| node.alive).map(|node| async {
            let mut connection = Connection::open(&node.client, login, REQUEST_TIMEOUT).await.ok()?;
            Status::fetch(&mut connection, REQUEST_TIMEOUT).await.ok()
        });
        let statuses = Vec::from_iter(join_all(statuses).await.into_iter().flatten());
        Ok(lacking_at(&region, &voters, &seed, &statuses))
    };
    steps.until(lacking_roles).await?;
    let in_force = setting(steps.connection, "ack-regions-in-force").await?;
    Ok(output.done(format_args!("the home is {region}, with ack-regions {in_force}")))
}
