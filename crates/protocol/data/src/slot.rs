//! Redis Cluster hash slots: CRC16 (XMODEM) of the key or its hash tag, modulo 16384.

use crc::{CRC_16_XMODEM, Crc, Table};
use memchr::memchr;

use crate::database::name_of;

pub const SLOTS: u16 = 16384;

/// 16 bytes per step: every command computes slots, and so does every replica that applies it.
static CRC16: Crc<u16, Table<16>> = Crc::<u16, Table<16>>::new(&CRC_16_XMODEM);

/// If there is text between the first `{` and the next `}`, only that is hashed. A name has the same slot in
/// every database.
pub fn key_slot(key: &[u8]) -> u16 {
    crc16(hash_tag(name_of(key))) % SLOTS
}

/// Appending to a key with a hash tag cannot change its slot.
pub fn has_tag(key: &[u8]) -> bool {
    hash_tag(key).len() < key.len()
}

#[inline]
fn hash_tag(key: &[u8]) -> &[u8] {
    // Below one vector, `memchr` goes byte by byte.
    let has_brace = |word: &[u8; 8]| word.iter().fold(false, |found, byte| found | (*byte == b'{'));
    match (key.first_chunk(), key.last_chunk(), key.len()) {
        (Some(first), Some(last), ..=16) if !has_brace(first) && !has_brace(last) => return key,
        (None, ..) if key.iter().all(|byte| *byte != b'{') => return key,
        _ => {}
    }
    let Some(open) = memchr(b'{', key) else { return key };
    let tail = &key[open + 1..];
    match memchr(b'}', tail) {
        Some(length) if length > 0 => &tail[..length],
        _ => key,
    }
}

fn crc16(bytes: &[u8]) -> u16 {
    CRC16.checksum(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc_of_the_standard_check_string() {
        assert_eq!(crc16(b"123456789"), 0x31C3);
    }

    #[test]
    fn slots_match_redis() {
        // From CLUSTER KEYSLOT in Redis 7.0.
        let known: &[(&[u8], u16)] =
            &[(b"", 0), (b"foo", 12182), (b"bar", 5061), (b"hello", 866), (b"a", 15495)];
        for (key, slot) in known {
            assert_eq!(key_slot(key), *slot, "{}", String::from_utf8_lossy(key));
        }
    }

    #[test]
    fn hash_tags() {
        for (before, after) in (0..20).flat_map(|before| (0..20).map(move |after| (before, after))) {
            assert_eq!(hash_tag(format!("{:before$}{{t}}{:after$}", "", "").as_bytes()), b"t");
        }
        assert_eq!(hash_tag(b"{user1000}.following"), b"user1000");
        assert_eq!(hash_tag(b"foo{}{bar}"), b"foo{}{bar}", "an empty first tag: the whole key");
        assert_eq!(hash_tag(b"foo{{bar}}zap"), b"{bar", "up to the first closing brace");
        assert_eq!(hash_tag(b"foo{bar}{zap}"), b"bar", "the first tag counts");
        assert_eq!(hash_tag(b"foo{bar"), b"foo{bar");
        assert_eq!(hash_tag(b"foo}bar{"), b"foo}bar{");
    }
}
