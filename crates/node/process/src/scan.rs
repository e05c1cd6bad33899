//! Patterns for `SCAN`.

use bytes::Bytes;

/// The pattern of all keys with this prefix.
pub fn pattern(prefix: &[u8]) -> Bytes {
    let special = |byte: &u8| matches!(byte, b'*' | b'?' | b'[' | b']' | b'\\' | b'^' | b'-');
    let escape = |byte: &u8| special(byte).then_some(b'\\');
    let literal = prefix.iter().flat_map(|byte| escape(byte).into_iter().chain([*byte]));
    literal.chain([b'*']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_escapes_the_prefix() {
        assert_eq!(pattern(b"a:[*]"), &b"a:\\[\\*\\]*"[..]);
        assert_eq!(pattern(b"\xe2\x82:"), &b"\xe2\x82:*"[..]);
        assert_eq!(pattern(b""), &b"*"[..]);
    }
}
