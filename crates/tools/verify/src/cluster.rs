//! A cluster of real processes on this machine. Each node has a folder, and a proxy in front of its peer
//! port.
//!
//! ```text
//! DIR/n1/consort.toml, log, data/, faults     a node; faults controls its disk and clock faults
//! DIR/preload.so                              the library that injects them
//! ```
//! Nodes are given only the proxies' ports, so all peer traffic can be cut, delayed or corrupted.

use std::fmt::Write as _;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use consort_client::connection::{Connection, Login};
use consort_client::node_process::NodeProcess;
use consort_client::status::Status;
use rustix::process::Signal;
use tokio::sync::watch;

use crate::faultfile::{FaultFile, HostFault};
use crate::machine::Machine;
use crate::proxy::{Backend, Proxies};

const STOP_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartMode {
    Bootstrap,
    /// With its existing data folder.
    Normal,
    /// With an empty data folder, replacing its former identity.
    Rebuild,
    Join,
}

pub struct Node {
    pub name: String,
    /// Also its zone. Empty for none.
    pub region: String,
    /// The client address.
    pub client: String,
    /// Whether the node is started with the previous release's binary.
    pub runs_previous: bool,
    folder: PathBuf,
    faults: FaultFile,
    /// The simulated machine, if power cuts are enabled.
    machine: Option<Machine>,
    child: Option<NodeProcess>,
    paused: bool,
    /// The end of its latest pause.
    pub resumed_at: Option<Instant>,
}

/// A node, as tasks that cannot borrow the cluster know it.
#[derive(Clone, Debug)]
pub struct Member {
    pub name: String,
    pub region: String,
    pub client: String,
}

pub struct Cluster {
    /// The founders, followed by any nodes that joined temporarily.
    pub nodes: Vec<Node>,
    pub members: watch::Sender<Vec<Member>>,
    pub proxies: Proxies,
    framing: crate::PeerFraming,
    binary: PathBuf,
    previous: Option<PathBuf>,
    folder: PathBuf,
    preload: Option<PathBuf>,
    machines: bool,
    settings: Vec<String>,
    environment: Vec<(String, String)>,
    ports: Ports,
    founders: Vec<NodeSpec>,
    /// The process that founds the cluster.
    init: Option<NodeProcess>,
    /// Panics logged by nodes that have left.
    departed_panics: Vec<String>,
}

struct Ports(u16);

impl Ports {
    fn next(&mut self) -> Result<u16> {
        while self.0 < 32_000 {
            self.0 += 1;
            if TcpListener::bind(("127.0.0.1", self.0)).is_ok() {
                return Ok(self.0);
            }
        }
        Err(anyhow!("no free ports below 32000"))
    }
}

pub struct ClusterSpec<'a> {
    pub framing: crate::PeerFraming,
    pub binary: PathBuf,
    /// The previous release's binary. If set, the founders start with it.
    pub previous: Option<PathBuf>,
    pub folder: &'a Path,
    /// The number of founders.
    pub nodes: u16,
    /// The region of each founder, or empty.
    pub regions: Vec<String>,
    /// The port from which to search for free ports.
    pub base_port: u16,
    /// Configuration overrides, as `field=value`.
    pub settings: Vec<String>,
    /// Environment variables for the nodes.
    pub environment: Vec<(String, String)>,
    /// The library that injects disk and clock faults, if it could be compiled.
    pub preload: Option<PathBuf>,
    /// Whether each node gets a simulated machine that can lose power.
    pub machines: bool,
}

