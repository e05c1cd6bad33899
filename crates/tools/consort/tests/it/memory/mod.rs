//! The memory of real nodes, as the system sees it.
//!
//! A capped node gets a cgroup of its own below the test's. Where the test may not create one, it sets the
//! `maxmemory` that the cap would give and checks the peak resident set instead.
#![allow(clippy::disallowed_methods)]

mod absence;
mod clients;
mod defrag;
mod survival;
mod waiting;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consort_testing::{FOUND, Folder, Node, Wait};

const CAP_BYTES: u64 = 400 << 20;
const NODES: usize = 3;
/// Well below the speed at which a peer sends a copy.
const SLOW_DISK_BYTES_PER_SECOND: u64 = 25 << 20;

struct Cgroup(PathBuf);

impl Cgroup {
    /// The path of a group below the test's own: in the controller's hierarchy, or else in the unified one.
    fn path(controller: &str, name: &str) -> Option<PathBuf> {
        let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
        let own = |marker: &str| groups.lines().find_map(|line| Some(line.split_once(marker)?.1));
        let parent = match own(&format!(":{controller}:")) {
            Some(group) => format!("/sys/fs/cgroup/{controller}{group}"),
            None => format!("/sys/fs/cgroup{}", own("0::")?),
        };
        Some(Path::new(&parent).join(name))
    }

    /// Sets a limit, which is given as the file and value for each cgroup version.
    fn create(controller: &str, name: &str, limits: [(&str, String); 2]) -> Option<Cgroup> {
        let group = Cgroup(Cgroup::path(controller, name)?);
        fs::create_dir_all(&group.0).ok()?;
        let (file, value) = limits.into_iter().find(|(file, _)| group.0.join(file).exists())?;
        fs::write(group.0.join(file), value).ok().map(|()| group)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

struct Cluster {
    nodes: Vec<Node>,
    folder: Folder,
    cgroups: [Option<Cgroup>; NODES],
    slow_disk: Option<Cgroup>,
    is_capped: bool,
}

impl Cluster {
    fn start() -> Cluster {
        Cluster::launch(NODES, "partitions = 12", true)
    }

    /// Returns once all nodes serve.
    fn uncapped(count: usize, settings: &str) -> Cluster {
        let cluster = Cluster::launch(count, settings, false);
        (0..count).for_each(|node| cluster.eventually("a read", || cluster.call::<()>(node, "DBSIZE")));
        cluster
    }

    fn launch(count: usize, settings: &str, is_capped: bool) -> Cluster {
        let consort_testing::Cluster { nodes, folder } =
            consort_testing::Cluster::of_binary(crate::binary(), 0..NODES, count, settings);
        let name = folder.file_name().unwrap().display().to_string();
        let cap = || ["memory.limit_in_bytes", "memory.max"].map(|file| (file, CAP_BYTES.to_string()));
        let cgroups = std::array::from_fn(|node| {
            is_capped.then(|| Cgroup::create("memory", &format!("{name}-{node}"), cap()))?
        });
        let mut cluster = Cluster { nodes, folder, cgroups, slow_disk: None, is_capped };
        (0..count).for_each(|node| cluster.start_node(node));
        cluster
    }

    fn start_node(&mut self, node: usize) {
        let (group, node) = (&self.cgroups[node], &mut self.nodes[node]);
        if let Some(Cgroup(path)) = group {
            let script = r#"echo $$ > "$0/cgroup.procs" && exec "$@""#;
            node.launcher = ["sh", "-c", script, path.to_str().unwrap()].map(String::from).into();
        } else if self.is_capped {
            println!("no cgroup can be created: checking the peak resident set instead");
            node.environment = vec![("CONSORT_MAXMEMORY", (CAP_BYTES / 2).to_string().into())];
        }
        node.start(&[FOUND, "--set", "development.processors=1"]);
    }

    /// Throttles the writes of a running node, where the system allows it.
    fn slow_down_disk(&mut self, node: usize) {
        let device = fs::metadata(self.folder.path()).unwrap().dev();
        let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        let limits = [
            ("blkio.throttle.write_bps_device", format!("{device} {SLOW_DISK_BYTES_PER_SECOND}")),
            ("io.max", format!("{device} wbps={SLOW_DISK_BYTES_PER_SECOND}")),
        ];
        // In the unified hierarchy this names the group that already caps the node's memory.
        let name = format!("{}-{node}", self.folder.file_name().unwrap().display());
        self.slow_disk = Cgroup::create("blkio", &name, limits);
        let pid = self.nodes[node].pid().to_string();
        if self.slow_disk.as_ref().is_none_or(|group| fs::write(group.0.join("cgroup.procs"), pid).is_err()) {
            println!("the disk cannot be throttled: the node catches up at full speed");
        }
    }

    fn address(&self, node: usize) -> String {
        format!("{}:{}", self.nodes[node].host, self.nodes[node].port)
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
        let info: String = self.call(node, "INFO clients memory stats consort")?;
        info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.parse().ok())
    }

    /// A size that the kernel reports for a node, which must be running.
    fn status_bytes(&self, node: usize, field: &str) -> u64 {
        let pid = self.nodes[node].pid();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let size = status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().nth(1));
        size.unwrap_or_else(|| panic!("node {node} died")).parse::<u64>().unwrap() << 10
    }

    /// The peak resident set of a node, which must be below its cap.
    fn peak_bytes(&self, node: usize) -> u64 {
        let peak = self.status_bytes(node, "VmHWM");
        assert!(!self.is_capped || peak <= CAP_BYTES, "node {node} used {peak} bytes");
        peak
    }

    fn eventually<T>(&self, description: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
        Wait { timeout_secs: 180, pause_ms: 10 }.until(description, || {
            let result = attempt();
            for node in (0..NODES).filter(|node| self.nodes[*node].is_started()) {
                self.peak_bytes(node);
            }
            result
        })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (0..NODES).for_each(|node| self.nodes[node].kill());
        (0..NODES).for_each(|node| drop(fs::remove_dir_all(self.nodes[node].data())));
    }
}
