//! On-disk format of the log, version 1. Integers are little-endian and all structures are 8-byte aligned.
//!
//! ```text
//! segment  header, alone in the first 512-byte sector; then consecutive groups
//! header   magic 8, version 4, segment 4, first sequence 8, file length 8 (0: unspecified), zeros,
//!          crc 4 (at offset 60 in every version)
//! group    magic 4, crc 4, sequence 8, durable 8, generation 4, records 4, length 8;
//!          then `length` bytes of records
//! record   crc 4, length 4, partition 4, kind 1, entry kind 1, zeros 2, position 8, epoch 8;
//!          then the payload, padded to 8
//! mark     like a group without records, with its own magic; one at offset 128 means a next segment exists
//! ```
//!
//! The checksum of a group header, mark or record is seeded with the segment id and offset, so stale bytes in
//! a recycled segment and misplaced writes never validate. A record's checksum covers its header and payload.
//! A group's covers only its header.

use bytes::Bytes;

use crate::verify::{HEAD_BYTES, Layout, Part};

pub const VERSION: u32 = 1;

pub(super) const SEGMENT_HEADER_BYTES: usize = 64;
pub(super) const FIRST_GROUP: u64 = 512;
/// Offset of the mark which records that a next segment exists.
pub(super) const CLOSING_MARK: u64 = 128;
pub(super) const GROUP_HEADER_BYTES: usize = 40;
pub(super) const RECORD_HEADER_BYTES: usize = 32;
pub(super) const ALIGNMENT: u64 = 8;

const SEGMENT_MAGIC: [u8; 8] = *b"CONSWAL\n";
pub(super) const GROUP_MAGIC: u32 = u32::from_le_bytes(*b"GRP\x9c");
pub(super) const MARK_MAGIC: u32 = u32::from_le_bytes(*b"MRK\x9c");

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<P = Bytes> {
    /// Index in the partition's log, consecutive from 1.
    pub position: u64,
    /// The term, which distinguishes entries that occupied the same position.
    pub epoch: u64,
    /// A tag that is opaque to the log.
    pub kind: u8,
    pub payload: P,
}

#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Record<P = Bytes> {
    /// Appends an entry, first truncating any entries at or after its position.
    Append { partition: u32, entry: Entry<P> },
    /// Replaces the partition's small state value.
    State { partition: u32, bytes: P },
    /// Drops all of the partition's entries. Its log continues after `position`.
    Reset { partition: u32, position: u64 },
    /// Drops entries up to and including `position`.
    Trim { partition: u32, position: u64 },
    /// Drops all of the partition's records.
    Forget { partition: u32 },
}

impl<P> Record<P> {
    pub fn partition(&self) -> u32 {
        match self {
            Record::Append { partition, .. }
            | Record::State { partition, .. }
            | Record::Reset { partition, .. }
            | Record::Trim { partition, .. }
            | Record::Forget { partition } => *partition,
        }
    }

