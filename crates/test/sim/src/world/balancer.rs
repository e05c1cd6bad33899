//! A load balancer and an orchestrator that obey the shipped [probes](Probes), and their oracle.
//!
//! Every node has clients of its own, so one run shows what each choice of nodes would have served. The nodes
//! that pass the probe must serve no smaller share of the requests than all running nodes do.

use std::collections::{BTreeMap, BTreeSet};

use consort_cluster::health::{PeerReport, Probes};
use consort_types::NodeId;

use super::{Stage, World};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::oracle::Violation;

/// A request counts as served at a node for this long after it has succeeded there.
const SERVED_FOR: TrueTime = SECOND;
/// A node that has just recovered is unfit for a little longer, and its peers learn of that later still.
const MAX_LAG: TrueTime = 4 * SECOND;
/// The time within which a node fails its probe if it serves nothing while others serve everything.
const REMOVAL_DUE: TrueTime = 10 * SECOND;
const INTERVAL: TrueTime = 500 * MILLISECOND;

#[derive(Debug, Default)]
pub(super) struct Balancer {
    probes: BTreeMap<usize, Probes>,
    /// The latest reports that each node has received.
    pub reports: BTreeMap<usize, BTreeMap<NodeId, PeerReport>>,
    admitted: BTreeSet<usize>,
    /// Since when each complaint has held.
    complaints: BTreeMap<&'static str, TrueTime>,
}

impl World {
    /// Runs twice a second, like the server's sampling.
    pub(super) fn check_balancer(&mut self) -> Result<(), Violation> {
        let partial = self.scenario.partial.as_ref();
        let Some(partial) = partial.filter(|partial| partial.balancer && self.stages.current == Stage::Break)
        else {
            return Ok(());
        };
        let (is_shared, is_judged) =
            (partial.outage.is_some(), (partial.at..self.scenario.breaks_until).contains(&self.at));
        let is_constant = !partial.faults.iter().any(|fault| fault.is_intermittent());
        let running = Vec::from_iter((0..self.nodes.len()).filter(|node| self.is_running(*node)));
        let before = std::mem::take(&mut self.oracles.balancer.admitted);
        let mut reports = Vec::new();
        for &node in &running {
            let mut probes = self.oracles.balancer.probes.remove(&node).unwrap_or_default();
            let now = self.nodes[node].now(self.at).time;
            // A node that fails its probe has no clients to learn from.
            if before.contains(&node) && self.requests_served(node, INTERVAL) > 0 {
                probes.record_success(now);
            }
            let (serving, live, report) = self
                .observe(node, |seen| (probes.serving(seen, now), probes.live(seen, now), seen.report()))
                .expect("the node runs");
            self.oracles.balancer.probes.insert(node, probes);
            self.oracles.balancer.admitted.extend(serving.is_ok().then_some(node));
            reports.push((node, report));
            if let Some(reason) = live.err().filter(|_| is_shared || self.is_healthy(node)) {
                return Err(Violation::new("liveness", format!("a restart cannot help: {reason}")));
            }
        }
        self.exchange_reports(&reports);
        if !is_judged {
            return Ok(());
        }

        let served = running.iter().map(|node| (*node, self.requests_served(*node, SERVED_FOR)));
        let (admitted, rejected): (BTreeMap<_, _>, BTreeMap<_, _>) =
            served.partition(|(node, _)| self.oracles.balancer.admitted.contains(node));
        let (inside, outside) = (admitted.values().sum::<usize>(), rejected.values().sum::<usize>());
        let best = admitted.values().copied().max().unwrap_or(0);
        let is_worse = inside * rejected.len() < outside * admitted.len();
        // Only without a faulty node do equal counts mean equal service.
        let is_needless = is_shared && rejected.values().any(|served| *served >= best.max(1));
        let keeps_failed =
            !is_shared && is_constant && best > 0 && admitted.values().any(|served| *served == 0);
        self.counters.add("check.balancer");
        self.counters.add_many("balancer.rejected", rejected.len() as u64);
        for (complaint, holds, limit) in [
            ("no node passes although some serve", admitted.is_empty() && outside > 0, SERVED_FOR),
            ("obeying the probes is worse than ignoring them", is_worse, MAX_LAG),
            ("a node fails although none serves more", is_needless, MAX_LAG),
            ("a node passes although only others serve", keeps_failed, REMOVAL_DUE),
        ] {
            if !holds {
                self.oracles.balancer.complaints.remove(complaint);
            } else if self.at >= *self.oracles.balancer.complaints.entry(complaint).or_insert(self.at) + limit
            {
                let text = format!("{complaint}: by node index, {admitted:?} pass and {rejected:?} fail");
                return Err(Violation::new("balancer", text));
            }
        }
        Ok(())
    }

    /// Each node reports at every other check, and its peers read that at the next.
    fn exchange_reports(&mut self, reports: &[(usize, PeerReport)]) {
        let round = (self.at / INTERVAL) as usize;
        for (from, report) in reports.iter().filter(|(from, _)| (from + round).is_multiple_of(2)) {
            for (to, _) in reports.iter().filter(|(to, _)| to != from) {
                if self.link_works((*from, *to)) {
                    self.oracles
                        .balancer
                        .reports
                        .entry(*to)
                        .or_default()
                        .insert(self.nodes[*from].id, report.clone());
                }
            }
        }
    }
}
