//! Rebuilds partition logs by replaying records from oldest to newest.
//!
//! The oldest segments may be gone, with their live records rewritten nearer the head. An entry may therefore
//! be read before its predecessors, but none may be missing at the end.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use consort_types::{Packer, Payloads};

use super::PartitionLog;
use super::format::{Entry, Kind, Location, RecordHeader};
use super::index::{Index, Partition};

/// The size of table chunks, so that tables can reuse these buffers once freed. Other sizes would stay
/// unused, and fresh memory costs a page fault per chunk.
const PACK_BUFFER_BYTES: usize = consort_types::CHUNK_BYTES;
/// Payloads that would waste much of such a buffer go into buffers of up to this size, which the allocator
/// frees whole. Single copies would share their pages with other partitions' until all logs are applied.
const LARGE_BUFFER_BYTES: usize = 1 << 20;
const MAX_SMALL_BYTES: usize = PACK_BUFFER_BYTES / 16;
/// Longer payloads share the read buffer.
const MAX_PACKED_BYTES: usize = u16::MAX as usize;

/// A partition's entries, copied out of the read buffers. There they are interleaved with other partitions'
/// entries, so startup would need memory for the whole log on top of all tables.
#[derive(Debug, Default)]
struct Runs {
    /// Finished runs by the position of their first entry. They do not overlap.
    closed: BTreeMap<u64, Entry<Payloads>>,
    /// The run being built. `next` is the position, epoch and kind that an entry needs to extend it.
    open: Packer,
    next: (u64, u64, u8),
    packed_bytes: usize,
}

impl Runs {
    /// The entry's position must be vacant.
    fn put(&mut self, header: &RecordHeader, buffer: &Bytes, payload: Range<usize>) {
        let (tag, bytes) = ((header.position, header.epoch, header.entry_kind), &buffer[payload.clone()]);
        if tag != self.next || bytes.len() > MAX_PACKED_BYTES {
            self.close();
        }
        if bytes.len() > MAX_PACKED_BYTES {
            return self.insert(tag, buffer.slice(payload).into());
        }
        self.packed_bytes += bytes.len();
        while !self.open.try_push(bytes) {
            self.close();
            self.open = Packer::with_capacity(match bytes.len() {
                ..=MAX_SMALL_BYTES => PACK_BUFFER_BYTES,
                // Buffers grow with the log, so that thousands of short logs need little.
                _ => (self.packed_bytes + PACK_BUFFER_BYTES).min(LARGE_BUFFER_BYTES),
            });
        }
        self.next = (header.position + 1, header.epoch, header.entry_kind);
    }

    fn close(&mut self) {
        if let Some(payloads) = self.open.take() {
            let (next, epoch, kind) = self.next;
            self.insert((next - payloads.count(), epoch, kind), payloads);
        }
    }

    fn insert(&mut self, (position, epoch, kind): (u64, u64, u8), payload: Payloads) {
        self.closed.insert(position, Entry { position, epoch, kind, payload });
    }

    fn split_off(&mut self, position: u64) -> BTreeMap<u64, Entry<Payloads>> {
        self.close();
        if let Some((&first, run)) = self.closed.range_mut(..position).next_back()
            && first + run.payload.count() > position
        {
            let (rest, epoch, kind) = (run.payload.split_off(position - first), run.epoch, run.kind);
            self.insert((position, epoch, kind), rest);
        }
        self.closed.split_off(&position)
    }
}

#[derive(Debug, Default)]
struct ReplayedPartition {
    start: u64,
    start_at: Option<Location>,
    state: Option<(Location, Bytes)>,
    /// Position of the first element of `locations`.
    first: u64,
    /// Location of each entry, or `None` if it has not been read yet.
    locations: VecDeque<Option<Location>>,
    runs: Runs,
}

