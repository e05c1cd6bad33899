//! The coordinator's reader of one group: where it stands, and the records that each reply yields.

use std::time::Duration;

use consort_data::Mutation;
use consort_types::{NodeId, PartitionId, Time};

use super::checkpoint::GroupCheckpoint;
use super::record::Record;
use crate::model::export::LogPosition;
use crate::model::tap::{Bounds, SliceCursor, TapBatch, TapRead};

/// The pause after a reply with changes. It doubles after each reply without any, up to the maximum.
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(320);
/// A slice blocks its worker, so it is small where round trips are short. Where they are long, clients wait
/// longer anyway, and small slices would limit the rate.
const MIN_SLICE_BYTES: u64 = 64 << 10;
const SLICE_BYTES_PER_MICROSECOND: u64 = 32;
/// Time beyond the shortest round trip was spent behind clients' requests. The copy yields to them by pausing
/// for a multiple of it.
const PAUSE_PER_QUEUEING: u32 = 3;
const MAX_SLICE_PAUSE: Duration = Duration::from_millis(30);
/// How long the replicas of a merged group get to receive the mutations that the copy already has.
const SEARCH_FOR: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum InFlight {
    Read(TapRead),
    Mark,
    Release,
}

#[derive(Debug)]
pub(super) struct GroupReader {
    pub is_merged: bool,
    pub in_flight: Option<InFlight>,
    /// Whether its leader may be holding proposals for this stream.
    pub is_held: bool,
    pub replica: Option<NodeId>,
    /// The position after the emitted records; `None` until a copy begins.
    pub position: Option<LogPosition>,
    /// The start of the next slice; `None` once the copy is complete.
    pub next_slice: Option<SliceCursor>,
    /// Set if another merged replica may be able to continue.
    pub bounds: Option<Bounds>,
    /// Since when no merged replica has continued, and how many were asked.
    search: Option<(Time, usize)>,
    /// Set from resuming until the changes since then have been read.
    is_behind: bool,
    pub read_at: Time,
    pub sent_at: Time,
    /// The end of the pause after a slice.
    pub slice_at: Time,
    /// The shortest one to this replica.
    round_trip: Duration,
    pause: Duration,
    /// Set while the last request has failed.
    pub failing_since: Option<Time>,
    /// The copies abandoned since the last cut.
    pub restarts: u32,
    pub keys: u64,
    pub bytes: u64,
    sliced_bytes: u64,
}

impl GroupReader {
    pub fn new(is_merged: bool) -> GroupReader {
        GroupReader {
            is_merged,
            in_flight: None,
            is_held: false,
            replica: None,
            position: None,
            next_slice: Some(SliceCursor::default()),
            bounds: None,
            search: None,
            is_behind: false,
            read_at: Time::default(),
            sent_at: Time::default(),
            slice_at: Time::default(),
            round_trip: Duration::ZERO,
            pause: MIN_PAUSE,
            failing_since: None,
            restarts: 0,
            keys: 0,
            bytes: 0,
            sliced_bytes: 0,
        }
    }

    pub fn resume(checkpoint: GroupCheckpoint, is_merged: bool) -> GroupReader {
        let GroupCheckpoint { replica, position, next_slice, sliced_bytes, bounds } = checkpoint;
        GroupReader {
            replica,
            position: Some(position),
            next_slice,
            sliced_bytes,
            bounds,
            is_behind: true,
            ..GroupReader::new(is_merged)
        }
    }

    pub fn checkpoint(&self) -> Option<GroupCheckpoint> {
        let (next_slice, bounds) = (self.next_slice.clone(), self.bounds.clone());
        Some(GroupCheckpoint {
            replica: self.replica,
            position: self.position?,
            next_slice,
            sliced_bytes: self.sliced_bytes,
            bounds,
        })
    }

