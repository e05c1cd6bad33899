//! Moves live records out of the oldest segment, so that it can be freed.
//!
//! The log is a ring that is cleaned from its tail. Cleaning starts once less than half of the log is live,
//! so one full pass frees at least as much as it writes. The log stays below about twice its live size, and
//! each byte is rewritten at most about once.
//!
//! An entry moves as a `Rewrite` record, which does not truncate later entries on replay. A state record
//! moves unchanged, and the record that sets a partition's start moves as a `Trim`. Replaying these later
//! than the originals is harmless: they are selected and written in one step, so they are accurate at their
//! new position.

use std::ops::Range;

use super::format::{self, FIRST_GROUP, GROUP_HEADER_BYTES, GROUP_MAGIC, Kind, RecordHeader};
use super::{Log, PREZERO_MAX_SYNC_BYTES};
use crate::disk::{Disk, read_exact_at};
use crate::error::{AppendError, Damage, Failure, ReadError};

const BATCH_BYTES: u64 = 64 << 10;

/// How far the oldest segment has been cleaned.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    segment: u32,
    offset: u64,
}

pub(super) struct Rewritten {
    pub bytes: u64,
    /// Whether a full disk stopped the rewrite.
    pub was_refused: bool,
}

struct LiveGroup {
    body: Vec<u8>,
    records: Vec<(RecordHeader, Range<usize>)>,
}

impl<D: Disk> Log<D> {
    /// Moves live records out of the oldest segment if worthwhile, and prepares the next segment. Call it
    /// between appends and their sync. Returns the bytes of records written. Fails like [`Log::append`],
    /// except that a full disk is not an error.
    pub fn maintain(&mut self) -> Result<u64, AppendError> {
        self.check_not_poisoned()?;
        let budget = self.options.maintain_bytes.max(2 * std::mem::take(&mut self.unmaintained_bytes));
        if self.bytes_per_sync <= PREZERO_MAX_SYNC_BYTES {
            self.segments.prezero(budget).map_err(|failure| AppendError::Failed(self.poison(failure)))?;
        }
        self.rewrite_while(budget, Log::should_rewrite).map(|rewritten| rewritten.bytes)
    }

    /// Reads about `budget` bytes of the oldest segment, and moves the live records among them.
    pub(super) fn rewrite_while(
        &mut self,
        budget: u64,
        should_rewrite: impl Fn(&Self) -> bool,
    ) -> Result<Rewritten, AppendError> {
        let appended_bytes = self.reclaim.appended_bytes;
        let (mut written, mut read, mut was_refused) = (0, 0, false);
        while read < budget && !self.is_oldest_damaged() && should_rewrite(self) {
            // Coalesce small groups, whose headers could otherwise take as much space as their contents.
            let (mut groups, mut size) = (Vec::new(), 0);
            while read < budget && size < BATCH_BYTES {
                let group = self.next_live_group(&mut read);
                let Some(group) = self.tolerate(group)?.flatten() else { break };
                let lengths = group.records.iter().map(|(_, payload)| format::record_bytes(payload.len()));
                size += lengths.sum::<u64>();
                groups.push(group);
            }
            if groups.is_empty() {
                break;
            }
            if size == 0 {
                continue;
            }
            let records: Vec<(RecordHeader, &[u8])> = groups
                .iter()
                .flat_map(|group| group.records.iter().map(|(header, at)| (*header, &group.body[at.clone()])))
                .collect();
            match self.write_group(size, records.iter().copied()) {
                Ok(()) => written += size,
                Err(AppendError::Full) => {
                    // These records were not moved, so restart from the beginning of the segment.
                    self.rewrite = Cursor::default();
                    self.segments.clear_refusal();
                    was_refused = true;
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        // Rewritten bytes must not increase the next call's budget, or count towards the write rate.
        (self.unmaintained_bytes, self.reclaim.appended_bytes) = (0, appended_bytes);
        Ok(Rewritten { bytes: written, was_refused })
    }

    fn should_rewrite(&self) -> bool {
        let list = self.segments.list();
        let oldest = &list[0];
        if list.len() < 2 || self.index.live(oldest.id) == 0 {
            return false;
        }
        if self.is_full() {
            // The remaining space is reserved for control records. Use it only if that soon frees more.
            return self.index.live_bytes(oldest.id) < self.segments.remaining_bytes() / 2;
        }
        // Exclude the newest segment, which is only partly written.
        let old = list.iter().take(list.len() - 1);
        let (live, length) = old.fold((0, 0), |(live, length), segment| {
            (live + self.index.live_bytes(segment.id), length + segment.length)
        });
        list.len() >= self.options.rewrite_segments && live < length / 2
    }

    /// `None` at the end of the oldest segment.
    fn next_live_group(&mut self, read: &mut u64) -> Result<Option<LiveGroup>, ReadError> {
        let segment = &self.segments.list()[0];
        if self.rewrite.segment != segment.id {
            self.rewrite = Cursor { segment: segment.id, offset: FIRST_GROUP };
        }
        let offset = self.rewrite.offset;
        if offset >= segment.tail {
            return Ok(None);
        }
        let damage = |offset, reason: &str| Damage::new(segment.name(), offset, reason);
        let fetch = |offset, buffer: &mut [u8]| {
            read_exact_at(&segment.file, offset, buffer).map_err(Failure::during("read", &segment.name()))
        };
        let mut head = [0; GROUP_HEADER_BYTES];
        fetch(offset, &mut head)?;
        let end = offset + GROUP_HEADER_BYTES as u64;
        let group = format::decode_group_header(&head, GROUP_MAGIC, segment.id, offset)
            .filter(|group| group.length <= segment.tail - end)
            .ok_or_else(|| damage(offset, "the group's header is not valid"))?;
        let mut body = vec![0; group.length as usize];
        fetch(end, &mut body)?;
        let mut records = Vec::new();
        let index = &self.index;
        format::decode_group(&group, &body, segment.id, offset, |header, location, payload| {
            if index.is_live(&header, location) {
                let kind = match header.kind {
                    Kind::Append => Kind::Rewrite,
                    Kind::Reset => Kind::Trim,
                    kind => kind,
                };
                records.push((RecordHeader { kind, ..header }, payload));
            }
        })
        .map_err(|(offset, reason)| damage(offset, reason))?;
        *read += GROUP_HEADER_BYTES as u64 + group.length;
        self.rewrite.offset = end + group.length;
        Ok(Some(LiveGroup { body, records }))
    }
}
