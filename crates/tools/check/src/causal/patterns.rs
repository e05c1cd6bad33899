//! Detects the bad patterns of causal consistency.

use super::order::{Cycle, Order, OrderError, shortest_path, topological_sort};
use crate::finding::Finding;
use crate::values::{Registers, Source, Values};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Causal consistency (CC): a session keeps observing the writes it has seen, and their dependencies.
    Causal,
    /// Causal convergence (CCv, "causal+"): all sessions also agree on the winner of concurrent writes.
    Convergent,
}

pub fn causal(history: &Registers, level: Level) -> Finding {
    let order = match Values::new(history).map_err(OrderError::InvalidHistory).and_then(Order::new) {
        Ok(order) => order,
        Err(error) => return error.finding(history),
    };
    let writes = order.writes();
    let mut conflicts = Vec::new();
    for &read in &order.included {
        let Some(source) = order.values.source(read) else { continue };
        let clock = order.clock(read);
        for (session, positions) in &writes[order.values.keys[read] as usize] {
            let seen = positions.partition_point(|(position, _)| *position <= clock[*session as usize]);
            // Each session's last write in the reader's past rules out all that its earlier ones do.
            let Some(&(_, newer)) = seen.checked_sub(1).and_then(|last| positions.get(last)) else {
                continue;
            };
            match source {
                Source::Initial => return init_read(&order, newer, read),
                Source::Write(write) if order.precedes(write, newer) => {
                    return co_read(&order, write, newer, read);
                }
                Source::Write(write) if write != newer => conflicts.push((newer, write)),
                Source::Write(_) | Source::ThinAir => {}
            }
        }
    }
    if level == Level::Causal {
        return Finding::Valid;
    }
    let edges: Vec<(usize, usize)> = order.edges().chain(conflicts.iter().copied()).collect();
    match topological_sort(&order.included, &edges) {
        Ok(_) => Finding::Valid,
        Err(Cycle(cycle)) => {
            let steps = format_operations(&order.values, &cycle);
            let text = format!("no order of the writes is consistent with the observed winners:\n{steps}");
            Finding::invalid("cyclic conflicts", cycle, text)
        }
    }
}

impl OrderError {
    pub(super) fn finding(self, history: &Registers) -> Finding {
        match self {
            OrderError::InvalidHistory(invalid) => Finding::Unknown(invalid.to_string()),
            OrderError::ThinAir(read) => {
                let text = format!("{}: this value was never written", line(history.operations(), read));
                Finding::invalid("thin air read", vec![read], text)
            }
            OrderError::Cycle(Cycle(cycle)) => {
                let lines: Vec<String> =
                    cycle.iter().map(|&index| line(history.operations(), index)).collect();
                let text = format!(
                    "each of these depends on the previous one, and the first on the last:\n  {}",
                    lines.join("\n  ")
                );
                Finding::invalid("cyclic causality", cycle, text)
            }
        }
    }
}

fn init_read(order: &Order<'_>, newer: usize, read: usize) -> Finding {
    let edges: Vec<_> = order.edges().collect();
    let chain = shortest_path(&edges, newer, read).unwrap_or_else(|| vec![newer, read]);
    let text = format!(
        "the read returned no value, although a write causally precedes it:\n{}",
        format_operations(&order.values, &chain)
    );
    Finding::invalid("write co init read", chain, text)
}

fn co_read(order: &Order<'_>, older: usize, newer: usize, read: usize) -> Finding {
    let edges: Vec<_> = order.edges().collect();
    let mut chain = shortest_path(&edges, older, newer).unwrap_or_else(|| vec![older, newer]);
    chain.extend(shortest_path(&edges, newer, read).unwrap_or_else(|| vec![newer, read]).into_iter().skip(1));
    let text = format!(
        "the last read returned the first write's value, although a write that replaced it causally \
         precedes the read:\n{}",
        format_operations(&order.values, &chain)
    );
    Finding::invalid("write co read", chain, text)
}

pub(super) fn format_operations(values: &Values<'_>, operations: &[usize]) -> String {
    let lines: Vec<String> =
        operations.iter().map(|&index| format!("  {}", line(values.operations, index))).collect();
    lines.join("\n")
}

fn line(operations: &[crate::values::RegisterOperation], index: usize) -> String {
    crate::linearizable::operation_line::<crate::model::Register>(&operations[index], true)
}
