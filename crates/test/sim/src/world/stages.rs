//! The stages of a run, and the goal that each must reach before its deadline.

use std::collections::BTreeSet;

use consort_cluster::contract::status::PartitionStatus;
use consort_cluster::model::placement::Family;
use consort_types::{NodeId, PartitionId};

use super::{Event, PROGRESS_BOUND, World};
use crate::client::intent::Intent;
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::oracle::Violation;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Break,
    /// All faults have ended, and clients keep working.
    Calm,
    Drain,
    /// Every node must serve every partition.
    Probe,
    /// Every key is read once more.
    Audit,
    /// All replicas must converge.
    Converge,
    /// There is no load, and every replica must quiesce at some point. Unused disk space must return,
    /// and all alarms must end.
    Rest,
    Over,
}

pub(super) const CALM: TrueTime = 3 * SECOND;
const TICK: TrueTime = 100 * MILLISECOND;

#[derive(Debug)]
pub(super) struct Stages {
    pub current: Stage,
    pub began: TrueTime,
    pub ends: TrueTime,
    /// The replicas that have quiesced since the clients stopped.
    quiesced: BTreeSet<(NodeId, PartitionId)>,
}

impl Stages {
    pub fn new(breaks_until: TrueTime) -> Stages {
        Stages { current: Stage::Break, began: 0, ends: breaks_until, quiesced: BTreeSet::new() }
    }
}

impl World {
    pub(super) fn on_tick(&mut self) -> Result<(), Violation> {
        self.queue.push(self.at + TICK, Event::Tick);
        self.periodic_checks()?;
        self.measure_memory();
        self.step_room()?;
        self.step_rolling_rebuild()?;
        self.step_age()?;
        self.step_recovery()?;
        self.step_reclaims();
        self.write_ballast();
        self.step_printed()?;
        self.step_scrubbing()?;
        self.store_seen();
        self.tick_program((self.at / TICK).is_multiple_of(10))?;
        if (self.at / TICK).is_multiple_of(10) {
            self.check_hidden_faults()?;
            self.check_slow_disk()?;
        }
        if (self.at / TICK).is_multiple_of(5) {
            self.check_balancer()?;
            self.submit_changes();
            self.report_distances();
            self.check_distant_leaders()?;
            self.check_home_during_cut()?;
        }
        let idle = self.clients.busy().next().is_none();
        let reached = match self.stages.current {
            Stage::Calm if self.procedures.disaster.has_struck() => {
                !self.procedures.disaster.is_in_progress()
            }
            Stage::Calm if self.scenario.scrubs() => self.restart_all_once_repaired()?,
            Stage::Break | Stage::Calm => self.at >= self.stages.ends,
            Stage::Drain => idle && !self.program_is_running(),
            Stage::Probe | Stage::Audit => idle && !self.clients.has_tasks(),
            Stage::Converge => {
                self.differences().is_none() && self.backup_is_current() && self.export_is_complete()?
            }
            Stage::Rest => {
                self.unquiesced_replica().is_none()
                    && self.oversized_folder().is_none()
                    && self.alarms_have_ended()?
            }
            Stage::Over => return Ok(()),
        };
        if reached {
            if self.stages.current == Stage::Break {
                self.check_home_went_on()?;
            }
            self.next_stage();
        } else if self.at > self.stages.ends {
            return Err(Violation::new("progress", self.describe_stall()));
        }
        Ok(())
    }

