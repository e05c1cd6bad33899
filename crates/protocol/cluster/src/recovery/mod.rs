//! Forced recovery: the survivors of a lost majority continue without it.
//!
//! A driver (`consort ctl recover`, `--force-new-cluster` or the simulator) repeatedly collects a [`Survey`]
//! from every survivor, asks [`Recovery::next`], and delivers the [`Order`]s. Every step follows from the
//! surveys and every order is conditional, so orders may be lost or repeated and a driver may start over.
//!
//! 1. Every survivor fences the dead nodes. Its controller rests until they are removed.
//! 2. If the catalogue has no majority, its best copy leads by force.
//! 3. The catalogue records the splits that only partitions know of, then the former copies to salvage and
//!    the keyspaces that have lost their regions.
//! 4. In each partition without a majority, parents first, the best copy leads by force.
//! 5. One catalogue change removes the dead nodes, appoints primaries and starts a new generation.
//! 6. The mover salvages the former copies.
//!
//! No entry that a survivor knows to be committed is lost. Entries that only dead nodes hold are.

mod plan;
mod regions;
mod salvage;
mod splits;
mod survey;
mod survivors;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use consort_raft::Membership;
use consort_types::{BugId, CATALOGUE, NodeId, PartitionId};

use self::survivors::{Holder, Survivors};
use crate::catalogue::{Finish, Repair, first_of_generation, generation};
pub use plan::{LostGroup, Plan, shortfalls};
pub use survey::{Action, CopySurvey, LogSurvey, MissedSplit, Order, Survey, decode, encode};

#[derive(Clone, Debug, Default)]
pub struct Recovery {
    pub dead: BTreeSet<NodeId>,
    /// The epoch of the last step, once it is ordered. Nodes may join right after it.
    final_epoch: Option<u64>,
    pub planted: Option<BugId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Done,
    /// Deliver the orders, if any, and survey again. The text names the step.
    Continue(&'static str, Vec<(NodeId, Order)>),
}

/// The reason why a recovery cannot proceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// A survivor is in contact with this node, which is declared dead.
    Answers(NodeId),
    /// This member is neither a survivor nor declared dead.
    Undeclared(NodeId),
    DiskFull(NodeId),
    /// This survivor was receiving the catalogue.
    IncompleteCatalogue(NodeId),
    NoCatalogue,
    UnknownSplit,
}

impl Obstacle {
    pub fn describe(self, name: &dyn Fn(NodeId) -> String) -> String {
        match self {
            Obstacle::Answers(node) => {
                format!("node {} is declared dead but is in contact with a survivor", name(node))
            }
            Obstacle::Undeclared(node) => {
                format!(
                    "the plan is out of date: member {} is neither a survivor nor declared dead",
                    name(node)
                )
            }
            Obstacle::DiskFull(node) => format!("the disk of node {} is full: free some space", name(node)),
            Obstacle::IncompleteCatalogue(node) => format!(
                "node {} holds only a part of the catalogue: stop it and declare it dead, or restore a backup",
                name(node)
            ),
            Obstacle::NoCatalogue => "no survivor has a copy of the catalogue: restore a backup".into(),
            Obstacle::UnknownSplit => {
                "the survivors hold partitions whose slots none of them knows: restore a backup".into()
            }
        }
    }
}

impl Recovery {
    pub fn new(dead: BTreeSet<NodeId>) -> Recovery {
        Recovery { dead, ..Recovery::default() }
    }

