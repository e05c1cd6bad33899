//! Recognises a complete request of a known shape in place, without allocating.

use crate::Limits;
use crate::line::{self, Length};

/// If `bytes` begin with the command `name` and exactly `N` arguments, returns those and the request's
/// length. `name` is three upper-case letters. Accepts only what the request decoder would.
#[inline]
pub fn peek_request<'a, const N: usize>(
    bytes: &'a [u8],
    name: &[u8; 3],
    limits: &Limits,
) -> Option<([&'a [u8]; N], usize)> {
    const { assert!(N < 9) };
    let [b'*', count, b'\r', b'\n', b'$', b'3', b'\r', b'\n', a, b, c, b'\r', b'\n'] =
        *bytes.first_chunk()?
    else {
        return None;
    };
    if count != b'1' + N as u8 || [a, b, c].map(|letter| letter & !0x20) != *name {
        return None;
    }
    let (mut arguments, mut position) = ([&bytes[..0]; N], 13);
    for argument in &mut arguments {
        bytes.get(position).filter(|marker| **marker == b'$')?;
        let Length::Parsed(length, begin) = line::length(bytes, position, &mut 0, limits.inline_bytes) else {
            return None;
        };
        let length = usize::try_from(length).ok().filter(|length| *length <= limits.bulk_bytes)?;
        position = begin.checked_add(length)?.checked_add(2)?;
        *argument = bytes.get(begin..position)?.strip_suffix(b"\r\n")?;
    }
    (position <= limits.request_bytes && N < limits.arguments).then_some((arguments, position))
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::RequestDecoder;

    #[test]
    fn agrees_with_the_decoder_on_damaged_and_partial_requests() {
        let limits = Limits { bulk_bytes: 10, ..Limits::default() };
        let request = b"*3\r\n$3\r\nsEt\r\n$1\r\nk\r\n$10\r\n0123\r\n6789\r\n\r\n";
        assert_eq!(peek_request(request, b"SET", &limits), Some(([&b"k"[..], b"0123\r\n6789"], 37)));
        assert!((0..37).all(|end| peek_request::<2>(&request[..end], b"SET", &limits).is_none()));
        for (index, byte) in (0..request.len()).flat_map(|index| (0..=255).map(move |byte| (index, byte))) {
            let mut damaged = *request;
            damaged[index] = byte;
            let Some((arguments, length)) = peek_request::<2>(&damaged, b"SET", &limits) else { continue };
            let mut buffer = BytesMut::from(&damaged[..]);
            let decoded = RequestDecoder::new(limits).decode(&mut buffer).unwrap().unwrap();
            assert!(decoded[0].eq_ignore_ascii_case(b"set") && decoded[1..] == arguments);
            assert_eq!(length, request.len() - buffer.len());
        }
    }
}
