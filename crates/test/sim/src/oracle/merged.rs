//! Checks that each merged replica's state is the result of the mutations that it has applied, regardless of
//! delivery order.
//!
//! The oracle sees every mutation when its origin replica logs it, and again when it is sent. Once a mutation
//! has left its origin, no other may have the same dot. The set that a replica has applied is always causally
//! closed, and its state equals that of applying the set in timestamp order, so a cause must have an earlier
//! timestamp than its effects.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_causal::Causal;
use consort_cluster::model::replica_set::ReplicaSet;
use consort_data::crdt::{
    Change, CrdtKind, CrdtMutation, Dot, MergedTable, Rule, VersionVector, edited_value, folded_value,
};
use consort_data::table::{Digest, Position, position_of};
use consort_types::{NodeId, PartitionId};

use super::Violation;
use crate::clock::{SECOND, TrueTime};

#[derive(Debug, Default)]
pub struct MergedOracle {
    /// The latest mutation logged for each dot. One that was not durable may be lost and its dot reused.
    logged: BTreeMap<(PartitionId, Dot), Bytes>,
    sent: BTreeMap<(PartitionId, Dot), Bytes>,
    /// The logged bytes tell these apart from later mutations with the same dot.
    acknowledged: Vec<(PartitionId, Dot, Option<Bytes>)>,
    /// The acknowledged mutations that must survive the loss of one disk.
    surviving: BTreeSet<(PartitionId, Dot)>,
    /// The highest acknowledged counter of each replica id.
    acknowledged_up_to: BTreeMap<PartitionId, VersionVector>,
    /// `acknowledged_up_to` at the last loss of a disk or node, and the number of nodes removed by then.
    at_loss: (BTreeMap<PartitionId, VersionVector>, usize),
    /// The contents of each node's disk, as last reported while it was up.
    disks: BTreeMap<(NodeId, PartitionId), OnDisk>,
    /// The mutations acknowledged when each `leaderless` quorum round began.
    rounds: BTreeMap<(NodeId, PartitionId, u64), VersionVector>,
    verified: BTreeMap<(NodeId, PartitionId), (VersionVector, Digest)>,
}

#[derive(Debug, Default)]
struct OnDisk {
    vector: VersionVector,
    hinted: BTreeSet<Dot>,
    /// The generation of the reporting process, and when it was first seen up.
    generation: (u64, TrueTime),
    /// Whether the disk may hold more than is recorded.
    is_unknown: bool,
}

/// The time after a start in which a process may not have opened all its data.
const OPEN_DELAY: TrueTime = 5 * SECOND;

/// Turns edits into the writes that they stand for. `strings` collects every version that was ever written,
/// and `revisions` the last fold of each.
fn expand_edits(
    mutation: &mut CrdtMutation,
    strings: &mut BTreeMap<(Dot, Bytes), Bytes>,
    revisions: &mut BTreeMap<(Dot, Bytes), Dot>,
) -> Result<(), String> {
    for change in &mut mutation.changes {
        if let Change::Fold { key, crdt_kind: CrdtKind::String, base, ranges, registers, .. } = change {
            let previous = revisions.insert((*base, key.clone()), mutation.dot).unwrap_or(*base);
            let value = strings.get(&(previous, key.clone())).filter(|_| base.origin == mutation.dot.origin);
            let value = value.ok_or(format!("{:?} folds no version of its own", mutation.dot))?;
            strings.insert((mutation.dot, key.clone()), folded_value(value, ranges, registers));
        }
        if let Change::Edit { key, crdt_kind, name, base, ranges, observed } = change.clone() {
            let base =
                strings.get(&(base, key.clone())).ok_or(format!("{:?} edits no version", mutation.dot))?;
            *change = Change::Put {
                key,
                crdt_kind,
                name,
                value: edited_value(base, &ranges),
                observed,
                rule: Rule::Always,
            };
        }
        if let Change::Put { key, crdt_kind: CrdtKind::String, value, .. } = change {
            strings.insert((mutation.dot, key.clone()), value.clone());
        }
    }
    Ok(())
}

