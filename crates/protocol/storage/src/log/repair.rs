//! Repairs a damaged segment by moving its live records to the head of the log, and deleting it.
//!
//! Segments are freed oldest first, so the intact ones before it are [rewritten](super::rewrite) first. The
//! damaged one cannot be walked, so its records are found through the index, which also holds each
//! partition's state and start. An entry that fails its own checksum keeps the segment until the caller has
//! restored or trimmed it. Nothing is dropped, so after a crash recovery still reports the damage.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::format::{self, Kind, Location, RecordHeader};
use super::{Entry, Log, Record, segments};
use crate::disk::Disk;
use crate::error::{AppendError, Damage, DamageEvent, ReadError};

/// The costs of looking an entry up and of reading it, in the bytes that bound a step.
const LOOKUP_COST: u64 = 4;
const READ_COST: u64 = 256;

#[derive(Debug, Default)]
pub(super) struct State {
    damaged: BTreeSet<u32>,
    /// The partition and position up to which the oldest segment has been searched for live records.
    cursor: (u32, u64),
    /// The entries of the oldest segment that could not be read.
    unreadable: BTreeSet<(u32, u64)>,
    events: Vec<DamageEvent>,
}

impl State {
    pub fn on_released(&mut self, segment: u32) {
        if self.damaged.remove(&segment) {
            (self.cursor, self.unreadable) = Default::default();
            self.events.push(DamageEvent::Repaired(segments::name(segment)));
        }
    }
}

impl<D: Disk> Log<D> {
    /// The id, name, used bytes and length of each segment, oldest first.
    pub(crate) fn segments(&self) -> impl Iterator<Item = (u32, String, u64, u64)> {
        self.segments.list().iter().map(|segment| (segment.id, segment.name(), segment.tail, segment.length))
    }

    pub(crate) fn oldest_segment(&self) -> u32 {
        self.segments.list()[0].id
    }

    pub(crate) fn newest_segment(&self) -> u32 {
        self.segments.newest().id
    }

    pub(crate) fn is_damaged(&self) -> bool {
        !self.repair.damaged.is_empty()
    }

    pub(super) fn is_oldest_damaged(&self) -> bool {
        self.repair.damaged.contains(&self.oldest_segment())
    }

    /// Ignores a freed segment, whose file may have been recycled while it was read.
    pub(crate) fn mark_damaged(&mut self, segment: u32, damage: Damage) {
        if segment >= self.oldest_segment() && self.repair.damaged.insert(segment) {
            self.repair.events.push(DamageEvent::Found(damage));
        }
    }

    pub(crate) fn take_events(&mut self) -> Vec<DamageEvent> {
        std::mem::take(&mut self.repair.events)
    }

    /// Turns a failed read of a segment into `None`, if the segment will be repaired.
    pub(super) fn tolerate<T>(&mut self, read: Result<T, ReadError>) -> Result<Option<T>, ReadError> {
        let damage = match &read {
            Ok(_) => return read.map(Some),
            Err(ReadError::Corrupt(damage)) => damage.clone(),
            Err(ReadError::Failed(failure)) => Damage::new(&failure.file, 0, failure.to_string()),
        };
        let Some(segment) = segments::parse_id(&damage.file).filter(|_| self.options.repairs) else {
            return read.map(Some);
        };
        self.mark_damaged(segment, damage);
        Ok(None)
    }

    /// Does a bounded part of the repair. Returns true if more can be done after a sync.
    pub(crate) fn continue_repair(&mut self) -> Result<bool, AppendError> {
        self.check_not_poisoned()?;
        if !self.is_damaged() {
            return Ok(false);
        }
        if self.repair.damaged.contains(&self.newest_segment()) && !self.is_full() {
            let rolled = self.roll(0);
            return self.unless_full(rolled);
        }
        if !self.may_empty_oldest() {
            return Ok(false);
        }
        let is_pinned = |log: &Self| log.index.live(log.oldest_segment()) > 0;
        if !self.is_oldest_damaged() {
            return Ok(!self.rewrite_while(self.options.maintain_bytes, is_pinned)?.was_refused);
        }
        let (records, cursor) = self.salvage();
        if !self.write_moved(&records)? {
            return Ok(false);
        }
        Ok(std::mem::replace(&mut self.repair.cursor, cursor) != cursor || !is_pinned(self))
    }

