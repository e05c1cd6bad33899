//! The subset of HTTP/2 (RFC 9113) that a gRPC client needs for one known server, without I/O.
//!
//! It is written here rather than taken from a library because the load generator shares the machine with the
//! servers: its CPU use comes out of theirs, and a slow etcd client would bias the comparison in Consort's
//! favour. Each request is one HEADERS and one DATA frame, with header fields that need no compression state.
//! Response headers are not decoded: a successful call has a body, and a failed one does not.

use std::collections::VecDeque;

use bytes::{Buf, BytesMut};

const FRAME_HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;

const SETTING_HEADER_TABLE_SIZE: u16 = 1;
const SETTING_ENABLE_PUSH: u16 = 2;
const SETTING_INITIAL_WINDOW_SIZE: u16 = 4;

const MAX_WINDOW: u32 = (1 << 31) - 1;
const INITIAL_WINDOW: u32 = 65_535;

pub struct Http2 {
    /// The number of requests sent. The next stream id is twice this, plus one.
    sent: u64,
    /// The connection's send window, in bytes.
    window: i64,
    /// The body bytes received since the last `WINDOW_UPDATE`.
    unreported: u32,
    /// The bodies of the open streams, oldest first. A closed stream's slot stays until all older streams are
    /// closed.
    open: VecDeque<Option<Vec<u8>>>,
}

impl Http2 {
    pub fn new() -> Self {
        Http2 { sent: 0, window: i64::from(INITIAL_WINDOW), unreported: 0, open: VecDeque::new() }
    }

    /// Writes the preface, with the largest receive window and no dynamic header table.
    pub fn open(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        let settings = [
            (SETTING_HEADER_TABLE_SIZE, 0),
            (SETTING_ENABLE_PUSH, 0),
            (SETTING_INITIAL_WINDOW_SIZE, MAX_WINDOW),
        ];
        let settings: Vec<u8> = settings
            .iter()
            .flat_map(|(name, value): &(u16, u32)| {
                name.to_be_bytes().into_iter().chain(value.to_be_bytes()).collect::<Vec<u8>>()
            })
            .collect();
        frame(SETTINGS, 0, 0, &settings, out);
        frame(WINDOW_UPDATE, 0, 0, &(MAX_WINDOW - INITIAL_WINDOW).to_be_bytes(), out);
    }

    pub fn request(&mut self, headers: &[u8], body: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        let stream = u32::try_from(self.sent * 2 + 1).map_err(|_| "no streams left".to_string())?;
        self.window -= body.len() as i64;
        if self.window < 0 {
            return Err("the server's flow control is limiting the load".into());
        }
        self.sent += 1;
        self.open.push_back(Some(Vec::new()));
        frame(HEADERS, END_HEADERS, stream, headers, out);
        frame(DATA, END_STREAM, stream, body, out);
        Ok(())
    }

    /// Consumes all complete frames from `input`. When the server closes a stream, its body is appended to
    /// `closed`; it is empty if the call failed.
    pub fn receive(
        &mut self,
        input: &mut BytesMut,
        out: &mut Vec<u8>,
        closed: &mut Vec<Vec<u8>>,
    ) -> Result<(), String> {
        while input.len() >= FRAME_HEADER_BYTES {
            let length = usize::from(input[0]) << 16 | usize::from(input[1]) << 8 | usize::from(input[2]);
            if input.len() < FRAME_HEADER_BYTES + length {
                break;
            }
            let (kind, flags) = (input[3], input[4]);
            let stream = u32::from_be_bytes([input[5] & 0x7f, input[6], input[7], input[8]]);
            input.advance(FRAME_HEADER_BYTES);
            let payload = input.split_to(length);
            self.on_frame(kind, flags, stream, &payload, out, closed)?;
        }
        Ok(())
    }

    fn on_frame(
        &mut self,
        kind: u8,
        flags: u8,
        stream: u32,
        payload: &[u8],
        out: &mut Vec<u8>,
        closed: &mut Vec<Vec<u8>>,
    ) -> Result<(), String> {
        match kind {
            DATA if flags & PADDED != 0 => return Err("padded DATA frames are not supported".into()),
            DATA => {
                self.body(stream)?.extend_from_slice(payload);
                self.update_window(payload.len() as u32, out);
            }
            // A server that finished before seeing the end of the request also resets the stream. Ignore
            // that.
            RST_STREAM if self.body(stream).is_err() && u64::from(stream) < self.sent * 2 => return Ok(()),
            RST_STREAM => self.body(stream)?.clear(),
            SETTINGS if flags & ACK == 0 => frame(SETTINGS, ACK, 0, &[], out),
            PING if flags & ACK == 0 => frame(PING, ACK, 0, payload, out),
            WINDOW_UPDATE if stream == 0 => {
                let increment = payload.try_into().map(u32::from_be_bytes);
                self.window += i64::from(increment.map_err(|_| "malformed WINDOW_UPDATE".to_string())?);
            }
            GOAWAY => return Err(format!("the server sent GOAWAY: {}", String::from_utf8_lossy(payload))),
            _ => {}
        }
        if kind == RST_STREAM || (matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0) {
            self.close(stream, closed)?;
        }
        Ok(())
    }

