//! The input of a restore: metadata and keys, from a backup or from Redis' files.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_data::load::Packed;
use consort_data::table::position_of;
use consort_data::{Kind, Position, Table, ValueRef};
use consort_replication::backup::{Replay, ReplayError};
use consort_replication::model::consistency::Consistency;
use consort_replication::model::memory_limit::MemoryLimit;
use consort_replication::model::policy::Policy;
use consort_replication::model::regions::RegionPolicy;

#[derive(Debug, Default)]
pub struct Dataset {
    /// By prefix. Redis' files have none.
    pub keyspaces: BTreeMap<Bytes, Keyspace>,
    /// The catalogue record of each user, by name.
    pub users: BTreeMap<Bytes, Bytes>,
    /// The source of each function library, by name.
    pub libraries: BTreeMap<Bytes, Bytes>,
    /// Whether the cluster had recorded commands that combine keys of different slots.
    pub combines_slots: bool,
    /// Each key, followed by its packed value.
    bytes: Vec<u8>,
    spans: Vec<Span>,
}

#[derive(Clone, Debug, Default)]
pub struct Keyspace {
    pub policy: Policy,
    pub read: Option<Consistency>,
    pub memory_limit: MemoryLimit,
    pub regions: RegionPolicy,
}

#[derive(Clone, Copy, Debug)]
struct Span {
    position: Position,
    key: usize,
    value: usize,
    end: usize,
    kind: Option<Kind>,
    expire_at_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Item<'a> {
    pub key: &'a [u8],
    pub value: Packed<'a>,
    /// Since the Unix epoch. It may have passed.
    pub expire_at_ms: Option<u64>,
}

impl Dataset {
    /// The replay must be at a cut.
    pub fn from_replay(replay: &Replay) -> Result<Dataset, ReplayError> {
        let metadata = replay.metadata();
        let keyspaces = metadata.keyspaces.iter().map(|(prefix, keyspace)| {
            let (read, memory_limit) = (metadata.reads.get(prefix).copied(), metadata.memory_limit(prefix));
            let regions = metadata.region_policy(&keyspace.policy);
            (prefix.clone(), Keyspace { policy: keyspace.policy.clone(), read, memory_limit, regions })
        });
        let mut dataset = Dataset {
            keyspaces: keyspaces.collect(),
            users: metadata.users.clone(),
            libraries: metadata.libraries.clone(),
            combines_slots: metadata.growth.as_ref().is_some_and(|growth| !growth.uses.is_empty()),
            bytes: Vec::new(),
            spans: Vec::with_capacity(replay.key_count() as usize),
        };
        for item in replay.items()? {
            dataset.insert(&item.key, item.as_entry().value, item.expire_at_ms);
        }
        Ok(dataset)
    }

    /// Each key may be inserted only once.
    pub fn insert(&mut self, key: &[u8], value: ValueRef<'_>, expire_at_ms: Option<u64>) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(key);
        let kind = Packed::write(value, &mut self.bytes);
        let (position, value, end) = (position_of(key), start + key.len(), self.bytes.len());
        self.spans.push(Span { position, key: start, value, end, kind, expire_at_ms });
    }

    pub fn insert_table(&mut self, table: &Table) {
        self.bytes.reserve(table.bytes() as usize);
        self.spans.reserve(table.len());
        for (_, entry) in table.entries_from(0) {
            self.insert(entry.key, entry.value, entry.expire_at_ms);
        }
    }

    pub fn len(&self) -> usize {
        self.spans.len()
    }

    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    pub fn get(&self, index: usize) -> Item<'_> {
        let Span { key, value, end, kind, expire_at_ms, .. } = self.spans[index];
        Item {
            key: &self.bytes[key..value],
            value: Packed { kind, bytes: &self.bytes[value..end] },
            expire_at_ms,
        }
    }

    pub fn items(&self) -> impl Iterator<Item = Item<'_>> {
        (0..self.len()).map(|index| self.get(index))
    }

    /// Puts the keys in table order, so that neighbours belong to the same group and are cheap to insert.
    pub fn sort(&mut self) {
        self.spans.sort_by_key(|span| span.position);
    }
}
