//! The ranges that one layer has written over a string.
//!
//! A read checks each patch while there are few. Beyond that it builds an index, which holds the written
//! bytes by page.

use std::cell::OnceCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;

const MAX_UNINDEXED: usize = 32;
const PAGE_BYTES: u64 = u128::BITS as u64;

#[derive(Debug, Default)]
pub(super) struct Patches {
    /// In log order.
    queue: VecDeque<Patch>,
    pages: OnceCell<Box<Pages>>,
}

#[derive(Debug)]
struct Patch {
    position: u64,
    offset: u64,
    bytes: Bytes,
}

#[derive(Debug, Default)]
struct Pages(BTreeMap<u64, Page>);

/// It may still hold bytes of applied patches, which equal those below.
#[derive(Debug)]
struct Page {
    last_position: u64,
    /// One bit for each byte.
    written: u128,
    bytes: [u8; PAGE_BYTES as usize],
}

impl Patch {
    fn range(&self) -> Range<u64> {
        self.offset..self.offset + self.bytes.len() as u64
    }
}

impl Patches {
    pub fn push(&mut self, position: u64, offset: u64, bytes: Bytes) {
        let patch = Patch { position, offset, bytes };
        if let Some(pages) = self.pages.get_mut() {
            pages.write(&patch);
        }
        self.queue.push_back(patch);
    }

    /// Discards patches up to `position`, which the lower layers now contain.
    #[inline]
    pub fn forget(&mut self, position: u64) {
        while let Some(patch) = self.queue.pop_front_if(|patch| patch.position <= position) {
            let Some(Pages(pages)) = self.pages.get_mut().map(Box::as_mut) else { continue };
            for number in pages_of(&patch.range()) {
                if pages.get(&number).is_some_and(|page| page.last_position <= position) {
                    pages.remove(&number);
                }
            }
        }
    }

    pub fn first_position(&self) -> Option<u64> {
        self.queue.front().map(|patch| patch.position)
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.queue.len()
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub fn may_overlap(&self, range: &Range<u64>) -> bool {
        match self.pages() {
            Some(Pages(pages)) => pages.range(pages_of(range)).next().is_some(),
            None => {
                self.queue.iter().any(|patch| patch.offset < range.end && patch.range().end > range.start)
            }
        }
    }

    /// `out` holds the string's bytes from `start` on.
    pub fn write_over(&self, out: &mut [u8], start: u64) {
        let Some(Pages(pages)) = self.pages() else {
            return self.queue.iter().for_each(|patch| copy_overlap(out, start, patch.offset, &patch.bytes));
        };
        let range = start..start + out.len() as u64;
        for (number, page) in pages.range(pages_of(&range)) {
            let mut left = page.written & mask(*number, &range);
            while left != 0 {
                let from = left.trailing_zeros();
                let to = from + (left >> from).trailing_ones();
                let offset = number * PAGE_BYTES + u64::from(from);
                copy_overlap(out, start, offset, &page.bytes[from as usize..to as usize]);
                left &= u128::MAX.unbounded_shl(to);
            }
        }
    }

    fn pages(&self) -> Option<&Pages> {
        let index = || {
            let mut pages = Box::<Pages>::default();
            self.queue.iter().for_each(|patch| pages.write(patch));
            pages
        };
        (self.queue.len() > MAX_UNINDEXED).then(|| &**self.pages.get_or_init(index))
    }
}

impl Pages {
    fn write(&mut self, patch: &Patch) {
        for number in pages_of(&patch.range()) {
            let empty = Page { last_position: 0, written: 0, bytes: [0; PAGE_BYTES as usize] };
            let page = self.0.entry(number).or_insert(empty);
            page.last_position = patch.position;
            page.written |= mask(number, &patch.range());
            copy_overlap(&mut page.bytes, number * PAGE_BYTES, patch.offset, &patch.bytes);
        }
    }
}

fn pages_of(range: &Range<u64>) -> Range<u64> {
    range.start / PAGE_BYTES..range.end.div_ceil(PAGE_BYTES)
}

/// The bits of a page's bytes that lie in `range`.
fn mask(page: u64, range: &Range<u64>) -> u128 {
    let from = |at: u64| u128::MAX.unbounded_shl(at.saturating_sub(page * PAGE_BYTES).min(PAGE_BYTES) as u32);
    from(range.start) & !from(range.end)
}

/// Copies the overlapping part of `bytes` (starting at `offset`) into `out` (starting at `start`).
pub(super) fn copy_overlap(out: &mut [u8], start: u64, offset: u64, bytes: &[u8]) {
    let from = offset.max(start);
    let to = (offset + bytes.len() as u64).min(start + out.len() as u64);
    if from < to {
        let source = &bytes[(from - offset) as usize..(to - offset) as usize];
        out[(from - start) as usize..(to - start) as usize].copy_from_slice(source);
    }
}
