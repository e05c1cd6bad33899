//! The stored forms of a prepared share and of a decision. Since cluster version 3.

use std::ops::Range;

use bytes::Bytes;
use consort_cluster::model::feed::encode;
use consort_data::cross_group::{Change, LockSet, lock_of};
use consort_types::PartitionId;
use serde::{Deserialize, Serialize};

/// Since cluster version 6, the dropped steps follow the other groups, if there are any.
pub(super) fn encode_decision(others: &[PartitionId], dropped: &[Range<u32>]) -> Bytes {
    if dropped.is_empty() { encode(&others) } else { encode(&(others, dropped)) }
}

/// The other groups, and the encoded dropped steps.
pub(super) fn decode_decision(bytes: &[u8]) -> (Vec<PartitionId>, &[u8]) {
    postcard::take_from_bytes(bytes).expect("this version can read every decision")
}

/// The changes follow it. Reads check it without decoding those.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Intent<'a> {
    pub home: PartitionId,
    /// The time at which its steps ran.
    pub time_ms: u64,
    is_whole: bool,
    /// Ascending, in eight big-endian bytes each.
    shared: &'a [u8],
    exclusive: &'a [u8],
}

/// The keys that a group's intents may write.
#[derive(Debug, Default)]
pub(crate) struct IntentKeys {
    /// Ascending.
    locks: Vec<u64>,
    is_whole: bool,
}

impl IntentKeys {
    pub fn contains(&self, key: &[u8]) -> bool {
        self.is_whole || (!self.locks.is_empty() && self.locks.binary_search(&lock_of(key)).is_ok())
    }
}

impl<'a> Intent<'a> {
    pub fn encode(home: PartitionId, time_ms: u64, locks: &LockSet, changes: &[Change]) -> Bytes {
        let [shared, exclusive] = &[false, true].map(|mode| {
            let keys = locks.keys.iter().filter(|(_, is_exclusive)| *is_exclusive == mode);
            let mut keys = Vec::from_iter(keys.map(|(key, _)| key.to_be_bytes()));
            keys.sort_unstable();
            keys.into_flattened()
        });
        encode(&(Intent { home, time_ms, is_whole: locks.is_whole, shared, exclusive }, changes))
    }

    /// Also returns the encoded changes. Panics on another format, since ignoring it would lose writes.
    pub fn decode(bytes: &'a [u8]) -> (Intent<'a>, &'a [u8]) {
        postcard::take_from_bytes(bytes).expect("this version can read every intent")
    }

    pub fn locks(&self) -> LockSet {
        let keys = [(self.shared, false), (self.exclusive, true)].into_iter().flat_map(|(keys, mode)| {
            keys.as_chunks().0.iter().map(move |key| (u64::from_be_bytes(*key), mode))
        });
        LockSet { keys: keys.collect(), is_whole: self.is_whole }
    }

    pub fn add_to(&self, keys: &mut IntentKeys) {
        keys.is_whole |= self.is_whole;
        keys.locks.extend(self.exclusive.as_chunks().0.iter().map(|key| u64::from_be_bytes(*key)));
        keys.locks.sort();
    }

    pub fn may_write(&self, read: &LockSet) -> bool {
        let has =
            |(key, _): &(u64, bool)| self.exclusive.as_chunks().0.binary_search(&key.to_be_bytes()).is_ok();
        self.is_whole || read.is_whole || read.keys.iter().any(has)
    }
}
