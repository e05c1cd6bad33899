//! Decoder limits and protocol errors.

use std::fmt;

/// Limits on one request. A connection that exceeds one gets an error and is closed, without affecting
/// others.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum length of a bulk string in bytes (Redis: `proto-max-bulk-len`, 512 MiB).
    pub bulk_bytes: usize,
    /// Maximum number of arguments per command. The default matches Redis.
    pub arguments: usize,
    /// Maximum length of an inline command in bytes (Redis: 64 KiB). It also limits length headers, and
    /// simple strings and errors in [`ValueDecoder`](crate::ValueDecoder).
    pub inline_bytes: usize,
    /// Maximum total size in bytes of a request, or of a value in [`ValueDecoder`](crate::ValueDecoder).
    pub request_bytes: usize,
    /// Maximum nesting depth ([`ValueDecoder`](crate::ValueDecoder) only).
    pub nesting: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            bulk_bytes: 512 << 20,
            arguments: i32::MAX as usize,
            inline_bytes: 64 << 10,
            request_bytes: 1 << 30,
            nesting: 32,
        }
    }
}

/// The input is not valid RESP or exceeds a limit. The text is Redis's reply without the `-ERR ` prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProtocolError(pub String);

impl ProtocolError {
    pub(crate) fn new(reason: impl fmt::Display) -> Self {
        ProtocolError(format!("Protocol error: {reason}"))
    }

    /// Creates Redis's error for an unexpected byte: `expected '$', got 'x'`.
    pub(crate) fn unexpected(expected: char, got: u8) -> Self {
        ProtocolError::new(format_args!("expected '{expected}', got '{}'", printable(got)))
    }
}

impl fmt::Display for ProtocolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ProtocolError {}

/// Formats a byte for an error message. As in Redis, CR and LF become spaces. Other unprintable bytes are
/// escaped.
pub(crate) fn printable(byte: u8) -> String {
    match byte {
        b'\r' | b'\n' => " ".to_owned(),
        b' '..=b'~' => char::from(byte).to_string(),
        _ => byte.escape_ascii().to_string(),
    }
}

/// Returns the bytes to reserve when `received` bytes are buffered and `missing` payload bytes are
/// outstanding.
///
/// A length that the peer merely claims must not cost memory. The result never exceeds what was already
/// received (or one small read), so memory at most doubles, and a long payload is still copied only a
/// logarithmic number of times.
pub(crate) fn reservation(missing: usize, received: usize) -> usize {
    const SMALL_READ_BYTES: usize = 16 << 10;
    missing.min(received.max(SMALL_READ_BYTES))
}
