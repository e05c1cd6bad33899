//! Writes snapshot files, for both local snapshots and states received from a peer.

use std::collections::VecDeque;

use bytes::Bytes;
use consort_causal::{Causal, PendingSnapshot, StateFile};
use consort_cluster::contract::Output;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::footprint::Footprint;
use consort_cluster::contract::outbox::Outbox;
use consort_types::{Now, PartitionId, SnapshotWrite, Write};

use super::Replica;

const MAX_CHUNKS_IN_FLIGHT: u64 = 2;

#[derive(Debug, Default)]
pub(super) struct Snapshots {
    newest: u64,
    /// The bytes logged since the last snapshot.
    pub log_bytes: u64,
    /// The log starts after this index.
    pub log_start: u64,
    pub footprint: Footprint,
    local: Option<(File, PendingSnapshot)>,
    incoming: Option<Incoming>,
}

#[derive(Debug, Default)]
struct File {
    number: u64,
    sequence: u64,
    written: u64,
    is_ending: bool,
}

#[derive(Debug)]
struct Incoming {
    file: File,
    repair: u64,
    chunks: VecDeque<Bytes>,
    /// The last log index that the state covers and its metadata, once all chunks have arrived.
    end: Option<(u64, Bytes)>,
}

impl File {
    fn has_room(&self) -> bool {
        self.sequence < self.written + MAX_CHUNKS_IN_FLIGHT && !self.is_ending
    }

    fn chunk(&mut self, partition: PartitionId, bytes: Bytes, outbox: &mut Outbox) {
        let (snapshot, sequence) = (self.number, self.sequence);
        self.sequence += 1;
        outbox.outputs.push(Output::Snapshot(SnapshotWrite::Chunk { partition, snapshot, sequence, bytes }));
    }

    fn end(&mut self, partition: PartitionId, meta: Bytes, outbox: &mut Outbox) {
        let (snapshot, sequence) = (self.number, self.sequence);
        self.is_ending = true;
        outbox.outputs.push(Output::Snapshot(SnapshotWrite::Finish { partition, snapshot, sequence, meta }));
    }

    /// Returns true if the chunk completed the file.
    fn written(&mut self, sequence: u64) -> bool {
        self.written = self.written.max(sequence + 1);
        self.is_ending && sequence == self.sequence
    }
}

impl Snapshots {
    /// New files get numbers above `newest`.
    pub fn after(newest: u64) -> Snapshots {
        Snapshots { newest, ..Snapshots::default() }
    }

    fn next_file(&mut self) -> File {
        self.newest += 1;
        File { number: self.newest, ..File::default() }
    }

    fn abort(&mut self, partition: PartitionId, number: u64, outbox: &mut Outbox) {
        outbox.outputs.push(Output::Snapshot(SnapshotWrite::Abort { partition, snapshot: number }));
    }

    /// The file for the state that `repair` receives. Starting it aborts any other.
    fn incoming(&mut self, partition: PartitionId, repair: u64, outbox: &mut Outbox) -> &mut Incoming {
        self.abort_incoming_unless(partition, Some(repair), outbox);
        self.abort_local(partition, outbox);
        let incoming = self.incoming.take();
        let new = || Incoming { file: self.next_file(), repair, chunks: VecDeque::new(), end: None };
        let incoming = incoming.unwrap_or_else(new);
        self.incoming.insert(incoming)
    }

    pub fn abort_local(&mut self, partition: PartitionId, outbox: &mut Outbox) {
        if let Some((file, _)) = self.local.take() {
            self.abort(partition, file.number, outbox);
        }
    }

    fn abort_incoming_unless(&mut self, partition: PartitionId, repair: Option<u64>, outbox: &mut Outbox) {
        if let Some(incoming) = self.incoming.take_if(|incoming| Some(incoming.repair) != repair) {
            self.abort(partition, incoming.file.number, outbox);
        }
    }

    /// Persists a state received from a peer, or the rest of it.
    pub fn write_incoming(&mut self, partition: PartitionId, state: StateFile, outbox: &mut Outbox) {
        let StateFile { repair, chunks, meta, index } = state;
        self.footprint.snapshot_begun(chunks.iter().map(|chunk| chunk.len() as u64).sum());
        let incoming = self.incoming(partition, repair, outbox);
        incoming.chunks.extend(chunks);
        incoming.end = Some((index, meta));
    }
}

/// A snapshot holds the table and the mutations retained for other replicas.
fn data_bytes(causal: &Causal) -> u64 {
    causal.table().bytes() + causal.retained_bytes()
}

impl Replica {
    /// Returns true if it requested a snapshot.
    pub fn reclaim(&mut self, on_demand: bool) -> bool {
        let Some(causal) = self.causal.as_ref().filter(|causal| causal.last_index() > 0) else {
            return false;
        };
        let footprint = &mut self.snapshots.footprint;
        let is_due = footprint.check(data_bytes(causal), Footprint::min_bytes(&self.options)) || on_demand;
        if is_due {
            footprint.request();
        }
        is_due
    }

