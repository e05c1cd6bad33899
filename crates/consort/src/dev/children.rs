//! Runs the nodes as child processes.

use std::fs::OpenOptions;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::process::{Child, Command};

use super::layout::{Layout, NodeLayout};

const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The child processes, in node order.
#[derive(Debug)]
pub struct Children {
    children: Vec<(String, Child)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChildState {
    /// Running, with this process id.
    Running(u32),
    Exited(ExitStatus),
}

impl Children {
    /// On failure, the children already started stop when their stdin closes.
    pub fn start(layout: &Layout) -> Result<Children, String> {
        let start = |node: &NodeLayout| Ok((node.name.clone(), start(layout, node)?));
        Ok(Children { children: layout.nodes.iter().map(start).collect::<Result<_, String>>()? })
    }

    pub fn state(&mut self, index: usize) -> Option<ChildState> {
        let (_, child) = self.children.get_mut(index)?;
        match (child.try_wait(), child.id()) {
            (Ok(Some(status)), _) => Some(ChildState::Exited(status)),
            (_, Some(pid)) => Some(ChildState::Running(pid)),
            _ => None,
        }
    }

    pub fn kill(&mut self, index: usize) -> Result<(), String> {
        match self.state(index) {
            Some(ChildState::Running(_)) => {}
            _ => return Err("the node is not running, or was started externally".into()),
        }
        let (name, child) = &mut self.children[index];
        child.start_kill().map_err(|error| format!("cannot kill {name}: {error}"))
    }

    pub fn restart(&mut self, layout: &Layout, index: usize) -> Result<(), String> {
        if matches!(self.state(index), Some(ChildState::Running(_))) {
            return Err("the node is already running".into());
        }
        self.children[index].1 = start(layout, &layout.nodes[index])?;
        Ok(())
    }

    /// Stops all running children gracefully by closing their stdin. Returns the names of the nodes that had
    /// to be killed.
    pub async fn stop(mut self) -> Vec<String> {
        for (_, child) in &mut self.children {
            drop(child.stdin.take());
        }
        let deadline = tokio::time::Instant::now() + STOP_TIMEOUT;
        let mut killed = Vec::new();
        for (name, child) in &mut self.children {
            if tokio::time::timeout_at(deadline, child.wait()).await.is_err() {
                let _ = child.kill().await;
                killed.push(name.clone());
            }
        }
        killed
    }
}

fn start(layout: &Layout, node: &NodeLayout) -> Result<Child, String> {
    let failed = |error: std::io::Error| format!("cannot start {}: {error}", node.name);
    let log = OpenOptions::new().create(true).append(true).open(node.log()).map_err(failed)?;
    let error_log = log.try_clone().map_err(failed)?;
    let mut command = Command::new(&layout.program);
    // A node must be configured by its own file: an inherited CONSORT_NAME would apply to all nodes.
    let variables = std::env::vars_os().map(|(name, _)| name);
    variables.filter(|name| name.to_string_lossy().starts_with("CONSORT_")).for_each(|name| {
        command.env_remove(name);
    });
    command
        .args(["server", "--bootstrap", "--stop-with-stdin", "--config"])
        .arg(node.config())
        .stdin(Stdio::piped())
        .stdout(log)
        .stderr(error_log)
        .process_group(0)
        .spawn()
        .map_err(failed)
}
