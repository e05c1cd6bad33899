//! Marks allocated memory as client memory, which `maxmemory-clients` limits instead of `maxmemory`.
//!
//! Other threads must never take client memory for data, not even briefly, because they would evict keys.
//! Allocate and charge under one [`allocator::defer_counts`], and drop a charge after its memory.

use std::pin::Pin;
use std::sync::atomic::{AtomicIsize, Ordering};

use bytes::Bytes;

use crate::allocator;
use crate::sync::Mutex;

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

struct Charged<T> {
    bytes: T,
    _charge: Charge,
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for Charged<T> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

/// The bytes are client memory until their last slice is dropped.
pub fn charged(bytes: impl AsRef<[u8]> + Send + 'static) -> Bytes {
    Bytes::from_owner(Charged { _charge: Charge::new(bytes.as_ref().len()), bytes })
}

pub fn copy_for_client(bytes: &[u8]) -> Bytes {
    let _counts = allocator::defer_counts();
    charged(bytes.to_vec())
}

/// A charge for buffers whose size only the allocator knows, such as those of TLS.
#[derive(Debug, Default)]
pub struct MeasuredCharge(Mutex<Charge>);

impl MeasuredCharge {
    pub fn bytes(&self) -> usize {
        self.0.lock().bytes()
    }

    /// Charges what `work` allocates, less what it frees. Memory that other code frees stays charged.
    pub fn measure<T>(&self, work: impl FnOnce() -> T) -> T {
        let counts = allocator::defer_counts();
        let before = counts.pending_bytes();
        let result = work();
        self.change(counts.pending_bytes() - before);
        result
    }

    pub async fn measure_future<F: Future>(&self, mut future: Pin<&mut F>) -> F::Output {
        std::future::poll_fn(|cx| self.measure(|| future.as_mut().poll(cx))).await
    }

    /// For memory that passes to another owner.
    pub fn release(&self, bytes: usize) {
        self.change(-(bytes as isize));
    }

    fn change(&self, by_bytes: isize) {
        if by_bytes != 0 {
            let mut charge = self.0.lock();
            let bytes = charge.bytes().saturating_add_signed(by_bytes);
            charge.set(bytes);
        }
    }
}
