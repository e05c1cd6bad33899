//! A simulated node: a disk, clocks, and a process that can crash and restart. The process plays the role of
//! the server's worker: it feeds the shard batches of inputs, writes its log records, syncs them in the
//! background and reports completion.

mod experience;
pub mod front;
mod host;
pub mod store;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;

use consort_core::{Batch, CATALOGUE, NodeId, Now, PartitionId, Time, Write, planted};
use consort_raft::{Bug, HardState};
use consort_replication::Placement;
use consort_replication::catalogue::Catalogue;
use consort_replication::contract::options::Options;
use consort_replication::contract::recovered::advance_commit;
use consort_replication::contract::watchdog::{BusyPeriod, Watchdog};
use consort_replication::contract::{Input, Output};
use consort_replication::shard::Shard;
use consort_storage::MemoryDisk;
use front::Frontend;
use store::Store;

use crate::clock::{Clock, TrueTime, true_wall_ms};
use crate::random::Random;

const MAX_BATCH_INPUTS: usize = 32;

#[derive(Debug)]
pub struct Node {
    /// Changes when it loses its disk.
    pub id: NodeId,
    /// The partitions recovered from disk at its last start.
    pub partitions: Vec<PartitionId>,
    /// The hard states with which its disk is formatted at the first start.
    pub format: Option<Vec<(PartitionId, HardState)>>,
    /// It has not joined yet, or has left the cluster.
    pub outside: bool,
    /// Outlives its processes.
    pub disk: MemoryDisk,
    /// The catalogue checkpoint, with the index and term of its entry.
    pub checkpoint: Option<(Arc<Catalogue>, (u64, u64))>,
    pub clock: Clock,
    pub random: Random,
    /// Numbers its processes, so that events for an earlier one can be ignored.
    pub generation: u64,
    pub process: Option<Process>,
    pub paused_until: TrueTime,
    /// The end of the latest pause in which its clocks stood still.
    pub thawed_at: TrueTime,
    pub slow_faults: u32,
    /// A factor on the time of its disk operations, until the fault phase ends.
    pub disk_slowdown: u64,
    /// When the probe of a disk that hangs began.
    pub hung_since: Option<TrueTime>,
    pub full_faults: u32,
    /// If set, its next sync fails and it restarts after this long.
    pub sync_fails: Option<TrueTime>,
    /// Its syncs do nothing, so after a power loss its disk counts as lost.
    pub lying: bool,
    /// A bit on its disk is flipped.
    pub corrupted: bool,
    /// Its data is lost, so it returns as a new node.
    pub disk_lost: bool,
    /// How many times it has lost unsynced data.
    pub losses: u64,
    /// The node restarts only when the last of these faults ends.
    pub down_faults: u32,
}

#[derive(Debug)]
pub struct Process {
    pub incarnation: u64,
    pub shard: Shard,
    pub store: Store,
    pub frontend: Frontend,
    pub experience: experience::Experience,
    pub placement: Arc<Placement>,
    inbox: Vec<Input>,
    pub step_scheduled: bool,
    pub long_batch: Option<LongBatch>,
    pub wake_at: TrueTime,
    /// Numbers the scheduled wake-ups; only the latest is valid.
    pub wake_number: u64,
    /// Consecutive ones only.
    pub immediate_wakes: u64,
    /// The error of the wall clock at its latest step.
    pub wall_error_ms: i64,
    pub synced: u64,
    pub syncing: bool,
    /// The deadline for syncing written batches; `None` means at once.
    pub sync_by: Option<TrueTime>,
    pub reported_full: bool,
    /// The last entry written for each partition.
    pub last_written: BTreeMap<PartitionId, u64>,
}

/// A batch that takes seconds. It runs at its end, but with the clock reading and the inputs of its start.
#[derive(Debug)]
pub struct LongBatch {
    pub began: Now,
    pub inputs: usize,
    pub ends_at: TrueTime,
    pub is_computing: bool,
    pub watchdog: Watchdog,
    /// Set once the watchdog has sent a notice.
    pub period: Option<BusyPeriod>,
}

pub struct StartOptions {
    /// Node, incarnation and seed are filled in at the start.
    pub options: Options,
    pub placement: Arc<Placement>,
    pub journal: consort_storage::journal::Options,
    pub planted_session: Option<consort_session::bug::Bug>,
}

