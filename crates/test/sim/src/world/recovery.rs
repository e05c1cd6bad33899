//! The loss of a majority, the forced recovery by an unreliable operator, and the return of the old majority.
//!
//! From the loss on there is no single history, so the oracles on logs and acknowledged writes rest. Instead,
//! *markers* are written throughout the run: keys that nothing deletes. Every marker that a fenced survivor
//! holds durably and committed must exist at the end, and none that was written to the old majority may.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_cluster::catalogue::{Finish, Repair, generation};
use consort_cluster::contract::Input;
use consort_cluster::contract::event::Event as ShardEvent;
use consort_cluster::contract::wire;
use consort_cluster::model::request::Call;
use consort_cluster::recovery::{Action, Obstacle, Order, Recovery, Step, Survey};
use consort_data::{Command, KeyLocator};
use consort_types::{NodeId, PartitionId, Role};

use super::former_copies::EarlierMarkers;
use super::keyspace_moves::PREFIXES;
use super::{Stage, World};
use crate::clock::{SECOND, TrueTime};
use crate::node::shards::Shards;
use crate::oracle::Violation;
use crate::oracle::leaders::Leaders;
use crate::random::Random;
use crate::scenario::Fault;

/// The time allowed after healing for the recovery and for filling the rebuilt nodes.
pub(super) const RECOVERY_BOUND: TrueTime = 60 * SECOND;
const OLD_MAJORITY_RUNS: TrueTime = 2 * SECOND;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Intact,
    Recovering,
    /// The old majority runs until this time.
    Recovered(TrueTime),
    Rebuilding,
    Rebuilt,
}

#[derive(Debug, Default)]
pub(super) struct Disaster {
    phase: Phase,
    due_at: Option<TrueTime>,
    recovery: Recovery,
    /// The members that were lost, by index.
    lost: Vec<usize>,
    /// The dead nodes that are running again.
    returned: BTreeSet<NodeId>,
    /// The nodes that have durably fenced the dead ones.
    fenced: BTreeSet<NodeId>,
    /// Orders that arrive a tick late.
    delayed: Vec<(NodeId, Order)>,
    random: Option<Random>,
    markers: u64,
    /// The markers that must survive, and a survivor that held each.
    held: BTreeMap<Bytes, NodeId>,
    /// Those in a snapshot whose parts are newer than its log. It is no state that ever existed, so a
    /// recovery may discard it for a complete replica.
    held_inexactly: BTreeMap<(NodeId, PartitionId), BTreeSet<Bytes>>,
    /// Later numbers are unknown to the survivors, who may give them to other keyspaces.
    last_common_keyspace: Option<u16>,
    leaders_before: Leaders,
    pub earlier: EarlierMarkers,
}

impl Disaster {
    pub fn has_struck(&self) -> bool {
        self.phase != Phase::Intact
    }

    pub fn is_due(&self) -> bool {
        self.due_at.is_some()
    }

    pub fn is_in_progress(&self) -> bool {
        !matches!(self.phase, Phase::Intact | Phase::Rebuilt)
    }

    pub fn is_dead(&self, node: NodeId) -> bool {
        self.recovery.dead.contains(&node)
    }

    /// Whether `node` is part of the old majority and is running again.
    pub fn has_returned(&self, node: NodeId) -> bool {
        self.returned.contains(&node)
    }

    /// Whether the message belongs to a group that exists only in the old majority.
    pub fn is_of_lost_group(&self, from: NodeId, message: &wire::Message) -> bool {
        let wire::Message::Causal { partition, .. } = message else { return false };
        self.is_dead(from) && self.last_common_keyspace.is_some_and(|last| partition.keyspace() > last)
    }

    pub fn check_sent(&self, from: NodeId, to: NodeId) -> Result<(), Violation> {
        if self.fenced.contains(&from) && self.has_returned(to) {
            return Err(Violation::new(
                "old majority",
                format!("node {} talks to fenced node {}", from.0, to.0),
            ));
        }
        Ok(())
    }

