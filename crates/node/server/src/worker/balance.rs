//! Chooses the worker of each client connection, which does its socket I/O, parsing and encoding.
//!
//! Crossing threads costs more than most commands, so a connection stays on the worker of its group, its
//! *owner*, until that is saturated. One that uses several groups stays on worker 0 while that can [do the
//! work of all](super::lending). Load is the time that a thread does not sleep, so it includes waiting for a
//! processor quota.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use consort_process::sync::Mutex;

const PERIOD: Duration = Duration::from_millis(100);
/// Connections leave a worker above this load, for one whose load is lower by the margin.
const SATURATED_PERCENT: u8 = 75;
const MARGIN_PERCENT: u8 = 25;
/// They return if the two workers together stay below this.
const RETURN_PERCENT: u8 = 60;
/// A minute, in which a slow command on worker 0 may well be repeated.
const SPREAD_PERIODS: u64 = 600;

#[derive(Debug, Default)]
#[repr(align(128))]
struct Meter {
    /// The time asleep in this period, and the start of the current sleep.
    sleep: Mutex<(Duration, Option<Instant>)>,
    percent: AtomicU8,
}

#[derive(Debug)]
pub struct Balance {
    meters: Vec<Meter>,
    period: AtomicU64,
    is_light: AtomicBool,
    /// The load does not count as light before this period.
    spread_until: AtomicU64,
}

impl Balance {
    pub fn new(workers: usize) -> Balance {
        Balance {
            meters: (0..workers).map(|_| Meter::default()).collect(),
            period: AtomicU64::new(0),
            is_light: AtomicBool::new(false),
            spread_until: AtomicU64::new(0),
        }
    }

    pub fn set_asleep(&self, worker: usize, is_asleep: bool) {
        let (total, since) = &mut *self.meters[worker].sleep.lock();
        *total += since.map_or(Duration::ZERO, |since| since.elapsed());
        *since = is_asleep.then(Instant::now);
    }

    /// Runs until it is cancelled, unless there is only one worker. Without peers, which depend on worker 0
    /// anyway, the load never counts as light, so that a long command there spares the other connections.
    pub async fn measure(&self, has_peers: impl Fn() -> bool) {
        while self.meters.len() > 1 {
            let began = Instant::now();
            tokio::time::sleep(PERIOD).await;
            let now = Instant::now();
            for meter in &self.meters {
                let (total, since) = &mut *meter.sleep.lock();
                let current =
                    since.as_mut().map_or(Duration::ZERO, |since| now - std::mem::replace(since, now));
                let asleep = (std::mem::take(total) + current).div_duration_f32(now - began);
                meter.percent.store((100.0 * (1.0 - asleep)) as u8, Ordering::Relaxed);
            }
            self.review_total(has_peers());
            self.period.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The number of measurements so far.
    #[inline]
    pub fn period(&self) -> u64 {
        self.period.load(Ordering::Relaxed)
    }

    fn load(&self, worker: usize) -> u8 {
        self.meters[worker].percent.load(Ordering::Relaxed)
    }

    pub fn is_saturated(&self, worker: usize) -> bool {
        self.load(worker) > SATURATED_PERCENT
    }

    /// Whether one thread can do the work of all.
    #[inline]
    pub fn is_light(&self) -> bool {
        self.is_light.load(Ordering::Relaxed)
    }

    /// Has the connections leave worker 0 for a while, whatever the load.
    pub fn keep_spread(&self) {
        self.spread_until.store(self.period() + SPREAD_PERIODS, Ordering::Relaxed);
    }

    fn review_total(&self, has_peers: bool) {
        let total: u32 = (0..self.meters.len()).map(|worker| u32::from(self.load(worker))).sum();
        let limit = if self.is_light() { SATURATED_PERCENT } else { RETURN_PERCENT };
        let may_gather = has_peers && self.period() >= self.spread_until.load(Ordering::Relaxed);
        self.is_light.store(may_gather && total < limit.into(), Ordering::Relaxed);
    }

    /// The same as [`Balance::better_worker`] for a connection that uses several groups. Unless the load is
    /// light, it belongs on its `home`.
    pub fn better_for_several(&self, current: usize, home: usize, spread: usize) -> Option<usize> {
        match current {
            _ if self.is_light() => (current != 0).then_some(0),
            0 if home != 0 && self.load(home) < self.load(0) => Some(home),
            _ => self.better_worker(current, None, spread),
        }
    }

    /// A better worker than `current`. `spread` chooses among several, so that not all go to the same.
    pub fn better_worker(&self, current: usize, owner: Option<usize>, spread: usize) -> Option<usize> {
        let load = self.load(current);
        if load <= SATURATED_PERCENT {
            return owner.filter(|owner| *owner != current && self.load(*owner) + load < RETURN_PERCENT);
        }
        let has_room = |worker: &usize| self.load(*worker) + MARGIN_PERCENT < load;
        // No other worker can take over the owner's work, so it gets connections last.
        let others = Vec::from_iter((0..self.meters.len()).filter(|it| has_room(it) && Some(*it) != owner));
        spread.checked_rem(others.len()).map(|index| others[index]).or(owner.filter(has_room))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_a_saturated_worker_and_return_to_an_idle_owner() {
        for (loads, current, expected) in [
            ([70, 0, 0], 0, [None, None]),
            ([90, 0, 10], 0, [Some(1), Some(2)]),
            ([90, 80, 10], 0, [Some(2); 2]),
            ([100, 90, 80], 0, [None; 2]),
            ([40, 30, 0], 1, [None; 2]),
            ([20, 30, 0], 1, [Some(0); 2]),
            ([20, 90, 0], 1, [Some(2); 2]),
            ([20, 90, 90], 1, [Some(0); 2]),
        ] {
            let balance = Balance::new(3);
            balance.meters.iter().zip(loads).for_each(|(it, load)| it.percent.store(load, Ordering::Relaxed));
            assert_eq!(
                [0, 1].map(|spread| balance.better_worker(current, Some(0), spread)),
                expected,
                "{loads:?}"
            );
        }
    }

    #[test]
    fn connections_of_several_groups_share_worker_0_only_under_light_load() {
        let balance = Balance::new(3);
        for (loads, expected) in [
            ([20, 20, 25], [None; 3]),
            ([20, 10, 10], [None, Some(0), Some(0)]),
            ([70, 1, 1], [None, Some(0), Some(0)]),
            ([80, 1, 1], [Some(2), None, None]),
            ([10, 0, 100], [None, None, Some(0)]),
        ] {
            balance.meters.iter().zip(loads).for_each(|(it, load)| it.percent.store(load, Ordering::Relaxed));
            balance.review_total(true);
            assert_eq!(
                [0, 1, 2].map(|current| balance.better_for_several(current, 2, 0)),
                expected,
                "{loads:?}"
            );
        }
        balance.meters.iter().zip([5, 1, 1]).for_each(|(it, load)| it.percent.store(load, Ordering::Relaxed));
        balance.keep_spread();
        for (periods, expected) in [(SPREAD_PERIODS - 1, Some(2)), (1, None)] {
            balance.period.fetch_add(periods, Ordering::Relaxed);
            balance.review_total(true);
            assert_eq!(balance.better_for_several(0, 2, 0), expected);
        }
        let alone = Balance::new(3);
        alone.review_total(false);
        assert_eq!(alone.better_for_several(1, 1, 0), None);
    }
}