/// Applies a mutation. It may pack only into its origin's layer, and only that origin's writes up to the
/// layer's dot, or else a removal of the layer could take a write that it has not seen.
fn apply_checking_packs(table: &mut MergedTable, mutation: &CrdtMutation) -> Result<(), String> {
    let [Change::Prune { .. }, Change::Fold { key, crdt_kind: CrdtKind::Patch, base, .. }] =
        &mutation.changes[..]
    else {
        table.apply(mutation);
        return Ok(());
    };
    let unpackable = |table: &MergedTable| {
        let mut dots = Vec::new();
        for (_, element) in table.elements_of(key, CrdtKind::Patch) {
            dots.extend(element.versions().iter().map(|version| version.dot));
            dots.extend(element.observed().iter().map(|one| Dot { origin: one.origin, counter: one.last }));
        }
        dots.retain(|dot| dot.origin != base.origin || dot.counter > base.counter);
        dots
    };
    let before = unpackable(table);
    table.apply(mutation);
    match base.origin == mutation.dot.origin && unpackable(table) == before {
        true => Ok(()),
        false => Err(format!("{:?} packs writes that {base:?} does not stand for", mutation.dot)),
    }
}

impl MergedOracle {
    /// `has_more` means that the node has not opened all its data because it lacks the catalogue.
    pub fn on_disk(
        &mut self,
        (node, generation, at): (NodeId, u64, TrueTime),
        (partition, has_more): (PartitionId, bool),
        replica: Option<&VersionVector>,
        hinted: Vec<Dot>,
    ) {
        let disk = self.disks.entry((node, partition)).or_default();
        if disk.generation.0 != generation {
            disk.generation = (generation, at);
        }
        disk.is_unknown = disk.generation.1 + OPEN_DELAY > at || has_more;
        if !disk.is_unknown {
            disk.vector = replica.cloned().unwrap_or_default();
            disk.hinted = hinted.into_iter().collect();
        }
    }

    pub fn on_down(&mut self, node: NodeId, partition: PartitionId) {
        self.disks.entry((node, partition)).or_default().is_unknown = true;
    }

    /// Writes that waited for several replicas since the last disk loss must be on two disks.
    pub fn check_disks(&self, partition: PartitionId) -> Result<(), Violation> {
        let disks: Vec<&OnDisk> =
            self.disks.iter().filter(|((_, group), _)| *group == partition).map(|(_, disk)| disk).collect();
        let Some(acknowledged) = self.acknowledged_up_to.get(&partition) else { return Ok(()) };
        let empty = VersionVector::new();
        let at_loss = self.at_loss.0.get(&partition).unwrap_or(&empty);
        for last in acknowledged.iter() {
            let mut counters: Vec<u64> = disks.iter().map(|disk| disk.vector.get(last.origin)).collect();
            counters.sort_unstable();
            let on_two = counters.iter().rev().nth(1).copied().unwrap_or(0);
            for counter in on_two.max(at_loss.get(last.origin)) + 1..=last.counter {
                let dot = Dot { counter, ..last };
                let holds = |disk: &&&OnDisk| {
                    disk.is_unknown || disk.vector.covers(dot) || disk.hinted.contains(&dot)
                };
                if self.surviving.contains(&(partition, dot)) && disks.iter().filter(holds).count() < 2 {
                    let group_disks: Vec<_> =
                        self.disks.iter().filter(|((_, group), _)| *group == partition).collect();
                    let text =
                        format!("{dot:?} was acknowledged but is not on two of the disks {group_disks:?}");
                    return Err(Violation::new("copies", text));
                }
            }
        }
        Ok(())
    }

    pub fn on_logged(&mut self, partition: PartitionId, payload: &Bytes) -> Result<(), Violation> {
        // Delta entries only summarise other mutations.
        let Ok(mutation) = CrdtMutation::decode(payload) else { return Ok(()) };
        let name = (partition, mutation.dot);
        if self.sent.get(&name).is_some_and(|sent| sent != payload) {
            return Err(Violation::new("names", format!("two mutations have the dot {:?}", mutation.dot)));
        }
        let before = self.logged.insert(name, payload.clone());
        if before.is_some_and(|before| before != payload) {
            self.verified.retain(|(_, group), _| *group != partition);
        }
        Ok(())
    }

    pub fn on_sent(&mut self, partition: PartitionId, payload: &Bytes) -> Result<(), Violation> {
        self.on_logged(partition, payload)?;
        if let Ok(mutation) = CrdtMutation::decode(payload) {
            self.sent.insert((partition, mutation.dot), payload.clone());
        }
        Ok(())
    }

    /// `survives` means that the write must survive the loss of one disk.
    pub fn on_acknowledged(&mut self, partition: PartitionId, dot: Dot, survives: bool) {
        if survives {
            self.surviving.insert((partition, dot));
        }
        self.acknowledged_up_to.entry(partition).or_default().raise(dot.origin, dot.counter);
        self.acknowledged.push((partition, dot, self.logged.get(&(partition, dot)).cloned()));
    }

    pub fn forget_keyspaces_after(&mut self, last: u16) {
        consort_types::reached!(
            "recovery.keyspace_number_lost",
            self.logged.keys().any(|(group, _)| group.keyspace() > last)
        );
        for mutations in [&mut self.logged, &mut self.sent] {
            mutations.retain(|(group, _), _| group.keyspace() <= last);
        }
    }

