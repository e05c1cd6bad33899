//! Hedging: a slow weak read is sent to another replica. Later replies of a flow must not show less than
//! earlier ones. So only a lone first read goes to both replicas, and the first reply wins. For a pipeline,
//! all unanswered reads are withdrawn and rerouted with the session's current position.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consort_cluster::contract::event::Event;
use consort_cluster::contract::outbox::{Outbox, Work};
use consort_types::{NodeId, PartitionId, Time};

use super::{Forwards, Sent, merge_positions};
use crate::read_balancer::Loads;

/// A read that has waited this long is rerouted regardless of the budget, if another replica is expected to
/// answer in less time.
pub(super) const STUCK_AFTER: Duration = Duration::from_millis(100);

impl Forwards {
    /// Hedges reads that have waited longer than usual (Dean and Barroso, *The tail at scale*, CACM 2013),
    /// within a budget of one read in twenty.
    pub fn hedge(
        &mut self,
        now: Time,
        other: &mut dyn FnMut(PartitionId, NodeId, &mut Loads) -> Option<(NodeId, u64)>,
        outbox: &mut Outbox,
    ) {
        let mut stuck = BTreeMap::new();
        while let Some(&(at, first)) = self.hedges.first()
            && at <= now
        {
            self.hedges.pop_first();
            let Some(sent) = self.sent.get(&first) else { continue };
            let (partition, target, sent_at) = (sent.partition, sent.to, sent.at);
            let Some(flow) = self
                .streams
                .get_mut(&partition)
                .and_then(|stream| stream.flows.get_mut(&sent.work.connection))
            else {
                continue;
            };
            if sent.work.deadline <= now || flow.mixed {
                continue;
            }
            let alone = flow.sent_count == 1;
            let waited = now.since(sent_at.max(flow.progress_at));
            if (self.budget < 100 || !alone) && waited < STUCK_AFTER {
                // The target is overloaded, or down and not yet suspected. Check again before the deadline.
                self.reschedule_hedge(first, now - waited + STUCK_AFTER);
                continue;
            }
            if stuck.contains_key(&(partition, sent.work.connection)) {
                continue;
            }
            let work = sent.work.clone();
            let alternative = other(partition, target, &mut self.loads);
            // If all replicas are overloaded, extra requests would make it worse.
            let alternative = alternative
                .filter(|&(to, _)| (self.budget >= 100 && alone) || self.loads.cost(to, now) < waited);
            let Some((to, receiver_incarnation)) = alternative else {
                // The overload may end soon, and the target may be down for good.
                self.reschedule_hedge(first, now + waited.max(STUCK_AFTER));
                continue;
            };
            if !alone {
                // Later reads of the connection went to the same node, and may have seen an older state than
                // a hedge would now.
                stuck.insert((partition, work.connection), (to, receiver_incarnation));
                continue;
            }
            flow.hedged = true;
            self.budget = self.budget.saturating_sub(100);
            outbox.event(Event::Hedged { partition });
            let numbers = (receiver_incarnation, flow.generation);
            let copy = Sent { twin: Some(first), ..Sent::new(partition, to, work, now) };
            let sequence = self.send(copy, numbers, outbox);
            if let Some(sent) = self.sent.get_mut(&first) {
                sent.twin = Some(sequence);
            }
        }
        if !stuck.is_empty() {
            self.reroute_flows(&stuck, now, outbox);
        }
    }

    fn reschedule_hedge(&mut self, first: u64, at: Time) {
        self.hedges.insert((at, first));
        self.sent.entry(first).and_modify(|sent| sent.hedge_at = at);
    }

    /// Reroutes all in-flight requests of these flows. Replies from the original targets are ignored.
    fn reroute_flows(
        &mut self,
        flows: &BTreeMap<(PartitionId, u64), (NodeId, u64)>,
        now: Time,
        outbox: &mut Outbox,
    ) {
        let flow_of = |sent: &Sent| (sent.partition, sent.work.connection);
        let in_flight = self.sent.values().filter(|sent| flows.contains_key(&flow_of(sent)));
        // Overtaking only happens on networks that reorder messages.
        let overtaken: BTreeSet<(PartitionId, u64)> =
            in_flight.filter(|sent| !self.may_reroute(sent.partition, &sent.work)).map(flow_of).collect();
        let is_stuck =
            |sent: &Sent| flows.contains_key(&flow_of(sent)) && !overtaken.contains(&flow_of(sent));
        let mut taken: Vec<Sent> =
            self.sent.extract_if(.., |_, sent| is_stuck(sent)).map(|(_, sent)| sent).collect();
        taken.sort_by_key(|sent| sent.work.arrival);
        for Sent { partition, to: target, at, mut work, .. } in taken {
            let (to, incarnation) = flows[&(partition, work.connection)];
            // Record the wait as a lower bound on the latency, so that later reads prefer other nodes.
            self.loads.answered(target, now.since(at), now);
            let stream = self.stream(partition);
            let current = stream.generation;
            let Some(flow) = stream.flows.get_mut(&work.connection) else { continue };
            let is_earlier =
                |waiting: &Work| waiting.connection == work.connection && waiting.arrival < work.arrival;
            if flow.waiting > 0 && stream.queue.values().any(is_earlier) {
                // An earlier request was sent back, so they are retried together.
                self.requeue(partition, work, now);
                continue;
            }
            if flow.to != to || flow.progress_at != now {
                outbox.event(Event::Rerouted { partition });
                (flow.to, flow.generation, flow.progress_at) = (to, current, now);
            }
            work.options.position = merge_positions(work.options.position.take(), flow.position.clone());
            let generation = flow.generation;
            // Back off: if all replicas were equally slow, reads would otherwise move between them and never
            // be answered.
            let hedge_at = now + (now.since(at) * 2).max(STUCK_AFTER);
            let sent = Sent { hedge_at, ..Sent::new(partition, to, work, now) };
            self.send(sent, (incarnation, generation), outbox);
        }
    }
}
