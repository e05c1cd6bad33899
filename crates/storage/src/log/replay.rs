//! What the records of a log add up to, read from the oldest to the newest.
//!
//! The oldest records may be gone, because everything live in them was moved towards the head. So an entry may be
//! met before those that precede it; at the end, though, none may be missing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use bytes::{Bytes, BytesMut};

use super::PartitionLog;
use super::format::{Entry, Kind, Location, RecordHeader};
use super::index::{Index, Partition};

/// Short payloads of a partition share pieces of memory of this size. Tables are made of such pieces, too, so the allocator gives them the ones that are
/// free again; memory of another size would be left unused, and fresh memory costs a page fault for each piece.
const ROOM_BYTES: usize = data::table::CHUNK_BYTES;
/// The longest payload that does, and the longest that is copied at all.
const SHORT_BYTES: usize = ROOM_BYTES / 4;
const COPIED_BYTES: usize = 64 << 10;
/// Room is made at once for at most so many times the entries that a partition has.
const MOST_GROWTH: u64 = 7;

#[derive(Debug, Default)]
struct Found {
    start: u64,
    start_at: Option<Location>,
    state: Option<(Location, Bytes)>,
    /// The position of the first of `entries`.
    first: u64,
    entries: VecDeque<Option<Entry>>,
    /// Where each of them stands. Apart from them, so that they are given out in the memory that they have.
    locations: VecDeque<Option<Location>>,
    /// What is left of the piece of memory that short payloads are copied to.
    room: BytesMut,
}

impl Found {
    /// The payload in memory of this partition's own. Where it was read it stands among those of all others, and none of that could be given back
    /// before the last of them has applied its entries: a start would need room for the whole log beside all tables.
    fn own(&mut self, read: &Bytes, payload: Range<usize>) -> Bytes {
        if payload.len() > COPIED_BYTES {
            return read.slice(payload);
        }
        if payload.len() > SHORT_BYTES {
            return Bytes::copy_from_slice(&read[payload]);
        }
        if self.room.capacity() < payload.len() {
            self.room = BytesMut::with_capacity(ROOM_BYTES);
        }
        self.room.extend_from_slice(&read[payload]);
        self.room.split().freeze()
    }

    fn truncate(&mut self, position: u64) {
        let kept = usize::try_from(position.saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.entries.truncate(kept);
        self.locations.truncate(kept);
    }

    fn trim(&mut self, position: u64) {
        while self.first <= position && self.entries.pop_front().is_some() {
            self.locations.pop_front();
            self.first += 1;
        }
    }

    fn put(&mut self, at: Location, entry: Entry) {
        let position = entry.position;
        if self.entries.is_empty() {
            self.first = position;
        }
        while position < self.first {
            self.entries.push_front(None);
            self.locations.push_front(None);
            self.first -= 1;
        }
        while position >= self.first + self.entries.len() as u64 {
            self.entries.push_back(None);
            self.locations.push_back(None);
        }
        let place = (position - self.first) as usize;
        (self.entries[place], self.locations[place]) = (Some(entry), Some(at));
    }
}

/// The partitions as far as the records were read.
#[derive(Debug, Default)]
pub(super) struct Replay {
    partitions: BTreeMap<u32, Found>,
    forgotten: BTreeSet<u32>,
    /// How long the log is at the most, and how much of it was taken in.
    log_bytes: u64,
    read_bytes: u64,
}

impl Replay {
    /// For a log whose segments have so many bytes.
    pub fn new(log_bytes: u64) -> Replay {
        Replay { log_bytes, ..Replay::default() }
    }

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
        self.read_bytes += at.bytes();
        if found.entries.len() == found.entries.capacity() {
            // As much as the rest of the log is likely to bring: to double again and again writes to twice the memory that is needed.
            let more = found.entries.len()
                * (self.log_bytes / self.read_bytes.max(1)).clamp(1, MOST_GROWTH) as usize;
            found.entries.reserve_exact(more);
            found.locations.reserve_exact(more);
        }
        let payload = found.own(read, payload);
        match header.kind {
            Kind::Append => {
                found.truncate(header.position);
                found.put(at, header.entry(payload));
            }
            Kind::Rewrite => found.put(at, header.entry(payload)),
            Kind::State => found.state = Some((at, payload)),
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
    pub fn finish(self, index: &mut Index) -> Result<Vec<PartitionLog>, String> {
        self.partitions.into_iter().map(|(partition, found)| found.finish(partition, index)).collect()
    }
}

impl Found {
    fn finish(self, partition: u32, index: &mut Index) -> Result<PartitionLog, String> {
        let missing = |position| format!("entry {position} of partition {partition} is missing");
        if !self.entries.is_empty() && self.first != self.start + 1 {
            return Err(missing(self.start + 1));
        }
        let mut known = Partition { start: self.start, start_at: self.start_at, ..Partition::default() };
        known.entries.reserve_exact(self.locations.len());
        for (position, at) in (self.first..).zip(self.locations) {
            known.entries.push_back(at.ok_or_else(|| missing(position))?);
        }
        let entries =
            Vec::from(self.entries).into_iter().map(|entry| entry.expect("it has a location")).collect();
        let state = self.state.map(|(at, bytes)| {
            known.state_at = Some(at);
            bytes
        });
        index.insert(partition, known);
        Ok(PartitionLog { partition, state, start: self.start, entries })
    }
}
