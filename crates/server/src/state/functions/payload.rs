//! Libraries as `FUNCTION DUMP` gives them and `FUNCTION RESTORE` takes them: as Redis writes them, so that they can go from one to the other.

use bytes::{BufMut, Bytes};
use consort_data::rdb::{checksum, take_string};

/// Stands before each library.
const LIBRARY: u8 = 0xf5;
/// Of the format: the first one that has libraries, which all that know any can read.
const VERSION: u16 = 10;
/// No library is longer, whatever a dump says.
const LONGEST: usize = 1 << 20;
/// Behind the libraries: the version, and a checksum of all before that.
const TAIL_BYTES: usize = 2 + 8;

/// These texts.
pub fn dump<'t>(texts: impl Iterator<Item = &'t Bytes>) -> Bytes {
    let mut out = Vec::new();
    for text in texts {
        out.push(LIBRARY);
        out.push(0x80);
        out.put_u32(text.len() as u32);
        out.extend_from_slice(text);
    }
    out.put_u16_le(VERSION);
    out.put_u64_le(checksum(&out));
    Bytes::from(out)
}

/// The texts; `None`: it is damaged, or something else.
pub fn read(bytes: &[u8]) -> Option<Vec<Bytes>> {
    let (body, sum) = bytes.split_last_chunk::<8>()?;
    let sum = u64::from_le_bytes(*sum);
    // Redis writes none if it is told so.
    if bytes.len() < TAIL_BYTES || (sum != 0 && sum != checksum(body)) {
        return None;
    }
    let (mut rest, mut texts) = (&body[..body.len() - 2], Vec::new());
    while let Some((&LIBRARY, behind)) = rest.split_first() {
        rest = behind;
        texts.push(Bytes::from(take_string(&mut rest, LONGEST).ok()?.into_owned()));
    }
    rest.is_empty().then_some(texts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_damaged_is_refused() {
        let texts = ["", "short", &"long ".repeat(9000)].map(|text| Bytes::from(text.to_owned()));
        let dumped = dump(texts.iter());
        assert_eq!(read(&dumped), Some(texts.to_vec()));
        for at in 0..200 {
            let mut damaged = dumped.to_vec();
            damaged[at] ^= 1;
            assert_eq!(read(&damaged), None, "at {at}");
            assert_eq!(read(&dumped[..at]), None, "cut at {at}");
        }
    }
}
