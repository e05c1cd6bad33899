//! Helpers that run `consort dev` and send commands to its nodes.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use consort_resp::Value;
use consort_testing::{Client, Process, Wait};
pub use consort_testing::{Folder, free_base_port, signal};
use serde::Deserialize;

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
    pub fn read_all(data: &Path) -> Option<Vec<NodeEntry>> {
        let text = std::fs::read_to_string(data.join("nodes.json")).ok()?;
        Some(serde_json::from_str(&text).expect("nodes.json is never partial"))
    }

    pub fn restart(&self) -> Process {
        self.restart_with("", Path::new("/dev/null"))
    }

    /// Adds `flags` to the command line, and appends standard error to `log`.
    pub fn restart_with(&self, flags: &str, log: &Path) -> Process {
        let log = std::fs::File::options().create(true).append(true).open(log).expect("it is writable");
        let mut command = Command::new("sh");
        consort_testing::nodes::clear_settings(&mut command);
        command.args(["-c", &format!("exec {} {flags}", self.restart)]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        Process::spawn(&mut command)
    }
}

/// A running `consort dev`. It is killed on drop, which also stops its nodes.
pub struct Dev {
    child: Process,
    data: PathBuf,
}

impl Dev {
    pub fn command(folder: &Folder, base_port: u16, nodes: u16) -> Command {
        let mut command = crate::command();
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
        let child = Process::spawn(command.stdout(Stdio::null()));
        Dev { child, data: data.to_owned() }
    }

    pub fn nodes(&self) -> Option<Vec<NodeEntry>> {
        NodeEntry::read_all(&self.data)
    }

    pub fn wait_until_ready(&self) -> Vec<NodeEntry> {
        eventually("nodes.json is written", || self.nodes().is_some());
        self.nodes().expect("nodes.json exists")
    }

    /// Sends `SIGINT` and returns the exit code.
    pub fn stop(self) -> Option<i32> {
        self.child.stop("-INT")
    }

    /// Sends `SIGKILL`, so that the process cannot stop its children.
    pub fn kill(mut self) {
        self.child.kill();
    }
}

/// A healthy run needs a small fraction of this timeout, even on a busy machine.
#[track_caller]
pub fn eventually(description: &str, condition: impl FnMut() -> bool) {
    Wait { timeout_secs: 90, pause_ms: 20 }.until(description, condition);
}

/// Sends a command to a local node. Returns a one-line reply verbatim, a bulk string as `$` followed by its
/// content, or `None` if there is no reply.
pub fn send(port: u16, command: &[&str]) -> Option<String> {
    let stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(10))).ok()?;
    Some(match Client::over(stream).try_call_args(command).ok()? {
        Value::Simple(text) => format!("+{text}"),
        Value::Error(text) => format!("-{text}"),
        Value::Integer(number) => format!(":{number}"),
        Value::Null => "$-1".into(),
        Value::Bulk(content) => format!("${}", std::str::from_utf8(&content).ok()?),
        other => format!("{other:?}"),
    })
}
