//! The encoding of delta entries ([`DeltaEntry`]). Each entry omits the fields that it shares with the
//! previous one, because entries are sent, logged and read by the hundred thousand, in key order.
//!
//! ```text
//! flags (1 byte)
//! origin, counter, milliseconds since the previous entry, logical, vector    unless SAME_MUTATION
//! distance of the first increment from the counter                           if HAS_BEGIN
//! change, as in a mutation; without its key, if SAME_KEY
//! ```
//! Numbers are varints. The vector omits the origin's own counter if it immediately precedes the entry's
//! (`IMPLICIT_OWN_COUNTER`), as it does in a new mutation.

use bytes::{BufMut, Bytes, BytesMut};

use super::change::{Block, read_change, write_change};
use super::delta::DeltaEntry;
use super::{Dot, HybridTime, VersionVector};
use crate::errors::Malformed;
use crate::varint::{self, Reader};

/// Dot, time and vector equal those of the previous entry.
const SAME_MUTATION: u8 = 1;
const SAME_KEY: u8 = 1 << 1;
const HAS_BEGIN: u8 = 1 << 2;
const IMPLICIT_OWN_COUNTER: u8 = 1 << 3;
/// A writer's first entry shares nothing, so that the output of several writers can be concatenated.
const FIRST: u8 = 1 << 4;
const ALL_FLAGS: u8 = SAME_MUTATION | SAME_KEY | HAS_BEGIN | IMPLICIT_OWN_COUNTER | FIRST;

/// The fields that the next entry can share.
#[derive(Clone, Debug, Default)]
struct Previous<B> {
    dot: Dot,
    time: HybridTime,
    vector: VersionVector,
    key: B,
}

#[derive(Debug, Default)]
pub struct DeltaEntryWriter(Previous<Vec<u8>>);

impl DeltaEntryWriter {
    pub fn write<B: AsRef<[u8]>>(&mut self, entry: &DeltaEntry<B>, out: &mut BytesMut) {
        let DeltaEntry { dot, time, vector, begin, change } = entry;
        let last = &mut self.0;
        let is_same = (*dot, *time) == (last.dot, last.time) && *vector == last.vector;
        let is_own_implicit = dot.counter > 0 && vector.get(dot.origin) == dot.counter - 1;
        let key = change.key().as_ref();
        let is_same_key = *key == last.key[..];
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let begin_flag = flag(*begin != dot.counter, HAS_BEGIN);
        let first = flag(last.dot == Dot::default(), FIRST);
        out.put_u8(match is_same {
            true => SAME_MUTATION | flag(is_same_key, SAME_KEY) | begin_flag | first,
            false => {
                flag(is_own_implicit, IMPLICIT_OWN_COUNTER) | flag(is_same_key, SAME_KEY) | begin_flag | first
            }
        });
        if !is_same {
            let delta_ms = time.ms.wrapping_sub(last.time.ms) as i64;
            let delta_ms = ((delta_ms << 1) ^ (delta_ms >> 63)) as u64;
            for number in [dot.origin, dot.counter, delta_ms, u64::from(time.logical)] {
                varint::put(out, number);
            }
            vector.write_without(if is_own_implicit { Some(dot.origin) } else { None }, out);
            (last.dot, last.time) = (*dot, *time);
            last.vector.clone_from(vector);
        }
        if begin_flag != 0 {
            varint::put(out, dot.counter.wrapping_sub(*begin));
        }
        write_change(change, !is_same_key, out);
        if !is_same_key {
            last.key.clear();
            last.key.extend_from_slice(key);
        }
    }
}

#[derive(Debug)]
pub(super) struct DeltaEntryReader<'a, B = Bytes> {
    reader: Reader<'a>,
    /// The buffer that contains the input, from which owned entries are sliced.
    buffer: &'a Bytes,
    last: Previous<B>,
}

impl<'a> DeltaEntryReader<'a> {
    pub fn new(entries: &'a [u8], buffer: &'a Bytes) -> DeltaEntryReader<'a> {
        DeltaEntryReader { reader: Reader::new(entries), buffer, last: Previous::default() }
    }
}

impl<'a> DeltaEntryReader<'a, &'a [u8]> {
    pub fn borrowing(entries: &'a [u8]) -> DeltaEntryReader<'a, &'a [u8]> {
        static EMPTY: Bytes = Bytes::new();
        DeltaEntryReader { reader: Reader::new(entries), buffer: &EMPTY, last: Previous::default() }
    }
}

