//! Divides the mean latency of each keyspace's reads and writes, and names the node of the largest part.
//!
//! Traces measure admission, execution and locks. The rest of a command's time is spent on its way to a
//! quorum, where no single node sees it. That is divided in proportion to the delays on the way: the syncs,
//! round trips and batches of the slowest replica that the quorum needs. A slow replica outside the quorum
//! therefore gets no blame. What those delays cannot explain, such as an election, counts as waiting.

use std::cmp::{Ordering, Reverse, max_by, min_by};
use std::collections::{BTreeMap, BTreeSet};

use consort_cluster::model::replica_set::Level;
use consort_types::{NodeId, PartitionId};
use serde::Serialize;

use super::{Report, Times};
use crate::cluster_view::ClusterState;
use crate::cluster_view::names::{keyspace_name, node_name};

/// A request may wait for the round before its own, and a transaction across groups needs three.
const MAX_READ_ROUNDS: f64 = 2.0;
const MAX_WRITE_ROUNDS: f64 = 6.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    Waiting,
    Executing,
    Disk,
    Replication,
    Locks,
}

/// The parts add up to the mean.
#[derive(Clone, Debug, Serialize)]
pub struct Latency {
    pub keyspace: String,
    pub class: &'static str,
    pub commands_per_second: u64,
    pub mean_us: u64,
    pub waiting_us: u64,
    pub executing_us: u64,
    pub disk_us: u64,
    pub replication_us: u64,
    pub locks_us: u64,
    pub largest: Part,
    pub node: String,
}

/// Seconds by part and node.
#[derive(Clone, Debug, Default)]
struct Delays(BTreeMap<(Part, NodeId), f64>);

impl Delays {
    fn add(&mut self, part: Part, node: NodeId, seconds: f64) {
        *self.0.entry((part, node)).or_default() += seconds;
    }

    fn add_all(&mut self, other: &Delays, factor: f64) {
        other.0.iter().for_each(|(&(part, node), seconds)| self.add(part, node, seconds * factor));
    }

    fn sum(&self) -> f64 {
        self.0.values().sum()
    }

    fn compare(&self, other: &Delays) -> Ordering {
        self.sum().total_cmp(&other.sum())
    }

    fn of(&self, part: Part) -> impl Iterator<Item = (NodeId, f64)> {
        self.0.iter().filter(move |((own, _), _)| *own == part).map(|((_, node), seconds)| (*node, *seconds))
    }
}

fn largest<T>(items: impl Iterator<Item = (T, f64)>) -> Option<T> {
    items.max_by(|(_, one), (_, other)| one.total_cmp(other)).map(|(item, _)| item)
}

struct Cluster<'a> {
    state: &'a ClusterState,
    reports: BTreeMap<NodeId, &'a Report>,
}

