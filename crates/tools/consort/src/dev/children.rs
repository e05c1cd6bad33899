//! Runs the nodes as child processes.

use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use consort_client::node_process::NodeProcess;

use super::layout::{Layout, NodeLayout};

const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The child processes, in node order.
#[derive(Debug)]
pub struct Children {
    children: Vec<(String, NodeProcess)>,
    /// Founds the cluster, unless it exists.
    _init: NodeProcess,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChildState {
    /// Running, with this process id.
    Running(u32),
    Exited(ExitStatus),
}

impl Children {
    /// On failure, the children already started stop when their stdin closes.
    pub fn start(layout: &Layout) -> Result<Children> {
        let start = |node: &NodeLayout| Ok((node.name.clone(), start(layout, node)?));
        let children = layout.nodes.iter().map(start).collect::<Result<_>>()?;
        let config = layout.nodes[0].config();
        let mut init = NodeProcess::init_command(&layout.program, &config);
        let init = NodeProcess::start(&mut init, &config.with_file_name("init.log"));
        Ok(Children { children, _init: init.context("cannot start consort init")? })
    }

    pub fn state(&mut self, index: usize) -> Option<ChildState> {
        let (_, child) = self.children.get_mut(index)?;
        child.exit_status().map(ChildState::Exited).or(child.id().map(ChildState::Running))
    }

    pub fn kill(&mut self, index: usize) -> Result<()> {
        match self.state(index) {
            Some(ChildState::Running(_)) => {}
            _ => bail!("the node is not running, or was started externally"),
        }
        let (name, child) = &mut self.children[index];
        child.start_kill().with_context(|| format!("cannot kill {name}"))
    }

    pub fn restart(&mut self, layout: &Layout, index: usize) -> Result<()> {
        if matches!(self.state(index), Some(ChildState::Running(_))) {
            bail!("the node is already running");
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

fn start(layout: &Layout, node: &NodeLayout) -> Result<NodeProcess> {
    NodeProcess::start(&mut NodeProcess::command(&layout.program, &node.config()), &node.log())
        .with_context(|| format!("cannot start {}", node.name))
}
