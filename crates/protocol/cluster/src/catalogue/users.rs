//! The users' rules, in a copy-on-write map. Every change makes a new catalogue, and copying or comparing
//! thousands of users each time would stall a worker.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::Catalogue;
use crate::model::version::Version;

/// About the square root of the most users, since a change copies the list of buckets and one bucket.
const BUCKETS: u64 = 128;

type Bucket = BTreeMap<Bytes, Bytes>;

/// One line of ACL rules per user name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserRecords {
    /// By the hash of the name. No bucket is empty.
    buckets: Arc<BTreeMap<u64, Arc<Bucket>>>,
}

fn bucket_of(name: &[u8]) -> u64 {
    xxh3_64(name) % BUCKETS
}

impl UserRecords {
    pub fn get(&self, name: &[u8]) -> Option<&Bytes> {
        self.buckets.get(&bucket_of(name))?.get(name)
    }

    pub fn contains_key(&self, name: &[u8]) -> bool {
        self.get(name).is_some()
    }

    pub fn count(&self) -> usize {
        self.buckets.values().map(|bucket| bucket.len()).sum()
    }

    /// In no useful order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.buckets.values().flat_map(|bucket| bucket.iter())
    }

    pub fn insert(&mut self, name: Bytes, rules: Bytes) {
        let bucket = Arc::make_mut(&mut self.buckets).entry(bucket_of(&name)).or_default();
        Arc::make_mut(bucket).insert(name, rules);
    }

    pub fn remove(&mut self, name: &[u8]) {
        let (buckets, number) = (Arc::make_mut(&mut self.buckets), bucket_of(name));
        let Some(bucket) = buckets.get_mut(&number) else { return };
        Arc::make_mut(bucket).remove(name);
        if bucket.is_empty() {
            buckets.remove(&number);
        }
    }

    /// The users that have been added, changed or deleted. Shared buckets are not read.
    pub fn changed_since<'a>(&'a self, former: &'a UserRecords) -> impl Iterator<Item = &'a Bytes> {
        let written = self.unshared(former).filter(|(name, rules)| former.get(name) != Some(rules));
        let deleted = former.unshared(self).filter(|(name, _)| !self.contains_key(name));
        written.chain(deleted).map(|(name, _)| name)
    }

    fn unshared<'a>(&'a self, other: &'a UserRecords) -> impl Iterator<Item = (&'a Bytes, &'a Bytes)> {
        let buckets = self.buckets.iter().filter(|(number, bucket)| {
            other.buckets.get(number).is_none_or(|theirs| !Arc::ptr_eq(bucket, theirs))
        });
        buckets.flat_map(|(_, bucket)| bucket.iter())
    }
}

impl Catalogue {
    /// False only if no user was ever created or edited, so that a restore cannot bring back a revoked one.
    pub fn may_have_had_users(&self) -> bool {
        self.version < Version::V6 || self.may_have_deleted_users || self.users.count() > 0
    }
}

impl FromIterator<(Bytes, Bytes)> for UserRecords {
    fn from_iter<I: IntoIterator<Item = (Bytes, Bytes)>>(records: I) -> Self {
        let mut users = UserRecords::default();
        records.into_iter().for_each(|(name, rules)| users.insert(name, rules));
        users
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_shares_nearly_all_users() {
        let before: UserRecords =
            (0..10_000).map(|number| (format!("u{number}").into(), "on".into())).collect();
        let mut after = before.clone();
        after.insert("u1".into(), "off".into());
        after.insert("u2".into(), "on".into());
        after.insert("new".into(), "on".into());
        after.remove(b"u3");
        let mut changed = Vec::from_iter(after.changed_since(&before));
        changed.sort();
        assert_eq!(changed, ["new", "u1", "u3"]);
        assert!(after.unshared(&before).count() < 400);
        assert_eq!((before.count(), before.get(b"u1")), (10_000, Some(&"on".into())));
        before.iter().for_each(|(name, _)| after.remove(name));
        assert_eq!(after, UserRecords::from_iter([("new".into(), "on".into())]));
    }
}
