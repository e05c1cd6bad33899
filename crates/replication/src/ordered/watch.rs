//! Keys that clients watch (`WATCH`), and which write was the last to each of them.
//!
//! `EXEC` goes ahead only if nobody wrote to the watched keys in between, though they may hold the same again: whoever read one after its `WATCH` may have seen it
//! changed. So the fingerprint that a client is given is that of the value, mixed with a mark that changes with each write. The leader knows the marks,
//! and it alone: with another leader they are others, and the client has to begin again.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_data::Mutation;
use xxhash_rust::xxh3::xxh3_64;

/// With more keys all are forgotten, and who watches one of them has to begin again.
const MOST_KEYS: usize = 1 << 16;

/// See the module.
#[derive(Debug)]
pub(crate) struct Watched {
    /// By the hash of a key the last entry that writes to it, of those that were proposed since it is watched.
    written: BTreeMap<u64, u64>,
    /// Another number for each time that all were forgotten, and for each replica.
    life: u64,
}

impl Watched {
    pub fn new(seed: u64) -> Watched {
        Watched { written: BTreeMap::new(), life: seed }
    }

    /// From now on writes to these keys are noted.
    pub fn watch(&mut self, keys: &[Bytes]) {
        if self.written.len() + keys.len() > MOST_KEYS {
            self.forget();
        }
        for key in keys {
            self.written.entry(xxh3_64(key)).or_default();
        }
    }

    /// This replica leads no longer, or there are too many.
    pub fn forget(&mut self) {
        self.written.clear();
        self.life = self.life.wrapping_add(1);
    }

    /// This mutation is proposed as the entry at `index`.
    pub fn note(&mut self, index: u64, mutation: &Mutation) {
        if self.written.is_empty() {
            return;
        }
        for operation in mutation.operations().map_while(Result::ok) {
            match operation.key() {
                Some(key) => {
                    self.written.entry(xxh3_64(key)).and_modify(|last| *last = index);
                }
                None => self.written.values_mut().for_each(|last| *last = index),
            }
        }
    }

    /// What the fingerprint of a key is mixed with, of whoever has seen the writes up to `seen`.
    pub fn mark(&self, key: &[u8], seen: u64) -> u128 {
        let last = self.written.get(&xxh3_64(key)).copied().unwrap_or(u64::MAX);
        u128::from(self.life) << 64 | u128::from(last.min(seen))
    }
}

#[cfg(test)]
mod tests {
    use consort_data::{MutationBuilder, Operation};

    use super::*;

    fn write(key: &'static str) -> Mutation {
        let mut mutation = MutationBuilder::new();
        mutation.push(&Operation::Delete { key: key.as_bytes() });
        mutation.finish().expect("it does something")
    }

    #[test]
    fn a_mark_stays_until_its_key_is_written_or_forgotten() {
        let mut watched = Watched::new(7);
        let key = Bytes::from_static(b"key");
        watched.watch(std::slice::from_ref(&key));
        let before = watched.mark(&key, 10);
        watched.note(11, &write("other"));
        assert_eq!(watched.mark(&key, u64::MAX), before);
        watched.note(12, &write("key"));
        assert_ne!(watched.mark(&key, u64::MAX), before);
        assert_ne!(watched.mark(&key, 11), watched.mark(&key, u64::MAX), "it was read before that write");
        let before = watched.mark(&key, 12);
        watched.forget();
        watched.watch(std::slice::from_ref(&key));
        assert_ne!(watched.mark(&key, u64::MAX), before);
        let many: Vec<Bytes> = (0..MOST_KEYS).map(|number| Bytes::from(number.to_string())).collect();
        let before = watched.mark(&key, 12);
        watched.watch(&many);
        assert_ne!(watched.mark(&key, u64::MAX), before, "there is no end to it else");
        assert_eq!(watched.written.len(), MOST_KEYS);
    }
}
