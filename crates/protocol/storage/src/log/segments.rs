//! The log's files: the segments in use, of which only the newest is written, and the spares.
//!
//! `wal-<id>` is a segment in use. `free-<n>` is a spare of a regular length with all its space allocated
//! (copied files may have lost their allocation, see [`try_allocate`]). To become a segment, a spare gets a
//! header (synced), then its new name (folder synced), and only then groups. Once the oldest segment has no
//! live records, a rename turns it into a spare and is synced immediately. Therefore every `wal-` file has a
//! valid header, ids are consecutive, and all groups of a segment are durable before its successor has any.
//!
//! Overwriting previously written blocks saves a file system metadata update on each sync. Recycled segments
//! have that property. A fresh one is zeroed incrementally, ahead of the tail if it is already in use
//! ([`Segments::prezero`]), unless the write volume makes that cost more than it saves.

use std::collections::VecDeque;
use std::io;
use std::ops::RangeInclusive;

use super::Options;
use super::format::{self, FIRST_GROUP, GroupEncoder};
use crate::disk::{Disk, File, remove_if_present};
use crate::error::{AppendError, Failure};

const PREFIX: &str = "wal-";
const SPARE_PREFIX: &str = "free-";
/// Segments enlarged for a big batch are a multiple of this size.
const LARGE_UNIT: u64 = 4096;
/// Spares are worth keeping: partitions that grow alike snapshot together, freeing nearly the whole log, and
/// soon need the space again. Fresh segments must be zeroed, and deleting files stalls syncs across the file
/// system. A full disk releases them ([`Segments::release_spares`]), and so does a falling write rate
/// ([`Segments::trim_spares`]).
const MAX_SPARES: usize = 16;
/// A spare is synced after this many bytes of zeros, so that no later sync has to flush them all.
const ZERO_SYNC_BYTES: u64 = 4 << 20;
/// Zeroing of the active segment starts this far past its tail, clear of anything that recovery needs.
const ZERO_AHEAD_BYTES: u64 = 1 << 20;
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

pub(super) fn name(segment: u32) -> String {
    format!("{PREFIX}{segment:08x}")
}

pub(super) fn parse_id(name: &str) -> Option<u32> {
    let digits = name.strip_prefix(PREFIX)?;
    if digits.len() == 8 { u32::from_str_radix(digits, 16).ok() } else { None }
}

fn spare_number(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_prefix(SPARE_PREFIX)?, 16).ok()
}

/// Whether `name` is a segment in use. Every log has at least one.
pub fn is_segment(name: &str) -> bool {
    parse_id(name).is_some()
}

fn is_full(failure: &Failure) -> bool {
    failure.error.kind() == io::ErrorKind::StorageFull
}

#[derive(Debug)]
pub(super) struct Segment<F> {
    pub id: u32,
    pub file: F,
    pub length: u64,
    /// Where the last group ends.
    pub tail: u64,
    /// Bytes up to this offset have been written before, by earlier use or by zeroing.
    pub prezeroed: u64,
}

impl<F> Segment<F> {
    pub fn name(&self) -> String {
        name(self.id)
    }
}

#[derive(Debug)]
struct Spare<F> {
    name: String,
    file: F,
    /// A regular length, or more if the spare was made for a large refused batch.
    length: u64,
    /// Bytes that have been written before, by earlier use or by zeroing.
    written: u64,
}

#[derive(Debug)]
pub(super) struct Segments<D: Disk> {
    disk: D,
    /// The regular lengths. Only a segment for a large batch is longer.
    lengths: RangeInclusive<u64>,
    /// The length of new spares.
    segment_bytes: u64,
    list: VecDeque<Segment<D::File>>,
    spares: Vec<Spare<D::File>>,
    next_spare: u64,
    /// Whether the last attempt to create a spare failed for lack of space.
    full: bool,
    /// Length of the segment that a refused batch needed, or 0 if none was refused.
    refused_bytes: u64,
}

