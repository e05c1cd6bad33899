//! Keeps the log's files in proportion to its live records and its write rate.
//!
//! Storage has no clock, so the caller marks time by calling [`Log::begin_reclaim`] at regular intervals.
//! Segments grow until one holds an interval's writes, and shrink when the rate falls. A log that is mostly
//! garbage is then *compacted*: it rolls to a new segment, moves all live records there and deletes the older
//! segments. These are the ordinary steps of rolling and [rewriting](super::rewrite), so recovery does not
//! distinguish a compaction.

use super::Log;
use crate::disk::Disk;
use crate::error::{AppendError, Failure};

/// Spares and garbage may each amount to the writes of this many intervals. A busy log soon needs that space
/// again, and fresh segments must be zeroed.
const KEPT_INTERVALS: u64 = 16;
/// Segments are long enough for this many to hold the live records, because each takes a file descriptor.
const LIVE_SEGMENTS: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct State {
    /// Bytes appended in the current interval.
    pub appended_bytes: u64,
    /// During a compaction, the first segment that stays.
    first_kept: Option<u32>,
    /// The space that the last compaction could not free, such as the ends of segments with large records.
    residue_bytes: u64,
}

impl<D: Disk> Log<D> {
    /// Ends an interval: deletes surplus spares and begins a compaction if that is worthwhile. With
    /// `on_demand`, no space is kept for the current write rate. Call [`Log::continue_reclaim`] next. All
    /// errors are fatal.
    pub fn begin_reclaim(&mut self, on_demand: bool) -> Result<(), AppendError> {
        self.sync().map_err(AppendError::Failed)?;
        let appended_bytes = std::mem::take(&mut self.reclaim.appended_bytes);
        // On a full disk, smaller segments would use up the space that snapshots need to trim the log.
        if self.reclaim.first_kept.is_some() || self.is_full() || self.is_damaged() {
            return Ok(());
        }
        let recent_bytes = if on_demand { 0 } else { appended_bytes };
        let live_bytes = self.live_bytes();
        // The factor keeps the length steady while the rate varies a little.
        let needed = (2 * recent_bytes).max(live_bytes / LIVE_SEGMENTS);
        self.segments.set_segment_bytes(needed.min(self.segments.segment_bytes()));
        let kept_bytes = KEPT_INTERVALS * recent_bytes;
        self.trim_spares(kept_bytes).map_err(AppendError::Failed)?;

        let tolerated = self.reclaim.residue_bytes.clamp(live_bytes, 2 * live_bytes);
        if self.bytes() <= live_bytes + tolerated + self.segments.segment_bytes() + kept_bytes {
            return Ok(());
        }
        self.trim_spares(0).map_err(AppendError::Failed)?;
        match self.roll(0) {
            Ok(()) => self.reclaim.first_kept = Some(self.segments.newest().id),
            Err(AppendError::Full) => self.segments.clear_refusal(),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Does a bounded part of the compaction, and returns true if more remains. Appends may go on between
    /// calls. A full disk ends the compaction; all errors are fatal.
    pub fn continue_reclaim(&mut self) -> Result<bool, AppendError> {
        self.check_not_poisoned()?;
        let Some(first_kept) = self.reclaim.first_kept else { return Ok(false) };
        // A sync may have recycled a long segment, which must not receive the moved records.
        self.trim_spares(0).map_err(AppendError::Failed)?;
        let is_pinned = |log: &Self| {
            let oldest = log.segments.list()[0].id;
            oldest < first_kept && log.index.live(oldest) > 0
        };
        let should_rewrite = |log: &Self| is_pinned(log) && !log.is_full();
        let rewritten = self.rewrite_while(self.options.maintain_bytes, should_rewrite)?;
        let is_stopped = rewritten.was_refused || self.is_full() || self.is_damaged();
        if rewritten.bytes > 0 || !is_pinned(self) {
            self.sync().map_err(AppendError::Failed)?;
        }
        if self.segments.list()[0].id < first_kept && !is_stopped {
            return Ok(true);
        }
        self.trim_spares(0).map_err(AppendError::Failed)?;
        self.reclaim.first_kept = None;
        if !is_stopped {
            self.reclaim.residue_bytes = self.bytes() - self.live_bytes();
        }
        Ok(false)
    }

    pub(super) fn grow_segments(&mut self) {
        let needed = self.reclaim.appended_bytes.max(self.live_bytes() / LIVE_SEGMENTS);
        self.segments.set_segment_bytes(needed.max(self.segments.segment_bytes()));
    }

    fn trim_spares(&mut self, kept_bytes: u64) -> Result<(), Failure> {
        // The spare may be the one that a refused batch is waiting for.
        if self.is_full() {
            return Ok(());
        }
        self.segments.trim_spares(kept_bytes).map_err(|failure| self.poison(failure))
    }

    fn live_bytes(&self) -> u64 {
        self.segments.list().iter().map(|segment| self.index.live_bytes(segment.id)).sum()
    }
}
