//! Memory faults, and the oracle that no write grows data while a replica is known to be full.
//!
//! The simulator does not measure memory: it tells each node how much it uses.

use std::collections::BTreeMap;

use consort_cluster::contract::Input;
use consort_cluster::model::fitness::Cause;
use consort_cluster::model::memory::MemoryUsage;
use consort_types::timing::EVICTION_WAIT;
use consort_types::{CATALOGUE, NodeId};

use super::World;
use super::faults::FaultEnd;
use crate::clock::{MILLISECOND, TrueTime};
use crate::oracle::Violation;

const LIMIT_BYTES: u64 = 16 << 10;
/// Under lasting faults the healthy nodes need room for the writes that they retain.
const ROOMY_LIMIT_BYTES: u64 = 4 << 20;
/// A load writes tens of megabytes.
const LOADED_LIMIT_BYTES: u64 = 256 << 20;
/// An unfit node hands over its leaderships within this time.
const HANDOVER: TrueTime = 3000 * MILLISECOND;
/// Far below the time after which a report expires, even if the node pauses in between.
const MAX_REPORT_GAP: TrueTime = 300 * MILLISECOND;
const SHORTEN_LOGS_EVERY: u64 = 17;

#[derive(Debug, Default)]
pub(super) struct Memory {
    /// The number of faults that keep each node full.
    faults: BTreeMap<usize, u32>,
    /// By receiver, its generation and the full node: the first and last of a series of reports.
    reports: BTreeMap<(usize, u64, NodeId), (TrueTime, TrueTime)>,
    first_full_at: Option<TrueTime>,
    /// Since when each node has been unfit for its memory, and how many entries it has applied.
    unfit: BTreeMap<usize, (TrueTime, u64)>,
    ticks: u64,
}

impl World {
    pub(super) fn fill_memory(&mut self, number: u64, lasts: TrueTime) {
        let node = self.pick_node();
        let id = self.nodes[node].id.0;
        self.log(|| format!("#{number} node {id}'s memory is full for {} ms", lasts / MILLISECOND));
        *self.procedures.memory.faults.entry(node).or_default() += 1;
        self.procedures.memory.first_full_at.get_or_insert(self.at);
        self.counters.add("memory.full");
        self.schedule_fault_end(number, lasts, FaultEnd::FreeMemory(node));
    }

    pub(super) fn free_memory(&mut self, node: usize) {
        self.procedures.memory.faults.entry(node).and_modify(|faults| *faults -= 1);
    }

    pub(super) fn usual_memory(&self) -> MemoryUsage {
        let limit_bytes = match &self.scenario {
            scenario if scenario.memory && scenario.partial.is_none() => LIMIT_BYTES,
            scenario if scenario.load.is_some() => LOADED_LIMIT_BYTES,
            _ => ROOMY_LIMIT_BYTES,
        };
        MemoryUsage {
            used_bytes: limit_bytes / 20 * if self.scenario.deployed { 14 } else { 10 },
            limit_bytes,
        }
    }

    /// Plays the worker's part, at every tick.
    pub(super) fn measure_memory(&mut self) {
        if !self.scenario.memory {
            return;
        }
        self.procedures.memory.ticks += 1;
        let is_lasting = self.scenario.partial.is_some();
        let MemoryUsage { used_bytes, limit_bytes } = self.usual_memory();
        for node in 0..self.nodes.len() {
            let is_full = self.procedures.memory.faults.get(&node).is_some_and(|faults| *faults > 0);
            // In half of the runs the nodes stay near their limit, so that merged replicas drop their tables.
            let is_near =
                !is_lasting && self.scenario.chance.is_multiple_of(2) && self.at < self.scenario.breaks_until;
            let used_bytes = if is_near { limit_bytes / 20 * 19 } else { used_bytes };
            let used_bytes = if is_full { limit_bytes + 1 } else { used_bytes };
            let now = self.nodes[node].now(self.at).time;
            if let Some(process) = &mut self.nodes[node].process {
                if process.shard.0.iter().any(|shard| shard.is_catching_up()) {
                    self.counters.add("memory.catching_up");
                    process.shard.0.iter_mut().for_each(|shard| shard.note_catching_up(now));
                }
                process.shard.0.iter_mut().for_each(|shard| shard.set_mostly_overhead(is_full && !is_near));
            }
            let shard = self.nodes[node].process.as_ref().map(|process| &process.shard);
            let groups = self.operator.newest().groups.all_merged();
            let has_dropped =
                groups.filter_map(|(id, _)| shard?.causal(id)).any(|causal| !causal.has_table());
            self.counters.add_many("memory.table_dropped", u64::from(has_dropped));
            let (generation, usage) = (self.nodes[node].generation, MemoryUsage { used_bytes, limit_bytes });
            self.enqueue(node, generation, Input::Memory(usage));
            self.on_memory_report(node, self.nodes[node].id, usage);
            if (self.procedures.memory.ticks + node as u64).is_multiple_of(SHORTEN_LOGS_EVERY)
                && self.at < self.scenario.breaks_until
            {
                self.enqueue(node, generation, Input::ShortenLogs { bytes: 1 });
            }
        }
    }