impl<D: Disk> Segments<D> {
    /// Removes the spares among `names` that have the wrong length or cannot be fully allocated.
    pub fn new(
        disk: D,
        options: &Options,
        list: VecDeque<Segment<D::File>>,
        names: &[String],
    ) -> Result<Segments<D>, Failure> {
        let segment_bytes = options.min_segment_bytes.min(options.segment_bytes);
        let mut segments = Segments {
            disk,
            lengths: segment_bytes..=options.segment_bytes,
            segment_bytes,
            list,
            spares: Vec::new(),
            next_spare: 0,
            full: false,
            refused_bytes: 0,
        };
        if let Some(newest) = segments.list.back() {
            // Even if the segment cannot be fully allocated, small writes may still fit.
            try_allocate(&newest.file, &newest.name(), newest.length)?;
        }
        for name in names {
            let Some(number) = spare_number(name) else { continue };
            segments.next_spare = segments.next_spare.max(number + 1);
            let file = segments.disk.open(name, false).map_err(Failure::during("open", name))?;
            let length = file.length().map_err(Failure::during("measure", name))?;
            if segments.wants_spare(length) && try_allocate(&file, name, length)? {
                segments.spares.push(Spare { name: name.clone(), file, length, written: length });
            } else {
                segments.disk.remove(name).map_err(Failure::during("remove", name))?;
            }
        }
        Ok(segments)
    }

    fn wants_spare(&self, length: u64) -> bool {
        (self.segment_bytes..=*self.lengths.end()).contains(&length)
            && length.is_multiple_of(LARGE_UNIT)
            && self.spares.len() < MAX_SPARES
    }

    /// The length of new spares.
    pub fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// Rounds `bytes` up to a power of two, so that freed segments tend to have a length that is reused.
    pub fn set_segment_bytes(&mut self, bytes: u64) {
        let (min, max) = (*self.lengths.start(), *self.lengths.end());
        self.segment_bytes = if bytes <= min { min } else { bytes.next_power_of_two().min(max) };
    }

    /// Oldest first.
    pub fn list(&self) -> &VecDeque<Segment<D::File>> {
        &self.list
    }

    pub fn get(&self, id: u32) -> &Segment<D::File> {
        &self.list[(id - self.list[0].id) as usize]
    }

    pub fn newest(&self) -> &Segment<D::File> {
        self.list.back().expect("an open log has a segment")
    }

    pub fn remaining_bytes(&self) -> u64 {
        self.list.back().map_or(0, |newest| newest.length - newest.tail)
    }

    pub fn spare_bytes(&self) -> u64 {
        self.spares.iter().map(|spare| spare.length).sum()
    }

    pub fn is_full(&self) -> bool {
        self.refused_bytes > 0 || (self.full && self.spares.is_empty())
    }

    /// Clears a refusal caused by housekeeping, since no batch is waiting on it.
    pub fn clear_refusal(&mut self) {
        self.refused_bytes = 0;
    }

    /// Starts a new segment with space for `bytes`, after syncing the current one.
    pub fn roll(&mut self, bytes: u64, first_sequence: u64) -> Result<(), AppendError> {
        let needed = (FIRST_GROUP + bytes).next_multiple_of(LARGE_UNIT);
        let spare = self.take_spare(needed).inspect_err(|failure| {
            self.refused_bytes = if is_full(failure) { needed } else { 0 };
        })?;
        if !self.list.is_empty() {
            self.sync_newest().map_err(AppendError::Failed)?;
        }
        let id = self
            .list
            .back()
            .map_or(1, |newest| newest.id.checked_add(1).expect("segment ids last for at least 2^53 bytes"));
        let header = format::encode_segment_header(id, first_sequence, spare.length);
        if let Err(error) = spare.file.write_at(0, &header) {
            let failure = Failure::during("write", &spare.name)(error);
            self.spares.push(spare);
            return Err(failure.into());
        }
        spare.file.sync().map_err(Failure::during("sync", &spare.name)).map_err(AppendError::Failed)?;
        let name = name(id);
        self.disk
            .rename(&spare.name, &name)
            .map_err(Failure::during("rename", &spare.name))
            .map_err(AppendError::Failed)?;
        self.sync_folder().map_err(AppendError::Failed)?;
        self.list.push_back(Segment {
            id,
            file: spare.file,
            length: spare.length,
            tail: FIRST_GROUP,
            prezeroed: spare.written,
        });
        Ok(())
    }