    pub(super) fn parts(&self) -> (RecordHeader, &[u8])
    where
        P: AsRef<[u8]>,
    {
        let header =
            |kind, partition, position| RecordHeader { kind, entry_kind: 0, partition, position, epoch: 0 };
        match self {
            Record::Append { partition, entry } => {
                (RecordHeader::from_entry(Kind::Append, *partition, entry), entry.payload.as_ref())
            }
            Record::State { partition, bytes } => (header(Kind::State, *partition, 0), bytes.as_ref()),
            Record::Reset { partition, position } => (header(Kind::Reset, *partition, *position), &[]),
            Record::Trim { partition, position } => (header(Kind::Trim, *partition, *position), &[]),
            Record::Forget { partition } => (header(Kind::Forget, *partition, 0), &[]),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Kind {
    Append = 1,
    State = 2,
    Reset = 3,
    Trim = 4,
    Forget = 5,
    /// A live entry moved here from an old segment. Unlike `Append`, it does not truncate later entries.
    Rewrite = 6,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Kind> {
        [Kind::Append, Kind::State, Kind::Reset, Kind::Trim, Kind::Forget, Kind::Rewrite]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    pub kind: Kind,
    pub entry_kind: u8,
    pub partition: u32,
    pub position: u64,
    pub epoch: u64,
}

impl RecordHeader {
    pub fn from_entry<P>(kind: Kind, partition: u32, entry: &Entry<P>) -> RecordHeader {
        RecordHeader { kind, entry_kind: entry.kind, partition, position: entry.position, epoch: entry.epoch }
    }

    pub fn entry(&self, payload: Bytes) -> Entry {
        Entry { position: self.position, epoch: self.epoch, kind: self.entry_kind, payload }
    }
}

/// A record's location and approximate size. Packed, because one is kept in memory per entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(Rust, packed)]
pub(super) struct Location {
    pub segment: u32,
    /// Offset in units of [`ALIGNMENT`], to allow large segments.
    offset_units: u32,
    /// In the same units, as a tiny float: exact below 16, otherwise four leading bits and an exponent.
    length: u8,
}

impl Location {
    pub fn new(segment: u32, offset: u64, bytes: u64) -> Location {
        assert!(
            offset.is_multiple_of(ALIGNMENT) && offset / ALIGNMENT <= u64::from(u32::MAX),
            "offset {offset}"
        );
        let length = bytes / ALIGNMENT;
        let length = match length {
            0..16 => length as u8,
            _ => {
                let exponent = length.ilog2() - 3;
                (exponent * 8 + (length >> exponent) as u32) as u8
            }
        };
        Location { segment, offset_units: (offset / ALIGNMENT) as u32, length }
    }

    /// The record's size, rounded down by at most an eighth.
    pub fn bytes(self) -> u64 {
        let length = u64::from(self.length);
        let length = if length < 16 { length } else { (8 + length % 8) << (length / 8 - 1) };
        length * ALIGNMENT
    }

    /// The offset of the record's end, rounded up by at most an eighth of its size.
    pub fn max_end(self) -> u64 {
        self.offset() + Location { length: self.length + 1, ..self }.bytes() - ALIGNMENT
    }

    pub fn offset(self) -> u64 {
        u64::from(self.offset_units) * ALIGNMENT
    }
}

/// Header of a group or mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GroupHeader {
    /// Increases by one per group, across all segments.
    pub sequence: u64,
    /// Groups up to and including this one were durable when this was written.
    pub durable: u64,
    /// Incremented each time the log is opened.
    pub generation: u32,
    pub records: u32,
    pub length: u64,
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("slice has four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("slice has eight bytes"))
}

pub(super) fn record_bytes(payload: usize) -> u64 {
    RECORD_HEADER_BYTES as u64 + (payload as u64).next_multiple_of(ALIGNMENT)
}

/// A checksum that is valid only at this location. At a given offset it differs between any two segments,
/// because the multiplier is odd and CRC-32 is injective in its initial value.
fn checksum(segment: u32, offset: u64, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed(segment, offset));
    hasher.update(bytes);
    hasher.finalize()
}

fn seed(segment: u32, offset: u64) -> u32 {
    segment.wrapping_mul(0x9e37_79b1) ^ (offset / ALIGNMENT) as u32
}

pub(super) fn encode_segment_header(
    segment: u32,
    first_sequence: u64,
    length: u64,
) -> [u8; SEGMENT_HEADER_BYTES] {
    let mut bytes = [0; SEGMENT_HEADER_BYTES];
    bytes[..8].copy_from_slice(&SEGMENT_MAGIC);
    bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
    bytes[12..16].copy_from_slice(&segment.to_le_bytes());
    bytes[16..24].copy_from_slice(&first_sequence.to_le_bytes());
    bytes[24..32].copy_from_slice(&length.to_le_bytes());
    let crc = crc32fast::hash(&bytes[..60]);
    bytes[60..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

pub(super) enum HeaderError {
    Version(u32),
    Damaged(&'static str),
}

/// Returns the first sequence number and the minimum file length.
pub(super) fn decode_segment_header(
    bytes: &[u8; SEGMENT_HEADER_BYTES],
    segment: u32,
) -> Result<(u64, u64), HeaderError> {
    if crc32fast::hash(&bytes[..60]) != u32_at(bytes, 60) {
        return Err(HeaderError::Damaged("the checksum of the segment's header does not match"));
    }
    if bytes[..8] != SEGMENT_MAGIC {
        return Err(HeaderError::Damaged("this is not a log segment"));
    }
    match u32_at(bytes, 8) {
        VERSION => {}
        version => return Err(HeaderError::Version(version)),
    }
    if u32_at(bytes, 12) != segment {
        return Err(HeaderError::Damaged("the segment's header does not match its file name"));
    }
    Ok((u64_at(bytes, 16), u64_at(bytes, 24)))
}

pub(super) fn encode_group_header(
    bytes: &mut [u8],
    magic: u32,
    header: &GroupHeader,
    segment: u32,
    offset: u64,
) {
    bytes[..4].copy_from_slice(&magic.to_le_bytes());
    bytes[8..16].copy_from_slice(&header.sequence.to_le_bytes());
    bytes[16..24].copy_from_slice(&header.durable.to_le_bytes());
    bytes[24..28].copy_from_slice(&header.generation.to_le_bytes());
    bytes[28..32].copy_from_slice(&header.records.to_le_bytes());
    bytes[32..40].copy_from_slice(&header.length.to_le_bytes());
    let crc = checksum(segment, offset, &bytes[8..GROUP_HEADER_BYTES]);
    bytes[4..8].copy_from_slice(&crc.to_le_bytes());
}

/// `None` unless a header with this `magic` is valid at this location.
pub(super) fn decode_group_header(
    bytes: &[u8],
    magic: u32,
    segment: u32,
    offset: u64,
) -> Option<GroupHeader> {
    if bytes.len() < GROUP_HEADER_BYTES || u32_at(bytes, 0) != magic {
        return None;
    }
    if checksum(segment, offset, &bytes[8..GROUP_HEADER_BYTES]) != u32_at(bytes, 4) {
        return None;
    }
    Some(GroupHeader {
        sequence: u64_at(bytes, 8),
        durable: u64_at(bytes, 16),
        generation: u32_at(bytes, 24),
        records: u32_at(bytes, 28),
        length: u64_at(bytes, 32),
    })
}

pub(super) fn encode_record(buffer: &mut Vec<u8>, header: &RecordHeader, payload: &[u8], location: Location) {
    let at = buffer.len();
    let length = u32::try_from(payload.len()).expect("payloads are below 4 GiB");
    let mut head = [0; RECORD_HEADER_BYTES];
    head[4..8].copy_from_slice(&length.to_le_bytes());
    head[8..12].copy_from_slice(&header.partition.to_le_bytes());
    head[12] = header.kind as u8;
    head[13] = header.entry_kind;
    head[16..24].copy_from_slice(&header.position.to_le_bytes());
    head[24..32].copy_from_slice(&header.epoch.to_le_bytes());
    buffer.extend_from_slice(&head);
    buffer.extend_from_slice(payload);
    let crc = checksum(location.segment, location.offset(), &buffer[at + 4..]);
    buffer[at..at + 4].copy_from_slice(&crc.to_le_bytes());
    buffer.resize(at + record_bytes(payload.len()) as usize, 0);
}

/// Unvalidated.
fn payload_bytes(bytes: &[u8]) -> usize {
    u32_at(bytes, 4) as usize
}

/// Returns the header and the length of the payload, which starts at [`RECORD_HEADER_BYTES`].
pub(super) fn decode_record(
    bytes: &[u8],
    segment: u32,
    offset: u64,
) -> Result<(RecordHeader, usize), &'static str> {
    if bytes.len() < RECORD_HEADER_BYTES {
        return Err("the record is truncated");
    }
    let length = payload_bytes(bytes);
    if record_bytes(length) > bytes.len() as u64 {
        return Err("the record's length is wrong");
    }
    let end = RECORD_HEADER_BYTES + length;
    if checksum(segment, offset, &bytes[4..end]) != u32_at(bytes, 0) {
        return Err("the record's checksum does not match");
    }
    let kind = Kind::from_byte(bytes[12]).ok_or("the record is of an unknown kind")?;
    let header = RecordHeader {
        kind,
        entry_kind: bytes[13],
        partition: u32_at(bytes, 8),
        position: u64_at(bytes, 16),
        epoch: u64_at(bytes, 24),
    };
    Ok((header, length))
}

/// Calls `each` for every record, with the range of its payload in `body`. Stops at the first corrupt record,
/// and returns its segment offset and the reason.
pub(super) fn decode_group(
    group: &GroupHeader,
    body: &[u8],
    segment: u32,
    offset: u64,
    mut each: impl FnMut(RecordHeader, Location, std::ops::Range<usize>),
) -> Result<(), (u64, &'static str)> {
    let mut at = 0;
    for _ in 0..group.records {
        let record_offset = offset + (GROUP_HEADER_BYTES + at) as u64;
        let (header, length) =
            decode_record(&body[at..], segment, record_offset).map_err(|reason| (record_offset, reason))?;
        each(
            header,
            Location::new(segment, record_offset, record_bytes(length)),
            at + RECORD_HEADER_BYTES..at + RECORD_HEADER_BYTES + length,
        );
        at += record_bytes(length) as usize;
    }
    if at == body.len() { Ok(()) } else { Err((offset, "the group is longer than its records")) }
}

/// Encodes a group in parts. A small group has only one.
#[derive(Debug, Default)]
pub(super) struct GroupEncoder {
    pub buffer: Vec<u8>,
    segment: u32,
    /// Segment offset of the part in `buffer`.
    pub offset: u64,
}

impl GroupEncoder {
    pub fn begin(&mut self, header: &GroupHeader, segment: u32, offset: u64) {
        self.buffer.clear();
        self.buffer.resize(GROUP_HEADER_BYTES, 0);
        encode_group_header(&mut self.buffer, GROUP_MAGIC, header, segment, offset);
        (self.segment, self.offset) = (segment, offset);
    }

    pub fn push(&mut self, header: &RecordHeader, payload: &[u8]) -> Location {
        let offset = self.offset + self.buffer.len() as u64;
        let location = Location::new(self.segment, offset, record_bytes(payload.len()));
        encode_record(&mut self.buffer, header, payload, location);
        location
    }

    /// Call after the buffer has been written.
    pub fn next_part(&mut self) {
        self.offset += self.buffer.len() as u64;
        self.buffer.clear();
    }
}

#[derive(Debug, Default)]
pub(crate) struct SegmentLayout {
    segment: u32,
    next_sequence: u64,
    generation: u32,
    /// The records left in the current group.
    records: u32,
}

impl SegmentLayout {
    pub fn new(segment: u32) -> SegmentLayout {
        SegmentLayout { segment, ..SegmentLayout::default() }
    }
}

impl Layout for SegmentLayout {
    fn part(&mut self, offset: u64, head: &[u8; HEAD_BYTES]) -> Result<Part, &'static str> {
        if offset == 0 {
            (self.next_sequence, _) =
                decode_segment_header(head, self.segment).map_err(|_| "the segment's header is not valid")?;
            return Ok(Part::header(FIRST_GROUP as usize));
        }
        if self.records == 0 {
            let group = decode_group_header(head, GROUP_MAGIC, self.segment, offset)
                .filter(|group| group.sequence == self.next_sequence && group.generation >= self.generation)
                .ok_or("the group's header is not valid")?;
            self.next_sequence += 1;
            (self.generation, self.records) = (group.generation, group.records);
            return Ok(Part::header(GROUP_HEADER_BYTES));
        }
        self.records -= 1;
        let payload = payload_bytes(head);
        Ok(Part {
            length: record_bytes(payload),
            summed: 4..RECORD_HEADER_BYTES as u64 + payload as u64,
            seed: seed(self.segment, offset),
            crc: u32_at(head, 0),
        })
    }
}
