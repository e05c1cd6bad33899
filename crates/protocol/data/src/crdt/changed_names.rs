//! The names of the elements that have changed in a merged table, for a reader that began on another replica.
//!
//! Mutations commute, so an element that none of them has changed here is the same in every state between the
//! first and the current one, on any replica. That does not hold for a delta, which omits the elements that
//! were written and removed within it: the list must start again after one.

use bytes::{Buf, Bytes};
use xxhash_rust::xxh3::xxh3_64;

use super::{Backlog, CrdtKind, VersionVector};
use crate::varint::{self, Reader};

const CHUNK_BYTES: usize = 64 << 10;
const RECENT_SLOTS: usize = 1024;

#[derive(Debug)]
pub struct ChangedNames {
    chunks: Backlog<Bytes>,
    open: Vec<u8>,
    /// Offsets in `open` by hash, so that a frequently changed element is listed once in a chunk.
    recent: Vec<u32>,
}

/// A key, a CRDT kind and the name of an element.
pub type ElementName = (Bytes, CrdtKind, Bytes);

/// Iterates over names, some of them repeatedly.
#[derive(Debug, Default)]
pub struct Names(Vec<Bytes>);

impl ChangedNames {
    pub fn new(base: VersionVector) -> ChangedNames {
        ChangedNames { chunks: Backlog::new(base), open: Vec::new(), recent: Vec::new() }
    }

    pub(super) fn push(&mut self, key: &[u8], crdt_kind: CrdtKind, name: &[u8]) {
        let start = self.open.len();
        self.open.push(crdt_kind as u8);
        for block in [key, name] {
            varint::put(&mut self.open, block.len() as u64);
            self.open.extend_from_slice(block);
        }
        self.recent.resize(RECENT_SLOTS, 0);
        let (earlier, new) = self.open.split_at(start);
        let offset = &mut self.recent[xxh3_64(new) as usize % RECENT_SLOTS];
        match earlier[*offset as usize..].starts_with(new) {
            true => self.open.truncate(start),
            false => *offset = start.try_into().unwrap_or(0),
        }
    }

    /// Forgets the changes that `unneeded` covers, and the oldest beyond `max_bytes`. `current` is the
    /// table's state. With `ends_chunk`, a reader of a later state is spared the names so far.
    pub fn trim(
        &mut self,
        current: &VersionVector,
        unneeded: &VersionVector,
        max_bytes: usize,
        ends_chunk: bool,
    ) {
        if self.open.len() > if ends_chunk { 0 } else { CHUNK_BYTES.min(max_bytes / 16) } {
            let chunk = Bytes::from(std::mem::take(&mut self.open).into_boxed_slice());
            self.chunks.push(chunk.len(), chunk, current.clone());
            self.recent = Vec::new();
        }
        self.chunks.trim(|chunks, oldest| {
            chunks.bytes_from(oldest) > max_bytes || unneeded.includes(chunks.state_before(oldest + 1))
        });
    }

    /// `None` if the list does not reach back to that state.
    pub fn since(&self, state: &VersionVector) -> Option<Names> {
        let later = (self.chunks.resume(state)?..).map_while(|number| self.chunks.get(number).cloned());
        let open = (!self.open.is_empty()).then(|| Bytes::copy_from_slice(&self.open));
        Some(Names(later.chain(open).collect()))
    }
}

impl Names {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn append(&mut self, mut other: Names) {
        self.0.append(&mut other.0);
    }
}

impl Iterator for Names {
    type Item = ElementName;

    fn next(&mut self) -> Option<ElementName> {
        const VALID: &str = "locally encoded names are valid";
        let chunk = self.0.last_mut()?;
        let mut reader = Reader::new(chunk);
        let crdt_kind = reader.byte().and_then(CrdtKind::from_number).expect(VALID);
        let [key, name] = [(); 2].map(|()| chunk.slice_ref(reader.block().expect(VALID)));
        let read = chunk.len() - reader.remaining();
        chunk.advance(read);
        self.0.pop_if(|chunk| chunk.is_empty());
        Some((key, crdt_kind, name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_beyond_the_limit_gets_no_list_rather_than_a_part() {
        let state = |counter| VersionVector::from_iter([(1, counter)]);
        let mut names = ChangedNames::new(state(1));
        for counter in 2..=9 {
            (0..100).for_each(|_| names.push(&[counter as u8], CrdtKind::Set, b"m"));
            names.trim(&state(counter), &state(1), 15, true);
        }
        assert_eq!(
            [5, 6, 9].map(|counter| names.since(&state(counter)).map(Names::count)),
            [None, Some(3), Some(0)]
        );
        assert_eq!(names.since(&state(8)).unwrap().next(), Some((vec![9].into(), CrdtKind::Set, "m".into())));
    }
}
