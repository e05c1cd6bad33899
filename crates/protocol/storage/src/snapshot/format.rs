//! On-disk format of a snapshot, version 1. Integers are little-endian.
//!
//! ```text
//! header  magic 8, version 4, partition 4, snapshot 8, zeros, crc 4 (at offset 60 in every version)
//! frame   crc 4, kind 4, length 8, sequence 8; then `length` bytes
//! file    header, frames of kind 1 (chunks), one frame of kind 2 (footer), end of file
//! footer  order 8, total crc 4, zeros 4; then the metadata
//! ```
//!
//! A frame's checksum covers the rest of the frame and is seeded with the header's checksum, so frames from
//! another file do not validate. The total is a checksum over all frame checksums. The order matches the file
//! name.

pub(super) const HEADER_BYTES: usize = 64;
pub(super) const FRAME_BYTES: usize = 24;
pub(super) const FOOTER_BYTES: usize = 16;

pub const VERSION: u32 = 1;

const MAGIC: [u8; 8] = *b"CONSNAP\n";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub(super) enum Kind {
    Chunk = 1,
    Footer = 2,
}

/// A frame header.
#[derive(Clone, Copy, Debug)]
pub(super) struct Frame {
    pub crc: u32,
    pub kind: u32,
    pub length: u64,
    pub sequence: u64,
}

pub(super) enum HeaderError {
    Version(u32),
    Damaged(&'static str),
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) | u64::from(u32_at(bytes, at + 4)) << 32
}

/// Returns the file header and the seed for frame checksums.
pub(super) fn encode_header(partition: u32, snapshot: u64) -> ([u8; HEADER_BYTES], u32) {
    let mut bytes = [0; HEADER_BYTES];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
    bytes[12..16].copy_from_slice(&partition.to_le_bytes());
    bytes[16..24].copy_from_slice(&snapshot.to_le_bytes());
    let crc = crc32fast::hash(&bytes[..60]);
    bytes[60..].copy_from_slice(&crc.to_le_bytes());
    (bytes, crc)
}

/// Returns the snapshot number and the seed for frame checksums.
pub(super) fn decode_header(bytes: &[u8; HEADER_BYTES], partition: u32) -> Result<(u64, u32), HeaderError> {
    let crc = crc32fast::hash(&bytes[..60]);
    if crc != u32_at(bytes, 60) {
        return Err(HeaderError::Damaged("the checksum of the header does not match"));
    }
    if bytes[..8] != MAGIC {
        return Err(HeaderError::Damaged("this is not a snapshot"));
    }
    match u32_at(bytes, 8) {
        VERSION => {}
        version => return Err(HeaderError::Version(version)),
    }
    if u32_at(bytes, 12) != partition {
        return Err(HeaderError::Damaged("the header's partition does not match the file name"));
    }
    Ok((u64_at(bytes, 16), crc))
}

fn checksum(seed: u32, head: &[u8], content: &[&[u8]]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed);
    hasher.update(head);
    content.iter().for_each(|bytes| hasher.update(bytes));
    hasher.finalize()
}

/// Returns the frame's header and checksum.
pub(super) fn encode_frame(
    seed: u32,
    kind: Kind,
    sequence: u64,
    content: &[&[u8]],
) -> ([u8; FRAME_BYTES], u32) {
    let length: u64 = content.iter().map(|bytes| bytes.len() as u64).sum();
    let mut head = [0; FRAME_BYTES];
    head[4..8].copy_from_slice(&(kind as u32).to_le_bytes());
    head[8..16].copy_from_slice(&length.to_le_bytes());
    head[16..24].copy_from_slice(&sequence.to_le_bytes());
    let crc = checksum(seed, &head[4..], content);
    head[..4].copy_from_slice(&crc.to_le_bytes());
    (head, crc)
}

/// Does not validate.
pub(super) fn decode_frame(head: &[u8; FRAME_BYTES]) -> Frame {
    Frame { crc: u32_at(head, 0), kind: u32_at(head, 4), length: u64_at(head, 8), sequence: u64_at(head, 16) }
}

pub(super) fn is_intact(seed: u32, head: &[u8; FRAME_BYTES], content: &[u8]) -> bool {
    checksum(seed, &head[4..], &[content]) == u32_at(head, 0)
}

/// Encodes the part of the footer that precedes the metadata.
pub(super) fn encode_footer(order: u64, total: u32) -> [u8; FOOTER_BYTES] {
    let mut bytes = [0; FOOTER_BYTES];
    bytes[..8].copy_from_slice(&order.to_le_bytes());
    bytes[8..12].copy_from_slice(&total.to_le_bytes());
    bytes
}
