//! List positions: byte strings that order a list's elements. An element keeps the position it gets on
//! insertion.
//!
//! A position starts with an eight-byte number near 2^63, which decreases for pushes to the left and
//! increases for pushes to the right. An element inserted between two adjacent numbers gets a second number,
//! and so on, so there is always room between two positions. These further numbers step up from the previous
//! position or down from the next one, so one spot takes 2^31 repeated insertions before another number is
//! needed; an insertion between two steps halves the gap. No position longer than eight bytes ends in a zero,
//! so there is always room before it.

use crate::varint;

/// The number of a list's first element.
const MIDDLE: u64 = 1 << 63;
const NUMBER_BYTES: usize = 8;
/// The distance between consecutive further numbers.
const STEP: u64 = 1 << 32;

const LOWEST: [u8; NUMBER_BYTES] = [0; NUMBER_BYTES];

/// Whether a client may give an element this position.
pub(crate) fn is_assignable(name: &[u8]) -> bool {
    is_position(name) && name != LOWEST
}

pub(crate) fn is_position(name: &[u8]) -> bool {
    name.len() == NUMBER_BYTES || name.len() > NUMBER_BYTES && name.last() != Some(&0)
}

pub(crate) fn first() -> Vec<u8> {
    MIDDLE.to_be_bytes().to_vec()
}

pub(crate) fn before(position: &[u8]) -> Vec<u8> {
    match first_number(position) {
        // Clients could once assign the minimum. Nothing fits before it, so use the position right after.
        0 if position == LOWEST => [position, &[1]].concat(),
        0 | 1 => between(&[], position),
        number => (number - 1).to_be_bytes().to_vec(),
    }
}

pub(crate) fn after(position: &[u8]) -> Vec<u8> {
    match first_number(position).checked_add(1) {
        Some(number) => number.to_be_bytes().to_vec(),
        // A client can assign a position with the maximum number.
        None => beyond(position, None),
    }
}

/// A position between `low` and `high`. It stays between them with the suffix that merged keyspaces append.
pub(crate) fn between(low: &[u8], high: &[u8]) -> Vec<u8> {
    beyond(low, Some(high))
}

/// Orders elements that were inserted at one position concurrently, as any order of their commands would.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Insertion {
    AfterPivot = 1,
    AtHead,
    AtTail,
    BeforePivot,
}

/// Appends the suffix of a merged keyspace: the insertion, the origin and counter of the mutation, and an odd
/// index within the mutation's run of elements.
pub(crate) fn start_run(mut position: Vec<u8>, insertion: Insertion, mutation: [u64; 2]) -> Vec<u8> {
    position.push(insertion as u8);
    mutation.into_iter().for_each(|number| varint::put(&mut position, number));
    position.extend_from_slice(&(1u32 << 31 | 1).to_be_bytes());
    position
}

/// The position beside an end of a list, if that is in a run of this mutation. No concurrent element can come
/// between the two.
pub(crate) fn continue_run(end: &[u8], insertion: Insertion, mutation: [u64; 2]) -> Option<Vec<u8>> {
    let (run, index) = end.split_last_chunk()?;
    let mut suffix = varint::Reader::new(run.get(NUMBER_BYTES..)?.strip_prefix(&[insertion as u8])?);
    let is_own = mutation.into_iter().all(|number| suffix.varint() == Ok(number)) && suffix.is_empty();
    let index =
        u32::from_be_bytes(*index).checked_add_signed(if insertion == Insertion::AtHead { -2 } else { 2 })?;
    (is_own && index % 2 == 1).then(|| [run, &index.to_be_bytes()].concat())
}

fn beyond(low: &[u8], mut high: Option<&[u8]>) -> Vec<u8> {
    let mut position = Vec::with_capacity(low.len().max(high.map_or(0, <[u8]>::len)) + NUMBER_BYTES);
    for start in (0..).step_by(NUMBER_BYTES) {
        let from = number_at(low, start);
        let to = high.map(|high| number_at(high, start));
        let number = if start == 0 { from.saturating_add(1) } else { further_number(from, to) };
        if from < number && to.is_none_or(|to| number < to) {
            position.extend_from_slice(&number.to_be_bytes());
            break;
        }
        position.extend_from_slice(&from.to_be_bytes());
        // The upper bound no longer constrains the result once a number is below it.
        high = high.filter(|_| to == Some(from));
    }
    position
}

