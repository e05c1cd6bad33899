//! Ids for requests that await a reply.

use consort_cluster::model::request::RequestId;

/// Stores values under ids that are not reused for a long time, and differ from those of other workers: 32
/// bits of sequence number, 8 of worker and 24 of index.
#[derive(Debug)]
pub struct Slab<T> {
    entries: Vec<Option<(u64, T)>>,
    free: Vec<u32>,
    /// The bits above the index in the latest id.
    prefix: u64,
}

const INDEX_BITS: u32 = RequestId::RESERVED_BITS;

#[inline]
pub fn worker_of(id: u64) -> usize {
    usize::from((id >> INDEX_BITS) as u8)
}

impl<T> Slab<T> {
    pub fn new(worker: usize) -> Slab<T> {
        Slab { entries: Vec::new(), free: Vec::new(), prefix: (worker as u64) << INDEX_BITS }
    }

    pub fn has_room(&self, count: usize) -> bool {
        self.free.len() + ((1 << INDEX_BITS) - 1 - self.entries.len()) >= count
    }

    pub fn insert(&mut self, value: T) -> u64 {
        let index = self.free.pop().unwrap_or_else(|| {
            self.entries.push(None);
            (self.entries.len() - 1) as u32
        });
        self.prefix = self.prefix.wrapping_add(1 << 32);
        let id = self.prefix | u64::from(index);
        self.entries[index as usize] = Some((id, value));
        id
    }

    pub fn remove(&mut self, id: u64) -> Option<T> {
        let index = (id & ((1 << INDEX_BITS) - 1)) as u32;
        let entry = self.entries.get_mut(index as usize)?;
        if entry.as_ref().is_none_or(|(stored_id, _)| *stored_id != id) {
            return None;
        }
        self.free.push(index);
        entry.take().map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_refers_to_one_value_only() {
        let mut slab = Slab::new(255);
        let (one, two) = (slab.insert("one"), slab.insert("two"));
        assert_eq!(slab.remove(one), Some("one"));
        assert_eq!(slab.remove(one), None, "the value was removed");
        let three = slab.insert("three");
        assert_eq!(three & 0xff_ffff, one & 0xff_ffff, "the index is reused");
        assert_ne!(three, one);
        assert_eq!([one, two, three].map(worker_of), [255; 3]);
        assert_eq!(slab.remove(one), None, "a stale id does not match the new value");
        assert_eq!((slab.remove(two), slab.remove(three)), (Some("two"), Some("three")));
        assert_eq!(slab.remove(u64::MAX), None);
        assert!(slab.has_room(1 << 20) && !slab.has_room(1 << 25));
    }
}
