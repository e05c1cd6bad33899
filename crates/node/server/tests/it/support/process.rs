//! Nodes as child processes.

use std::fs;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use consort_resp::Value;
use consort_server::StartMode;
use consort_server::config::{Address, Sources, load};
use consort_testing::{Daemon, Folder, free_ports, nodes};

use super::client::{elements, field};
use super::{Client, eventually};

const CONFIG: &str = "CLUSTER_TEST_CONFIG";
const START: &str = "CLUSTER_TEST_START";
/// Set this to 4 to give three workers to the nodes that do not set `workers`.
const PROCESSORS: &str = "CLUSTER_TEST_PROCESSORS";

/// Runs a node until SIGTERM. Does nothing unless the process was started by [`Node::start`].
pub fn run() {
    let (Ok(path), Ok(start)) = (std::env::var(CONFIG), std::env::var(START)) else { return };
    let text = fs::read_to_string(&path).expect("read the configuration");
    let sources = Sources { file: Some((&path, &text)), ..Sources::default() };
    let mut config = load(sources).expect("the configuration is valid").config;
    // The number of workers must not depend on the machine.
    let processors = std::env::var(PROCESSORS).map_or(1, |count| count.parse().expect("a number"));
    config.development.processors.get_or_insert(processors);
    let is_forced = start.starts_with("force ");
    let start = match start.trim_start_matches("force ") {
        "bootstrap" => StartMode::Bootstrap,
        "rebuild" => StartMode::Rebuild(None),
        start => match start.strip_prefix("join ") {
            Some(address) => StartMode::Join(Address::parse(address).expect("an address")),
            None => StartMode::Normal,
        },
    };
    let start = if is_forced { StartMode::ForceNewCluster(Box::new(start)) } else { start };
    consort_server::log::start(&config.node, &config.log, config.log_format);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let ran = runtime.block_on(async {
        let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())
            .expect("signals can be handled");
        consort_server::run(
            config,
            start,
            |_, _| Err(std::io::Error::other("these nodes have no store")),
            drop,
            async move {
                terminate.recv().await;
            },
        )
        .await
    });
    match ran {
        Ok(()) => std::process::exit(0),
        Err(failure) => {
            eprintln!("failure: {failure}");
            std::process::exit(1);
        }
    }
}

fn mode_name(start: StartMode) -> String {
    match start {
        StartMode::Normal => "normal".to_string(),
        StartMode::Bootstrap => "bootstrap".to_string(),
        StartMode::Rebuild(_) => "rebuild".to_string(),
        StartMode::Join(address) => format!("join {address}"),
        StartMode::ForceNewCluster(start) => format!("force {}", mode_name(*start)),
    }
}

pub struct Node {
    pub name: String,
    pub port: u16,
    pub peer: u16,
    folder: PathBuf,
    config: PathBuf,
    daemon: Daemon,
    pub environment: Vec<(&'static str, PathBuf)>,
    /// A command that executes the node's command line, which is appended to it.
    pub launcher: Vec<String>,
}

fn entry(index: usize, ports: &[u16]) -> String {
    nodes::entry(&format!("n{index}"), "127.0.0.1", ports[0], ports[1])
}

impl Node {
    fn prepare(parent: &Path, index: usize, ports: &[u16], settings: &str) -> Node {
        let name = format!("n{index}");
        let folder = parent.join(&name);
        fs::create_dir_all(&folder).expect("create a temporary folder");
        let (config, data) = (folder.join("consort.toml"), folder.join("data"));
        let text =
            format!("cluster = \"test\"\nname = \"{name}\"\ndata = \"{}\"\n{settings}", data.display());
        fs::write(&config, text).expect("the configuration can be written");
        let daemon = Daemon::new(folder.join("log")).without_stdout();
        let (environment, launcher) = Default::default();
        Node { name, port: ports[0], peer: ports[1], folder, config, daemon, environment, launcher }
    }

    pub fn start(&mut self, start: StartMode) {
        assert!(!self.is_started(), "the node is already running");
        let start = mode_name(start);
        let mut words: Vec<PathBuf> = self.launcher.iter().map(PathBuf::from).collect();
        words.push(std::env::current_exe().expect("this program has a path"));
        let mut command = Command::new(&words[0]);
        command
            .args(&words[1..])
            .args(["--exact", "node_process", "--ignored", "--nocapture", "--test-threads", "1"])
            .env(CONFIG, &self.config)
            .env(START, start)
            .envs(self.environment.iter().cloned())
            .stdin(Stdio::null());
        self.daemon.start(&mut command);
    }

    pub fn terminate(&mut self) {
        self.signal("-TERM");
    }

    pub fn data(&self) -> PathBuf {
        self.folder.join("data")
    }

    pub fn reconfigure(&self, from: &str, to: &str) {
        let text = fs::read_to_string(&self.config).expect("read the configuration");
        assert!(text.contains(from), "{from} is not in {text}");
        fs::write(&self.config, text.replace(from, to)).expect("write the configuration");
    }

    pub fn reverse_nodes(&self) {
        let text = fs::read_to_string(&self.config).expect("read the configuration");
        let mut parts: Vec<&str> = text.split("[[nodes]]").collect();
        parts[1..].reverse();
        fs::write(&self.config, parts.join("[[nodes]]")).expect("write the configuration");
    }

    /// Connects to the node, waiting until it listens.
    pub fn client(&self) -> Client {
        eventually("a connection", || Client::connect(self.port).ok())
    }
}

impl Deref for Node {
    type Target = Daemon;

