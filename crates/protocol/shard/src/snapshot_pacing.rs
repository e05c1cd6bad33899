//! Slows a large local snapshot while its replica takes writes, since all replicas take theirs at about the
//! same time. A replica submits a chunk when an earlier one is written, so it suffices to tell it later.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_types::{Now, PartitionId, Time};

use super::Shard;

/// About 64 MiB.
const UNPACED_CHUNKS: u64 = 256;
/// The next two chunks follow after either. The log thus gains at most an eighth of the snapshot's size, and
/// few writes still leave the snapshot 25 MiB/s.
const LOG_BYTES_PER_PAUSE: u64 = 64 << 10;
const MAX_PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
struct Pace {
    /// The size of the log when the last pause began, and when it ended.
    paused_at_bytes: u64,
    resumed_at_bytes: u64,
    until: Option<Time>,
    /// The file and sequence of each chunk that the replica has yet to hear of.
    written: Vec<(u64, u64)>,
}

#[derive(Debug, Default)]
pub(super) struct SnapshotPacing {
    paces: BTreeMap<PartitionId, Pace>,
    is_hurried: bool,
}

impl SnapshotPacing {
    #[inline]
    pub fn wake_at(&self) -> Time {
        self.paces.values().filter_map(|pace| pace.until).min().unwrap_or(Time::NEVER)
    }

    #[inline]
    pub fn is_active(&self) -> bool {
        !self.paces.is_empty()
    }
}

impl Shard {
    /// For logs that a restart would have no room for if they grew by another eighth of the data.
    pub fn hurry_snapshots(&mut self, is_hurried: bool) {
        self.snapshot_pacing.is_hurried = is_hurried;
    }

    pub(super) fn on_snapshot_written(&mut self, partition: PartitionId, file: u64, sequence: u64, now: Now) {
        let is_awaited = self.disk_full
            || self.snapshot_pacing.is_hurried
            || self.placement.split.is_some()
            || self.reclaim.as_ref().is_some_and(|round| round.on_demand);
        let paced = (self.local_snapshot(partition))
            .filter(|(local, _)| *local == file && sequence >= UNPACED_CHUNKS && !is_awaited);
        let pace = self.snapshot_pacing.paces.entry(partition).or_default();
        pace.written.push((file, sequence));
        match paced {
            Some(_) if pace.until.is_some() => {}
            Some((_, bytes)) if bytes != pace.paused_at_bytes => {
                (pace.paused_at_bytes, pace.until) = (bytes, Some(now.time + MAX_PAUSE));
            }
            _ => self.resume_snapshot(partition, paced, now),
        }
    }

    pub(super) fn resume_snapshots(&mut self, now: Now) {
        for partition in Vec::from_iter(self.snapshot_pacing.paces.keys().copied()) {
            let (local, pace) = (self.local_snapshot(partition), &self.snapshot_pacing.paces[&partition]);
            let is_over =
                |until, bytes| until <= now.time || bytes >= pace.resumed_at_bytes + LOG_BYTES_PER_PAUSE;
            if local.is_none_or(|(_, bytes)| pace.until.is_some_and(|until| is_over(until, bytes))) {
                self.resume_snapshot(partition, local, now);
            }
        }
    }

    fn resume_snapshot(&mut self, partition: PartitionId, paced: Option<(u64, u64)>, now: Now) {
        let mut pace = self.snapshot_pacing.paces.remove(&partition).unwrap_or_default();
        for (file, sequence) in pace.written.drain(..) {
            self.with(partition, |replica, outbox| replica.snapshot_written(file, sequence, now, outbox));
        }
        if let Some((_, resumed_at_bytes)) = paced {
            self.snapshot_pacing.paces.insert(partition, Pace { resumed_at_bytes, until: None, ..pace });
        }
    }

    /// The file of the snapshot in progress, and the size of the log.
    fn local_snapshot(&mut self, partition: PartitionId) -> Option<(u64, u64)> {
        let replica = self.replicas.get_mut(partition)?;
        Some((replica.snapshot_progress()?.0, replica.footprint()?.log_bytes()))
    }
}
