//! The visible value of a key in a merged keyspace.
//!
//! A key usually has elements of one type. If several types were written concurrently, the type with the
//! latest version is visible, and the others stay hidden until a write that observed them replaces them. An
//! element's value is its latest version, plus its increments if that is a number (a score always is).

use std::borrow::Cow;
use std::cell::{Cell, OnceCell};

use super::element::{self, Element, HybridTime};
use super::{CrdtKind, Dot, MergedTable};
use crate::collection::{Kind, score};
use crate::entry::{Entry, ValueRef};
use crate::number::Decimal;
use crate::table::position_of;

/// Holds values that are computed during a read, and that must outlive it.
#[derive(Debug, Default)]
pub(crate) struct Arena<T> {
    first: OnceCell<Box<ArenaChunk<T>>>,
    len: Cell<usize>,
}

pub(crate) type Scratch = Arena<Vec<u8>>;

/// Each chunk is four times as long as the previous one, so the list stays short.
#[derive(Debug)]
struct ArenaChunk<T> {
    values: Vec<OnceCell<T>>,
    next: OnceCell<Box<ArenaChunk<T>>>,
}

impl<T> Arena<T> {
    pub fn len(&self) -> usize {
        self.len.get()
    }

    pub fn alloc(&self, value: T) -> &T {
        self.slot(self.len.replace(self.len() + 1)).get_or_init(|| value)
    }

    pub fn get(&self, index: usize) -> &T {
        self.slot(index).get().expect("the index is below the length")
    }

    fn slot(&self, mut index: usize) -> &OnceCell<T> {
        let (mut link, mut len) = (&self.first, 1);
        loop {
            let chunk = link.get_or_init(|| {
                Box::new(ArenaChunk {
                    values: (0..len).map(|_| OnceCell::new()).collect(),
                    next: OnceCell::new(),
                })
            });
            if let Some(slot) = chunk.values.get(index) {
                return slot;
            }
            (link, index, len) = (&chunk.next, index - len, 4 * len);
        }
    }
}

/// The kind of the key's latest version.
pub(crate) fn visible_kind<'a>(table: &'a MergedTable, key: &[u8]) -> Option<(CrdtKind, Entry<'a>)> {
    let position = position_of(key);
    let stored = |crdt_kind: CrdtKind| table.table_of(crdt_kind).get_at(position, key);
    let find = |crdt_kind: CrdtKind| match stored(crdt_kind) {
        // An element without versions stands for the missing base.
        None if crdt_kind == CrdtKind::String && table.has_patches() => {
            Some(Entry { value: ValueRef::String(&[0]), ..stored(CrdtKind::Patch)? })
        }
        entry => entry,
    };
    let used = table.types_in_use();
    let mut present = used.filter_map(|crdt_kind| Some((crdt_kind, find(crdt_kind)?)));
    let first = present.next()?;
    if present.next().is_none() {
        return Some(first);
    }
    let mut latest: Option<((HybridTime, Dot), CrdtKind)> = None;
    for (crdt_kind, element) in table.each_element(key) {
        // An element with only increments has no time, so it is visible only if there is nothing else.
        let time = element.winner().map(|version| (version.time, version.dot)).unwrap_or_default();
        if let Some(crdt_kind) = crdt_kind.type_kind()
            && latest.is_none_or(|latest| latest < (time, crdt_kind))
        {
            latest = Some((time, crdt_kind));
        }
    }
    latest.and_then(|(_, crdt_kind)| Some((crdt_kind, find(crdt_kind)?)))
}

/// Allocates only if the element has increments.
pub(crate) fn visible_value<'a>(crdt_kind: CrdtKind, bytes: &'a [u8], scratch: &'a Scratch) -> &'a [u8] {
    match crdt_kind {
        CrdtKind::Set => &[],
        CrdtKind::SortedSet => &bytes[..score::SCORE_BYTES],
        _ => match element::plain_winner(bytes) {
            Some(value) => value,
            None => {
                let element = Element::read(bytes).expect("stored elements are well formed");
                scratch.alloc(value_of(crdt_kind, &element).unwrap_or_default())
            }
        },
    }
}

/// Bytes whose [`visible_value`] is `value`. They have no dot or time, so they serve only reads.
pub(crate) fn stored_value(crdt_kind: CrdtKind, value: &[u8]) -> Cow<'_, [u8]> {
    if matches!(crdt_kind, CrdtKind::Set | CrdtKind::SortedSet) {
        return value.into();
    }
    let mut bytes = Vec::new();
    element::write_single_version(Dot::default(), HybridTime::default(), value, &mut bytes);
    bytes.into()
}

impl CrdtKind {
    pub fn kind(self) -> Option<Kind> {
        match self {
            CrdtKind::Hash => Some(Kind::Hash),
            CrdtKind::Set => Some(Kind::Set),
            CrdtKind::List => Some(Kind::List),
            CrdtKind::SortedSet => Some(Kind::SortedSet),
            CrdtKind::String
            | CrdtKind::Expiry
            | CrdtKind::Escrow
            | CrdtKind::FieldExpiry
            | CrdtKind::Patch => None,
        }
    }

    pub fn from_collection_kind(kind: Kind) -> CrdtKind {
        match kind {
            Kind::Hash => CrdtKind::Hash,
            Kind::Set => CrdtKind::Set,
            Kind::List => CrdtKind::List,
            Kind::SortedSet => CrdtKind::SortedSet,
            Kind::Stream => unreachable!("commands never access streams in a merged keyspace"),
        }
    }
}

pub(crate) fn value_of(crdt_kind: CrdtKind, element: &Element) -> Option<Vec<u8>> {
    let winner = element.winner().map(|version| &version.value[..]);
    if !element.has_contributions() {
        return winner.map(<[u8]>::to_vec);
    }
    let sum = Decimal::from_units(element.sum());
    match crdt_kind {
        CrdtKind::SortedSet => {
            let base = winner.map_or(0.0, score::decode);
            let total = base + sum.to_f64();
            Some(score::encode(if total.is_nan() { base } else { total }).to_vec())
        }
        CrdtKind::String | CrdtKind::Hash => match winner {
            None => Some(sum.print().into_bytes()),
            Some(value) => match Decimal::parse(value).and_then(|base| base.add(sum)) {
                Some(total) => Some(total.print().into_bytes()),
                None => Some(value.to_vec()),
            },
        },
        CrdtKind::Set
        | CrdtKind::List
        | CrdtKind::Expiry
        | CrdtKind::Escrow
        | CrdtKind::FieldExpiry
        | CrdtKind::Patch => winner.map(<[u8]>::to_vec),
    }
}
