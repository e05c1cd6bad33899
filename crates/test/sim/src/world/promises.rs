//! Checks the guarantees for acknowledged writes: by mode in `primary-replica` keyspaces, and in merged
//! keyspaces.

use std::collections::{BTreeMap, BTreeSet};

use consort_cluster::model::placement::Family;
use consort_data::crdt::Dot;
use consort_raft::group::Acknowledgement;
use consort_types::{NodeId, PartitionId, Role};

use super::World;
use crate::oracle::Violation;
use crate::scenario::Fault;

#[derive(Debug, Default)]
pub(super) struct AcknowledgedWrites {
    /// The term and index of each group's latest.
    pub last: BTreeMap<PartitionId, (u64, u64)>,
    /// By group, index and term.
    by_primaries: BTreeMap<(PartitionId, u64, u64), Option<Acknowledgement>>,
    /// Every write that each node has listed as lost, with its keys. A removed node's list is discarded.
    listed_lost: BTreeMap<NodeId, BTreeMap<(PartitionId, u64, u64), Vec<String>>>,
    /// Groups with lost writes that cannot be listed because the logs were trimmed.
    unlisted: BTreeSet<PartitionId>,
}

impl AcknowledgedWrites {
    pub fn on_unlisted(&mut self, group: PartitionId) {
        self.unlisted.insert(group);
    }
}

impl World {
    /// A removed replica's unreplicated writes are lost, but a rolling rebuild is no excuse.
    pub(super) fn has_lost_replica(&self, partition: PartitionId, origin: u64) -> bool {
        let replica_set = self.operator.newest().groups.merged(partition);
        replica_set.is_some_and(|set| set.origins().all(|(_, other)| other != origin))
            && (self.procedures.rolling.rebuilt == 0
                || self.procedures.rolling.rebuilt < self.removed_nodes().len())
    }

    pub(super) fn on_acknowledged(
        &mut self,
        node: usize,
        partition: PartitionId,
        (index, term): (u64, u64),
        ack_level: Option<Acknowledgement>,
    ) -> Result<(), Violation> {
        let last = self.oracles.acknowledged.last.entry(partition).or_default();
        *last = (term, index).max(*last);
        self.check_printed_copies(node, (partition, index, term))?;
        self.check_acknowledging_regions(partition, (index, term))?;
        if partition.is_raft()
            || self.scenario.has_raft_groups()
            || (self.scenario.keyspace_moves && self.operator.family_of(partition) != Family::PrimaryReplica)
        {
            return Ok(());
        }
        if self.scenario.merged {
            self.counters.add("merged.acknowledged");
            self.count_hinted(partition, Dot { origin: term, counter: index });
            let survives = self.scenario.leaderless.is_some()
                && matches!(ack_level, Some(Acknowledgement::SemiSync(copies)) if copies > 0);
            let may_be_lost = || self.scenario.faults.iter().any(|planned| planned.fault == Fault::Rebuild);
            if survives || !may_be_lost() {
                self.oracles.merged.on_acknowledged(
                    partition,
                    Dot { origin: term, counter: index },
                    survives,
                );
            }
            return Ok(());
        }
        self.counters.add("primary.acknowledged");
        if ack_level.is_some() {
            self.counters.add("primary.demands_met");
        }
        self.oracles.acknowledged.by_primaries.insert((partition, index, term), ack_level);
        self.check_copies(node, (partition, index, term), ack_level)?;
        let latest = self.oracles.leaders.latest_term(partition);
        // A deposed primary may still acknowledge: the last copy may precede the successor's consulting that
        // member, or it may have learned that the successor has the write. A write that every in-sync member
        // held before any followed the successor survives, however late its acknowledgements.
        let leads = |process: &crate::node::Process| {
            let statuses = process.shard.status();
            let found = statuses.iter().find(|status| status.partition == partition);
            let holders = self.oracles.copies.holders(&(partition, index, term));
            let all_hold = |group: &consort_raft::group::Group| {
                group.configuration.in_sync.iter().all(|node| holders.contains(node))
            };
            found.is_some_and(|status| {
                status.role == Role::Leader
                    && status.term == term
                    && index > status.stable
                    && !status.ordered().and_then(|ordered| ordered.group.as_ref()).is_some_and(all_hold)
            })
        };
        // A semi-sync write's copy may have been made before the successor consulted that member.
        if self.scenario.acknowledgement == Some(Acknowledgement::Async)
            && !matches!(ack_level, Some(Acknowledgement::SemiSync(_)))
            && latest > term
            && self.nodes[node].process.as_ref().is_some_and(leads)
        {
            let id = self.nodes[node].id.0;
            return Err(Violation::new(
                "fence",
                format!(
                    "node {id} acknowledges entry {index} of {:x} in term {term}, but there is a primary of term {latest}",
                    partition.0
                ),
            ));
        }
        Ok(())
    }

