//! Marks allocated memory as client memory, which `maxmemory-clients` limits instead of `maxmemory`.
//!
//! Other threads must never take client memory for data, not even briefly, because they would evict keys.
//! Allocate and charge under one [`allocator::defer_counts`], and drop a charge after its memory.

use std::sync::atomic::{AtomicIsize, Ordering};

use crate::base::allocator;

static IN_TRANSIT: AtomicIsize = AtomicIsize::new(0);

/// An amount of client memory, until it is dropped.
#[derive(Debug, Default)]
pub struct Charge<const IS_IN_TRANSIT: bool = false>(usize);

/// For replies and messages on their way to a connection. Closing connections would not free them.
pub type TransitCharge = Charge<true>;

pub fn transit_bytes() -> usize {
    IN_TRANSIT.load(Ordering::Relaxed).max(0) as usize
}

impl<const IS_IN_TRANSIT: bool> Charge<IS_IN_TRANSIT> {
    pub fn new(bytes: usize) -> Self {
        let mut charge = Charge(0);
        charge.set(bytes);
        charge
    }

    pub fn bytes(&self) -> usize {
        self.0
    }

    pub fn add(&mut self, bytes: usize) {
        self.set(self.0 + bytes);
    }

    #[inline]
    pub fn set(&mut self, bytes: usize) {
        let change = bytes as isize - std::mem::replace(&mut self.0, bytes) as isize;
        if change != 0 {
            allocator::assign_to_clients(change);
            if IS_IN_TRANSIT {
                IN_TRANSIT.fetch_add(change, Ordering::Relaxed);
            }
        }
    }
}

impl<const IS_IN_TRANSIT: bool> Drop for Charge<IS_IN_TRANSIT> {
    fn drop(&mut self) {
        self.set(0);
    }
}