    /// Turns to the next of a merged group's `replicas`. Returns false if none can continue.
    pub fn try_another(&mut self, replicas: &[NodeId], now: Time) -> bool {
        let (since, asked) = self.search.unwrap_or((now, 0));
        if self.bounds.is_none() || (asked >= replicas.len() && now.since(since) >= SEARCH_FOR) {
            return false;
        }
        self.on_failure(now);
        (self.replica, self.search) = (replicas.iter().copied().cycle().nth(asked), Some((since, asked + 1)));
        self.round_trip = Duration::ZERO;
        true
    }

    /// Whether the group can take part in a cut.
    pub fn is_ready(&self) -> bool {
        self.next_slice.is_none() && self.failing_since.is_none() && !self.is_behind
    }

    /// A read of the changes only.
    pub fn next_read(&self) -> TapRead {
        let slice_bytes =
            MIN_SLICE_BYTES.max(self.round_trip.as_micros() as u64 * SLICE_BYTES_PER_MICROSECOND);
        TapRead { after: self.position, until: None, slice: None, slice_bytes }
    }

    pub fn is_slicing(&self) -> bool {
        matches!(&self.in_flight, Some(InFlight::Read(read)) if read.slice.is_some())
    }

    pub fn copied_bytes(&self) -> u64 {
        if self.next_slice.is_none() { self.bytes } else { self.sliced_bytes.min(self.bytes) }
    }

    pub fn on_failure(&mut self, now: Time) {
        self.failing_since.get_or_insert(now);
        self.replica = None;
        self.pause = (2 * self.pause).min(MAX_PAUSE);
        self.read_at = now + self.pause;
    }

    /// Whether `batch` renames a value that the slices so far may lack (`docs/design/storage.md`).
    pub fn is_invalidated_by(&self, batch: &TapBatch) -> bool {
        !self.is_merged
            && self.next_slice.is_some()
            && batch.changes.iter().any(|change| Mutation(change.clone()).renames().next().is_some())
    }

    /// The changes since the position are gone or do not apply, so the group is copied again.
    pub fn restart(&mut self, now: Time) {
        let (restarts, keys, bytes) = (self.restarts + 1, self.keys, self.bytes);
        *self = GroupReader { restarts, keys, bytes, read_at: now, ..GroupReader::new(self.is_merged) };
    }

    pub fn on_batch(&mut self, group: PartitionId, read: TapRead, batch: TapBatch, now: Time) -> Vec<Record> {
        let TapBatch { replica, position, changes, has_more, slice, keys, bytes } = batch;
        let elapsed = now.since(self.sent_at);
        let has_moved = self.is_merged && self.position.is_some_and(|before| before.term != position.term);
        (self.is_behind, self.search) = ((self.is_behind || has_moved) && has_more, None);
        let is_measured = self.replica == Some(replica) && !self.round_trip.is_zero();
        self.round_trip = if is_measured { self.round_trip.min(elapsed) } else { elapsed };
        if slice.is_some() {
            self.slice_at = now + ((elapsed - self.round_trip) * PAUSE_PER_QUEUEING).min(MAX_SLICE_PAUSE);
        }
        (self.replica, self.keys, self.bytes, self.failing_since) = (Some(replica), keys, bytes, None);
        self.pause = if changes.is_empty() { (2 * self.pause).min(MAX_PAUSE) } else { MIN_PAUSE };
        self.read_at = if has_more { now } else { now + self.pause };
        if read.after.is_none() && slice.is_none() {
            // Only the size was wanted.
            return Vec::new();
        }
        let mut records = Vec::new();
        match self.position.replace(position) {
            None => records.push(Record::Begin { group, is_merged: self.is_merged, position }),
            Some(after) if after != position => {
                records.push(Record::Changes { group, after, position, changes })
            }
            Some(_) => {}
        }
        if let (Some(from), Some((bytes, next))) = (read.slice, slice) {
            (self.next_slice, self.sliced_bytes) = (next, self.sliced_bytes + bytes.len() as u64);
            records.extend((!bytes.is_empty()).then_some(Record::Slice { group, table: from.table, bytes }));
        }
        records
    }
}
