//! The shard's part in a split: starts child partitions and reroutes requests that were routed before it.
//!
//! See `ordered::split` for the protocol and why it is safe.

use std::collections::BTreeMap;

use consort_cluster::bug::Bug;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::outbox::Work;
use consort_cluster::contract::recovered::{Recovered, SnapshotContent};
use consort_cluster::model::placement::{PartitionPlacement, Placement};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Admin, Call, Reply};
use consort_cluster::model::split::ChildState;
use consort_data::slot::key_slot;
use consort_ordered::split::{Destination, destination_of, refuse_after_split};
use consort_raft::HardState;
use consort_types::{Now, PartitionId, planted};

use super::Shard;
use super::replica::Replica;

/// Child partitions that are not yet durable on their own.
#[derive(Debug, Default)]
pub(super) struct PendingChildren {
    /// The recovered logs of children whose initial state exists only in their parent's log.
    awaiting_split: BTreeMap<PartitionId, Recovered>,
    parents: BTreeMap<PartitionId, PartitionId>,
}

impl PendingChildren {
    /// Removes the children from `recovered`: partitions whose log starts after index 0 without a snapshot.
    /// Each parent's log is marked committed up to the split, since the split was applied here before.
    ///
    /// Panics if a child has no parent, which storage checks beforehand.
    pub fn recover(recovered: &mut BTreeMap<PartitionId, Recovered>) -> PendingChildren {
        let is_pending_child = |found: &Recovered| found.log_start > 0 && found.snapshot.is_none();
        let children: Vec<_> =
            recovered.values().filter(|found| is_pending_child(found)).map(|found| found.partition).collect();
        for &child in &children {
            let split = recovered.values_mut().find_map(|found| Some((found.split_index(child)?, found)));
            let Some((index, parent)) = split else {
                panic!(
                    "the initial state of partition {} is missing: no local log contains its split",
                    child.0
                );
            };
            let state = parent.state.as_ref().and_then(|state| HardState::decode(state)).unwrap_or_default();
            let state = HardState { commit: state.commit.max(index), ..state };
            parent.state = Some(state.encode());
        }
        let awaiting_split = recovered.extract_if(.., |_, found| is_pending_child(found)).collect();
        PendingChildren { awaiting_split, parents: BTreeMap::new() }
    }

    pub fn awaits_any(&self) -> bool {
        !self.awaiting_split.is_empty()
    }

    pub fn awaits(&self, partition: PartitionId) -> bool {
        self.awaiting_split.contains_key(&partition)
    }
}

/// The placement of the current split's child, until the catalogue has a record for it.
pub(super) fn child_placement(placement: &Placement, partition: PartitionId) -> Option<PartitionPlacement> {
    let split = placement.split.filter(|split| split.child == partition)?;
    let parent = placement.get(split.parent)?;
    let (first_slot, replicas) = (split.first_slot, parent.replicas.clone());
    Some(PartitionPlacement { first_slot, replicas, settled_at: 0, moving_to: Vec::new(), ..*parent })
}

impl Shard {
    /// Returns true if any child was started.
    pub(super) fn start_children(&mut self, now: Now) -> bool {
        let children = std::mem::take(&mut self.outbox.children);
        let any = !children.is_empty();
        for ChildState { parent, child, meta, table, placement: placed, leads, watched } in children {
            let emptied = self.take_unfilled(child);
            let is_elsewhere =
                self.options.shard_layout.is_separated(child) && !self.options.owns(child, &self.placement);
            if is_elsewhere || self.replicas.contains(child) || self.reconciler.was_dropped(child) {
                // The log is being replayed, and the child has already moved past this state.
                self.with_ordered(parent, |replica, _| replica.child_is_durable(child));
                continue;
            }
            let found = emptied.or_else(|| self.pending_children.awaiting_split.remove(&child));
            let found = found.unwrap_or_else(|| Recovered::empty(child));
            let found = Recovered { snapshot: Some((meta, SnapshotContent::Table(table))), ..found };
            // The replica may replay its log at once.
            self.outbox.event(Event::ChildCreated { partition: child });
            let mut replica = self.new_ordered(found, Some(&placed), None, now);
            // The catalogue's record, if there is one, is newer.
            let record = self.placement.get(child).unwrap_or(&placed);
            replica.set_placement(Some(record), true);
            replica.follow_splits(&self.placement);
            replica.limit_copies(self.placement.move_bytes_per_second);
            watched.into_iter().for_each(|list| replica.on_watched_keys(list));
            replica.start_as_child(leads, now);
            self.insert_replica(child, Replica::Ordered(replica));
            self.pending_children.parents.insert(child, parent);
            if self.placement.get(child).is_some_and(|record| !record.includes(self.options.node)) {
                // The child moved away before it was created here, and no further catalogue change may come
                // to trigger the drop.
                consort_types::reached!("split.child_had_moved");
                self.reconciler.schedule_retry(now);
            }
        }
        any
    }