impl Cluster {
    pub fn start(spec: ClusterSpec<'_>) -> Result<Cluster> {
        let mut cluster = Cluster {
            nodes: Vec::new(),
            members: watch::Sender::default(),
            proxies: Proxies::start(spec.framing)?,
            framing: spec.framing,
            binary: spec.binary,
            previous: spec.previous,
            folder: spec.folder.to_owned(),
            preload: spec.preload,
            machines: spec.machines,
            settings: spec.settings,
            environment: spec.environment,
            ports: Ports(spec.base_port),
            founders: Vec::new(),
            init: None,
            departed_panics: Vec::new(),
        };
        let mut nodes = Vec::new();
        for number in 1..=spec.nodes {
            let region = spec.regions.get(usize::from(number) - 1).cloned().unwrap_or_default();
            nodes.push(cluster.allocate(format!("n{number}"), region)?);
        }
        for node in &nodes {
            cluster.configure(node, &nodes)?;
        }
        cluster.founders.clone_from(&nodes);
        for node in nodes {
            cluster.add(node)?;
        }
        for index in 0..cluster.nodes.len() {
            cluster.spawn(index, StartMode::Bootstrap)?;
        }
        if cluster.previous.is_none() {
            let config = cluster.nodes[0].folder.join("consort.toml");
            let mut command = NodeProcess::init_command(&cluster.binary, &config);
            command.envs(cluster.environment.iter().cloned());
            let init = NodeProcess::start(&mut command, &config.with_file_name("init.log"));
            cluster.init = Some(init.context("cannot start consort init")?);
        }
        Ok(cluster)
    }

    /// Starts another cluster of one node without faults, in a subfolder.
    pub fn start_single(&self, subfolder: &str) -> Result<Cluster> {
        Cluster::start(ClusterSpec {
            framing: self.framing,
            binary: self.binary.clone(),
            previous: None,
            folder: &self.folder.join(subfolder),
            nodes: 1,
            regions: Vec::new(),
            base_port: self.ports.0,
            settings: vec!["partitions=2".into(), "workers=1".into()],
            environment: Vec::new(),
            preload: None,
            machines: false,
        })
    }

    pub fn binary(&self) -> &Path {
        &self.binary
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the new node's index.
    pub fn join(&mut self, name: String, region: String) -> Result<usize> {
        let node = self.allocate(name, region)?;
        self.configure(&node, &[&self.founders[..], std::slice::from_ref(&node)].concat())?;
        self.add(node)?;
        let index = self.nodes.len() - 1;
        self.spawn(index, StartMode::Join)?;
        Ok(index)
    }

    fn allocate(&mut self, name: String, region: String) -> Result<NodeSpec> {
        let (client, peer) = (self.ports.next()?, self.ports.next()?);
        let proxy = self.ports.next()?;
        let folder = self.folder.join(&name);
        fs::create_dir_all(&folder).with_context(|| format!("cannot write {}", folder.display()))?;
        Ok(NodeSpec { name, region, client, peer, proxy, folder })
    }

    fn add(&mut self, spec: NodeSpec) -> Result<()> {
        let faults = FaultFile::create(spec.folder.join("faults"))?;
        let machine = if self.machines { Some(Machine::new(&spec.folder)?) } else { None };
        self.proxies.listen(Backend { name: spec.name.clone(), listen: spec.proxy, to: spec.peer })?;
        let client = format!("127.0.0.1:{}", spec.client);
        let NodeSpec { name, region, folder, .. } = spec;
        let member = Member { name: name.clone(), region: region.clone(), client: client.clone() };
        self.members.send_modify(|members| members.push(member));
        // A node that joins during an upgrade runs the same binary as the first founder.
        let runs_previous = self.nodes.first().map_or(self.previous.is_some(), |first| first.runs_previous);
        self.nodes.push(Node {
            name,
            region,
            client,
            runs_previous,
            folder,
            faults,
            machine,
            child: None,
            paused: false,
            resumed_at: None,
        });
        Ok(())
    }

    fn configure(&self, spec: &NodeSpec, nodes: &[NodeSpec]) -> Result<()> {
        let mut text = format!(
            "cluster = \"verify\"\nname = {:?}\ndata = {:?}\n\"listen.peer\" = \"127.0.0.1:{}\"\n",
            spec.name,
            self.data(&spec.folder).display().to_string(),
            spec.peer
        );
        if !spec.region.is_empty() {
            let _ = writeln!(text, "region = {:?}", spec.region);
        }
        if !self.settings.iter().any(|setting| setting.trim_start().starts_with("development.faults")) {
            text.push_str("\"development.faults\" = \"yes\"\n");
        }
        for setting in &self.settings {
            let (field, value) = setting.split_once('=').with_context(|| {
                format!("--set is \"{}\"; accepted: field=value", consort_resp::redact::value(setting))
            })?;
            let _ = writeln!(text, "{:?} = {:?}", field.trim(), value.trim());
        }
        for node in nodes {
            let _ = writeln!(
                text,
                "[[nodes]]\nname = {:?}\nclient = \"127.0.0.1:{}\"\npeer = \"127.0.0.1:{}\"",
                node.name, node.client, node.proxy
            );
            if !node.region.is_empty() {
                let _ = writeln!(text, "zone = {:?}", node.region);
            }
        }
        let path = spec.folder.join("consort.toml");
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
    }

    pub fn spawn(&mut self, index: usize, mode: StartMode) -> Result<()> {
        let seed = self.proxies.address_of_any_but(&self.nodes[index].name);
        let previous = self.previous.as_ref().filter(|_| self.nodes[index].runs_previous);
        let (binary, preload) = (previous.unwrap_or(&self.binary).clone(), self.preload.clone());
        let environment = self.environment.clone();
        let node = &mut self.nodes[index];
        let failed = || format!("cannot start {}", node.name);
        let mut command = NodeProcess::command(&binary, &node.folder.join("consort.toml"));
        match mode {
            StartMode::Rebuild => command.arg("--rebuild"),
            // Release 0.5.0 formats an empty folder only with a flag.
            StartMode::Bootstrap if node.runs_previous => command.arg("--bootstrap"),
            StartMode::Join if node.runs_previous => command.args(seed.iter().flat_map(|at| ["--join", at])),
            _ => &mut command,
        };
        if let Some(library) = preload {
            command.env("LD_PRELOAD", library).env("VERIFY_FAULTS", &node.faults.path);
        }
        if let Some(machine) = &node.machine {
            command.env("VERIFY_BOOT_ID", &machine.boot);
        }
        command.envs(environment).kill_on_drop(true);
        let child = NodeProcess::start(&mut command, &node.folder.join("log")).with_context(failed)?;
        (node.child, node.paused) = (Some(child), false);
        Ok(())
    }

    pub fn clients(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.client.clone()).collect()
    }

