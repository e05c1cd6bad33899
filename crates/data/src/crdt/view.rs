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
use crate::entry::Entry;
use crate::number::Decimal;
use crate::table::position_of;

/// An arena for values computed during a read, which must live as long as the view.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    first: OnceCell<Box<ScratchChunk>>,
}

/// Each chunk is four times as long as the previous one, so the list stays short.
#[derive(Debug)]
struct ScratchChunk {
    values: Vec<OnceCell<Vec<u8>>>,
    used: Cell<usize>,
    next: OnceCell<Box<ScratchChunk>>,
}

impl Scratch {
    pub fn alloc(&self, bytes: Vec<u8>) -> &[u8] {
        let (mut link, mut len) = (&self.first, 1);
        loop {
            let chunk = link.get_or_init(|| {
                Box::new(ScratchChunk {
                    values: vec![OnceCell::new(); len],
                    used: Cell::new(0),
                    next: OnceCell::new(),
                })
            });
            if let Some(free) = chunk.values.get(chunk.used.get()) {
                chunk.used.set(chunk.used.get() + 1);
                return free.get_or_init(|| bytes);
            }
            (link, len) = (&chunk.next, 4 * len);
        }
    }
}

/// The kind of the key's latest version.
pub(crate) fn visible_kind<'a>(table: &'a MergedTable, key: &[u8]) -> Option<(CrdtKind, Entry<'a>)> {
    let position = position_of(key);
    let find = |crdt_kind: CrdtKind| table.table_of(crdt_kind).get_at(position, key);
    let used = table.kinds_in_use().filter(|crdt_kind| CrdtKind::VISIBLE.contains(crdt_kind));
    let mut present = used.filter_map(|crdt_kind| Some((crdt_kind, find(crdt_kind)?)));
    let first = present.next()?;
    if present.next().is_none() {
        return Some(first);
    }
    let mut latest: Option<((HybridTime, Dot), CrdtKind)> = None;
    for (crdt_kind, element) in table.each_element(key) {
        // An element with only increments has no time, so it is visible only if there is nothing else.
        let time = element.winner().map(|version| (version.time, version.dot)).unwrap_or_default();
        if CrdtKind::VISIBLE.contains(&crdt_kind) && latest.is_none_or(|latest| latest < (time, crdt_kind)) {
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
    // The number of versions comes first.
    let mut bytes = vec![1];
    element::write_version(Dot::default(), HybridTime::default(), value, &mut bytes);
    bytes.into()
}

impl CrdtKind {
    pub fn kind(self) -> Option<Kind> {
        match self {
            CrdtKind::Hash => Some(Kind::Hash),
            CrdtKind::Set => Some(Kind::Set),
            CrdtKind::List => Some(Kind::List),
            CrdtKind::SortedSet => Some(Kind::SortedSet),
            CrdtKind::String | CrdtKind::Expiry | CrdtKind::Escrow | CrdtKind::FieldExpiry => None,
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
        CrdtKind::Set | CrdtKind::List | CrdtKind::Expiry | CrdtKind::Escrow | CrdtKind::FieldExpiry => {
            winner.map(<[u8]>::to_vec)
        }
    }
}
