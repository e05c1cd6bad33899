//! The combined surveys of all survivors: which groups have lost their majority, and which copy
//! of each is the best.

use std::cmp::Reverse;

use consort_raft::Membership;
use consort_raft::group::Configuration;
use consort_raft::quorum::joint_agrees;
use consort_types::{BugId, CATALOGUE, NodeId, PartitionId, planted};

use super::survey::{LogSurvey, Survey};
use crate::bug::Bug;
use crate::catalogue::{Catalogue, generation};
use crate::model::placement::{Family, Placement};
use crate::model::replica_set::ReplicaSet;

/// A survivor's replica of an ordered group.
pub(super) type Holder<'a> = (NodeId, &'a LogSurvey);

pub(super) struct Survivors<'a> {
    /// Sorted by node, and not empty.
    pub surveys: Vec<&'a Survey>,
    /// The newest catalogue that any of them has loaded; empty if none has.
    pub catalogue: Catalogue,
    pub placement: Placement,
    pub planted: Option<BugId>,
}

impl<'a> Survivors<'a> {
    pub fn new(surveys: &'a [Survey], planted: Option<BugId>) -> Survivors<'a> {
        let newest = surveys.iter().filter_map(Survey::catalogue).max_by_key(|catalogue| catalogue.epoch);
        let mut surveys: Vec<&Survey> = surveys.iter().collect();
        surveys.sort_by_key(|survey| survey.node);
        let catalogue = newest.unwrap_or_default();
        Survivors { surveys, placement: catalogue.placement(), catalogue, planted }
    }

    pub fn includes(&self, node: NodeId) -> bool {
        self.surveys.iter().any(|survey| survey.node == node)
    }

    /// Spreads the groups that have no copy over the survivors, within their regions if possible.
    pub fn any_for(&self, partition: PartitionId) -> NodeId {
        let mut nodes = Vec::from_iter(self.surveys.iter().map(|survey| survey.node));
        if self.is_any_in_regions(partition.keyspace()) && !planted!(self, Bug::RecoveryLeavesRegions) {
            nodes.retain(|node| self.catalogue.is_in_regions(partition.keyspace(), *node));
        }
        nodes[partition.0 as usize % nodes.len()]
    }

    pub fn holders(&self, partition: PartitionId) -> impl Iterator<Item = Holder<'a>> {
        self.surveys.iter().filter_map(move |survey| Some((survey.node, survey.logs.get(&partition)?)))
    }

    pub fn has_data(&self, partition: PartitionId) -> bool {
        self.holders(partition).any(|(_, log)| log.last_index > 0)
    }

    pub fn highest_term(&self, partition: PartitionId) -> u64 {
        self.holders(partition).map(|(_, log)| log.term).max().unwrap_or(0)
    }

    /// Whether the partition was forced since the catalogue last recorded a recovery.
    pub fn is_forced(&self, partition: PartitionId) -> bool {
        generation(self.highest_term(partition)) > generation(self.catalogue.epoch)
    }

    fn is_majority(
        &self,
        partition: PartitionId,
        of: &Membership,
        agrees: impl Fn(&LogSurvey) -> bool,
    ) -> bool {
        let votes =
            |node| self.holders(partition).any(|(own, log)| own == node && log.may_vote && agrees(log));
        !of.voters.is_empty() && joint_agrees(&of.voters, &of.outgoing, votes)
    }

