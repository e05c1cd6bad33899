//! Chooses the worker of each client connection, which does its socket I/O, parsing and encoding.
//!
//! Crossing threads costs more than most commands, so a connection stays on the worker of its group, its
//! *owner*, until that is saturated. Load is the time that a thread does not sleep, so it includes waiting
//! for a processor quota.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use consort_process::sync::Mutex;

const PERIOD: Duration = Duration::from_millis(100);
/// Connections leave a worker above this load, for one whose load is lower by the margin.
const SATURATED_PERCENT: u8 = 75;
const MARGIN_PERCENT: u8 = 25;
/// They return if the two workers together stay below this.
const RETURN_PERCENT: u8 = 60;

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
}

impl Balance {
    pub fn new(workers: usize) -> Balance {
        Balance { meters: (0..workers).map(|_| Meter::default()).collect(), period: AtomicU64::new(0) }
    }

    pub fn set_asleep(&self, worker: usize, is_asleep: bool) {
        let (total, since) = &mut *self.meters[worker].sleep.lock();
        *total += since.map_or(Duration::ZERO, |since| since.elapsed());
        *since = is_asleep.then(Instant::now);
    }

    /// Runs until it is cancelled, unless there is only one worker.
    pub async fn measure(&self) {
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
}
