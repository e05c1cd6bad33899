//! The write-ahead log. Each shard has one, shared by its partitions.
//!
//! **Guarantees.** Each [`Log::append`] writes one *group*. Recovery finds a group completely or not at all,
//! and if it finds one it finds all earlier ones. Every group appended before [`Log::sync`] returned is
//! recovered. Synced data is never dropped silently: if it is unreadable, [`Log::open`] or [`Log::read`]
//! reports the file and offset.
//!
//! **Torn tail or corruption.** Unsynced groups may reach the disk partially and in any order, so at the
//! first invalid group of the newest segment, recovery must decide whether that group had been synced. Each
//! group header carries the highest sequence number that was durable when it was written. After each sync, an
//! unsynced *mark* with that number is written in the next sector past the tail. Recovery scans the rest of
//! the segment for headers and marks. If one shows that the missing group was durable, the log is corrupt.
//! Otherwise the tail was torn by a crash and is truncated.
//!
//! Once a new segment is durable, an unsynced mark in the previous segment's header records this, so the new
//! segment cannot go missing unnoticed. All groups of an older segment were durable before the next one
//! began, so anything invalid there is corruption. The only undetectable case is simultaneous damage to the
//! last synced group and everything after it.
//!
//! **Stale bytes past the tail are never accepted.** In a recycled segment, their checksums cover a different
//! segment id. Groups that survived a crash behind one that did not belong to an earlier *generation*: every
//! open first writes a group with the next generation number, and generations never decrease along the log.
//!
//! **Recovered data is durable.** A killed process leaves its writes in the page cache, and after a failed
//! sync the cache may hold clean pages that differ from the disk. Opening therefore rewrites and syncs
//! everything not proven durable.
//!
//! **Segments are freed oldest first.** Replay gives the right state only if no records are missing in the
//! middle. Only the oldest segment is freed, once it has no live records and their replacements are durable.
//! If a few live records from rarely written partitions pin it, they are rewritten at the head (`rewrite`).
//!
//! See also `format` (encoding), `segments` (files), `index` (live records), `recovery`, `rewrite`,
//! `reclaim`, `repair` and `read`.

mod format;
mod index;
mod read;
mod reclaim;
mod recovery;
mod repair;
mod replay;
mod rewrite;
mod segments;

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use consort_types::Payloads;
pub(crate) use format::SegmentLayout;
pub use format::{Entry, Record, VERSION};
use format::{GROUP_HEADER_BYTES, GroupEncoder, GroupHeader, Kind, Location, RecordHeader};
use index::Index;
pub use segments::is_segment;
use segments::{Segment, Segments};

use crate::disk::{Disk, File, read_exact_at};
use crate::error::{AppendError, Failure};

/// Groups are written in parts, to avoid allocating, zeroing and freeing a larger buffer each time.
const PART_BYTES: usize = 1 << 20;
/// A buffer that a large record has grown beyond this size is freed.
const BUFFER_BYTES: usize = 4 << 20;
/// Marks are aligned to this, so that no sector holds both a group and the mark that proves it durable.
const SECTOR_BYTES: u64 = 512;
/// Segments are pre-zeroed while the average sync covers at most this many bytes, which saves a file system
/// metadata update per sync. For larger syncs, writing everything twice costs more than it saves.
const PREZERO_MAX_SYNC_BYTES: u64 = 24 << 10;

#[derive(Clone, Debug)]
pub struct Options {
    /// The length up to which segments grow with the write rate. A larger batch gets a segment of its own.
    pub segment_bytes: u64,
    /// The length of an idle log's segments, unless `segment_bytes` is less. One spare is kept in reserve, so
    /// the log takes at least twice this on disk.
    pub min_segment_bytes: u64,
    /// Live records are moved out of the oldest segment once the log has this many segments and is less than
    /// half live. The log therefore takes about twice its live size, and each byte is rewritten at most about
    /// once.
    pub rewrite_segments: usize,
    /// Bytes that one [`Log::maintain`] call reads from old segments and zeroes in new ones, unless more were
    /// appended since the last call.
    pub maintain_bytes: u64,
    /// Whether the caller runs [`Journal::repair`](crate::Journal::repair). Otherwise it is fatal when a
    /// fetch or a rewrite meets damage.
    pub repairs: bool,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            segment_bytes: 64 << 20,
            min_segment_bytes: 2 << 20,
            rewrite_segments: 4,
            maintain_bytes: 256 << 10,
            repairs: false,
        }
    }
}

