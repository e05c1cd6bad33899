//! Loads [former copies](crate::model::former_copies) into the groups that have lost their keys. Each batch
//! takes three rounds: `ReadFormer`, `Select` and `Salvage`. A new mover starts over.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_data::moving::Rules;
use consort_data::{KeyLocator, Mutation, MutationBuilder, Operation};
use consort_types::{PartitionId, Time};

use super::layout::Cluster;
use super::round::{Request, Round};
use crate::catalogue::MoveChange;
use crate::model::former_copies::{Salvage, SalvagedCopy, Selection};
use crate::model::keyspace_move::{MoveReply, MoveRequest, MoveVerb};

#[derive(Debug)]
enum Step {
    Read,
    Select(Mutation),
    Load,
}

#[derive(Debug)]
pub(super) struct Salvaging {
    pub round: Round,
    pub epoch: u64,
    session: u64,
    step: Step,
    /// The positions of the current copy, and of its next batch.
    copy: usize,
    batch: usize,
    /// The key that was loaded last, whose value may continue in the next batch.
    unfinished: Option<Bytes>,
    failures: BTreeMap<Bytes, String>,
}

fn begins_value(operation: &Operation<'_>) -> bool {
    matches!(operation, Operation::Set { .. } | Operation::SetCollection { .. })
}

impl Salvaging {
    pub fn new(epoch: u64, session: u64) -> Salvaging {
        let (round, failures) = (Round::numbered(1 << 62 | session >> 4), BTreeMap::new());
        Salvaging { round, epoch, session, step: Step::Load, copy: 0, batch: 0, unfinished: None, failures }
    }

    /// Begins the next round if this one is over. Returns the catalogue change once all copies are loaded.
    pub fn advance(&mut self, cluster: &Cluster<'_>, salvage: &Salvage, now: Time) -> Option<MoveChange> {
        while let Some(copy) = salvage.copies.get(self.copy) {
            if !cluster.catalogue.members.contains_key(&copy.node)
                || cluster.catalogue.has_no_groups(copy.keyspace)
            {
                self.start_copy(self.copy + 1);
                continue;
            }
            let has_left = |Request { address: (group, node), .. }: &Request| {
                node.is_some_and(|node| !cluster.catalogue.involves(*group, node))
            };
            if !matches!(self.step, Step::Read) && self.round.unanswered().any(has_left) {
                self.start_copy(self.copy);
            }
            if self.round.unanswered().next().is_some() {
                return None;
            }
            self.end_round(cluster, copy, now);
        }
        Some(MoveChange::EndSalvage(self.failures.clone()))
    }

    fn start_copy(&mut self, position: usize) {
        (self.copy, self.batch, self.step, self.unfinished) = (position, 0, Step::Load, None);
        self.round.requests.clear();
    }

    fn end_round(&mut self, cluster: &Cluster<'_>, copy: &SalvagedCopy, now: Time) {
        let (mut read, mut selected) = (None, BTreeSet::new());
        for reply in std::mem::take(&mut self.round.requests).into_iter().filter_map(|request| request.reply)
        {
            match reply {
                MoveReply::Gone => return self.start_copy(self.copy),
                MoveReply::Former(operations) => read = operations.map(Mutation),
                MoveReply::Selected(keys) => selected.extend(keys),
                MoveReply::Failed(reason) => drop(self.failures.insert(copy.scope.prefix.clone(), reason)),
                _ => {}
            }
        }
        match (std::mem::replace(&mut self.step, Step::Load), read) {
            (Step::Load, _) => {
                let verb = MoveVerb::ReadFormer { copy: self.copy, batch: self.batch };
                self.round
                    .begin(vec![Request::new(copy.group, MoveRequest::new(Some(copy.node), verb), now)], now);
                (self.step, self.batch) = (Step::Read, self.batch + 1);
            }
            (Step::Read, None) => self.start_copy(self.copy + 1),
            (Step::Read, Some(batch)) => self.select(cluster, copy, batch, now),
            (Step::Select(batch), _) => self.load(cluster, &batch, &selected, now),
        }
    }

    fn select(&mut self, cluster: &Cluster<'_>, copy: &SalvagedCopy, batch: Mutation, now: Time) {
        let placement = cluster.placement;
        let set = placement.replica_sets_of(copy.keyspace).next().map(|(_, set)| set);
        // A value that its new strategy cannot hold was deleted or replaced before the move.
        let rules = Rules {
            to_merged: set.is_some(),
            to_bounded: set.is_some_and(|set| set.bounded),
            from_siblings: false,
        };
        let values = batch
            .operations()
            .flatten()
            .filter(|operation| begins_value(operation) && rules.accepts(operation));
        let mut by_group: BTreeMap<PartitionId, Vec<Bytes>> = BTreeMap::new();
        for key in values.filter_map(|operation| operation.key()).filter(|key| copy.contains(key, placement))
        {
            by_group
                .entry(placement.group_at(placement.location_of(key)))
                .or_default()
                .push(batch.0.slice_ref(key));
        }
        if copy.selection == Selection::All {
            return self.load(cluster, &batch, &by_group.into_values().flatten().collect(), now);
        }
        let verb = |(group, keys)| (group, MoveVerb::Select { keys, selection: copy.selection });
        self.send(cluster, by_group.into_iter().map(verb), now);
        self.step = Step::Select(batch);
    }

    fn load(&mut self, cluster: &Cluster<'_>, batch: &Mutation, selected: &BTreeSet<Bytes>, now: Time) {
        let placement = cluster.placement;
        let mut by_group: BTreeMap<PartitionId, MutationBuilder> = BTreeMap::new();
        for operation in batch.operations().flatten() {
            if begins_value(&operation) {
                self.unfinished = operation.key().and_then(|key| selected.get(key)).cloned();
            }
            if let Some(key) = &self.unfinished {
                by_group.entry(placement.group_at(placement.location_of(key))).or_default().push(&operation);
            }
        }
        let loads = by_group
            .into_iter()
            .filter_map(|(group, load)| Some((group, MoveVerb::Salvage(load.finish()?.0))));
        self.send(cluster, loads, now);
    }

    fn send(
        &mut self,
        cluster: &Cluster<'_>,
        verbs: impl Iterator<Item = (PartitionId, MoveVerb)>,
        now: Time,
    ) {
        let request = |(group, verb)| {
            // Every mover picks the same replica of a merged group. Two would each add a counter's value.
            let members = cluster.catalogue.groups.merged(group).into_iter().flat_map(|set| &set.members);
            let writer =
                members.min_by_key(|(_, member)| (member.leaving, member.origin == 0, member.origin));
            let request = MoveRequest::new(writer.map(|(node, _)| *node), verb);
            Request::new(
                group,
                MoveRequest { session: self.session, sequence: self.round.number, ..request },
                now,
            )
        };
        let requests = verbs.map(request).collect();
        self.round.begin(requests, now);
    }
}