/// An odd number between `from` (0 if absent) and `to`. If there is none, the result lies outside that range.
fn further_number(from: u64, to: Option<u64>) -> u64 {
    let up = from.checked_add(STEP).filter(|&up| from > 0 && to.is_none_or(|to| up < to));
    let down = to.and_then(|to| to.checked_sub(STEP)).filter(|&down| down > from);
    // Odd, so that its last byte is not zero.
    up.or(down).unwrap_or_else(|| from.midpoint(to.unwrap_or(u64::MAX))) | 1
}

fn first_number(position: &[u8]) -> u64 {
    number_at(position, 0)
}

/// The number at byte offset `start`, padded with zeros.
fn number_at(position: &[u8], start: usize) -> u64 {
    let rest = position.get(start..).unwrap_or_default();
    let mut number = [0; NUMBER_BYTES];
    let length = rest.len().min(NUMBER_BYTES);
    number[..length].copy_from_slice(&rest[..length]);
    u64::from_be_bytes(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the longest position's length after inserting where `choose` says, with `tail` appended.
    fn longest(choose: &mut dyn FnMut(usize) -> usize, tail: &mut dyn FnMut() -> Vec<u8>) -> usize {
        let mut list = vec![first(), after(&first())];
        for _ in 0..3000 {
            let at = choose(list.len() + 1);
            let position = match (at.checked_sub(1).map(|low| &list[low]), list.get(at)) {
                (Some(low), Some(high)) => between(low, high),
                (Some(low), None) => after(low),
                (None, high) => before(high.expect("the list is not empty")),
            };
            let position = [position, tail()].concat();
            assert!(is_position(&position), "{position:?}");
            list.insert(at, position);
        }
        assert!(list.is_sorted_by(|one, next| one < next));
        list.iter().map(Vec::len).max().unwrap_or(0)
    }

    fn random() -> impl FnMut(usize) -> usize {
        let mut state = 7u64;
        move |end| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % end
        }
    }

    #[test]
    fn there_is_always_room_and_positions_stay_short() {
        let mut turns = 0;
        let mut alternating = move |_| {
            turns += 1;
            1 + turns % 2
        };
        let choosers: [&mut dyn FnMut(usize) -> usize; 4] =
            [&mut random(), &mut alternating, &mut |_| 1, &mut |length| length - 2];
        for (mode, choose) in choosers.into_iter().enumerate() {
            let longest = longest(choose, &mut Vec::new);
            assert!(longest <= 24, "{longest} bytes in mode {mode}");
        }
    }

    /// Merged keyspaces append a suffix, and older releases wrote suffixes of any length.
    #[test]
    fn there_is_room_with_any_suffix() {
        let (mut draw, mut counter) = (random(), 0u64);
        let mut merged_suffix = || {
            counter += 1;
            [&(1u64 << 60).to_be_bytes()[..], &counter.to_be_bytes(), &[1]].concat()
        };
        let mut random_suffix = || (0..draw(4)).map(|_| 1 + draw(3) as u8 * 127).collect();
        let tails: [&mut dyn FnMut() -> Vec<u8>; 2] = [&mut merged_suffix, &mut random_suffix];
        for tail in tails {
            assert!(longest(&mut random(), tail) <= 150);
            assert!(longest(&mut |_| 1, tail) <= 80);
            assert!(longest(&mut |length| length - 2, tail) <= 80);
        }
    }

    #[test]
    fn lowest_position_is_reserved() {
        assert!(!is_assignable(&LOWEST) && is_assignable(&first()));
        let next = before(&LOWEST);
        assert!(is_position(&next) && next[..] > LOWEST[..] && before(&next) < next);
    }

    #[test]
    fn extreme_numbers_leave_room() {
        let (lowest, highest) = (1u64.to_be_bytes().to_vec(), u64::MAX.to_be_bytes().to_vec());
        assert!(after(&highest) > highest && is_position(&after(&highest)));
        let mut last = highest;
        for _ in 0..3000 {
            let next = after(&last);
            assert!(next > last && next.len() == 2 * NUMBER_BYTES && is_position(&next), "{next:?}");
            last = next;
        }
        assert!(before(&lowest) < lowest && is_position(&before(&lowest)));
        assert!(before(&before(&lowest)) < before(&lowest));
    }
}