    pub fn on_loss(&mut self, node: NodeId, removed: usize) {
        self.at_loss = (self.acknowledged_up_to.clone(), removed);
        self.disks.retain(|(other, _), _| *other != node);
    }

    pub fn at_loss(&self) -> (&BTreeMap<PartitionId, VersionVector>, usize) {
        (&self.at_loss.0, self.at_loss.1)
    }

    pub fn on_round_started(&mut self, node: NodeId, partition: PartitionId, round: u64) {
        let vector = self.acknowledged_up_to.get(&partition).cloned();
        self.rounds.insert((node, partition, round), vector.unwrap_or_default());
    }

    /// Regularity: the state must have every write acknowledged before the round began, except those that one
    /// replica acknowledged alone before it lost its disk. With `keys`, only their writes are needed.
    pub fn on_round_completed(
        &self,
        node: NodeId,
        partition: PartitionId,
        round: u64,
        vector: &VersionVector,
        keys: Option<&[Position]>,
        is_lost: impl Fn(u64) -> bool,
    ) -> Result<(), Violation> {
        let Some(before) = self.rounds.get(&(node, partition, round)) else {
            return Err(Violation::new(
                "quorums",
                format!("node {} completes a round that it never began", node.0),
            ));
        };
        let mut missing = before.iter().flat_map(|last| {
            (vector.get(last.origin) + 1..=last.counter).map(move |counter| Dot { counter, ..last })
        });
        let spares_keys = |dot: Dot| {
            let Some((keys, bytes)) = keys.zip(self.logged.get(&(partition, dot))) else { return false };
            let is_read = |change: &Change| keys.contains(&position_of(change.key()));
            CrdtMutation::decode(bytes).is_ok_and(|mutation| !mutation.changes.iter().any(is_read))
        };
        match missing.all(|dot| {
            spares_keys(dot) || (is_lost(dot.origin) && !self.surviving.contains(&(partition, dot)))
        }) {
            true => Ok(()),
            false => {
                let text = format!(
                    "node {} answers from {vector:?}, but {before:?} was acknowledged before the request",
                    node.0
                );
                Err(Violation::new("quorums", text))
            }
        }
    }

    pub fn acknowledged(&self) -> usize {
        self.acknowledged.len()
    }

    pub fn acknowledged_up_to(&self) -> &BTreeMap<PartitionId, VersionVector> {
        &self.acknowledged_up_to
    }

    /// The result of a set of mutations, and the mutations. Fails unless the set is causally closed.
    pub fn state_of(
        &self,
        partition: PartitionId,
        vector: &VersionVector,
    ) -> Result<(MergedTable, Vec<CrdtMutation>), String> {
        let mut all = Vec::new();
        for last in vector.iter() {
            for counter in 1..=last.counter {
                let dot = Dot { counter, ..last };
                let bytes = self.sent.get(&(partition, dot)).or_else(|| self.logged.get(&(partition, dot)));
                let Some(mutation) = bytes.and_then(|bytes| CrdtMutation::decode(bytes).ok()) else {
                    return Err(format!("{dot:?} is applied but was never written"));
                };
                if !vector.includes(&mutation.vector) {
                    return Err(format!("{dot:?} is applied without its dependencies"));
                }
                all.push(mutation);
            }
        }
        all.sort_by_key(|mutation| (mutation.time, mutation.dot));
        let (mut table, mut applied) = (MergedTable::new(), VersionVector::new());
        let (mut strings, mut revisions) = Default::default();
        for mutation in &mut all {
            if !applied.includes(&mutation.vector) {
                return Err(format!("{:?} has an earlier timestamp than its dependencies", mutation.dot));
            }
            applied.raise(mutation.dot.origin, mutation.dot.counter);
            expand_edits(mutation, &mut strings, &mut revisions)?;
            apply_checking_packs(&mut table, mutation)?;
        }
        Ok((table, all))
    }

    /// A session position, with the dependencies of its mutations, must cover all that the replica holds.
    pub fn check_position(&self, partition: PartitionId, replica: &Causal) -> Result<(), Violation> {
        let position = replica.position_of(replica.durable());
        let mut implied = position.clone();
        for dot in position.iter() {
            let bytes = self.sent.get(&(partition, dot)).or_else(|| self.logged.get(&(partition, dot)));
            bytes.into_iter().flat_map(CrdtMutation::decode).for_each(|last| implied.merge(&last.vector));
        }
        consort_types::reached!("departed.position_shortened", position != *replica.durable());
        match implied.includes(replica.durable()) {
            true => Ok(()),
            false => {
                Err(Violation::new("position", format!("{position:?} stands for {:?}", replica.durable())))
            }
        }
    }