    fn chance(&mut self, per_mille: u32) -> bool {
        self.random.as_mut().is_some_and(|random| random.chance(per_mille))
    }
}

fn holds(shard: &Shards, partition: PartitionId, key: &[u8]) -> bool {
    shard.table(partition).is_some_and(|table| table.get(key).is_some())
        || shard.causal(partition).is_some_and(|causal| causal.table().holds(key))
}

/// The markers that a process holds durably and committed, each with its group.
pub(super) fn settled_markers<'a>(
    process: &crate::node::Process,
    markers: &'a [Bytes],
) -> Vec<(PartitionId, &'a Bytes)> {
    if process.synced != process.store.written || process.store.is_full() {
        return Vec::new();
    }
    // A primary applies entries that are not committed yet.
    let statuses = process.shard.status().into_iter();
    let settled = statuses.filter(|status| status.merged().is_some() || status.applied <= status.stable);
    let all = settled.flat_map(|status| markers.iter().map(move |key| (status.partition, key)));
    all.filter(|(group, key)| holds(&process.shard, *group, key)).collect()
}

impl World {
    /// If keyspaces move, the markers move with them.
    fn marker(&self, side: &str, number: u64) -> Bytes {
        let prefix =
            if self.scenario.keyspace_moves { PREFIXES[number as usize % PREFIXES.len()] } else { "" };
        format!("{prefix}{side} marker {number}").into()
    }

    /// Waits up to `patience` for a replica with an inexact snapshot, which is too brief a state to hit by
    /// chance.
    pub(super) fn plan_loss_of_quorum(&mut self, patience: TrueTime) {
        match patience {
            0 => self.lose_quorum(self.faults.target),
            _ => self.procedures.disaster.due_at = Some(self.at + patience),
        }
    }

    pub(super) fn lose_quorum_if_inexact(&mut self, node: usize, partition: PartitionId) {
        let is_inexact = |process: &crate::node::Process| !process.shard.is_complete(partition);
        if self.procedures.disaster.due_at.is_some()
            && self.nodes[node].process.as_ref().is_some_and(is_inexact)
        {
            self.lose_quorum(Some(node));
        }
    }

    pub(super) fn lose_quorum(&mut self, survivor: Option<usize>) {
        self.forget_moving_increments();
        let catalogue = self.operator.newest().clone();
        let mut members = self.member_nodes();
        self.random.shuffle(&mut members);
        members.sort_by_key(|node| Some(*node) != survivor);
        let is_member = |node: &usize| catalogue.members.contains_key(&self.nodes[*node].id);
        // With more than half of the nodes left, only some groups lose their majority.
        let half = members.len() / 2;
        let count = (*self.random.pick(&[1, half, half, members.len().saturating_sub(2)])).max(1);
        let mut survivors: Vec<usize> = members.iter().copied().filter(is_member).take(count).collect();
        if self.scenario.two_sites.is_some() {
            survivors = self.prepare_loss_of_home();
        }
        let others = (0..self.nodes.len()).filter(|node| !survivors.contains(node));
        // The survivors may not know yet that a rebuilt node has replaced its former id.
        let former = (1..self.next_node_id).map(NodeId).filter(|id| !self.index_of.contains_key(id));
        let former = former.filter(|_| self.scenario.two_sites.is_some());
        let mut recovery = Recovery::new(others.map(|node| self.nodes[node].id).chain(former).collect());
        recovery.planted = self.scenario.raft().planted;
        members.retain(|node| !survivors.contains(node));
        self.log(|| format!("nodes {:?} are lost", recovery.dead));
        for &node in &members {
            self.kill_node(node, true);
            self.nodes[node].outside = true;
        }
        let known = survivors.iter().filter_map(|&node| self.nodes[node].process.as_ref()?.shard.catalogue());
        self.operator.forget_after(known.map(|catalogue| catalogue.epoch).max().unwrap_or(0));
        let placement = self.operator.newest().placement();
        self.topology.members.retain(|partition, _| placement.has(*partition));
        (self.oracles.logs, self.oracles.digests) = Default::default();
        let (markers, random) = (self.procedures.disaster.markers, Some(Random::new(self.random.next())));
        self.procedures.disaster = Disaster {
            phase: Phase::Recovering,
            recovery,
            lost: members,
            markers,
            leaders_before: std::mem::take(&mut self.oracles.leaders),
            earlier: std::mem::take(&mut self.procedures.disaster.earlier),
            random,
            ..Disaster::default()
        };
        self.counters.add("fault.lose_quorum");
        self.schedule_mover_turn(self.at + SECOND);
    }

