//! Reconciles splits. The catalogue and each partition survive at different points in time, so either may
//! know of a split that the other has lost.

use std::collections::BTreeMap;

use consort_types::PartitionId;

use super::survey::{LogSurvey, MissedSplit};
use super::survivors::Survivors;

impl Survivors<'_> {
    /// The first slots of the children that survivors know and the catalogue does not, in id order. `None`
    /// if they cannot be determined.
    pub fn unrecorded_splits(&self) -> Option<Vec<u16>> {
        let catalogue = &self.catalogue;
        let recorded = catalogue.partitions.len() as u32;
        let mut known: BTreeMap<u32, u16> = BTreeMap::new();
        // Where a partition ends, a child begins. Its id is below the partition's count.
        let mut ends: Vec<(u32, u16)> = Vec::new();
        let mut count = self.partitions().count() as u32;
        for partition in self.partitions() {
            for (_, log) in self.holders(partition) {
                let Some((first, last)) = log.slots else { continue };
                known.insert(partition.0, first);
                ends.push((log.partition_count, last.saturating_add(1)));
            }
            // Forcing commits the whole log.
            let forced = self.best(partition).filter(|_| !self.has_majority(partition));
            for (child, first_slot) in forced.iter().flat_map(|(_, log)| &log.logged_splits) {
                known.entry(child.0).or_insert(*first_slot);
                count = count.max(child.0 + 1);
            }
        }
        known.extend(catalogue.split.map(|split| (split.child.0, split.first_slot)));
        known.extend((0..).zip(catalogue.partitions.iter().map(|record| record.first_slot)));
        ends.sort_unstable();
        for child in recorded..count {
            let is_free =
                |slot: &u16| *slot < consort_data::slot::SLOTS && known.values().all(|first| first != slot);
            let ends = ends.iter().filter(|(count, _)| *count > child).map(|(_, slot)| *slot);
            let slot =
                known.get(&child).copied().or_else(|| ends.chain(self.spare_slots(child)).find(is_free))?;
            known.insert(child, slot);
        }
        Some(known.range(recorded..count).map(|(_, first_slot)| *first_slot).collect())
    }

    /// Partition ids have no gaps, so a child of which no trace survives is replaced by the last slot of a
    /// partition that has not seen that split or a later one.
    fn spare_slots(&self, child: u32) -> impl Iterator<Item = u16> {
        let records = (0..).map(PartitionId).zip(&self.catalogue.partitions);
        let is_behind = move |partition: PartitionId| {
            let mut logs = self.holders(partition).map(|(_, log)| log);
            !self.has_majority(partition)
                && logs.all(|log| log.partition_count <= child && log.logged_splits.is_empty())
                && self.catalogue.split.is_none_or(|split| split.parent != partition)
        };
        records.filter(move |(partition, _)| is_behind(*partition)).map(|(_, record)| record.last_slot)
    }

    /// The recorded splits of `parent` that `log` has not applied. Repeating one that is logged is harmless.
    pub fn missed_splits(&self, parent: PartitionId, log: &LogSurvey) -> Vec<MissedSplit> {
        let placement = &self.placement;
        let Some(record) = placement.get(parent) else { return Vec::new() };
        let descends = |partition: PartitionId, from: PartitionId| {
            std::iter::successors(Some(partition), |id| placement.parent_of(*id)).any(|id| id == from)
        };
        let later = (log.partition_count..placement.partition_count()).map(PartitionId);
        let missed = later.filter(|child| placement.parent_of(*child) == Some(parent)).map(|child| {
            // The parent ended where the child and the child's own children now end.
            let family = placement.in_order().filter(|(partition, _)| descends(*partition, child));
            let last = family.map(|(_, record)| record.last_slot).max().unwrap_or(record.last_slot);
            MissedSplit {
                child,
                first_slot: placement.partitions[child.0 as usize].first_slot,
                slots: (record.first_slot, last),
                creates_child: !self.has_data(child),
            }
        });
        missed.collect()
    }

    /// Whether the voters of `parent` have applied its splits, and so hold the children that they ever will.
    pub fn has_applied_splits(&self, parent: PartitionId) -> bool {
        self.leader(parent).is_some_and(|(_, leader)| {
            let mut voters = self.holders(parent).filter(|(node, _)| leader.membership.is_voter(*node));
            voters.all(|(_, log)| log.partition_count >= leader.partition_count)
        })
    }
}
