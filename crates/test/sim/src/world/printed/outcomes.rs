//! Once the cluster has adapted to the fault, every node gets every kind of request for every group. It must
//! serve exactly those that `KEYSPACE EXPLAIN` predicts, both before the fault and during it.

use std::collections::BTreeMap;
use std::sync::Arc;

use consort_cluster::Reply;
use consort_cluster::catalogue::{Answer, Catalogue, Fault};
use consort_cluster::model::consistency::Consistency;
use consort_types::PartitionId;

use super::{Operation, explained};
use crate::clock::{SECOND, TrueTime};
use crate::oracle::Violation;
use crate::scenario::Promises;
use crate::world::World;

/// Enough for a failover, a replacement, and trying each fallback node.
const ADAPTED_AFTER: TrueTime = 11 * SECOND;
const ANSWERED_WITHIN: TrueTime = 5 * SECOND / 2;
const OPERATIONS: [Operation; 6] = [
    Operation::Write,
    Operation::Read(None),
    Operation::Read(Some(Consistency::Strong)),
    Operation::Read(Some(Consistency::Bounded(500))),
    Operation::Read(Some(Consistency::Session)),
    Operation::Read(Some(Consistency::Eventual)),
];

#[derive(Debug)]
struct Trial {
    node: usize,
    group: PartitionId,
    operation: Operation,
    /// What the node knew.
    catalogue: Arc<Catalogue>,
    probes: Vec<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Outcomes {
    has_begun: bool,
    trials: Vec<Trial>,
    replies: BTreeMap<u64, Result<(), Reply>>,
}

impl Outcomes {
    pub fn on_reply(&mut self, probe: u64, reply: &Reply) {
        let is_served = matches!(reply, Reply::Done(value) if !value.is_error());
        self.replies.insert(probe, if is_served { Ok(()) } else { Err(reply.clone()) });
    }
}

impl World {
    pub(super) fn step_outcomes(&mut self, promises: &Promises) -> Result<(), Violation> {
        let Some(injected) = &self.oracles.printed.injected else { return Ok(()) };
        let (fault, before, due) =
            (injected.fault.clone(), injected.catalogue.clone(), injected.at + ADAPTED_AFTER);
        if self.at >= due && !std::mem::replace(&mut self.oracles.printed.outcomes.has_begun, true) {
            (0..self.nodes.len()).for_each(|node| self.begin_trials(node, &fault));
        }
        if self.at < due + ANSWERED_WITHIN {
            return Ok(());
        }
        for trial in std::mem::take(&mut self.oracles.printed.outcomes.trials) {
            self.check_trial(&trial, &trial.catalogue, &fault)?;
            // A prediction knows neither of later commands nor of replacements.
            if promises.alteration.is_none() && promises.replace_after_ms == 0 {
                self.check_trial(&trial, &before, &fault)?;
            }
        }
        Ok(())
    }

    fn begin_trials(&mut self, node: usize, fault: &Fault) {
        let known = self.nodes[node].process.as_ref().and_then(|process| process.shard.catalogue().cloned());
        let Some(catalogue) = known else { return };
        for group in Vec::from_iter(self.oracles.printed.keys.keys().copied()) {
            // Connections are spread over the replicas, whose local quorums may differ.
            let set = catalogue
                .groups
                .merged(group)
                .filter(|set| set.has_local_quorums() && !set.counts(self.nodes[node].id));
            let connections = set.map_or(1, |set| set.members.len());
            for operation in OPERATIONS {
                let mut trial =
                    Trial { node, group, operation, catalogue: catalogue.clone(), probes: Vec::new() };
                if self.predicted(&trial, &catalogue, fault).is_some() {
                    trial.probes.extend((0..connections).filter_map(|_| self.probe(node, group, operation)));
                }
                self.oracles.printed.outcomes.trials.extend((!trial.probes.is_empty()).then_some(trial));
            }
        }
    }

    /// `None` if the strategy lacks the level.
    fn predicted(&self, trial: &Trial, catalogue: &Catalogue, fault: &Fault) -> Option<Answer> {
        let sides = explained(catalogue, fault).sides;
        let side = sides.iter().find(|side| side.nodes.contains(&self.nodes[trial.node].id));
        let side = side.expect("a running node is on a side");
        let answers = match trial.operation {
            Operation::Write => &side.writes,
            Operation::Read(None) => &side.reads,
            Operation::Read(Some(level)) => {
                &side.levels.iter().find(|(name, _)| level.name().starts_with(name))?.1
            }
        };
        answers.at(consort_data::slot::key_slot(&self.oracles.printed.keys[&trial.group]))
    }

    fn check_trial(&mut self, trial: &Trial, catalogue: &Catalogue, fault: &Fault) -> Result<(), Violation> {
        let predicted = self.predicted(trial, catalogue, fault);
        let replies =
            Vec::from_iter(trial.probes.iter().map(|probe| self.oracles.printed.outcomes.replies.get(probe)));
        let is_served = replies.iter().all(|reply| matches!(reply, Some(Ok(()))));
        self.counters.add(if is_served { "printed.served" } else { "printed.refused" });
        if is_served != (predicted == Some(Answer::Refused)) {
            return Ok(());
        }
        let text = format!(
            "with {fault:?}, {:?} on node {} is {predicted:?} at epoch {} of {}, but gets {replies:?}; {:?}",
            trial.operation,
            trial.node + 1,
            catalogue.epoch,
            trial.catalogue.epoch,
            catalogue.groups.get(trial.group)
        );
        Err(Violation::new("printed outcomes", text))
    }
}
