//! Rots files of running nodes, runs their scrubbers, and restarts all nodes once they should be repaired.
//!
//! A node that crashes before its repair is done finds the damage at its next start. It then asks to be
//! rebuilt, as a server does. If it is not admitted, the bits flip back, and its files must hold everything.

use std::collections::{BTreeMap, BTreeSet};

use consort_cluster::contract::Input;
use consort_cluster::model::placement::Family;
use consort_raft::group::Acknowledgement;
use consort_storage::DamageEvent;
use consort_storage::journal::Needs;
use consort_storage::log::is_segment;
use consort_types::{Entry, NodeId, PartitionId, planted};

use super::faults::FaultEnd;
use super::stages::CALM;
use super::{PROGRESS_BOUND, Stage, World};
use crate::bug::Bug;
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::node::store::StoreError;
use crate::oracle::Violation;
use crate::random::Random;

#[derive(Debug, Default)]
pub(super) struct Scrub {
    /// Every file that has rotted, by node.
    rotted: BTreeSet<(usize, String)>,
    /// The nodes that will crash within this time after they find damage.
    crashes: BTreeMap<usize, TrueTime>,
    /// The new ids of undecided requests for a rebuild.
    requests: BTreeMap<usize, NodeId>,
    /// Until when each stopped node asks.
    waiting: BTreeMap<usize, TrueTime>,
    /// The merged replicas that stopped with writes that no other holds.
    unreplicated: BTreeSet<(usize, PartitionId)>,
    restarted_at: Option<TrueTime>,
}

impl World {
    pub(super) fn rot_files(&mut self, crash_within: TrueTime) {
        let (chosen, share) = (self.pick_node(), *self.random.pick(&[0, 500, 1000]));
        for node in 0..self.nodes.len() {
            let Some(process) = &self.nodes[node].process else { continue };
            let files = process.store.files_that_may_rot();
            // Hints are rare, and no snapshot covers them.
            let has_hints = process.shard.hints().iter().any(|status| status.hints > 0);
            if files.is_empty() || (node != chosen && !has_hints && !self.random.chance(share)) {
                continue;
            }
            for _ in 0..self.random.between(1, if has_hints { 12 } else { 3 }) {
                let (id, file) = (self.nodes[node].id.0, self.random.pick(&files));
                let from = self.random.below(file.used_bytes);
                let to = file.used_bytes.min(from + *self.random.pick(&[1, 1, 512, 32 << 10]));
                self.nodes[node]
                    .disk
                    .rot(&file.name, from..to, 1 << self.random.below(8))
                    .expect("it exists");
                self.log(|| format!("node {id}: {} rots from {from} to {to}", file.name));
                self.procedures.scrub.rotted.insert((node, file.name.clone()));
            }
            self.procedures.scrub.crashes.extend((crash_within > 0).then_some((node, crash_within)));
        }
    }

    pub(super) fn step_scrubbing(&mut self) -> Result<(), Violation> {
        if !self.scenario.scrubs() {
            return Ok(());
        }
        let mut random = Random::for_stream(!self.scenario.chance, self.at);
        for node in 0..self.nodes.len() {
            self.follow_request(node);
            if self.nodes[node].paused_until <= self.at {
                self.scrub_node(node, &mut random)?;
            }
        }
        Ok(())
    }

    fn scrub_node(&mut self, node: usize, random: &mut Random) -> Result<(), Violation> {
        let (id, generation) = (self.nodes[node].id.0, self.nodes[node].generation);
        let Some(process) = &mut self.nodes[node].process else { return Ok(()) };
        for _ in 0..random.below(12) {
            if process.store.scrub(random.between(1, 32 << 10)) {
                self.counters.add("scrub.replaced_while_read");
            }
        }
        let repair = process.store.is_damaged().then(|| process.store.repair(random.between(1, 12)));
        let events = process.store.take_damage_events();
        match repair {
            Some(Ok(Some(needs))) => self.report_damage(node, &needs),
            Some(Err(error)) => self.on_disk_result(node, Err(error)),
            Some(Ok(None)) | None => {}
        }
        self.report_disk_space(node, generation);
        for event in events {
            self.log(|| format!("node {id}: {event:?}"));
            match event {
                DamageEvent::Found(damage)
                    if !self.procedures.scrub.rotted.contains(&(node, damage.file.clone())) =>
                {
                    return Err(Violation::new("scrub", format!("node {id} wrongly reports that {damage}")));
                }
                DamageEvent::Found(_) => self.crash_during_repair(node, random),
                DamageEvent::Repaired(file) => self.check_repair(node, &file)?,
            }
        }
        Ok(())
    }

    /// Each worker hears only of its own groups, as if it had its own log.
    fn report_damage(&mut self, node: usize, needs: &Needs) {
        for worker in self.workers_of(node) {
            let stored_by = &self.nodes[node].stored_by;
            let is_own = |group: &PartitionId| *stored_by.get(group).unwrap_or(&0) == worker.index as u8;
            let input = Input::Damaged {
                snapshots: needs.snapshots.iter().copied().filter(is_own).collect(),
                lost_writes: needs.lost_writes.iter().copied().filter(is_own).collect(),
                entries: needs.entries.iter().filter(|(group, _)| is_own(group)).cloned().collect(),
                segment: needs.segment,
            };
            self.enqueue_for(worker, input);
        }
    }

    fn crash_during_repair(&mut self, node: usize, random: &mut Random) {
        if let Some(within) =
            self.procedures.scrub.crashes.remove(&node).filter(|_| self.stages.current == Stage::Break)
        {
            let number = self.faults.next_number();
            self.schedule_fault_end(number, random.below(within), FaultEnd::RestartCorrupted(node));
        }
    }