    /// Does what the server does with `recovery.toml` at each start.
    pub(super) fn restore_fence(&mut self, node: usize) {
        if self.procedures.disaster.fenced.contains(&self.nodes[node].id) {
            self.deliver_order(node, &Order::Fence(self.procedures.disaster.recovery.dead.clone()));
        }
    }

    /// Returns true if the ordinary oracles must not see the event.
    pub(super) fn on_event_after_loss(&mut self, node: usize, event: &ShardEvent) -> Result<bool, Violation> {
        let id = self.nodes[node].id;
        match event {
            ShardEvent::Applied { partition, .. } => {
                self.nodes[node].process.iter_mut().for_each(|process| process.on_applied(*partition));
            }
            ShardEvent::Role { term, .. }
                if self.procedures.disaster.is_dead(id) && generation(*term) > 0 =>
            {
                return Err(Violation::new("old majority", format!("node {} has learned term {term}", id.0)));
            }
            _ if self.procedures.disaster.is_dead(id) => {}
            ShardEvent::Role { partition, term, role: Role::Leader, .. } => {
                // A forced log may be shorter than the one whose memberships are known.
                if generation(*term) > generation(self.oracles.leaders.latest_term(*partition)) {
                    self.topology.members.remove(partition);
                }
                return Ok(false);
            }
            ShardEvent::SnapshotInstalled { .. }
            | ShardEvent::Split { .. }
            | ShardEvent::ChildCreated { .. }
            | ShardEvent::Acknowledged { .. }
            | ShardEvent::Covered { .. } => {}
            _ => return Ok(false),
        }
        Ok(true)
    }

    pub(super) fn step_recovery(&mut self) -> Result<(), Violation> {
        if !self.scenario.faults.iter().any(|planned| planned.fault == Fault::LoseQuorum) {
            return Ok(());
        }
        match self.procedures.disaster.phase {
            Phase::Intact if self.procedures.disaster.due_at.is_some_and(|at| self.at >= at) => {
                self.lose_quorum(None)
            }
            Phase::Intact => {
                self.write_marker("live", self.member_nodes());
                self.follow_markers();
            }
            Phase::Recovering => {
                self.write_marker("live", self.member_nodes());
                self.collect_markers();
                self.drive_recovery()?;
            }
            Phase::Recovered(until) if self.at >= until => self.rebuild_lost_nodes()?,
            Phase::Rebuilding
                if self.stages.current != Stage::Break
                    && self.operator.unsettled(&self.topology.members).is_none() =>
            {
                self.procedures.disaster.phase = Phase::Rebuilt;
            }
            _ => {}
        }
        if self.procedures.disaster.has_struck() {
            self.operator.admit_removed();
        }
        let is_fenced = |node: &usize| self.procedures.disaster.fenced.contains(&self.nodes[*node].id);
        let may_return = match self.procedures.disaster.phase {
            Phase::Recovering | Phase::Recovered(_) => self.member_nodes().iter().all(is_fenced),
            _ => false,
        };
        if may_return && !self.procedures.disaster.returned.is_empty() {
            self.write_marker("old", self.procedures.disaster.lost.clone());
        } else if may_return && self.procedures.disaster.chance(200) {
            // A node without its disk would get a new id, which only the server's handshake refuses.
            let lost = self.procedures.disaster.lost.iter().map(|node| &self.nodes[*node]);
            self.procedures.disaster.returned = lost.filter(|it| !it.disk_lost).map(|it| it.id).collect();
            self.counters.add("recovery.old_majority_returned");
            for node in self.procedures.disaster.lost.clone() {
                if self.nodes[node].down_faults == 0 {
                    self.start_node(node)?;
                }
            }
        }
        Ok(())
    }

