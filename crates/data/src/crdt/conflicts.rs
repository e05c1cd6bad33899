//! Values that were written at the same time as others and are not shown: kept for a while, so that somebody can look at them and take one
//! back.
//!
//! A replica notes a conflict when the second of two versions comes to it, so each replica notes it once, and in its own order. What is
//! noted is no part of the state: it is bounded in number, bytes and age, and gone when the replica starts anew (but for what it reads
//! from its log then).

use std::collections::VecDeque;

use bytes::Bytes;

use super::element::Version;
use super::{Dot, Facet, HybridTime};
use crate::commands::hyperloglog;

/// The most that are kept.
const MOST: usize = 10_000;
/// The most bytes that they take, about.
const MOST_BYTES: usize = 16 << 20;
/// Those that are older than the latest by more than this go.
const RETENTION_MS: u64 = 7 * 24 * 3600 * 1000;
/// What each takes beside its strings.
const OVERHEAD: usize = 200;

/// A value that is not shown since another was written at the same time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// Where.
    pub key: Bytes,
    /// What it is of.
    pub facet: Facet,
    /// The field or member; empty: the string in the key.
    pub name: Bytes,
    /// The value that is not shown.
    pub lost: Version,
    /// The write whose value was shown instead when both were here, and when it was made.
    pub by: (Dot, HybridTime),
}

/// See the module.
#[derive(Debug, Default)]
pub struct Conflicts {
    kept: VecDeque<Conflict>,
    bytes: usize,
    /// So many were noted.
    pub noted: u64,
}

impl Conflict {
    /// Its name: `key@origin-number#element:length`, where the length is that of the key, so that it can be told whatever stands in either.
    pub fn id(&self) -> Bytes {
        let mut id = self.key.to_vec();
        id.extend_from_slice(format!("@{}-{}", self.lost.dot.origin, self.lost.dot.counter).as_bytes());
        if !self.name.is_empty() {
            id.push(b'#');
            id.extend_from_slice(&self.name);
        }
        id.extend_from_slice(format!(":{}", self.key.len()).as_bytes());
        id.into()
    }

    /// The key that an [id](Conflict::id) is of; none if it is no id.
    pub fn key_of_id(id: &[u8]) -> Option<&[u8]> {
        let length = id.rsplit(|byte| *byte == b':').next()?;
        let length: usize = std::str::from_utf8(length).ok()?.parse().ok()?;
        let (key, rest) = id.split_at_checked(length)?;
        rest.starts_with(b"@").then_some(key)
    }

    fn size(&self) -> usize {
        self.key.len() + self.name.len() + self.lost.value.len() + OVERHEAD
    }
}

impl Conflicts {
    /// Those that are kept, the oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Conflict> {
        self.kept.iter()
    }

    /// Looks at an element that was put anew by this write.
    pub(super) fn look(&mut self, key: &[u8], facet: Facet, name: &[u8], versions: &[Version], dot: Dot) {
        if versions.len() < 2 || !matches!(facet, Facet::String | Facet::Hash | Facet::SortedSet) {
            return;
        }
        let shown = |version: &&Version| (version.time, version.dot);
        let Some(winner) = versions.iter().max_by_key(shown) else { return };
        // Of those that were here the one that was shown has lost now; the others were noted.
        let lost = match winner.dot == dot {
            true => versions.iter().filter(|version| version.dot != dot).max_by_key(shown),
            false => versions.iter().find(|version| version.dot == dot),
        };
        // HyperLogLogs count together.
        let is_joined =
            facet == Facet::String && versions.iter().all(|version| hyperloglog::is_one(&version.value));
        let Some(lost) = lost.filter(|lost| lost.value != winner.value && !is_joined) else { return };
        // Of one allocation: thousands may come at once.
        let all = Bytes::from([key, name, &lost.value].concat());
        let (key, name) = (all.slice(..key.len()), all.slice(key.len()..key.len() + name.len()));
        let lost = Version { value: all.slice(key.len() + name.len()..), ..*lost };
        let conflict = Conflict { key, facet, name, lost, by: (winner.dot, winner.time) };
        let latest_ms = winner.time.ms;
        self.bytes += conflict.size();
        self.noted += 1;
        self.kept.push_back(conflict);
        let is_old = |conflict: &Conflict| conflict.by.1.ms + RETENTION_MS < latest_ms;
        while self.kept.len() > MOST || self.bytes > MOST_BYTES || self.kept.front().is_some_and(is_old) {
            let Some(gone) = self.kept.pop_front() else { break };
            self.bytes -= gone.size();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_of_a_conflict_can_be_told_whatever_stands_in_its_names() {
        let names = ["", "a", "@1-2:1", "k@1-2#x:1", "{}", "#", "1:1"];
        for (key, name) in names.iter().flat_map(|key| names.map(|name| (*key, name))) {
            let dot = Dot { origin: 1, counter: 2 };
            let lost = Version { dot, time: HybridTime::default(), value: Bytes::new() };
            let (key, name, by) = (Bytes::from(key), Bytes::from(name), (dot, HybridTime::default()));
            let conflict = Conflict { key: key.clone(), facet: Facet::Hash, name, lost, by };
            assert_eq!(Conflict::key_of_id(&conflict.id()), Some(&key[..]));
        }
        for no_id in ["", ":", ":1", "a", "a:1", "a@:2", "a@:99999999999999999999999", "a@:-1", "a@: 1"] {
            assert_eq!(Conflict::key_of_id(no_id.as_bytes()), None, "{no_id}");
        }
    }
}
