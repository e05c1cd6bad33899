//! `CLIENT SESSION`: session tokens, which let a session continue on another node.
//!
//! A token holds the id and session position ([`SessionPosition`]) of each group that the session has used.
//! It is authenticated by HMAC-SHA-256 (RFC 2104) truncated to eight bytes, so a damaged token or one from
//! another cluster is rejected, as is a forged one if the nodes share a secret. Its positions may be ahead of
//! what the session has seen, but never behind.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use consort_cluster::model::consistency::SessionPosition;
use consort_config::Config;
use consort_types::PartitionId;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

const MAX_TOKEN_BYTES: usize = 1 << 20;
const VERSION: u8 = 2;
/// The version of a token from a cluster that has been recovered by force. The generation follows it.
const VERSION_RECOVERED: u8 = 3;
/// An attacker has to guess the MAC online, with one request per attempt.
const MAC_BYTES: usize = 8;

/// The MAC key: the cluster's name and its peer secret, if any. Without a secret, anyone who knows the name
/// can forge tokens.
fn key(config: &Config, secret: Option<String>) -> Vec<u8> {
    [config.cluster.as_bytes(), b"\0", secret.unwrap_or_default().as_bytes()].concat()
}

/// Returns `None` unless this cluster made the token, with either secret of a rotation.
pub fn verify(token: &[u8], config: &Config) -> Option<Token> {
    match config.peer_secret.accepted() {
        secrets if secrets.is_empty() => parse(token, &key(config, None)),
        secrets => secrets.into_iter().find_map(|secret| parse(token, &key(config, Some(secret)))),
    }
}

pub fn sign(token: &Token, config: &Config) -> String {
    encode(token, &key(config, config.peer_secret.current()))
}