    pub fn footprint(&mut self) -> &mut Footprint {
        &mut self.snapshots.footprint
    }

    pub fn is_reclaimed(&self) -> bool {
        self.snapshots.footprint.is_reclaimed()
    }

    pub fn snapshot_progress(&self) -> Option<(u64, u64)> {
        self.snapshots.local.as_ref().map(|(file, _)| (file.number, file.written))
    }

    /// Under a memory limit, writes the slices of a state as they arrive, and lets the disk set their pace.
    /// At most [`MAX_CHUNKS_IN_FLIGHT`] slices and one more are then in memory beside the new table.
    pub(super) fn write_slices(&mut self, now: Now, outbox: &mut Outbox) {
        let Some(causal) = &mut self.causal else { return };
        let is_limited = outbox.memory.own.limit_bytes > 0;
        causal.save_memory(outbox.memory.max_slice_bytes(causal.table().bytes()));
        let Some(repair) = causal.state_repair().filter(|_| is_limited && causal.has_slice()) else { return };
        let file = &mut self.snapshots.incoming(self.partition, repair, outbox).file;
        while file.has_room()
            && let Some(slice) = causal.take_slice(now)
        {
            file.chunk(self.partition, slice, outbox);
        }
    }

    pub(super) fn take_snapshot(&mut self, now: Now, outbox: &mut Outbox) {
        let partition = self.partition;
        let Some(causal) = &mut self.causal else { return };
        let snapshots = &mut self.snapshots;
        snapshots.abort_incoming_unless(partition, causal.state_repair(), outbox);
        let is_requested = snapshots.footprint.take_request();
        if let Some(incoming) = &mut snapshots.incoming {
            while incoming.file.has_room() {
                match (incoming.chunks.pop_front(), &incoming.end) {
                    (Some(chunk), _) => incoming.file.chunk(partition, chunk, outbox),
                    (None, Some((_, meta))) => incoming.file.end(partition, meta.clone(), outbox),
                    (None, None) => break,
                }
            }
            return;
        }
        if snapshots.local.is_none() {
            let threshold = self.options.snapshot_log_bytes.max(causal.table().bytes());
            // A snapshot includes the retained log, most of which is about to be discarded after a repair.
            let threshold = if causal.is_healing(now) { 2 * threshold } else { threshold };
            // A snapshot that returns space is tried even on a full disk.
            if !is_requested && (snapshots.log_bytes <= threshold || self.disk_full) {
                return;
            }
            let Some(local) = causal.begin_snapshot() else { return };
            snapshots.log_bytes = 0;
            snapshots.footprint.snapshot_begun(data_bytes(causal));
            snapshots.local = Some((snapshots.next_file(), local));
        }
        let Some((file, local)) = &mut snapshots.local else { return };
        while file.has_room() {
            match causal.snapshot_chunk(local) {
                Some(chunk) => file.chunk(partition, chunk, outbox),
                None => match causal.snapshot_end(local) {
                    Some(meta) => file.end(partition, meta, outbox),
                    None => return,
                },
            }
        }
    }

    pub fn snapshot_written(&mut self, number: u64, sequence: u64, outbox: &mut Outbox) {
        let partition = self.partition;
        let snapshots = &mut self.snapshots;
        let index = if let Some(incoming) = snapshots.incoming.as_mut().filter(|of| of.file.number == number)
        {
            let (true, Some((index, _))) = (incoming.file.written(sequence), &incoming.end) else { return };
            let index = *index;
            snapshots.incoming = None;
            if let Some(causal) = &mut self.causal {
                causal.state_is_durable();
            }
            outbox.event(Event::SnapshotInstalled { partition, index });
            index
        } else if let Some((file, local)) = snapshots.local.as_mut().filter(|(file, _)| file.number == number)
        {
            if !file.written(sequence) {
                return;
            }
            let index = local.index();
            snapshots.local = None;
            outbox.event(Event::SnapshotTaken { partition, index });
            index
        } else {
            return;
        };
        snapshots.footprint.snapshot_finished(self.causal.as_ref().map_or(0, data_bytes));
        if index > snapshots.log_start {
            snapshots.log_start = index;
            self.writes.push(Write::Trim { partition, index });
        }
    }

    /// The file was deleted for lack of space. It is retried once the log has grown further.
    pub fn snapshot_failed(&mut self, number: u64) {
        let snapshots = &mut self.snapshots;
        if snapshots.local.take_if(|(file, _)| file.number == number).is_some() {
            snapshots.log_bytes = self.options.snapshot_log_bytes / 2;
            snapshots.footprint.snapshot_failed();
        }
        if let Some(incoming) = snapshots.incoming.take_if(|incoming| incoming.file.number == number)
            && let Some(causal) = &mut self.causal
        {
            causal.state_failed(incoming.repair);
        }
    }
}