    fn data(&self, folder: &Path) -> PathBuf {
        if self.machines { Machine::data(folder) } else { folder.join("data") }
    }

    pub fn data_of(&self, node: usize) -> PathBuf {
        self.data(&self.nodes[node].folder)
    }

    pub fn has_machines(&self) -> bool {
        self.machines
    }

    pub fn has_preload(&self) -> bool {
        self.preload.is_some()
    }

    /// The distinct regions, in the order of their nodes.
    pub fn regions(&self) -> Vec<String> {
        let mut regions: Vec<String> = Vec::new();
        for node in &self.nodes {
            if !node.region.is_empty() && !regions.contains(&node.region) {
                regions.push(node.region.clone());
            }
        }
        regions
    }

    pub fn nodes_in(&self, region: &str) -> Vec<usize> {
        (0..self.nodes.len()).filter(|index| self.nodes[*index].region == region).collect()
    }

    pub fn index_of(&self, name: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.name == name)
    }

    /// The status of every node that replies.
    pub async fn statuses(&self) -> Vec<Status> {
        let mut statuses = Vec::new();
        for node in self.nodes.iter().filter(|node| node.is_running()) {
            statuses.extend(node.status().await);
        }
        statuses
    }

    /// Stops all nodes, killing any that do not exit in time.
    pub async fn stop(&mut self) {
        for node in &mut self.nodes {
            node.resume();
            node.set_fault(HostFault::SyncSlow(0));
            if let Some(child) = &mut node.child {
                child.request_stop();
            }
        }
        for node in &mut self.nodes {
            let _ = node.wait(STOP_TIMEOUT).await;
            node.kill().await;
        }
    }

    pub fn panics(&self) -> Vec<String> {
        self.departed_panics.iter().cloned().chain(self.nodes.iter().flat_map(Node::panics)).collect()
    }

    /// Each node's first log line about a peer message that its binary cannot decode.
    pub fn unreadable_messages(&self) -> Vec<String> {
        let first = |node: &Node| {
            let log = fs::read_to_string(node.folder.join("log")).ok()?;
            Some(format!("{}: {}", node.name, log.lines().find(|line| reports_unreadable_message(line))?))
        };
        self.nodes.iter().filter_map(first).collect()
    }

    /// Removes the last node, after it has left the cluster.
    pub async fn remove_last(&mut self) {
        if let Some(mut node) = self.nodes.pop() {
            node.kill().await;
            self.departed_panics.extend(node.panics());
            self.members.send_modify(|members| members.truncate(self.nodes.len()));
            self.proxies.remove(&node.name);
            // Unmount the disk before renaming the folder.
            drop(node.machine.take());
            let _ = fs::rename(&node.folder, node.folder.with_extension("gone"));
        }
    }
}

