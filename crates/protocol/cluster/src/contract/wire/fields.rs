//! Encoding of the fields in a frame.
//!
//! - *number*: a little-endian base-128 varint (7 bits per byte, top bit set if more follow) below 2^62, for
//!   terms, indexes, rounds and counts. The bound keeps sums of untrusted values from overflowing.
//! - *word*: 8 bytes little-endian, any value, for node ids, incarnations and positions.
//! - *bytes*: the length as a number, then the bytes.
//! - *cursor*: the position as a word, then an optional pair of bytes: the key whose value the cursor is
//!   inside, and the position in that value.
//! - *option*: a 0 byte, or a 1 byte followed by the field.

use bytes::{BufMut, Bytes, BytesMut};
use consort_types::{NodeId, PartitionId};

use super::Malformed;

const NUMBER_LIMIT: u64 = 1 << 62;

pub(super) fn put_number(out: &mut BytesMut, mut number: u64) {
    #[cfg(feature = "planted-bugs")]
    assert!(number < NUMBER_LIMIT, "{number} is too large for a number field");
    while number >= 0x80 {
        out.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8(number as u8);
}

pub(super) fn put_position(out: &mut BytesMut, position: consort_data::Position) {
    out.put_u64_le(position);
}

pub(super) fn put_cursor(out: &mut BytesMut, cursor: &consort_data::Cursor) {
    put_position(out, cursor.position);
    put_option(out, cursor.within.as_ref(), |out, (key, inner)| {
        put_bytes(out, key);
        put_bytes(out, inner);
    });
}

pub(super) fn put_bytes(out: &mut BytesMut, bytes: &Bytes) {
    put_number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

pub(super) fn put_flag(out: &mut BytesMut, flag: bool) {
    out.put_u8(u8::from(flag));
}

pub(super) fn put_option<T>(out: &mut BytesMut, value: Option<T>, put: impl FnOnce(&mut BytesMut, T)) {
    put_flag(out, value.is_some());
    if let Some(value) = value {
        put(out, value);
    }
}

pub(super) struct Reader {
    frame: Bytes,
    offset: usize,
}

impl Reader {
    pub fn new(frame: Bytes) -> Reader {
        Reader { frame, offset: 0 }
    }

    pub fn is_empty(&self) -> bool {
        self.offset == self.frame.len()
    }

    pub fn byte(&mut self) -> Result<u8, Malformed> {
        let byte = *self.frame.get(self.offset).ok_or(Malformed("truncated frame"))?;
        self.offset += 1;
        Ok(byte)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let rest = self.frame.get(self.offset..).unwrap_or_default();
        let array = *rest.first_chunk().ok_or(Malformed("truncated frame"))?;
        self.offset += N;
        Ok(array)
    }

    pub fn number(&mut self) -> Result<u64, Malformed> {
        let mut number = 0u64;
        for shift in (0..63).step_by(7) {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return if number < NUMBER_LIMIT { Ok(number) } else { Err(Malformed("number too large")) };
            }
        }
        Err(Malformed("number too long"))
    }

    pub fn number_u32(&mut self) -> Result<u32, Malformed> {
        u32::try_from(self.number()?).map_err(|_| Malformed("number too large"))
    }

    pub fn word(&mut self) -> Result<u64, Malformed> {
        self.array().map(u64::from_le_bytes)
    }

    pub fn long_word(&mut self) -> Result<u128, Malformed> {
        self.array().map(u128::from_le_bytes)
    }

    pub fn flag(&mut self) -> Result<bool, Malformed> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed("invalid boolean")),
        }
    }

    pub fn bytes(&mut self) -> Result<Bytes, Malformed> {
        let length = usize::try_from(self.number()?).map_err(|_| Malformed("number too large"))?;
        let end = self.offset.checked_add(length).filter(|&end| end <= self.frame.len());
        let end = end.ok_or(Malformed("truncated frame"))?;
        let bytes = self.frame.slice(self.offset..end);
        self.offset = end;
        Ok(bytes)
    }

    pub fn option<T>(
        &mut self,
        field: impl FnOnce(&mut Reader) -> Result<T, Malformed>,
    ) -> Result<Option<T>, Malformed> {
        if self.flag()? { field(self).map(Some) } else { Ok(None) }
    }

    pub fn cursor(&mut self) -> Result<consort_data::Cursor, Malformed> {
        let position = self.word()?;
        let within = self.option(|reader| Ok((reader.bytes()?, reader.bytes()?)))?;
        Ok(consort_data::Cursor { position, within })
    }

    pub fn partition(&mut self) -> Result<PartitionId, Malformed> {
        self.number_u32().map(PartitionId)
    }

    pub fn node(&mut self) -> Result<NodeId, Malformed> {
        self.word().map(NodeId)
    }
}
