//! Eviction policies, and the record of accesses by which a policy ranks a key.
//!
//! The policies and the frequency counter behave as in Redis with its default `lfu-log-factor` and
//! `lfu-decay-time`. Times are on the local monotonic clock, so a record means nothing to another replica.

use consort_types::Random;
use serde::{Deserialize, Serialize};

consort_types::enum_with_all! {
    /// The keys to delete when a keyspace exceeds its memory limit. The `volatile` policies consider only
    /// keys with an expiry.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
    pub enum Eviction {
        #[default]
        Never,
        AllKeysLru,
        AllKeysLfu,
        AllKeysLrm,
        AllKeysRandom,
        VolatileLru,
        VolatileLfu,
        VolatileLrm,
        VolatileRandom,
        VolatileTtl,
    }
}

/// How soon a key should be evicted: the highest first. Comparable across the replicas of one keyspace, and
/// below 2^62.
pub type Coldness = u64;

const MAX_COLDNESS: Coldness = (1 << 62) - 1;
/// A new key's frequency, which lets it outlast keys that have been idle for minutes.
const INITIAL_FREQUENCY: u8 = 5;
const LOG_FACTOR: u64 = 10;
/// The frequency falls by one in each such period without an access.
const DECAY_MS: u64 = 60_000;

/// Added to all times, so that an access can lie before the clock's start. About 30 years.
const EPOCH_MS: u64 = DECAY_MS << 24;

/// The `IDLETIME` or `FREQ` of `RESTORE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoredAccesses {
    IdleMs(u64),
    Frequency(u8),
}

/// The time of a key's last access in the upper 56 bits, and its frequency in the lower 8. Under
/// `volatile-ttl`, its expiry instead.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Accesses(u64);

impl Accesses {
    fn new(at_ms: u64, frequency: u8) -> Accesses {
        Accesses((at_ms + EPOCH_MS) << 8 | u64::from(frequency))
    }

    pub fn restored(accesses: RestoredAccesses, now_ms: u64) -> Accesses {
        match accesses {
            RestoredAccesses::Frequency(frequency) => Accesses::new(now_ms, frequency),
            RestoredAccesses::IdleMs(idle_ms) => {
                Accesses(Accesses::first(now_ms).0 - (idle_ms.min(EPOCH_MS) << 8))
            }
        }
    }

    pub fn first(now_ms: u64) -> Accesses {
        Accesses::new(now_ms, INITIAL_FREQUENCY)
    }

    pub fn expiring(at_ms: u64) -> Accesses {
        Accesses(at_ms)
    }

    pub fn idle_ms(self, now_ms: u64) -> u64 {
        (now_ms + EPOCH_MS).saturating_sub(self.0 >> 8)
    }

    /// A logarithmic count of accesses (Morris 1978): about 10 after a hundred, 19 after a thousand.
    pub fn frequency(self, now_ms: u64) -> u8 {
        let periods = ((now_ms + EPOCH_MS) / DECAY_MS).saturating_sub((self.0 >> 8) / DECAY_MS);
        (self.0 & 0xff).saturating_sub(periods) as u8
    }

    #[inline]
    pub fn record(&mut self, eviction: Eviction, now_ms: u64, random: &mut Random) {
        if !eviction.counts_frequency() {
            *self = Accesses::first(now_ms);
            return;
        }
        let frequency = self.frequency(now_ms);
        let odds = u64::from(frequency.saturating_sub(INITIAL_FREQUENCY)) * LOG_FACTOR + 1;
        *self = Accesses::new(now_ms, frequency.saturating_add(u8::from(random.one_in(odds))));
    }
}

impl Eviction {
    pub fn name(self) -> &'static str {
        match self {
            Eviction::Never => "noeviction",
            Eviction::AllKeysLru => "allkeys-lru",
            Eviction::AllKeysLfu => "allkeys-lfu",
            Eviction::AllKeysLrm => "allkeys-lrm",
            Eviction::AllKeysRandom => "allkeys-random",
            Eviction::VolatileLru => "volatile-lru",
            Eviction::VolatileLfu => "volatile-lfu",
            Eviction::VolatileLrm => "volatile-lrm",
            Eviction::VolatileRandom => "volatile-random",
            Eviction::VolatileTtl => "volatile-ttl",
        }
    }

    /// Ignores case.
    pub fn parse(name: &[u8]) -> Option<Eviction> {
        Eviction::ALL.into_iter().find(|policy| name.eq_ignore_ascii_case(policy.name().as_bytes()))
    }

    /// All names, for error messages.
    pub fn names() -> String {
        Eviction::ALL.map(Eviction::name).join(", ")
    }

    pub fn may_evict(self, has_expiry: bool) -> bool {
        use Eviction::*;
        match self {
            Never => false,
            AllKeysLru | AllKeysLfu | AllKeysLrm | AllKeysRandom => true,
            VolatileLru | VolatileLfu | VolatileLrm | VolatileRandom | VolatileTtl => has_expiry,
        }
    }

    pub fn counts_frequency(self) -> bool {
        matches!(self, Eviction::AllKeysLfu | Eviction::VolatileLfu)
    }

    pub fn may_choose_new_keys_first(self) -> bool {
        self.counts_frequency() || self == Eviction::VolatileTtl
    }

    pub(crate) fn counts_reads(self) -> bool {
        self.counts_frequency() || matches!(self, Eviction::AllKeysLru | Eviction::VolatileLru)
    }

    pub(crate) fn counts_writes(self) -> bool {
        self.counts_reads() || matches!(self, Eviction::AllKeysLrm | Eviction::VolatileLrm)
    }

    pub(crate) fn coldness(self, accesses: Accesses, now_ms: u64, random: &mut Random) -> Coldness {
        let idle_ms = accesses.idle_ms(now_ms).min((1 << 48) - 1);
        match self {
            Eviction::VolatileTtl => MAX_COLDNESS.saturating_sub(accesses.0),
            // Most keys share a few frequencies, so recency breaks the ties.
            _ if self.counts_frequency() => u64::from(u8::MAX - accesses.frequency(now_ms)) << 48 | idle_ms,
            _ if self.counts_writes() => idle_ms,
            _ => random.below(1 << 32),
        }
    }

    /// The coldness of the same key `elapsed_ms` later, if nothing has accessed it.
    pub fn age(self, coldness: Coldness, elapsed_ms: u64) -> Coldness {
        if self.counts_writes() { coldness.saturating_add(elapsed_ms) } else { coldness }
    }
}

/// As in Redis, a command that only inspects a key does not count as an access.
#[inline]
pub fn is_access(command: &str) -> bool {
    !matches!(
        command,
        "exists" | "type" | "ttl" | "pttl" | "expiretime" | "pexpiretime" | "object" | "memory"
    )
}