    fn body(&mut self, stream: u32) -> Result<&mut Vec<u8>, String> {
        let first = self.sent - self.open.len() as u64;
        let index = (u64::from(stream) / 2).checked_sub(first);
        let body = index.and_then(|index| self.open.get_mut(index as usize)).and_then(Option::as_mut);
        body.ok_or_else(|| format!("the server replied on stream {stream}, which is not open"))
    }

    fn close(&mut self, stream: u32, closed: &mut Vec<Vec<u8>>) -> Result<(), String> {
        let body = std::mem::take(self.body(stream)?);
        let first = self.sent - self.open.len() as u64;
        self.open[(u64::from(stream) / 2 - first) as usize] = None;
        while let Some(None) = self.open.front() {
            self.open.pop_front();
        }
        closed.push(body);
        Ok(())
    }

    /// Replenishes the server's send window once half of it is used.
    fn update_window(&mut self, received: u32, out: &mut Vec<u8>) {
        self.unreported += received;
        if self.unreported > MAX_WINDOW / 2 {
            frame(WINDOW_UPDATE, 0, 0, &self.unreported.to_be_bytes(), out);
            self.unreported = 0;
        }
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

/// The header block of a gRPC call, using only literal fields and HPACK's static table (RFC 7541, appendix
/// A).
pub fn grpc_headers(authority: &str, path: &str) -> Vec<u8> {
    const METHOD_POST: u8 = 0x83;
    const SCHEME_HTTP: u8 = 0x86;
    let mut block = vec![METHOD_POST, SCHEME_HTTP];
    let mut text = |prefix: &[u8], text: &str| {
        block.extend_from_slice(prefix);
        // A length below 127 takes one byte, and all paths and addresses are that short.
        block.push(u8::try_from(text.len()).unwrap_or(126).min(126));
        block.extend_from_slice(&text.as_bytes()[..text.len().min(126)]);
    };
    text(&[0x04], path);
    text(&[0x01], authority);
    // `content-type` is entry 31: 15 in the first byte, 16 in the second.
    text(&[0x0f, 0x10], "application/grpc");
    text(b"\0\x02te", "trailers");
    block
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(stream: u32, body: &[u8], out: &mut Vec<u8>) {
        frame(HEADERS, END_HEADERS, stream, b"h", out);
        frame(DATA, 0, stream, body, out);
        frame(HEADERS, END_HEADERS | END_STREAM, stream, b"t", out);
    }

    #[test]
    fn responses_may_be_reordered_and_fragmented() {
        let (mut http, mut out) = (Http2::new(), Vec::new());
        for _ in 0..3 {
            http.request(b"h", b"body", &mut out).unwrap();
        }
        let mut bytes = Vec::new();
        response(5, b"third", &mut bytes);
        response(1, b"first", &mut bytes);
        frame(HEADERS, END_HEADERS | END_STREAM, 3, b"failed", &mut bytes);
        let (mut input, mut closed) = (BytesMut::new(), Vec::new());
        for byte in bytes {
            input.extend_from_slice(&[byte]);
            http.receive(&mut input, &mut out, &mut closed).unwrap();
        }
        assert_eq!(closed, [&b"third"[..], b"first", b""]);
        assert!(http.open.is_empty());
    }

    #[test]
    fn pings_are_acknowledged_and_the_window_is_respected() {
        let (mut http, mut out, mut closed) = (Http2::new(), Vec::new(), Vec::new());
        assert!(http.request(b"h", &[0; 70_000], &mut out).is_err());
        let mut http = Http2::new();
        let mut bytes = Vec::new();
        frame(WINDOW_UPDATE, 0, 0, &100_000_u32.to_be_bytes(), &mut bytes);
        frame(PING, 0, 0, b"12345678", &mut bytes);
        out.clear();
        http.receive(&mut BytesMut::from(&bytes[..]), &mut out, &mut closed).unwrap();
        assert!(out.ends_with(b"12345678") && out[3] == PING && out[4] == ACK);
        assert!(http.request(b"h", &[0; 70_000], &mut out).is_ok());
    }

    #[test]
    fn a_stream_may_be_closed_twice() {
        let (mut http, mut bytes) = (Http2::new(), Vec::new());
        let (mut out, mut closed) = (Vec::new(), Vec::new());
        http.request(b"h", b"body", &mut out).unwrap();
        response(1, b"done", &mut bytes);
        frame(RST_STREAM, 0, 1, &[0; 4], &mut bytes);
        http.receive(&mut BytesMut::from(&bytes[..]), &mut out, &mut closed).unwrap();
        assert_eq!(closed, [b"done"]);
        bytes.clear();
        frame(RST_STREAM, 0, 3, &[0; 4], &mut bytes);
        assert!(http.receive(&mut BytesMut::from(&bytes[..]), &mut out, &mut closed).is_err());
    }

    #[test]
    fn response_on_an_unopened_stream_is_an_error() {
        let (mut http, mut bytes) = (Http2::new(), Vec::new());
        response(7, b"?", &mut bytes);
        assert!(http.receive(&mut BytesMut::from(&bytes[..]), &mut Vec::new(), &mut Vec::new()).is_err());
    }
}
