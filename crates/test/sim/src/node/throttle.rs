//! A quota of processor time, which stops all threads of a process together.

use std::ops::Range;

use crate::clock::{MILLISECOND, TrueTime};

const PERIOD: TrueTime = 100 * MILLISECOND;
const QUOTA: TrueTime = 5 * MILLISECOND;

/// Within this range, the process runs only at the start of each period.
#[derive(Clone, Debug, Default)]
pub struct Throttle(pub Range<TrueTime>);

impl Throttle {
    /// The first time from `at` on in which the process runs without a break.
    pub fn next_run(&self, at: TrueTime) -> Range<TrueTime> {
        match at % PERIOD {
            _ if !self.0.contains(&at) => at..TrueTime::MAX,
            phase @ ..QUOTA => at..at - phase + QUOTA,
            phase => self.next_run((at - phase + PERIOD).min(self.0.end)),
        }
    }

    /// When work that begins at `at` is done.
    pub fn end_of(&self, mut work: TrueTime, mut at: TrueTime) -> TrueTime {
        while work > 0 {
            let run = self.next_run(at);
            let done = work.min(run.end - run.start);
            (work, at) = (work - done, run.start + done);
        }
        at
    }

    pub fn work_within(&self, time: Range<TrueTime>) -> TrueTime {
        let (mut work, mut run) = (0, self.next_run(time.start));
        while run.start < time.end {
            work += run.end.min(time.end) - run.start;
            run = self.next_run(run.end);
        }
        work
    }
}

/// Throttles a process only while it uses up its time, as a cgroup does. It acts one period late.
#[derive(Debug, Default)]
pub struct Quota {
    period: TrueTime,
    used: TrueTime,
}

impl Quota {
    pub fn charge(&mut self, used: TrueTime, throttle: &mut Throttle, at: TrueTime, ends_at: TrueTime) {
        self.used += used;
        if std::mem::replace(&mut self.period, at / PERIOD) != at / PERIOD {
            consort_types::reached!("workers.quota_overdrawn", self.used >= 3 * QUOTA);
            let is_spent = self.used >= QUOTA;
            // The excess is owed, or a period without any turn would end the throttling.
            self.used = self.used.saturating_sub(QUOTA).min(3 * QUOTA);
            throttle.0 = at - at % PERIOD..if is_spent { ends_at } else { at };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_spread_over_periods_until_the_throttle_ends() {
        let throttle = Throttle(0..250 * MILLISECOND);
        for case in [[1, 3, 4], [1, 6, 102], [50, 1, 101], [0, 25, 260], [300, 9, 309]] {
            let [at, work, end] = case.map(|ms| ms * MILLISECOND);
            assert_eq!((throttle.end_of(work, at), throttle.work_within(at..end)), (end, work));
        }
    }
}