    fn write_marker(&mut self, side: &str, nodes: Vec<usize>) {
        self.procedures.disaster.markers += 1;
        let key = self.marker(side, self.procedures.disaster.markers);
        let turn = (self.procedures.disaster.markers as usize).checked_rem(nodes.len());
        let Some(node) = turn.map(|turn| nodes[turn]) else { return };
        let (generation, now) = (self.nodes[node].generation, self.nodes[node].now(self.at));
        let Some(process) = self.process(node, generation) else { return };
        let Some(placement) = process.shard.catalogue().map(|catalogue| catalogue.placement()) else {
            return;
        };
        let command = Command::lookup(b"set").expect("SET is a command");
        let partition = placement.group_at(placement.location_of(&key));
        let call = Call::Command { command, arguments: vec!["SET".into(), key, "1".into()], token: None };
        let mut request = process.frontend.request(partition, call, now);
        (request.partition_count, request.keyspaces) =
            (placement.partition_count(), placement.keyspaces_numbered);
        self.enqueue(node, generation, Input::Request(request));
    }

    pub(super) fn live_markers(&self) -> Vec<Bytes> {
        (1..=self.procedures.disaster.markers).map(|number| self.marker("live", number)).collect()
    }

    fn collect_markers(&mut self) {
        let markers = self.live_markers();
        for node in self.nodes.iter().filter(|node| self.procedures.disaster.fenced.contains(&node.id)) {
            let Some(process) = &node.process else { continue };
            let statuses = process.shard.status();
            for (group, key) in settled_markers(process, &markers) {
                // Forcing also commits a deposed leader's writes, which no move has carried to the keys'
                // owner. What was committed here before has been collected since the fence.
                let is_forced =
                    statuses.iter().any(|status| status.partition == group && generation(status.term) > 0);
                if is_forced && process.placement.keyspace_of(key) != group.keyspace() {
                    continue;
                }
                if process.shard.applied(group).is_some() && !process.shard.is_complete(group) {
                    self.procedures
                        .disaster
                        .held_inexactly
                        .entry((node.id, group))
                        .or_default()
                        .insert(key.clone());
                } else {
                    self.procedures.disaster.held.entry(key.clone()).or_insert(node.id);
                }
            }
        }
    }

    fn drive_recovery(&mut self) -> Result<(), Violation> {
        let mut orders = std::mem::take(&mut self.procedures.disaster.delayed);
        if self.procedures.disaster.chance(30) {
            let Recovery { dead, planted, .. } = self.procedures.disaster.recovery.clone();
            self.procedures.disaster.recovery = Recovery::new(dead);
            self.procedures.disaster.recovery.planted = planted;
            self.counters.add("recovery.interrupted");
        }
        let survey = |node: usize| {
            let node = &self.nodes[node];
            let process = node.process.as_ref().filter(|_| node.paused_until <= self.at)?;
            process.shard.0.iter().map(|shard| shard.survey(node.now(self.at))).reduce(Survey::merge)
        };
        let surveys: Option<Vec<Survey>> = self.member_nodes().into_iter().map(survey).collect();
        let step = match surveys {
            None => Ok(Step::Continue("a survivor is down", Vec::new())),
            Some(surveys) if surveys.is_empty() => Err(Obstacle::NoCatalogue),
            Some(surveys) => {
                if self.procedures.disaster.fenced.is_empty() {
                    let newest = surveys.iter().filter_map(Survey::catalogue).max_by_key(|known| known.epoch);
                    self.procedures.disaster.earlier.plan = newest
                        .map(|known| (self.procedures.disaster.recovery.plan(&surveys), known.placement()));
                }
                self.procedures.disaster.recovery.next(&surveys)
            }
        };
        self.log(|| format!("recovery: {step:?}"));
        match step {
            Ok(Step::Done) if self.procedures.disaster.fenced.is_empty() => {
                self.counters.add("recovery.not_needed");
                self.stages.current = Stage::Over;
            }
            Ok(Step::Done) => {
                self.counters.add("recovery.done");
                self.procedures.disaster.phase = Phase::Recovered(self.at + OLD_MAJORITY_RUNS);
            }
            Ok(Step::Continue(_, next)) => {
                for order in next {
                    self.check_order(&order)?;
                    match (self.procedures.disaster.chance(100), self.procedures.disaster.chance(200)) {
                        (true, _) => {}
                        (_, true) => self.procedures.disaster.delayed.push(order),
                        _ => orders.push(order),
                    }
                }
            }
            Err(Obstacle::Answers(_) | Obstacle::DiskFull(_)) => {}
            Err(Obstacle::NoCatalogue | Obstacle::IncompleteCatalogue(_)) => {
                // The survivors had only just joined, or had been removed.
                self.counters.add("recovery.impossible");
                self.stages.current = Stage::Over;
            }
            Err(obstacle) => return Err(Violation::new("recovery", format!("{obstacle:?}"))),
        }
        for (to, order) in orders {
            self.deliver_order(self.index_of[&to], &order);
        }
        Ok(())
    }

