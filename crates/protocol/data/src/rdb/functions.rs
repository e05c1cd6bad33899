//! The payload of `FUNCTION DUMP` and `FUNCTION RESTORE`, in Redis' format so that libraries can move between
//! the two.

use bytes::{BufMut, Bytes};

use super::{FOOTER_BYTES, Input, checksum, complete, opcode};

/// The first RDB version with libraries, for the widest compatibility.
const VERSION: u16 = 10;
/// The maximum library size, whatever length a dump declares.
const MAX_LIBRARY_BYTES: usize = 1 << 20;

pub fn dump<'t>(texts: impl Iterator<Item = &'t Bytes>) -> Bytes {
    let mut out = Vec::new();
    for text in texts {
        out.push(opcode::FUNCTION);
        out.push(0x80);
        out.put_u32(text.len() as u32);
        out.extend_from_slice(text);
    }
    out.put_u16_le(VERSION);
    out.put_u64_le(checksum(&out));
    Bytes::from(out)
}

/// Parses library sources; `None` if the payload is damaged or of another kind.
pub fn read(bytes: &[u8]) -> Option<Vec<Bytes>> {
    let (body, sum) = bytes.split_last_chunk::<8>()?;
    let sum = u64::from_le_bytes(*sum);
    // Redis writes zero if checksums are disabled.
    if bytes.len() < FOOTER_BYTES || (sum != 0 && sum != checksum(body)) {
        return None;
    }
    let (mut input, mut texts) = (Input::new(Bytes::copy_from_slice(&body[..body.len() - 2])), Vec::new());
    while let Ok(code) = complete(input.byte()) {
        if code != opcode::FUNCTION {
            return None;
        }
        texts.push(Bytes::copy_from_slice(&complete(input.string_up_to(MAX_LIBRARY_BYTES)).ok()?));
    }
    Some(texts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_payload_is_refused() {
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
