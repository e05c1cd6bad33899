//! The shard's part in a [forced recovery](consort_cluster::recovery): surveys, orders and the fence.

use std::collections::BTreeSet;

use consort_cluster::bug::Bug;
use consort_cluster::catalogue::Change;
use consort_cluster::contract::Output;
use consort_cluster::model::replica_set::ReplicaSet;
use consort_cluster::recovery::{Action, Order, Survey};
use consort_types::{CATALOGUE, NodeId, Now, PartitionId, Time, planted};

use super::Shard;

/// The nodes with which this shard exchanges no messages.
#[derive(Debug, Default)]
pub(super) struct Fence {
    nodes: BTreeSet<NodeId>,
    /// By this time, every lease that they granted has expired.
    settles_at: Time,
}

impl Shard {
    pub(super) fn is_fenced(&self, node: NodeId) -> bool {
        self.fence.nodes.contains(&node) && !planted!(self.options.raft, Bug::OldMajorityReadmitted)
    }

    pub(super) fn drop_fenced(&self, outputs: &mut Vec<Output>) {
        if !self.fence.nodes.is_empty() {
            outputs.retain(|output| !matches!(output, Output::Send { to, .. } if self.is_fenced(*to)));
        }
    }

    /// Whether a recovery has begun and is not finished. The catalogue may then be behind the partitions,
    /// and a replica that its group has removed may be the last copy.
    pub fn is_recovering(&self) -> bool {
        self.fence.nodes.iter().any(|node| self.placement.members.contains(node))
    }

    pub fn survey(&self, now: Now) -> Survey {
        let is_heard = |node: &NodeId| self.peers.is_alive(*node, now.time);
        let stored = self.reconciler.stored().filter(|partition| partition.hinted_group().is_none());
        let mut survey = Survey {
            node: self.options.node,
            fenced: self.fence.nodes.clone(),
            plan: None,
            hears: self.placement.members.iter().copied().filter(is_heard).collect(),
            is_busy: now.time < self.fence.settles_at
                || self.awaits_checkpoint()
                || self.pending_children.awaits_any()
                || self.reconciler.is_dropping_any(),
            disk_full: self.disk_full,
            epoch: self.placement.epoch,
            keyspaces_numbered: stored.map(PartitionId::keyspace).fold(self.highest_seal(), u16::max),
            records: Vec::new(),
            logged_records: Vec::new(),
            logs: self
                .replicas
                .all_ordered()
                .map(|(partition, replica)| (partition, replica.survey()))
                .collect(),
            hinted: self.hinted_groups(),
            copies: self.survey_copies(),
        };
        if let Some(catalogue) = self.catalogue() {
            survey.set_catalogue(catalogue);
        }
        let logged = self.replicas.ordered(CATALOGUE).into_iter().flat_map(|it| it.unapplied_mutations());
        logged.for_each(|mutation| survey.add_logged(&mutation));
        survey
    }

    fn hinted_groups(&self) -> BTreeSet<PartitionId> {
        let open = self.replicas.all_hints().filter_map(|(partition, _)| partition.hinted_group());
        open.chain(self.reconciler.recovered_hint_groups()).collect()
    }

    /// Carries out an order, or ignores one that is outdated or concerns another shard. The worker must step
    /// and finish a batch afterwards, and must repeat [`Order::Fence`] after every start.
    pub fn recover(&mut self, order: &Order, now: Now) {
        let now = self.cluster_time(now);
        match order {
            Order::Fence(nodes) if nodes.is_subset(&self.fence.nodes) => {}
            Order::Fence(nodes) => {
                self.fence.nodes.extend(nodes);
                self.outbox.keeps_all_copies = self.keeps_all_copies();
                self.fence.settles_at = now.time + self.options.raft.election_timeout * 2;
                self.replicas.all_ordered_mut().for_each(|(_, replica)| replica.on_fence(now));
                self.touch_ordered();
                nodes.iter().for_each(|node| self.on_peer_lost(*node, now));
            }
            Order::Replica { partition, term, end, action } => {
                let Some(replica) = self.replicas.ordered(*partition) else { return };
                let log = replica.survey();
                if (log.term, log.end()) != (*term, *end) || log.is_busy {
                    return;
                }
                match action {
                    Action::Discard if replica.backs_children() || *partition == CATALOGUE => {}
                    Action::Discard => self.drop_replica(*partition),
                    Action::Pad => self.with_ordered(*partition, |replica, _| replica.pad_log()),
                    Action::Force { term, splits, membership } => {
                        self.with_ordered(*partition, |replica, _| {
                            replica.force(*term, splits, membership, now)
                        });
                    }
                }
            }
            Order::DropHints(group) => {
                let is_lost = |set: &ReplicaSet| set.members.keys().all(|node| self.is_fenced(*node));
                if self.placement.replica_sets.get(group).is_some_and(is_lost)
                    && self.hinted_groups().contains(group)
                {
                    self.drop_hints(group.hints_id());
                }
            }
            Order::Repair { epoch, repair } => {
                if let Some(base) = self.catalogue().filter(|catalogue| catalogue.epoch == *epoch).cloned() {
                    self.propose(Change::Recover(Box::new(repair.clone())), &base, now);
                }
            }
        }
    }
}