    /// Checked at acknowledgement time, since with relaxed durability all copies may be lost later.
    fn check_copies(
        &self,
        node: usize,
        entry_id: (PartitionId, u64, u64),
        ack_level: Option<Acknowledgement>,
    ) -> Result<(), Violation> {
        let (true, Some(process)) = (self.scenario.relaxed, self.nodes[node].process.as_ref()) else {
            return Ok(());
        };
        let (partition, index, term) = entry_id;
        let statuses = process.shard.status();
        let Some(status) = statuses.iter().find(|status| status.partition == partition) else {
            return Ok(());
        };
        let Some(group) = status
            .ordered()
            .and_then(|ordered| ordered.group.as_ref())
            .filter(|_| status.role == Role::Leader && status.term == term)
        else {
            return Ok(());
        };
        if index <= status.stable {
            return Ok(());
        }
        // Options change during a run, so check only the scenario's mode and the request's own level.
        let in_sync = &group.configuration.in_sync;
        let holders = self.oracles.copies.holders(&entry_id);
        let needed = match (ack_level, self.scenario.acknowledgement) {
            (Some(Acknowledgement::SemiSync(copies)), _) => copies as usize + 1,
            (Some(Acknowledgement::Sync), _) if in_sync.iter().all(|node| holders.contains(node)) => 1,
            (Some(Acknowledgement::Sync), _) => usize::MAX,
            (_, Some(Acknowledgement::Async)) => 1,
            _ => in_sync.len().min(2),
        };
        if holders.len() >= needed && holders.contains(&self.nodes[node].id) {
            return Ok(());
        }
        let text = format!(
            "entry {index} of {:x} in term {term} is acknowledged ({ack_level:?}), but only {holders:?} of \
             {in_sync:?} hold it",
            partition.0
        );
        Err(Violation::new("copies", text))
    }

    pub(super) fn check_merged_replicas(&mut self) -> Result<(), Violation> {
        let newest = self.operator.newest().clone();
        for (partition, set) in newest.groups.all_merged() {
            let members = set.members.values();
            self.counters.add_many("merged.away", members.filter(|member| member.excluded).count() as u64);
            for node in &self.nodes {
                let replica = node.process.as_ref().and_then(|process| process.shard.causal(partition));
                if let Some(replica) = replica {
                    self.oracles.merged.check_position(partition, replica)?;
                    self.oracles.merged.check_replica(node.id, partition, set, replica)?;
                    self.counters.add("check.merged_states");
                    if self.scenario.outlasts_partitions {
                        let log_bytes = self.scenario.snapshot_log_bytes;
                        let kept = self.oracles.separation.check(
                            (node.id, partition),
                            replica,
                            log_bytes,
                            self.at,
                        )?;
                        self.counters.add_many("check.conflicts_kept", kept as u64);
                        self.counters.add_many("merged.truncated", u64::from(replica.is_truncated()));
                    }
                }
            }
        }
        Ok(())
    }

    pub(super) fn check_merged(&mut self) -> Result<(), Violation> {
        self.check_merged_replicas()?;
        let catalogue = self.operator.newest().clone();
        for partition in catalogue.groups.ids(Family::Merged) {
            for node in &self.nodes {
                let replica = node.process.as_ref().and_then(|process| process.shard.causal(partition));
                if let Some(replica) = replica {
                    let is_lost = |origin| self.has_lost_replica(partition, origin);
                    let lost_keys = self.oracles.merged.check_acknowledged(partition, replica, is_lost)?;
                    self.counters.add_many("merged.keys_lost_with_replica", lost_keys.len() as u64);
                    self.oracles.history.forget(&lost_keys);
                }
            }
        }
        self.oracles.merged.check_refused(&self.oracles.history.refused)?;
        self.counters.add_many("check.refused_absent", self.oracles.history.refused.len() as u64);
        self.counters.add_many("check.acknowledged_kept", self.oracles.merged.acknowledged() as u64);
        Ok(())
    }

    pub(super) fn record_lost_lists(&mut self, node: usize) {
        let Some(process) = &self.nodes[node].process else { return };
        let listed = self.oracles.acknowledged.listed_lost.entry(self.nodes[node].id).or_default();
        for (partition, lost) in process.shard.lost() {
            for lost in lost {
                let keys = consort_cluster::model::payload::keys_written(&lost.payload);
                let keys = keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect();
                listed.insert((partition, lost.index, lost.term), keys);
            }
        }
    }

