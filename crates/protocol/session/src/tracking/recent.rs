//! The latest changes of keys on this node, as hashes.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use bytes::Bytes;

/// Older changes are forgotten, and any key may then have changed.
const MAX_CHANGES: usize = 4096;

/// The number of changes before some moment.
#[derive(Clone, Copy, Debug)]
pub struct ChangeMark(u64);

#[derive(Debug, Default)]
pub(super) struct RecentChanges {
    count: u64,
    /// Each key's hash, and the connection that changed it if that has `NOLOOP`. Oldest first.
    latest: VecDeque<(u64, Option<u64>)>,
}

fn hash_of(key: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key)
}

impl RecentChanges {
    pub fn mark(&self) -> ChangeMark {
        ChangeMark(self.count)
    }

    pub fn record(&mut self, key: &[u8], author: Option<u64>) {
        if self.latest.len() == MAX_CHANGES {
            self.latest.pop_front();
        }
        self.latest.push_back((hash_of(key), author));
        self.count += 1;
    }

    /// Records a change of unknown keys.
    pub fn forget(&mut self) {
        self.latest.clear();
        self.count += 1;
    }

    /// The keys that anyone but `client` with `NOLOOP` may have changed since the mark.
    pub fn changed_among(&self, keys: BTreeSet<Bytes>, since: ChangeMark, client: u64) -> Vec<Bytes> {
        let Some(first) = self.latest.len().checked_sub((self.count - since.0) as usize) else {
            return keys.into_iter().collect();
        };
        let by_others = self.latest.range(first..).filter(|(_, author)| *author != Some(client));
        let changed: BTreeSet<u64> = by_others.map(|(hash, _)| *hash).collect();
        keys.into_iter().filter(|key| changed.contains(&hash_of(key))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgotten_changes_count_for_every_key() {
        let keys = || BTreeSet::from(["a", "b", "c"].map(Bytes::from));
        let mut recent = RecentChanges::default();
        recent.record(b"a", None);
        let mark = recent.mark();
        recent.record(b"b", None);
        recent.record(b"c", Some(7));
        assert_eq!(recent.changed_among(keys(), mark, 7), ["b"]);
        assert_eq!(recent.changed_among(keys(), mark, 8), ["b", "c"]);
        (0..MAX_CHANGES - 1).for_each(|_| recent.record(b"other", None));
        assert_eq!(recent.changed_among(keys(), mark, 7).len(), 3);
        let mark = recent.mark();
        recent.forget();
        assert_eq!(recent.changed_among(keys(), mark, 7).len(), 3);
    }
}