    pub(super) fn on_memory_report(&mut self, node: usize, from: NodeId, usage: MemoryUsage) {
        let (key, at) = ((node, self.nodes[node].generation, from), self.at);
        let series =
            self.procedures.memory.reports.remove(&key).filter(|(_, last)| at <= last + MAX_REPORT_GAP);
        if usage.is_full() && self.nodes[node].process.is_some() {
            self.procedures.memory.reports.insert(key, (series.map_or(at, |(first, _)| first), at));
        }
    }

    /// A full node for which no write is refused must not receive those writes.
    pub(super) fn check_full_nodes(&mut self) -> Result<(), Violation> {
        for &index in self.procedures.memory.faults.keys() {
            let node = &self.nodes[index];
            let shard = node.process.as_ref().map(|process| &process.shard);
            let Some(shard) = shard.filter(|shard| {
                shard.unfit(node.now(self.at).time).get(&node.id) == Some(&Cause::MemoryFull)
            }) else {
                self.procedures.memory.unfit.remove(&index);
                continue;
            };
            let is_ordered = |group| group != CATALOGUE && shard.causal(group).is_none();
            let entries = shard
                .status()
                .iter()
                .filter(|status| is_ordered(status.partition))
                .map(|status| status.applied)
                .sum();
            let (since, before) = self.procedures.memory.unfit.entry(index).or_insert((self.at, entries));
            self.counters.add("check.full_node_paused");
            if std::mem::replace(before, entries) < entries && self.at > *since + HANDOVER {
                return Err(Violation::new(
                    "memory",
                    format!("node {} keeps growing although it is full", node.id.0),
                ));
            }
        }
        Ok(())
    }

    /// Checks an `OOM` reply. Only the first shortage is judged, because lost reports and pauses can make a
    /// later one seem to continue an earlier one. Half of the wait allows for fast clocks.
    pub(super) fn check_oom(&self) -> Result<(), Violation> {
        let wait = EVICTION_WAIT.as_millis() as u64 * MILLISECOND / 2;
        match self.scenario.cache.is_some()
            && self.procedures.memory.first_full_at.is_some_and(|at| self.at < at + wait)
        {
            true => {
                Err(Violation::new("memory", "a write was refused without waiting for eviction".to_owned()))
            }
            false => Ok(()),
        }
    }

    /// Checks a write that grows data, was sent at `sent` and has just succeeded.
    pub(super) fn check_growth(&mut self, sent: TrueTime) -> Result<(), Violation> {
        if !self.scenario.memory || !self.scenario.is_fully_replicated() {
            return Ok(());
        }
        self.counters.add("check.growing_writes");
        let knows = |node: usize, full: NodeId| {
            let series = self.procedures.memory.reports.get(&(node, self.nodes[node].generation, full));
            series.is_some_and(|(first, last)| *first < sent && self.at <= last + MAX_REPORT_GAP)
        };
        match self.nodes.iter().find(|full| (0..self.nodes.len()).all(|node| knows(node, full.id))) {
            Some(full) => {
                let text =
                    format!("a write grew data although all nodes knew that node {} is full", full.id.0);
                Err(Violation::new("memory", text))
            }
            None => Ok(()),
        }
    }
}
