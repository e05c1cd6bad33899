//! Nodes with default settings under a hard memory cap.
//!
//! Each node gets a cgroup of its own below the test's. Where the test may not create one, it sets the
//! `maxmemory` that the cap would give and checks the peak resident set instead.
#![allow(clippy::disallowed_methods)]

mod survival;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const CAP_BYTES: u64 = 400 << 20;
const NODES: usize = 3;

struct Cgroup(PathBuf);

impl Cgroup {
    fn create(name: &str) -> Option<Cgroup> {
        let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
        let own = |marker: &str| groups.lines().find_map(|line| Some(line.split_once(marker)?.1));
        let (parent, file) = match own(":memory:") {
            Some(group) => (format!("/sys/fs/cgroup/memory{group}"), "memory.limit_in_bytes"),
            None => (format!("/sys/fs/cgroup{}", own("0::")?), "memory.max"),
        };
        let path = Path::new(&parent).join(name);
        fs::create_dir(&path).ok()?;
        let group = Cgroup(path);
        let limit = group.0.join(file);
        (limit.exists() && fs::write(limit, CAP_BYTES.to_string()).is_ok()).then_some(group)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

struct Cluster {
    folder: PathBuf,
    /// A unique loopback address, so that the fixed ports do not collide with other tests.
    host: String,
    children: [Option<Child>; NODES],
    cgroups: [Option<Cgroup>; NODES],
}

impl Cluster {
    fn start(number: u8) -> Cluster {
        let process = std::process::id();
        let name = format!("consort-memory-{process}-{number}");
        let host = format!("127.{}.{}.{number}", 1 + process / 256 % 254, process % 256);
        let cgroups = std::array::from_fn(|node| Cgroup::create(&format!("{name}-{node}")));
        let folder = std::env::temp_dir().join(name);
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).unwrap();
        let entry = |node| {
            format!(
                "[[nodes]]\nname = \"n{node}\"\nclient = \"{host}:640{node}\"\npeer = \"{host}:650{node}\"\n"
            )
        };
        let nodes: String = (0..NODES).map(entry).collect();
        fs::write(folder.join("consort.toml"), format!("partitions = 12\n{nodes}")).unwrap();
        let mut cluster = Cluster { folder, host, children: Default::default(), cgroups };
        (0..NODES).for_each(|node| cluster.start_node(node));
        cluster
    }

    fn start_node(&mut self, node: usize) {
        let mut command = Command::new("sh");
        match &self.cgroups[node] {
            Some(group) => command.args(["-c", r#"echo $$ > "$0/cgroup.procs" && exec "$@""#]).arg(&group.0),
            None => {
                println!("no cgroup can be created: checking the peak resident set instead");
                command
                    .args(["-c", r#"exec "$@""#, "sh"])
                    .env("CONSORT_MAXMEMORY", (CAP_BYTES / 2).to_string())
            }
        };
        let name = format!("n{node}");
        let log = fs::File::options().create(true).append(true).open(self.folder.join(format!("{name}.log")));
        command.args([env!("CARGO_BIN_EXE_consort"), "server", "--bootstrap", "--stop-with-stdin"]);
        command
            .args(["--config", "consort.toml", "--name", &name, "--data", &name])
            .current_dir(&self.folder);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log.unwrap()).spawn();
        self.children[node] = Some(child.expect("the binary starts"));
    }

    fn kill(&mut self, node: usize) {
        if let Some(mut child) = self.children[node].take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn address(&self, node: usize) -> String {
        format!("{}:640{node}", self.host)
    }

    fn connect(&self, node: usize) -> Option<redis::Connection> {
        let client = redis::Client::open(format!("redis://{}/", self.address(node))).ok()?;
        let connection = client.get_connection().ok()?;
        connection.set_read_timeout(Some(Duration::from_secs(60))).ok()?;
        Some(connection)
    }

    fn call<T: redis::FromRedisValue>(&self, node: usize, command: &str) -> Option<T> {
        redis::Cmd::new().arg(command.split(' ').collect::<Vec<_>>()).query(&mut self.connect(node)?).ok()
    }

    fn info(&self, node: usize, field: &str) -> Option<u64> {
        let info: String = self.call(node, "INFO memory stats")?;
        info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.parse().ok())
    }

    /// The peak resident set of a node, which must be running and below the cap.
    fn peak_bytes(&self, node: usize) -> u64 {
        let pid = self.children[node].as_ref().expect("the node was started").id();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
        let peak = peak.unwrap_or_else(|| panic!("node {node} died")).parse::<u64>().unwrap() << 10;
        assert!(peak <= CAP_BYTES, "node {node} used {peak} bytes");
        peak
    }

    fn eventually<T>(&self, description: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
        let deadline = Instant::now() + Duration::from_secs(180);
        loop {
            let result = attempt();
            for node in (0..NODES).filter(|node| self.children[*node].is_some()) {
                self.peak_bytes(node);
            }
            if let Some(value) = result {
                return value;
            }
            assert!(Instant::now() < deadline, "timed out waiting for {description}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (0..NODES).for_each(|node| self.kill(node));
        (0..NODES).for_each(|node| drop(fs::remove_dir_all(self.folder.join(format!("n{node}")))));
        match std::thread::panicking() {
            true => eprintln!("the logs are in {}", self.folder.display()),
            false => drop(fs::remove_dir_all(&self.folder)),
        }
    }
}