impl<'a, B: Block<'a>> DeltaEntryReader<'a, B> {
    fn read(&mut self) -> Result<DeltaEntry<B>, Malformed> {
        let (reader, last) = (&mut self.reader, &mut self.last);
        let flags = reader.byte()?;
        if flags & !ALL_FLAGS != 0 {
            return Err(Malformed("a delta entry with unknown flags"));
        }
        if flags & FIRST != 0 {
            *last = Previous::default();
        }
        if flags & SAME_MUTATION == 0 {
            last.dot = Dot { origin: reader.varint()?, counter: reader.varint()? };
            let delta_ms = reader.varint()?;
            let delta_ms = (delta_ms >> 1) ^ (delta_ms & 1).wrapping_neg();
            last.time.ms = last.time.ms.wrapping_add(delta_ms);
            let logical = reader.varint()?;
            last.time.logical = u32::try_from(logical).map_err(|_| Malformed("varint is too long"))?;
            last.vector = VersionVector::read(reader)?;
            if flags & IMPLICIT_OWN_COUNTER != 0 {
                last.vector.raise(last.dot.origin, last.dot.counter.saturating_sub(1));
            }
        }
        let counter = last.dot.counter;
        let distance = if flags & HAS_BEGIN == 0 { 0 } else { reader.varint()? };
        let begin = counter
            .checked_sub(distance)
            .ok_or(Malformed("a delta entry that begins before counter zero"))?;
        let change = read_change(reader, self.buffer, (flags & SAME_KEY != 0).then_some(&last.key))?;
        if flags & SAME_KEY == 0 {
            last.key.clone_from(change.key());
        }
        Ok(DeltaEntry { dot: last.dot, time: last.time, vector: last.vector.clone(), begin, change })
    }
}

impl<'a, B: Block<'a>> Iterator for DeltaEntryReader<'a, B> {
    type Item = Result<DeltaEntry<B>, Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        (!self.reader.is_empty()).then(|| self.read())
    }
}

impl DeltaEntry {
    pub fn read_all(bytes: &Bytes) -> Result<Vec<DeltaEntry>, Malformed> {
        DeltaEntryReader::new(bytes, bytes).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::{Change, CounterIncrement, CrdtKind, ObservedContribution};

    fn vector(counters: &[(u64, u64)]) -> VersionVector {
        counters.iter().copied().collect()
    }

    fn entry(dot: (u64, u64), ms: u64, counters: &[(u64, u64)], begin: u64, change: Change) -> DeltaEntry {
        let dot = Dot { origin: dot.0, counter: dot.1 };
        DeltaEntry {
            dot,
            time: HybridTime { ms, logical: dot.counter as u32 },
            vector: vector(counters),
            begin,
            change,
        }
    }

    fn clear(key: &'static str) -> Change {
        let observed = vec![(
            CrdtKind::String,
            Bytes::new(),
            vec![ObservedContribution { origin: 7, last: 2, total: -3 }],
        )];
        Change::Clear { key: key.into(), observed }
    }

    fn put(key: &'static str) -> Change {
        let (name, value) = (Bytes::new(), Bytes::from("value"));
        Change::Put {
            key: key.into(),
            crdt_kind: CrdtKind::String,
            name,
            value,
            observed: Vec::new(),
            rule: Default::default(),
        }
    }

    fn add(key: &'static str) -> Change {
        let addition = CounterIncrement { first: 3, before: 4, amount: 1, total: i128::MAX };
        Change::Add { key: key.into(), crdt_kind: CrdtKind::Hash, name: "field".into(), addition }
    }

    #[test]
    fn entries_round_trip() {
        let entries = vec![
            entry((0, 0), 0, &[], 0, clear("")),
            entry((1, 1), u64::MAX, &[(2, 5)], 1, clear("one")),
            entry((1, 1), u64::MAX, &[(2, 5)], 1, put("one")),
            entry((1, 9), 0, &[(1, 8), (2, 5)], 3, add("one")),
            entry((1, 9), 0, &[(1, 8), (2, 5)], 9, put("two")),
            entry((2, 9), 5, &[(1, 8), (2, 5)], 0, add("two")),
            entry((2, 9), 4, &[(1, 8), (2, 9)], 9, put("")),
            entry((u64::MAX, u64::MAX), 4, &[(u64::MAX, u64::MAX - 1)], u64::MAX, put("three")),
        ];
        let (mut bytes, mut writer) = (BytesMut::new(), DeltaEntryWriter::default());
        entries.iter().for_each(|entry| writer.write(entry, &mut bytes));
        let bytes = bytes.freeze();
        assert_eq!(DeltaEntry::read_all(&bytes), Ok(entries));
        // Corrupt input yields an error or different entries, never a panic.
        for length in 0..bytes.len() {
            assert!(DeltaEntry::read_all(&bytes.slice(..length)).map_or(true, |entries| entries.len() < 8));
            let mut damaged = bytes.to_vec();
            damaged[length] ^= 0xff;
            let _ = DeltaEntry::read_all(&damaged.into());
        }
        assert!(DeltaEntry::read_all(&Bytes::from_static(&[ALL_FLAGS + 1])).is_err(), "an unknown flag");
        assert!(
            DeltaEntry::read_all(&Bytes::from_static(&[SAME_MUTATION | HAS_BEGIN, 1])).is_err(),
            "begins before counter zero"
        );
    }
}
