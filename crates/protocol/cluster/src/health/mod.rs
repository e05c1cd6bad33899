//! The health of the cluster as one node sees it. Every status output renders this model.
//!
//! A node collects [`Observations`]: what it hears of its peers, the state of its replicas, disk and memory,
//! and the [outcomes](Outcomes) of its clients' commands and of its probes. An observed failure overrides the
//! prediction from the placement.
//!
//! If no member has an alarm, every member serves every keyspace, and every group has all its copies.

mod alarm;
mod domain_losses;
mod headline;
mod outcomes;
mod probes;
mod remedy;
mod stopping;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use consort_resp::Escaped;
use consort_types::{NodeId, PartitionId};

pub use self::alarm::{Alarm, AlarmKind, describe_route, describe_unfit};
pub use self::domain_losses::domain_losses;
pub use self::headline::{Headline, RegionNodes, headlines};
pub use self::outcomes::{Activity, Failure, Outcomes};
pub use self::probes::{ProbeFailure, Probes};
use crate::admission::Resource;
use crate::catalogue::{
    Answer, Answers, Catalogue, Fault, ReplicaMove, Side, explain_with_leaders, spare_nodes,
};
use crate::cluster_clock::ClockStatus;
use crate::contract::status::PartitionStatus;
use crate::model::feed::FeedStatus;
use crate::model::fitness::Cause;
use crate::model::route::Route;

/// Planted bugs (docs/testing.md).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Only the configuration decides whether there is an alarm.
    StatusHidesFaults,
    AlarmNeverEnds,
    /// A degraded node sends its clients away, even if all nodes are degraded.
    ServingIgnoresPeers,
    /// A node whose disk stalls asks for its restart, even if all disks stall.
    LiveIgnoresPeers,
}

/// What a peer says of itself.
#[derive(Clone, Debug, Default)]
pub struct PeerReport {
    /// See [`Observations::degradation`].
    pub is_degraded: bool,
    pub is_disk_stalled: bool,
    pub is_disk_full: bool,
    /// It runs a long script, or has no room for another client.
    pub refuses_clients: bool,
    /// The members that it cannot reach, or only through a relay.
    pub broken_links: BTreeSet<NodeId>,
}

#[derive(Debug, Default)]
pub struct Observations<'a> {
    pub me: NodeId,
    pub own_name: &'a str,
    /// The names that are known before the catalogue is.
    pub roster: BTreeMap<NodeId, &'a str>,
    /// `None` until the node has loaded one.
    pub catalogue: Option<&'a Catalogue>,
    /// The local replicas, except that of the catalogue.
    pub replicas: Vec<&'a PartitionStatus>,
    /// The members that this node does not hear, or that do not hear it.
    pub unreachable: BTreeSet<NodeId>,
    pub unfit: BTreeMap<NodeId, Cause>,
    pub peers: BTreeMap<NodeId, PeerReport>,
    /// The longest round trip to a peer.
    pub round_trip: Duration,
    pub routes: Vec<(NodeId, Route)>,
    /// The peers with which a new connection would fail, and why.
    pub rejections: BTreeMap<NodeId, String>,
    pub clock: ClockStatus,
    pub is_disk_full: bool,
    /// Whether the probe of the idle disk hangs or fails.
    pub is_disk_stalled: bool,
    /// Why that probe fails, unless the disk is full.
    pub disk_error: Option<String>,
    pub is_memory_full: bool,
    pub is_at_client_limit: bool,
    /// Whether a script has outlasted `busy-reply-threshold`.
    pub has_long_script: bool,
    /// This node's resources for which work keeps waiting.
    pub overloaded: BTreeSet<Resource>,
    pub damaged_files: u64,
    pub feeds: BTreeMap<u64, FeedStatus>,
    pub failures: Vec<Failure>,
    pub planted: Option<Bug>,
}

/// How many more nodes may fail, whichever they are, before a keyspace refuses commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tolerance {
    pub now: usize,
    /// With all members working.
    pub configured: usize,
}

