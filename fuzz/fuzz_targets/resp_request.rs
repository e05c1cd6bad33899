//! Fuzzes the request decoder: it must not panic, and chunking must not affect the result.
#![no_main]

use bytes::{Bytes, BytesMut};
use consort_resp::{Limits, ProtocolError, RequestDecoder, encode_request};
use libfuzzer_sys::fuzz_target;

const LIMITS: Limits =
    Limits { bulk_bytes: 1 << 20, arguments: 1 << 10, inline_bytes: 256, request_bytes: 1 << 20, nesting: 8 };

fn decode(input: &[u8], piece: usize) -> (Vec<Vec<Bytes>>, Option<ProtocolError>) {
    let mut decoder = RequestDecoder::new(LIMITS);
    let mut buffer = BytesMut::new();
    let mut commands = Vec::new();
    for piece in input.chunks(piece) {
        buffer.extend_from_slice(piece);
        loop {
            match decoder.decode(&mut buffer) {
                Ok(Some(command)) => commands.push(command),
                Ok(None) => break,
                Err(error) => return (commands, Some(error)),
            }
        }
    }
    (commands, None)
}

fuzz_target!(|data: &[u8]| {
    let Some((&piece, input)) = data.split_first() else { return };
    let whole = decode(input, usize::MAX);
    assert_eq!(decode(input, usize::from(piece) + 1), whole);
    let mut again = BytesMut::new();
    for command in &whole.0 {
        encode_request(command, &mut again);
    }
    // A maximum-length argument may exceed the request limit once it is re-encoded with its header.
    if again.len() <= LIMITS.request_bytes {
        assert_eq!(decode(&again, usize::MAX), (whole.0, None));
    }
});
