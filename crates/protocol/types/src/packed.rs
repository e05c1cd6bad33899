//! A compact form of the log recovered at startup: perhaps a million entries, nearly all applied at once and
//! never read again.
//!
//! An [`Entry`] adds more than half to the memory of a short write and needs a reference count. So entries of
//! the same term and kind are packed into a [`Run`], at two bytes of overhead each, and become [`Entry`]s
//! only if they stay in memory.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::entry::{Entry, EntryKind};

/// The payloads of consecutive entries.
#[derive(Clone, Debug)]
pub struct Payloads(Repr);

#[derive(Clone, Debug)]
enum Repr {
    One(Bytes),
    /// The count, and the length-prefixed payloads.
    Many(u64, Bytes),
}

#[derive(Debug, Default)]
pub struct Packer {
    buffer: BytesMut,
    count: u64,
}

impl Packer {
    pub fn with_capacity(bytes: usize) -> Packer {
        Packer { buffer: BytesMut::with_capacity(bytes), count: 0 }
    }

    /// Adds a payload if it fits and is shorter than 64 KiB.
    pub fn try_push(&mut self, payload: &[u8]) -> bool {
        let fits = self.buffer.capacity() - self.buffer.len() >= size_of::<u16>() + payload.len();
        let (true, Ok(length)) = (fits, u16::try_from(payload.len())) else { return false };
        self.buffer.put_u16_le(length);
        self.buffer.extend_from_slice(payload);
        self.count += 1;
        true
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    /// The rest of the buffer remains usable.
    pub fn take(&mut self) -> Option<Payloads> {
        let count = std::mem::take(&mut self.count);
        (count > 0).then(|| Payloads(Repr::Many(count, self.buffer.split().freeze())))
    }
}

impl From<Bytes> for Payloads {
    fn from(payload: Bytes) -> Payloads {
        Payloads(Repr::One(payload))
    }
}

impl Payloads {
    /// At least one.
    pub fn count(&self) -> u64 {
        match self.0 {
            Repr::One(_) => 1,
            Repr::Many(count, _) => count,
        }
    }

    fn bytes(&self) -> &Bytes {
        let (Repr::One(bytes) | Repr::Many(_, bytes)) = &self.0;
        bytes
    }

    pub fn slices(&self) -> impl Iterator<Item = &[u8]> {
        let (is_one, mut rest) = (matches!(self.0, Repr::One(_)), &self.bytes()[..]);
        (0..self.count()).map(move |_| {
            let length = if is_one { rest.len() } else { usize::from(rest.get_u16_le()) };
            let payload;
            (payload, rest) = rest.split_at(length);
            payload
        })
    }

    /// Each payload keeps the whole buffer alive.
    pub fn shared(&self) -> impl Iterator<Item = Bytes> {
        self.slices().map(|payload| self.bytes().slice_ref(payload))
    }

    /// Neither part may be empty.
    pub fn split_off(&mut self, kept: u64) -> Payloads {
        assert!(0 < kept && kept < self.count(), "{kept} of {}", self.count());
        let length: usize =
            self.slices().take(kept as usize).map(|payload| size_of::<u16>() + payload.len()).sum();
        let others = Repr::Many(self.count() - kept, self.bytes().slice(length..));
        self.0 = Repr::Many(kept, self.bytes().slice(..length));
        Payloads(others)
    }
}

/// Consecutive entries of one term and kind.
#[derive(Clone, Debug)]
pub struct Run {
    pub first: u64,
    pub term: u64,
    pub kind: EntryKind,
    pub payloads: Payloads,
}

impl Run {
    pub fn last(&self) -> u64 {
        self.first + self.payloads.count() - 1
    }

    pub fn bytes(&self) -> usize {
        self.payloads.bytes().len()
    }

    pub fn entries(&self) -> impl Iterator<Item = Entry> {
        let (term, kind) = (self.term, self.kind);
        self.payloads.shared().zip(self.first..).map(move |(payload, index)| Entry {
            index,
            term,
            kind,
            payload,
        })
    }
}

#[derive(Clone, Debug, Default)]
pub struct Packed {
    runs: Vec<Run>,
}

impl Packed {
    /// The runs must be consecutive.
    pub fn new(runs: Vec<Run>) -> Packed {
        Packed { runs }
    }

    pub fn runs(&self) -> &[Run] {
        &self.runs
    }

