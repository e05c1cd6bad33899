//! Dots and version vectors, which record the mutations that a replica has applied.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

use crate::errors::Malformed;
use crate::varint::{self, Reader};

/// The unique id of a mutation: its origin replica id and a sequence number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    pub origin: u64,
    /// Starts at 1.
    pub counter: u64,
}

/// The highest contiguous sequence number of each origin (Parker et al. 1983). Absent origins count as 0.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VersionVector {
    /// Sorted by origin. Inline, because there are few and every mutation copies and compares vectors.
    counters: SmallVec<[Dot; 4]>,
}

impl Clone for VersionVector {
    /// `SmallVec::clone` would clone element by element.
    fn clone(&self) -> Self {
        VersionVector { counters: SmallVec::from_slice(&self.counters) }
    }

    fn clone_from(&mut self, other: &Self) {
        self.counters.clear();
        self.counters.extend_from_slice(&other.counters);
    }
}

impl VersionVector {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn get(&self, origin: u64) -> u64 {
        self.search(origin).map_or(0, |index| self.counters[index].counter)
    }

    fn search(&self, origin: u64) -> Result<usize, usize> {
        self.counters.binary_search_by_key(&origin, |dot| dot.origin)
    }

    pub fn raise(&mut self, origin: u64, counter: u64) {
        if counter > 0 {
            match self.search(origin) {
                Ok(index) => self.counters[index].counter = counter.max(self.counters[index].counter),
                Err(index) => self.counters.insert(index, Dot { origin, counter }),
            }
        }
    }

    pub fn covers(&self, dot: Dot) -> bool {
        dot.counter <= self.get(dot.origin)
    }

    pub fn includes(&self, other: &VersionVector) -> bool {
        other.counters.iter().all(|dot| self.covers(*dot))
    }

    /// Takes the element-wise maximum.
    pub fn merge(&mut self, other: &VersionVector) {
        other.counters.iter().for_each(|dot| self.raise(dot.origin, dot.counter));
    }

    /// Takes the element-wise minimum.
    pub fn meet(&mut self, other: &VersionVector) {
        self.counters.retain_mut(|dot| {
            dot.counter = dot.counter.min(other.get(dot.origin));
            dot.counter > 0
        });
    }

    /// The latest dot of each origin, ordered by origin.
    pub fn iter(&self) -> impl Iterator<Item = Dot> {
        self.counters.iter().copied()
    }

    pub fn encode(&self, out: &mut BytesMut) {
        self.write(out);
    }

    /// Advances `bytes` past the vector.
    pub fn decode(bytes: &mut Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader::new(bytes);
        let vector = VersionVector::read(&mut reader)?;
        let consumed = bytes.len() - reader.remaining();
        bytes.advance(consumed);
        Ok(vector)
    }

    pub(crate) fn write(&self, out: &mut impl BufMut) {
        self.write_without(None, out);
    }

    pub(crate) fn write_without(&self, origin: Option<u64>, out: &mut impl BufMut) {
        let others = || self.counters.iter().filter(|dot| Some(dot.origin) != origin);
        varint::put(out, others().count() as u64);
        for dot in others() {
            varint::put(out, dot.origin);
            varint::put(out, dot.counter);
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut vector = VersionVector::new();
        let mut last = None;
        for _ in 0..reader.varint()? {
            let (origin, counter) = (reader.varint()?, reader.varint()?);
            if counter == 0 || last.is_some_and(|last| last >= origin) {
                return Err(Malformed("a version vector out of order"));
            }
            last = Some(origin);
            vector.counters.push(Dot { origin, counter });
        }
        Ok(vector)
    }
}

impl FromIterator<(u64, u64)> for VersionVector {
    fn from_iter<I: IntoIterator<Item = (u64, u64)>>(counters: I) -> Self {
        let mut vector = VersionVector::new();
        counters.into_iter().for_each(|(origin, counter)| vector.raise(origin, counter));
        vector
    }
}
