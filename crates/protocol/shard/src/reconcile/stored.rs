//! Drops the stored replicas that their groups removed while this node was down.
//!
//! Such a replica is never opened, so it would keep its memory and its files, which nothing could repair.

use consort_cluster::contract::event::Event;
use consort_cluster::model::placement::Placement;
use consort_merged as merged;
use consort_raft::HardState;
use consort_types::{PartitionId, Write};

use crate::Shard;

impl Shard {
    /// As for an open replica, only a configuration that is newer than its own proves the removal.
    pub(super) fn drop_if_removed(&mut self, partition: PartitionId, placement: &Placement) {
        let node = self.options.node;
        let Some(found) = self.reconciler.dropped.get(&partition) else { return };
        let has_data = found.snapshot.is_some() || !found.entries.is_empty();
        if !has_data || self.keeps_all_copies() || placement.epoch < self.options.checkpoint_epoch {
            return;
        }
        if let Some(set) = placement.replica_sets.get(&partition) {
            let version = merged::Replica::stored_version(found);
            if set.members.contains_key(&node) || version.is_none_or(|version| set.version <= version) {
                return;
            }
            self.reconciler.dropped.remove(&partition);
            self.erase_partition(partition);
        } else if let Some(group) = placement.groups.get(&partition) {
            let state = found.state.as_ref().and_then(|state| HardState::decode(state)).unwrap_or_default();
            if group.involves(node) || group.configuration.version <= state.version {
                return;
            }
            let (state, newest_snapshot) = (state.after_drop(), found.newest_snapshot);
            let mut writes =
                vec![Write::State { partition, state: state.encode() }, Write::Reset { partition, index: 0 }];
            self.outbox.persist(partition, &mut writes, None);
            self.keep_only_vote(partition, state, newest_snapshot);
        } else {
            return;
        }
        consort_types::reached!("catalogue.removed_while_down");
        self.outbox.event(Event::Dropped { partition });
    }
}