/// The name of a keyspace in a sentence.
pub fn describe_keyspace(prefix: &[u8]) -> String {
    match prefix {
        [] => "the default keyspace".into(),
        _ => format!("keyspace '{}'", Escaped(prefix)),
    }
}

impl<'a> Observations<'a> {
    /// Adds the nodes whose disks stall to the unfit ones. Shards list only those that do worse than most.
    pub fn with_stalled_disks(mut self) -> Self {
        let peers = self.peers.iter().filter(|(_, report)| report.is_disk_stalled).map(|(node, _)| *node);
        for node in peers.chain(self.is_disk_stalled.then_some(self.me)) {
            self.unfit.entry(node).or_insert(Cause::DiskStalled);
        }
        self
    }

    /// What this node tells its peers.
    pub fn report(&self) -> PeerReport {
        let relayed = self.routes.iter().filter(|(_, route)| matches!(route, Route::Via(_)));
        PeerReport {
            is_degraded: self.degradation().is_some(),
            is_disk_stalled: self.is_disk_stalled,
            is_disk_full: self.is_disk_full,
            refuses_clients: self.has_long_script || self.is_at_client_limit,
            broken_links: self.unreachable.iter().chain(relayed.map(|(peer, _)| peer)).copied().collect(),
        }
    }

    pub fn name(&self, node: NodeId) -> String {
        let member = self.catalogue.and_then(|catalogue| catalogue.members.get(&node));
        match member {
            Some(member) => member.name.clone(),
            None if node == self.me => self.own_name.into(),
            None => self.roster.get(&node).map_or_else(|| format!("{:016x}", node.0), |name| (*name).into()),
        }
    }

    /// Each keyspace's availability for this node's clients.
    pub fn keyspaces(&self) -> Vec<(&'a Bytes, Side)> {
        let prefixes = self.catalogue.into_iter().flat_map(|catalogue| catalogue.keyspaces.keys());
        prefixes.filter_map(|prefix| Some((prefix, self.keyspace(prefix)?))).collect()
    }

    pub fn keyspace(&self, prefix: &[u8]) -> Option<Side> {
        let mut side = self.predict(prefix, &self.unreachable)?;
        for failure in self.failures.iter().filter(|failure| failure.keyspace.as_deref() == Some(prefix)) {
            let answers =
                if failure.activity == Activity::Reads { &mut side.reads } else { &mut side.writes };
            if answers.worst() != Some(Answer::Refused) {
                *answers = Answers::for_all_slots(Answer::Refused);
                side.reasons.push(format!(
                    "observed: {} fail with {}",
                    failure.activity.name(),
                    failure.code
                ));
            }
        }
        if side.writes.worst() != Some(Answer::Refused) && self.is_too_full_for(prefix) {
            side.writes = Answers::for_all_slots(Answer::Refused);
            side.reasons.push("memory is full, so writes that grow data fail with OOM".into());
        }
        Some(side)
    }

    /// The others go on without a full node that is unfit.
    fn is_too_full_for(&self, prefix: &[u8]) -> bool {
        let keyspace = self.catalogue.and_then(|catalogue| catalogue.keyspaces.get(prefix));
        let number = keyspace.map(|keyspace| keyspace.policy.number());
        self.is_memory_full
            && !self.unfit.contains_key(&self.me)
            && self.replicas.iter().any(|status| Some(status.partition.keyspace()) == number)
    }

    /// `None` if no keyspace has this prefix, or no node is left.
    fn predict(&self, prefix: &[u8], down: &BTreeSet<NodeId>) -> Option<Side> {
        let catalogue = self.catalogue?;
        let known: BTreeMap<PartitionId, Option<NodeId>> =
            self.replicas.iter().map(|status| (status.partition, status.leader)).collect();
        let preferred = |partition| catalogue.raft_record(partition)?.replicas.first().copied();
        let leader = |partition| known.get(&partition).copied().unwrap_or_else(|| preferred(partition));
        let sides = explain_with_leaders(catalogue, prefix, &Fault::Down(down.clone()), &leader)?.sides;
        sides.into_iter().min_by_key(|side| !side.nodes.contains(&self.me))
    }

