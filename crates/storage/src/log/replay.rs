//! What the records of a log add up to, read from the oldest to the newest.
//!
//! The oldest records may be gone, because everything live in them was moved towards the head. So an entry may be
//! met before those that precede it; at the end, though, none may be missing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use consort_core::{Packer, Payloads};

use super::PartitionLog;
use super::format::{Entry, Kind, Location, RecordHeader};
use super::index::{Index, Partition};

/// Short payloads of a partition share pieces of memory of this size. Tables are made of such pieces, too, so the allocator gives them the ones that are
/// free again; memory of another size would be left unused, and fresh memory costs a page fault for each piece.
const ROOM_BYTES: usize = consort_core::CHUNK_BYTES;
/// The longest payload that does, and the longest that is copied at all.
const SHORT_BYTES: usize = ROOM_BYTES / 4;
const COPIED_BYTES: usize = 64 << 10;

/// The entries of a partition, in memory of its own. Where they were read they stand among those of all others, and none of that could be given back before
/// the last of them has applied its entries: a start would need room for the whole log beside all tables.
#[derive(Debug, Default)]
struct Runs {
    /// By the position of their first entry. They do not overlap.
    closed: BTreeMap<u64, Entry<Payloads>>,
    /// One more that may grow, and the position, epoch and kind of an entry that it would take.
    open: Packer,
    next: (u64, u64, u8),
}

impl Runs {
    /// Adds the entry that is this part of what was read. There is none at its position.
    fn put(&mut self, header: &RecordHeader, read: &Bytes, payload: Range<usize>) {
        let (this, bytes) = ((header.position, header.epoch, header.entry_kind), &read[payload.clone()]);
        if this != self.next || bytes.len() > SHORT_BYTES {
            self.close();
        }
        if bytes.len() > SHORT_BYTES {
            let own =
                if bytes.len() > COPIED_BYTES { read.slice(payload) } else { Bytes::copy_from_slice(bytes) };
            return self.insert(this, own.into());
        }
        while !self.open.try_push(bytes) {
            self.close();
            self.open = Packer::with_capacity(ROOM_BYTES);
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

    /// Keeps the entries before `position` and returns the others.
    fn split_off(&mut self, position: u64) -> BTreeMap<u64, Entry<Payloads>> {
        self.close();
        if let Some((&first, run)) = self.closed.range_mut(..position).next_back()
            && first + run.payload.count() > position
        {
            let (others, epoch, kind) = (run.payload.split_off(position - first), run.epoch, run.kind);
            self.insert((position, epoch, kind), others);
        }
        self.closed.split_off(&position)
    }
}

#[derive(Debug, Default)]
struct Found {
    start: u64,
    start_at: Option<Location>,
    state: Option<(Location, Bytes)>,
    /// The position of the first of `locations`.
    first: u64,
    /// Where each entry stands; `None` for one that was not met yet.
    locations: VecDeque<Option<Location>>,
    runs: Runs,
}

impl Found {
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

    fn put(&mut self, header: &RecordHeader, at: Location, read: &Bytes, payload: Range<usize>) {
        let position = header.position;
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
        // One that is here already was only moved: whatever took it away or its place since would have been read, too.
        if self.locations[(position - self.first) as usize].replace(at).is_none() {
            self.runs.put(header, read, payload);
        }
    }
}

/// The partitions as far as the records were read.
#[derive(Debug, Default)]
pub(super) struct Replay {
    partitions: BTreeMap<u32, Found>,
    forgotten: BTreeSet<u32>,
}

impl Replay {
    /// Takes in the next record, whose payload is this part of what was read.
    pub fn apply(&mut self, header: &RecordHeader, at: Location, read: &Bytes, payload: Range<usize>) {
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
            Kind::Append => {
                found.truncate(header.position);
                found.put(header, at, read, payload);
            }
            Kind::Rewrite => found.put(header, at, read, payload),
            Kind::State => found.state = Some((at, Bytes::copy_from_slice(&read[payload]))),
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

    /// The partitions of which nothing is left because they were forgotten.
    pub fn forgotten(&self) -> Vec<u32> {
        self.forgotten.iter().copied().collect()
    }

    /// Fills the index and gives out what was found.
    ///
    /// # Errors
    /// An entry is missing; the text says which.
    pub fn finish(self, index: &mut Index) -> Result<Vec<PartitionLog<Payloads>>, String> {
        self.partitions.into_iter().map(|(partition, found)| found.finish(partition, index)).collect()
    }
}

impl Found {
    fn finish(mut self, partition: u32, index: &mut Index) -> Result<PartitionLog<Payloads>, String> {
        let missing = |position| format!("entry {position} of partition {partition} is missing");
        if !self.locations.is_empty() && self.first != self.start + 1 {
            return Err(missing(self.start + 1));
        }
        let mut known = Partition { start: self.start, start_at: self.start_at, ..Partition::default() };
        known.entries.reserve_exact(self.locations.len());
        for (position, at) in (self.first..).zip(self.locations) {
            known.entries.push_back(at.ok_or_else(|| missing(position))?);
        }
        self.runs.close();
        let entries = self.runs.closed.into_values().collect();
        let state = self.state.map(|(at, bytes)| {
            known.state_at = Some(at);
            bytes
        });
        index.insert(partition, known);
        Ok(PartitionLog { partition, state, start: self.start, entries })
    }
}
