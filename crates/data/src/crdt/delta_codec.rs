//! Steps ([`Step`]) as bytes, one after the other, each without what it shares with the one before: they are sent, logged and read by
//! the hundred thousand, in the order of their keys.
//!
//! ```text
//! flags (1 byte)
//! origin, counter, milliseconds since the step before, logical, vector    unless SAME_MUTATION
//! how far the first addition is behind the counter                        if BEGUN
//! change, as in a mutation; without its key, if SAME_KEY
//! ```
//! Numbers are varints. Of the vector the origin's own number is left out if it is the one before the counter (`OWN_BEFORE`), as it is when a
//! mutation is made.

use bytes::{BufMut, Bytes, BytesMut};

use super::change::{Block, read_change, write_change};
use super::delta::Step;
use super::{Dot, HybridTime, VersionVector};
use crate::table::Malformed;
use crate::varint::{self, Reader};

/// Dot, time and vector are those of the step before.
const SAME_MUTATION: u8 = 1;
const SAME_KEY: u8 = 1 << 1;
const BEGUN: u8 = 1 << 2;
const OWN_BEFORE: u8 = 1 << 3;
/// It shares nothing with the step before: the first that a writer writes. So what several have written can be put together.
const FIRST: u8 = 1 << 4;
const ALL: u8 = SAME_MUTATION | SAME_KEY | BEGUN | OWN_BEFORE | FIRST;

/// What the next step may share.
#[derive(Clone, Debug, Default)]
struct Last<B> {
    dot: Dot,
    time: HybridTime,
    vector: VersionVector,
    key: B,
}

/// Writes steps, from the beginning of some bytes on.
#[derive(Debug, Default)]
pub struct StepWriter(Last<Vec<u8>>);

impl StepWriter {
    /// Appends the next one.
    pub fn write<B: AsRef<[u8]>>(&mut self, step: &Step<B>, out: &mut BytesMut) {
        let Step { dot, time, vector, begin, change } = step;
        let last = &mut self.0;
        let is_same = (*dot, *time) == (last.dot, last.time) && *vector == last.vector;
        let is_own_before = dot.counter > 0 && vector.get(dot.origin) == dot.counter - 1;
        let key = change.key().as_ref();
        let has_key = *key == last.key[..];
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let begun = flag(*begin != dot.counter, BEGUN);
        let first = flag(last.dot == Dot::default(), FIRST);
        out.put_u8(match is_same {
            true => SAME_MUTATION | flag(has_key, SAME_KEY) | begun | first,
            false => flag(is_own_before, OWN_BEFORE) | flag(has_key, SAME_KEY) | begun | first,
        });
        if !is_same {
            let since = time.ms.wrapping_sub(last.time.ms) as i64;
            let since = ((since << 1) ^ (since >> 63)) as u64;
            for number in [dot.origin, dot.counter, since, u64::from(time.logical)] {
                varint::put(out, number);
            }
            vector.write_without(if is_own_before { Some(dot.origin) } else { None }, out);
            (last.dot, last.time) = (*dot, *time);
            last.vector.clone_from(vector);
        }
        if begun != 0 {
            varint::put(out, dot.counter.wrapping_sub(*begin));
        }
        write_change(change, !has_key, out);
        if !has_key {
            last.key.clear();
            last.key.extend_from_slice(key);
        }
    }
}

/// Reads what a [`StepWriter`] wrote, from its beginning on.
#[derive(Debug)]
pub(super) struct StepReader<'a, B = Bytes> {
    reader: Reader<'a>,
    /// What the steps share: the bytes, or some of which these are a part.
    whole: &'a Bytes,
    last: Last<B>,
}

impl<'a> StepReader<'a> {
    pub fn new(steps: &'a [u8], whole: &'a Bytes) -> StepReader<'a> {
        StepReader { reader: Reader::new(steps), whole, last: Last::default() }
    }
}

impl<'a> StepReader<'a, &'a [u8]> {
    /// Of steps whose bytes are lent.
    pub fn lending(steps: &'a [u8]) -> StepReader<'a, &'a [u8]> {
        static NOTHING: Bytes = Bytes::new();
        StepReader { reader: Reader::new(steps), whole: &NOTHING, last: Last::default() }
    }
}