    /// In a forced recovery no leader may be left to fill a replica that was opened before its parent's, so
    /// the split replaces it. Returns its term and vote.
    fn take_unfilled(&mut self, child: PartitionId) -> Option<Recovered> {
        let log = self.replicas.ordered(child).filter(|_| self.is_recovering())?.survey();
        if log.last_index > 0 || log.is_busy {
            return None;
        }
        let (state, newest_snapshot) = self.replicas.ordered_mut(child)?.drop_replica(&mut self.outbox);
        self.remove_replica(child);
        Some(Recovered { state: Some(state.encode()), newest_snapshot, ..Recovered::empty(child) })
    }

    pub(super) fn mark_child_durable(&mut self, partition: PartitionId) {
        if let Some(parent) = self.pending_children.parents.remove(&partition) {
            self.with_ordered(parent, |replica, _| replica.child_is_durable(partition));
        }
    }

    /// Whether splits that are not yet applied will create this replica here.
    pub(super) fn is_expected(&self, partition: PartitionId) -> bool {
        let Some(parent) = self.placement.parent_of(partition) else { return false };
        if self.options.shard_layout.is_separated(partition) && !self.options.owns(parent, &self.placement) {
            return false;
        }
        consort_types::reached!(
            "recovery.grandchild_expected",
            self.is_recovering() && !self.replicas.contains(parent) && self.is_expected(parent)
        );
        self.pending_children.awaits(partition)
            || self.pending_children.awaits(parent)
            || match self.replicas.ordered(parent) {
                Some(replica) => !replica.has_applied_split(partition),
                None => self.is_expected(parent),
            }
    }

    /// Refuses a request whose keys belong to a keyspace created since it was routed. Data written to this
    /// partition would never be found. Returns `None` if the request is answered.
    #[inline]
    #[must_use]
    pub(super) fn check_keyspace_routing(&mut self, partition: PartitionId, work: &Work) -> Option<()> {
        if self.router.has_current_routes(work) || partition == consort_types::CATALOGUE {
            return Some(());
        }
        let misrouted = match destination_of(&work.call, &*self.placement) {
            Destination::Group(number) => PartitionId(number).keyspace() != partition.keyspace(),
            // A multi-key request whose keys were grouped before the keyspace was created.
            Destination::Multiple => !self.placement.prefixes.is_empty(),
            Destination::Any => false,
        };
        if !misrouted {
            return Some(());
        }
        let refusal = Refusal::try_again("keyspaces or partitions changed meanwhile, nothing was done");
        self.outbox.answers.push((work.requester, Reply::Refused(refusal)));
        None
    }

    /// Whether a split has taken keys of the request to another shard. That happens only if the node has
    /// restarted during the split.
    fn has_left_shard(&self, partition: PartitionId, work: &Work) -> bool {
        let has_left = |holder| holder != partition && !self.options.owns(holder, &self.placement);
        match destination_of(&work.call, &*self.placement) {
            Destination::Group(number) => has_left(PartitionId(number)),
            _ if work.options.is_coalesced => {
                work.call.keys().any(|key| has_left(self.placement.partition_of(key_slot(key))))
            }
            _ => false,
        }
    }

    /// Reroutes a waiting request if partitions were split since it was routed. Only waiting requests are
    /// rerouted, so that none overtakes an earlier one of its connection.
    pub(super) fn reroute(
        &mut self,
        partition: PartitionId,
        mut work: Work,
        now: Now,
    ) -> Option<(PartitionId, Work)> {
        let partition_count = self.placement.partition_count();
        if work.partition_count.max(1) >= partition_count
            || partition == consort_types::CATALOGUE
            || !partition.is_raft()
            // Its leader must see with which count the coordinator has divided the keys.
            || work.call.transaction_verb().is_some()
        {
            return Some((partition, work));
        }
        // Its keys are not parsed here. With the old count the leader declines, and each read is routed anew.
        if matches!(work.call, Call::Admin(Admin::Reads(_) | Admin::UnchangedReads(_))) {
            consort_types::reached!("split.forwarded_reads_keep_count");
            return Some((partition, work));
        }
        // The request's consistency level and session position were chosen for its former keyspace.
        if !planted!(self.options.raft, Bug::ReroutedAcrossKeyspaces) {
            self.check_keyspace_routing(partition, &work)?;
        }
        if self.has_left_shard(partition, &work) {
            refuse_after_split(work.requester, &mut self.outbox);
            return None;
        }
        work.partition_count = partition_count;
        match destination_of(&work.call, &*self.placement) {
            Destination::Group(number) => {
                work.requester.retarget(PartitionId(number));
                Some((PartitionId(number), work))
            }
            Destination::Any => Some((partition, work)),
            Destination::Multiple if work.options.is_coalesced => {
                self.dispatch_separately(work, now);
                None
            }
            Destination::Multiple => {
                refuse_after_split(work.requester, &mut self.outbox);
                None
            }
        }
    }
}

#[cfg(test)]
mod tests;