    fn deref(&self) -> &Daemon {
        &self.daemon
    }
}

impl DerefMut for Node {
    fn deref_mut(&mut self) -> &mut Daemon {
        &mut self.daemon
    }
}

/// A cluster on loopback. Its folder is kept if the test fails.
pub struct Cluster {
    pub nodes: Vec<Node>,
    folder: Folder,
}

impl Cluster {
    /// Prepares nodes without starting them. `extra` is added to each node's configuration. There are twelve
    /// partitions unless it sets `partitions`; `partitions = "auto"` gives the server's default.
    pub fn prepare(count: usize, extra: &str) -> Cluster {
        let sets_partitions = extra.lines().any(|line| line.starts_with("partitions"));
        let extra = if sets_partitions { extra.to_owned() } else { format!("partitions = 12\n{extra}") };
        let folder = Folder::new("cluster").kept_on_failure();
        let ports = free_ports(count * 2);
        let list: String = ports.chunks(2).enumerate().map(|(index, ports)| entry(index, ports)).collect();
        let settings = format!("{extra}\n{list}");
        let nodes =
            ports.chunks(2).enumerate().map(|(index, ports)| Node::prepare(&folder, index, ports, &settings));
        Cluster { nodes: nodes.collect(), folder }
    }

    /// Prepares another node, whose configuration lists only itself. Returns its index.
    pub fn add(&mut self, extra: &str) -> usize {
        let (index, ports) = (self.nodes.len(), free_ports(2));
        self.nodes.push(Node::prepare(
            &self.folder,
            index,
            &ports,
            &format!("{extra}\n{}", entry(index, &ports)),
        ));
        index
    }

    pub fn join(&mut self, node: usize, through: usize) {
        let seed = Address::loopback(self.nodes[through].peer);
        self.nodes[node].start(StartMode::Join(seed));
    }

    /// Waits until the cluster serves.
    pub fn start(count: usize, extra: &str) -> Cluster {
        let mut cluster = Cluster::prepare(count, extra);
        for node in &mut cluster.nodes {
            node.start(StartMode::Bootstrap);
        }
        for index in 0..count {
            cluster.wait_until_serving(index);
        }
        cluster
    }

    /// Like [`Cluster::start`], but at cluster version 1: an upgraded cluster that is not finalized.
    pub fn start_unfinalized(count: usize, extra: &str) -> Cluster {
        Cluster::start_at_version(1, count, extra)
    }

    pub fn start_at_version(version: u16, count: usize, extra: &str) -> Cluster {
        assert!(count > 1, "a single node founds the cluster before it can be stopped");
        let mut cluster = Cluster::prepare(count, extra);
        // Alone, a founder formats its folder but has no majority to create the catalogue.
        for node in &mut cluster.nodes {
            node.start(StartMode::Bootstrap);
            eventually("formatting", || node.log().contains("data folder formatted").then_some(()));
            node.kill();
            let path = node.data().join("node.toml");
            let identity = fs::read_to_string(&path).expect("the folder is formatted");
            let mut identity: toml::Table = identity.parse().expect("node.toml is valid");
            identity["version"] = i64::from(version + 1).into();
            identity.remove("separated");
            fs::write(&path, identity.to_string()).expect("write node.toml");
        }
        for node in &mut cluster.nodes {
            node.start(StartMode::Normal);
        }
        for index in 0..count {
            cluster.wait_until_serving(index);
        }
        cluster
    }

    pub fn wait_until_serving(&mut self, node: usize) {
        let description = format!("node {node} serving every partition; see {}", self.folder.display());
        eventually(&description, || {
            let node = &mut self.nodes[node];
            let ended = node.exit_status();
            assert!(ended.is_none(), "{} ended: {}", node.name, node.log());
            let mut client = Client::connect(node.port).ok()?;
            matches!(client.try_call("DBSIZE"), Ok(Value::Integer(_))).then_some(())
        });
    }

    /// Waits until a node's current id is a voter in every partition and no membership change is in progress.
    pub fn wait_until_member(&self, node: usize) {
        let status = self.client(node).call("CONSORT STATUS");
        let id = field(&status, "id");
        let other = (node + 1) % self.nodes.len();
        eventually("the node's membership", || {
            let status = self.client(other).call("CONSORT STATUS");
            let is_member = |partition: &Value| {
                let replica = field(partition, "replica");
                let settled = ["outgoing", "learners"].map(|ids| elements(field(replica, ids)).is_empty());
                settled == [true; 2] && elements(field(partition, "voters")).contains(id)
            };
            elements(field(&status, "partitions")).iter().all(is_member).then_some(())
        });
    }

    /// Waits until each of a node's replicas serves weak reads itself.
    pub fn wait_until_caught_up(&self, node: usize) {
        let is_true = |flag: &Value| matches!(flag, Value::Boolean(true) | Value::Integer(1));
        eventually("the node's replicas catching up", || {
            self.replicas(node).iter().all(|replica| is_true(field(replica, "caught_up"))).then_some(())
        });
    }

    pub fn roles_and_terms(&self, node: usize) -> Vec<[Value; 2]> {
        let role_and_term = |replica: &Value| ["role", "term"].map(|name| field(replica, name).clone());
        self.replicas(node).iter().map(role_and_term).collect()
    }

    pub fn replicas(&self, node: usize) -> Vec<Value> {
        let status = self.client(node).call("CONSORT STATUS");
        let all = ["partitions", "groups"].into_iter().flat_map(|name| elements(field(&status, name)));
        all.map(|group| field(group, "replica").clone()).filter(|replica| *replica != Value::Null).collect()
    }

    pub fn client(&self, node: usize) -> Client {
        self.nodes[node].client()
    }
}