impl<'a, B: Block<'a>> StepReader<'a, B> {
    fn read(&mut self) -> Result<Step<B>, Malformed> {
        let (reader, last) = (&mut self.reader, &mut self.last);
        let flags = reader.byte()?;
        if flags & !ALL != 0 {
            return Err(Malformed("a step of an unknown kind"));
        }
        if flags & FIRST != 0 {
            *last = Last::default();
        }
        if flags & SAME_MUTATION == 0 {
            last.dot = Dot { origin: reader.varint()?, counter: reader.varint()? };
            let since = reader.varint()?;
            let since = (since >> 1) ^ (since & 1).wrapping_neg();
            last.time.ms = last.time.ms.wrapping_add(since);
            let logical = reader.varint()?;
            last.time.logical = u32::try_from(logical).map_err(|_| Malformed("a number is too long"))?;
            last.vector = VersionVector::read(reader)?;
            if flags & OWN_BEFORE != 0 {
                last.vector.raise(last.dot.origin, last.dot.counter.saturating_sub(1));
            }
        }
        let counter = last.dot.counter;
        let behind = if flags & BEGUN == 0 { 0 } else { reader.varint()? };
        let begin = counter.checked_sub(behind).ok_or(Malformed("a step that begins before all"))?;
        let change = read_change(reader, self.whole, (flags & SAME_KEY != 0).then_some(&last.key))?;
        if flags & SAME_KEY == 0 {
            last.key.clone_from(change.key());
        }
        Ok(Step { dot: last.dot, time: last.time, vector: last.vector.clone(), begin, change })
    }
}

impl<'a, B: Block<'a>> Iterator for StepReader<'a, B> {
    type Item = Result<Step<B>, Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        (!self.reader.is_empty()).then(|| self.read())
    }
}

impl Step {
    /// The steps in `bytes`, as a [`StepWriter`] wrote them.
    ///
    /// # Errors
    /// They are none.
    pub fn read_all(bytes: &Bytes) -> Result<Vec<Step>, Malformed> {
        StepReader::new(bytes, bytes).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::{Addition, Change, Facet, Seen};

    fn vector(counters: &[(u64, u64)]) -> VersionVector {
        counters.iter().copied().collect()
    }

    fn step(dot: (u64, u64), ms: u64, of: &[(u64, u64)], begin: u64, change: Change) -> Step {
        let dot = Dot { origin: dot.0, counter: dot.1 };
        Step { dot, time: HybridTime { ms, logical: dot.counter as u32 }, vector: vector(of), begin, change }
    }

    fn clear(key: &'static str) -> Change {
        let seen = vec![(Facet::String, Bytes::new(), vec![Seen { origin: 7, last: 2, total: -3 }])];
        Change::Clear { key: key.into(), seen }
    }

    fn put(key: &'static str) -> Change {
        let (name, value) = (Bytes::new(), Bytes::from("value"));
        Change::Put { key: key.into(), facet: Facet::String, name, value, seen: Vec::new() }
    }

    fn add(key: &'static str) -> Change {
        let addition = Addition { first: 3, before: 4, amount: 1, total: i128::MAX };
        Change::Add { key: key.into(), facet: Facet::Hash, name: "field".into(), addition }
    }

    #[test]
    fn steps_come_back_whatever_they_share() {
        let steps = vec![
            step((0, 0), 0, &[], 0, clear("")),
            step((1, 1), u64::MAX, &[(2, 5)], 1, clear("one")),
            step((1, 1), u64::MAX, &[(2, 5)], 1, put("one")),
            step((1, 9), 0, &[(1, 8), (2, 5)], 3, add("one")),
            step((1, 9), 0, &[(1, 8), (2, 5)], 9, put("two")),
            step((2, 9), 5, &[(1, 8), (2, 5)], 0, add("two")),
            step((2, 9), 4, &[(1, 8), (2, 9)], 9, put("")),
            step((u64::MAX, u64::MAX), 4, &[(u64::MAX, u64::MAX - 1)], u64::MAX, put("three")),
        ];
        let (mut bytes, mut writer) = (BytesMut::new(), StepWriter::default());
        steps.iter().for_each(|step| writer.write(step, &mut bytes));
        let bytes = bytes.freeze();
        assert_eq!(Step::read_all(&bytes), Ok(steps));
        // What is damaged is an error, or other steps.
        for length in 0..bytes.len() {
            assert!(Step::read_all(&bytes.slice(..length)).map_or(true, |steps| steps.len() < 8));
            let mut damaged = bytes.to_vec();
            damaged[length] ^= 0xff;
            let _ = Step::read_all(&damaged.into());
        }
        assert!(Step::read_all(&Bytes::from_static(&[ALL + 1])).is_err(), "an unknown flag");
        assert!(
            Step::read_all(&Bytes::from_static(&[SAME_MUTATION | BEGUN, 1])).is_err(),
            "begins before all"
        );
    }
}
