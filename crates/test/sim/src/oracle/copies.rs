//! Tracks which nodes hold each entry of `DURABILITY relaxed` groups, to tell entries lost with crashed
//! machines from entries lost otherwise.

use std::collections::{BTreeMap, BTreeSet};

use consort_cluster::catalogue::Catalogue;
use consort_cluster::contract::recovered::Recovered;
use consort_types::{Entry, NodeId, PartitionId};

/// An entry's group, index and term.
pub type EntryId = (PartitionId, u64, u64);

#[derive(Debug, Default)]
pub struct Copies {
    entries: BTreeMap<EntryId, EntryCopies>,
}

#[derive(Debug, Default)]
struct EntryCopies {
    ever_held_by: BTreeSet<NodeId>,
    held_by: BTreeSet<NodeId>,
    /// Whether at some point no in-sync member had it.
    gone: bool,
    keys: Vec<String>,
}

impl Copies {
    pub fn on_written(&mut self, node: NodeId, partition: PartitionId, entry: &Entry) {
        // A term's first entry is tracked too: a retry may be answered once it is replicated.
        if partition.is_raft() {
            return;
        }
        let copies = self.entries.entry((partition, entry.index, entry.term)).or_insert_with(|| {
            let keys = consort_cluster::model::payload::keys_written(&entry.payload);
            let keys = keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect();
            EntryCopies { keys, ..EntryCopies::default() }
        });
        copies.ever_held_by.insert(node);
        copies.held_by.insert(node);
    }

    /// Marks entries that no current in-sync member has after this restart.
    pub fn on_start(&mut self, node: NodeId, recovered: &RecoveredGroups, catalogue: &Catalogue) {
        let in_sync = |partition: &PartitionId| {
            catalogue.groups.primary(*partition).map_or(&[][..], |group| group.in_sync.as_slice())
        };
        for (id, copies) in &mut self.entries {
            if copies.held_by.contains(&node) && !recovered.contains(id) {
                copies.held_by.remove(&node);
                copies.gone |= !in_sync(&id.0).iter().any(|node| copies.held_by.contains(node));
            }
        }
    }

    /// Whether all copies on in-sync members were lost in crashes.
    pub fn is_gone(&self, id: &EntryId) -> bool {
        self.entries.get(id).is_some_and(|copies| copies.gone)
    }

    /// True for an unknown entry.
    pub fn writes_anything(&self, id: &EntryId) -> bool {
        self.entries.get(id).is_none_or(|copies| !copies.keys.is_empty())
    }

    pub fn holders(&self, id: &EntryId) -> BTreeSet<NodeId> {
        self.entries.get(id).map(|copies| copies.ever_held_by.clone()).unwrap_or_default()
    }

    pub fn written(&self) -> impl Iterator<Item = (&EntryId, &[String])> {
        self.entries.iter().map(|(id, copies)| (id, copies.keys.as_slice()))
    }

    /// Clients may have read these even if they were never acknowledged.
    pub fn gone(&self) -> impl Iterator<Item = (&EntryId, &[String])> {
        let gone = self.entries.iter().filter(|(_, copies)| copies.gone);
        gone.map(|(id, copies)| (id, copies.keys.as_slice()))
    }
}

#[derive(Clone, Debug, Default)]
pub struct RecoveredGroups {
    groups: BTreeMap<PartitionId, Group>,
}

#[derive(Clone, Debug, Default)]
struct Group {
    /// Entries up to this index are in a snapshot.
    start: u64,
    entries: BTreeSet<(u64, u64)>,
}

impl RecoveredGroups {
    pub fn new(recovered: &[Recovered]) -> RecoveredGroups {
        let groups = recovered.iter().filter(|found| !found.partition.is_raft()).map(|found| {
            let log = found.entries.iter().map(|entry| (entry.index, entry.term));
            let lost = found.lost.iter().map(|lost| (lost.index, lost.term));
            (found.partition, Group { start: found.log_start, entries: log.chain(lost).collect() })
        });
        RecoveredGroups { groups: groups.collect() }
    }

    fn contains(&self, &(partition, index, term): &EntryId) -> bool {
        let group = self.groups.get(&partition);
        group.is_some_and(|group| index <= group.start || group.entries.contains(&(index, term)))
    }
}

#[cfg(test)]
mod tests {
    use consort_raft::group::{Acknowledgement, Configuration};

    use super::*;

    #[test]
    fn entry_is_lost_once_no_in_sync_member_has_it() {
        let group = PartitionId::of_keyspace(1, 0);
        let (id, mut copies) = ((group, 7, 2), Copies::default());
        let entry =
            Entry { index: 7, term: 2, kind: consort_types::EntryKind::Normal, payload: Default::default() };
        copies.on_written(NodeId(1), group, &entry);
        copies.on_written(NodeId(2), group, &entry);
        copies.on_written(NodeId(3), group, &entry);
        let acknowledgement = Acknowledgement::Sync;
        let founding = Configuration::initial((0, 16383), vec![NodeId(1), NodeId(2)], acknowledgement);
        let mut catalogue = Catalogue::default();
        catalogue.groups.insert(group, consort_cluster::catalogue::GroupRecord::PrimaryReplica(founding));
        let nothing = RecoveredGroups::default();
        copies.on_start(NodeId(1), &nothing, &catalogue);
        assert!(!copies.is_gone(&id), "another member has it");
        let with = Recovered { entries: [entry.clone()].into_iter().collect(), ..Recovered::empty(group) };
        copies.on_start(NodeId(2), &RecoveredGroups::new(&[with]), &catalogue);
        assert!(!copies.is_gone(&id));
        let trimmed = Recovered { log_start: 7, ..Recovered::empty(group) };
        copies.on_start(NodeId(2), &RecoveredGroups::new(&[trimmed]), &catalogue);
        assert!(!copies.is_gone(&id));
        copies.on_start(NodeId(2), &nothing, &catalogue);
        assert!(copies.is_gone(&id), "a copy outside the in-sync set does not count");
        copies.on_written(NodeId(1), group, &entry);
        assert!(copies.is_gone(&id), "it stays marked as lost");
        assert_eq!(copies.holders(&id).len(), 3);
    }
}
