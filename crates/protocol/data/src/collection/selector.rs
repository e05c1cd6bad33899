//! Selectors, which describe the elements of a large removal without listing them (`docs/design/values.md`).
//!
//! ```text
//! kind (1 byte), criterion (1 byte), operand block, then for each range: first block, last block
//! ```
//!
//! A selector judges each element by its own name and value, never by its rank. The removal is therefore
//! [absolute](crate::mutation): if it misjudges an element of a later state, a later mutation sets it.

use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::{Element, Kind, Order, block};
use crate::errors::Malformed;
use crate::varint::{self, Reader};

/// What must lie in one of the ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Criterion {
    /// The name. The value must also begin with the operand.
    Name = 0,
    /// The name. The value must also equal the operand.
    NameAndValue = 1,
    /// A member's [score and name](super::score::rank_name).
    Score = 2,
    /// The name's [`seeded_hash`], with the operand as the seed.
    Hash = 3,
}

#[derive(Debug)]
pub(crate) struct Selector<'a> {
    pub kind: Kind,
    pub criterion: Criterion,
    pub operand: &'a [u8],
    /// Inclusive, disjoint and in order.
    pub ranges: Vec<[&'a [u8]; 2]>,
}

impl<'a> Selector<'a> {
    pub fn new(kind: Kind, criterion: Criterion, range: [&'a [u8]; 2]) -> Self {
        Selector { kind, criterion, operand: &[], ranges: vec![range] }
    }

    /// Selects the names that `selects` accepts. `names` must be consecutive and in name order.
    pub fn covering(
        kind: Kind,
        names: impl Iterator<Item = &'a [u8]>,
        selects: impl Fn(&[u8]) -> bool,
    ) -> Self {
        let (mut ranges, mut open) = (Vec::new(), None);
        for name in names {
            match selects(name) {
                true => open.get_or_insert([name; 2])[1] = name,
                false => ranges.extend(open.take()),
            }
        }
        ranges.extend(open);
        Selector { kind, criterion: Criterion::Name, operand: &[], ranges }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![self.kind as u8, self.criterion as u8];
        for bytes in [&self.operand].into_iter().chain(self.ranges.as_flattened()) {
            varint::put(&mut out, bytes.len() as u64);
            out.extend_from_slice(bytes);
        }
        out
    }

    pub fn decode(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let mut reader = Reader::new(bytes);
        let kind = Kind::from_number(reader.byte()?)?;
        let criterion = match (kind, reader.byte()?) {
            (Kind::List | Kind::Stream | Kind::SortedSet, 0) => Criterion::Name,
            (Kind::List, 1) => Criterion::NameAndValue,
            (Kind::SortedSet, 2) => Criterion::Score,
            (Kind::Set, 3) => Criterion::Hash,
            _ => return Err(Malformed("a selector that is invalid for its type")),
        };
        let operand = reader.block()?;
        let ranges: Vec<_> =
            block::checked(reader.rest())?.iter().map(|pair| [pair.name, pair.value]).collect();
        match ranges.as_flattened().is_sorted() {
            true => Ok(Selector { kind, criterion, operand, ranges }),
            false => Err(Malformed("a selector with ranges out of order")),
        }
    }

    /// For the selector of a decoded operation.
    pub fn of(bytes: &'a [u8]) -> Self {
        Selector::decode(bytes).expect("an operation's selector is validated")
    }

    pub fn selects(&self, Element { name, value }: Element<'_>) -> bool {
        match self.criterion {
            Criterion::Name => value.starts_with(self.operand) && self.contains(&[], name),
            Criterion::NameAndValue => value == self.operand && self.contains(&[], name),
            Criterion::Score => self.contains(value, name),
            Criterion::Hash => self.contains(&[], &seeded_hash(name, self.operand)),
        }
    }

    /// Whether `head` followed by `tail` lies in a range.
    fn contains(&self, head: &[u8], tail: &[u8]) -> bool {
        let compare = |bound: &[u8]| bound.split_at(head.len().min(bound.len())).cmp(&(head, tail));
        let index = self.ranges.partition_point(|[_, last]| compare(last).is_lt());
        self.ranges.get(index).is_some_and(|[first, _]| compare(first).is_le())
    }

    /// The first and last name that it can select in a list or stream.
    pub fn names(&self) -> Option<[&'a [u8]; 2]> {
        (self.kind.order() == Order::ByName).then_some([self.ranges.first()?[0], self.ranges.last()?[1]])
    }
}

/// Each seed puts the members of a set in another random order.
pub(crate) fn seeded_hash(name: &[u8], seed: &[u8]) -> [u8; 16] {
    xxh3_128_with_seed(name, xxh3_64(seed)).to_be_bytes()
}