    /// The rest of a full disk is reserved for votes, unless using it soon frees more.
    fn may_empty_oldest(&self) -> bool {
        let oldest = self.oldest_segment();
        oldest < self.newest_segment()
            && (!self.is_full() || self.index.live_bytes(oldest) < self.remaining_bytes() / 2)
    }

    /// Returns the next live records of the oldest segment, and the cursor after them.
    fn salvage(&mut self) -> (Vec<(RecordHeader, Bytes)>, (u32, u64)) {
        let oldest = self.oldest_segment();
        let is_in_oldest = |at: Option<Location>| at.is_some_and(|at| at.segment == oldest);
        let (mut records, mut cost, cursor) = (Vec::new(), 0, self.repair.cursor);
        for (&partition, indexed) in self.index.partitions.range(cursor.0..) {
            if is_in_oldest(indexed.state_at) {
                records.push((Record::State { partition, bytes: b"" }.parts().0, indexed.state.clone()));
            }
            if is_in_oldest(indexed.start_at) {
                let trim: Record = Record::Trim { partition, position: indexed.start };
                records.push((trim.parts().0, Bytes::new()));
            }
            let searched = if partition == cursor.0 { cursor.1 } else { 0 };
            for position in (searched.max(indexed.start)..indexed.last()).map(|before| before + 1) {
                cost += LOOKUP_COST;
                if is_in_oldest(indexed.entry(position)) {
                    cost += READ_COST;
                    match self.read(partition, position, position, 1).ok().and_then(|mut read| read.pop()) {
                        Some(entry) => {
                            cost += entry.payload.len() as u64;
                            records.push(moved(partition, entry));
                        }
                        None => _ = self.repair.unreadable.insert((partition, position)),
                    }
                }
                if cost >= self.options.maintain_bytes {
                    return (records, (partition, position));
                }
            }
        }
        (records, (u32::MAX, u64::MAX))
    }

    fn is_unreadable(&self, partition: u32, position: u64) -> bool {
        let at = self.index.partitions.get(&partition).and_then(|indexed| indexed.entry(position));
        self.repair.unreadable.contains(&(partition, position))
            && at.is_some_and(|at| at.segment == self.oldest_segment())
    }

    /// The positions of the live entries that keep the oldest segment from being deleted.
    pub(crate) fn unreadable(&self) -> BTreeMap<u32, Vec<u64>> {
        let mut live: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
        for &(partition, position) in &self.repair.unreadable {
            if self.is_unreadable(partition, position) {
                live.entry(partition).or_default().push(position);
            }
        }
        live
    }

    /// Writes those of `entries` whose live record is still an unreadable one of `segment`. That segment is
    /// closed, so an entry that has replaced one of them is elsewhere, and stays.
    pub(crate) fn restore(
        &mut self,
        partition: u32,
        segment: u32,
        entries: impl Iterator<Item = Entry>,
    ) -> Result<(), AppendError> {
        self.check_not_poisoned()?;
        if segment == self.oldest_segment() && self.may_empty_oldest() {
            let needed = entries.filter(|entry| self.is_unreadable(partition, entry.position));
            self.write_moved(&needed.map(|entry| moved(partition, entry)).collect::<Vec<_>>())?;
        }
        Ok(())
    }

    fn write_moved(&mut self, records: &[(RecordHeader, Bytes)]) -> Result<bool, AppendError> {
        if records.is_empty() {
            return Ok(true);
        }
        let size = records.iter().map(|(_, payload)| format::record_bytes(payload.len())).sum();
        let written = self.write_group(size, records.iter().map(|(header, payload)| (*header, &payload[..])));
        self.unless_full(written)
    }

    /// Returns false if the disk is full, which only postpones a repair.
    fn unless_full(&mut self, result: Result<(), AppendError>) -> Result<bool, AppendError> {
        if let Err(AppendError::Full) = result {
            self.segments.clear_refusal();
            return Ok(false);
        }
        result.map(|()| true)
    }
}

fn moved(partition: u32, entry: Entry) -> (RecordHeader, Bytes) {
    (RecordHeader::from_entry(Kind::Rewrite, partition, &entry), entry.payload)
}
