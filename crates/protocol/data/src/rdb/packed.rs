//! Decoders for the compact RDB encodings (listpack, ziplist, zipmap, intset) and for LZF-compressed strings.
//! Entries are passed to a callback one at a time, because a few bytes can encode very many.

use bytes::Bytes;

pub type DecodeError = &'static str;

const TRUNCATED: DecodeError = "a truncated packed collection";

/// An `Err` stops decoding.
pub type EntryVisitor<'e> = &'e mut dyn FnMut(Bytes) -> Result<(), DecodeError>;

struct Rest<'a>(&'a [u8]);

impl<'a> Rest<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], DecodeError> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or(TRUNCATED)?;
        self.0 = rest;
        Ok(taken)
    }

    fn byte(&mut self) -> Result<u8, DecodeError> {
        self.take(1).map(|byte| byte[0])
    }

    /// Reads a signed little-endian integer of `bytes` bytes.
    fn number(&mut self, bytes: usize) -> Result<i64, DecodeError> {
        let taken = self.take(bytes)?;
        let negative = taken.last().is_some_and(|last| last & 0x80 != 0);
        let mut extended = if negative { [0xff; 8] } else { [0; 8] };
        extended[..bytes].copy_from_slice(taken);
        Ok(i64::from_le_bytes(extended))
    }

    fn text(&mut self, bytes: usize) -> Result<Bytes, DecodeError> {
        self.take(bytes).map(Bytes::copy_from_slice)
    }
}

fn digits(number: i64) -> Bytes {
    Bytes::from(number.to_string())
}

pub fn listpack(bytes: &[u8], visit: EntryVisitor<'_>) -> Result<(), DecodeError> {
    let mut rest = Rest(bytes);
    rest.take(4 + 2)?;
    loop {
        let before = rest.0.len();
        let first = rest.byte()?;
        let entry = match first {
            0xff => return Ok(()),
            0x00..=0x7f => digits(i64::from(first)),
            0x80..=0xbf => rest.text(usize::from(first & 0x3f))?,
            0xc0..=0xdf => {
                let number = i64::from(first & 0x1f) << 8 | i64::from(rest.byte()?);
                digits(if number >= 1 << 12 { number - (1 << 13) } else { number })
            }
            0xe0..=0xef => {
                let length = usize::from(first & 0x0f) << 8 | usize::from(rest.byte()?);
                rest.text(length)?
            }
            0xf0 => {
                let length = usize::try_from(rest.number(4)? & 0xffff_ffff).map_err(|_| TRUNCATED)?;
                rest.text(length)?
            }
            0xf1 => digits(rest.number(2)?),
            0xf2 => digits(rest.number(3)?),
            0xf3 => digits(rest.number(4)?),
            0xf4 => digits(rest.number(8)?),
            _ => return Err("a listpack entry with an unknown encoding"),
        };
        visit(entry)?;
        // Skip the back-length (seven bits per byte). Its size differs between versions (16383 takes three
        // bytes before Redis 8.8 and Valkey 9.1, and two since), so read until it matches the entry's length.
        let length = before - rest.0.len();
        let mut back_length = 0;
        for _ in 0..5 {
            back_length = back_length << 7 | usize::from(rest.byte()? & 0x7f);
            if back_length == length {
                break;
            }
        }
        if back_length != length {
            return Err("a listpack entry with a wrong back-length");
        }
    }
}

pub fn ziplist(bytes: &[u8], visit: EntryVisitor<'_>) -> Result<(), DecodeError> {
    let mut rest = Rest(bytes);
    rest.take(4 + 4 + 2)?;
    loop {
        // The length of the previous entry.
        match rest.byte()? {
            0xff => return Ok(()),
            0xfe => drop(rest.take(4)?),
            _ => {}
        }
        let first = rest.byte()?;
        visit(match first {
            0x00..=0x3f => rest.text(usize::from(first))?,
            0x40..=0x7f => {
                let length = usize::from(first & 0x3f) << 8 | usize::from(rest.byte()?);
                rest.text(length)?
            }
            0x80 => {
                let length = rest.take(4)?.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
                rest.text(length)?
            }
            0xc0 => digits(rest.number(2)?),
            0xd0 => digits(rest.number(4)?),
            0xe0 => digits(rest.number(8)?),
            0xf0 => digits(rest.number(3)?),
            0xfe => digits(rest.number(1)?),
            0xf1..=0xfd => digits(i64::from(first & 0x0f) - 1),
            _ => return Err("a ziplist entry with an unknown encoding"),
        })?;
    }
}

/// The hashes of Redis before 2.6: alternating fields and values.
pub fn zipmap(bytes: &[u8], visit: EntryVisitor<'_>) -> Result<(), DecodeError> {
    let mut rest = Rest(bytes);
    rest.take(1)?;
    let length = |rest: &mut Rest<'_>| match rest.byte()? {
        0xff => Ok(None),
        0xfe => rest.number(4).map(|length| Some(length as u32 as usize)),
        length => Ok(Some(usize::from(length))),
    };
    while let Some(field_bytes) = length(&mut rest)? {
        visit(rest.text(field_bytes)?)?;
        let (value_bytes, unused_bytes) = (length(&mut rest)?.ok_or(TRUNCATED)?, rest.byte()?);
        visit(rest.text(value_bytes)?)?;
        rest.take(unused_bytes.into())?;
    }
    Ok(())
}