    /// The leader of a `raft` partition, if a majority of its voters survives.
    pub fn leader(&self, partition: PartitionId) -> Option<Holder<'a>> {
        self.holders(partition).find(|(_, log)| {
            let is_deposed = self
                .holders(partition)
                .any(|(node, other)| other.term > log.term && (other.leads || log.membership.contains(node)));
            log.leads && !is_deposed && self.is_majority(partition, &log.membership, |_| true)
        })
    }

    /// Whether the survivors have or can elect a leader of a `raft` partition. If not, their logs gain no
    /// more committed entries. Each replica goes by the membership in its own log, as in an election.
    pub fn has_majority(&self, partition: PartitionId) -> bool {
        let can_win = |(_, own): Holder<'_>| {
            own.may_campaign && self.is_majority(partition, &own.membership, |voter| voter.end() <= own.end())
        };
        self.leader(partition).is_some() || self.holders(partition).any(can_win)
    }

    /// The replica from which an ordered group continues.
    ///
    /// The last term alone does not decide: a deposed leader's suffix can have a later term than an entry
    /// that was committed afterwards (Ongaro 2014, figure 3.7). In a `primary-replica` group a later term
    /// always supersedes.
    pub fn best(&self, partition: PartitionId) -> Option<Holder<'a>> {
        let committed = self.holders(partition).map(|(_, log)| log).max_by_key(|log| log.commit)?;
        if planted!(self, Bug::ShorterSurvivorChosen) && partition != CATALOGUE {
            return self.holders(partition).min_by_key(|(_, log)| (log.last_index == 0, log.last_index));
        }
        self.holders(partition).max_by_key(|(node, log)| {
            let elects = partition.is_raft() || self.catalogue.groups.raft(partition).is_some();
            let is_sound = elects.then(|| (log.covers(committed), log.is_exact));
            let is_preferred = planted!(self, Bug::RecoveryIgnoresLearners) && log.membership.is_voter(*node);
            (is_preferred, is_sound, log.end(), log.is_exact, Reverse(*node))
        })
    }

    /// Whether a `primary-replica` group counts on a lost node, or has seen a lost configuration.
    pub fn needs_primary(&self, partition: PartitionId, group: &Configuration) -> bool {
        group.consulted().into_iter().any(|node| !self.includes(node))
            || self.holders(partition).any(|(_, log)| log.term > group.term || log.version > group.version)
    }

    /// Whether a `primary-replica` group may have lost acknowledged writes that an ordinary failover keeps.
    pub fn has_lost_group(&self, partition: PartitionId, group: &Configuration) -> bool {
        let (holders, enough) = group.holders();
        self.needs_primary(partition, group)
            && (self.is_stale() || holders.iter().filter(|node| self.includes(**node)).count() < enough)
    }

    /// Whether the catalogue may have lost changes, and so list replicas and quorums that no longer applied.
    pub fn is_stale(&self) -> bool {
        !self.has_majority(CATALOGUE) || self.is_forced(CATALOGUE)
    }

    pub fn has_lost_set(&self, set: &ReplicaSet) -> bool {
        let lost = set.members.keys().filter(|node| !self.includes(**node)).count();
        lost > 0 && 2 * lost >= set.members.len()
    }

    /// The recorded partitions, and those of splits that the catalogue has not recorded.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        let logs = self.surveys.iter().flat_map(|survey| &survey.logs);
        let logs = logs.filter(|(partition, _)| partition.is_raft() && **partition != CATALOGUE);
        let count = logs.map(|(partition, log)| log.partition_count.max(partition.0 + 1)).max();
        (0..count.unwrap_or(0).max(self.catalogue.partitions.len() as u32)).map(PartitionId)
    }

    /// The partitions, followed by the groups of `raft` keyspaces.
    pub fn electing(&self) -> impl Iterator<Item = PartitionId> {
        self.partitions().chain(self.catalogue.groups.ids(Family::Raft))
    }

    /// Whether a recovery has begun and the catalogue has not recorded it.
    pub fn is_unfinished(&self) -> bool {
        let mut fenced = self.surveys.iter().flat_map(|survey| &survey.fenced);
        fenced.any(|node| self.catalogue.members.contains_key(node))
            || self.electing().chain([CATALOGUE]).any(|partition| self.is_forced(partition))
    }

    pub fn needs_recovery(&self) -> bool {
        let groups = &self.catalogue.groups;
        self.is_unfinished()
            || self.electing().chain([CATALOGUE]).any(|partition| !self.has_majority(partition))
            || groups.all_primary().any(|(partition, group)| self.has_lost_group(partition, group))
            || groups.all_merged().any(|(_, set)| self.has_lost_set(set))
    }
}
