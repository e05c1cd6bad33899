//! The time of an attempt in one group.
//!
//! It begins at the group's clock, and follows the coordinator's time. It returns to the clock only when the
//! attempt locks a key that another request has used since, so writes to other keys restart nothing.

use std::collections::BTreeMap;

use consort_data::cross_group::Validity;
use consort_types::{CommandClock, NORMAL_SKEW_MS, Now};

/// Beyond this many keys, all count as used.
const MAX_KEYS: usize = 1 << 17;
/// Each command of a transaction adds a microsecond to the `TIME` of its scripts.
const MAX_SCRIPT_LEAD_MS: u64 = 100;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AttemptTime {
    /// On the group's clock, by which its keys expire.
    pub local_ms: u64,
    /// [`CommandClock::ahead_ms`] when the attempt began.
    pub ahead_ms: u64,
    /// As the coordinator knows it.
    cluster_ms: u64,
}

impl AttemptTime {
    pub fn begin(clock: &CommandClock, now: Now) -> AttemptTime {
        let (local_ms, ahead_ms) = (clock.at(now), clock.ahead_ms(now));
        AttemptTime { local_ms, ahead_ms, cluster_ms: local_ms - ahead_ms }
    }

    pub fn of_intent(local_ms: u64) -> AttemptTime {
        AttemptTime { local_ms, ahead_ms: 0, cluster_ms: local_ms }
    }

    /// Goes only as far as clocks may differ, so that another node's wrong clock cannot expire keys here.
    pub fn follow(&mut self, cluster_ms: u64, now: Now) {
        let room_ms = (now.wall_ms + self.ahead_ms + NORMAL_SKEW_MS).saturating_sub(self.local_ms);
        self.local_ms += cluster_ms.saturating_sub(self.cluster_ms).min(room_ms);
        self.cluster_ms = self.cluster_ms.max(cluster_ms);
    }

    pub fn catch_up(&mut self, clock_ms: u64) {
        self.cluster_ms = self.in_cluster_time(clock_ms);
        self.local_ms = self.local_ms.max(clock_ms);
    }

    /// The part of a script's `TIME` that this group accepts. As in [`AttemptTime::follow`], another node's
    /// wrong clock must not advance this one.
    pub fn accept_script(&self, time_us: u64) -> u64 {
        time_us.min((self.local_ms - self.ahead_ms + MAX_SCRIPT_LEAD_MS) * 1000)
    }

    pub fn validity(&self, until_ms: u64) -> Validity {
        Validity { from_ms: self.cluster_ms, until_ms: self.in_cluster_time(until_ms) }
    }

    fn in_cluster_time(&self, local_ms: u64) -> u64 {
        self.cluster_ms.saturating_add(local_ms.saturating_sub(self.local_ms))
    }
}

/// When keys were last used, by their locks. Uses before the earliest open attempt are not needed.
#[derive(Debug, Default)]
pub(super) struct LastUses {
    by_lock: BTreeMap<u64, u64>,
    all_ms: u64,
}

impl LastUses {
    /// `None` stands for all keys.
    pub fn record(&mut self, lock: Option<u64>, time_ms: u64) {
        let last_ms = match lock.filter(|_| self.by_lock.len() < MAX_KEYS) {
            Some(lock) => self.by_lock.entry(lock).or_default(),
            None => &mut self.all_ms,
        };
        *last_ms = time_ms.max(*last_ms);
    }

    pub fn of(&self, lock: u64) -> u64 {
        self.by_lock.get(&lock).map_or(self.all_ms, |last_ms| self.all_ms.max(*last_ms))
    }

    /// A use in that very millisecond stays, because it may have been a script with a later `TIME`.
    pub fn forget_before(&mut self, time_ms: u64) {
        self.by_lock.retain(|_, last_ms| *last_ms >= time_ms && *last_ms > self.all_ms);
    }
}