    pub fn write_part(&self, group: &mut GroupEncoder) -> Result<(), Failure> {
        let newest = self.newest();
        let written = newest.file.write_at(group.offset, &group.buffer);
        written.map_err(|error| Failure::during("write", &newest.name())(error))?;
        group.next_part();
        Ok(())
    }

    pub fn commit_group(&mut self, group: &GroupEncoder) {
        let newest = self.list.back_mut().expect("an open log has a segment");
        newest.tail = group.offset;
    }

    pub fn sync_newest(&self) -> Result<(), Failure> {
        let newest = self.newest();
        newest.file.sync().map_err(|error| Failure::during("sync", &newest.name())(error))
    }

    pub fn sync_folder(&self) -> Result<(), Failure> {
        self.disk.sync_folder().map_err(Failure::during("sync", "folder"))
    }

    /// Syncs the folder, or a crash could restore this segment but not one that was freed after it.
    pub fn release_oldest(&mut self, may_recycle: bool) -> Result<(), Failure> {
        let oldest = self.list.pop_front().expect("log has an older segment");
        let old_name = oldest.name();
        if may_recycle && self.wants_spare(oldest.length) {
            let name = self.spare_name();
            self.disk.rename(&old_name, &name).map_err(Failure::during("rename", &old_name))?;
            self.sync_folder()?;
            let length = oldest.length;
            self.spares.push(Spare { name, file: oldest.file, length, written: length });
        } else {
            remove_if_present(&self.disk, &old_name).map_err(Failure::during("remove", &old_name))?;
            self.sync_folder()?;
        }
        Ok(())
    }

    /// Large enough for any refused batch. A full disk is not an error.
    pub fn ensure_spare(&mut self) -> Result<(), Failure> {
        let wanted = self.refused_bytes.max(self.segment_bytes);
        if !self.spares.iter().any(|spare| spare.length >= wanted) {
            match self.make_spare(wanted) {
                Ok(spare) => self.spares.push(spare),
                Err(failure) if is_full(&failure) => {
                    self.full = true;
                    return Ok(());
                }
                Err(failure) => return Err(failure),
            }
        }
        self.full = false;
        self.refused_bytes = 0;
        Ok(())
    }

    /// Zeroes about `bytes` of never-written space, ahead of the newest segment's tail or in a spare.
    pub fn prezero(&mut self, bytes: u64) -> Result<(), Failure> {
        if let Some(newest) = self.list.back_mut() {
            let ahead = (newest.tail + ZERO_AHEAD_BYTES).next_multiple_of(LARGE_UNIT);
            let from = newest.prezeroed.max(ahead);
            if from < newest.length {
                let end = newest.length.min(from.saturating_add(bytes));
                newest.prezeroed = write_zeros(&newest.file, &newest.name(), from, end, newest.length)?;
                return Ok(());
            }
        }
        let Some(spare) = self.spares.iter_mut().find(|spare| spare.written < spare.length) else {
            return Ok(());
        };
        let before = spare.written;
        let end = spare.length.min(before.saturating_add(bytes));
        spare.written = write_zeros(&spare.file, &spare.name, before, end, spare.length)?;
        if before / ZERO_SYNC_BYTES != spare.written / ZERO_SYNC_BYTES {
            spare.file.sync().map_err(Failure::during("sync", &spare.name))?;
        }
        Ok(())
    }

