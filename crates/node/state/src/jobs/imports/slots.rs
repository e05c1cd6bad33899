//! A set of hash slots: the part of a Redis Cluster that one shard holds.

use consort_data::slot::{SLOTS, key_slot};
use serde::{Deserialize, Serialize};

/// Inclusive ranges in ascending order, with gaps between them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slots(Vec<(u16, u16)>);

impl Slots {
    pub fn all() -> Slots {
        Slots(vec![(0, SLOTS - 1)])
    }

    pub fn contains(&self, slot: u16) -> bool {
        let index = self.0.partition_point(|(_, last)| *last < slot);
        self.0.get(index).is_some_and(|(first, _)| *first <= slot)
    }

    pub fn holds(&self, key: &[u8]) -> bool {
        self.0 == [(0, SLOTS - 1)] || self.contains(key_slot(key))
    }

    pub fn iter(&self) -> impl Iterator<Item = u16> {
        self.0.iter().flat_map(|(first, last)| *first..=*last)
    }

    pub fn intersection(&self, other: &Slots) -> Slots {
        self.iter().filter(|slot| other.contains(*slot)).collect()
    }

    pub fn count(&self) -> usize {
        self.0.iter().map(|(first, last)| usize::from(last - first) + 1).sum()
    }
}

impl FromIterator<u16> for Slots {
    /// Ignores numbers that are not slots.
    fn from_iter<I: IntoIterator<Item = u16>>(slots: I) -> Slots {
        let mut slots: Vec<u16> = slots.into_iter().filter(|slot| *slot < SLOTS).collect();
        slots.sort_unstable();
        let runs = slots.chunk_by(|one, next| next - one <= 1);
        Slots(runs.map(|run| (run[0], run[run.len() - 1])).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_form_ranges() {
        let slots: Slots = [7, 3, 4, 4, 5, SLOTS].into_iter().collect();
        assert_eq!((&slots.0[..], slots.count()), (&[(3, 5), (7, 7)][..], 4));
        assert_eq!((0..9).filter(|slot| slots.contains(*slot)).collect::<Vec<_>>(), [3, 4, 5, 7]);
        assert_eq!(slots.intersection(&(5..=6).collect()).0, [(5, 5)]);
        assert_eq!((0..SLOTS).collect::<Slots>(), Slots::all());
    }
}
