//! The recorded changes of a merged table that readers have yet to see.
//!
//! Chunks are numbered, and a reader continues by number on the same replica. Replicas apply mutations in
//! different orders, so a reader from another one continues by its version vector.

use std::collections::VecDeque;

use super::VersionVector;

/// Chunks of type `C`, each with the table's state `S` after it. Numbers passed to its methods must be in
/// `start()..=end()`.
#[derive(Debug, Default)]
pub struct Backlog<C, S = VersionVector> {
    /// The number of discarded chunks, and the state after them.
    start: u64,
    base: S,
    /// Each chunk, the state after it, and `pushed_bytes` before it.
    chunks: VecDeque<(C, S, usize)>,
    pushed_bytes: usize,
}

impl<C, S> Backlog<C, S> {
    pub fn new(base: S) -> Self {
        Backlog { start: 0, base, chunks: VecDeque::new(), pushed_bytes: 0 }
    }

    pub fn start(&self) -> u64 {
        self.start
    }

    pub fn end(&self) -> u64 {
        self.start + self.chunks.len() as u64
    }

    /// Whether a reader can continue at this number, which may be any.
    pub fn reaches(&self, number: u64) -> bool {
        (self.start..=self.end()).contains(&number)
    }

    pub fn push(&mut self, bytes: usize, chunk: C, after: S) {
        self.chunks.push_back((chunk, after, self.pushed_bytes));
        self.pushed_bytes += bytes;
    }

    pub fn get(&self, number: u64) -> Option<&C> {
        self.chunks.get(self.offset(number)).map(|(chunk, ..)| chunk)
    }

    pub fn state_before(&self, number: u64) -> &S {
        self.offset(number).checked_sub(1).map_or(&self.base, |offset| &self.chunks[offset].1)
    }

    /// The size of this chunk and the later ones.
    pub fn bytes_from(&self, number: u64) -> usize {
        self.chunks.get(self.offset(number)).map_or(0, |(.., before)| self.pushed_bytes - before)
    }

    /// Discards the oldest chunk while `may_go` holds for its number.
    pub fn trim(&mut self, may_go: impl Fn(&Self, u64) -> bool) {
        while !self.chunks.is_empty()
            && may_go(self, self.start)
            && let Some((_, after, _)) = self.chunks.pop_front()
        {
            (self.start, self.base) = (self.start + 1, after);
        }
    }

    fn offset(&self, number: u64) -> usize {
        (number - self.start) as usize
    }
}

impl<C> Backlog<C> {
    /// The first chunk that a reader of this state lacks; `None` if that has been discarded.
    pub fn resume(&self, state: &VersionVector) -> Option<u64> {
        let seen = self.chunks.partition_point(|(_, after, _)| state.includes(after));
        state.includes(&self.base).then_some(self.start + seen as u64)
    }
}
