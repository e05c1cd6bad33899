//! What commands add to the statistics of the node that runs them.

use std::ops::AddAssign;

/// The sums wrap around, so their owner must take them regularly.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Lookups that found their key.
    pub hits: u32,
    pub misses: u32,
    /// Keys deleted because their time had passed.
    pub expired_keys: u32,
    /// Likewise for hash fields.
    pub expired_fields: u32,
    /// Write commands that changed data.
    pub writes: u32,
}

impl Counts {
    /// Leaves out the effects of a mutation that is discarded.
    #[must_use]
    pub fn lookups(self) -> Counts {
        Counts { hits: self.hits, misses: self.misses, ..Counts::default() }
    }
}

impl AddAssign for Counts {
    #[inline]
    fn add_assign(&mut self, other: Counts) {
        self.hits = self.hits.wrapping_add(other.hits);
        self.misses = self.misses.wrapping_add(other.misses);
        self.expired_keys = self.expired_keys.wrapping_add(other.expired_keys);
        self.expired_fields = self.expired_fields.wrapping_add(other.expired_fields);
        self.writes = self.writes.wrapping_add(other.writes);
    }
}