/// Alignment of the offset and length of a [`PreparedWrite`].
pub(crate) const BLOCK_BYTES: u64 = 4096;
const MAX_RESERVED_BYTES: usize = 64 << 10;

/// A range of a segment that the caller must write and make durable.
#[derive(Debug)]
pub struct PreparedWrite<F> {
    pub segment: u32,
    pub file: F,
    /// Block-aligned offset in the file.
    pub offset: u64,
    /// Whole blocks. The first one starts with the bytes that it already contained.
    pub bytes: Vec<u8>,
}

/// The partially filled last block of the newest segment, as [`Log::prepare_write`] left it.
#[derive(Debug, Default)]
struct LastBlock {
    segment: u32,
    /// The segment's tail at that time.
    tail: u64,
    bytes: Vec<u8>,
}

/// A partition's recovered log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionLog<P = Bytes> {
    pub partition: u32,
    pub state: Option<Bytes>,
    /// The position after which the log begins.
    pub start: u64,
    /// The entries from `start + 1`. With [`Payloads`], each is a run at the position of its first entry.
    pub entries: Vec<Entry<P>>,
}

impl PartitionLog<Payloads> {
    /// Expands runs into individual entries.
    pub fn unpacked(&self) -> PartitionLog {
        let entries = self.entries.iter().flat_map(|&Entry { position, epoch, kind, ref payload }| {
            payload.shared().zip(position..).map(move |(payload, position)| Entry {
                position,
                epoch,
                kind,
                payload,
            })
        });
        PartitionLog {
            partition: self.partition,
            state: self.state.clone(),
            start: self.start,
            entries: entries.collect(),
        }
    }
}

#[derive(Debug)]
pub struct Log<D: Disk> {
    options: Options,
    segments: Segments<D>,
    index: Index,
    sequence: u64,
    /// All groups up to and including this one are durable.
    durable: u64,
    /// The durable sequence number recorded by the last mark.
    marked: u64,
    generation: u32,
    /// Set after a failed write or sync, when the state of the disk is unknown.
    poisoned: bool,
    group: GroupEncoder,
    records: Vec<(RecordHeader, Location, Option<Bytes>)>,
    /// When set, appended bytes go here instead of to the file.
    prepared: Option<Vec<u8>>,
    last_block: LastBlock,
    /// Becomes `last_block` once the caller has completed the write.
    next_block: LastBlock,
    /// Segment id and offset up to which the page cache has been warmed.
    cached: (u32, u64),
    rewrite: rewrite::Cursor,
    reclaim: reclaim::State,
    repair: repair::State,
    /// Bytes appended since the last [`Log::maintain`].
    unmaintained_bytes: u64,
    unsynced_bytes: u64,
    /// Moving average of the bytes made durable per sync.
    bytes_per_sync: u64,
    /// Partitions whose last record at recovery was a [`Record::Forget`].
    pub(crate) forgotten: Vec<u32>,
    pub(crate) is_new: bool,
    /// The sequence number of the last group that recovery found.
    pub(crate) recovered: u64,
}

impl<D: Disk> Log<D> {
    /// Appends records as one atomic group, durable after the next [`Log::sync`]. On [`AppendError::Full`]
    /// nothing has changed; any other error is fatal. Panics if an entry neither follows its partition's last
    /// entry nor replaces an existing one.
    pub fn append(&mut self, records: &[Record]) -> Result<(), AppendError> {
        self.append_slices(records)
    }