    fn next_stage(&mut self) {
        self.stages.current = match self.stages.current {
            Stage::Break => {
                self.heal();
                Stage::Calm
            }
            Stage::Calm => Stage::Drain,
            Stage::Drain => {
                if self.procedures.disaster.has_struck() && !self.procedures.two_sites.is_promised {
                    // Clients have seen writes that are lost.
                    self.oracles.history = Default::default();
                }
                self.plan_probes();
                Stage::Probe
            }
            Stage::Probe => {
                self.plan_audit();
                Stage::Audit
            }
            Stage::Audit => Stage::Converge,
            Stage::Converge => Stage::Rest,
            Stage::Rest | Stage::Over => Stage::Over,
        };
        let duration = match self.stages.current {
            Stage::Calm if self.procedures.disaster.has_struck() => super::recovery::RECOVERY_BOUND,
            Stage::Calm if self.scenario.scrubs() => 2 * PROGRESS_BOUND,
            Stage::Calm => CALM,
            // A copy cannot be faster than `move-bytes-per-second`.
            Stage::Converge => {
                let rate = self.operator.newest().settings.move_bytes_per_second;
                PROGRESS_BOUND + (self.largest(|status| status.bytes) * SECOND).checked_div(rate).unwrap_or(0)
            }
            // Leaders keep their logs until the cursors of the backup's streams time out.
            Stage::Rest if self.scenario.backups && self.scenario.reclaims => {
                PROGRESS_BOUND + consort_cluster::model::tap::READER_TIMEOUT.as_secs() * SECOND
            }
            // Merged replicas scan 500 keys a second before they quiesce, and may have to start over.
            Stage::Rest => PROGRESS_BOUND + 4 * MILLISECOND * self.largest(|status| status.keys),
            _ => PROGRESS_BOUND,
        };
        (self.stages.began, self.stages.ends) = (self.at, self.at + duration);
        let stage = self.stages.current;
        self.log(|| format!("==== {stage:?}"));
    }

    fn largest(&self, size: impl Fn(&PartitionStatus) -> u64) -> u64 {
        let statuses = self
            .nodes
            .iter()
            .filter_map(|node| node.process.as_ref())
            .flat_map(|process| process.shard.status());
        statuses.map(|status| size(&status)).max().unwrap_or(0)
    }

    fn plan_probes(&mut self) {
        let partitions = self.operator.newest().partitions.len() as u32;
        for node in self.member_nodes() {
            for partition in 0..partitions {
                let key = self.key_in(PartitionId(partition), &format!("probe{node}"));
                let value = self.clients.unique_value();
                let (write, read) = match self.scenario.bounded {
                    true => (Intent::Change { key: key.clone(), amount: 1 }, None),
                    false => {
                        let write = Intent::Set { key: key.clone(), value, ttl_ms: None };
                        (write, Some(Intent::Get { key }))
                    }
                };
                self.clients.assign(Some(node), write);
                read.into_iter().for_each(|read| self.clients.assign(Some(node), read));
            }
        }
    }

    pub(super) fn key_in(&self, partition: PartitionId, name: &str) -> String {
        let placement = self.operator.newest().placement();
        // A partition may have very few slots.
        let mut keys = (0..1_000_000).map(|number| format!("{name}.{number}"));
        keys.find(|key| placement.partition_of(consort_data::slot::key_slot(key.as_bytes())) == partition)
            .unwrap_or_default()
    }

    fn plan_audit(&mut self) {
        let [registers, counters, lists, queues] = self.oracles.history.keys();
        let members = self.member_nodes();
        let node = |random: &mut crate::random::Random| Some(members[random.index(members.len())]);
        for key in registers {
            let intent = match key.starts_with('p') && !key.starts_with("probe") {
                true => Intent::PairRead { tag: key, transaction: false },
                false if self.scenario.bounded => Intent::ReadCounter { key },
                false => Intent::Get { key },
            };
            self.clients.assign(node(&mut self.random), intent);
        }
        for key in counters {
            self.clients.assign(node(&mut self.random), Intent::ReadCounter { key });
        }
        for key in lists {
            self.clients.assign(node(&mut self.random), Intent::ReadList { key });
        }
        for key in queues {
            self.clients.assign(node(&mut self.random), Intent::ReadQueue { key });
        }
    }

    /// Why the cluster has not converged, if it has not.
    fn differences(&self) -> Option<String> {
        if let Some(text) = self.operator.unsettled(&self.topology.members) {
            return Some(text);
        }
        // The clients have stopped, so no partition is hot.
        if let Some((partition, readers)) = self.operator.newest().read_replicas.first_key_value() {
            return Some(format!("partition {} still has read replicas {readers:?}", partition.0));
        }
        if let Some(text) = self.cache_excess().or_else(|| self.missing_growth()) {
            return Some(text);
        }
        if let Some(text) = self.leftover_replica() {
            return Some(text);
        }
        if let Some(text) = self.undelivered_hints() {
            return Some(text);
        }
        let different = |partition| self.merged_difference(partition);
        if let Some(text) = self.operator.newest().groups.ids(Family::Merged).find_map(different) {
            return Some(text);
        }
        let groups =
            self.operator.newest().groups.all().filter(|(_, group)| group.family() != Family::Merged);
        (0..self.scenario.partitions)
            .map(PartitionId)
            .chain(groups.map(|(id, _)| id))
            .find_map(|partition| self.difference(partition))
    }

