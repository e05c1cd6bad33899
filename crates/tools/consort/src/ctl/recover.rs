//! `consort ctl recover`: drives a [forced recovery](consort_cluster::recovery) through the survivors'
//! client ports, which work without a quorum and at any cluster version.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, anyhow, bail};
use clap::Subcommand;
use consort_client::connection::{Connection, Login, OpenError};
use consort_client::status::Status;
use consort_cluster::recovery::{self, Order, Plan, Recovery, Step, Survey};
use consort_resp::Value;
use consort_types::NodeId;
use serde_json::json;

use super::output::Output;
use super::{ADMIN_TIMEOUT, REQUEST_TIMEOUT, table};
use crate::terminal::shell_quote;

const STEP_INTERVAL: Duration = Duration::from_millis(100);
/// `apply` gives up when nothing has changed for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Show which survivor each group without a majority would continue from, and what may be lost. Changes
    /// nothing
    Plan,
    /// Carry out a plan. Repeat the command if it is interrupted
    Apply {
        /// The nodes that are lost for good, separated by commas. They can never return with their data
        #[arg(long, value_name = "NAMES", value_delimiter = ',')]
        dead: Vec<String>,
        /// The id that `recover plan` printed
        #[arg(long, value_name = "ID", value_parser = hexadecimal)]
        plan: u64,
    },
}

fn hexadecimal(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|_| "accepted: 16 hexadecimal digits".into())
}

/// The members that any survivor knows of.
struct Members {
    names: BTreeMap<NodeId, String>,
    survivors: BTreeMap<NodeId, Connection>,
    /// The reason why each of the others does not count as a survivor.
    dead: BTreeMap<NodeId, String>,
}

impl Members {
    async fn find(mut first: Connection, login: &Login) -> Result<Members> {
        let id = |text: &str| hexadecimal(text).map(NodeId).map_err(Error::msg);
        let seed = Status::fetch(&mut first, REQUEST_TIMEOUT).await?;
        let names = BTreeMap::from([(id(&seed.id)?, seed.node.clone())]);
        let survivors = BTreeMap::from([(id(&seed.id)?, first)]);
        let mut members = Members { names, survivors, dead: BTreeMap::new() };
        let fenced = members.exchange(id(&seed.id)?, 0, &[]).await?.fenced;
        let mut listed = seed.nodes;
        while let Some(node) = listed.pop() {
            let member = id(&node.id)?;
            if members.names.insert(member, node.name.clone()).is_some() {
                continue;
            }
            if fenced.contains(&member) {
                members.dead.insert(member, "fenced by an unfinished recovery".into());
                continue;
            }
            // A node that refuses this client is not dead.
            let refused = || format!("node {} answers but cannot be queried", node.name);
            match Connection::open(&node.client, login, REQUEST_TIMEOUT).await {
                Err(OpenError::Failed(reason) | OpenError::Silent(reason)) => {
                    drop(members.dead.insert(member, reason))
                }
                Err(error) => return Err(error).with_context(refused),
                Ok(mut connection) => {
                    let status =
                        Status::fetch(&mut connection, REQUEST_TIMEOUT).await.with_context(refused)?;
                    if status.id == node.id {
                        listed.extend(status.nodes);
                        members.survivors.insert(member, connection);
                    } else {
                        members.dead.insert(member, format!("another node has the address {}", node.client));
                    }
                }
            }
        }
        Ok(members)
    }

    fn name(&self, node: NodeId) -> String {
        self.names.get(&node).cloned().unwrap_or_else(|| format!("{:016x}", node.0))
    }

    fn sorted_names<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> Vec<String> {
        Vec::from_iter(nodes.into_iter().map(|node| self.name(*node)).collect::<BTreeSet<_>>())
    }

