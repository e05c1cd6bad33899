//! Shared and exclusive locks, by key and by owner.

use std::collections::{BTreeMap, BTreeSet};

use consort_cluster::model::cross_group::AttemptId;
use consort_data::cross_group::LockSet;

#[derive(Debug, Default)]
pub(super) struct Locks {
    /// By lock and whether it is exclusive, so that a reader passes no other readers.
    by_key: BTreeSet<((u64, bool), AttemptId)>,
    whole: BTreeSet<AttemptId>,
    by_owner: BTreeMap<AttemptId, LockSet>,
}

impl Locks {
    pub fn add(&mut self, owner: AttemptId, locks: &LockSet) {
        let owned = self.by_owner.entry(owner).or_default();
        owned.keys.extend(locks.keys.iter().filter(|lock| self.by_key.insert((**lock, owner))));
        owned.is_whole |= locks.is_whole;
        self.whole.extend(locks.is_whole.then_some(owner));
    }

    pub fn remove(&mut self, owner: AttemptId) -> LockSet {
        let owned = self.by_owner.remove(&owner).unwrap_or_default();
        for lock in &owned.keys {
            self.by_key.remove(&(*lock, owner));
        }
        self.whole.remove(&owner);
        owned
    }

    /// Whether the owner has the lock of this key in this mode, or exclusively.
    pub fn holds(&self, owner: AttemptId, (key, is_exclusive): (u64, bool)) -> bool {
        [true, is_exclusive].iter().any(|mode| self.by_key.contains(&((key, *mode), owner)))
    }

    /// The owner must have been added.
    pub fn of(&self, owner: AttemptId) -> &LockSet {
        &self.by_owner[&owner]
    }

    pub fn has_whole(&self) -> bool {
        !self.whole.is_empty()
    }

    /// The owners of conflicting locks, some of them repeatedly.
    pub fn conflicts(&self, locks: &LockSet) -> impl Iterator<Item = AttemptId> {
        let by_key = locks.keys.iter().flat_map(|&(key, is_exclusive)| {
            let from = self.by_key.range(((key, !is_exclusive), AttemptId::default())..);
            from.take_while(move |((other, _), _)| *other == key).map(|(_, owner)| owner)
        });
        let all = self.by_owner.keys().take_while(|_| locks.is_whole);
        all.chain(&self.whole).chain(by_key).copied()
    }
}
