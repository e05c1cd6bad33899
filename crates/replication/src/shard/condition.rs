//! Measures a shard's own [`Condition`]: how long it waits for its disk and for the processor.

use std::time::Duration;

use consort_core::{Batch, RELAXED_SYNC, Time, Urgency};

use crate::model::fitness::{Cause, Condition, MUCH_BETTER_FACTOR};

/// A disk is stalled if it completes no sync for this long. One that is merely busy keeps completing them.
const STALLED_AFTER: Duration = Duration::from_millis(1500);
/// The same for a probe. If all disks stall, the other nodes' probes have begun by then.
const PROBE_STALLED_AFTER: Duration = Duration::from_secs(3);
/// Syncs and stalls of this length make a shard unfit once they have gone on for `SLOW_FOR`.
const SLOW: Duration = Duration::from_millis(300);
const SLOW_FOR: Duration = Duration::from_secs(2);
/// A delay is remembered for one or two of these.
const PEAK_WINDOW: Duration = Duration::from_millis(2500);

/// A series of long waits with little time between them.
#[derive(Clone, Copy, Debug, Default)]
struct Series {
    count: u32,
    total: Duration,
    ended_at: Time,
}

impl Series {
    fn add(&mut self, wait: Duration, now: Time) {
        if now.since(self.ended_at) > wait + wait.max(SLOW * 2) {
            *self = Series::default();
        }
        *self = Series { count: self.count.saturating_add(1), total: self.total + wait, ended_at: now };
    }

    fn is_lasting(self, now: Time) -> bool {
        self.count >= 2 && self.total >= SLOW_FOR && now < self.ended_at + PEAK_WINDOW
    }
}

#[derive(Debug, Default)]
pub(super) struct ConditionMeter {
    /// Since when the disk owes a sync. It lies ahead while all unsynced batches may wait.
    sync_due_at: Option<Time>,
    synced_at: Time,
    probe_wait: Duration,
    last_batch: u64,
    last_urgent_batch: u64,
    slow_syncs: Series,
    stalls: Series,
    /// The longest waits of the current and the previous window.
    peaks: [Duration; 2],
    window_ends_at: Time,
}

impl ConditionMeter {
    pub fn on_batch(&mut self, batch: &Batch, now: Time) {
        self.last_batch = batch.number;
        let due_at = match batch.urgency {
            Urgency::Relaxed => now + RELAXED_SYNC,
            Urgency::Immediate | Urgency::Soon => {
                self.last_urgent_batch = batch.number;
                now
            }
        };
        self.sync_due_at = Some(self.sync_due_at.map_or(due_at, |before| before.min(due_at)));
    }

    pub fn on_persisted(&mut self, number: u64, now: Time) {
        let wait = self.sync_wait(now);
        self.peaks[0] = self.peaks[0].max(wait);
        if wait >= SLOW {
            self.slow_syncs.add(wait, now);
        }
        let due_at = if number < self.last_urgent_batch { now } else { now + RELAXED_SYNC };
        self.sync_due_at = (number < self.last_batch).then_some(due_at);
        (self.synced_at, self.probe_wait) = (now, Duration::ZERO);
    }

    /// A probe counts only while the log completes no sync either.
    pub fn on_probe(&mut self, pending: Duration, now: Time) {
        self.probe_wait = pending.min(now.since(self.synced_at));
        self.peaks[0] = self.peaks[0].max(self.probe_wait);
    }

    /// The worker could not take completions for this long, which is not the disk's fault.
    pub fn on_pause(&mut self, pause: Duration) {
        self.sync_due_at = self.sync_due_at.map(|due_at| due_at + pause);
    }

    /// A timer fired this late, and no long command explains it.
    pub fn on_late_timer(&mut self, late: Duration, now: Time) {
        self.peaks[0] = self.peaks[0].max(late);
        if late >= SLOW {
            self.stalls.add(late, now);
            self.sync_due_at = self.sync_due_at.map(|due_at| due_at.max(now));
        }
    }

    fn sync_wait(&self, now: Time) -> Duration {
        self.sync_due_at.map_or(Duration::ZERO, |due_at| now.since(due_at))
    }

    /// Delays that can decide no comparison count as none, so that a healthy shard has nothing to report.
    pub fn condition(&mut self, now: Time) -> Condition {
        if now >= self.window_ends_at {
            (self.peaks, self.window_ends_at) = ([Duration::ZERO, self.peaks[0]], now + PEAK_WINDOW);
        }
        let delay = self.sync_wait(now).max(self.peaks[0]).max(self.peaks[1]);
        let cause = match () {
            () if delay < SLOW / MUCH_BETTER_FACTOR => return Condition::default(),
            () if self.sync_wait(now) >= STALLED_AFTER => Some(Cause::DiskStalled),
            () if self.probe_wait >= PROBE_STALLED_AFTER => Some(Cause::DiskStalled),
            () if self.stalls.is_lasting(now) => Some(Cause::Starved),
            () if self.slow_syncs.is_lasting(now) => Some(Cause::DiskSlow),
            () => None,
        };
        Condition { cause, delay_ms: delay.as_millis().try_into().unwrap_or(u32::MAX) }
    }
}
