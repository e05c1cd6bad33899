//! Benchmark keys and values. Keys are 16 bytes and evenly spread over the slots.

use consort_data::slot::{SLOTS, key_slot};
use consort_types::Random;

pub const KEY_BYTES: usize = 16;
pub const VALUE_BYTES: usize = 64;

pub type Key = [u8; KEY_BYTES];

pub fn key(index: u32) -> Key {
    let mut key = *b"bench:0000000000";
    let mut rest = index;
    for digit in key[6..].iter_mut().rev() {
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    key
}

pub fn value(number: u64) -> [u8; VALUE_BYTES] {
    let mut random = Random::new(number);
    let mut value = [0; VALUE_BYTES];
    for chunk in value.chunks_mut(8) {
        // Keep values printable, so that they can be inspected.
        let word = random.draw() & 0x0f0f_0f0f_0f0f_0f0f | 0x6060_6060_6060_6060;
        chunk.copy_from_slice(&(word + 0x0101_0101_0101_0101).to_le_bytes()[..chunk.len()]);
    }
    value
}

/// The keys with an index below `count` whose slot satisfies `belongs`, shuffled by `seed`.
pub fn keys_of(count: u32, seed: u64, belongs: impl Fn(u16) -> bool) -> Vec<Key> {
    let mut keys: Vec<Key> = (0..count).map(key).filter(|key| belongs(key_slot(key))).collect();
    let mut random = Random::new(seed);
    for last in (1..keys.len()).rev() {
        keys.swap(last, ((u128::from(random.draw()) * (last as u128 + 1)) >> 64) as usize);
    }
    keys
}

/// One key with an index below `count` for every slot that has one.
pub fn key_of_every_slot(count: u32) -> Vec<Key> {
    let mut by_slot: Vec<Option<Key>> = vec![None; usize::from(SLOTS)];
    for key in (0..count).map(key) {
        by_slot[usize::from(key_slot(&key))].get_or_insert(key);
    }
    by_slot.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_distinct_and_printable() {
        assert_eq!(&key(0), b"bench:0000000000");
        assert_eq!(&key(4_294_967_295), b"bench:4294967295");
        assert!(value(7).iter().all(u8::is_ascii_graphic));
        assert_ne!(value(7), value(8));
    }

    #[test]
    fn slot_ranges_cover_all_keys() {
        let (low, high) = (keys_of(1000, 1, |slot| slot < 8192), keys_of(1000, 1, |slot| slot >= 8192));
        assert_eq!(low.len() + high.len(), 1000);
        assert!(low.len() > 300 && high.len() > 300);
    }
}