    /// `surveys` has one fresh survey of each survivor.
    pub fn next(&mut self, surveys: &[Survey]) -> Result<Step, Obstacle> {
        let wait = |text| Ok(Step::Continue(text, Vec::new()));
        let mut survivors = Survivors::new(surveys, self.planted);
        let epoch = survivors.catalogue.epoch;
        let is_member = |survey: &&Survey| survivors.catalogue.members.contains_key(&survey.node);
        let members: Vec<&Survey> = survivors.surveys.iter().copied().filter(is_member).collect();
        let is_salvaging =
            |survey: &&Survey| survey.catalogue().is_some_and(|known| known.former_copies.salvage.is_some());
        let done =
            || if members.iter().any(is_salvaging) { wait("loading former copies") } else { Ok(Step::Done) };
        if let Some(last) = self.final_epoch.filter(|last| epoch >= *last) {
            let is_applied = members.iter().all(|survey| survey.epoch >= last);
            return if is_applied { done() } else { wait("removing the dead nodes") };
        }
        if epoch > 0 && !survivors.needs_recovery() {
            return done();
        }
        self.check(&survivors)?;
        let unfenced = survivors.surveys.iter().filter(|survey| !survey.fenced.is_superset(&self.dead));
        let orders: Vec<_> = unfenced.map(|survey| (survey.node, Order::Fence(self.dead.clone()))).collect();
        if !orders.is_empty() || surveys.iter().any(|survey| survey.is_busy) {
            return Ok(Step::Continue("fencing the dead nodes", orders));
        }
        if !survivors.has_majority(CATALOGUE) {
            return Ok(Step::Continue("recovering the catalogue", survivors.force(CATALOGUE)));
        }
        let is_current = epoch > 0 && members.iter().all(|survey| survey.epoch == epoch);
        let leader = survivors.leader(CATALOGUE).filter(|_| is_current && !members.is_empty());
        let Some((leader, _)) = leader else { return wait("recovering the catalogue") };
        // The catalogue may have lost the admission of a survivor. Such a node has to join again.
        survivors.surveys = members;
        let repair = |repair| (leader, Order::Repair { epoch, repair });
        let splits = survivors.unrecorded_splits().ok_or(Obstacle::UnknownSplit)?;
        if !splits.is_empty() {
            return Ok(Step::Continue("recovering the partitions", vec![repair(Repair::Splits(splits))]));
        }
        let closed = survivors.keyspaces_to_close();
        let (salvage, rollback) = (survivors.salvage(&closed), survivors.obstacle_to_move(&closed));
        if salvage.is_some() || rollback.is_some() || !closed.is_empty() {
            let order = repair(Repair::Prepare { salvage, closed, rollback });
            return Ok(Step::Continue("recovering the partitions", vec![order]));
        }
        let placement = &survivors.placement;
        let (mut orders, mut is_waiting) = (Vec::new(), false);
        for partition in survivors.electing() {
            let parent = placement.parent_of(partition);
            if survivors.has_majority(partition) {
                let leader = survivors.leader(partition);
                is_waiting |= leader.is_none_or(|(_, log)| log.membership_index > log.commit);
            } else if parent.is_some_and(|parent| !survivors.has_applied_splits(parent)) {
                is_waiting = true;
            } else if survivors.best(partition).is_some() {
                is_waiting = true;
                orders.extend(survivors.force(partition));
            } else {
                // A node opens a child only once it has applied the split.
                let node = parent.and_then(|parent| survivors.leader(parent)).map(|(node, _)| node);
                orders.push(repair(Repair::Open(partition, node.unwrap_or(survivors.any_for(partition)))));
            }
        }
        for (partition, group) in survivors.catalogue.groups.all_primary() {
            let best = survivors.best(partition).filter(|_| survivors.needs_primary(partition, group));
            is_waiting |= best.is_some_and(|(_, log)| log.is_busy);
            let inexact = best.filter(|(_, log)| !log.is_exact);
            orders.extend(inexact.into_iter().flat_map(|best| survivors.make_exact(partition, best)));
        }
        orders.extend(survivors.drop_orphaned_hints(&self.dead));
        if is_waiting || !orders.is_empty() {
            return Ok(Step::Continue("recovering the partitions", orders));
        }
        let finish = survivors.finish(&self.dead);
        self.final_epoch = Some(finish.epoch);
        Ok(Step::Continue("removing the dead nodes", vec![repair(Repair::Finish(finish))]))
    }

    pub fn plan(&self, surveys: &[Survey]) -> Plan {
        Plan::of(&Survivors::new(surveys, self.planted), &self.dead)
    }

    fn check(&self, survivors: &Survivors<'_>) -> Result<(), Obstacle> {
        let surveys = || survivors.surveys.iter();
        // A fence is final, so a fenced node that returns cannot stop the recovery.
        let is_fenced = |node: &NodeId| surveys().any(|survey| survey.fenced.contains(node));
        let is_heard = |node: &NodeId| surveys().any(|survey| survey.hears.contains(node));
        if let Some(node) = self.dead.iter().find(|node| is_heard(node) && !is_fenced(node)) {
            return Err(Obstacle::Answers(*node));
        }
        let mut members = survivors.catalogue.members.keys();
        if let Some(node) = members.find(|node| !survivors.includes(**node) && !self.dead.contains(node)) {
            return Err(Obstacle::Undeclared(*node));
        }
        if let Some(survey) = surveys().find(|survey| survey.disk_full) {
            return Err(Obstacle::DiskFull(survey.node));
        }
        if !survivors.has_data(CATALOGUE) {
            return Err(Obstacle::NoCatalogue);
        }
        match survivors.holders(CATALOGUE).find(|(_, log)| !log.is_exact) {
            Some((node, _)) if !survivors.has_majority(CATALOGUE) => Err(Obstacle::IncompleteCatalogue(node)),
            _ => Ok(()),
        }
    }
}