    pub fn count(&self) -> u64 {
        self.runs.iter().map(|run| run.payloads.count()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = Entry> {
        self.runs.iter().flat_map(Run::entries)
    }

    /// Frees each run once it is consumed.
    pub fn into_entries(self) -> impl Iterator<Item = Entry> {
        self.runs.into_iter().flat_map(|run| run.entries().collect::<Vec<_>>())
    }

    pub fn last(&self) -> Option<u64> {
        self.runs.last().map(Run::last)
    }

    pub fn slices(&self, indexes: Range<u64>) -> impl Iterator<Item = (&Run, &[u8])> {
        let runs = &self.runs[self.runs.partition_point(|run| run.last() < indexes.start)..];
        let before = runs.first().map_or(0, |run| indexes.start.saturating_sub(run.first));
        let all = runs.iter().flat_map(|run| run.payloads.slices().map(move |payload| (run, payload)));
        all.skip(before as usize).take(indexes.count())
    }

    pub fn term_at(&self, index: u64) -> Option<u64> {
        let run = self.runs.get(self.runs.partition_point(|run| run.last() < index))?;
        (run.first <= index).then_some(run.term)
    }

    /// The end of a prefix of `indexes` with about `bytes` of payloads.
    pub fn end_of_bytes(&self, indexes: Range<u64>, mut bytes: usize) -> u64 {
        let runs = &self.runs[self.runs.partition_point(|run| run.last() < indexes.start)..];
        let last = runs.iter().find(|run| {
            bytes = bytes.saturating_sub(run.bytes());
            bytes == 0
        });
        last.map_or(indexes.end, |run| indexes.end.min(run.last() + 1))
    }

    /// Frees the payloads of the normal entries in `indexes`, except for the first and at least the last
    /// `kept_bytes`. The freed entries keep their terms, and must not be read again.
    pub fn free(&mut self, indexes: Range<u64>, mut kept_bytes: usize) {
        let end = self.runs.partition_point(|run| run.last() < indexes.end);
        for run in self.runs[..end].iter_mut().rev().take_while(|run| run.first > indexes.start) {
            if kept_bytes == 0 && run.kind == EntryKind::Normal {
                run.payloads.0 = Repr::Many(run.payloads.count(), Bytes::new());
            }
            kept_bytes = kept_bytes.saturating_sub(run.bytes());
        }
    }

    /// Drops the entries up to `index`.
    pub fn trim(&mut self, index: u64) {
        self.runs.drain(..self.runs.partition_point(|run| run.last() <= index));
        if let Some(run) = self.runs.first_mut().filter(|run| run.first <= index) {
            run.payloads = run.payloads.split_off(index + 1 - run.first);
            run.first = index + 1;
        }
    }
}

impl Extend<Entry> for Packed {
    fn extend<I: IntoIterator<Item = Entry>>(&mut self, entries: I) {
        let run =
            |Entry { index, term, kind, payload }| Run { first: index, term, kind, payloads: payload.into() };
        self.runs.extend(entries.into_iter().map(run));
    }
}

impl FromIterator<Entry> for Packed {
    fn from_iter<I: IntoIterator<Item = Entry>>(entries: I) -> Packed {
        let mut packed = Packed::default();
        packed.extend(entries);
        packed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Entries 5 to 13: four packed, one unpacked, and four packed into the rest of the same buffer.
    fn packed() -> (Packed, Vec<Entry>) {
        let entry = |index: u64| {
            let payload = Bytes::from(vec![index as u8; index as usize % 3]);
            Entry { index, term: index.div_ceil(9), kind: EntryKind::Normal, payload }
        };
        let entries: Vec<Entry> = (5..=13).map(entry).collect();
        let mut packer = Packer::with_capacity(64);
        let runs = [&entries[..4], &entries[4..5], &entries[5..]].map(|group| {
            let payloads = match group {
                [one] => one.payload.clone().into(),
                _ => {
                    group.iter().for_each(|entry| assert!(packer.try_push(&entry.payload)));
                    packer.take().expect("payloads were pushed")
                }
            };
            Run { first: group[0].index, term: group[0].term, kind: EntryKind::Normal, payloads }
        });
        (Packed::new(runs.into()), entries)
    }

    #[test]
    fn trim_at_any_index_preserves_the_rest() {
        for index in 0..16 {
            let (mut packed, mut entries) = packed();
            let term = entries.iter().find(|entry| entry.index == index).map(|entry| entry.term);
            assert_eq!(packed.term_at(index), term);
            entries.retain(|entry| entry.index > index);
            let first = (index + 1).max(5);
            let three = packed.slices(first..first + 3).map(|(run, payload)| (run.term, payload));
            assert!(three.eq(entries.iter().take(3).map(|entry| (entry.term, &entry.payload[..]))));
            packed.trim(index);
            assert_eq!((packed.count(), packed.is_empty()), (entries.len() as u64, entries.is_empty()));
            assert_eq!(packed.iter().collect::<Vec<_>>(), entries, "up to {index}");
        }
    }

    #[test]
    fn packer_rejects_oversized_payloads() {
        let mut packer = Packer::with_capacity(10);
        assert!(packer.take().is_none());
        assert!(!packer.try_push(&[0; 9]) && packer.try_push(&[0; 8]) && !packer.try_push(&[]));
        assert_eq!(packer.take().map(|payloads| payloads.count()), Some(1));
        let mut packer = Packer::with_capacity(1 << 20);
        assert!(!packer.try_push(&[0; 1 << 16]) && packer.try_push(&[0; (1 << 16) - 1]));
    }
}
