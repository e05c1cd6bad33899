//! The storage for a leaf's entries: fixed-size chunks, filled sequentially.
//!
//! Equal-sized chunks do not fragment the heap as leaves grow and shrink, and growing copies nothing. An
//! allocation never spans two chunks.

use crate::defrag::Defragmenter;
use crate::table::prefetch::prefetch;

/// Small relative to a leaf, whose last chunk is half empty on average.
pub const CHUNK_BYTES: usize = consort_types::CHUNK_BYTES;

#[derive(Debug, Default)]
pub(super) struct Arena {
    chunks: Vec<Box<[u8; CHUNK_BYTES]>>,
    /// The offset of the next allocation, if it fits in the last chunk.
    end: usize,
    /// The allocated bytes, including released ones.
    used: usize,
}

impl Arena {
    /// Allocates at most [`CHUNK_BYTES`] and returns the offset.
    pub fn reserve(&mut self, bytes: usize) -> usize {
        let capacity = self.chunks.len() * CHUNK_BYTES;
        let start = if self.end + bytes <= capacity { self.end } else { capacity };
        if start == capacity {
            self.chunks.push(empty_chunk());
        }
        self.end = start + bytes;
        self.used += bytes;
        start
    }

    /// Grows the allocation that ends at `end`, if it is the last one and its chunk has room.
    pub fn extend(&mut self, end: usize, bytes: usize) -> bool {
        let fits = end == self.end && end + bytes <= self.chunks.len() * CHUNK_BYTES;
        if fits {
            self.reserve(bytes);
        }
        fits
    }

    pub fn prefetch_chunks(&self) {
        self.chunks.first().into_iter().chain(self.chunks.last()).for_each(prefetch);
    }

    /// The bytes from `start` to the end of their chunk.
    pub fn tail(&self, start: usize) -> &[u8] {
        &self.chunks[start / CHUNK_BYTES][start % CHUNK_BYTES..]
    }

    pub fn tail_mut(&mut self, start: usize) -> &mut [u8] {
        &mut self.chunks[start / CHUNK_BYTES][start % CHUNK_BYTES..]
    }

    pub fn defragment(&mut self, defrag: &mut Defragmenter) {
        defrag.vector(&mut self.chunks);
        self.chunks.iter_mut().for_each(|chunk| defrag.bytes(chunk));
    }

    pub fn used(&self) -> usize {
        self.used
    }
}

fn empty_chunk() -> Box<[u8; CHUNK_BYTES]> {
    // Allocate through a vector, so that the chunk is not built on the stack first.
    let chunk = vec![0; CHUNK_BYTES].into_boxed_slice();
    chunk.try_into().expect("the vector has the length of a chunk")
}