    /// Delivers the orders, if any, and returns the node's survey.
    async fn exchange(&mut self, node: NodeId, plan: u64, orders: &[Order]) -> Result<Survey> {
        let (name, plan) = (self.name(node), format!("{plan:016x}"));
        let encoded: String = recovery::encode(&orders).iter().map(|byte| format!("{byte:02x}")).collect();
        let command = ["CONSORT", "RECOVER", &plan, &encoded];
        let command = &command[..if orders.is_empty() { 2 } else { 4 }];
        let connection = self.survivors.get_mut(&node).context("an order is for an unknown node")?;
        let reply = connection.request(command, ADMIN_TIMEOUT).await;
        match reply.with_context(|| format!("node {name}"))? {
            Value::Error(text) => Err(anyhow!("node {name} replied: {text}")),
            Value::Bulk(bytes) => recovery::decode(&bytes)
                .with_context(|| format!("node {name} runs another release than this program")),
            _ => Err(anyhow!("node {name} sent an unexpected reply")),
        }
    }

    async fn survey(&mut self) -> Result<Vec<Survey>> {
        let mut surveys = Vec::new();
        for node in Vec::from_iter(self.survivors.keys().copied()) {
            surveys.push(self.exchange(node, 0, &[]).await?);
        }
        Ok(surveys)
    }

    fn document(&self, plan: &Plan, apply: &str) -> serde_json::Value {
        let dead =
            self.dead.iter().map(|(node, reason)| json!({ "name": self.name(*node), "reason": reason }));
        let groups = plan.groups.iter().map(|group| {
            json!({ "group": group.name, "continues_from": self.sorted_names(&group.kept), "may_lose": group.loss })
        });
        json!({
            "needed": true,
            "plan": format!("{:016x}", plan.id),
            "survivors": self.sorted_names(self.survivors.keys()),
            "dead": Vec::from_iter(dead),
            "groups": Vec::from_iter(groups),
            "notes": plan.notes,
            "command": apply,
        })
    }

    fn print(&self, plan: &Plan, output: Output) {
        output.text(format_args!("survivors: {}", self.sorted_names(self.survivors.keys()).join(" ")));
        for (node, reason) in &self.dead {
            output.text(format_args!("dead: {} ({reason})", self.name(*node)));
        }
        let row = |group: &recovery::LostGroup| {
            let kept =
                if group.kept.is_empty() { "-".into() } else { self.sorted_names(&group.kept).join(" ") };
            vec![group.name.clone(), kept, group.loss.clone()]
        };
        let rows: Vec<_> = plan.groups.iter().map(row).collect();
        output.text("");
        table::table(&["GROUP", "CONTINUES FROM", "MAY LOSE"], &rows)
            .iter()
            .for_each(|line| output.text(line));
        output.text("");
        plan.notes.iter().for_each(|note| output.text(format_args!("note: {note}")));
    }
}

