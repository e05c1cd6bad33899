//! Estimates the disk space that a replica uses, and decides when a snapshot would return enough of it.
//!
//! The ordinary snapshot threshold looks only at the log's growth. It never fires for an idle replica whose
//! data was deleted, so the shard also checks every replica at regular intervals (`shard::reclaim`).

use super::options::Options;

/// The approximate size of a log record without its payload.
pub const ENTRY_OVERHEAD_BYTES: u64 = 40;
/// A replica may keep the log of this many intervals, so that sustained writes cause few extra snapshots.
const KEPT_INTERVALS: u64 = 8;
/// The intervals to wait after a snapshot found the disk full, since each attempt fills it again.
const PAUSE_INTERVALS: u8 = 30;

/// Sizes of data are those of keys and values, which is close to their size in a snapshot.
#[derive(Debug, Default)]
pub struct Footprint {
    snapshot_bytes: u64,
    /// The size of all entries since the replica opened, and its value at three earlier times.
    logged: u64,
    logged_at_snapshot: u64,
    logged_at_check: u64,
    /// `logged` and the size of the data when the snapshot in progress began.
    begun: (u64, u64),
    /// After a failure: the remaining intervals, and the size of the data that did not fit.
    pause: Option<(u8, u64)>,
    is_requested: bool,
    /// Whether a snapshot has become durable since the last request.
    is_reclaimed: bool,
}

impl Footprint {
    pub fn recovered(snapshot_bytes: u64, log_bytes: u64) -> Footprint {
        Footprint { snapshot_bytes, logged: log_bytes, logged_at_check: log_bytes, ..Footprint::default() }
    }

    pub fn grow_log(&mut self, bytes: u64) {
        self.logged += bytes;
    }

    /// Counts dropped state that the last snapshot may hold beside the data.
    pub fn add_garbage(&mut self, bytes: u64) {
        self.snapshot_bytes += bytes;
    }

    /// The size of the entries after the last durable snapshot.
    pub fn log_bytes(&self) -> u64 {
        self.logged - self.logged_at_snapshot
    }

    /// Whether a snapshot recently found the disk full.
    pub fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    pub fn snapshot_begun(&mut self, data_bytes: u64) {
        self.begun = (self.logged, data_bytes);
    }

    pub fn snapshot_finished(&mut self, data_bytes: u64) {
        (self.logged_at_snapshot, self.snapshot_bytes) = (self.begun.0, self.begun.1.max(data_bytes));
        (self.pause, self.is_reclaimed) = (None, true);
    }

    pub fn snapshot_failed(&mut self) {
        self.pause = Some((PAUSE_INTERVALS, self.begun.1));
    }

    /// Ends an interval, and returns true if a snapshot would free more than `min_bytes` and is worth its
    /// cost.
    pub fn check(&mut self, data_bytes: u64, min_bytes: u64) -> bool {
        let recent = self.logged - std::mem::replace(&mut self.logged_at_check, self.logged);
        let is_paused =
            |(intervals, failed_bytes): &(u8, u64)| *intervals > 0 && data_bytes >= failed_bytes / 2;
        self.pause = self.pause.filter(is_paused).map(|(intervals, bytes)| (intervals - 1, bytes));
        let garbage =
            (self.snapshot_bytes + self.logged - self.logged_at_snapshot).saturating_sub(data_bytes);
        // A snapshot of an idle replica competes with none of its writes.
        let cost = if recent == 0 { data_bytes / 2 } else { data_bytes };
        self.pause.is_none() && garbage > min_bytes.max(cost).max(KEPT_INTERVALS * recent)
    }

    /// Less garbage than this is not worth a snapshot. It scales so that the simulator's small states count.
    pub fn min_bytes(options: &Options) -> u64 {
        options.snapshot_log_bytes / 1024
    }

    pub fn request(&mut self) {
        (self.is_requested, self.is_reclaimed) = (true, false);
    }

    /// After a snapshot has found the disk full, each call counts as an interval of the pause instead.
    pub fn request_repair(&mut self) {
        match &mut self.pause {
            Some((intervals @ 1.., _)) => *intervals -= 1,
            _ => self.request(),
        }
    }

    /// A request lapses if the replica cannot begin a snapshot at once.
    pub fn take_request(&mut self) -> bool {
        std::mem::take(&mut self.is_requested)
    }

    pub fn is_reclaimed(&self) -> bool {
        self.is_reclaimed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_data_is_reclaimed_once() {
        for (left, is_due) in [(1000, false), (700, false), (600, true), (0, true)] {
            assert_eq!(Footprint::recovered(1000, 0).check(left, 10), is_due, "{left} bytes left");
        }
        let mut footprint = Footprint::recovered(1000, 0);
        footprint.snapshot_begun(0);
        footprint.snapshot_finished(0);
        assert!(!footprint.check(0, 10));
    }

    #[test]
    fn data_deleted_during_a_snapshot_still_counts() {
        let mut footprint = Footprint::default();
        footprint.snapshot_begun(1000);
        footprint.snapshot_finished(0);
        assert!(footprint.check(0, 10));
    }

    #[test]
    fn sustained_overwrites_keep_several_intervals_of_log() {
        let mut footprint = Footprint::recovered(100, 0);
        let first_due = (1..100).find(|_| {
            footprint.grow_log(1000);
            footprint.check(100, 10)
        });
        assert_eq!(first_due, Some(KEPT_INTERVALS + 1));
    }

    #[test]
    fn failed_snapshot_is_retried_later_or_when_the_data_has_halved() {
        let failed = || {
            let mut footprint = Footprint::recovered(10_000, 0);
            footprint.snapshot_begun(1000);
            footprint.snapshot_failed();
            footprint
        };
        assert!(failed().check(400, 10));
        let mut footprint = failed();
        assert_eq!((0..100).find(|_| footprint.check(1000, 10)), Some(PAUSE_INTERVALS));
    }
}
