//! One worker's counts, which keep most commands away from the node's table and its lock.

use super::{PrefixUsage, Use, prefix_of};

const COUNTERS: usize = 1024;
/// A counter is passed on when it reaches this value, and at its first command in each second.
const BATCH: u32 = 256;
/// The new counters per second for each use. Beyond that, one command in [`BATCH`] stands for the others.
const NEW_PER_SECOND: u32 = 256;
/// The commands of runs per second that are all looked at.
const UNSKIPPED_PER_SECOND: u32 = 128;
const MAX_STRIDE: u32 = 512;

#[derive(Clone, Copy, Debug, Default)]
struct Counter {
    hash: u64,
    second: u64,
    count: u32,
}

#[derive(Debug)]
pub struct Sampler {
    counters: Vec<Counter>,
    second: u64,
    /// By the hash of the use, so that a flood of one command does not hide the others.
    new_counters: [u32; 256],
    picked: u32,
    /// The distance between the last pick and the next, and how much of it is left.
    stride: u32,
    to_skip: u32,
    random: u64,
}

impl Default for Sampler {
    fn default() -> Sampler {
        Sampler {
            counters: vec![Counter::default(); COUNTERS],
            second: 0,
            new_counters: [0; 256],
            picked: 0,
            stride: 1,
            to_skip: 0,
            random: 0,
        }
    }
}

impl Sampler {
    pub fn record(&mut self, usage: &PrefixUsage, key: &[u8], used: &Use, count: u32, now_ms: u64) {
        self.advance(now_ms);
        let prefix = prefix_of(key);
        let kind = hash(hash(1, used.command.as_bytes()), &[used.span as u8, used.is_conditional.into()]);
        let hash = hash(kind, prefix);
        let counter = &mut self.counters[(hash >> 48) as usize % COUNTERS];
        if counter.hash == hash {
            counter.count += count;
            if counter.count >= BATCH || counter.second != self.second {
                counter.second = self.second;
                usage.add(prefix, used, std::mem::take(&mut counter.count), now_ms);
            }
            return;
        }
        let new = &mut self.new_counters[(kind >> 56) as usize];
        *new += 1;
        if *new <= NEW_PER_SECOND || new.is_multiple_of(BATCH) {
            // A counter that is in use keeps its place, or its count would be lost.
            if counter.count == 0 || counter.second + 1 < self.second {
                *counter = Counter { hash, second: self.second, count: 0 };
            }
            usage.add(prefix, used, if *new <= NEW_PER_SECOND { count } else { count * BATCH }, now_ms);
        }
    }

    /// Passes over `count` commands of a run, unless one of them is to be [picked](Sampler::pick).
    #[inline]
    pub fn skips(&mut self, count: u32, now_ms: u64) -> bool {
        self.advance(now_ms);
        self.to_skip.checked_sub(count).inspect(|left| self.to_skip = *left).is_some()
    }

    /// Returns the number of commands that this one stands for. Strides are random, because clients repeat
    /// patterns.
    pub fn pick(&mut self) -> u32 {
        self.picked += 1;
        self.random = self.random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        self.to_skip =
            if self.picked < UNSKIPPED_PER_SECOND { 0 } else { (self.random >> 33) as u32 % MAX_STRIDE };
        std::mem::replace(&mut self.stride, self.to_skip + 1)
    }

    #[inline]
    fn advance(&mut self, now_ms: u64) {
        if now_ms / 1000 > self.second {
            (self.second, self.picked) = (now_ms / 1000, 0);
            self.stride -= std::mem::take(&mut self.to_skip);
            self.new_counters.fill(0);
        }
    }
}

/// Only the high bits are well mixed.
fn hash(seed: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(seed, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}