    pub fn check_replica(
        &mut self,
        node: NodeId,
        partition: PartitionId,
        set: &ReplicaSet,
        replica: &Causal,
    ) -> Result<(), Violation> {
        let violation = |text: String| {
            Err(Violation::new("merged", format!("node {} of {:x}: {text}", node.0, partition.0)))
        };
        if !replica.has_table() {
            return Ok(());
        }
        let found = replica.table().digest();
        if found != replica.table().recompute_digest() {
            return violation("the running digest is wrong".into());
        }
        // Replaying all mutations is slow, so skip a state that this or another replica has passed with.
        let mut verified = self.verified.iter().filter(|((_, group), _)| *group == partition);
        if verified.any(|(_, (vector, digest))| vector == replica.vector() && *digest == found) {
            return Ok(());
        }
        let (table, all) = match self.state_of(partition, replica.vector()) {
            Ok(state) => state,
            Err(text) => return violation(text),
        };
        if table.digest() != found {
            let keys = all.iter().flat_map(|mutation| &mutation.changes).map(Change::key);
            let sorted = |table: &MergedTable, key: &Bytes| {
                let mut elements = table.elements(key);
                elements.sort_by_key(|(kind, name, _)| (*kind, name.clone()));
                elements
            };
            let different = keys.into_iter().find(|key| sorted(&table, key) != sorted(replica.table(), key));
            let difference = different.map(|key| (key, sorted(replica.table(), key), sorted(&table, key)));
            return violation(format!("the state differs from the result of its mutations: {difference:?}"));
        }
        if let Err(text) = super::carries::check(&all, &table, &set.departed()) {
            return Err(Violation::new("carries", format!("node {}: {text}", node.0)));
        }
        // In a causally closed state no escrow is negative, so no bounded counter is below zero.
        for (_, key) in replica.table().keys_from(0).filter(|_| set.bounded) {
            let escrow = consort_data::crdt::bounded::escrow(key, replica.table());
            if escrow.iter().any(|(_, escrow)| *escrow < 0) {
                let key = String::from_utf8_lossy(key);
                let text = format!("node {}: the escrow of {key} is {escrow:?}", node.0);
                return Err(Violation::new("bounds", text));
            }
            let sum: i128 = escrow.iter().map(|(_, escrow)| escrow).sum();
            if sum != replica.table().element(key, CrdtKind::String, b"").sum() {
                return violation(format!(
                    "the escrow of {} does not sum to its value",
                    String::from_utf8_lossy(key)
                ));
            }
        }
        self.verified.insert((node, partition), (replica.vector().clone(), found));
        Ok(())
    }

    pub fn check_refused(&self, refused: &BTreeSet<Bytes>) -> Result<(), Violation> {
        for ((_, dot), payload) in &self.logged {
            let Ok(mutation) = CrdtMutation::decode(payload) else { continue };
            let puts_refused = |change: &Change| match change {
                Change::Put { value, .. } => refused.contains(value),
                _ => false,
            };
            if let Some(change) = mutation.changes.iter().find(|change| puts_refused(change)) {
                return Err(Violation::new(
                    "refused writes",
                    format!("{dot:?} was refused but logged as {change:?}"),
                ));
            }
        }
        Ok(())
    }

    /// Checked at the end of a run. `is_lost` selects the ids of lost replicas. Returns the keys of the
    /// writes that were lost with them.
    pub fn check_acknowledged(
        &self,
        partition: PartitionId,
        replica: &Causal,
        is_lost: impl Fn(u64) -> bool,
    ) -> Result<BTreeSet<String>, Violation> {
        let is_present = |dot: Dot, payload: &Option<Bytes>| {
            replica.vector().covers(dot) && self.logged.get(&(partition, dot)) == payload.as_ref()
        };
        let mut keys = BTreeSet::new();
        for (group, dot, payload) in &self.acknowledged {
            if *group != partition || is_present(*dot, payload) {
                continue;
            }
            if self.surviving.contains(&(partition, *dot)) || !is_lost(dot.origin) {
                let text = format!("{dot:?} was acknowledged but is lost");
                return Err(Violation::new("acknowledged writes", text));
            }
            let mutation = payload.iter().filter_map(|bytes| CrdtMutation::decode(bytes).ok());
            let changes = mutation.flat_map(|mutation| mutation.changes);
            keys.extend(changes.map(|change| String::from_utf8_lossy(change.key()).into_owned()));
        }
        Ok(keys)
    }
}
