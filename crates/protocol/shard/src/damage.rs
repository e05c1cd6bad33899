//! Writes damaged data again from memory, without help from other nodes.
//!
//! The journal repeats its request until it is met, so this keeps no state, and a replica that cannot take a
//! snapshot now is simply asked again.

use consort_cluster::contract::Output;
use consort_types::{PartitionId, Write};

use super::Shard;

/// Each snapshot needs free space and a file descriptor, and one segment may concern thousands of groups.
const MAX_SNAPSHOTS: usize = 16;

impl Shard {
    pub(super) fn on_damaged(
        &mut self,
        mut snapshots: Vec<PartitionId>,
        lost_writes: Vec<PartitionId>,
        entries: Vec<(PartitionId, Vec<u64>)>,
        segment: u32,
    ) {
        for partition in lost_writes {
            let entries = self.lost.get(&partition).map_or(Vec::new(), |lost| lost.writes.clone());
            self.outbox.persist(partition, &mut vec![Write::Lost { partition, entries }], None);
        }
        for (partition, indexes) in entries {
            let mut entries = self.reconciler.recovered_entries(partition, &indexes);
            self.with(partition, |replica, _| {
                let mut missing = None;
                for index in indexes {
                    match replica.durable_entry(index) {
                        Some(entry) => entries.push(entry),
                        None => missing = missing.or(Some(index)),
                    }
                }
                if missing.is_some_and(|index| replica.trim_damaged(index)) {
                    snapshots.push(partition);
                }
            });
            if !entries.is_empty() {
                self.outbox.outputs.push(Output::Restore { partition, segment, entries });
            }
        }
        snapshots.retain(|partition| self.replicas.contains(*partition));
        for partition in snapshots.into_iter().take(MAX_SNAPSHOTS) {
            self.with(partition, |replica, _| {
                if replica.snapshot_progress().is_none()
                    && let Some(footprint) = replica.footprint()
                {
                    footprint.request_repair();
                }
            });
        }
    }
}
