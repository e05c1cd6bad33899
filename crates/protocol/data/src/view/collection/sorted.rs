//! A sorted set of names that costs little if it is used as a queue, as by appends to a list or stream.

use std::collections::{BTreeSet, VecDeque};
use std::ops::{Bound, RangeBounds};

use bytes::Bytes;

#[derive(Debug, Default)]
pub(super) struct SortedNames {
    head: BTreeSet<Bytes>,
    /// Ascending, and after all of `head`.
    tail: VecDeque<Bytes>,
}

impl SortedNames {
    pub fn insert(&mut self, name: Bytes) {
        if self.tail.back().or_else(|| self.head.last()).is_none_or(|last| *last < name) {
            return self.tail.push_back(name);
        }
        self.extend_head_to(&name);
        self.head.insert(name);
    }

    pub fn remove(&mut self, name: &[u8]) {
        if self.tail.pop_front_if(|first| *first == name).is_none() {
            self.extend_head_to(name);
            self.head.remove(name);
        }
    }

    fn extend_head_to(&mut self, name: &[u8]) {
        while let Some(first) = self.tail.pop_front_if(|first| first[..] <= *name) {
            self.head.insert(first);
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.head.iter().chain(&self.tail)
    }

    pub fn range<'s>(
        &'s self,
        (from, to): (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl DoubleEndedIterator<Item = &'s Bytes> + use<'s> {
        let contains =
            |bounds: (Bound<&[u8]>, Bound<&[u8]>), name: &[u8]| RangeBounds::<[u8]>::contains(&bounds, name);
        let start = self.tail.partition_point(|name| !contains((from, Bound::Unbounded), name));
        let end = self.tail.partition_point(|name| contains((Bound::Unbounded, to), name));
        self.head.range::<[u8], _>((from, to)).chain(self.tail.range(start..end))
    }
}

#[cfg(test)]
mod tests {
    use consort_types::Random;

    use super::*;

    #[test]
    fn equals_a_plain_set() {
        let (mut random, mut names, mut plain) = (Random::new(1), SortedNames::default(), BTreeSet::new());
        for step in 0..600 {
            let [name, bound] =
                [(); 2].map(|()| Bytes::from((step + random.draw() % 6).to_be_bytes().to_vec()));
            if random.draw() % 3 > 0 {
                names.insert(name.clone());
                plain.insert(name);
            } else {
                names.remove(&name);
                plain.remove(&name);
            }
            assert!(names.iter().eq(&plain));
            for bounds in [
                (Bound::Included(&bound[..]), Bound::Unbounded),
                (Bound::Unbounded, Bound::Excluded(&bound[..])),
            ] {
                assert!(names.range(bounds).eq(plain.range::<[u8], _>(bounds)));
            }
        }
    }
}
