//! Opens a log: finds its end, replays it and makes the result durable. The [module documentation](super)
//! gives the rationale.

use std::collections::VecDeque;

use bytes::Bytes;
use consort_types::Payloads;

use super::format::{
    self, ALIGNMENT, FIRST_GROUP, GROUP_HEADER_BYTES, GROUP_MAGIC, GroupHeader, HeaderError, MARK_MAGIC,
    SEGMENT_HEADER_BYTES,
};
use super::index::Index;
use super::replay::Replay;
use super::rewrite::Cursor;
use super::segments::{self, Segment, Segments};
use super::{GroupEncoder, Log, Options, PartitionLog};
use crate::disk::{Disk, File, read_exact_at};
use crate::error::{Damage, Failure, OpenError};

/// A long entry keeps its whole chunk alive, so chunks should not be much larger than such entries.
const CHUNK_BYTES: u64 = 1 << 20;

struct Reader<'a, F> {
    file: &'a F,
    name: String,
    length: u64,
    chunk: Bytes,
    chunk_offset: u64,
}

impl<'a, F: File> Reader<'a, F> {
    fn new(segment: &'a Segment<F>) -> Self {
        Reader {
            file: &segment.file,
            name: segment.name(),
            length: segment.length,
            chunk: Bytes::new(),
            chunk_offset: 0,
        }
    }

    /// `None` if the file is too short.
    fn get(&mut self, offset: u64, length: u64) -> Result<Option<Bytes>, Failure> {
        if length > self.length.saturating_sub(offset) {
            return Ok(None);
        }
        if offset < self.chunk_offset || offset + length > self.chunk_offset + self.chunk.len() as u64 {
            let size = length.max(CHUNK_BYTES).min(self.length - offset);
            let mut chunk = vec![0; size as usize];
            read_exact_at(self.file, offset, &mut chunk).map_err(Failure::during("read", &self.name))?;
            (self.chunk, self.chunk_offset) = (chunk.into(), offset);
        }
        let start = (offset - self.chunk_offset) as usize;
        Ok(Some(self.chunk.slice(start..start + length as usize)))
    }
}

struct Walk {
    replay: Replay,
    /// Expected sequence number of the next group.
    sequence: u64,
    generation: u32,
    /// Highest sequence number that any header records as durable.
    durable: u64,
    /// Sequence number and offset of each group in the current segment.
    groups: Vec<(u64, u64)>,
}

struct Stop {
    offset: u64,
    reason: &'static str,
}

impl Walk {
    /// Stops at the first invalid group or at sequence number `until`.
    fn replay_segment<F: File>(
        &mut self,
        segment: &mut Segment<F>,
        until: Option<u64>,
    ) -> Result<Option<Stop>, Failure> {
        self.groups.clear();
        let mut offset = FIRST_GROUP;
        let mut stop = None;
        let mut reader = Reader::new(segment);
        while until.is_none_or(|until| self.sequence < until) {
            match self.replay_group(&mut reader, segment.id, offset)? {
                Ok(group) => {
                    self.groups.push((group.sequence, offset));
                    offset += GROUP_HEADER_BYTES as u64 + group.length;
                }
                Err(at) => {
                    stop = Some(at);
                    break;
                }
            }
        }
        segment.tail = offset;
        Ok(stop)
    }

    /// Replays nothing unless the whole group is valid.
    fn replay_group<F: File>(
        &mut self,
        reader: &mut Reader<F>,
        segment: u32,
        offset: u64,
    ) -> Result<Result<GroupHeader, Stop>, Failure> {
        let stop = |reason| Ok(Err(Stop { offset, reason }));
        let head_bytes = GROUP_HEADER_BYTES as u64;
        let Some(head) = reader.get(offset, head_bytes)? else { return stop("the segment ends here") };
        let Some(group) = format::decode_group_header(&head, GROUP_MAGIC, segment, offset) else {
            return stop("the group's header is not valid");
        };
        if group.sequence != self.sequence || group.generation < self.generation {
            return stop("the group is out of sequence");
        }
        self.durable = self.durable.max(group.durable);
        let Some(body) = reader.get(offset + head_bytes, group.length)? else {
            return stop("the group is longer than its segment");
        };
        let mut records = Vec::with_capacity(group.records as usize);
        let decoded = format::decode_group(&group, &body, segment, offset, |header, location, payload| {
            records.push((header, location, payload));
        });
        if let Err((offset, reason)) = decoded {
            return Ok(Err(Stop { offset, reason }));
        }
        for (header, location, payload) in records {
            self.replay.apply(&header, location, &body, payload);
        }
        self.sequence += 1;
        self.generation = group.generation;
        Ok(Ok(group))
    }