    fn check_order(&mut self, (to, order): &(NodeId, Order)) -> Result<(), Violation> {
        if let Order::Repair { repair: Repair::Prepare { salvage, closed, .. }, .. } = order {
            self.counters.add_many(
                "recovery.salvaged",
                salvage.as_ref().map_or(0, |salvage| salvage.copies.len() as u64),
            );
            self.counters.add_many("recovery.closed", closed.len() as u64);
        }
        if let Order::Repair { repair: Repair::Finish(finish), .. } = order {
            self.on_finish(finish);
        }
        let Order::Replica { partition, end: (last_term, last_index), action, .. } = order else {
            return Ok(());
        };
        if matches!(action, Action::Force { .. }) {
            self.check_forced_log(self.index_of[to], *partition, *last_index)?;
        }
        let process = self.nodes[self.index_of[to]].process.as_ref();
        if matches!(action, Action::Force { .. })
            && *last_term < self.procedures.disaster.leaders_before.latest_term(*partition)
            && let Some(shard) = process.map(|process| &process.shard)
        {
            // No survivor can tell whether the lost leader acknowledged these entries or replaced them.
            let excused = self.workloads.moving_clients.counters.excuse_refused(|&(group, index, term)| {
                group == *partition
                    && shard.applied(group) < Some(index)
                    && shard.term_at(group, index) == Some(term)
            });
            self.counters.add_many("recovery.refused_kept", excused);
        }
        let has_other_copy = self.nodes.iter().any(|node| {
            let is_complete = |process: &crate::node::Process| process.shard.is_complete(*partition);
            self.procedures.disaster.fenced.contains(&node.id)
                && node.process.as_ref().is_some_and(is_complete)
        });
        if matches!(action, Action::Discard) && has_other_copy {
            self.procedures.disaster.held_inexactly.remove(&(*to, *partition));
        }
        self.counters.add(match action {
            Action::Discard => "recovery.discarded",
            Action::Pad => "recovery.padded",
            Action::Force { .. } if *last_index == 0 => "recovery.forced_empty",
            Action::Force { splits, .. } if splits.is_empty() => "recovery.forced",
            Action::Force { .. } => "recovery.forced_with_split",
        });
        for node in self.member_nodes().into_iter().filter(|_| matches!(action, Action::Force { .. })) {
            let node = &self.nodes[node];
            let applied = node.process.as_ref().and_then(|process| process.shard.applied(*partition));
            if let Some(applied) = applied.filter(|applied| applied > last_index) {
                let text = format!(
                    "partition {} continues from node {} at {last_index}, but node {} has applied {applied}",
                    partition.0, to.0, node.id.0
                );
                return Err(Violation::new("survivors' writes", text));
            }
        }
        Ok(())
    }

