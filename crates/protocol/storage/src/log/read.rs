//! Reads entries from the log.
//!
//! The partitions' records are interleaved, so reading ahead would read the whole log once per partition.
//! Instead, each read covers one *extent*: wanted records that the index shows to be adjacent.

use bytes::Bytes;

use super::format::{self, GROUP_HEADER_BYTES, Location, RECORD_HEADER_BYTES};
use super::{Entry, Log, is_entry, segments};
use crate::disk::{Disk, read_exact_at};
use crate::error::{Damage, Failure, ReadError};

/// An extent takes no more records beyond this size. Each of its entries keeps all of it in memory.
const EXTENT_BYTES: usize = 64 << 10;

impl<D: Disk> Log<D> {
    /// Reads `from..=to` until the payloads reach `max_bytes`: at least one entry if `from` is in the log.
    pub fn read(
        &self,
        partition: u32,
        from: u64,
        to: u64,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        self.check_not_poisoned()?;
        let mut entries = Vec::new();
        let Some(indexed) = self.index.partitions.get(&partition) else { return Ok(entries) };
        let mut locations = (from..=to).map_while(|position| indexed.entry(position));
        let mut bytes = 0;
        while let Some(first) = locations.clone().next() {
            let (count, end) = extent(first, locations.clone().skip(1), EXTENT_BYTES.min(max_bytes - bytes));
            let buffer = self.read_extent(first, end)?;
            for at in locations.by_ref().take(count) {
                let record = buffer.slice((at.offset() - first.offset()) as usize..);
                let entry = decode_entry(&record, at, partition, from + entries.len() as u64)?;
                bytes += entry.payload.len();
                entries.push(entry);
                if bytes >= max_bytes {
                    return Ok(entries);
                }
            }
        }
        Ok(entries)
    }

    /// Like [`Log::read`], but with [`Options::repairs`](super::Options) it ends before a damaged entry.
    pub(crate) fn read_intact(
        &mut self,
        partition: u32,
        from: u64,
        mut to: u64,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        loop {
            let read = self.read(partition, from, to, max_bytes);
            match self.tolerate(read)? {
                Some(entries) => return Ok(entries),
                None if to == from => return Ok(Vec::new()),
                None => to = from.midpoint(to),
            }
        }
    }

    fn read_extent(&self, first: Location, end: u64) -> Result<Bytes, Failure> {
        let segment = self.segments.get(first.segment);
        let mut bytes = vec![0; (end.min(segment.tail) - first.offset()) as usize];
        read_exact_at(&segment.file, first.offset(), &mut bytes)
            .map_err(|error| Failure::during("read", &segment.name())(error))?;
        Ok(bytes.into())
    }
}

/// The number of records in the extent that begins with `first`, and an upper bound on its end.
fn extent(first: Location, following: impl Iterator<Item = Location>, max_bytes: usize) -> (usize, u64) {
    let (start, mut count, mut end) = (first.offset(), 1, first.max_end());
    for at in following {
        let is_adjacent = (start..=end + GROUP_HEADER_BYTES as u64).contains(&at.offset());
        if at.segment != first.segment || !is_adjacent || end - start >= max_bytes as u64 {
            break;
        }
        (count, end) = (count + 1, end.max(at.max_end()));
    }
    (count, end)
}

fn decode_entry(record: &Bytes, at: Location, partition: u32, position: u64) -> Result<Entry, Damage> {
    let damage = |reason: &str| Damage::new(segments::name(at.segment), at.offset(), reason);
    let (header, length) = format::decode_record(record, at.segment, at.offset()).map_err(damage)?;
    if !is_entry(header.kind) || header.partition != partition || header.position != position {
        return Err(damage("the record does not match the index"));
    }
    Ok(header.entry(record.slice(RECORD_HEADER_BYTES..RECORD_HEADER_BYTES + length)))
}