pub fn intset(bytes: &[u8], visit: EntryVisitor<'_>) -> Result<(), DecodeError> {
    let mut rest = Rest(bytes);
    let width = rest.number(4)?;
    let count = rest.number(4)? & 0xffff_ffff;
    let width = match width {
        2 | 4 | 8 => width as usize,
        _ => return Err("an intset with an unknown width"),
    };
    (0..count).try_for_each(|_| visit(digits(rest.number(width)?)))
}

/// The output must have exactly `length` bytes.
pub fn lzf(packed: &[u8], length: usize) -> Result<Vec<u8>, DecodeError> {
    let (mut rest, mut plain) = (Rest(packed), Vec::new());
    while plain.len() < length {
        let control = usize::from(rest.byte()?);
        if control < 32 {
            plain.extend_from_slice(rest.take(control + 1)?);
            continue;
        }
        let mut run = control >> 5;
        if run == 7 {
            run += usize::from(rest.byte()?);
        }
        let back = ((control & 0x1f) << 8 | usize::from(rest.byte()?)) + 1;
        let from =
            plain.len().checked_sub(back).ok_or("a compressed string with an out-of-range back-reference")?;
        for index in from..from + run + 2 {
            plain.push(plain[index]);
        }
    }
    if plain.len() == length {
        Ok(plain)
    } else {
        Err("a compressed string that exceeds its declared length")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Decoder = fn(&[u8], EntryVisitor<'_>) -> Result<(), DecodeError>;

    fn read(decode: Decoder, bytes: &[u8]) -> Result<Vec<String>, DecodeError> {
        let mut entries = Vec::new();
        decode(bytes, &mut |entry| {
            entries.push(String::from_utf8_lossy(&entry).into_owned());
            Ok(())
        })?;
        Ok(entries)
    }

    fn texts(decode: Decoder, bytes: &[u8]) -> Vec<String> {
        read(decode, bytes).expect("well formed")
    }

    #[test]
    fn all_entry_encodings_decode() {
        let long = "x".repeat(200);
        let pack = [
            &[0; 6][..],
            b"\x05\x01\x83abc\x04\xdf\xff\x02",
            &[&b"\xe0\xc8"[..], long.as_bytes(), b"\x01\xca"].concat(),
            b"\xf0\x02\x00\x00\x00hi\x07\xf1\x00\x80\x03\xf2\xff\xff\xff\x04\xf3\x00\x00\x01\x00\x05",
            b"\xf4\xff\xff\xff\xff\xff\xff\xff\x7f\x09\xff",
        ]
        .concat();
        let expected = ["5", "abc", "-1", &long, "hi", "-32768", "-1", "65536", "9223372036854775807"];
        assert_eq!(texts(listpack, &pack), expected);
        let list = [
            &[0; 10][..],
            b"\x00\x03abc\x05\x40\xc8",
            long.as_bytes(),
            b"\xfe\x00\x00\x00\x00\x80\x00\x00\x00\x02hi\x00\xc0\x00\x80\x04\xd0\x00\x00\x01\x00\x06\xf0\xff\xff\xff\x05\xfe\xfe\x03\xf1\x02\xfd\xff",
        ]
        .concat();
        assert_eq!(texts(ziplist, &list), ["abc", &long, "hi", "-32768", "65536", "-1", "-2", "0", "12"]);
        assert_eq!(texts(intset, b"\x02\0\0\0\x02\0\0\0\xff\xff\x05\0"), ["-1", "5"]);
    }

    #[test]
    fn back_lengths_of_all_versions_are_accepted() {
        // The encodings of Redis 7.0, and of Redis 8.8 and Valkey 9.1.
        let back_lengths: [(usize, &[u8]); 4] = [
            (16_382, b"\x7f\xfe"),
            (16_383, b"\x00\xff\xff"),
            (16_383, b"\x7f\xff"),
            (16_384, b"\x01\x80\x80"),
        ];
        for (length, back_length) in back_lengths {
            let text = "x".repeat(length - 5);
            let size = (text.len() as u32).to_le_bytes();
            let pack =
                [&[0; 6], &b"\xf0"[..], &size, text.as_bytes(), back_length, b"\x81a\x02\xff"].concat();
            assert_eq!(texts(listpack, &pack), [&text, "a"], "{back_length:x?}");
        }
        assert!(read(listpack, b"\0\0\0\0\0\0\x81a\x03\x81b\x02\xff").is_err(), "the back-length is wrong");
    }

    #[test]
    fn corrupt_input_is_rejected() {
        for length in 0..12 {
            assert!(read(intset, &b"\x02\0\0\0\x02\0\0\0\xff\xff\x05\0"[..length]).is_err());
            assert!(read(listpack, &b"\0\0\0\0\0\0\x85abcde\x06"[..length]).is_err());
            assert!(read(ziplist, &b"\0\0\0\0\0\0\0\0\0\0\x00\x01a"[..length]).is_err());
        }
        assert!(read(intset, b"\x03\0\0\0\x00\0\0\0").is_err());
        assert!(read(listpack, b"\0\0\0\0\0\0\xf5\x01\xff").is_err());
        assert!(read(listpack, b"\0\0\0\0\0\0\xf0\xff\xff\xff\xff\xff").is_err());
        assert!(read(ziplist, b"\0\0\0\0\0\0\0\0\0\0\x00\x81\xff").is_err());
    }
}
