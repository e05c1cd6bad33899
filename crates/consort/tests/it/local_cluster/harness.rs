//! Helpers that run `consort dev` and send commands to its nodes.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use serde::Deserialize;

/// The timeout of all waits. A healthy run needs a small fraction of it, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);

pub struct Folder(PathBuf);

impl Folder {
    pub fn new(name: &str) -> Folder {
        let path = std::env::temp_dir().join(format!("consort-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&path);
        std::fs::create_dir_all(&path).expect("a temporary folder can be created");
        Folder(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// An entry of `nodes.json`.
#[derive(Deserialize)]
pub struct NodeEntry {
    pub name: String,
    pub client: String,
    /// `None` while the node is down.
    pub pid: Option<u32>,
    restart: String,
}

impl NodeEntry {
    pub fn restart(&self) -> Restarted {
        self.restart_with("", Path::new("/dev/null"))
    }

    /// Adds `flags` to the command line, and appends standard error to `log`.
    pub fn restart_with(&self, flags: &str, log: &Path) -> Restarted {
        let log = std::fs::File::options().create(true).append(true).open(log).expect("it is writable");
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec {} {flags}", self.restart)]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        Restarted(command.spawn().expect("starts"))
    }
}

/// A node that was started by hand; killed when dropped.
pub struct Restarted(Child);

impl Restarted {
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Sends `SIGTERM` and returns the exit code.
    pub fn stop(mut self) -> Option<i32> {
        signal("-TERM", self.id());
        self.0.wait().expect("can be waited for").code()
    }
}

impl Drop for Restarted {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A running `consort dev`. It is killed on drop, which also stops its nodes.
pub struct Dev {
    child: Child,
    nodes_json: PathBuf,
}

impl Dev {
    pub fn command(folder: &Folder, base_port: u16, nodes: u16) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_consort"));
        command.args(["dev", "--base-port", &base_port.to_string(), "--nodes", &nodes.to_string()]);
        command.arg("--data").arg(folder.path()).stdin(Stdio::null());
        command
    }

    pub fn start(folder: &Folder, base_port: u16, nodes: u16) -> Dev {
        Dev::run(&mut Dev::command(folder, base_port, nodes), folder)
    }

    pub fn run(command: &mut Command, folder: &Folder) -> Dev {
        Dev::run_in(command, folder.path())
    }

    /// `data` is the folder that the command uses.
    pub fn run_in(command: &mut Command, data: &Path) -> Dev {
        let child = command.stdout(Stdio::null()).spawn().expect("starts");
        Dev { child, nodes_json: data.join("nodes.json") }
    }

    pub fn nodes(&self) -> Option<Vec<NodeEntry>> {
        let text = std::fs::read_to_string(&self.nodes_json).ok()?;
        Some(serde_json::from_str(&text).expect("nodes.json is never partial"))
    }

    pub fn wait_until_ready(&self) -> Vec<NodeEntry> {
        eventually("nodes.json is written", || self.nodes_json.exists());
        self.nodes().expect("nodes.json exists")
    }

    /// Sends `SIGINT` and returns the exit code.
    pub fn stop(mut self) -> Option<i32> {
        signal("-INT", self.child.id());
        self.child.wait().expect("can be waited for").code()
    }

    /// Sends `SIGKILL`, so that the process cannot stop its children.
    pub fn kill(mut self) {
        self.child.kill().expect("runs");
        self.child.wait().expect("can be waited for");
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub fn signal(name: &str, pid: u32) {
    let status = Command::new("kill").args([name, &pid.to_string()]).status().expect("kill is installed");
    assert!(status.success());
}

pub fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TIMEOUT, "timed out waiting until: {description}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Sends a command to a local node. Returns a one-line reply verbatim, a bulk string as `$` followed by its
/// content, or `None` if there is no reply.
pub fn send(port: u16, command: &[&str]) -> Option<String> {
    let stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(10))).ok()?;
    let mut request = format!("*{}\r\n", command.len());
    command.iter().for_each(|word| request.push_str(&format!("${}\r\n{word}\r\n", word.len())));
    (&stream).write_all(request.as_bytes()).ok()?;
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    reader.read_line(&mut line).ok()?;
    let line = line.strip_suffix("\r\n")?;
    match line.strip_prefix('$') {
        Some("-1") | None => Some(line.to_string()),
        Some(length) => {
            let mut content = vec![0; length.parse().ok()?];
            reader.read_exact(&mut content).ok()?;
            Some(format!("${}", String::from_utf8(content).ok()?))
        }
    }
}

/// Finds a base port below the ephemeral range with enough free ports for `nodes` nodes.
pub fn free_base_port(nodes: u16) -> u16 {
    // Concurrent tests of one process must not start at the same range: it stays free until its nodes start.
    static CALLS: AtomicU16 = AtomicU16::new(0);
    let begin = std::process::id() as u16 % 900 + CALLS.fetch_add(7, Ordering::Relaxed);
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    // Check the control port, and each node's client, peer and HTTP ports.
    let all_free = |base: &u16| {
        is_free(base + 2000)
            && (1..=nodes).all(|i| [0, 1000, 2000].iter().all(|offset| is_free(base + offset + i)))
    };
    (0..900).map(|i| 12_000 + (begin + i) % 900 * 20).find(all_free).expect("a port range is free")
}