impl ReplayedPartition {
    fn truncate(&mut self, position: u64) {
        let kept = usize::try_from(position.saturating_sub(self.first)).unwrap_or(usize::MAX);
        if kept < self.locations.len() {
            self.locations.truncate(kept);
            self.runs.split_off(position);
        }
    }

    fn trim(&mut self, position: u64) {
        while self.first <= position && self.locations.pop_front().is_some() {
            self.first += 1;
        }
        self.runs.closed = self.runs.split_off(position.saturating_add(1));
    }

    /// Returns true if the entry is new.
    fn locate(&mut self, position: u64, at: Location) -> bool {
        if self.locations.is_empty() {
            self.first = position;
        }
        while position < self.first {
            self.locations.push_front(None);
            self.first -= 1;
        }
        while position >= self.first + self.locations.len() as u64 {
            self.locations.push_back(None);
        }
        // An entry already present was only moved: any removal or replacement would have been replayed.
        self.locations[(position - self.first) as usize].replace(at).is_none()
    }
}

#[derive(Debug, Default)]
pub(super) struct Replay {
    partitions: BTreeMap<u32, ReplayedPartition>,
    forgotten: BTreeSet<u32>,
    skips_entries: bool,
}

impl Replay {
    /// A replay that indexes entries, but does not keep them in memory.
    pub fn without_entries() -> Replay {
        Replay { skips_entries: true, ..Replay::default() }
    }

    pub fn apply(&mut self, header: &RecordHeader, at: Location, buffer: &Bytes, payload: Range<usize>) {
        if header.kind == Kind::Forget {
            self.partitions.remove(&header.partition);
            self.forgotten.insert(header.partition);
            return;
        }
        let found = match self.partitions.get_mut(&header.partition) {
            Some(found) => found,
            None => {
                self.forgotten.remove(&header.partition);
                self.partitions.entry(header.partition).or_default()
            }
        };
        match header.kind {
            Kind::Append | Kind::Rewrite => {
                if header.kind == Kind::Append {
                    found.truncate(header.position);
                }
                if found.locate(header.position, at) && !self.skips_entries {
                    found.runs.put(header, buffer, payload);
                }
            }
            Kind::State => found.state = Some((at, Bytes::copy_from_slice(&buffer[payload]))),
            Kind::Reset => {
                found.truncate(0);
                (found.start, found.start_at) = (header.position, Some(at));
            }
            Kind::Trim => {
                found.trim(header.position);
                if header.position >= found.start {
                    (found.start, found.start_at) = (header.position, Some(at));
                }
            }
            Kind::Forget => unreachable!("handled above"),
        }
    }

    /// Partitions whose last record is a `Forget`.
    pub fn forgotten(&self) -> Vec<u32> {
        self.forgotten.iter().copied().collect()
    }

    /// Fills the index. The error names a missing entry.
    pub fn finish(self, index: &mut Index) -> Result<Vec<PartitionLog<Payloads>>, String> {
        self.partitions.into_iter().map(|(partition, found)| found.finish(partition, index)).collect()
    }
}

impl ReplayedPartition {
    fn finish(mut self, partition: u32, index: &mut Index) -> Result<PartitionLog<Payloads>, String> {
        let missing = |position| format!("entry {position} of partition {partition} is missing");
        if !self.locations.is_empty() && self.first != self.start + 1 {
            return Err(missing(self.start + 1));
        }
        let mut indexed = Partition { start: self.start, start_at: self.start_at, ..Partition::default() };
        indexed.entries.reserve_exact(self.locations.len());
        for (position, at) in (self.first..).zip(self.locations) {
            indexed.entries.push_back(at.ok_or_else(|| missing(position))?);
        }
        self.runs.close();
        let entries = self.runs.closed.into_values().collect();
        let state = self.state.map(|(at, bytes)| {
            (indexed.state_at, indexed.state) = (Some(at), bytes.clone());
            bytes
        });
        index.insert(partition, indexed);
        Ok(PartitionLog { partition, state, start: self.start, entries })
    }
}