pub async fn run(
    command: Command,
    address: &str,
    first: Connection,
    login: &Login,
    output: Output,
) -> Result<ExitCode> {
    let mut members = Members::find(first, login).await?;
    let mut surveys = members.survey().await?;
    // A fence is final, even if the node has returned since and only some survivors have fenced it.
    for node in surveys.iter().flat_map(|survey| &survey.fenced) {
        if members.survivors.remove(node).is_some() {
            members.dead.insert(*node, "fenced by an unfinished recovery".into());
        }
    }
    surveys.retain(|survey| members.survivors.contains_key(&survey.node));
    if surveys.is_empty() {
        bail!("the nodes have fenced each other: stop those that are not to survive");
    }
    let dead: BTreeSet<NodeId> = members.dead.keys().copied().collect();
    let plan = Plan::new(&surveys, &dead);
    if !plan.is_needed {
        output.text("nothing to recover: every group has its majority");
        output.json(&json!({ "needed": false }));
        return Ok(ExitCode::SUCCESS);
    }
    let dead_names = members.sorted_names(&dead);
    let Command::Apply { dead: declared, plan: id } = command else {
        members.print(&plan, output);
        if let Err(obstacle) = Recovery::new(dead).next(&surveys) {
            return Err(Error::msg(obstacle.describe(&|node| members.name(node))));
        }
        let dead =
            if dead_names.is_empty() { String::new() } else { format!(" --dead {}", dead_names.join(",")) };
        output.text("Make sure that the dead nodes are stopped and stay stopped. Then run:");
        let tls = tls_flags(login);
        let apply = format!("consort ctl recover apply --addr {address}{tls}{dead} --plan {:016x}", plan.id);
        output.text(&apply);
        output.json(&members.document(&plan, &apply));
        return Ok(ExitCode::SUCCESS);
    };
    let survivor_names = members.sorted_names(members.survivors.keys());
    if let Some(name) =
        declared.iter().find(|name| survivor_names.contains(name) && !dead_names.contains(name))
    {
        bail!("node {name} is declared dead but answers, nothing was done");
    }
    // Once a plan has begun, its own steps change what a new plan would show. A node remembers a finished
    // plan too, which says nothing about nodes that were since rebuilt under the same names.
    let has_begun = surveys.iter().any(|survey| survey.plan == Some(id) && survey.fenced.is_superset(&dead));
    if BTreeSet::from_iter(&declared) != BTreeSet::from_iter(&dead_names) || !(plan.id == id || has_begun) {
        bail!("the plan is out of date, nothing was done: run consort ctl recover plan again");
    }
    apply(&mut members, Recovery::new(dead), id, surveys, output).await?;
    plan.notes.iter().for_each(|note| output.text(format_args!("note: {note}")));
    output.text("recovered. Start the lost nodes with --rebuild, or add new ones");
    output.json(&json!({ "needed": true, "recovered": true, "notes": plan.notes }));
    Ok(ExitCode::SUCCESS)
}

async fn apply(
    members: &mut Members,
    mut recovery: Recovery,
    id: u64,
    mut surveys: Vec<Survey>,
    output: Output,
) -> Result<()> {
    let interrupted =
        |reason: Error| anyhow!("{reason:#}\nthe recovery is not finished: repeat this command");
    let (mut last, mut changed_at) = (Step::Done, Instant::now());
    loop {
        let step = recovery
            .next(&surveys)
            .map_err(|obstacle| Error::msg(obstacle.describe(&|node| members.name(node))))?;
        let Step::Continue(stage, orders) = &step else { return Ok(()) };
        if !matches!(last, Step::Continue(before, _) if before == *stage) {
            output.text(stage);
        }
        if step != last {
            changed_at = Instant::now();
        } else if changed_at.elapsed() > STALL_TIMEOUT {
            return Err(interrupted(anyhow!(
                "no progress in {stage}: check that the survivors reach each other"
            )));
        }
        for node in orders.iter().map(|(node, _)| *node).collect::<BTreeSet<_>>() {
            let own = orders.iter().filter(|(to, _)| *to == node).map(|(_, order)| order.clone());
            members.exchange(node, id, &Vec::from_iter(own)).await.map_err(interrupted)?;
        }
        last = step;
        tokio::time::sleep(STEP_INTERVAL).await;
        surveys = members.survey().await.map_err(interrupted)?;
    }
}

/// The flags that another command needs to connect in the same way, each after a space.
fn tls_flags(Login { tls, .. }: &Login) -> String {
    let files = [("cacert", &tls.cacert), ("cert", &tls.cert), ("key", &tls.cert_key)];
    let files = files.map(|(name, path)| (name, path.as_ref().map(|path| path.display().to_string())));
    let values = files.into_iter().chain([("sni", tls.sni.clone())]);
    let values = values.filter_map(|(name, value)| Some(format!(" --{name} {}", shell_quote(&value?))));
    tls.tls.then(|| " --tls".to_owned()).into_iter().chain(values).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_repeats_the_tls_flags_and_no_password() {
        let mut login = Login { password: Some("secret".into()), ..Login::default() };
        assert_eq!(tls_flags(&login), "");
        (login.tls.tls, login.tls.cacert) = (true, Some("my ca.pem".into()));
        assert_eq!(tls_flags(&login), " --tls --cacert 'my ca.pem'");
    }
}
