//! Moves allocations so that the allocator can return its partly used pages to the system.
//!
//! The allocator keeps blocks of one size in a page, and fills one page before it takes the next. A pass
//! reallocates every block, except those in pages that have already received a moved block. Each page thus
//! ends up full or empty, and a pass fills existing gaps before it needs new memory.
//!
//! Addresses decide only which blocks are copied. Contents and capacities never change.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// mimalloc's largest block for each of its page sizes. A larger block has a page of its own.
const PAGE_SIZES: [(usize, usize); 3] = [(10 << 10, 64 << 10), (80 << 10, 512 << 10), (512 << 10, 4 << 20)];
/// The cost of visiting a block, in bytes copied.
pub(crate) const VISIT_BYTES: usize = 256;
/// A step ends after this much work, and the leaf or entry that it has begun.
pub(crate) const STEP_BYTES: usize = 256 << 10;

/// The state of one pass over the tables of a thread.
#[derive(Debug, Default)]
pub struct Defragmenter {
    /// The addresses of the pages that have received a block.
    filled: BTreeSet<usize>,
    step_bytes: usize,
    /// The blocks that were moved, and those that were left in place.
    pub hits: u64,
    pub misses: u64,
}

fn page_of<T>(block: *const T, bytes: usize) -> Option<usize> {
    let (_, page_bytes) = PAGE_SIZES.into_iter().find(|(largest, _)| (1..=*largest).contains(&bytes))?;
    Some(block.addr() & !(page_bytes - 1))
}

impl Defragmenter {
    pub(crate) fn begin_step(&mut self) {
        self.step_bytes = 0;
    }

    pub(crate) fn is_step_over(&self) -> bool {
        self.step_bytes >= STEP_BYTES
    }

    fn should_move<T>(&mut self, block: *const T, bytes: usize) -> bool {
        let moves = page_of(block, bytes).is_some_and(|page| !self.filled.contains(&page));
        self.step_bytes += VISIT_BYTES;
        self.misses += u64::from(!moves && bytes > 0);
        moves
    }

    fn record_move<T>(&mut self, block: *const T, bytes: usize) {
        self.filled.extend(page_of(block, bytes));
        self.step_bytes += bytes;
        self.hits += 1;
    }

    pub(crate) fn vector<T>(&mut self, vector: &mut Vec<T>) {
        let bytes = vector.capacity() * size_of::<T>();
        if self.should_move(vector.as_ptr(), bytes) {
            let mut moved = Vec::with_capacity(vector.capacity());
            moved.append(vector);
            *vector = moved;
            self.record_move(vector.as_ptr(), bytes);
        }
    }

    pub(crate) fn deque<T>(&mut self, deque: &mut VecDeque<T>) {
        let bytes = deque.capacity() * size_of::<T>();
        if self.should_move(deque.as_slices().0.as_ptr(), bytes) {
            let mut moved = VecDeque::with_capacity(deque.capacity());
            moved.append(deque);
            *deque = moved;
            self.record_move(deque.as_slices().0.as_ptr(), bytes);
        }
    }

    pub(crate) fn bytes<B: AsRef<[u8]> + ?Sized>(&mut self, bytes: &mut Box<B>)
    where
        Box<B>: Clone,
    {
        let length = B::as_ref(bytes).len();
        if self.should_move(B::as_ref(bytes).as_ptr(), length) {
            *bytes = Box::clone(bytes);
            self.record_move(B::as_ref(bytes).as_ptr(), length);
        }
    }

    /// Moves only the box's own block.
    pub(crate) fn boxed<T>(&mut self, boxed: Box<T>) -> Box<T> {
        if !self.should_move(&raw const *boxed, size_of::<T>()) {
            return boxed;
        }
        let moved = Box::new(*boxed);
        self.record_move(&raw const *moved, size_of::<T>());
        moved
    }

    /// Bytes that a snapshot shares stay in place, because a copy would free nothing.
    pub(crate) fn shared(&mut self, shared: &mut Arc<Vec<u8>>) {
        let moves = self.should_move(Arc::as_ptr(shared), size_of::<Vec<u8>>());
        let Some(bytes) = Arc::get_mut(shared) else { return };
        self.vector(bytes);
        if moves {
            *shared = Arc::new(std::mem::take(bytes));
            self.record_move(Arc::as_ptr(shared), size_of::<Vec<u8>>());
        }
    }
}