    fn unquiesced_replica(&mut self) -> Option<String> {
        let mut unquiesced_replica = None;
        for node in &self.nodes {
            for status in node.process.iter().flat_map(|process| process.shard.status()) {
                if status.quiesced {
                    self.stages.quiesced.insert((node.id, status.partition));
                } else if !self.stages.quiesced.contains(&(node.id, status.partition)) {
                    unquiesced_replica = Some(format!(
                        "group {:08x} has not quiesced at node {}",
                        status.partition.0, node.id.0
                    ));
                }
            }
        }
        unquiesced_replica
    }

    fn merged_difference(&self, partition: PartitionId) -> Option<String> {
        let catalogue = self.operator.newest();
        let members = catalogue.groups.merged(partition)?.members.keys();
        let mut first: Option<(u64, u128)> = None;
        for id in members {
            let node = self.nodes.iter().find(|node| node.id == *id);
            let replica = node.and_then(|node| node.process.as_ref()?.shard.causal(partition));
            let Some(replica) = replica else { return Some(format!("node {} holds no replica", id.0)) };
            let count = replica.vector().iter().map(|dot| dot.counter).sum::<u64>();
            if replica.durable() != replica.vector() {
                return Some(format!("the state of node {} is not durable", id.0));
            }
            let state = (count, replica.table().digest());
            if *first.get_or_insert(state) != state {
                return Some(format!("node {} holds {state:x?}, another {first:x?}", id.0));
            }
        }
        None
    }

    fn difference(&self, partition: PartitionId) -> Option<String> {
        let statuses: Vec<_> = self
            .nodes
            .iter()
            .filter_map(|node| {
                let all = node.process.as_ref()?.shard.status();
                Some((node.id, all.into_iter().find(|status| status.partition == partition)?))
            })
            .collect();
        let leader = statuses.iter().find(|(id, status)| status.leader == Some(*id));
        let Some((_, leader)) = leader else {
            return Some(format!("partition {} has no leader", partition.0));
        };
        if let Some(members) =
            leader.membership().filter(|members| members.is_joint() || !members.learners.is_empty())
        {
            return Some(format!(
                "partition {} has an unfinished membership change: {members:?}",
                partition.0
            ));
        }
        for voter in leader.voters() {
            let Some((_, status)) = statuses.iter().find(|(id, _)| id == voter) else {
                return Some(format!("partition {}: member {} has no running replica", partition.0, voter.0));
            };
            if (status.applied, status.digest) != (leader.applied, leader.digest) {
                return Some(format!(
                    "partition {}: node {} is at {} with {:032x}, the leader at {} with {:032x}",
                    partition.0, voter.0, status.applied, status.digest, leader.applied, leader.digest
                ));
            }
        }
        None
    }

    fn describe_stall(&mut self) -> String {
        let mut text = format!("stage {:?} missed its deadline", self.stages.current);
        for (number, client) in self.clients.busy() {
            text.push_str(&format!("\n    client {number} is running {}", client.describe()));
        }
        if self.program_is_running() {
            text.push_str("\n    the program has not ended");
        }
        if self.stages.current == Stage::Converge && !matches!(self.export_is_complete(), Ok(true)) {
            text.push_str("\n    the export is not complete");
        }
        if self.stages.current == Stage::Converge && !self.backup_is_current() {
            text.push_str("\n    the backup has no new cut");
        }
        if let Some(missing) =
            self.differences().or_else(|| self.unquiesced_replica()).or_else(|| self.oversized_folder())
        {
            text.push_str(&format!("\n    {missing}"));
        }
        for node in &self.nodes {
            match &node.process {
                None => text.push_str(&format!("\n    node {} is down", node.id.0)),
                Some(process) => {
                    for status in process.shard.status() {
                        text.push_str(&format!("\n    node {}: {status:?}", node.id.0));
                    }
                }
            }
        }
        text
    }
}
