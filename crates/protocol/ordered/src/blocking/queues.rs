//! The blocked clients of each key, in order. No operation visits those that keep waiting.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_cluster::model::request::Waiter;
use consort_data::{Kind, Mutation, Table};

/// When a client started waiting, in milliseconds on this node's clock, then arrival order. The time is
/// negative if it was waiting elsewhere before this node started.
pub(super) type Place = (i64, u64);

/// The kind of value that clients wait for, and their position if it is a stream.
type Condition = (u8, Option<Bytes>);

#[derive(Debug, Default)]
pub(super) struct Queues(BTreeMap<Bytes, BTreeMap<Condition, BTreeSet<Place>>>);

fn conditions(waiter: &Waiter) -> impl Iterator<Item = (&Bytes, Condition)> {
    waiter
        .keys
        .iter()
        .enumerate()
        .map(|(index, key)| (key, (waiter.kind as u8, waiter.known.get(index).cloned())))
}

impl Queues {
    pub fn insert(&mut self, place: Place, waiter: &Waiter) {
        for (key, condition) in conditions(waiter) {
            self.0.entry(key.clone()).or_default().entry(condition).or_default().insert(place);
        }
    }

    pub fn remove(&mut self, place: Place, waiter: &Waiter) {
        for (key, condition) in conditions(waiter) {
            let Some(queues) = self.0.get_mut(key) else { continue };
            if queues.get_mut(&condition).is_some_and(|queue| queue.remove(&place) && queue.is_empty()) {
                queues.remove(&condition);
            }
            if queues.is_empty() {
                self.0.remove(key);
            }
        }
    }

    pub fn has(&self, key: &Bytes) -> bool {
        self.0.contains_key(key)
    }

    pub fn first(&self, key: &Bytes, kind: Kind) -> Option<Place> {
        self.0.get(key)?.get(&(kind as u8, None))?.first().copied()
    }

    /// Clients at the same position share the new entries.
    pub fn ready_stream_readers(&self, key: &Bytes, table: &Table) -> BTreeSet<Place> {
        let mut ready = BTreeSet::new();
        for ((_, known), queue) in self.0.get(key).into_iter().flatten() {
            let Some(known) = known else { continue };
            ready.extend(queue.iter().take(consort_data::ready_waiters(table, key, known, queue.len())));
        }
        ready
    }

    pub fn awaited_keys(&self, mutation: &Mutation) -> BTreeSet<Bytes> {
        let mut keys = BTreeSet::new();
        for operation in mutation.operations().filter_map(Result::ok) {
            match operation.key() {
                Some(key) => keys.extend(self.0.get_key_value(key).map(|(key, _)| key.clone())),
                // Readers of a consumer group learn that it is gone.
                None => keys.extend(self.0.keys().filter(|key| operation.flushes(key)).cloned()),
            }
        }
        keys
    }
}
