//! Guesses the replies to steps that have not run yet. A wrong guess costs only time.
//!
//! Most replies to discarded steps are still right: the fifth `LPOP` of a list returns the same element,
//! whatever the calls between the pops were. A loop therefore needs as many round trips as its body has
//! dependent calls, and not as many as it has iterations.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_resp::Value;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::share::Step;
use crate::commands::is_word;
use crate::reply_memory::memory_of;

/// A larger reply is no guess for a command with other arguments.
const MAX_TYPICAL_BYTES: usize = 1 << 10;
const HASHED_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Guesses {
    /// The replies to discarded steps by their first two [`patterns_of`], the earliest last.
    discarded: BTreeMap<u64, Vec<Value>>,
    /// By pattern.
    latest: BTreeMap<u64, Value>,
    /// The values that the guessed steps of this run have set, by key and field.
    written: BTreeMap<u64, BTreeMap<Option<Bytes>, Bytes>>,
}

fn hash(seed: u64, words: &[Bytes]) -> u64 {
    words.iter().fold(seed, |seed, word| xxh3_64_with_seed(&word[..word.len().min(HASHED_BYTES)], seed))
}

/// Hashes of the whole step, and for a command also of its name with its key, with its other arguments, and
/// alone.
fn patterns_of((group, step): &(u32, Step)) -> impl Iterator<Item = u64> + use<> {
    let only = |pattern| [pattern; 4].into_iter().take(1);
    match step {
        Step::Run(words) | Step::Try(words) => {
            let (name, (key, rest)) = (hash(0, &words[..1]), words[1..].split_at(words.len().min(2) - 1));
            let (with_key, with_rest) = (hash(name ^ (u64::from(*group) + 2), key), hash(name ^ 1, rest));
            [with_key ^ with_rest.rotate_left(1), with_key, with_rest, name].into_iter().take(4)
        }
        Step::Copy(key) => only(xxh3_64(key)),
        Step::Head(key, max_bytes) => only(xxh3_64_with_seed(key, u64::from(*max_bytes) + 1)),
        Step::Members(key, names) => only(hash(!xxh3_64(key), names)),
        Step::Store(words) => only(hash(1, words)),
        Step::Write(..) | Step::Move { .. } => only(0),
        Step::Watch(..) | Step::Piece(..) => [0; 4].into_iter().take(0),
    }
}

impl Guesses {
    /// Must be called for the later steps first.
    pub fn on_discarded(&mut self, step: &(u32, Step), reply: Value) {
        let count = if memory_of(&reply) <= MAX_TYPICAL_BYTES { 2 } else { 1 };
        for (pattern, reply) in patterns_of(step).zip(std::iter::repeat_n(reply, count)) {
            self.discarded.entry(pattern).or_default().push(reply);
        }
    }

    pub fn learn(&mut self, step: &(u32, Step), reply: &Value) {
        if memory_of(reply) <= MAX_TYPICAL_BYTES {
            self.latest.extend(patterns_of(step).map(|pattern| (pattern, reply.clone())));
        }
    }

    pub fn begin_run(&mut self) {
        self.written.clear();
    }

    /// The reply that this step has had before, or that the run's own writes imply. Must be called for each
    /// guessed step, in order.
    pub fn predict(&mut self, step: &(u32, Step)) -> Option<Value> {
        let mut predicted = self.follow_writes(&step.1).map(Value::Bulk);
        if !self.discarded.is_empty() {
            for pattern in patterns_of(step).take(2) {
                predicted = predicted.or(self.discarded.get_mut(&pattern).and_then(Vec::pop));
            }
        }
        predicted
    }

    /// The reply to the most similar step.
    pub fn typical(&self, step: &(u32, Step)) -> Option<Value> {
        self.latest.first_key_value()?;
        patterns_of(step).find_map(|pattern| self.latest.get(&pattern)).cloned()
    }

    /// Without this, each read and write of a counter would need a round trip.
    fn follow_writes(&mut self, step: &Step) -> Option<Bytes> {
        let Step::Run(words) = step else { return None };
        let [name, key, rest @ ..] = &words[..] else { return None };
        let (key, is) = (xxh3_64(key), |word| is_word(name, word));
        if is("get") || is("hget") {
            return self.written.get(&key)?.get(&rest.first().cloned()).cloned();
        } else if is("set") && !rest.iter().any(|word| is_word(word, "nx") || is_word(word, "xx")) {
            self.written.entry(key).or_default().insert(None, rest.first()?.clone());
        } else if is("hset") || is("hmset") {
            let fields = rest.chunks_exact(2).map(|pair| (Some(pair[0].clone()), pair[1].clone()));
            self.written.entry(key).or_default().extend(fields);
        } else if !is("expire") && !is("pexpire") && !is("exists") {
            self.written.remove(&key);
        }
        None
    }
}
