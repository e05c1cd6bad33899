//! Starts each system on three machines, with only the settings that say where its nodes are.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use consort_resp::Value;
use consort_testing::nodes;
use rustix::process::{Pid, Signal, kill_process};

use super::machines::{NODES, address, command_on};
use crate::bench::children::{Server, Supervisor, wait_until};
use crate::bench::wire::etcd::is_leader;
use crate::bench::wire::resp::Client;

pub const CLIENT_PORT: u16 = 7000;
/// For peers, or for Sentinel.
pub const SECOND_PORT: u16 = 17000;
pub const MASTER_NAME: &str = "bench";
/// Consort's preferred leader takes over within this time.
const STABLE_FOR: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize, serde::Deserialize)]
pub enum Product {
    Consort,
    ConsortSync,
    Etcd,
    Valkey,
}

pub fn socket(node: usize, port: u16) -> SocketAddr {
    (address(node), port).into()
}

impl Product {
    pub fn title(self) -> &'static str {
        match self {
            Product::Consort => "Consort `raft`",
            Product::ConsortSync => "Consort `ACK sync`",
            Product::Etcd => "etcd",
            Product::Valkey => "Valkey with Sentinel",
        }
    }

    /// Fails unless the cluster is complete and ready to replace this leader.
    pub fn leader(self) -> Result<usize, String> {
        let leading = (0..NODES).map(|node| self.leads(node)).collect::<Result<Vec<bool>, _>>()?;
        leading.iter().position(|leads| *leads).ok_or_else(|| "no node leads".into())
    }

    fn leads(self, node: usize) -> Result<bool, String> {
        let client = socket(node, CLIENT_PORT);
        match self {
            Product::Etcd => is_leader(client),
            Product::Consort | Product::ConsortSync => {
                let status = Client::connect(client)?.call(&["CONSORT", "STATUS"])?;
                let list = if self == Product::Consort { "partitions" } else { "groups" };
                match field(&status, list) {
                    Some(Value::Array(groups)) if groups.len() == 1 => {
                        Ok(field(&groups[0], "leader") == field(&status, "id"))
                    }
                    _ => Err(format!("n{node} does not have exactly one group")),
                }
            }
            Product::Valkey => {
                let info = Client::connect(client)?.info()?;
                let is_master = info.contains("role:master");
                let is_known =
                    Client::connect(socket(node, SECOND_PORT))?.info()?.contains("slaves=2,sentinels=3");
                match is_known && (is_master || info.contains("master_link_status:up")) {
                    true => Ok(is_master),
                    false => Err(format!("n{node} has not found the others")),
                }
            }
        }
    }
}

/// A field of a map in RESP2.
fn field<'a>(map: &'a Value, name: &'static str) -> Option<&'a Value> {
    let Value::Array(items) = map else { return None };
    items.chunks_exact(2).find(|pair| pair[0] == Value::bulk(name)).map(|pair| &pair[1])
}

pub struct Cluster {
    product: Product,
    /// One for each machine, followed by any Sentinels.
    pub servers: Vec<Server>,
}

impl Cluster {
    pub fn start(
        supervisor: &Supervisor,
        product: Product,
        program: &Path,
        folders: Vec<PathBuf>,
    ) -> Result<Cluster, String> {
        let mut servers = Vec::new();
        for (node, folder) in folders.iter().enumerate() {
            let mut command = match product {
                Product::Consort | Product::ConsortSync => consort(node, folder, program, "server")?,
                Product::Etcd => etcd(node, folder),
                Product::Valkey => valkey(node, folder)?,
            };
            servers.push(supervisor.start(&format!("n{node}"), &mut command)?);
        }
        if matches!(product, Product::Consort | Product::ConsortSync) && nodes::has_init(program) {
            let _init = supervisor.start("init", &mut consort(0, &folders[0], program, "init")?)?;
            wait_until("the founding", &mut servers, || Client::connect(socket(0, CLIENT_PORT)))?;
        }
        let first = || Client::connect(socket(0, CLIENT_PORT));
        if product == Product::ConsortSync {
            wait_until("Consort", &mut servers, || first()?.call(&["GET", "key"]))?;
            let create =
                ["KEYSPACE", "CREATE", "bench:", "STRATEGY", "primary-replica", "ACK", "sync", "GROUPS", "1"];
            wait_until("the keyspace", &mut servers, || {
                product.leads(0).map(drop).or_else(|_| first()?.call(&create).map(drop))
            })?;
        }
        if product == Product::Valkey {
            // A Sentinel asks the master for its replicas only every ten seconds.
            wait_until("Valkey", &mut servers, || {
                first()?.info()?.find("connected_slaves:2").ok_or_else(|| "replicas are missing".into())
            })?;
            for (node, folder) in folders.iter().enumerate() {
                servers.push(supervisor.start(&format!("sentinel{node}"), &mut sentinel(node, folder)?)?);
            }
        }
        Ok(Cluster { product, servers })
    }

