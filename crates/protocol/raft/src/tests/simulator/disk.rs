//! A simulated disk: durable state and queued writes.

use std::collections::{BTreeMap, VecDeque};

use consort_types::Write;

use crate::*;

/// A snapshot file. Its state is a digest of all applied entries.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    pub meta: SnapshotMeta,
    pub digest: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Disk {
    pub state: HardState,
    pub log: BTreeMap<u64, Entry>,
    pub snapshot: Snapshot,
}

#[derive(Debug)]
pub enum OnDurable {
    Nothing,
    Compact { index: u64 },
    Restore { from: NodeId, snapshot: Snapshot },
}

#[derive(Debug)]
pub struct Batch {
    pub writes: Vec<Write>,
    pub snapshot: Option<Snapshot>,
    pub token: Option<PersistToken>,
    pub messages: Vec<(NodeId, Message)>,
    pub then: OnDurable,
}

#[derive(Debug, Default)]
pub struct Queue {
    pub batches: VecDeque<Batch>,
    /// The number of batches being written.
    pub in_progress: usize,
}

impl Disk {
    pub fn write(&mut self, write: Write) {
        match write {
            Write::Append { entry, .. } => {
                self.log.split_off(&entry.index);
                if let Some((&last, _)) = self.log.last_key_value() {
                    assert_eq!(last + 1, entry.index, "a gap on disk");
                }
                self.log.insert(entry.index, entry);
            }
            Write::State { state, .. } => self.state = HardState::decode(&state).expect("a state"),
            Write::Reset { .. } => self.log.clear(),
            Write::Trim { index, .. } => {
                assert!(index <= self.snapshot.meta.index, "trimmed beyond the durable snapshot");
                self.log = self.log.split_off(&(index + 1));
            }
            Write::Forget { .. } | Write::Lost { .. } => unreachable!("Raft never emits this write"),
        }
    }

    pub fn keep_snapshot(&mut self, snapshot: Snapshot) {
        if snapshot.meta.index > self.snapshot.meta.index {
            self.snapshot = snapshot;
        }
    }

    /// Whether this entry is durable, in the log or in the snapshot.
    pub fn holds(&self, index: u64, term: u64) -> bool {
        index <= self.snapshot.meta.index || self.log.get(&index).is_some_and(|entry| entry.term == term)
    }

    pub fn read(&self, from: u64, to: u64, max_count: usize) -> Vec<Entry> {
        let range = self.log.range(from..=to).take(max_count);
        let consecutive = (from..).zip(range).take_while(|(next, (index, _))| next == *index);
        consecutive.map(|(_, (_, entry))| entry.clone()).collect()
    }
}
