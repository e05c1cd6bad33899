//! Clusters of child processes on loopback. A node ends with the test process, which holds its input open.

use std::fs;
use std::ops::{Deref, DerefMut, Range};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use consort_resp::Value;

use crate::client::{elements, field};
use crate::{Client, Daemon, Folder, eventually, free_ports, nodes};

/// The variable that sets how many processors a node assumes, unless its configuration does. The default is
/// one, so that the number of workers does not depend on the machine.
const PROCESSORS: &str = "CLUSTER_TEST_PROCESSORS";

/// Among the flags of [`Node::start`], has the cluster founded once all founders have started. Releases up
/// to 0.5.0 take it as it is, and for later ones the first founder runs `consort init` instead.
pub const FOUND: &str = "--bootstrap";

pub struct Node {
    pub name: String,
    pub host: String,
    pub port: u16,
    pub peer: u16,
    pub config: PathBuf,
    pub environment: Vec<(&'static str, PathBuf)>,
    /// A command that executes the node's command line, which is appended to it.
    pub launcher: Vec<String>,
    /// A change takes effect at the next start.
    pub binary: PathBuf,
    /// Whether the test damages the node's folder. Otherwise a rebuild would hide that the node lost it.
    pub may_rebuild_itself: bool,
    /// The `consort init` of the first of several founders.
    init: Option<Daemon>,
    /// Whether the configuration serves all nodes, and so names neither this node nor its data folder.
    shares_config: bool,
    data: PathBuf,
    daemon: Daemon,
}

impl Node {
    fn new(name: String, host: &str, ports: &[u16], [config, data, log]: [PathBuf; 3]) -> Node {
        let (host, daemon) = (host.to_owned(), Daemon::new(log).without_stdout());
        let (environment, launcher) = Default::default();
        Node {
            name,
            host,
            port: ports[0],
            peer: ports[1],
            config,
            environment,
            launcher,
            binary: crate::binary().into(),
            may_rebuild_itself: false,
            init: None,
            shares_config: false,
            data,
            daemon,
        }
    }

    fn with_own_folder(parent: &Path, index: usize) -> Node {
        let name = format!("n{index}");
        let folder = parent.join(&name);
        fs::create_dir_all(&folder).expect("create a temporary folder");
        let paths = ["consort.toml", "data", "log"].map(|file| folder.join(file));
        Node::new(name, "127.0.0.1", &free_ports(2), paths)
    }

    fn entry(&self) -> String {
        nodes::entry(&self.name, &self.host, self.port, self.peer)
    }

    fn configure(&self, settings: &str) {
        let (name, data) = (&self.name, self.data.display());
        let text = format!("cluster = \"test\"\nname = \"{name}\"\ndata = \"{data}\"\n{settings}");
        fs::write(&self.config, text).expect("write the configuration");
    }

    /// `flags` are those of `consort server`.
    pub fn start(&mut self, flags: &[&str]) {
        assert!(!self.is_started(), "the node is already running");
        let mut flags = flags.to_vec();
        if flags.contains(&FOUND) && (self.binary == crate::binary() || nodes::has_init(&self.binary)) {
            flags.retain(|flag| *flag != FOUND);
            let mut command = self.command("init", &flags);
            self.init.iter_mut().for_each(|init| init.start(&mut command));
        }
        let mut command = self.command("server", &flags);
        self.daemon.start(&mut command);
    }

    /// Runs `consort init` with this node's configuration.
    pub fn init(&self) -> Daemon {
        let log = self.config.with_file_name("init.log");
        let _ = fs::remove_file(&log);
        Daemon::spawn(&mut self.command("init", &[]), log)
    }

    fn command(&self, name: &str, flags: &[&str]) -> Command {
        let mut words: Vec<PathBuf> = self.launcher.iter().map(PathBuf::from).collect();
        words.push(self.binary.clone());
        let mut command = Command::new(&words[0]);
        nodes::clear_settings(command.args(&words[1..]));
        command.args([name, "--stop-with-stdin", "--config"]).arg(&self.config);
        if self.shares_config {
            command.args(["--name", &self.name, "--data"]).arg(&self.data);
        } else if !self.read_config().contains("development.processors") {
            let processors = std::env::var(PROCESSORS).unwrap_or_else(|_| "1".into());
            command.args(["--set", &format!("development.processors={processors}")]);
        }
        command.args(flags).envs(self.environment.iter().cloned()).stdin(Stdio::piped());
        command
    }

    pub fn terminate(&mut self) {
        self.signal("-TERM");
    }

    pub fn data(&self) -> PathBuf {
        self.data.clone()
    }

    fn read_config(&self) -> String {
        fs::read_to_string(&self.config).expect("read the configuration")
    }

    pub fn reconfigure(&self, from: &str, to: &str) {
        let text = self.read_config();
        assert!(text.contains(from), "{from} is not in {text}");
        fs::write(&self.config, text.replace(from, to)).expect("write the configuration");
    }