impl Node {
    pub fn start(
        &mut self,
        at: TrueTime,
        start: StartOptions,
    ) -> Result<store::RecoverySummary, store::StoreError> {
        self.generation += 1;
        let open = || Store::open(&self.disk, start.journal.clone(), &start.placement);
        let (mut store, mut recovered, summary) = open()?;
        if let Some(format) = &self.format {
            let write = |(partition, state): &(PartitionId, HardState)| Write::State {
                partition: *partition,
                state: state.encode(),
            };
            let writes = format.iter().map(write).collect();
            store.write(Batch { number: 1, writes, ..Batch::default() })?;
            if store.is_full() {
                return Err(store::StoreError("no disk space to format a new node".into()));
            }
            store.sync()?;
            drop(store);
            (store, recovered, _) = open()?;
            self.format = None;
        }
        let held = recovered.iter().filter(|summary| {
            !consort_replication::contract::recovered::is_dropped(summary) || summary.partition == CATALOGUE
        });
        self.partitions = held.map(|summary| summary.partition).collect();
        self.clock.restart(at, Time(self.random.below(1 << 40)));
        let mut options = Options {
            node: self.id,
            incarnation: self.random.next() | 1,
            seed: self.random.next(),
            ..start.options
        };
        options.raft.losses = self.losses;
        if let Some((catalogue, (index, term))) = &self.checkpoint
            && !planted!(options.raft, Bug::CheckpointIgnored)
        {
            options.checkpoint_epoch = catalogue.epoch;
            let stored = recovered.iter_mut().filter(|found| found.partition == CATALOGUE);
            stored.for_each(|found| advance_commit(found, *index, *term));
        }
        let incarnation = options.incarnation;
        let placement = start.placement.clone();
        let frontend = Frontend::new(&options, placement.clone(), start.planted_session);
        let shard =
            Shard::new(options, start.placement, self.partitions.clone(), recovered, self.clock.now(at));
        self.process = Some(Process {
            incarnation,
            shard,
            store,
            frontend,
            placement,
            inbox: Vec::new(),
            step_scheduled: false,
            long_batch: None,
            wake_at: TrueTime::MAX,
            wake_number: 0,
            immediate_wakes: 0,
            wall_error_ms: 0,
            synced: 0,
            syncing: false,
            sync_by: Some(TrueTime::MAX),
            reported_full: false,
            experience: Default::default(),
            last_written: BTreeMap::new(),
        });
        Ok(summary)
    }

    /// Writes only the checkpoints that the server must write, not its periodic ones.
    pub fn on_catalogue(&mut self, catalogue: &Arc<Catalogue>, read_at: (u64, u64)) {
        let is_due = |last: &Catalogue| catalogue.epoch > last.epoch && catalogue.needs_checkpoint(last);
        if self.checkpoint.as_ref().is_none_or(|(last, _)| is_due(last)) {
            self.checkpoint = Some((catalogue.clone(), read_at));
        }
    }

    pub fn now(&self, at: TrueTime) -> Now {
        self.clock.now(at)
    }
}

impl Process {
    pub fn enqueue(&mut self, input: Input) {
        self.inbox.push(input);
    }

    pub fn is_idle(&self) -> bool {
        self.inbox.is_empty()
    }

    pub fn step(&mut self, now: Now, at: TrueTime) -> Vec<Output> {
        self.wall_error_ms = now.wall_ms as i64 - true_wall_ms(at) as i64;
        self.run_batch(now, self.waiting_inputs())
    }

    /// The size of the next batch.
    pub fn waiting_inputs(&self) -> usize {
        self.inbox.len().min(MAX_BATCH_INPUTS)
    }

    pub fn end_long_batch(&mut self, now: Now, at: TrueTime) -> Vec<Output> {
        let Some(batch) = self.long_batch.take() else { return self.step(now, at) };
        let mut outputs = self.step_inputs(batch.began, batch.inputs);
        self.shard.finish_late(batch.began, now.time, &mut outputs);
        if let Some(period) = batch.period {
            self.inbox.iter_mut().for_each(|input| period.postpone(input, now.time));
            self.inbox.insert(0, Input::Busy(period));
        }
        outputs
    }

    fn run_batch(&mut self, now: Now, count: usize) -> Vec<Output> {
        let mut outputs = self.step_inputs(now, count);
        self.shard.finish(now, &mut outputs);
        outputs
    }

    fn step_inputs(&mut self, now: Now, count: usize) -> Vec<Output> {
        let mut outputs = Vec::new();
        for input in self.inbox.drain(..count) {
            self.shard.step(now, input, &mut outputs);
        }
        outputs
    }
}
