//! A node as a child process of `consort dev` or `consort verify`.
//!
//! The node stops when its standard input closes, so it does not outlive its parent. It has a process group
//! of its own, so Ctrl-C reaches only the parent.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::{Instant, timeout_at};

#[derive(Debug)]
pub struct NodeProcess {
    child: Child,
    /// Kept apart, because waiting for a child would close it.
    input: Option<ChildStdin>,
}

impl NodeProcess {
    /// The command for [`NodeProcess::start`], to which the caller may add flags and variables.
    pub fn command(binary: &Path, config: &Path) -> Command {
        NodeProcess::subcommand(binary, "server", config)
    }

    /// Like [`NodeProcess::command`], for the process that founds the cluster and then exits.
    pub fn init_command(binary: &Path, config: &Path) -> Command {
        NodeProcess::subcommand(binary, "init", config)
    }

    fn subcommand(binary: &Path, name: &str, config: &Path) -> Command {
        let mut command = Command::new(binary);
        // A node must be configured by its own file: an inherited CONSORT_NAME would apply to all nodes.
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("CONSORT_"))
        {
            command.env_remove(name);
        }
        command.args([name, "--stop-with-stdin", "--config"]).arg(config);
        command
    }

    /// Appends the node's output to `log`.
    pub fn start(command: &mut Command, log: &Path) -> io::Result<NodeProcess> {
        let log = File::options().create(true).append(true).open(log)?;
        let mut child =
            command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log).process_group(0).spawn()?;
        Ok(NodeProcess { input: child.stdin.take(), child })
    }

    /// `None` once its exit has been seen.
    pub fn id(&self) -> Option<u32> {
        self.child.id()
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok()?
    }

    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        let pid = self.id().and_then(|id| Pid::from_raw(id as i32)).ok_or(io::ErrorKind::NotFound)?;
        Ok(kill_process(pid, signal)?)
    }

    /// Begins a graceful stop.
    pub fn request_stop(&mut self) {
        self.input = None;
    }

    pub async fn wait_until(&mut self, deadline: Instant) -> Option<ExitStatus> {
        timeout_at(deadline, self.child.wait()).await.ok()?.ok()
    }

    /// Sends `SIGKILL`, and waits for the exit.
    pub async fn kill(&mut self) {
        // This fails only if the process is already gone.
        let _ = self.child.kill().await;
    }

    pub fn start_kill(&mut self) -> io::Result<()> {
        self.child.start_kill()
    }
}
