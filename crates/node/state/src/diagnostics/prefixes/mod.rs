//! The commands that this node's clients have recently used, by key prefix.
//!
//! Each worker counts in its own [`Sampler`] and only now and then locks the node's [`PrefixUsage`]. Both
//! have a fixed size: a prefix that does not fit is counted under a shorter one.

mod sampler;
#[cfg(test)]
mod tests;
mod uses;

use std::collections::BTreeMap;
use std::ops::Bound;

use consort_process::sync::Mutex;
pub use sampler::Sampler;
use serde::{Deserialize, Serialize};
pub use uses::{Span, Use};

const MAX_PREFIX_BYTES: usize = 64;
const MAX_PREFIXES: usize = 512;
/// More second segments than this under one first segment are taken for ids.
pub const MAX_CHILDREN: usize = 16;
const RETENTION_MS: u64 = 3_600_000;
const SWEEP_INTERVAL_MS: u64 = 60_000;
/// The time constant of the rates' exponential decay.
const DECAY_SECONDS: f64 = 10.0;

/// A key's text through its first colon, or else up to its first digit or punctuation.
pub fn first_segment(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(MAX_PREFIX_BYTES)];
    let colon = key.iter().position(|byte| *byte == b':').map(|at| at + 1);
    &key[..colon.or_else(|| key.iter().position(|byte| !byte.is_ascii_alphabetic())).unwrap_or(key.len())]
}

/// The first segment, and the second if it is a word: `user:` of `user:7:name`, `app:cart:` of `app:cart:7`.
pub fn prefix_of(key: &[u8]) -> &[u8] {
    let (first, key) = (first_segment(key), &key[..key.len().min(MAX_PREFIX_BYTES)]);
    let is_word = |byte: &&u8| byte.is_ascii_alphabetic() || matches!(byte, b'_' | b'-');
    let end = first.len() + key[first.len()..].iter().take_while(is_word).count();
    if key.get(end) == Some(&b':') { &key[..=end] } else { first }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sample {
    pub prefix: Vec<u8>,
    pub used: Use,
    pub per_second: f64,
    /// Whether it includes longer prefixes that did not fit.
    pub is_overflow: bool,
}

impl Sample {
    /// Whether some of its keys may begin with `prefix`.
    pub fn may_be_under(&self, prefix: &[u8]) -> bool {
        self.prefix.starts_with(prefix)
            || self.prefix == prefix_of(prefix)
            || (self.is_overflow && prefix.starts_with(&self.prefix))
    }
}

#[derive(Debug, Default)]
struct Rate {
    per_second: f64,
    at_ms: u64,
    is_overflow: bool,
}

impl Rate {
    fn at(&self, now_ms: u64) -> f64 {
        self.per_second * (-(now_ms.saturating_sub(self.at_ms) as f64) / 1000.0 / DECAY_SECONDS).exp()
    }
}

#[derive(Debug, Default)]
struct Table {
    prefixes: BTreeMap<Vec<u8>, BTreeMap<Use, Rate>>,
    sweep_at_ms: u64,
}

impl Table {
    fn sweep(&mut self, now_ms: u64) {
        if now_ms >= self.sweep_at_ms {
            self.sweep_at_ms = now_ms + SWEEP_INTERVAL_MS;
            self.prefixes.retain(|_, uses| {
                uses.retain(|_, rate| now_ms < rate.at_ms + RETENTION_MS);
                !uses.is_empty()
            });
        }
    }

    fn has_room_for(&self, prefix: &[u8]) -> bool {
        let first = first_segment(prefix);
        let siblings = || {
            let later = self.prefixes.range::<[u8], _>((Bound::Excluded(first), Bound::Unbounded));
            later.take_while(|(other, _)| other.starts_with(first)).count()
        };
        // Keys that are random text get only half of the table.
        let is_named = prefix.ends_with(b":") && !prefix.iter().any(u8::is_ascii_digit);
        let limit = if is_named { MAX_PREFIXES } else { MAX_PREFIXES / 2 };
        self.prefixes.contains_key(prefix)
            || (self.prefixes.len() < limit && (first == prefix || siblings() <= MAX_CHILDREN))
    }
}

#[derive(Debug, Default)]
pub struct PrefixUsage(Mutex<Table>);

impl PrefixUsage {
    fn add(&self, prefix: &[u8], used: &Use, count: u32, now_ms: u64) {
        let mut table = self.0.lock();
        table.sweep(now_ms);
        let kept = [prefix, first_segment(prefix)]
            .into_iter()
            .find(|prefix| table.has_room_for(prefix))
            .unwrap_or_default();
        let rate = table.prefixes.entry(kept.to_vec()).or_default().entry(used.clone()).or_default();
        rate.per_second = rate.at(now_ms) + f64::from(count) / DECAY_SECONDS;
        rate.at_ms = rate.at_ms.max(now_ms);
        rate.is_overflow |= kept != prefix;
    }

    pub fn samples(&self, now_ms: u64) -> Vec<Sample> {
        let mut table = self.0.lock();
        table.sweep(now_ms);
        let mut samples = Vec::new();
        for (prefix, uses) in &table.prefixes {
            samples.extend(uses.iter().map(|(used, rate)| Sample {
                prefix: prefix.clone(),
                used: used.clone(),
                per_second: rate.at(now_ms),
                is_overflow: rate.is_overflow,
            }));
        }
        samples
    }
}
