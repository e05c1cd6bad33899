//! Runs the nodes as child processes.

use std::process::ExitStatus;
use std::time::Duration;

use consort_client::node_process::NodeProcess;

use super::layout::{Layout, NodeLayout};

const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The child processes, in node order.
#[derive(Debug)]
pub struct Children {
    children: Vec<(String, NodeProcess)>,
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
        child.exit_status().map(ChildState::Exited).or(child.id().map(ChildState::Running))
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
            child.request_stop();
        }
        let deadline = tokio::time::Instant::now() + STOP_TIMEOUT;
        let mut killed = Vec::new();
        for (name, child) in &mut self.children {
            if child.wait_until(deadline).await.is_none() {
                child.kill().await;
                killed.push(name.clone());
            }
        }
        killed
    }
}

fn start(layout: &Layout, node: &NodeLayout) -> Result<NodeProcess, String> {
    NodeProcess::start(NodeProcess::command(&layout.program, &node.config()).arg("--bootstrap"), &node.log())
        .map_err(|error| format!("cannot start {}: {error}", node.name))
}