    /// The local ordered replicas that know no leader that they can reach.
    fn without_leader(&self) -> impl Iterator<Item = &PartitionStatus> {
        let ordered = self.replicas.iter().copied().filter(|status| status.ordered().is_some());
        ordered.filter(|status| {
            status.leader_or_outgoing().is_none_or(|leader| self.unreachable.contains(&leader))
        })
    }

    /// The members on which the cluster cannot count.
    fn failed(&self) -> BTreeSet<NodeId> {
        let degraded = self.peers.iter().filter(|(_, report)| report.is_degraded).map(|(node, _)| node);
        let peers = self.unreachable.iter().chain(self.unfit.keys()).chain(degraded).copied();
        peers.chain(self.with_full_disks()).chain(self.degradation().map(|_| self.me)).collect()
    }

    /// These are not unfit if most disks are full, or before their logs have noticed.
    fn with_full_disks(&self) -> BTreeSet<NodeId> {
        let peers = self.peers.iter().filter(|(_, report)| report.is_disk_full).map(|(node, _)| *node);
        peers.chain(self.is_disk_full.then_some(self.me)).collect()
    }

    pub fn tolerance(&self, moves: &[ReplicaMove]) -> Tolerance {
        let Some(catalogue) = self.catalogue else { return Tolerance::default() };
        let (failed, moves) =
            (self.failed(), BTreeMap::from_iter(moves.iter().map(|one| (one.partition, one))));
        let works = |group, node| {
            !failed.contains(&node) && moves.get(&group).is_none_or(|pending| pending.from.contains(&node))
        };
        let mut now = spare_nodes(catalogue, false, &works);
        let relayed = self.routes.iter().filter(|(_, route)| matches!(route, Route::Via(_)));
        let relayed = Vec::from_iter(relayed.map(|(peer, _)| peer).filter(|peer| !failed.contains(peer)));
        if !relayed.is_empty() {
            // One direct peer must remain as the relay.
            let is_direct =
                |node: &&NodeId| **node != self.me && !failed.contains(node) && !relayed.contains(node);
            now = now.min(catalogue.members.keys().filter(is_direct).count().saturating_sub(1));
        }
        Tolerance { now, configured: spare_nodes(catalogue, true, &|_, _| true).max(now) }
    }

    /// Why this node does not do all its work. Its peers may do no better.
    pub fn degradation(&self) -> Option<String> {
        if self.catalogue.is_none() {
            return Some("the catalogue is not loaded yet".into());
        }
        if let Some(cause) = self.own_unfitness() {
            return Some(describe_unfit(&self.name(self.me), cause));
        }
        if self.has_long_script {
            return Some("it is busy running a script".into());
        }
        let partitions = self.without_leader().map(|status| status.partition).filter(|id| id.is_raft());
        let numbers: Vec<u32> = partitions.map(|partition| partition.0).collect();
        if !numbers.is_empty() {
            return Some(format!("partitions without a leader: {numbers:?}"));
        }
        let lag = || self.lags().then(|| "its replicas lag far behind others".into());
        self.failed_default_probe().map(Failure::to_string).or_else(lag)
    }

    /// Whether a local replica lags, and another of its group does not.
    fn lags(&self) -> bool {
        self.replicas.iter().any(|status| status.lagging.is_some_and(|lagging| lagging.has_fresher))
    }

    /// An isolated node may still serve its merged keyspaces, and may be all that its clients can reach.
    fn own_unfitness(&self) -> Option<Cause> {
        let cause = self.unfit.get(&self.me).copied().filter(|cause| *cause != Cause::Isolated);
        cause.or(self.is_disk_stalled.then_some(Cause::DiskStalled))
    }

    fn failed_default_probe(&self) -> Option<&Failure> {
        self.failures
            .iter()
            .find(|failure| failure.activity == Activity::Probes && failure.keyspace.as_deref() == Some(b""))
    }
}