#[derive(Clone)]
struct NodeSpec {
    name: String,
    region: String,
    client: u16,
    peer: u16,
    proxy: u16,
    folder: PathBuf,
}

impl Node {
    /// Whether the node has a process that is not paused.
    pub fn is_running(&self) -> bool {
        self.child.is_some() && !self.paused
    }

    pub async fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().await;
        }
        self.paused = false;
    }

    /// Stops the node gracefully, and kills it if that times out.
    pub async fn stop(&mut self) {
        if let Some(child) = &mut self.child {
            child.request_stop();
        }
        let _ = self.wait(STOP_TIMEOUT).await;
        self.kill().await;
    }

    /// Waits up to `timeout` for the process to exit on its own.
    pub async fn wait(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.wait_until(tokio::time::Instant::now() + timeout).await?;
        self.child = None;
        Some(status)
    }

    /// Returns the exit status if the process has exited on its own.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.exit_status()?;
        self.child = None;
        Some(status)
    }

    pub async fn pause(&mut self) {
        if !self.paused {
            self.paused = self.signal(Signal::STOP);
            // The other threads run until the one that gets the signal is scheduled.
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    pub fn resume(&mut self) {
        if std::mem::replace(&mut self.paused, false) {
            self.signal(Signal::CONT);
            self.resumed_at = Some(Instant::now());
        }
    }

    fn signal(&self, signal: Signal) -> bool {
        self.child.as_ref().is_some_and(|child| child.signal(signal).is_ok())
    }

    pub fn set_fault(&self, fault: HostFault) {
        self.faults.set(fault);
    }

    pub fn wipe(&self) {
        for data in [self.folder.join("data"), Machine::data(&self.folder)] {
            let _ = fs::remove_dir_all(data);
        }
    }

    pub async fn lose_power(&mut self) -> Result<()> {
        self.pause().await;
        let lost = self.machine.as_ref().context("power cuts are not enabled for this node")?.lose_power();
        self.kill().await;
        lost.and_then(|()| self.machine.as_mut().map_or(Ok(()), Machine::reboot))
    }

    pub async fn status(&self) -> Option<Status> {
        let timeout = Duration::from_millis(1500);
        let mut connection = Connection::open(&self.client, &Login::default(), timeout).await.ok()?;
        Status::fetch(&mut connection, timeout).await.ok()
    }

    /// The panics, digest mismatches and unusable data folders in the node's log. Unlike the counters, the
    /// log survives restarts, and the rebuild with which a node would hide the loss of its folder.
    pub fn panics(&self) -> Vec<String> {
        const SIGNS: [&str; 3] = ["panicked at", "hold different states", "in place of its"];
        let text = fs::read_to_string(self.folder.join("log")).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let panics =
            lines.iter().enumerate().filter(|(_, line)| SIGNS.iter().any(|sign| line.contains(sign)));
        panics
            .map(|(at, _)| format!("{}: {}", self.name, lines[at..lines.len().min(at + 2)].join(" ")))
            .collect()
    }

    pub fn log_tail(&self) -> String {
        let text = fs::read_to_string(self.folder.join("log")).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(5)..].join("\n")
    }
}

/// Whether a log line reports a peer message of an unknown kind or version.
fn reports_unreadable_message(line: &str) -> bool {
    line.contains("peer connection closed") && line.contains("unknown ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_messages_are_recognised() {
        let current = |reason| format!("inbound peer connection closed peer=\"n2\" reason=\"{reason}\"");
        assert!(reports_unreadable_message(&current("unknown message kind")));
        assert!(!reports_unreadable_message(&current("closed by the peer")));
    }
}
