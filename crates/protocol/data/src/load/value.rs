//! A value to load: its size, pieces and digest.

use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use crate::collection::{CollectionRef, Element, Field, Kind, block};
use crate::entry::ValueRef;
use crate::mutation::Operation;
use crate::number::Decimal;

/// The most that a change of a merged keyspace adds to an element and its key.
const ELEMENT_OVERHEAD_BYTES: usize = 32;

/// A value as the bytes of a string or the packed elements of a collection. It must be well formed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packed<'a> {
    /// `None` for a string.
    pub kind: Option<Kind>,
    pub bytes: &'a [u8],
}

impl<'a> Packed<'a> {
    /// Appends the packed form of `value` to `out` and returns its kind.
    pub fn write(value: ValueRef<'_>, out: &mut Vec<u8>) -> Option<Kind> {
        match value {
            ValueRef::String(bytes) => {
                out.extend_from_slice(bytes);
                None
            }
            ValueRef::Collection(collection) => {
                collection.write_content(out);
                Some(collection.kind)
            }
        }
    }

    pub fn as_value(self) -> ValueRef<'a> {
        match self.kind {
            None => ValueRef::String(self.bytes),
            Some(kind) => ValueRef::Collection(CollectionRef::packed(kind, self.bytes)),
        }
    }

    /// The operation that gives `key` this value.
    pub fn operation(self, key: &'a [u8], expire_at_ms: Option<u64>) -> Operation<'a> {
        match self.kind {
            None => Operation::Set { key, value: self.bytes, expire_at_ms },
            Some(kind) => Operation::SetCollection { key, kind, content: self.bytes, expire_at_ms },
        }
    }

    /// An upper estimate of the bytes that loading the value adds to a log, where each element may repeat
    /// the key.
    pub fn weight(self, key: &[u8]) -> usize {
        let elements = self.kind.map_or(1, |_| block::elements(self.bytes).count());
        self.bytes.len() + elements * (key.len() + ELEMENT_OVERHEAD_BYTES)
    }

    /// Cuts the value into pieces of at most `max_weight`, or of one element if that is larger. Each comes
    /// with its offset.
    pub fn pieces(self, key: &[u8], max_weight: usize) -> Vec<(usize, Packed<'a>)> {
        let mut starts = vec![0];
        match self.kind {
            None => starts.extend((max_weight..self.bytes.len()).step_by(max_weight)),
            Some(_) => {
                let (mut offset, mut total) = (0, 0);
                for encoding in block::encodings(self.bytes) {
                    let weight = encoding.len() + key.len() + ELEMENT_OVERHEAD_BYTES;
                    if total > 0 && total + weight > max_weight {
                        starts.push(offset);
                        total = 0;
                    }
                    (offset, total) = (offset + encoding.len(), total + weight);
                }
            }
        }
        let ends = starts.iter().skip(1).copied().chain([self.bytes.len()]);
        let piece =
            |(&start, end): (&usize, usize)| (start, Packed { bytes: &self.bytes[start..end], ..self });
        starts.iter().zip(ends).map(piece).collect()
    }

    /// Equal for values that clients cannot tell apart, except by the expiry of fields.
    pub fn digest(self) -> u128 {
        match self.kind {
            None => xxh3_128_with_seed(self.bytes, 0),
            Some(kind) => digest_of_elements(kind, block::elements(self.bytes)),
        }
    }

    /// The digest without the hash fields that expire, which may be gone before the last piece arrives.
    pub fn lasting_digest(self) -> u128 {
        self.kind.map_or_else(|| self.digest(), |kind| lasting_digest(kind, block::fields(self.bytes)))
    }

    /// Whether a bounded counter can have exactly this value.
    pub fn is_counter(self) -> bool {
        self.kind.is_none() && counter(self.bytes).is_some()
    }
}

pub(super) fn digest_of_elements<'e>(kind: Kind, elements: impl Iterator<Item = Element<'e>>) -> u128 {
    elements.zip(0..).fold(kind as u128, |sum, (element, index)| {
        // Equal lists can have different positions.
        let seed = if kind == Kind::List { index } else { xxh3_64(element.name) };
        sum.wrapping_add(xxh3_128_with_seed(element.value, seed))
    })
}

pub(super) fn lasting_digest<'e>(kind: Kind, fields: impl Iterator<Item = Field<'e>>) -> u128 {
    digest_of_elements(kind, fields.filter(|field| field.expire_at_ms.is_none()).map(|field| field.element()))
}

pub(super) fn counter(text: &[u8]) -> Option<Decimal> {
    let is_exact = |number: &Decimal| number.units() >= Some(0) && number.print().as_bytes() == text;
    Decimal::parse(text).filter(is_exact)
}