    /// Scans the rest of a segment for headers and marks, and raises `durable` accordingly.
    fn scan<F: File>(&mut self, segment: &Segment<F>) -> Result<(), Failure> {
        let mut reader = Reader::new(segment);
        let mut offset = segment.tail;
        let head_bytes = GROUP_HEADER_BYTES as u64;
        while offset + head_bytes <= segment.length {
            let size = CHUNK_BYTES.min(segment.length - offset);
            let Some(chunk) = reader.get(offset, size)? else { break };
            offset += self.scan_chunk(&chunk[..size as usize], segment.id, offset);
        }
        Ok(())
    }

    /// Returns the bytes scanned. It is not generic, so that it is compiled with this crate's optimisation.
    fn scan_chunk(&mut self, chunk: &[u8], segment: u32, offset: u64) -> u64 {
        let mut at = 0;
        while at as usize + GROUP_HEADER_BYTES <= chunk.len() {
            let head = &chunk[at as usize..];
            for magic in [GROUP_MAGIC, MARK_MAGIC] {
                if let Some(header) = format::decode_group_header(head, magic, segment, offset + at) {
                    self.durable = self.durable.max(header.durable);
                }
            }
            at += ALIGNMENT;
        }
        at
    }
}

impl<D: Disk> Log<D> {
    pub fn open(disk: D, options: Options) -> Result<(Log<D>, Vec<PartitionLog<Payloads>>), OpenError> {
        Log::recover(disk, options, Replay::default())
    }

    /// Like [`Log::open`], but returns no entries. They stay on disk, for [`Log::read`].
    pub(crate) fn open_without_entries(
        disk: D,
        options: Options,
    ) -> Result<(Log<D>, Vec<PartitionLog<Payloads>>), OpenError> {
        Log::recover(disk, options, Replay::without_entries())
    }

    fn recover(
        disk: D,
        options: Options,
        replay: Replay,
    ) -> Result<(Log<D>, Vec<PartitionLog<Payloads>>), OpenError> {
        for bytes in [options.segment_bytes, options.min_segment_bytes] {
            assert!(bytes >= 4096 && bytes.is_multiple_of(4096), "segment size must be a multiple of 4096");
        }
        // A process killed between a rename and its sync may have left names that are not durable.
        disk.sync_folder().map_err(Failure::during("sync", "folder"))?;
        let names = disk.list().map_err(Failure::during("list", "folder"))?;
        let (mut found, first_sequences) = open_segments(&disk, &names)?;
        let first_id = found.front().map_or(1, |segment| segment.id);
        let is_new = found.is_empty();
        let mut walk = walk_segments(&mut found, &first_sequences, replay)?;
        rewrite_unsynced_tail(&found, &walk)?;
        let mut index = Index::new(first_id);
        found.iter().for_each(|_| index.add_segment());
        let replay = std::mem::take(&mut walk.replay);
        let forgotten = replay.forgotten();
        let oldest = segments::name(first_id);
        let partitions =
            replay.finish(&mut index).map_err(|reason| Damage::new(oldest, FIRST_GROUP, reason))?;
        let mut log = Log {
            segments: Segments::new(disk, &options, found, &names)?,
            options,
            index,
            sequence: walk.sequence,
            durable: walk.durable,
            marked: 0,
            generation: walk.generation + 1,
            poisoned: false,
            group: GroupEncoder::default(),
            records: Vec::new(),
            prepared: None,
            last_block: Default::default(),
            next_block: Default::default(),
            cached: (0, 0),
            rewrite: Cursor::default(),
            reclaim: Default::default(),
            repair: Default::default(),
            unmaintained_bytes: 0,
            unsynced_bytes: 0,
            bytes_per_sync: 0,
            forgotten,
            is_new,
            recovered: walk.sequence - 1,
        };
        log.begin_generation()?;
        Ok((log, partitions))
    }

    /// If the segment has no space for the new generation's first group, nothing else fits in it either.
    fn begin_generation(&mut self) -> Result<(), OpenError> {
        if self.segments.list().is_empty() {
            let full = || Failure {
                operation: "allocate",
                file: "the first segment".to_owned(),
                error: std::io::ErrorKind::StorageFull.into(),
            };
            self.roll(GROUP_HEADER_BYTES as u64).map_err(|error| match error {
                super::AppendError::Failed(failure) => failure,
                _ => full(),
            })?;
        }
        if self.segments.remaining_bytes() >= GROUP_HEADER_BYTES as u64 {
            self.begin_group(0, 0);
            self.segments.write_part(&mut self.group)?;
            self.segments.commit_group(&self.group);
            self.sequence += 1;
        }
        self.segments.sync_newest()?;
        self.durable = self.sequence - 1;
        self.segments.ensure_spare()?;
        self.write_mark()?;
        self.release()?;
        Ok(())
    }
}

