//! A connection's encoded replies, in chunks, so that a backlog is never copied and shrinks as it is sent.

use std::collections::VecDeque;

use bytes::BytesMut;
use consort_resp::{Protocol, Value};

/// A chunk of this length does not grow.
const CHUNK_BYTES: usize = 128 << 10;
/// A larger chunk is freed once it is sent.
const MAX_RETAINED_BYTES: usize = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct Output {
    full: VecDeque<BytesMut>,
    /// The total length and capacity of `full`.
    full_bytes: usize,
    full_capacity: usize,
    last: BytesMut,
    /// The part of the first chunk that is sent.
    sent_bytes: usize,
}

impl Output {
    #[inline]
    pub fn len(&self) -> usize {
        self.full_bytes + self.last.len() - self.sent_bytes
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[inline]
    pub fn capacity(&self) -> usize {
        self.full_capacity + self.last.capacity()
    }

    /// The chunk to append to, with room for `bytes`.
    #[inline]
    pub fn tail(&mut self, bytes: usize) -> &mut BytesMut {
        let length = self.last.len();
        if length >= CHUNK_BYTES && (bytes == 0 || length + bytes > self.last.capacity()) {
            self.full_bytes += length;
            self.full_capacity += self.last.capacity();
            self.full.push_back(std::mem::take(&mut self.last));
        }
        self.last.reserve(bytes);
        &mut self.last
    }

    /// A long array is freed element by element, so that it never exists twice.
    #[inline]
    pub fn encode(&mut self, value: Value, protocol: Protocol) {
        let bytes = super::value_bytes(&value);
        match value {
            Value::Array(values) if bytes > CHUNK_BYTES => {
                let header = format!("*{}\r\n", values.len());
                self.tail(header.len()).extend_from_slice(header.as_bytes());
                values.into_iter().for_each(|value| self.encode(value, protocol));
            }
            value => consort_resp::encode(&value, protocol, self.tail(bytes)),
        }
    }

    /// The next bytes to send. They only grow until [`Output::advance`], as TLS requires.
    #[inline]
    pub fn front(&self) -> &[u8] {
        &self.full.front().unwrap_or(&self.last)[self.sent_bytes..]
    }

    #[inline]
    pub fn advance(&mut self, count: usize) {
        self.sent_bytes += count;
        if !self.front().is_empty() {
            return;
        }
        self.sent_bytes = 0;
        match self.full.pop_front() {
            Some(chunk) => {
                self.full_bytes -= chunk.len();
                self.full_capacity -= chunk.capacity();
            }
            None if self.last.capacity() > MAX_RETAINED_BYTES => *self = Output::default(),
            None => self.last.clear(),
        }
    }
}

#[cfg(test)]
impl Output {
    pub fn take(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        while !self.is_empty() {
            bytes.extend_from_slice(self.front());
            self.advance(self.front().len());
        }
        bytes
    }
}