impl Cluster<'_> {
    fn is_up(&self, node: NodeId) -> bool {
        self.reports.contains_key(&node) || self.state.is_reachable(node)
    }

    /// Asking `to` and getting its answer, which may need a sync.
    fn exchange(&self, group: PartitionId, from: NodeId, to: NodeId, syncs: bool) -> Delays {
        let round_trip = |one, other| self.reports.get(&one)?.round_trips.get(&other).copied();
        let (sync, longest_batch) =
            self.reports.get(&to).map_or((0.0, 0.0), |report| (report.sync, report.batch));
        let batch = self.reports.get(&to).and_then(|it| it.group_batches.get(&group).copied());
        let batch = batch.unwrap_or(longest_batch);
        let own_batch = self.reports.get(&from).map_or(0.0, |report| report.batch);
        let round_trip = round_trip(from, to).or(round_trip(to, from)).unwrap_or(0.0);
        let mut delays = Delays::default();
        delays.add(Part::Waiting, to, batch);
        // If all links of one end are slow, that end is the cause.
        let fastest = |node| self.reports.get(&node)?.round_trips.values().copied().reduce(f64::min);
        let is_own_fault = fastest(from).zip(fastest(to)).is_some_and(|(own, other)| own > 2.0 * other);
        // A busy worker is late to handle pings and the end of a sync.
        delays.add(
            Part::Replication,
            if is_own_fault { from } else { to },
            (round_trip - longest_batch - own_batch).max(0.0),
        );
        delays.add(Part::Disk, to, if syncs { (sync - batch).max(0.0) } else { 0.0 });
        delays
    }

    /// Forwarded requests load only one of their node's links, so its other links cannot tell which end is
    /// slow. A queue then counts for its sender, as in the overload alarm.
    fn forwarding(&self, group: PartitionId, from: NodeId, to: NodeId) -> Delays {
        let queue = |one, other| self.reports.get(&one).and_then(|it| it.queues.get(&other).copied());
        let mut delays = self.exchange(group, from, to, false);
        if queue(from, to).unwrap_or(0.0) > queue(to, from).unwrap_or(0.0)
            && let Some(seconds) = delays.0.remove(&(Part::Replication, to))
        {
            delays.add(Part::Replication, from, seconds);
        }
        delays
    }

    /// The exchange that completes `copies` in `regions`. The server has one of them.
    fn quorum(
        &self,
        (group, server): (PartitionId, NodeId),
        members: &[NodeId],
        (copies, regions): (usize, u32),
        syncs: bool,
    ) -> Delays {
        let others = members.iter().filter(|node| **node != server && self.is_up(**node));
        let mut others =
            Vec::from_iter(others.map(|node| (node, self.exchange(group, server, *node, syncs))));
        others.sort_by(|(_, one), (_, other)| one.compare(other));
        let region_of = &self.state.placement.regions.region_of;
        let (mut last, mut reached) = (Delays::default(), BTreeSet::from([region_of.get(&server)]));
        for (held, (node, delays)) in (1..).zip(others) {
            if held >= copies && reached.len() >= regions as usize {
                break;
            }
            reached.insert(region_of.get(node));
            last = delays;
        }
        last
    }

    /// The delays of one request from a client of `node`.
    fn way(&self, node: NodeId, (group, level): (PartitionId, Option<Level>), is_write: bool) -> Delays {
        let (server, mut delays) = match self.state.placement.is_merged(group) {
            true => self.merged_way(node, group, level, is_write),
            false => self.ordered_way(node, group, level, is_write),
        };
        if server != node {
            delays.add_all(&self.forwarding(group, node, server), 1.0);
        }
        delays.add_all(&self.exchange(group, node, node, false), 1.0);
        delays
    }

    fn ordered_way(
        &self,
        node: NodeId,
        group: PartitionId,
        level: Option<Level>,
        is_write: bool,
    ) -> (NodeId, Delays) {
        let leader = self.reports.values().find(|report| report.leads.contains(&group));
        let leader = leader.map(|report| report.node).or(self.state.leader(group)).unwrap_or(node);
        if !is_write {
            return (leader, Delays::default());
        }
        let (members, copies, syncs) = match self.state.placement.groups.get(&group) {
            Some(group) => {
                let in_sync = &group.configuration.in_sync[..];
                let copies = group.policy.acknowledgement.copies(in_sync.len()) + 1;
                let asked = level.map_or(0, |level| level.required(in_sync.len()));
                (in_sync, copies.max(asked), !group.policy.relaxed)
            }
            None => (self.state.members(group), self.state.members(group).len() / 2 + 1, true),
        };
        let regions = self.state.placement.regions.quorum(group.keyspace()).needed;
        let quorum = |copies| self.quorum((group, leader), members, (copies, regions), syncs);
        // The leader syncs while it replicates. In Raft, one more follower can stand in for its disk.
        let mut last = max_by(quorum(copies), self.exchange(group, leader, leader, syncs), Delays::compare);
        if self.state.placement.elects(group) && members.iter().filter(|it| self.is_up(**it)).count() > copies
        {
            last = min_by(last, quorum(copies + 1), Delays::compare);
        }
        (leader, last)
    }

    fn merged_way(
        &self,
        node: NodeId,
        group: PartitionId,
        level: Option<Level>,
        is_write: bool,
    ) -> (NodeId, Delays) {
        let placement = &self.state.placement;
        let set = &placement.replica_sets[&group];
        let members = Vec::from_iter(set.members.keys().copied());
        let nearest =
            || largest(members.iter().map(|to| (*to, -self.exchange(group, node, *to, false).sum())));
        let server = if members.contains(&node) { node } else { nearest().unwrap_or(node) };
        // A write is synced before it is sent.
        let mut delays = self.exchange(group, server, server, is_write);
        let mut add_round = |level: Level, syncs| {
            let regions = &placement.regions.region_of;
            let sites = if regions.is_empty() { &placement.zones } else { regions };
            let mut asked = members.clone();
            asked.retain(|node| level != Level::LocalQuorum || sites.get(node) == sites.get(&server));
            delays
                .add_all(&self.quorum((group, server), &asked, (level.required(asked.len()), 0), syncs), 1.0);
        };
        match set.leaderless {
            Some(options) if is_write => {
                add_round(options.read, false);
                add_round(level.unwrap_or(options.write), true);
            }
            // A read waits for the syncs of the writes that it meets.
            Some(options) => add_round(level.unwrap_or(options.read), self.is_written(group)),
            None => {}
        }
        (server, delays)
    }

    fn is_written(&self, group: PartitionId) -> bool {
        let times = self.reports.values().flat_map(|report| &report.times);
        let mut groups =
            times.filter(|((_, is_write), _)| *is_write).flat_map(|(_, times)| times.groups.keys());
        groups.any(|(written, _)| *written == group)
    }

    fn divide(&self, kind @ (keyspace, is_write): &(String, bool)) -> Option<Latency> {
        let nodes: Vec<(&Report, &Times)> =
            self.reports.values().filter_map(|report| Some((*report, report.times.get(kind)?))).collect();
        let commands =
            Some(nodes.iter().map(|(_, times)| times.commands).sum::<u64>()).filter(|it| *it > 0)?;
        let total: f64 = nodes.iter().map(|(_, times)| times.total).sum();
        let (mut traced, mut ways, mut clients, mut parts) = <(Delays, Delays, Delays, Delays)>::default();
        for (Report { node, .. }, times) in &nodes {
            traced.add(Part::Waiting, *node, times.waiting);
            traced.add(Part::Executing, *node, times.executing);
            traced.add(Part::Locks, *node, times.locks);
            clients.add(Part::Waiting, *node, times.total);
            let groups = if times.groups.is_empty() { &self.groups_of(keyspace) } else { &times.groups };
            let share = times.commands as f64 / groups.values().sum::<u64>().max(1) as f64;
            for (group, count) in groups {
                ways.add_all(&self.way(*node, *group, *is_write), share * *count as f64);
            }
        }
        let rounds = if *is_write { MAX_WRITE_ROUNDS } else { MAX_READ_ROUNDS };
        for (delays, max_factor) in [(traced, 1.0), (ways, rounds), (clients, 1.0)] {
            let rest = (total - parts.sum()).max(0.0);
            parts.add_all(
                &delays,
                if delays.sum() > 0.0 { (rest / delays.sum()).min(max_factor) } else { 0.0 },
            );
        }
        let sums = [Part::Waiting, Part::Executing, Part::Disk, Part::Replication, Part::Locks]
            .map(|part| (part, parts.of(part).map(|(_, seconds)| seconds).sum()));
        let mean_us = |seconds: f64| (seconds * 1e6 / commands as f64).round() as u64;
        let [waiting_us, executing_us, disk_us, replication_us, locks_us] = sums.map(|(_, sum)| mean_us(sum));
        let rate: f64 = nodes.iter().map(|(report, times)| times.commands as f64 / report.seconds).sum();
        let part = largest(sums.into_iter().rev())?;
        Some(Latency {
            keyspace: keyspace.clone(),
            class: if *is_write { "write" } else { "read" },
            commands_per_second: rate.ceil() as u64,
            mean_us: mean_us(total),
            waiting_us,
            executing_us,
            disk_us,
            replication_us,
            locks_us,
            largest: part,
            node: node_name(self.state, largest(parts.of(part))?),
        })
    }

    /// For commands that were too rare to be traced.
    fn groups_of(&self, name: &str) -> BTreeMap<(PartitionId, Option<Level>), u64> {
        let placement = &self.state.placement;
        let found = placement.prefixes.iter().find(|(prefix, _)| keyspace_name(prefix) == name);
        let number = found.map_or(0, |(_, number)| *number);
        placement.all().filter(|group| group.keyspace() == number).map(|group| ((group, None), 1)).collect()
    }
}

/// The slowest first.
pub fn divide(state: &ClusterState, reports: &[Report]) -> Vec<Latency> {
    let cluster = Cluster { state, reports: reports.iter().map(|report| (report.node, report)).collect() };
    let kinds = BTreeSet::from_iter(reports.iter().flat_map(|report| report.times.keys()));
    let mut rows = Vec::from_iter(kinds.into_iter().filter_map(|kind| cluster.divide(kind)));
    rows.sort_by_key(|row| Reverse(row.mean_us));
    rows
}