    pub(crate) fn append_slices<P: AsRef<[u8]>>(&mut self, records: &[Record<P>]) -> Result<(), AppendError> {
        self.check_not_poisoned()?;
        if records.is_empty() {
            return Ok(());
        }
        self.assert_consecutive(records);
        let size = records.iter().map(|record| format::record_bytes(record.parts().1.len())).sum();
        self.write_group(size, records.iter().map(Record::parts))
    }

    /// Encodes records as one group for the caller to write. They count as appended once the caller confirms
    /// durability with [`Log::complete_write`], and no other method may be called in between. If the write
    /// finds the disk full, nothing was appended. Returns `None` if [`Log::append`] must be used instead,
    /// because earlier groups are not yet durable or a new segment is needed.
    pub(crate) fn prepare_write<P: AsRef<[u8]>>(
        &mut self,
        records: &[Record<P>],
    ) -> Result<Option<PreparedWrite<D::File>>, AppendError> {
        self.check_not_poisoned()?;
        let size = records.iter().map(|record| format::record_bytes(record.parts().1.len())).sum();
        let has_room = !self.is_full() && self.segments.remaining_bytes() >= GROUP_HEADER_BYTES as u64 + size;
        if records.is_empty() || !has_room || !self.is_durable() {
            return Ok(None);
        }
        self.assert_consecutive(records);
        let Segment { id, tail, file, .. } = self.segments.newest();
        let (segment, file, offset) = (*id, file.clone(), tail / BLOCK_BYTES * BLOCK_BYTES);
        let last = std::mem::take(&mut self.last_block);
        let mut before = last.bytes;
        if (last.segment, last.tail) != (segment, *tail) {
            before.resize((tail - offset) as usize, 0);
            let read = read_exact_at(&file, offset, &mut before);
            read.map_err(|error| Failure::during("read", &segments::name(segment))(error))?;
        }
        let length =
            (before.len() + GROUP_HEADER_BYTES + size as usize).next_multiple_of(BLOCK_BYTES as usize);
        before.reserve_exact(length - before.len());
        self.prepared = Some(before);
        self.write_group(size, records.iter().map(Record::parts))?;
        let mut bytes = self.prepared.take().expect("buffer was set above");
        let whole = bytes.len() / BLOCK_BYTES as usize * BLOCK_BYTES as usize;
        // With room for a next write of the same length, which then copies nothing.
        let mut next = Vec::with_capacity(length.min(MAX_RESERVED_BYTES));
        next.extend_from_slice(&bytes[whole..]);
        self.next_block = LastBlock { segment, tail: self.group.offset, bytes: next };
        bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES as usize), 0);
        Ok(Some(PreparedWrite { segment, file, offset, bytes }))
    }

    /// Directly written data is read again when replicas catch up and at the next start.
    pub(crate) fn warm_cache(&mut self) {
        let newest = self.segments.newest();
        let (segment, cached) = self.cached;
        let (from, to) =
            (if segment == newest.id { cached } else { 0 }, newest.tail / BLOCK_BYTES * BLOCK_BYTES);
        newest.file.prefetch(from, to - from);
        self.cached = (newest.id, to);
    }

    /// Confirms that the output of [`Log::prepare_write`] is durable.
    pub(crate) fn complete_write(&mut self) {
        self.commit_group();
        self.last_block = std::mem::take(&mut self.next_block);
        self.durable = self.sequence - 1;
        self.update_sync_average();
    }

    fn update_sync_average(&mut self) {
        self.bytes_per_sync = (self.bytes_per_sync * 7 + std::mem::take(&mut self.unsynced_bytes)) / 8;
    }

    /// `size` counts only the records. If the caller is to write the group, this only encodes it.
    fn write_group<'a>(
        &mut self,
        size: u64,
        records: impl ExactSizeIterator<Item = (RecordHeader, &'a [u8])>,
    ) -> Result<(), AppendError> {
        let size = GROUP_HEADER_BYTES as u64 + size;
        if self.segments.remaining_bytes() < size {
            self.roll(size)?;
        }
        let count = records.len() as u32;
        self.begin_group(count, size - GROUP_HEADER_BYTES as u64);
        self.records.clear();
        for (header, payload) in records {
            if self.group.buffer.len() >= PART_BYTES {
                self.write_part()?;
            }
            let location = self.group.push(&header, payload);
            let state = (header.kind == Kind::State).then(|| Bytes::copy_from_slice(payload));
            self.records.push((header, location, state));
        }
        self.write_part()?;
        assert_eq!(self.group.offset, self.segments.newest().tail + size);
        if self.prepared.is_none() {
            self.commit_group();
        }
        Ok(())
    }

    fn commit_group(&mut self) {
        let size = self.group.offset - self.segments.newest().tail;
        self.segments.commit_group(&self.group);
        self.sequence += 1;
        self.unmaintained_bytes += size;
        self.unsynced_bytes += size;
        self.reclaim.appended_bytes += size;
        for (header, location, state) in self.records.drain(..) {
            self.index.apply(&header, location, state);
        }
        if self.group.buffer.capacity() > BUFFER_BYTES {
            self.group = GroupEncoder::default();
        }
    }

    fn begin_group(&mut self, records: u32, length: u64) {
        let (sequence, durable, generation) = (self.sequence, self.durable, self.generation);
        let header = GroupHeader { sequence, durable, generation, records, length };
        let newest = self.segments.newest();
        self.group.begin(&header, newest.id, newest.tail);
    }

    /// A group cut short by a full disk never becomes valid: the next starts at the same offset.
    fn write_part(&mut self) -> Result<(), AppendError> {
        if let Some(prepared) = &mut self.prepared {
            prepared.extend_from_slice(&self.group.buffer);
            self.group.next_part();
            return Ok(());
        }
        match self.segments.write_part(&mut self.group) {
            Ok(()) => Ok(()),
            Err(failure) => Err(self.poison_unless_full(failure.into())),
        }
    }

    /// May be synced without blocking appends, leaving less work for the [`Log::sync`] that must follow.
    pub fn newest_file(&self) -> D::File {
        self.segments.newest().file.clone()
    }

    /// Bytes that can be appended before rolling to a new segment, which is slow.
    pub fn remaining_bytes(&self) -> u64 {
        self.segments.remaining_bytes()
    }

    /// Also frees unneeded segments. After an error the durable state is unknown and the log rejects further
    /// calls.
    pub fn sync(&mut self) -> Result<(), Failure> {
        self.flush()?;
        self.release()
    }

    pub(crate) fn flush(&mut self) -> Result<(), Failure> {
        self.check_not_poisoned()?;
        if !self.is_durable() {
            self.segments.sync_newest().map_err(|failure| self.poison(failure))?;
            self.durable = self.sequence - 1;
            self.update_sync_average();
        }
        if self.marked < self.durable {
            self.write_mark()?;
        }
        Ok(())
    }

    pub(crate) fn durable(&self) -> u64 {
        self.durable
    }

    pub(crate) fn is_durable(&self) -> bool {
        self.durable + 1 == self.sequence
    }

    pub(crate) fn release(&mut self) -> Result<(), Failure> {
        self.check_not_poisoned()?;
        assert!(self.is_durable(), "replacements must be durable before old segments are freed");
        while self.segments.list().len() > 1 && self.index.live(self.segments.list()[0].id) == 0 {
            let (oldest, may_recycle) = (self.segments.list()[0].id, !self.is_oldest_damaged());
            self.segments.release_oldest(may_recycle).map_err(|failure| self.poison(failure))?;
            self.repair.on_released(oldest);
            self.index.remove_oldest_segment();
        }
        Ok(())
    }

    /// Whether the disk is full: no spare segment exists or can be created, or a batch was refused for lack
    /// of space. Callers should then make only small, essential writes, for which the rest of the newest
    /// segment is the reserve.
    pub fn is_full(&self) -> bool {
        self.segments.is_full()
    }

    /// Returns true if there is free space again. All errors are fatal.
    pub fn try_reclaim(&mut self) -> Result<bool, Failure> {
        self.check_not_poisoned()?;
        self.segments.ensure_spare().map_err(|failure| self.poison(failure))?;
        Ok(!self.is_full())
    }

    /// Deletes spare segments to make space for other files.
    pub(crate) fn release_spares(&mut self, including_last: bool) -> Result<(), Failure> {
        self.segments.release_spares(including_last).map(|_| ()).map_err(|failure| self.poison(failure))
    }

    pub fn bytes(&self) -> u64 {
        self.segments.list().iter().map(|segment| segment.length).sum()
    }

    pub(crate) fn spare_bytes(&self) -> u64 {
        self.segments.spare_bytes()
    }

    fn roll(&mut self, size: u64) -> Result<(), AppendError> {
        if let Err(error) = self.segments.roll(size, self.sequence) {
            return Err(self.poison_unless_full(error));
        }
        self.durable = self.sequence - 1;
        self.index.add_segment();
        if let Some(before) = self.segments.list().len().checked_sub(2) {
            self.write_mark_at(before, format::CLOSING_MARK).map_err(AppendError::Failed)?;
        }
        self.grow_segments();
        self.segments.ensure_spare().map_err(|failure| self.poison(failure))?;
        Ok(())
    }

    /// Writes a mark past the tail with the durable sequence number, for [recovery](self). The mark is not
    /// synced, but it survives a killed process, and usually a power loss some time after the last write.
    fn write_mark(&mut self) -> Result<(), Failure> {
        self.marked = self.durable;
        let newest = self.segments.newest();
        let offset = newest.tail.next_multiple_of(SECTOR_BYTES);
        if offset + GROUP_HEADER_BYTES as u64 > newest.length {
            return Ok(());
        }
        self.write_mark_at(self.segments.list().len() - 1, offset)
    }

    fn write_mark_at(&mut self, segment_index: usize, offset: u64) -> Result<(), Failure> {
        let segment = &self.segments.list()[segment_index];
        let header = GroupHeader {
            sequence: self.sequence,
            durable: self.durable,
            generation: self.generation,
            records: 0,
            length: 0,
        };
        let mut bytes = [0; GROUP_HEADER_BYTES];
        format::encode_group_header(&mut bytes, format::MARK_MAGIC, &header, segment.id, offset);
        match segment.file.write_at(offset, &bytes) {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => {
                let failure = Failure::during("write", &segment.name())(error);
                Err(self.poison(failure))
            }
            _ => Ok(()),
        }
    }

    fn check_not_poisoned(&self) -> Result<(), Failure> {
        if self.poisoned {
            let error = io::Error::other("an earlier write or sync failed");
            return Err(Failure { operation: "use", file: "the log".to_owned(), error });
        }
        Ok(())
    }

    fn poison(&mut self, failure: Failure) -> Failure {
        self.poisoned = true;
        failure
    }

    fn poison_unless_full(&mut self, error: AppendError) -> AppendError {
        self.poisoned |= !matches!(error, AppendError::Full);
        error
    }

    /// Validates positions up front, because a write cannot be taken back.
    fn assert_consecutive<P>(&self, records: &[Record<P>]) {
        let mut changed: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
        // Most records are of the same partition as the one before.
        let mut latest: Option<(u32, (u64, u64))> = None;
        for record in records {
            let partition = record.partition();
            changed.extend(latest.take_if(|(other, _)| *other != partition));
            let known = latest.map(|(_, bounds)| bounds).or_else(|| changed.get(&partition).copied());
            let (start, last) = known.unwrap_or_else(|| self.index.bounds(partition));
            let bounds = match record {
                Record::Append { entry, .. } => {
                    let position = entry.position;
                    assert!(
                        position > start && position <= last + 1,
                        "partition {partition}: entry at {position} does not fit the log from {start} to \
                         {last}"
                    );
                    (start, position)
                }
                Record::State { .. } => (start, last),
                Record::Reset { position, .. } => (*position, *position),
                Record::Trim { position, .. } => (start.max(*position), last.max(*position)),
                Record::Forget { .. } => (0, 0),
            };
            latest = Some((partition, bounds));
        }
    }
}

fn is_entry(kind: Kind) -> bool {
    matches!(kind, Kind::Append | Kind::Rewrite)
}
