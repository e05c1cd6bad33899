//! The time that a disk of a finite rate needs for its bytes.

use crate::clock::{MILLISECOND, TrueTime};

#[derive(Debug, Default)]
pub struct DiskQueue {
    /// 0 stands for no limit.
    pub bytes_per_ms: u64,
    pub transferred_bytes: u64,
    buffer_bytes: u64,
    free_at: TrueTime,
}

impl DiskQueue {
    pub fn new(bytes_per_ms: u64, buffer_bytes: u64) -> DiskQueue {
        DiskQueue { bytes_per_ms, buffer_bytes, ..DiskQueue::default() }
    }

    fn time_for(&self, bytes: u64) -> TrueTime {
        (bytes * MILLISECOND).checked_div(self.bytes_per_ms).unwrap_or(0)
    }

    /// Queues a read or a write.
    pub fn transfer(&mut self, bytes: usize, at: TrueTime) {
        self.transferred_bytes += bytes as u64;
        self.free_at = self.free_at.max(at) + self.time_for(bytes as u64);
    }

    pub fn until_empty(&self, at: TrueTime) -> TrueTime {
        self.free_at.saturating_sub(at)
    }

    /// How long it takes until the latest write fits into the buffer.
    pub fn until_buffered(&self, at: TrueTime) -> TrueTime {
        self.until_empty(at).saturating_sub(self.time_for(self.buffer_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_wait_only_beyond_the_buffer() {
        let mut disk = DiskQueue::new(1000, 5000);
        for expected_ms in [[0, 4], [3, 8]] {
            disk.transfer(4000, 7);
            assert_eq!([disk.until_buffered(7), disk.until_empty(7)], expected_ms.map(|ms| ms * MILLISECOND));
        }
    }
}
