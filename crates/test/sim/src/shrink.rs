//! Minimises a failing scenario while preserving its failure.
//!
//! Faults are removed in ever smaller groups (ddmin: Zeller and Hildebrandt, "Simplifying and isolating
//! failure-inducing input", 2002). Everything else is then simplified one thing at a time: a shorter run,
//! fewer clients and nodes, a clean network, fewer kinds of operation. This repeats until nothing more can be
//! removed.
//!
//! Any removal changes what happens afterwards, so a failure may disappear even though its causes remain.
//! Each candidate is therefore tried with several seeds, and the failing one is kept.

use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::oracle::Violation;
use crate::run::run;
use crate::scenario::{PlannedFault, Scenario};

#[derive(Clone, Copy, Debug)]
pub struct ShrinkBudget {
    pub runs: usize,
    /// The number of seeds tried for each candidate.
    pub tries: u64,
}

impl Default for ShrinkBudget {
    fn default() -> Self {
        ShrinkBudget { runs: 1500, tries: 4 }
    }
}

/// Returns a minimal scenario with the same failure, named in [`Scenario::alarm`], or `None` if it passes.
/// `progress` receives the number of runs so far and of faults left.
pub fn shrink(
    scenario: &Scenario,
    budget: ShrinkBudget,
    mut progress: impl FnMut(usize, usize),
) -> Option<Scenario> {
    let violation = run(scenario, false).violation?;
    let alarm = Some(violation.oracle.to_owned());
    let mut search = Search {
        best: Scenario { alarm, ..scenario.clone() },
        signature: signature(&violation),
        budget,
        runs: 1,
        progress: &mut progress,
    };
    loop {
        let before = search.best.clone();
        search.remove_faults();
        search.simplify();
        if search.best == before || search.is_exhausted() {
            return Some(search.best);
        }
    }
}

/// Identifies a failure by its oracle and, for a panic, by the start of its message without digits.
fn signature(violation: &Violation) -> String {
    let words = violation.text.lines().next().unwrap_or_default();
    let words = words.chars().filter(|letter| !letter.is_ascii_digit()).take(30);
    match violation.oracle {
        "panic" => format!("panic: {}", words.collect::<String>()),
        oracle => oracle.to_owned(),
    }
}

struct Search<'a> {
    best: Scenario,
    signature: String,
    budget: ShrinkBudget,
    runs: usize,
    progress: &'a mut dyn FnMut(usize, usize),
}

impl Search<'_> {
    fn is_exhausted(&self) -> bool {
        self.runs >= self.budget.runs
    }

    /// Adopts the candidate if it fails in the same way.
    fn accept(&mut self, candidate: Scenario) -> bool {
        if candidate == self.best {
            return false;
        }
        for attempt in 0..self.budget.tries {
            if self.is_exhausted() {
                return false;
            }
            let candidate = Scenario { chance: self.best.chance.wrapping_add(attempt), ..candidate.clone() };
            let outcome = run(&candidate, false);
            self.runs += 1;
            (self.progress)(self.runs, self.best.faults.len());
            if outcome.violation.is_some_and(|violation| signature(&violation) == self.signature) {
                self.best = candidate;
                // Drop the faults scheduled after the failure.
                let end = outcome.simulated_ns;
                self.best.faults.retain(|planned| planned.at <= end);
                return true;
            }
        }
        false
    }

    fn try_with(&mut self, change: impl FnOnce(&mut Scenario)) -> bool {
        let mut candidate = self.best.clone();
        change(&mut candidate);
        self.accept(candidate)
    }

    fn remove_faults(&mut self) {
        let mut size = self.best.faults.len().div_ceil(2);
        while size > 0 && !self.is_exhausted() {
            let mut from = 0;
            while from < self.best.faults.len() {
                let to = (from + size).min(self.best.faults.len());
                let removed = self.try_with(|scenario| drop(scenario.faults.drain(from..to)));
                if !removed {
                    from = to;
                }
            }
            size = if size == 1 { 0 } else { size.div_ceil(2) };
        }
    }

    fn simplify(&mut self) {
        self.end_early();
        for clients in [1, 2, 3, 4] {
            if clients < self.best.clients && self.try_with(|scenario| scenario.clients = clients) {
                break;
            }
        }
        self.try_with(|scenario| scenario.partitions = 1);
        for nodes in [3, 4] {
            if nodes < self.best.nodes
                && self.best.regions.is_none()
                && self.best.promises.is_none()
                && self.try_with(|scenario| scenario.limit_nodes(nodes))
            {
                break;
            }
        }
        self.try_with(|scenario| {
            let network = &mut scenario.network;
            (network.loss_per_mille, network.duplicate_per_mille, network.late_per_mille) = (0, 0, 0);
            network.ordered = true;
        });
        self.try_with(|scenario| scenario.sync_time.fill((100_000, 300_000)));
        self.try_with(|scenario| scenario.wall_trusted = true);
        self.try_with(|scenario| scenario.workload.token_per_mille = 0);
        self.try_with(|scenario| scenario.workload.queue_per_mille = 0);
        for kind in 0..self.best.workload.weights.len() {
            let others = |weights: &[u32]| weights.iter().filter(|&&weight| weight > 0).count() > 1;
            if self.best.workload.weights[kind] > 0 && others(&self.best.workload.weights) {
                self.try_with(|scenario| scenario.workload.weights[kind] = 0);
            }
        }
        for index in 0..self.best.faults.len() {
            self.shorten(index);
        }
    }

    fn end_early(&mut self) {
        let last = self.best.faults.iter().map(|planned| planned.at).max().unwrap_or(0);
        for after in [0, SECOND / 2, 2 * SECOND, 6 * SECOND] {
            let end = last + after;
            if end < self.best.breaks_until && self.try_with(|scenario| scenario.breaks_until = end) {
                return;
            }
        }
    }

    fn shorten(&mut self, index: usize) {
        if index >= self.best.faults.len() {
            return;
        }
        let lasts = self.best.faults[index].lasts;
        for shorter in [0, lasts / 4, lasts / 2, round(lasts)] {
            let change = |scenario: &mut Scenario| scenario.faults[index].lasts = shorter;
            if shorter < lasts && self.try_with(change) {
                break;
            }
        }
        self.try_with(|scenario| {
            let PlannedFault { at, .. } = &mut scenario.faults[index];
            *at = round(*at);
        });
    }
}

fn round(time: TrueTime) -> TrueTime {
    time / (10 * MILLISECOND) * (10 * MILLISECOND)
}

impl Scenario {
    fn limit_nodes(&mut self, nodes: usize) {
        self.nodes = nodes;
        self.founders = self.founders.min(nodes);
        self.sync_time.truncate(nodes);
        self.replication_factor = self.replication_factor.min(nodes);
        for planned in &mut self.faults {
            planned.node = planned.node.filter(|&node| node <= nodes);
        }
    }
}