    pub fn settled_leader(&mut self) -> Result<usize, String> {
        let is_consort = matches!(self.product, Product::Consort | Product::ConsortSync);
        let mut seen = (NODES, Instant::now());
        wait_until(self.product.title(), &mut self.servers, || {
            std::thread::sleep(Duration::from_millis(300));
            let leader = self.product.leader()?;
            if leader != seen.0 {
                seen = (leader, Instant::now());
            }
            if is_consort && seen.1.elapsed() < STABLE_FOR {
                Err("the leader keeps changing".into())
            } else {
                Ok(leader)
            }
        })
    }

    pub fn signal(&self, node: usize, signal: Signal) -> Result<(), String> {
        self.servers.iter().skip(node).step_by(NODES).try_for_each(|server| {
            let pid = Pid::from_raw(server.id() as i32).ok_or("no process id")?;
            kill_process(pid, signal).map_err(|error| format!("n{node}: {error}"))
        })
    }

    pub fn ran_out_of_space(&self, node: usize) -> bool {
        let log = self.servers[node].log().to_lowercase();
        log.contains("no space left") || log.contains("disk is full")
    }
}

fn write(file: PathBuf, text: &str) -> Result<PathBuf, String> {
    fs::write(&file, text).map_err(|error| format!("{}: {error}", file.display()))?;
    Ok(file)
}

fn consort(node: usize, folder: &Path, program: &Path, name: &str) -> Result<Command, String> {
    let mut text = format!("cluster = \"bench\"\nname = \"n{node}\"\ndata = {:?}\n", folder.join("data"));
    for node in 0..NODES {
        text += &nodes::entry(&format!("n{node}"), address(node), CLIENT_PORT, SECOND_PORT);
    }
    let mut command = command_on(node, program);
    nodes::clear_settings(&mut command);
    // Open, like the other products. Earlier releases ignore the variable.
    command.env("CONSORT_PROTECTED_MODE", "no");
    command.args([name, "--config"]).arg(write(folder.join(format!("{name}.toml")), &text)?);
    command.args((!nodes::has_init(program)).then_some(consort_testing::FOUND));
    Ok(command)
}

fn etcd(node: usize, folder: &Path) -> Command {
    let url = |node, port| format!("http://{}", socket(node, port));
    let members = Vec::from_iter((0..NODES).map(|node| format!("n{node}={}", url(node, SECOND_PORT))));
    let (client, peer) = (url(node, CLIENT_PORT), url(node, SECOND_PORT));
    let mut command = command_on(node, "etcd");
    command.args(["--name", &format!("n{node}"), "--initial-cluster", &members.join(",")]);
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    command.arg("--data-dir").arg(folder.join("data"));
    command
}

fn valkey(node: usize, folder: &Path) -> Result<Command, String> {
    let mut text = format!("port {CLIENT_PORT}\nprotected-mode no\ndir {folder:?}\n");
    if node > 0 {
        text += &format!("replicaof {} {CLIENT_PORT}\n", address(0));
    }
    let mut command = command_on(node, "valkey-server");
    command.arg(write(folder.join("valkey.conf"), &text)?);
    Ok(command)
}

fn sentinel(node: usize, folder: &Path) -> Result<Command, String> {
    let text = format!("port {SECOND_PORT}\nsentinel monitor {MASTER_NAME} {} {CLIENT_PORT} 2\n", address(0));
    let mut command = command_on(node, "valkey-server");
    command.arg(write(folder.join("sentinel.conf"), &text)?).arg("--sentinel");
    Ok(command)
}
