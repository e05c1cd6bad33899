//! The end of the replica's log, and how much of it is durable.

use std::collections::VecDeque;

use consort_data::crdt::{Change, DeltaChunk, Dot, VersionVector};

use super::unpersisted_keys::UnpersistedKeys;

#[derive(Debug, Default)]
pub(super) struct Log {
    /// The last log index, and the last durable one.
    last_index: u64,
    persisted: u64,
    /// The mutations that are durable.
    durable: VersionVector,
    unpersisted: VecDeque<UnpersistedEntry>,
    unpersisted_keys: UnpersistedKeys,
}

#[derive(Debug)]
struct UnpersistedEntry {
    index: u64,
    coverage: Coverage,
}

/// The mutations that become durable with an entry.
#[derive(Debug)]
pub(super) enum Coverage {
    Mutation(Dot),
    Delta(VersionVector),
}

impl Log {
    /// A log that ends at `index` and durably holds the mutations in `durable`.
    pub fn durable_up_to(index: u64, durable: VersionVector) -> Log {
        Log { last_index: index, persisted: index, durable, ..Log::default() }
    }

    pub fn last_index(&self) -> u64 {
        self.last_index
    }

    /// Only for recovery, which follows the indexes on disk.
    pub fn set_last_index(&mut self, index: u64) {
        self.last_index = index;
    }

    pub fn persisted(&self) -> u64 {
        self.persisted
    }

    pub fn durable(&self) -> &VersionVector {
        &self.durable
    }

    /// Returns the index of the new entry.
    pub fn append(&mut self, coverage: Coverage) -> u64 {
        self.last_index += 1;
        self.unpersisted.push_back(UnpersistedEntry { index: self.last_index, coverage });
        self.last_index
    }

    /// Returns the index for a piece of a delta, which covers nothing until the end marker follows.
    pub fn append_piece(&mut self) -> u64 {
        self.last_index += 1;
        self.last_index
    }

    pub fn record_changes(&mut self, index: u64, changes: &[Change]) {
        self.unpersisted_keys.insert(index, changes);
    }

    /// `index` is that of the end marker.
    pub fn record_delta(&mut self, index: u64, pieces: &[DeltaChunk]) {
        self.unpersisted_keys.insert_delta(index, pieces);
    }

    /// The last entry that changed `key` and is not durable yet; 0 if there is none.
    pub fn last_unpersisted_change(&self, key: &[u8]) -> u64 {
        self.unpersisted_keys.last_entry(key)
    }

    pub fn set_persisted(&mut self, index: u64) {
        self.persisted = self.persisted.max(index);
        while let Some(done) = self.unpersisted.pop_front_if(|entry| entry.index <= self.persisted) {
            match done.coverage {
                Coverage::Mutation(dot) => self.durable.raise(dot.origin, dot.counter),
                Coverage::Delta(vector) => self.durable.merge(&vector),
            }
        }
        self.unpersisted_keys.remove_up_to(self.persisted);
    }

    /// Records mutations that became durable in a state file.
    pub fn add_durable(&mut self, vector: &VersionVector) {
        self.durable.merge(vector);
    }
}