fn mac(key: &[u8], bytes: &[u8]) -> Hmac<Sha256> {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts keys of any length");
    mac.update(b"consort session");
    mac.update(bytes);
    mac
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Token {
    /// The number of forced recoveries before the token was issued.
    pub generation: u64,
    /// The partition count at the node that issued the token.
    pub partition_count: u32,
    /// The number of keyspaces that had been given their own groups by then.
    pub keyspaces: u16,
    pub positions: BTreeMap<PartitionId, SessionPosition>,
}

/// Returns `None` if the token is malformed or was not made with `key`.
fn parse(token: &[u8], key: &[u8]) -> Option<Token> {
    let mut positions = BTreeMap::new();
    if token.is_empty() {
        return Some(Token::default());
    }
    let digits =
        std::str::from_utf8(token).ok().filter(|text| text.len() <= MAX_TOKEN_BYTES && text.is_ascii())?;
    let byte = |index: usize| u8::from_str_radix(digits.get(index..index + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
    let mut bytes = Bytes::from(bytes?);
    let tag = (bytes.len() >= MAC_BYTES).then(|| bytes.split_to(MAC_BYTES))?;
    if mac(key, &bytes).verify_truncated_left(&tag).is_err() {
        return None;
    }
    let generation = match bytes.try_get_u8().ok()? {
        VERSION => 0,
        VERSION_RECOVERED => bytes.try_get_u64_le().ok()?,
        _ => return None,
    };
    let (partition_count, keyspaces) = (bytes.try_get_u32_le().ok()?, bytes.try_get_u16_le().ok()?);
    while !bytes.is_empty() {
        let partition = PartitionId(bytes.try_get_u32_le().ok()?);
        let length = bytes.try_get_u32_le().ok()? as usize;
        if length > bytes.len() {
            return None;
        }
        positions.insert(partition, SessionPosition::decode(&bytes.split_to(length))?);
    }
    Some(Token { generation, partition_count, keyspaces, positions })
}

fn encode(token: &Token, key: &[u8]) -> String {
    let Token { generation, partition_count, keyspaces, positions: seen } = token;
    if seen.is_empty() {
        return String::new();
    }
    let mut bytes = BytesMut::new();
    if *generation == 0 {
        bytes.put_u8(VERSION);
    } else {
        bytes.put_u8(VERSION_RECOVERED);
        bytes.put_u64_le(*generation);
    }
    bytes.put_u32_le(*partition_count);
    bytes.put_u16_le(*keyspaces);
    for (partition, seen) in seen {
        let seen = seen.encode();
        bytes.put_u32_le(partition.0);
        bytes.put_u32_le(seen.len() as u32);
        bytes.put_slice(&seen);
    }
    let code = mac(key, &bytes).finalize().into_bytes();
    code[..MAC_BYTES].iter().chain(&bytes).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use consort_data::crdt::VersionVector;
    use proptest::prelude::*;

    use super::*;

    fn seen() -> impl Strategy<Value = SessionPosition> {
        let vector = proptest::collection::btree_map(any::<u64>(), 1..u64::MAX, 0..6).prop_map(|counters| {
            let mut vector = VersionVector::new();
            counters.into_iter().for_each(|(origin, counter)| vector.raise(origin, counter));
            SessionPosition::Vector(Box::new(vector))
        });
        prop_oneof![
            any::<(u64, u64)>().prop_map(|(term, index)| SessionPosition::Log { term, index }),
            vector
        ]
    }

    proptest! {
        #[test]
        fn token_round_trips_and_rejects_changes(
            (partition_count, keyspaces) in any::<(u32, u16)>(),
            generation in 0_u64..3,
            seen in proptest::collection::btree_map(any::<u32>().prop_map(PartitionId), seen(), 1..5),
            (index, digit) in (any::<prop::sample::Index>(), 0_u8..16),
        ) {
            let groups = Token { generation, partition_count, keyspaces, positions: seen };
            let token = encode(&groups, b"a");
            prop_assert_eq!(parse(token.as_bytes(), b"a"), Some(groups.clone()));
            prop_assert_eq!(parse(token.as_bytes(), b"b"), None, "a token of another cluster");
            prop_assert_eq!(parse(&token.as_bytes()[..token.len() - 1], b"a"), None);
            let mut forged = token.clone().into_bytes();
            let at = index.index(forged.len());
            forged[at] = b"0123456789abcdef"[digit as usize];
            let expected = (forged == token.as_bytes()).then_some(groups);
            prop_assert_eq!(parse(&forged, b"a"), expected);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            parse(&bytes, b"a");
        }
    }

    /// Checks many tokens and one corrupted variant of each. `CONSORT_TOKENS` sets the number.
    #[test]
    fn random_tokens_round_trip_and_forgeries_fail() {
        let count =
            std::env::var("CONSORT_TOKENS").ok().and_then(|count| count.parse().ok()).unwrap_or(20_000_u64);
        let mut state = 7_u64;
        let mut next = move || {
            // splitmix64
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            mixed ^ (mixed >> 31)
        };
        let mut former = Vec::new();
        for number in 0..count {
            let mut seen = BTreeMap::new();
            for _ in 0..=next() % 4 {
                let position = match next() % 2 {
                    0 => {
                        SessionPosition::Log { term: next() >> (next() % 64), index: next() >> (next() % 64) }
                    }
                    _ => {
                        let mut vector = VersionVector::new();
                        (0..next() % 4).for_each(|_| vector.raise(next(), 1 + (next() >> 2)));
                        SessionPosition::Vector(Box::new(vector))
                    }
                };
                seen.insert(PartitionId(next() as u32), position);
            }
            let token = Token {
                generation: 0,
                partition_count: next() as u32,
                keyspaces: next() as u16,
                positions: seen,
            };
            let encoded = encode(&token, b"key").into_bytes();
            assert_eq!(parse(&encoded, b"key").as_ref(), Some(&token), "token {number}");
            assert_eq!(parse(&encoded, b"other"), None, "token {number}");
            let (mut forged, at) = (encoded.clone(), next() as usize % encoded.len());
            match next() % 5 {
                0 => forged[at] ^= 1 << (next() % 8),
                1 => forged.truncate(at),
                2 => drop(forged.splice(at..at, *b"00")),
                3 => forged.extend_from_slice(&former),
                // One token's MAC in front of another's contents.
                _ => forged
                    .iter_mut()
                    .zip(&former)
                    .take(2 * MAC_BYTES)
                    .for_each(|(digit, other)| *digit = *other),
            }
            // Upper-case digits are accepted too.
            let is_same = forged.eq_ignore_ascii_case(&encoded) || forged.is_empty();
            assert!(is_same || parse(&forged, b"key").is_none(), "token {number}: {}", forged.escape_ascii());
            former = encoded;
        }
    }

    #[test]
    fn malformed_tokens_are_rejected() {
        assert_eq!(parse(b"", b"a"), Some(Token::default()));
        assert_eq!(parse("\u{e9}\u{e9}".as_bytes(), b"a"), None);
        assert_eq!(parse(b"000000000000000001ff", b"a"), None);
        let longer = vec![b'0'; MAX_TOKEN_BYTES + 2];
        assert_eq!(parse(&longer, b"a"), None);
    }
}