    fn on_finish(&mut self, finish: &Finish) {
        if self.procedures.disaster.last_common_keyspace.is_none() {
            let last = finish.keyspaces_numbered.max(self.operator.newest().keyspaces_numbered);
            self.procedures.disaster.last_common_keyspace = Some(last);
            self.oracles.merged.forget_keyspaces_after(last);
        }
        // A `primary-replica` group discards a replica by leaving it out.
        for (group, primary, kept) in &finish.primaries {
            let process = self.nodes[self.index_of[primary]].process.as_ref();
            if process.is_some_and(|process| process.shard.is_complete(*group)) {
                let stays = |node: &NodeId| node == primary || kept.contains(node);
                consort_types::reached!(
                    "recovery.inexact_left_out",
                    self.procedures
                        .disaster
                        .held_inexactly
                        .keys()
                        .any(|(node, held)| held == group && !stays(node))
                );
                self.procedures
                    .disaster
                    .held_inexactly
                    .retain(|(node, held), _| held != group || stays(node));
            }
        }
    }

    fn deliver_order(&mut self, node: usize, order: &Order) {
        let (id, generation, now) =
            (self.nodes[node].id, self.nodes[node].generation, self.nodes[node].now(self.at));
        let Some(process) = self.process(node, generation) else { return };
        assert!(order.is_valid_for(id), "{order:?}");
        process.shard.0.iter_mut().for_each(|shard| shard.recover(order, now));
        if matches!(order, Order::Fence(_)) {
            self.procedures.disaster.fenced.insert(id);
        }
        self.enqueue(node, generation, Input::Wake);
    }

    fn rebuild_lost_nodes(&mut self) -> Result<(), Violation> {
        (self.procedures.disaster.phase, self.procedures.disaster.returned) =
            (Phase::Rebuilding, BTreeSet::new());
        let catalogue = self.operator.newest().clone();
        // This includes a survivor whose admission was lost.
        let unlisted = self
            .member_nodes()
            .into_iter()
            .filter(|node| !catalogue.members.contains_key(&self.nodes[*node].id));
        let nodes: Vec<usize> = unlisted.chain(self.procedures.disaster.lost.clone()).collect();
        for node in nodes {
            let is_member = catalogue.members.contains_key(&self.nodes[node].id);
            self.kill_node(node, true);
            self.lose_disk(node);
            // A joining node receives the list of removed nodes.
            if !is_member {
                self.procedures.disaster.fenced.insert(self.nodes[node].id);
            }
            if self.nodes[node].down_faults == 0 {
                self.start_node(node)?;
            }
        }
        Ok(())
    }

    pub(super) fn check_recovery(&mut self) -> Result<(), Violation> {
        if self.procedures.disaster.is_in_progress() {
            return Ok(());
        }
        let placement = self.operator.newest().placement();
        let shards = || self.nodes.iter().filter_map(|node| Some(&node.process.as_ref()?.shard));
        let exists = |key: &Bytes| {
            let partition = placement.group_at(placement.location_of(key));
            shards().any(|shard| holds(shard, partition, key))
        };
        let inexact = self.procedures.disaster.held_inexactly.iter();
        let inexact = inexact.flat_map(|((node, _), keys)| keys.iter().map(move |key| (key, node)));
        if let Some((key, holder)) =
            self.procedures.disaster.held.iter().chain(inexact).find(|(key, _)| !exists(key))
        {
            return Err(Violation::new(
                "survivors' writes",
                format!("node {} held {key:?}, which is lost", holder.0),
            ));
        }
        if let Some(key) =
            (1..=self.procedures.disaster.markers).map(|number| self.marker("old", number)).find(exists)
        {
            return Err(Violation::new("old majority", format!("{key:?} has reached the recovered cluster")));
        }
        self.procedures.disaster.earlier.check(exists)?;
        self.check_moved_counters()?;
        self.counters.add_many("check.markers_kept", self.procedures.disaster.held.len() as u64);
        match self.scenario.merged {
            true => self.check_merged_replicas(),
            false => self.oracles.history.check(&mut self.counters),
        }
    }
}
