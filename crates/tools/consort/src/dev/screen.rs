//! The output of `consort dev`: a table that is refreshed in place on a terminal, otherwise one line per
//! change.

use std::io::Write;

use consort_resp::Printable;

use super::layout::{Layout, NodeLayout};
use super::watch::{NodeView, State, Watch};
use crate::ctl::table;

#[derive(Debug)]
pub struct Screen {
    terminal: bool,
    /// The number of table lines currently on the terminal.
    table_height: usize,
    /// The last line printed for each node.
    last_lines: Vec<String>,
    ready: bool,
}

impl Screen {
    /// `terminal` is whether the cursor can be moved.
    pub fn new(terminal: bool) -> Screen {
        Screen { terminal, table_height: 0, last_lines: Vec::new(), ready: false }
    }

    /// Prints lines that the next refresh does not overwrite.
    pub fn print(&mut self, lines: &[String]) {
        let mut out = String::new();
        for line in lines {
            out.push_str(&Printable(line).to_string());
            out.push('\n');
        }
        self.table_height = 0;
        write_stdout(&out);
    }

    pub fn show(&mut self, layout: &Layout, watch: &Watch) {
        if self.terminal {
            self.table_height = crate::terminal::redraw(self.table_height, &lines(layout, watch));
        } else {
            self.print_changes(layout, watch);
        }
        self.ready = watch.is_ready();
    }

    fn print_changes(&mut self, layout: &Layout, watch: &Watch) {
        let current: Vec<String> =
            layout.nodes.iter().zip(watch.nodes()).map(|(node, view)| status_line(node, view)).collect();
        let mut out = String::new();
        for (index, line) in current.iter().enumerate() {
            if self.last_lines.get(index) != Some(line) {
                out.push_str(&Printable(line).to_string());
                out.push('\n');
            }
        }
        if watch.is_ready() && !self.ready {
            out.push_str("ready: every partition has a leader and serves requests\n");
        }
        self.last_lines = current;
        if !out.is_empty() {
            write_stdout(&out);
        }
    }
}

/// Ignores errors: the cluster keeps running if the terminal is gone.
fn write_stdout(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

fn describe(state: &State) -> String {
    match state {
        State::Starting => "starting".into(),
        State::Up => "up".into(),
        State::External => "running externally".into(),
        State::Unresponsive => "not responding".into(),
        State::Down(reason) => format!("down ({reason})"),
    }
}

fn status_line(node: &NodeLayout, view: &NodeView) -> String {
    let pid = view.pid.map(|pid| format!(", pid {pid}")).unwrap_or_default();
    let leads = view.status.as_ref().map_or(String::new(), |status| {
        let led = status.led_partitions();
        format!(", leads {} ({})", led.len(), table::ranges(&led))
    });
    format!("{} at {}: {}{pid}{leads}", node.name, node.client(), describe(&view.state))
}

/// The table, followed by restart instructions for nodes that are down.
fn lines(layout: &Layout, watch: &Watch) -> Vec<String> {
    let rows: Vec<Vec<String>> =
        layout.nodes.iter().zip(watch.nodes()).map(|(node, view)| row(node, view)).collect();
    let mut lines =
        table::table(&["NODE", "CLIENTS AT", "PID", "STATE", "KEYS", "OPS/S", "MEMORY", "LEADS"], &rows);
    lines.push(String::new());
    if !watch.is_ready() {
        lines.push("waiting until every partition has a leader and serves requests".into());
    }
    for (node, view) in layout.nodes.iter().zip(watch.nodes()) {
        if matches!(view.state, State::Down(_)) {
            lines.push(format!("{} is down; see {}", node.name, node.log().display()));
            lines.push(format!("  restart it with: {}", node.restart));
        }
    }
    lines.push("Ctrl-C stops all nodes and keeps the data".into());
    lines
}

fn row(node: &NodeLayout, view: &NodeView) -> Vec<String> {
    let pid = view.pid.map_or("-".into(), |pid| pid.to_string());
    let mut row = vec![node.name.clone(), node.client(), pid, describe(&view.state)];
    match &view.status {
        Some(status) => {
            let led = status.led_partitions();
            row.push(status.counter("keys").to_string());
            row.push(view.rate.to_string());
            row.push(table::bytes(status.counter("memory_bytes")));
            row.push(match led.len() {
                0 => "nothing".into(),
                count => format!("{count} ({})", table::ranges(&led)),
            });
        }
        None => row.extend(["-", "-", "-", "-"].map(str::to_string)),
    }
    row
}