    /// Each must be in the log, or listed as lost in `async` mode or after a forced failover. No write in the
    /// log may be listed. Returns the keys of the lost writes.
    pub(super) fn check_acknowledged_writes(&mut self) -> Result<BTreeSet<String>, Violation> {
        let mut listed = BTreeSet::new();
        let mut keys = BTreeSet::new();
        for process in self.nodes.iter().filter_map(|node| node.process.as_ref()) {
            for (partition, lost) in process.shard.lost() {
                for lost in lost {
                    let entry_id = (partition, lost.index, lost.term);
                    if lost.acknowledged == Some(false)
                        && self.oracles.acknowledged.by_primaries.contains_key(&entry_id)
                    {
                        let text = format!("{entry_id:?} was acknowledged but is listed as unacknowledged");
                        return Err(Violation::new("lost writes", text));
                    }
                    listed.insert(entry_id);
                    let written = consort_cluster::model::payload::keys_written(&lost.payload);
                    keys.extend(written.iter().map(|key| String::from_utf8_lossy(key).into_owned()));
                }
            }
        }
        if let Some((partition, index, term)) = listed
            .iter()
            .find(|(partition, index, term)| self.oracles.logs.term_at(*partition, *index) == Some(*term))
        {
            let text = format!(
                "entry {index} of {:x} in term {term} is listed as lost but is in the log",
                partition.0
            );
            return Err(Violation::new("lost writes", text));
        }
        // A removed node's list is lost with it.
        let removed = self.nodes.iter().filter(|node| node.outside);
        for (entry_id, written) in
            removed.filter_map(|node| self.oracles.acknowledged.listed_lost.get(&node.id)).flatten()
        {
            listed.insert(*entry_id);
            keys.extend(written.iter().cloned());
        }
        let is_lost = |entry_id: &&(PartitionId, u64, u64)| {
            self.oracles.logs.term_at(entry_id.0, entry_id.1) != Some(entry_id.2)
        };
        let gone = self.oracles.copies.gone().filter(|(entry_id, _)| is_lost(entry_id));
        let gone: BTreeSet<String> = gone.flat_map(|(_, keys)| keys.iter().cloned()).collect();
        let may_be_lost = self.scenario.acknowledgement == Some(Acknowledgement::Async);
        for (&(partition, index, term), ack_level) in &self.oracles.acknowledged.by_primaries {
            if self.oracles.logs.term_at(partition, index) == Some(term) {
                self.counters.add("check.acknowledged_kept");
                continue;
            }
            if self.oracles.copies.is_gone(&(partition, index, term)) {
                self.counters.add("check.acknowledged_gone_with_machines");
                continue;
            }
            // A term's first entry can answer a retry, but writes nothing and so is never listed.
            if !self.oracles.copies.writes_anything(&(partition, index, term)) {
                continue;
            }
            let is_listed = listed.contains(&(partition, index, term));
            if self.oracles.logs.was_void((partition, index, term)) {
                if is_listed {
                    self.counters.add("check.acknowledged_listed_after_force");
                    continue;
                }
                // A removed node's log is lost too.
                if self.oracles.acknowledged.unlisted.contains(&partition) || !self.removed_nodes().is_empty()
                {
                    self.counters.add("check.acknowledged_unlisted_after_force");
                    continue;
                }
            }
            // A write that requested `sync` must not be lost, whatever the keyspace's mode.
            if may_be_lost && is_listed && *ack_level != Some(Acknowledgement::Sync) {
                self.counters.add("check.acknowledged_listed");
                continue;
            }
            let listed = if is_listed { "is listed as lost" } else { "is missing" };
            let text =
                format!("entry {index} of {:x} in term {term} was acknowledged and {listed}", partition.0);
            return Err(Violation::new("acknowledged writes", text));
        }
        // In other modes no listed write was acknowledged, so clients cannot have seen them.
        let keys = if may_be_lost { keys } else { BTreeSet::new() };
        // Clients may have read void writes, whether or not they were listed or acknowledged.
        let void =
            self.oracles.copies.written().filter(|(entry_id, _)| self.oracles.logs.was_void(**entry_id));
        let void = void.flat_map(|(_, keys)| keys);
        Ok(keys.iter().chain(&gone).chain(void).map(|key| tag_of(key)).collect())
    }
}

/// Keys that are written together are checked under their hash tag.
fn tag_of(key: &str) -> String {
    key.strip_prefix('{').and_then(|rest| rest.split_once('}')).map_or(key, |(tag, _)| tag).to_owned()
}
