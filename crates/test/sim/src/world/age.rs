//! Checks that what a cluster costs does not depend on its history. The cluster is measured while it is new,
//! and again with the same data after nodes, keyspaces, users, tokens and expiring keys have come and gone.
//!
//! The simulator has one heap, so the length of a shard's `Debug` text stands for its memory. That covers
//! every collection in it, also those added later, but not their spare capacity.

use std::fmt::Write;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::catalogue::Change;
use consort_cluster::contract::{Input, wire};
use consort_cluster::model::policy::{Policy, RaftGroups};
use consort_cluster::model::replica_set::{Conflict, Counters, Leaderless, Level, MultiPrimary, Replicas};
use consort_raft::group::{Acknowledgement, PrimaryReplica};

use super::{Stage, World};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::oracle::Violation;
use crate::scenario::Age;

pub(super) const TOKEN_RETENTION: Duration = Duration::from_secs(5);
const MAX_PERCENT: u64 = 120;
const REPLACEMENTS: usize = 12;
const KEYS: u64 = 120;
const TICK: TrueTime = 100 * MILLISECOND;
/// Every node writes every key in this time.
const PASS: TrueTime = 4 * SECOND;
const QUIET: TrueTime = 15 * SECOND;
/// The end of the quiet time, in which messages are counted.
const IDLE: TrueTime = 4 * SECOND;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Step {
    #[default]
    Settle,
    WarmUp,
    Load,
    Quiet,
    Idle,
    Churn,
}

#[derive(Clone, Copy, Debug, Default)]
struct Costs {
    memory: u64,
    disk: u64,
    /// Without heartbeats.
    messages_under_load: u64,
    idle_messages: u64,
}

#[derive(Debug, Default)]
pub(super) struct Aging {
    step: Step,
    began: TrueTime,
    costs: Costs,
    when_new: Option<Costs>,
    /// The keyspace and the user that exist now have this number.
    round: u64,
    is_dropping: bool,
}

impl Aging {
    pub fn on_sent(&mut self, message: &wire::Message, bytes: usize) {
        match (self.step, message) {
            (Step::Idle, _) => self.costs.idle_messages += bytes as u64,
            (Step::Load, wire::Message::NodeHeartbeat { .. }) => {}
            (Step::Load, _) => self.costs.messages_under_load += bytes as u64,
            _ => {}
        }
    }
}

struct Length(u64);

impl Write for Length {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        self.0 += text.len() as u64;
        Ok(())
    }
}

fn policy(round: u64) -> Policy {
    let (number, groups, conflict) = (0, 2, Conflict::Lww);
    match round % 4 {
        0 => Policy::RaftGroups { number, options: RaftGroups { groups, replicas: 0 } },
        1 => Policy::PrimaryReplica { number, options: PrimaryReplica::new(Acknowledgement::Sync) },
        2 => {
            let (replicas, counters) = (Replicas::Count(0), Counters::Sum);
            Policy::MultiPrimary { number, options: MultiPrimary { conflict, replicas, counters, groups } }
        }
        _ => {
            let (read, write) = (Level::Quorum, Level::Quorum);
            let options = Leaderless { replicas: 0, read, write, conflict, sloppy: false, groups };
            Policy::Leaderless { number, options }
        }
    }
}

impl World {
    /// Runs at every tick.
    pub(super) fn step_age(&mut self) -> Result<(), Violation> {
        match self.scenario.age.filter(|_| self.stages.current == Stage::Break) {
            None => Ok(()),
            Some(Age::Measured) if self.at >= self.scenario.breaks_until => Err(Violation::new(
                "progress",
                format!("the churn is unfinished: {:?}", self.procedures.aging),
            )),
            Some(Age::Measured) => self.step_measured(),
            Some(Age::Counters) => {
                self.change_counters();
                Ok(())
            }
        }
    }

    fn change_counters(&mut self) {
        for node in 0..self.nodes.len() {
            let (number, amount) = (self.random.below(12), self.random.between(1, 99));
            let command = match self.random.below(100) {
                0 => format!("del count:{number}"),
                1 => format!("set count:{number} {amount}"),
                2 => format!("hdel fields:{} {number}", number % 2),
                3..50 => format!("incrby count:{number} {amount}"),
                _ => format!("hincrby fields:{} {number} {amount}", number % 2),
            };
            self.send_unchecked(node, vec![command]);
        }
    }

