//! Unsigned LEB128 integers, and a reader that decodes this crate's formats without trusting any length.

use bytes::BufMut;

use crate::errors::Malformed;

const MAX_BYTES: usize = 10;

#[inline(always)]
pub(crate) fn put(out: &mut impl BufMut, number: u64) {
    match number {
        ..0x80 => out.put_u8(number as u8),
        0x80..0x4000 => out.put_slice(&[number as u8 | 0x80, (number >> 7) as u8]),
        _ => put_long(out, number),
    }
}

fn put_long(out: &mut impl BufMut, mut number: u64) {
    // Write in one call, because the buffer checks its capacity on every call.
    let (mut bytes, mut length) = ([0; MAX_BYTES], 0);
    while number >= 0x80 {
        bytes[length] = (number as u8) | 0x80;
        number >>= 7;
        length += 1;
    }
    bytes[length] = number as u8;
    out.put_slice(&bytes[..=length]);
}

pub(crate) fn length(number: u64) -> usize {
    (u64::BITS - (number | 1).leading_zeros()).div_ceil(7) as usize
}

#[derive(Clone, Debug)]
pub(crate) struct Reader<'a> {
    bytes: &'a [u8],
}

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Reader { bytes }
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub fn remaining(&self) -> usize {
        self.bytes.len()
    }

    pub fn rest(&self) -> &'a [u8] {
        self.bytes
    }

    pub fn byte(&mut self) -> Result<u8, Malformed> {
        let (&first, rest) = self.bytes.split_first().ok_or(Malformed("unexpected end of input"))?;
        self.bytes = rest;
        Ok(first)
    }

    pub fn take(&mut self, length: usize) -> Result<&'a [u8], Malformed> {
        let (taken, rest) =
            self.bytes.split_at_checked(length).ok_or(Malformed("length exceeds the remaining input"))?;
        self.bytes = rest;
        Ok(taken)
    }

    pub fn u64_le(&mut self) -> Result<u64, Malformed> {
        let mut number = [0; 8];
        number.copy_from_slice(self.take(8)?);
        Ok(u64::from_le_bytes(number))
    }

    #[inline(always)]
    pub fn varint(&mut self) -> Result<u64, Malformed> {
        let number;
        (number, self.bytes) = match self.bytes {
            [low @ ..0x80, rest @ ..] => (u64::from(*low), rest),
            [low, high @ ..0x80, rest @ ..] => (u64::from(low & 0x7f) | u64::from(*high) << 7, rest),
            _ => return self.long_varint(),
        };
        Ok(number)
    }

    fn long_varint(&mut self) -> Result<u64, Malformed> {
        // Usually at least `MAX_BYTES` remain, so no bounds checks are needed.
        if let Some(bytes) = self.bytes.first_chunk::<MAX_BYTES>() {
            let mut number = 0;
            for (index, &byte) in bytes[..MAX_BYTES - 1].iter().enumerate() {
                number |= u64::from(byte & 0x7f) << (7 * index);
                if byte < 0x80 {
                    self.bytes = &self.bytes[index + 1..];
                    return Ok(number);
                }
            }
        }
        let mut number = 0u64;
        for index in 0..MAX_BYTES {
            let byte = self.byte()?;
            let group = u64::from(byte & 0x7f);
            if index == MAX_BYTES - 1 && group > 1 {
                break;
            }
            number |= group << (7 * index);
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(Malformed("varint is too long"))
    }

    /// Reads a length-prefixed byte string.
    #[inline(always)]
    pub fn block(&mut self) -> Result<&'a [u8], Malformed> {
        let length = self.varint()?;
        self.take(usize::try_from(length).map_err(|_| Malformed("length exceeds the remaining input"))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip() {
        for number in [0, 1, 127, 128, 300, 1 << 32, (1 << 63) - 1, 1 << 63, u64::MAX - 1, u64::MAX] {
            let mut bytes = Vec::new();
            put(&mut bytes, number);
            assert_eq!(length(number), bytes.len());
            // Vary the trailing bytes to cover the path without bounds checks too.
            for trailing in [0, 1, MAX_BYTES] {
                bytes.resize(length(number) + trailing, 0xff);
                let mut reader = Reader::new(&bytes);
                assert_eq!((reader.varint(), reader.remaining()), (Ok(number), trailing));
            }
        }
    }

    #[test]
    fn malformed_input_is_rejected() {
        assert!(Reader::new(&[0xff; 10]).varint().is_err(), "more than 64 bits");
        assert!(Reader::new(&[0xff; 11]).varint().is_err(), "more than ten bytes");
        assert!(Reader::new(&[0x80]).varint().is_err(), "truncated");
        assert!(Reader::new(&[0xff, 0xff, 0xff, 0xff, 0x0f, 1]).block().is_err(), "claims 4 GiB");
    }
}
