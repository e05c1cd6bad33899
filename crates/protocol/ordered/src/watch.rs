//! Keys under `WATCH`, and the last write to each.
//!
//! `EXEC` proceeds only if no watched key was written in between, even if it has its old value again, because
//! the client may have read the intermediate value. The fingerprint given to a client therefore mixes the
//! value with a mark that changes on every write. Only the leader has the marks; after a leader change they
//! differ and the client must retry.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use consort_data::Mutation;
use xxhash_rust::xxh3::xxh3_64;

/// Beyond this many keys, all are forgotten and their watchers must retry.
const MAX_KEYS: usize = 1 << 16;

#[derive(Debug)]
pub struct Watched {
    /// By key hash: the index of the last write proposed since the key became watched.
    written: BTreeMap<u64, u64>,
    /// Differs between replicas and changes whenever the keys are forgotten.
    generation: u64,
    /// The most keys that one transaction has watched since then. Its retry gets room for them.
    largest: Cell<usize>,
}

impl Watched {
    pub fn new(seed: u64) -> Watched {
        Watched { written: BTreeMap::new(), generation: seed, largest: Cell::new(0) }
    }

    pub fn watch(&mut self, keys: &[Bytes]) {
        if self.written.len() + keys.len() > MAX_KEYS + 2 * self.largest.get() {
            self.forget();
        }
        for key in keys {
            self.written.entry(xxh3_64(key)).or_default();
        }
    }

    pub fn note_transaction(&self, watched_keys: usize) {
        self.largest.set(self.largest.get().max(watched_keys));
    }

    pub fn forget(&mut self) {
        self.largest.set(0);
        self.written.clear();
        self.generation = self.generation.wrapping_add(1);
    }

    pub fn record(&mut self, index: u64, mutation: &Mutation) {
        if self.written.is_empty() {
            return;
        }
        // A flush needs no mark. The value of a key that it deletes differs until the key is written again.
        for key in mutation.operations().map_while(Result::ok).filter_map(|operation| operation.key()) {
            self.written.entry(xxh3_64(key)).and_modify(|last| *last = index);
        }
    }

    /// The mark for `key`, as seen by a reader of the writes up to index `seen`.
    pub fn mark(&self, key: &[u8], seen: u64) -> u128 {
        let last = self.written.get(&xxh3_64(key)).copied().unwrap_or(u64::MAX);
        u128::from(self.generation) << 64 | u128::from(last.min(seen))
    }
}

#[cfg(test)]
mod tests {
    use consort_data::{MutationBuilder, Operation};

    use super::*;

    fn write(key: &'static str) -> Mutation {
        let mut mutation = MutationBuilder::new();
        mutation.push(&Operation::Delete { key: key.as_bytes() });
        mutation.finish().expect("the mutation is not empty")
    }

    #[test]
    fn the_retry_of_a_transaction_with_many_keys_succeeds() {
        let mut watched = Watched::new(7);
        let keys: Vec<Bytes> = (0..3 * MAX_KEYS).map(|number| Bytes::from(number.to_string())).collect();
        let attempts = [(); 2].map(|()| {
            watched.watch(&keys[..1]);
            let mark = watched.mark(&keys[0], 10);
            keys.chunks(1000).for_each(|keys| watched.watch(keys));
            watched.note_transaction(keys.len());
            watched.mark(&keys[0], u64::MAX) == mark
        });
        assert_eq!(attempts, [false, true]);
    }

    #[test]
    fn a_mark_stays_until_its_key_is_written_or_forgotten() {
        let mut watched = Watched::new(7);
        let key = Bytes::from_static(b"key");
        watched.watch(std::slice::from_ref(&key));
        let before = watched.mark(&key, 10);
        watched.record(11, &write("other"));
        assert_eq!(watched.mark(&key, u64::MAX), before);
        watched.record(12, &write("key"));
        assert_ne!(watched.mark(&key, u64::MAX), before);
        assert_ne!(
            watched.mark(&key, 11),
            watched.mark(&key, u64::MAX),
            "the key was read before that write"
        );
        let before = watched.mark(&key, 12);
        watched.forget();
        watched.watch(std::slice::from_ref(&key));
        assert_ne!(watched.mark(&key, u64::MAX), before);
        let many: Vec<Bytes> = (0..MAX_KEYS).map(|number| Bytes::from(number.to_string())).collect();
        let before = watched.mark(&key, 12);
        watched.watch(&many);
        assert_ne!(watched.mark(&key, u64::MAX), before, "the table must stay bounded");
        assert_eq!(watched.written.len(), MAX_KEYS);
    }
}