    fn step_measured(&mut self) -> Result<(), Violation> {
        let (step, elapsed) = (self.procedures.aging.step, self.at - self.procedures.aging.began);
        // The ordinary clients would change the data.
        self.clients.rest_until(self.at + 2 * TICK);
        if matches!(step, Step::WarmUp | Step::Load | Step::Churn) {
            self.write_data(elapsed / TICK);
        }
        if step == Step::Quiet && elapsed + 2 * SECOND >= QUIET - IDLE && elapsed % SECOND < TICK {
            for node in 0..self.nodes.len() {
                self.enqueue(node, self.nodes[node].generation, Input::Reclaim { on_demand: true });
            }
        }
        let is_settled = || self.operator.unsettled(&self.topology.members).is_none();
        let next = match step {
            Step::Settle if elapsed >= 4 * SECOND && is_settled() => Step::WarmUp,
            Step::WarmUp if elapsed >= PASS => Step::Load,
            Step::Load if elapsed >= PASS => Step::Quiet,
            Step::Quiet if elapsed >= QUIET - IDLE => Step::Idle,
            Step::Idle if elapsed >= IDLE => return self.compare_costs(),
            Step::Churn if self.churn() => Step::Settle,
            _ => return Ok(()),
        };
        self.begin_step(next);
        Ok(())
    }

    fn begin_step(&mut self, step: Step) {
        self.log(|| format!("age: {step:?}"));
        (self.procedures.aging.step, self.procedures.aging.began) = (step, self.at);
    }

    /// The strings have one writer each, since conflicts are logged.
    fn write_data(&mut self, tick: u64) {
        let (count, per_tick) = (self.nodes.len() as u64, KEYS / (PASS / TICK));
        for node in 0..count {
            let mut commands = Vec::new();
            for number in (0..per_tick).map(|index| (tick * per_tick + index) % KEYS) {
                commands.push(format!("incr count:{number}"));
                commands.extend((number % count == node).then(|| format!("set text:{number} {tick:0100}")));
            }
            self.send_unchecked(node as usize, commands);
        }
    }

    /// Returns true once everything that it has added is gone or will expire.
    fn churn(&mut self) -> bool {
        let (tick, round) = (self.at / TICK, self.procedures.aging.round);
        let (node, name) = (tick as usize % self.nodes.len(), format!("gone{round}:"));
        self.send_unchecked(node, vec![format!("set brief:{tick} {tick:0100} px 700")]);
        if !self.scenario.merged {
            let token = Bytes::from(format!("token {tick}"));
            self.send_with_token(node, &format!("getset text:0 {tick:0100}"), Some(token));
        }
        let is_done = self.procedures.rolling.rebuilt >= REPLACEMENTS;
        if !is_done {
            self.begin_rolling_rebuild(true);
        }
        let (prefix, catalogue) = (Bytes::from(name.clone()), self.operator.newest().clone());
        let user = |rules: Option<String>| Change::Users([(prefix.clone(), rules.map(Bytes::from))].into());
        let (read, regions) = (None, None);
        let create = Change::CreateKeyspace { prefix: prefix.clone(), policy: policy(round), read, regions };
        let drop = Change::Sequence(vec![Change::DropKeyspace { prefix: prefix.clone() }, user(None)]);
        match catalogue.keyspaces.contains_key(&prefix) {
            false if self.procedures.aging.is_dropping => {
                (self.procedures.aging.round, self.procedures.aging.is_dropping) = (round + 1, false);
            }
            false if is_done && !self.operator.has_pending() => {
                return self.procedures.rolling.is_idle();
            }
            false if !is_done => {
                self.operator
                    .request([Change::Sequence(vec![create, user(Some(format!("on ~{name}* +@all")))])]);
            }
            true if tick.is_multiple_of(20) => {
                self.procedures.aging.is_dropping = true;
                self.operator.request([drop]);
            }
            _ => {}
        }
        false
    }

    fn compare_costs(&mut self) -> Result<(), Violation> {
        let mut costs = std::mem::take(&mut self.procedures.aging.costs);
        for process in self.nodes.iter().filter_map(|node| node.process.as_ref()) {
            let mut length = Length(0);
            write!(length, "{:?}", process.shard).expect("counting cannot fail");
            (costs.memory, costs.disk) = (costs.memory + length.0, costs.disk + process.store.bytes());
        }
        let Some(new) = self.procedures.aging.when_new.replace(costs) else {
            self.begin_step(Step::Churn);
            return Ok(());
        };
        self.stages.ends = self.at;
        self.counters.add("check.aged_clusters");
        let all = [
            ("age.memory_percent", new.memory, costs.memory),
            ("age.disk_percent", new.disk, costs.disk),
            ("age.traffic_percent", new.messages_under_load, costs.messages_under_load),
            ("age.idle_traffic_percent", new.idle_messages, costs.idle_messages),
        ];
        all.iter().for_each(|(name, new, old)| self.counters.add_many(name, old * 100 / new.max(&1)));
        match all.iter().any(|(_, new, old)| old * 100 > new * MAX_PERCENT) {
            true => Err(Violation::new("age", format!("the costs have grown from {new:?} to {costs:?}"))),
            false => Ok(()),
        }
    }
}
