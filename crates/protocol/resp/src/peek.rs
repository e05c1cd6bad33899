//! Reads a request in place, without allocating or consuming it.

use crate::Limits;
use crate::line::{self, Length};

/// The arguments of a request, including its name. Accepts only what the request decoder would.
#[derive(Debug)]
pub struct PeekedRequest<'a> {
    bytes: &'a [u8],
    limits: &'a Limits,
    position: usize,
    missing: usize,
}

impl<'a> PeekedRequest<'a> {
    /// Reads the header at the start of `bytes`.
    #[inline]
    pub fn new(bytes: &'a [u8], limits: &'a Limits) -> Option<Self> {
        let mut request = PeekedRequest { bytes, limits, position: 0, missing: 0 };
        (request.missing, request.position) = request.header(b'*', limits.arguments)?;
        Some(request)
    }

    /// The request's length, once all its arguments have been taken.
    #[inline]
    pub fn end(&self) -> Option<usize> {
        (self.missing == 0 && self.position <= self.limits.request_bytes).then_some(self.position)
    }

    #[inline(always)]
    fn header(&self, marker: u8, max: usize) -> Option<(usize, usize)> {
        self.bytes.get(self.position).filter(|first| **first == marker)?;
        // The longest number that matters, which spares the search through a long line.
        match line::length(self.bytes, self.position, &mut 0, self.limits.inline_bytes.min(20)) {
            Length::Parsed(number, next) => {
                Some((usize::try_from(number).ok().filter(|number| *number <= max)?, next))
            }
            _ => None,
        }
    }
}

impl<'a> Iterator for PeekedRequest<'a> {
    type Item = &'a [u8];

    /// Also ends at an incomplete or malformed argument.
    #[inline(always)]
    fn next(&mut self) -> Option<&'a [u8]> {
        let missing = self.missing.checked_sub(1)?;
        let (length, begin) = self.header(b'$', self.limits.bulk_bytes)?;
        let end = begin.checked_add(length)?.checked_add(2)?;
        let argument = self.bytes.get(begin..end)?.strip_suffix(b"\r\n")?;
        (self.position, self.missing) = (end, missing);
        Some(argument)
    }
}

/// If `bytes` begin with the command `name` and exactly `N` arguments, returns those and the request's
/// length.
#[inline]
pub fn peek_request<'a, const N: usize>(
    bytes: &'a [u8],
    name: &[u8],
    limits: &'a Limits,
) -> Option<([&'a [u8]; N], usize)> {
    let mut request = PeekedRequest::new(bytes, limits).filter(|request| request.missing == N + 1)?;
    request.next().filter(|first| first.eq_ignore_ascii_case(name))?;
    Some((std::array::from_fn(|_| request.next().unwrap_or_default()), request.end()?))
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
