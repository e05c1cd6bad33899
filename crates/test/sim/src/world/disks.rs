//! Writes and syncs a node's log and snapshots, in the time that its disk needs.

use consort_cluster::contract::Input;
use consort_types::{Batch, SnapshotWrite, Urgency, Write};

use super::{Event, WorkerId, World};
use crate::clock::{MILLISECOND, TrueTime};
use crate::node::store::StoreError;
use crate::node::{Node, Process};
use crate::oracle::Violation;

const RECORD_HEADER_BYTES: usize = 32;

impl World {
    pub(super) fn on_persist(&mut self, worker: WorkerId, mut batch: Batch) {
        let WorkerId { node, generation, index } = worker;
        let machine = &mut self.nodes[node];
        for write in batch.writes.iter().filter(|_| self.scenario.resources.is_some()) {
            let (group, bytes) = match write {
                Write::Append { partition, entry } => (partition, entry.payload.len()),
                Write::State { partition, state } => (partition, state.len()),
                _ => continue,
            };
            machine.stored_by.insert(*group, index as u8);
            machine.disk_queue.transfer(bytes + RECORD_HEADER_BYTES, self.at);
        }
        let buffered_at = self.at + machine.disk_queue.until_buffered(self.at);
        self.observe_writes(node, &batch);
        // The worker syncs non-urgent writes after an unspecified delay.
        let mut later = |from, to| if batch.notify_written { self.random.between(from, to) } else { 0 };
        let relaxed_by = self.at + later(1, 900) * MILLISECOND;
        let written_at = buffered_at + later(20_000, 500_000);
        let by = match batch.urgency {
            Urgency::Immediate => None,
            Urgency::Soon => Some(self.at + self.random.between(0, 50) * MILLISECOND),
            Urgency::Relaxed => Some(relaxed_by),
        };
        let Some(process) = self.process(node, generation) else { return };
        batch.number = process.number_batch(index, batch.number);
        let (number, notify_written) = (batch.number, batch.notify_written);
        process.sync_by = process.sync_by.zip(by).map(|(before, by)| before.min(by));
        let result = process.store.write(batch);
        let is_written = process.store.written >= number;
        let (is_direct, refused) =
            (process.store.has_direct_write(), std::mem::take(&mut process.store.direct_write_refused));
        if is_direct {
            self.counters.add("log.written_past_the_journal");
        }
        if refused {
            self.counters.add("log.refused_past_the_journal");
        }
        if notify_written && is_written && result.is_ok() {
            self.counters.add("log.written_before_durable");
            let input = Input::Written { number };
            self.queue.push(written_at, Event::Completed { node, generation, input });
        }
        self.on_disk_result(node, result);
        self.report_disk_space(node, generation);
    }

    pub(super) fn on_snapshot_write(&mut self, worker: WorkerId, write: SnapshotWrite) {
        let WorkerId { node, generation, index } = worker;
        if let SnapshotWrite::Chunk { partition, bytes, .. }
        | SnapshotWrite::Finish { partition, meta: bytes, .. } = &write
        {
            self.nodes[node].stored_by.insert(*partition, index as u8);
            self.nodes[node].disk_queue.transfer(bytes.len(), self.at);
        }
        let Some(process) = self.process(node, generation) else { return };
        match process.store.snapshot(write) {
            Ok(None) => {}
            Ok(Some(input)) => {
                let at = self.at + self.sync_time(node);
                self.queue.push(at, Event::Transferred(worker, input));
            }
            Err(error) => self.on_disk_result(node, Err(error)),
        }
        self.report_disk_space(node, generation);
    }

    pub(super) fn report_disk_space(&mut self, node: usize, generation: u64) {
        let Some(process) = self.process(node, generation) else { return };
        let full = process.store.is_full();
        if full == process.reported_full {
            return;
        }
        process.reported_full = full;
        let id = self.nodes[node].id.0;
        self.log(|| format!("node {id}: the disk {}", if full { "is full" } else { "has space again" }));
        if full {
            self.counters.add("disk.full");
        }
        self.enqueue(node, generation, Input::Disk { full });
    }

    pub(super) fn retry_full_disk(&mut self, node: usize) {
        let generation = self.nodes[node].generation;
        let Some(process) = self.process(node, generation) else { return };
        if !process.reported_full {
            return;
        }
        let result = process.store.retry_held_back();
        self.on_disk_result(node, result);
        self.report_disk_space(node, generation);
        self.start_sync(node, generation);
    }

    pub(super) fn sync_time(&mut self, node: usize) -> TrueTime {
        let (low, high) = self.scenario.sync_time[node];
        let Node { random, slow_faults: slow, .. } = &mut self.nodes[node];
        let usual = random.between(low, high);
        let slow = if *slow > 0 { random.between(20, 400) * MILLISECOND } else { 0 };
        self.nodes[node].disk_queue.until_empty(self.at) + self.slowed(node, usual) + slow
    }

    /// Data may become durable at the start or the end of a sync; a node cannot tell, so both occur.
    pub(super) fn start_sync(&mut self, node: usize, generation: u64) {
        let duration = self.sync_time(node);
        let early = self.nodes[node].random.chance(500);
        let at = self.at + duration;
        let Some(process) = self.process(node, generation) else { return };
        if process.syncing || process.store.written == process.synced {
            return;
        }
        if process.sync_by.is_some_and(|by| at < by) {
            return;
        }
        process.syncing = true;
        process.sync_by = Some(TrueTime::MAX);
        let number = process.store.written;
        let result = if early { process.store.sync() } else { Ok(()) };
        self.queue.push(at, Event::Synced { node, generation, number, done: early });
        self.on_disk_result(node, result)
    }

    pub(super) fn on_synced(&mut self, node: usize, generation: u64, number: u64, done: bool) {
        let Some(process) = self.process(node, generation) else { return };
        let result = if done { Ok(()) } else { process.store.sync() };
        if result.is_ok() {
            process.syncing = false;
            process.synced = number;
            self.enqueue(node, generation, Input::Persisted { number });
            self.nodes[node].process.iter_mut().for_each(Process::forget_synced);
            self.start_sync(node, generation);
        }
        self.on_disk_result(node, result);
    }

    pub(super) fn on_disk_result(&mut self, node: usize, result: Result<(), StoreError>) {
        if let Err(StoreError(text)) = result {
            let id = self.nodes[node].id.0;
            self.log(|| format!("node {id}: {text}"));
            if self.nodes[node].sync_fails.is_none() && !self.nodes[node].corrupted {
                let text = format!("node {id} stops although no disk fault was injected: {text}");
                self.oracles.pending_violation.get_or_insert(Violation::new("storage", text));
            }
            self.kill_node(node, false);
            self.nodes[node].losses += 1;
            self.on_sync_failed(node);
        }
    }
}