    /// Connects to the node, waiting until it listens.
    pub fn client(&self) -> Client {
        eventually("a connection", || Client::connect_to(&self.host, self.port).ok())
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

/// Its folder is kept if the test fails.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub folder: Folder,
}

impl Cluster {
    /// Prepares nodes without starting them. `extra` is added to each node's configuration. There are twelve
    /// partitions unless it sets `partitions`; `partitions = "auto"` gives the server's default.
    pub fn prepare(count: usize, extra: &str) -> Cluster {
        let sets_partitions = extra.lines().any(|line| line.starts_with("partitions"));
        let extra = if sets_partitions { extra.to_owned() } else { format!("partitions = 12\n{extra}") };
        let folder = Folder::new("cluster").kept_on_failure();
        let nodes = Vec::from_iter((0..count).map(|index| Node::with_own_folder(&folder, index)));
        let list: String = nodes.iter().map(Node::entry).collect();
        nodes.iter().for_each(|node| node.configure(&format!("{extra}\n{list}")));
        Cluster::with_founders(nodes, count, folder)
    }

    fn with_founders(mut nodes: Vec<Node>, founders: usize, folder: Folder) -> Cluster {
        if founders > 1 {
            nodes[0].init = Some(Daemon::new(folder.join("founding.log")));
        }
        Cluster { nodes, folder }
    }

    /// Prepares nodes of `binary`, named after `numbers`, with fixed ports on an address of their own. They
    /// share one configuration, which lists the first `founders`.
    pub fn of_binary(binary: &Path, numbers: Range<usize>, founders: usize, settings: &str) -> Cluster {
        let (folder, host) = (Folder::new("cluster").kept_on_failure(), nodes::unique_host());
        let nodes = Vec::from_iter(numbers.zip(0..).map(|(number, index)| {
            let name = format!("n{number}");
            let paths = ["consort.toml", &name, &format!("{name}.log")].map(|file| folder.join(file));
            Node {
                binary: binary.into(),
                shares_config: true,
                ..Node::new(name, &host, &[6100 + index, 6200 + index], paths)
            }
        }));
        let list: String = nodes[..founders].iter().map(Node::entry).collect();
        fs::write(&nodes[0].config, format!("{settings}\n{list}")).expect("write the configuration");
        Cluster::with_founders(nodes, founders, folder)
    }

    /// Prepares another node, whose configuration lists only itself. Returns its index.
    pub fn add(&mut self, extra: &str) -> usize {
        let node = Node::with_own_folder(&self.folder, self.nodes.len());
        node.configure(&format!("{extra}\n{}", node.entry()));
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Lists the member `through` in the configuration of `node`, and starts that.
    pub fn join(&mut self, node: usize, through: usize) {
        let (member, node) = (self.nodes[through].entry(), &mut self.nodes[node]);
        let text = node.read_config().replace(&member, "");
        fs::write(&node.config, format!("{text}\n{member}")).expect("write the configuration");
        node.start(&[]);
    }

    pub fn start(count: usize, extra: &str) -> Cluster {
        let mut cluster = Cluster::prepare(count, extra);
        cluster.start_all(&[FOUND]);
        cluster
    }

    /// Starts one founder that admits other nodes.
    pub fn start_joinable(extra: &str) -> Cluster {
        let mut cluster = Cluster::prepare(1, extra);
        let founder = &mut cluster.nodes[0];
        // This name of the loopback address stands for one that other machines can reach.
        let listen = format!("listen.peer = \"127.1:{}\"\ncluster = ", founder.peer);
        founder.reconfigure("cluster = ", &listen);
        founder.init = Some(Daemon::new(cluster.folder.join("founding.log")));
        cluster.start_all(&[FOUND]);
        cluster
    }

    /// For tests without faults, in which a busy machine must cause neither elections nor timeouts.
    pub fn start_with_long_timeouts(count: usize, extra: &str) -> Cluster {
        Cluster::start(
            count,
            &format!("timing.election_timeout = '2s'\ntiming.request_timeout = '30s'\n{extra}"),
        )
    }

    /// Waits until the cluster serves.
    pub fn start_all(&mut self, flags: &[&str]) {
        self.nodes.iter_mut().for_each(|node| node.start(flags));
        (0..self.nodes.len()).for_each(|node| self.wait_until_serving(node));
    }

    pub fn wait_until_serving(&mut self, node: usize) {
        let description = format!("node {node} serving every partition; see {}", self.folder.display());
        eventually(&description, || {
            let node = &mut self.nodes[node];
            let ended = node.exit_status();
            assert!(ended.is_none(), "{} ended: {}", node.name, node.log());
            let mut client = Client::connect_to(&node.host, node.port).ok()?;
            matches!(client.try_call("DBSIZE"), Ok(Value::Integer(_))).then_some(())
        });
        let node = &self.nodes[node];
        assert!(node.may_rebuild_itself || !node.log().contains("in place of its"), "{}", node.log());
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

    /// Waits until a node knows of no moving or incomplete copy. A node forwards the requests for a new
    /// keyspace until its own copy is complete, so a write there does not show that it can serve alone.
    pub fn wait_for_moves(&self, node: usize) {
        let none = Value::Array(Vec::new());
        eventually("the end of all moves", || self.client(node).call("NODE MOVES") == none);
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
