//! A log of values that lost to concurrent writes, retained for a while so that operators can inspect and
//! restore them.
//!
//! A replica records a conflict when the second of two versions arrives, so each replica records it once, in
//! its own order. The log is not part of the replicated state: it is bounded in count, bytes and age, and
//! after a restart it holds only the conflicts found by replaying the write-ahead log.

use std::collections::VecDeque;

use bytes::Bytes;

use super::element::Version;
use super::{CrdtKind, Dot, HybridTime};
use crate::commands::hyperloglog;
use crate::database::name_of;

const MAX_CONFLICTS: usize = 10_000;
const MAX_BYTES: usize = 16 << 20;
/// Conflicts this much older than the newest are discarded.
const RETENTION_MS: u64 = 7 * 24 * 3600 * 1000;
const OVERHEAD_BYTES: usize = 200;

/// A value that is hidden by a concurrent write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    pub key: Bytes,
    pub crdt_kind: CrdtKind,
    /// The field or member; empty for a string.
    pub name: Bytes,
    pub lost: Version,
    pub won_by: (Dot, HybridTime),
}

#[derive(Debug, Default)]
pub struct Conflicts {
    retained: VecDeque<Conflict>,
    bytes: usize,
    /// Includes conflicts that are no longer retained.
    pub recorded: u64,
}

impl Conflict {
    /// `key@origin-number#element:length`. The trailing key length makes it unambiguous.
    pub fn id(&self) -> Bytes {
        let mut id = self.key.to_vec();
        id.extend_from_slice(format!("@{}-{}", self.lost.dot.origin, self.lost.dot.counter).as_bytes());
        if !self.name.is_empty() {
            id.push(b'#');
            id.extend_from_slice(&self.name);
        }
        id.extend_from_slice(format!(":{}", name_of(&self.key).len()).as_bytes());
        id.into()
    }

    pub fn key_of_id(id: &[u8]) -> Option<&[u8]> {
        let length = id.rsplit(|byte| *byte == b':').next()?;
        let length: usize = std::str::from_utf8(length).ok()?.parse().ok()?;
        // An id is stored like a key, and its length is that of the name.
        let (key, rest) = id.split_at_checked(length.checked_add(id.len() - name_of(id).len())?)?;
        rest.starts_with(b"@").then_some(key)
    }

    fn size(&self) -> usize {
        self.key.len() + self.name.len() + self.lost.value.len() + OVERHEAD_BYTES
    }
}

impl Conflicts {
    /// Oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Conflict> {
        self.retained.iter()
    }

    pub(super) fn record(
        &mut self,
        key: &[u8],
        crdt_kind: CrdtKind,
        name: &[u8],
        versions: &[Version],
        dot: Dot,
    ) {
        if versions.len() < 2 || !matches!(crdt_kind, CrdtKind::String | CrdtKind::Hash | CrdtKind::SortedSet)
        {
            return;
        }
        let precedence = |version: &&Version| (version.time, version.dot);
        let Some(winner) = versions.iter().max_by_key(precedence) else { return };
        // If the new write wins, the previously visible version loses; the others are already recorded.
        let lost = match winner.dot == dot {
            true => versions.iter().filter(|version| version.dot != dot).max_by_key(precedence),
            false => versions.iter().find(|version| version.dot == dot),
        };
        // HyperLogLog siblings are merged, so nothing is lost.
        let is_joined = crdt_kind == CrdtKind::String
            && versions.iter().all(|version| hyperloglog::is_hyperloglog(&version.value));
        let Some(lost) = lost.filter(|lost| lost.value != winner.value && !is_joined) else { return };
        // Use one allocation: thousands of conflicts can arrive at once.
        let all = Bytes::from([key, name, &lost.value].concat());
        let (key, name) = (all.slice(..key.len()), all.slice(key.len()..key.len() + name.len()));
        let lost = Version { value: all.slice(key.len() + name.len()..), ..*lost };
        let conflict = Conflict { key, crdt_kind, name, lost, won_by: (winner.dot, winner.time) };
        let latest_ms = winner.time.ms;
        self.bytes += conflict.size();
        self.recorded += 1;
        self.retained.push_back(conflict);
        let is_old = |conflict: &Conflict| conflict.won_by.1.ms + RETENTION_MS < latest_ms;
        while self.retained.len() > MAX_CONFLICTS
            || self.bytes > MAX_BYTES
            || self.retained.front().is_some_and(is_old)
        {
            let Some(oldest) = self.retained.pop_front() else { break };
            self.bytes -= oldest.size();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_recoverable_from_any_conflict_id() {
        let names = ["", "a", "@1-2:1", "k@1-2#x:1", "{}", "#", "1:1"];
        for (key, name) in names.iter().flat_map(|key| names.map(|name| (*key, name))) {
            let dot = Dot { origin: 1, counter: 2 };
            let lost = Version { dot, time: HybridTime::default(), value: Bytes::new() };
            let (key, name, won_by) = (Bytes::from(key), Bytes::from(name), (dot, HybridTime::default()));
            let conflict = Conflict { key: key.clone(), crdt_kind: CrdtKind::Hash, name, lost, won_by };
            assert_eq!(Conflict::key_of_id(&conflict.id()), Some(&key[..]));
            let elsewhere = Conflict { key: crate::database::stored(5, &key), ..conflict.clone() };
            assert_eq!(elsewhere.id(), crate::database::stored(5, &conflict.id()));
            assert_eq!(Conflict::key_of_id(&elsewhere.id()), Some(&elsewhere.key[..]));
        }
        for invalid_id in ["", ":", ":1", "a", "a:1", "a@:2", "a@:99999999999999999999999", "a@:-1", "a@: 1"]
        {
            assert_eq!(Conflict::key_of_id(invalid_id.as_bytes()), None, "{invalid_id}");
        }
    }
}