fn order(partition: PartitionId, (node, log): Holder<'_>, action: Action) -> (NodeId, Order) {
    (node, Order::Replica { partition, term: log.term, end: log.end(), action })
}

impl Survivors<'_> {
    /// The next orders for a `raft` partition without a majority.
    fn force(&self, partition: PartitionId) -> Vec<(NodeId, Order)> {
        let is_busy = self.holders(partition).any(|(_, log)| log.is_busy);
        let Some((chosen, log)) = self.best(partition).filter(|_| !is_busy) else { return Vec::new() };
        let preparation = self.make_exact(partition, (chosen, log));
        if !preparation.is_empty() {
            return preparation;
        }
        let votes = |(node, other): &Holder<'_>| {
            *node == chosen || (other.may_vote && other.last_index > 0 && log.membership.is_voter(*node))
        };
        let (voters, learners): (Vec<_>, Vec<_>) = self.holders(partition).partition(votes);
        let [voters, learners] = [voters, learners].map(|all| all.iter().map(|(node, _)| *node).collect());
        let membership = Membership { voters, learners, ..Membership::default() };
        let term =
            first_of_generation(generation(self.highest_term(partition).max(self.catalogue.epoch)) + 1);
        let splits = self.missed_splits(partition, log);
        vec![order(partition, (chosen, log), Action::Force { term, splits, membership })]
    }

    /// An inexact snapshot includes effects of entries that may be lost, so it cannot follow another log, and
    /// no other state can follow it.
    fn make_exact(&self, partition: PartitionId, best: Holder<'_>) -> Vec<(NodeId, Order)> {
        let differs = |(node, log): &Holder<'_>| {
            *node != best.0 && log.last_index > 0 && !(log.is_exact && best.1.is_exact)
        };
        let others = self.holders(partition).filter(differs);
        let mut orders: Vec<_> = others.map(|other| order(partition, other, Action::Discard)).collect();
        if orders.is_empty() && !best.1.is_exact {
            orders.push(order(partition, best, Action::Pad));
        }
        orders
    }

    /// Hints depend on the writes that all replicas held. A group that starts empty could never apply them,
    /// and they would block later hints and the removal of their node.
    fn drop_orphaned_hints(&self, dead: &BTreeSet<NodeId>) -> Vec<(NodeId, Order)> {
        let is_lost = |group: &PartitionId| {
            let set = self.catalogue.groups.merged(*group);
            set.is_some_and(|set| set.members.keys().all(|node| dead.contains(node)))
        };
        let mut orders = Vec::new();
        for survey in &self.surveys {
            let lost = survey.hinted.iter().copied().filter(is_lost);
            orders.extend(lost.map(|group| (survey.node, Order::DropHints(group))));
        }
        orders
    }

    fn finish(&self, dead: &BTreeSet<NodeId>) -> Finish {
        let terms = self.surveys.iter().flat_map(|survey| survey.logs.values()).map(|log| log.term);
        let newest = generation(terms.max().unwrap_or(0)).max(generation(self.catalogue.epoch) + 1);
        let partitions = self.electing().filter(|partition| self.is_forced(*partition));
        let partitions = partitions.filter_map(|partition| {
            let (_, log) = self.leader(partition)?;
            Some((partition, log.membership_index, log.membership.voters.clone()))
        });
        let groups = self.catalogue.groups.all_primary().filter(|(id, group)| self.needs_primary(*id, group));
        let primaries = groups.map(|(partition, _)| {
            let primary = self.best(partition).map_or(self.any_for(partition), |(node, _)| node);
            let holds = |(node, log): &Holder<'_>| *node != primary && log.last_index > 0 && log.is_exact;
            (partition, primary, self.holders(partition).filter(holds).map(|(node, _)| node).collect())
        });
        Finish {
            epoch: first_of_generation(newest),
            dead: dead.clone(),
            keyspaces_numbered: self
                .surveys
                .iter()
                .map(|survey| survey.keyspaces_numbered)
                .max()
                .unwrap_or(0),
            partitions: partitions.collect(),
            primaries: primaries.collect(),
        }
    }
}
