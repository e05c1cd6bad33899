//! Drives the production scrubber and repair, and checks the repaired log against a plain model.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_cluster::Placement;
use consort_cluster::contract::recovered::Recovered;
use consort_data::crdt::CrdtMutation;
use consort_raft::HardState;
use consort_storage::journal::{Journal, Needs, Options};
use consort_storage::log::is_segment;
use consort_storage::scrub::{Pass, Target};
use consort_storage::{DamageEvent, MemoryDisk};
use consort_types::{Batch, Entry, PartitionId, Write};

use super::{Store, StoreError};
use crate::node::shards::Shards;

const BLOCK_BYTES: u64 = 4096;

#[derive(Debug, Default)]
struct Logged {
    state: Option<Bytes>,
    entries: BTreeMap<u64, Entry>,
}

#[derive(Debug)]
pub(super) struct Scrub {
    options: Options,
    pass: Option<Pass<MemoryDisk>>,
    /// What the shard has asked the log to hold.
    model: BTreeMap<PartitionId, Logged>,
    /// The newest segment at the last two syncs that followed a write, oldest first.
    synced: [Option<Target>; 2],
}

fn logs_of(recovered: &[Recovered]) -> BTreeMap<PartitionId, Logged> {
    let logged = |found: &Recovered| Logged {
        state: found.state.clone(),
        entries: found.entries.iter().map(|entry| (entry.index, entry)).collect(),
    };
    recovered.iter().map(|found| (found.partition, logged(found))).collect()
}

impl Scrub {
    pub fn new(options: Options, recovered: &[Recovered]) -> Scrub {
        Scrub { options, pass: None, model: logs_of(recovered), synced: [None, None] }
    }

    pub fn on_batch(&mut self, batch: &Batch) {
        for write in batch.writes.iter().cloned() {
            match write {
                Write::Append { partition, entry } => {
                    let entries = &mut self.model.entry(partition).or_default().entries;
                    entries.split_off(&entry.index);
                    entries.insert(entry.index, entry);
                }
                Write::State { partition, state } => {
                    self.model.entry(partition).or_default().state = Some(state)
                }
                Write::Reset { partition, .. } => self.model.entry(partition).or_default().entries.clear(),
                Write::Trim { partition, index } => {
                    self.model.entry(partition).or_default().entries.retain(|at, _| *at > index)
                }
                Write::Forget { partition } => drop(self.model.insert(partition, Logged::default())),
                Write::Lost { .. } => {}
            }
        }
    }

    pub fn on_sync(&mut self, journal: &Journal<MemoryDisk>) {
        let newest = journal.files().into_iter().rfind(|file| is_segment(&file.name));
        if self.synced[1] != newest {
            self.synced = [self.synced[1].take(), newest];
        }
    }
}

impl Store {
    /// Leaves out the end of the log, where a crash would make damage look like a torn write.
    pub fn files_that_may_rot(&self) -> Vec<Target> {
        let mut files = self.journal.files();
        if let Some(newest) = files.iter_mut().rfind(|file| is_segment(&file.name)) {
            let proven = self.scrub.as_ref().and_then(|scrub| scrub.synced[0].as_ref());
            let proven = proven.filter(|proven| proven.name == newest.name);
            newest.used_bytes = proven.map_or(0, |proven| proven.used_bytes / BLOCK_BYTES * BLOCK_BYTES);
        }
        files.retain(|file| file.used_bytes > 0);
        files
    }

    /// Makes one read. Returns true if it suspects a file that turns out to be no longer in use.
    pub fn scrub(&mut self, window_bytes: u64) -> bool {
        let Some(scrub) = &mut self.scrub else { return false };
        match scrub.pass.get_or_insert_with(|| self.journal.begin_scrub()).step(window_bytes) {
            Some(Ok(_)) => {}
            Some(Err(suspect)) => {
                self.journal.confirm(suspect);
                return !self.journal.is_damaged();
            }
            None => scrub.pass = None,
        }
        false
    }

    pub fn is_damaged(&self) -> bool {
        self.journal.is_damaged()
    }

    pub fn take_damage_events(&mut self) -> Vec<DamageEvent> {
        self.journal.take_damage_events()
    }

    /// Returns the request to the shards, if it gets that far in `steps`.
    pub fn repair(&mut self, steps: u64) -> Result<Option<Needs>, StoreError> {
        self.finish_direct_write()?;
        for _ in 0..steps {
            if let Some(needs) = self.journal.repair()? {
                return Ok(Some(needs));
            }
        }
        Ok(None)
    }

    pub fn restore(
        &mut self,
        partition: PartitionId,
        segment: u32,
        entries: Vec<Entry>,
    ) -> Result<(), StoreError> {
        self.finish_direct_write()?;
        Ok(self.journal.restore(partition, segment, entries)?)
    }

    /// Plants `Bug::RepairForgetsVote` here, because the journal cannot decode a vote.
    pub fn forget_votes(&mut self) -> Result<(), StoreError> {
        self.finish_direct_write()?;
        let writes = self.scrub.iter().flat_map(|scrub| &scrub.model).filter_map(|(&partition, logged)| {
            let state = HardState { vote: None, ..HardState::decode(logged.state.as_ref()?)? };
            Some(Write::State { partition, state: state.encode() })
        });
        Ok(self.journal.append(&Batch {
            number: self.written,
            writes: writes.collect(),
            ..Batch::default()
        })?)
    }

    /// Checks that a start on `copy` would find every state and entry that the shard has logged.
    pub fn check_copy(
        &self,
        copy: &MemoryDisk,
        shard: &Shards,
        placement: &Placement,
    ) -> Result<(), StoreError> {
        let Some(scrub) = self.scrub.as_ref().filter(|_| self.held_back.is_empty()) else { return Ok(()) };
        copy.kill();
        copy.limit_space(None);
        let mut found = logs_of(&Store::open(copy, scrub.options.clone(), placement)?.1);
        for (partition, expected) in &scrub.model {
            let Logged { state, entries } = found.remove(partition).unwrap_or_default();
            // A later hint may stand in for a delivered one.
            let is_same = |(found, logged): (&Entry, &Entry)| match partition.hinted_group() {
                Some(_) => {
                    expected.entries.range(logged.index..).any(|(_, hint)| hint.payload == found.payload)
                }
                None => found == logged,
            };
            if let Some(group) = partition.hinted_group() {
                let stored = entries.values().filter_map(|entry| CrdtMutation::decode(&entry.payload).ok());
                let stored: Vec<_> = stored.map(|mutation| mutation.dot).collect();
                if !shard.hinted(group).iter().all(|dot| stored.contains(dot)) {
                    return Err(format!("a hint for group {:08x} is missing", group.0).into());
                }
            }
            if state != expected.state {
                return Err(format!("group {:08x} has another term or vote", partition.0).into());
            }
            if entries.len() != expected.entries.len()
                || !entries.values().zip(expected.entries.values()).all(is_same)
            {
                return Err(format!("group {:08x} has other entries", partition.0).into());
            }
        }
        Ok(())
    }
}
