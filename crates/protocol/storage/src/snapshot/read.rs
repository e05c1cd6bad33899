//! Reads a finished snapshot file frame by frame.

use bytes::Bytes;
use consort_types::Malformed;

use super::format::{self, FOOTER_BYTES, FRAME_BYTES, HEADER_BYTES, HeaderError, Kind};
use super::{Finished, finished_name};
use crate::disk::{Disk, File, read_exact_at};
use crate::error::{Damage, Failure, OpenError};
use crate::verify::{HEAD_BYTES, Layout, Part};

/// Calls `load` for each validated chunk in order, and returns the snapshot's number and metadata. Only `Ok`
/// shows that the snapshot is complete. A chunk that `load` rejects counts as corruption.
pub fn read<D: Disk>(
    disk: &D,
    finished: Finished,
    mut load: impl FnMut(&[u8]) -> Result<(), Malformed>,
) -> Result<(u64, Bytes), OpenError> {
    let name = finished_name(finished);
    let file = disk.open(&name, false).map_err(Failure::during("open", &name))?;
    let length = file.length().map_err(Failure::during("measure", &name))?;
    let damage = |offset: u64, reason: &str| OpenError::Corrupt(Damage::new(&name, offset, reason));
    let fetch = |offset, buffer: &mut [u8]| {
        read_exact_at(&file, offset, buffer).map_err(Failure::during("read", &name))
    };
    let mut head = [0; HEADER_BYTES];
    if length < HEADER_BYTES as u64 {
        return Err(damage(length, "the file is too short for a snapshot"));
    }
    fetch(0, &mut head)?;
    let (snapshot, seed) = format::decode_header(&head, finished.partition).map_err(|error| match error {
        HeaderError::Version(found) => {
            OpenError::Version { file: name.clone(), found, supported: format::VERSION }
        }
        HeaderError::Damaged(reason) => damage(0, reason),
    })?;
    let mut offset = HEADER_BYTES as u64;
    let mut total = crc32fast::Hasher::new();
    let mut content = Vec::new();
    for sequence in 0.. {
        let mut head = [0; FRAME_BYTES];
        let after = offset + FRAME_BYTES as u64;
        if length < after {
            return Err(damage(offset, "the file ends without a footer"));
        }
        fetch(offset, &mut head)?;
        let frame = format::decode_frame(&head);
        if frame.length > length - after {
            return Err(damage(offset, "the length of a chunk is wrong"));
        }
        content.resize(frame.length as usize, 0);
        fetch(after, &mut content)?;
        if !format::is_intact(seed, &head, &content) {
            return Err(damage(offset, "the checksum of a chunk does not match"));
        }
        if frame.sequence != sequence {
            return Err(damage(offset, "the chunk is out of sequence"));
        }
        let end = after + frame.length;
        if frame.kind == Kind::Footer as u32 {
            if end != length {
                return Err(damage(end, "the file has data after its footer"));
            }
            let footer = format::encode_footer(finished.order, total.finalize());
            if content.get(..FOOTER_BYTES) != Some(&footer[..]) {
                return Err(damage(offset, "the footer does not match the preceding chunks"));
            }
            return Ok((snapshot, Bytes::copy_from_slice(&content[FOOTER_BYTES..])));
        }
        if frame.kind != Kind::Chunk as u32 {
            return Err(damage(offset, "the chunk is of an unknown kind"));
        }
        load(&content).map_err(|Malformed(reason)| damage(offset, &format!("malformed chunk: {reason}")))?;
        total.update(&frame.crc.to_le_bytes());
        offset = end;
    }
    unreachable!("the loop ends at the end of the file")
}

/// Reads one chunk of a file that this process finished, and returns it with the offset of the next. Offset 0
/// means the first chunk. `None` if the file is not snapshot `number`.
pub fn read_chunk<D: Disk>(
    disk: &D,
    finished: Finished,
    number: u64,
    offset: u64,
) -> Result<Option<(Bytes, u64)>, OpenError> {
    let name = finished_name(finished);
    let file = disk.open(&name, false).map_err(Failure::during("open", &name))?;
    let length = file.length().map_err(Failure::during("measure", &name))?;
    let damage = |offset: u64, reason: &str| OpenError::Corrupt(Damage::new(&name, offset, reason));
    let fetch = |offset, buffer: &mut [u8]| {
        read_exact_at(&file, offset, buffer).map_err(Failure::during("read", &name))
    };
    let (mut header, mut head) = ([0; HEADER_BYTES], [0; FRAME_BYTES]);
    fetch(0, &mut header)?;
    let Ok((found, seed)) = format::decode_header(&header, finished.partition) else {
        return Err(damage(0, "the header is not valid"));
    };
    if found != number {
        return Ok(None);
    }
    let offset = offset.max(HEADER_BYTES as u64);
    fetch(offset, &mut head)?;
    let (frame, after) = (format::decode_frame(&head), offset + FRAME_BYTES as u64);
    if frame.length > length.saturating_sub(after) || frame.kind != Kind::Chunk as u32 {
        return Err(damage(offset, "the header of a chunk is wrong"));
    }
    let mut content = vec![0; frame.length as usize];
    fetch(after, &mut content)?;
    match format::is_intact(seed, &head, &content) {
        true => Ok(Some((content.into(), after + frame.length))),
        false => Err(damage(offset, "the checksum of a chunk does not match")),
    }
}

#[derive(Debug)]
pub(crate) struct SnapshotLayout {
    finished: Finished,
    seed: u32,
    total: crc32fast::Hasher,
}

impl SnapshotLayout {
    pub fn new(finished: Finished) -> SnapshotLayout {
        SnapshotLayout { finished, seed: 0, total: crc32fast::Hasher::new() }
    }
}

impl Layout for SnapshotLayout {
    fn part(&mut self, offset: u64, head: &[u8; HEAD_BYTES]) -> Result<Part, &'static str> {
        if offset == 0 {
            (_, self.seed) = format::decode_header(head, self.finished.partition)
                .map_err(|_| "the header is not valid")?;
            return Ok(Part::header(HEADER_BYTES));
        }
        let (head, content) = head.split_first_chunk().expect("a frame's header is shorter");
        let frame = format::decode_frame(head);
        let footer = format::encode_footer(self.finished.order, self.total.clone().finalize());
        if frame.kind != Kind::Chunk as u32 && !content.starts_with(&footer) {
            return Err("the footer does not match the preceding chunks");
        }
        self.total.update(&frame.crc.to_le_bytes());
        let length = frame.length.saturating_add(FRAME_BYTES as u64);
        Ok(Part { length, summed: 4..length, seed: self.seed, crc: frame.crc })
    }
}
