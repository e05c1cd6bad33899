//! Frames: records and the times of cuts as one byte sequence, divided into chunks.
//!
//! A record may span chunks. That keeps the size of an object bounded whatever the size of a value.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};

use crate::format::DecodeError;

/// The most bytes in a chunk. Part of the format: readers refuse larger ones.
pub const CHUNK_BYTES: usize = 4 << 20;
/// Followed by the record's length and the record.
const RECORD: u8 = 1;
/// Followed by the time of the cut that the previous record made.
const CUT: u8 = 2;
/// The kind and a little-endian `u64`.
const HEADER_BYTES: usize = 9;
/// Once this much of a record has arrived, address space is reserved for the rest, because a buffer that
/// grows is in memory twice.
const LARGE_RECORD_BYTES: usize = 2 * CHUNK_BYTES;
/// The size of the largest request.
const MAX_RESERVED_BYTES: u64 = 1 << 30;

/// The content of one object.
#[derive(Debug, Default, PartialEq)]
pub struct Chunk {
    pub bytes: Vec<u8>,
    /// The time of the last cut whose frame ends in this chunk.
    pub cut_ms: Option<u64>,
}

#[derive(Debug, Default)]
pub struct Encoder {
    full: VecDeque<Chunk>,
    open: Chunk,
}

impl Encoder {
    pub fn record(&mut self, record: &[u8]) {
        self.header(RECORD, record.len() as u64);
        self.append(record);
    }

    pub fn cut(&mut self, time_ms: u64) {
        self.header(CUT, time_ms);
        self.open.cut_ms = Some(time_ms);
    }

    /// Whether flushing now would make a new restore point.
    pub fn has_cut(&self) -> bool {
        self.open.cut_ms.is_some()
    }

    /// Ends the current chunk before it is full.
    pub fn flush(&mut self) {
        if !self.open.bytes.is_empty() {
            self.full.push_back(std::mem::take(&mut self.open));
        }
    }

    pub fn next_chunk(&mut self) -> Option<Chunk> {
        self.full.pop_front()
    }

    fn header(&mut self, kind: u8, number: u64) {
        self.append(&[kind]);
        self.append(&number.to_le_bytes());
    }

    fn append(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.open.bytes.len() == CHUNK_BYTES {
                self.flush();
            }
            let (head, tail) = bytes.split_at(bytes.len().min(CHUNK_BYTES - self.open.bytes.len()));
            self.open.bytes.extend_from_slice(head);
            bytes = tail;
        }
    }
}

#[derive(Debug, PartialEq)]
pub enum Frame {
    Record(Bytes),
    Cut { time_ms: u64 },
}

/// Uses memory only for bytes that have arrived, never for a claimed length.
#[derive(Debug, Default)]
pub struct Decoder(BytesMut);

impl Decoder {
    pub fn feed(&mut self, chunk: &[u8]) {
        self.0.extend_from_slice(chunk);
    }

    /// `None` if the next frame continues in a later chunk.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, DecodeError> {
        let Some(mut header) = self.0.get(..HEADER_BYTES) else { return Ok(None) };
        match (header.get_u8(), header.get_u64_le()) {
            (CUT, time_ms) => {
                self.0.advance(HEADER_BYTES);
                Ok(Some(Frame::Cut { time_ms }))
            }
            (RECORD, length) if length > (self.0.len() - HEADER_BYTES) as u64 => {
                if self.0.len() > LARGE_RECORD_BYTES {
                    let capacity = HEADER_BYTES + length.min(MAX_RESERVED_BYTES) as usize + CHUNK_BYTES;
                    self.0.reserve(capacity.saturating_sub(self.0.len()));
                }
                Ok(None)
            }
            (RECORD, length) => {
                self.0.advance(HEADER_BYTES);
                let record = self.0.split_to(length as usize).freeze();
                if record.len() > LARGE_RECORD_BYTES {
                    // The rest would keep the record's memory allocated.
                    self.0 = BytesMut::from(&self.0[..]);
                }
                Ok(Some(Frame::Record(record)))
            }
            (kind, _) => Err(DecodeError::Damaged(format!("a frame has the unknown kind {kind}"))),
        }
    }
}