    fn check_repair(&mut self, node: usize, file: &str) -> Result<(), Violation> {
        self.counters.add(match file.split_once('-') {
            Some(("wal", _)) => "scrub.repaired_segments",
            Some(("snap", _)) => "scrub.repaired_snapshots",
            _ => "scrub.repaired_lost_writes",
        });
        let node = &mut self.nodes[node];
        let Some(process) = &mut node.process else { return Ok(()) };
        let failed =
            |StoreError(text)| Violation::new("scrub", format!("node {} repaired {file}: {text}", node.id.0));
        if is_segment(file) && planted!(self.scenario.raft(), Bug::RepairForgetsVote) {
            process.store.forget_votes().map_err(failed)?;
        }
        // Other files may still be damaged.
        let copy = node.disk.copy();
        copy.undo_rot();
        process.store.check_copy(&copy, &process.shard, &self.placement).map_err(failed)
    }

    pub(super) fn restore_entries(
        &mut self,
        node: usize,
        partition: PartitionId,
        segment: u32,
        entries: Vec<Entry>,
    ) {
        let Some(process) = &mut self.nodes[node].process else { return };
        let is_hint = partition.hinted_group().is_some();
        self.counters.add(if is_hint { "scrub.restored_hints" } else { "scrub.restored_entries" });
        let result = process.store.restore(partition, segment, entries);
        self.on_disk_result(node, result);
    }

    /// Stands for the server's file `unreplicated`.
    pub(super) fn record_unreplicated(&mut self, node: usize) {
        let Some(process) = &self.nodes[node].process else { return };
        for group in self.operator.newest().groups.ids(Family::Merged) {
            match process.shard.causal(group).map(|replica| replica.own_writes()) {
                Some((written, replicated)) if replicated < written => {
                    self.procedures.scrub.unreplicated.insert((node, group))
                }
                Some(_) => self.procedures.scrub.unreplicated.remove(&(node, group)),
                None => continue,
            };
        }
    }

    /// Whether rot excuses a failed start.
    pub(super) fn has_rot(&self, node: usize) -> bool {
        self.procedures.scrub.restarted_at.is_none() && !self.nodes[node].disk.rotten_files().is_empty()
    }

    pub(super) fn names_rotten_file(&self, node: usize, error: &str) -> bool {
        self.procedures.scrub.rotted.iter().any(|(holder, file)| *holder == node && error.starts_with(file))
    }

    pub(super) fn on_damage_at_start(&mut self, node: usize, text: &str) {
        let id = self.nodes[node].id.0;
        self.log(|| format!("node {id} fails to start: {text}"));
        self.counters.add("scrub.found_at_start");
        // As in `Focus::Primary`, these promise too little after the loss of a disk.
        let may_lose_disk =
            !self.scenario.relaxed && self.scenario.acknowledgement != Some(Acknowledgement::Async);
        let is_replicated = self.procedures.scrub.unreplicated.iter().all(|(holder, _)| *holder != node);
        let asks = self.nodes[node].random.chance(500) && may_lose_disk && is_replicated;
        if asks && !self.procedures.scrub.requests.contains_key(&node) {
            let new = NodeId(self.next_node_id);
            self.next_node_id += 1;
            self.procedures.scrub.requests.insert(node, new);
            self.procedures.rolling.asked.insert(node, new);
            self.procedures.rolling.unadmitted.insert(new);
        }
        self.nodes[node].down_faults += 1;
        self.procedures.scrub.waiting.insert(node, self.at + if asks { 2 * SECOND } else { 0 });
    }

    fn follow_request(&mut self, node: usize) {
        let mut is_asking = false;
        if let Some(&new) = self.procedures.scrub.requests.get(&node) {
            if self.operator.newest().members.contains_key(&new) {
                self.procedures.scrub.requests.remove(&node);
                self.replace_disk(node, new);
                self.nodes[node].checkpoint = None;
                self.schedule_restart(node, 0);
            } else if self.operator.newest().removed.contains_key(&new) {
                self.procedures.scrub.requests.remove(&node);
            } else {
                is_asking = self.procedures.scrub.waiting.get(&node).is_some_and(|until| self.at < *until);
                self.request_admission(node, is_asking.then_some((self.nodes[node].id, new)));
            }
        }
        if !is_asking && self.procedures.scrub.waiting.remove(&node).is_some() {
            self.nodes[node].disk.undo_rot();
            self.nodes[node].down_faults -= 1;
            self.schedule_restart(node, 0);
        }
    }

    /// Returns true once the nodes have run for a while after that restart.
    pub(super) fn restart_all_once_repaired(&mut self) -> Result<bool, Violation> {
        if let Some(at) = self.procedures.scrub.restarted_at {
            return Ok(self.at >= at + CALM);
        }
        if self.at < self.stages.began + CALM {
            return Ok(false);
        }
        let unrepaired = self.nodes.iter().filter(|node| !node.outside).find_map(|node| {
            let Some(process) = &node.process else { return Some(format!("node {} is down", node.id.0)) };
            let failure = process.store.check_copy(&node.disk.copy(), &process.shard, &self.placement).err();
            let failure =
                failure.or_else(|| process.store.is_damaged().then(|| "a repair never ends".into()));
            failure.map(|StoreError(text)| format!("node {}: {text}", node.id.0))
        });
        match unrepaired {
            Some(text) if self.at > self.stages.began + PROGRESS_BOUND => {
                return Err(Violation::new("scrub", text));
            }
            Some(_) => return Ok(false),
            None => self.procedures.scrub.restarted_at = Some(self.at),
        }
        for node in 0..self.nodes.len() {
            self.kill_node(node, !self.scenario.relaxed);
            self.schedule_restart(node, 100 * MILLISECOND);
        }
        Ok(false)
    }
}
