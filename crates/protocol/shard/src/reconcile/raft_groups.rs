//! Opens the groups of `raft` keyspaces. They are moved and dropped like partitions.
//!
//! No founding step is needed. A node keeps its term and vote for as long as the group exists, so a founder
//! without stored state has never taken part, and may vote however late it learns of the group. Any other
//! node starts unadmitted, even if the record lists it as a replica.

use consort_cluster::bug::Bug;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::recovered::is_dropped;
use consort_cluster::model::placement::{PartitionPlacement, Placement, RaftGroup};
use consort_raft::HardState;
use consort_types::{Now, planted};

use crate::Shard;
use crate::replica::Replica;

impl Shard {
    pub(super) fn open_raft_groups(&mut self, placement: &Placement, now: Now) {
        let node = self.options.node;
        for (&partition, RaftGroup { placed, founders }) in &placement.raft_groups {
            // The group may count on a stored replica that this catalogue does not list.
            let is_stored = self.reconciler.dropped.get(&partition).is_some_and(|found| !is_dropped(found));
            let is_mine =
                (is_stored || placement.includes(partition, node)) && self.options.owns(partition, placement);
            if !is_mine || !self.may_open_group(partition) {
                continue;
            }
            let mut found = self.reconciler.take_recovered(partition);
            let is_planted = planted!(self.options.raft, Bug::FoundersFromRecord);
            let founders = if is_planted { placed.wanted() } else { founders };
            if !founders.contains(&node) {
                found.state.get_or_insert_with(|| HardState::default().after_drop().encode());
            }
            let founding = PartitionPlacement { replicas: founders.to_vec(), ..placed.clone() };
            self.outbox.event(Event::Opened { partition });
            let mut replica = self.new_ordered(found, Some(&founding), None, now);
            replica.set_read_replicas(placement.read_replicas_of(partition));
            replica.set_placement(Some(placed), true);
            replica.limit_copies(placement.move_bytes_per_second);
            self.insert_replica(partition, Replica::Ordered(replica));
        }
    }
}