/// Returns the segments oldest first, with their first sequence numbers.
fn open_segments<D: Disk>(
    disk: &D,
    names: &[String],
) -> Result<(VecDeque<Segment<D::File>>, Vec<u64>), OpenError> {
    let mut ids: Vec<u32> = names.iter().filter_map(|name| segments::parse_id(name)).collect();
    ids.sort_unstable();
    let mut found = VecDeque::new();
    let mut first_sequences = Vec::new();
    for id in ids {
        let name = segments::name(id);
        if let Some(last) = found.back().map(|segment: &Segment<D::File>| segment.id)
            && last + 1 != id
        {
            return Err(Damage::new(segments::name(last + 1), 0, "the file is missing").into());
        }
        let file = disk.open(&name, false).map_err(Failure::during("open", &name))?;
        let length = file.length().map_err(Failure::during("measure", &name))?;
        if length < FIRST_GROUP {
            return Err(Damage::new(name, length, "the file is too short for a segment").into());
        }
        let mut head = [0; SEGMENT_HEADER_BYTES];
        read_exact_at(&file, 0, &mut head).map_err(Failure::during("read", &name))?;
        let (first, min_length) = format::decode_segment_header(&head, id).map_err(|error| match error {
            HeaderError::Version(found) => {
                OpenError::Version { file: name.clone(), found, supported: format::VERSION }
            }
            HeaderError::Damaged(reason) => Damage::new(name.clone(), 0, reason).into(),
        })?;
        if length < min_length {
            return Err(Damage::new(name, length, "the file is shorter than its header records").into());
        }
        first_sequences.push(first);
        found.push_back(Segment { id, file, length, tail: FIRST_GROUP, prezeroed: 0 });
    }
    Ok((found, first_sequences))
}

/// Invalid data is corruption, except at the end of the newest segment.
fn walk_segments<F: File>(
    found: &mut VecDeque<Segment<F>>,
    first_sequences: &[u64],
    replay: Replay,
) -> Result<Walk, OpenError> {
    let sequence = first_sequences.first().copied().unwrap_or(1);
    // All groups before a segment's first were durable when it began.
    let durable = first_sequences.last().map_or(0, |first| first - 1);
    let mut walk = Walk { replay, sequence, generation: 0, durable, groups: Vec::new() };
    for (index, segment) in found.iter_mut().enumerate() {
        let until = first_sequences.get(index + 1).copied();
        if walk.sequence != first_sequences[index] {
            return Err(
                Damage::new(segment.name(), 0, "the segment does not continue the previous one").into()
            );
        }
        let Some(stop) = walk.replay_segment(segment, until)? else { continue };
        if until.is_none() {
            walk.scan(segment)?;
            if is_closed(segment)? {
                return Err(Damage::new(segments::name(segment.id + 1), 0, "the file is missing").into());
            }
        }
        if until.is_some() || walk.sequence <= walk.durable {
            return Err(Damage::new(segment.name(), stop.offset, stop.reason).into());
        }
    }
    Ok(walk)
}

/// A closing mark means that a next segment exists.
fn is_closed<F: File>(segment: &Segment<F>) -> Result<bool, Failure> {
    let mut bytes = [0; GROUP_HEADER_BYTES];
    read_exact_at(&segment.file, format::CLOSING_MARK, &mut bytes)
        .map_err(Failure::during("read", &segment.name()))?;
    Ok(format::decode_group_header(&bytes, MARK_MAGIC, segment.id, format::CLOSING_MARK).is_some())
}

/// Rewrites the newest segment's trailing groups, which may exist only in the page cache.
fn rewrite_unsynced_tail<F: File>(found: &VecDeque<Segment<F>>, walk: &Walk) -> Result<(), Failure> {
    let Some(newest) = found.back() else { return Ok(()) };
    let Some((_, from)) = walk.groups.iter().find(|(sequence, _)| *sequence > walk.durable) else {
        return Ok(());
    };
    let mut reader = Reader::new(newest);
    let mut offset = *from;
    while offset < newest.tail {
        let size = CHUNK_BYTES.min(newest.tail - offset);
        let Some(bytes) = reader.get(offset, size)? else { break };
        newest.file.write_at(offset, &bytes).map_err(Failure::during("write", &newest.name()))?;
        offset += size;
    }
    Ok(())
}