    fn spare_name(&mut self) -> String {
        self.next_spare += 1;
        format!("{SPARE_PREFIX}{:x}", self.next_spare - 1)
    }

    fn take_spare(&mut self, length: u64) -> Result<Spare<D::File>, Failure> {
        let fitting = self.spares.iter().enumerate().filter(|(_, spare)| spare.length >= length);
        match fitting.min_by_key(|(_, spare)| spare.length) {
            Some((index, _)) => Ok(self.spares.swap_remove(index)),
            None => self.make_spare(length.max(self.segment_bytes)),
        }
    }

    /// Keeps one spare, unless it is the only one and `including_last`. Returns true if any was deleted.
    pub fn release_spares(&mut self, including_last: bool) -> Result<bool, Failure> {
        let kept = if including_last && self.spares.len() == 1 { 0 } else { self.spares.len().min(1) };
        let released = self.spares.split_off(kept);
        for spare in &released {
            self.disk.remove(&spare.name).map_err(Failure::during("remove", &spare.name))?;
        }
        Ok(!released.is_empty())
    }

    /// Deletes spares beyond a total of `kept_bytes`, leaving at least one of the current length. If that one
    /// cannot be created, the others stay.
    pub fn trim_spares(&mut self, kept_bytes: u64) -> Result<(), Failure> {
        let wanted = self.segment_bytes;
        let mut total = self.spare_bytes();
        if total <= kept_bytes {
            return Ok(());
        }
        if !self.spares.iter().any(|spare| spare.length == wanted) {
            match self.allocate_spare(wanted) {
                Ok(spare) => self.spares.push(spare),
                Err(failure) if is_full(&failure) => return Ok(()),
                Err(failure) => return Err(failure),
            }
            total += wanted;
        }
        self.spares.sort_by_key(|spare| (spare.length != wanted, spare.length));
        while total > kept_bytes && self.spares.len() > 1 {
            let spare = self.spares.pop().expect("there are several spares");
            self.disk.remove(&spare.name).map_err(Failure::during("remove", &spare.name))?;
            total -= spare.length;
        }
        Ok(())
    }

    /// Deletes other spares if necessary. Leaves no file behind if the disk is full.
    fn make_spare(&mut self, length: u64) -> Result<Spare<D::File>, Failure> {
        match self.allocate_spare(length) {
            Err(failure) if is_full(&failure) && self.release_spares(false)? => self.allocate_spare(length),
            result => result,
        }
    }

    fn allocate_spare(&mut self, length: u64) -> Result<Spare<D::File>, Failure> {
        let name = self.spare_name();
        let created = self.disk.open(&name, true).and_then(|file| file.allocate(length).map(|()| file));
        match created {
            Ok(file) => Ok(Spare { name, file, length, written: 0 }),
            Err(error) => {
                // If removal fails now, the next start removes the file.
                let _ = self.disk.remove(&name);
                Err(Failure { operation: "allocate", file: name, error })
            }
        }
    }
}

/// A copy may be sparse or share blocks with its source. Returns false if the disk is full.
fn try_allocate<F: File>(file: &F, name: &str, length: u64) -> Result<bool, Failure> {
    match file.allocate(length) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(false),
        result => result.map(|()| true).map_err(Failure::during("allocate", name)),
    }
}

/// Returns the offset up to which no more zeroing is needed: `length` if the disk is full, since some file
/// systems allocate on every write despite the reservation, and zeroing is only an optimisation.
fn write_zeros<F: File>(file: &F, name: &str, from: u64, end: u64, length: u64) -> Result<u64, Failure> {
    let mut at = from;
    while at < end {
        let piece = (end - at).min(ZEROS.len() as u64);
        match file.write_at(at, &ZEROS[..piece as usize]) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => return Ok(length),
            result => result.map_err(Failure::during("write", name))?,
        }
        at += piece;
    }
    Ok(end)
}
